//! The memory that the flash tier takes outside `-m`.

use std::ops::Range;

use crate::support::{Client, Server};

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
    const COUNT: usize = 200;
    // Records lie within a window, cross its end, and span several windows.
    let size_of = |key: usize| [1_000, 30_000, 100_000, 200_000, 700_000][key % 5];
    let flags = "ext_page_size=32,ext_item_age=0,ext_path=FOLDER/flash:256m";
    let server = Server::start(&["-M", "-m", "64", "-o", flags]);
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
