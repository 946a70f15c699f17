//! A rolling upgrade and downgrade of a pair (`--pair`). In between, a node of each version replicates to the other.

use std::path::{Path, PathBuf};

use super::{BATCH, release, release_has, stop};
use crate::support::process::wait_until;
use crate::support::server::{free_port, use_program};
use crate::support::{Server, path_text};

const SESSION_COUNT: usize = 10_000;

/// Sessions that get a new value while a node is down, and as many end with a logout.
const CHANGED_COUNT: usize = 500;

/// `program` is `None` for this version.
fn start(directory: &Path, ports: [u16; 2], index: usize, program: Option<PathBuf>) -> Server {
    let port = ports[index];
    use_program(program);
    let server = Server::start_bare(&[
        "-v",
        &format!("-l127.0.0.1:{port}"),
        &format!("--pair=127.0.0.1:{},127.0.0.1:{}", ports[0], ports[1]),
        &format!("--memory-file={}/{port}", path_text(directory)),
    ]);
    use_program(None);
    server
}

/// Stores sessions from the number `first` on. `None` deletes one.
fn write(server: &Server, first: usize, versions: &[Option<usize>]) {
    let mut client = server.connect();
    for (version, number) in versions.iter().zip(first..) {
        client.send(match version {
            Some(version) => format!("set session:{number} 0 0 1 noreply\r\n{version}\r\n"),
            None => format!("delete session:{number} noreply\r\n"),
        });
    }
    client.sync();
}

/// Waits until the nodes are in sync, and checks all sessions on both.
#[track_caller]
fn expect(servers: &[Server], versions: &[Option<usize>]) {
    for server in servers {
        let mut client = server.connect();
        let is_in_sync = wait_until(|| {
            let stats = client.list("stats cluster");
            let has = |end: &str| stats.iter().any(|line| line.ends_with(end));
            has("pair_state current") && has("pair_waiting 0")
        });
        assert!(is_in_sync, "{}", server.log());
    }
    for server in servers {
        let mut client = server.connect();
        for (batch, first) in versions.chunks(BATCH).zip((0..).step_by(BATCH)) {
            let gets = (first..first + batch.len()).map(|it| format!("mg session:{it} v\r\n"));
            let replies = batch.iter().map(|version| match version {
                Some(version) => format!("VA 1\r\n{version}\r\n"),
                None => "EN\r\n".to_owned(),
            });
            client.ask(gets.collect::<String>(), replies.collect::<String>());
        }
    }
}

#[test]
#[ignore = "make test-upgrade"]
fn a_rolling_upgrade_of_a_pair_loses_no_session_and_undoes_no_logout() {
    if !release_has("--pair") {
        return;
    }
    for order in [[0, 1], [1, 0]] {
        let directory = tempfile::tempdir().expect("a directory");
        let ports = [free_port(), free_port()];
        let start = |index, program| start(directory.path(), ports, index, program);
        let mut servers = vec![start(0, Some(release())), start(1, Some(release()))];
        let mut versions = vec![Some(0); SESSION_COUNT];
        write(&servers[0], 0, &versions);
        expect(&servers, &versions);

        let upgrades = order.map(|index| (index, None));
        let downgrades = order.map(|index| (index, Some(release())));
        for (step, (index, program)) in upgrades.into_iter().chain(downgrades).enumerate() {
            stop(servers.remove(index));
            let first = 2 * step * CHANGED_COUNT;
            let changed = &mut versions[first..first + 2 * CHANGED_COUNT];
            changed[..CHANGED_COUNT].fill(Some(step + 1));
            changed[CHANGED_COUNT..].fill(None);
            write(&servers[0], first, changed);
            servers.insert(index, start(index, program));
            expect(&servers, &versions);
        }
    }
}
