//! Incidents on the status page, in a browser.

use super::Site;
use super::cluster::start_nodes;
use crate::support::third_party::{needs, python, run};

/// One browser for all cases, because its start takes longer than the cases.
#[test]
fn the_page_names_incidents_in_a_browser() {
    needs!("chromium", "Python clients");
    let small = Site::start(&["-m", "8"]);
    let (mut node, peers, _nodes) = start_nodes(2, &[]);
    peers[1].pause();
    node.pass_ten_seconds();

    let mut command = python();
    command.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/page/incidents.py"
    ));
    command.arg(format!("small=http://{}/", small.admin));
    command.arg(format!("port={}", small.server.address().port()));
    command.arg(format!("cluster=http://{}/", node.admin));
    let (code, text) = run(&mut command, "");
    assert!(code == Some(0) && text.contains("passed: all"), "{text}");
}
