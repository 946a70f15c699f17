//! Mistakes of an operator, whose messages must name the cause.

use super::Site;
use crate::support::cli::{larder_fails, larder_ok};
use crate::support::server::run;
use crate::support::{path_text, text_file};

#[test]
fn the_client_explains_a_url_the_admin_port_and_a_long_ttl() {
    let site = Site::start(&[]);
    let address = site.server.address().to_string();
    larder_fails(&format!("memcached://{address}"), &["ping"], 2, "not a URL");
    larder_fails(&site.admin.to_string(), &["get", "k"], 4, "speaks HTTP");
    let set = |ttl| ["set", "k", "v", "--ttl", ttl];
    larder_fails(&address, &set("3000000"), 2, "write 3000000s");
    larder_ok(&address, &set("3000000s"));
    assert_eq!(larder_ok(&address, &["get", "k"]).trim(), "v");
}

#[test]
fn the_daemon_explains_a_colon_and_a_standby_without_etcd() {
    for (line, message, is_valid) in [
        ("port: 11211", "without a colon", false),
        ("standby", "no effect without --cluster-etcd", true),
    ] {
        let file = text_file(line);
        let exited = run(&["--check-config", "--config", path_text(file.path())], &[]);
        assert!(exited.stderr.contains(message), "{}", exited.stderr);
        assert_eq!(exited.code == Some(0), is_valid);
    }
}
