//! The commands with which the guide to TLS moves a pair's HAProxy to a second port.

use std::net::SocketAddr;
use std::process::Command;

use super::{TUTORIAL, section};
use crate::admin::admin_address;
use crate::support::process::{Running, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::{in_path, needs, root, run};
use crate::support::{Client, Server, path_text};

#[test]
fn haproxy_moves_to_the_second_port_without_closing_a_connection() {
    needs!("haproxy");
    let [old_port, new_port] = [free_port(), free_port()];
    let listen = format!("-l127.0.0.2:{old_port},127.0.0.2:{new_port}");
    let node = Server::start_bare(&["-v", "-U0", &listen, "--admin=127.0.0.2:0"]);
    let directory = tempfile::tempdir().expect("a directory");
    let localize = |text: &str| {
        text.replace("cache-1.example", "127.0.0.2")
            .replace("cache-2.example", "127.0.0.2")
            .replace("port 9150", "port CHECK")
            .replace("11211", "OLD")
            .replace("11212", &new_port.to_string())
            .replace("OLD", &old_port.to_string())
            .replace("CHECK", &admin_address(&node).port().to_string())
            // A busy machine must not cause a failover.
            .replace("fall 2", "fall 1000")
            .replace("/etc/haproxy", path_text(directory.path()))
    };
    let packaged = std::fs::read_to_string(root().join("packaging/haproxy/larder.cfg"));
    let config = localize(&packaged.expect("the packaged configuration"));
    std::fs::write(directory.path().join("larder.cfg"), config).expect("a file");
    std::fs::write(directory.path().join("haproxy.cfg"), "global\n").expect("a file");
    let program = in_path("haproxy");
    let mut command = Command::new(&program);
    command.args(["-W", "-q", "-f", "haproxy.cfg", "-f", "larder.cfg"]);
    let haproxy = Running::start_parent(command.current_dir(directory.path()));

    let follow = |heading| {
        let blocks = section(TUTORIAL, heading);
        let block = blocks.iter().find(|block| block.language == "console");
        let commands = localize(&block.expect("commands").text).replace("# ", "");
        let script = format!(
            "set -e\nhaproxy() {{ {} \"$@\"; }}\nsystemctl() {{ [ $1 = reload ] && kill -USR2 {}; }}\n{commands}",
            program.display(),
            haproxy.id()
        );
        let (code, output) = run(Command::new("sh").args(["-c", &script]), "");
        assert_eq!(code, Some(0), "{output}");
    };
    let is_open = |port| Client::try_tcp(SocketAddr::from(([127, 0, 0, 1], port))).is_ok();
    let connect = |port| {
        assert!(wait_until(|| is_open(port)));
        let mut client = Client::tcp(SocketAddr::from(([127, 0, 0, 1], port)));
        client.sync();
        client
    };
    let mut old_client = connect(old_port);
    follow("Move to the second port");
    let mut new_client = connect(new_port);
    old_client.sync();
    // HAProxy ignores a signal that arrives while it is still reloading.
    follow("Close the old port");
    assert!(wait_until(|| {
        haproxy.signal(rustix::process::Signal::USR2);
        !is_open(old_port)
    }));
    new_client.sync();
}
