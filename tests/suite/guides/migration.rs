//! Runs the switch and the rollback of the guides to migrating.

use super::backups::start_cluster;
use super::shell_for;
use crate::support::third_party::{needs, root, run};
use crate::support::{Server, path_text};

/// The first block after a heading that runs this program. It may be indented, as a part of a list.
fn commands(page: &str, heading: &str, program: &str) -> String {
    let page = std::fs::read_to_string(root().join(page)).expect("a page");
    let (_, rest) = page.split_once(&format!("## {heading}\n")).expect(heading);
    let mut blocks = rest.split("```").skip(1).step_by(2);
    let block = blocks.find(|it| it.contains(program)).expect(program);
    let (_language, text) = block.split_once('\n').expect("a line");
    text.replace("# ", "")
}

/// Runs the switch of a section against `from`. The two servers have different ports, so the stand-in for
/// `systemctl` redirects the client to `to` when it starts that service.
fn switch(heading: &str, from: &Server, to: &Server, service: &str) {
    let directory = tempfile::tempdir().expect("a directory");
    let commands = commands("docs/migrating.md", heading, "systemctl")
        .replace("127.0.0.1", &from.address().to_string())
        .replace("/var/tmp", path_text(directory.path()));
    let to = to.address();
    let script = format!(
        "systemctl() {{ case \"$*\" in
           'start {service}' | 'enable --now {service}') LARDER_SERVER={to} ;;
           *) LARDER_SERVER={stopped} ;;
         esac; }}
         {} && test $LARDER_SERVER = {to}",
        commands.trim_end(),
        stopped = directory.path().join("no-socket").display(),
    );
    let (code, output) = run(&mut shell_for(from, &script), "");
    assert_eq!(code, Some(0), "{script}: {output}");
    let left = std::fs::read_dir(directory.path()).expect("a directory");
    assert_eq!(left.count(), 0);
}

fn log_in(server: &Server) {
    server
        .connect()
        .ask("set session 0 0 3\r\nann\r\n", "STORED\r\n");
}

#[test]
fn only_the_warm_switch_copies_items() {
    needs!("memcached");
    let (memcached, larderd) = (Server::memcached(&[]), Server::start(&[]));
    log_in(&memcached);
    switch(
        "Replace memcached on a host",
        &memcached,
        &larderd,
        "larderd",
    );
    larderd.connect().ask("mg session v\r\n", "EN\r\n");
    switch("Switch with a warm cache", &memcached, &larderd, "larderd");
    larderd.connect().ask("mg session v\r\n", "VA 3\r\nann\r\n");
    let restarted = Server::memcached(&[]);
    switch("Roll back", &larderd, &restarted, "memcached");
    restarted.connect().ask("mg session v\r\n", "EN\r\n");
}

#[test]
fn a_switch_from_or_to_a_managed_service_empties_every_node_of_its_target() {
    needs!("memcached");
    let old = [(); 2].map(|()| Server::memcached(&[]));
    let new = start_cluster(2);
    for (heading, target) in [("Switch to larder", &new[..]), ("Roll back", &old)] {
        target.iter().for_each(log_in);
        let commands = commands("docs/migrating-from-elasticache.md", heading, "larder")
            .replace("cache-1.example", &new[0].address().to_string())
            .replace("old-1.example", &old[0].address().to_string())
            .replace("old-2.example", &old[1].address().to_string());
        let (code, output) = run(&mut shell_for(&target[0], &commands), "");
        assert_eq!(code, Some(0), "{commands}: {output}");
        for node in target {
            node.connect().ask("mg session v\r\n", "EN\r\n");
        }
    }
}
