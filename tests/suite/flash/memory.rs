//! The memory that the flash tier takes outside `-m`.

use std::ops::Range;

use crate::support::{Client, Container, NO_EVICTION, Server};

/// The highest resident size so far, in MiB.
fn peak_mib(server: &Server) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid()));
    let status = status.expect("a process");
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:");
    words.nth(1).expect("a peak").parse::<u64>().expect("KiB") >> 10
}

fn value(key: usize, size: usize) -> String {
    format!("{key:09}:").repeat(size / 10)
}

fn reply(key: usize, size: usize) -> String {
    format!("VALUE {key} 0 {size}\r\n{}\r\n", value(key, size))
}

/// Stores values, and waits until all of them are on flash.
fn store(client: &mut Client, keys: Range<usize>, size_of: impl Fn(usize) -> usize) {
    let written = client.stat("extstore_objects_written") + keys.len() as u64;
    for key in keys {
        let size = size_of(key);
        let request = format!("set {key} 0 0 {size}\r\n{}\r\n", value(key, size));
        client.ask(request, "STORED\r\n");
    }
    client.await_stat("extstore_objects_written", |count| count == written);
}

#[test]
fn compaction_does_not_hold_a_whole_page() {
    for option in NO_EVICTION {
        const COUNT: usize = 200;
        // Records lie within a window, cross its end, and span several windows.
        let size_of = |key: usize| [1_000, 30_000, 100_000, 200_000, 700_000][key % 5];
        let flags = "ext_page_size=32,ext_item_age=0,ext_path=FOLDER/flash:256m";
        let server = Server::start(&[option, "-m", "64", "-o", flags]);
        let mut client = server.connect();
        store(&mut client, 0..COUNT, size_of);
        for key in (1..COUNT).step_by(2) {
            client.ask(format!("delete {key}\r\n"), "DELETED\r\n");
        }
        let before = peak_mib(&server);
        client.ask("extstore compact_under 99\r\n", "OK\r\n");
        client.await_stat("extstore_compact_rescues", |count| count > 0);
        let growth = peak_mib(&server).saturating_sub(before);
        assert!(growth < 12, "grew by {growth} MiB");
        for key in (0..COUNT).step_by(2) {
            client.ask(
                format!("get {key}\r\n"),
                reply(key, size_of(key)) + "END\r\n",
            );
        }
    }
}

/// Much more than a Unix socket buffers. Two such values fill the read-ahead pool.
const LARGE: usize = 1_000_000;

/// The container has almost no spare memory, which would enlarge that pool.
fn start_with_large_values() -> Option<(Server, Client)> {
    let flags = "ext_page_size=2,ext_item_age=0,ext_recache_rate=0,ext_path=FOLDER/flash:32m";
    let container = Container::with_mib(96)?;
    let server = container.start_bare(&["-t", "2", "-s", "FOLDER/socket", "-o", flags]);
    let mut client = connect(&server);
    assert_eq!(client.stat("limit_maxbytes"), 64 << 20);
    store(&mut client, 0..2, |_| LARGE);
    Some((server, client))
}

fn connect(server: &Server) -> Client {
    Client::unix(&server.folder().join("socket"))
}

/// Requests values, and reads only the first line of the reply.
fn stall(server: &Server, keys: &str) -> Client {
    let mut client = connect(server);
    assert!(client.command(&format!("get {keys}")).starts_with("VALUE"));
    client
}

#[test]
fn slow_readers_hold_little_memory_and_block_nobody() {
    let Some((server, mut client)) = start_with_large_values() else {
        return;
    };
    store(&mut client, 2..4, |_| 2_000);
    let before = peak_mib(&server);
    let slow: Vec<Client> = (0..100).map(|_| stall(&server, "0 2 1 3")).collect();
    let rest = [reply(2, 2_000), reply(1, LARGE), reply(3, 2_000)].concat() + "END\r\n";
    client.ask("get 2 1 3\r\n", &rest);
    let pipelined = format!("VA {LARGE}\r\n{}\r\nHD\r\n", value(0, LARGE));
    client.ask("mg 0 v\r\nmg 0\r\n".repeat(2), pipelined.repeat(2));
    for mut client in slow.into_iter().rev() {
        client.expect(format!("{}\r\n{rest}", value(0, LARGE)));
    }
    let growth = peak_mib(&server).saturating_sub(before);
    assert!(growth < 16, "grew by {growth} MiB");
}

#[test]
fn a_slow_reader_gets_its_value_although_the_file_is_overwritten() {
    let Some((server, mut client)) = start_with_large_values() else {
        return;
    };
    let [mut buffered, _also_buffered, mut deleted, mut replaced] =
        ["1", "1", "0", "1"].map(|key| stall(&server, key));
    client.ask(
        format!("set 1 0 0 {LARGE}\r\n{}\r\n", value(7, LARGE)),
        "STORED\r\n",
    );
    client.await_stat("extstore_objects_written", |count| count == 3);
    client.ask("delete 0\r\n", "DELETED\r\n");
    // The file holds 32 such values.
    for key in 2..42 {
        store(&mut client, key..key + 1, |_| LARGE);
    }
    deleted.expect(value(0, LARGE) + "\r\nEND\r\n");
    let reclaims = client.stat("extstore_page_reclaims");
    replaced.expect(value(1, LARGE) + "\r\nEND\r\n");
    client.await_stat("extstore_page_reclaims", |count| count > reclaims);
    buffered.expect(value(1, LARGE) + "\r\nEND\r\n");
}

#[test]
fn a_batch_that_runs_ahead_blocks_nobody_while_the_pool_is_full() {
    let Some((server, mut client)) = start_with_large_values() else {
        return;
    };
    store(&mut client, 2..4, |_| 2_000);
    let _buffered = ["0", "1"].map(|key| stall(&server, key));
    let sets = format!("set k 0 0 100\r\n{}\r\n", value(0, 100)).repeat(8000);
    // The first value is either sent in parts, or follows replies that the socket has refused.
    let mut batches = [(0, "2 0 3"), (20_000, "0 1 2")].map(|(count, keys)| {
        let mut batch = connect(&server);
        batch.send(format!(
            "{}get {keys}\r\n{sets}",
            "version\r\n".repeat(count)
        ));
        (batch, count, keys)
    });
    let replies = |keys: &str| {
        let keys = keys.split(' ').map(|key| key.parse().expect("a number"));
        let replies = keys.map(|key| reply(key, if key < 2 { LARGE } else { 2_000 }));
        replies.collect::<String>() + "END\r\n"
    };
    client.ask("get 1 2 0\r\n", replies("1 2 0"));
    for (batch, count, keys) in &mut batches {
        batch.expect("VERSION 1.6.47\r\n".repeat(*count));
        batch.expect(replies(keys) + &"STORED\r\n".repeat(8000));
    }
}

#[test]
fn spare_memory_keeps_the_values_of_slow_readers() {
    let flags = "ext_page_size=2,ext_item_age=0,ext_recache_rate=0,ext_path=FOLDER/flash:32m";
    let server = Server::start(&["-t", "2", "-l", "FOLDER/socket", "-o", flags]);
    let mut client = connect(&server);
    store(&mut client, 0..1, |_| LARGE);
    let slow: Vec<Client> = (0..20).map(|_| stall(&server, "0")).collect();
    for mut client in slow {
        client.expect(value(0, LARGE) + "\r\nEND\r\n");
    }
    assert_eq!(client.stat("extstore_objects_read"), 20);
}
