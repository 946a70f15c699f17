//! `larder dump` and `load` while something else happens: node changes, clocks that differ, signals.

use std::fs;
use std::io::{Read, Write};
use std::process::{ChildStdout, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use larder::cluster::placement::Client as Rules;
use rustix::process::Signal;

use super::rebalance::{cluster, fill, name, node};
use crate::support::cli::{command, larder, larder_json, larder_ok};
use crate::support::packet::{Packet, Reply, opcode};
use crate::support::process::{Running, wait_until};
use crate::support::{Server, path_text};

/// The keys of an archive, whose values have no lines, in order.
fn archived_keys(archive: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(archive);
    let records = text.lines().filter_map(|line| line.strip_prefix("ms "));
    let keys = records.filter_map(|record| record.split(' ').next());
    let mut keys: Vec<String> = keys.map(str::to_owned).collect();
    keys.sort();
    keys
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A dump to a pipe that is not read: it has begun with the values of the first server, and waits.
struct HeldDump {
    dump: Running,
    pipe: ChildStdout,
    archive: Vec<u8>,
}

impl HeldDump {
    /// The server must have more than fits into the buffers.
    fn begin(server: &Server, words: &[&str]) -> Self {
        let mut command = command();
        command.args(words).env("LARDER_SERVER", name(server));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut dump = Running::start(&mut command);
        let mut pipe = dump.stdout.take().expect("a pipe");
        let mut archive = vec![0];
        pipe.read_exact(&mut archive).expect("a begun archive");
        Self {
            dump,
            pipe,
            archive,
        }
    }

    /// Reads the rest. Returns the archive and standard error of a dump that succeeds.
    #[track_caller]
    fn finish(mut self) -> (Vec<u8>, String) {
        let rest = self.pipe.read_to_end(&mut self.archive);
        rest.expect("an archive");
        let mut errors = String::new();
        let mut stderr = self.dump.stderr.take().expect("a pipe");
        stderr.read_to_string(&mut errors).expect("text");
        let status = self.dump.wait().expect("an exit status");
        assert!(status.success(), "{errors}");
        (self.archive, errors)
    }
}

#[test]
fn items_that_are_deleted_during_a_dump_are_counted() {
    let server = Server::start(&["-m", "64"]);
    fill(Rules::Ketama, &[&server], "key", 8000);
    let dump = HeldDump::begin(&server, &["dump", "--json"]);
    server.connect().ask("flush_all\r\n", "OK\r\n");
    let (archive, errors) = dump.finish();
    let json: serde_json::Value = serde_json::from_str(&errors).expect("JSON");
    let [items, gone] = ["items", "gone"].map(|name| json[name].as_u64().expect("a count"));
    assert_eq!(archived_keys(&archive).len() as u64, items);
    assert!(gone > 0 && items + gone == 8000, "{json}");
}

#[test]
fn items_that_move_during_a_dump_are_in_it_once() {
    let servers = cluster(2);
    let new = Server::start_node(&["-m", "64"]);
    let mut keys = fill(Rules::Ketama, &[&servers[0], &servers[1]], "key", 4000);
    keys.sort();
    // The dump has listed the keys of the first node only.
    let dump = HeldDump::begin(&servers[0], &["--cluster", "--placement", "ketama", "dump"]);
    let join = ["cluster", "join", &node(&new), "--placement", "ketama"];
    larder_ok(
        &name(&servers[0]),
        &[&join[..], &["--refresh", "0.1"]].concat(),
    );
    let (archive, errors) = dump.finish();
    let archived = archived_keys(&archive);
    assert_eq!(archived.len(), keys.len(), "{errors}");
    assert!(archived == keys, "{errors}");
}

#[test]
fn a_dump_during_endless_node_changes_fails_and_keeps_old_backups() {
    let servers = cluster(2);
    fill(Rules::Ketama, &[&servers[0], &servers[1]], "key", 4000);
    let folder = tempfile::tempdir().expect("a folder");
    let old = folder.path().join("backup-2020-01-01T000000Z.larder");
    let is_done = AtomicBool::new(false);
    let output = thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = servers[0].connect();
            for version in 1_000_000.. {
                let list = format!("{version}\n{} {}\n", node(&servers[0]), node(&servers[1]));
                let request = format!("config set cluster 0 {}\r\n{list}\r\n", list.len());
                client.ask(request, "STORED\r\n");
                if is_done.load(Ordering::Relaxed) {
                    break;
                }
            }
        });
        let dump = ["--cluster", "--placement", "ketama", "dump", "--keep", "1"];
        let dump = [&dump[..], &[path_text(folder.path())]].concat();
        let mut last = None;
        // A dump rightly succeeds if the other thread gets no CPU during one of its scans. Start again then.
        wait_until(|| {
            for file in fs::read_dir(folder.path()).expect("a folder") {
                fs::remove_file(file.expect("a file").path()).expect("its removal");
            }
            fs::write(&old, "x").expect("a file");
            let output = last.insert(larder(&name(&servers[0]), &dump, b""));
            !output.status.success()
        });
        is_done.store(true, Ordering::Relaxed);
        last.expect("a dump")
    });
    let errors = errors(&output);
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(errors.contains("rebalanced"), "{errors}");
    let files = fs::read_dir(folder.path()).expect("a folder").count();
    assert!(old.exists() && files == 1, "{files} {errors}");
}

#[test]
fn a_key_that_no_request_can_name_does_not_prevent_the_deletion_of_old_backups() {
    let server = Server::start(&[]);
    let mut client = server.connect();
    for (size, letter) in [(186, "a"), (187, "b"), (250, "b")] {
        let key = format!("{} x", letter.repeat(size - 2));
        client.send(Packet::store(opcode::SET, &key, "value").bytes(0));
        assert_eq!(Reply::take(&mut client).map(|reply| reply.status), Some(0));
    }
    let folder = tempfile::tempdir().expect("a folder");
    let old = folder.path().join("backup-2020-01-01T000000Z.larder");
    fs::write(&old, "x").expect("a file");
    let dump = ["dump", "--keep", "1", path_text(folder.path())];
    let output = larder(&name(&server), &dump, b"");
    let errors = errors(&output);
    assert!(output.status.success(), "{errors}");
    assert!(
        errors.contains("2 items skipped") && errors.contains("base64:YmJi"),
        "{errors}"
    );
    assert!(errors.contains("1 item,"), "{errors}");
    assert!(!old.exists());
}

#[test]
fn items_of_node_changes_are_neither_dumped_nor_loaded() {
    let [from, to] = [(); 2].map(|()| Server::start(&[]));
    let mut client = from.connect();
    client.ask("ms larder:node-change 1\r\nx\r\n", "HD\r\n");
    client.ask("ms larder:node-change:1 1\r\nx\r\n", "HD\r\n");
    client.ask("ms larder:node 1\r\nx\r\n", "HD\r\n");
    let archive = larder_ok(&name(&from), &["dump"]);
    assert_eq!(archive, "ms larder:node 1\r\nx\r\nmn\r\n");
    // Earlier versions have written them.
    let archive = format!("ms larder:node-change 1\r\nx\r\n{archive}");
    let output = larder(&name(&to), &["load"], archive.as_bytes());
    assert!(output.status.success(), "{}", errors(&output));
    assert_eq!(larder_ok(&name(&to), &["keys"]), "larder:node\n");
}

#[test]
fn expiries_depend_on_the_clocks_of_the_servers_only() {
    let [from, to] = [(); 2].map(|()| Server::start(&[]));
    for server in [&from, &to] {
        server.connect().ask("debugtime +100000\r\n", "OK\r\n");
    }
    let mut client = from.connect();
    client.ask("ms k 1 T5000\r\nx\r\n", "HD\r\n");
    let archive = larder_ok(&name(&from), &["dump"]);
    let listed = larder_json(&name(&from), &["keys"]);
    let expected = format!("ms k 1 T{}\r\nx\r\nmn\r\n", listed["expires"]);
    assert_eq!(archive, expected);
    // The first item has expired for the server, but not for this host.
    let expires = listed["expires"].as_u64().expect("a time") - 50_000;
    let archive = format!("ms gone 1 T{expires}\r\nx\r\n{archive}");
    let output = larder(&name(&to), &["load", "--json"], archive.as_bytes());
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((&json["items"], &json["expired"]), (&1.into(), &1.into()));
    let head = to.connect().command("mg k t");
    let left_s = head.strip_prefix("HD t").map(str::parse);
    let left_s: u32 = left_s.and_then(Result::ok).unwrap_or_default();
    assert!((4000..=5000).contains(&left_s), "{head}");
}

#[test]
fn an_interrupted_load_prints_how_to_continue() {
    let value = "v".repeat(1000);
    let records = (0..1000).map(|number| format!("ms key:{number} 1000\r\n{value}\r\n"));
    let archive = records.collect::<String>() + "mn\r\n";
    for signal in [Signal::INT, Signal::TERM] {
        let server = Server::start(&[]);
        let mut command = command();
        command
            .arg("load")
            .env("LARDER_SERVER", name(&server))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut load = Running::start(&mut command);
        let mut pipe = load.stdin.take().expect("a pipe");
        let half = &archive.as_bytes()[..archive.len() / 2];
        pipe.write_all(half).expect("a reader");
        // Several batches, while the load waits for more.
        let mut client = server.connect();
        client.await_stat("curr_items", |count| count >= 300);
        load.signal(signal);
        let status = load.wait().expect("an exit status");
        let mut errors = String::new();
        let mut stderr = load.stderr.take().expect("a pipe");
        stderr.read_to_string(&mut errors).expect("text");
        assert_eq!(status.code(), Some(130), "{errors}");
        let key = errors.split_once("continue with --after ");
        let key = key.and_then(|(_, rest)| rest.split_whitespace().next());
        let key = key.unwrap_or_else(|| panic!("{errors}"));
        let rest = ["load", "--after", key];
        let output = larder(&name(&server), &rest, archive.as_bytes());
        assert!(output.status.success(), "{}", self::errors(&output));
        assert_eq!(client.stat("curr_items"), 1000);
    }
}
