//! `larder load` into a flash tier.

use crate::support::Server;
use crate::support::cli::larder;

/// Loads `count` values of `size` bytes into 16 MiB of memory and a flash file.
fn load(file_size: &str, count: u64, size: usize) -> Server {
    let flags = format!("ext_page_size=4,ext_path=FOLDER/flash:{file_size}");
    let server = Server::start(&["-m", "16", "-o", &flags]);
    // On a busy machine, the writer could otherwise miss the deadline of a batch.
    server.connect().ask("debugtime p\r\n", "OK\r\n");
    let record = |key| {
        let value = format!("{key:09}:").repeat(size / 10);
        format!("ms {key} {size}\r\n{value}\r\n")
    };
    let archive = (0..count).map(record).collect::<String>() + "mn\r\n";
    let loaded = larder(&server.address().to_string(), &["load"], archive.as_bytes());
    assert!(loaded.status.success(), "{loaded:?}");
    server
}

#[test]
fn a_load_evicts_nothing_while_the_file_has_space() {
    for (count, size) in [(24_000, 2_000), (2_400, 20_000), (60, 900_000)] {
        let server = load("128m", count, size);
        let mut client = server.connect();
        assert_eq!(client.stat("curr_items"), count, "{size}");
        assert_eq!(client.stat("extstore_objects_evicted"), 0, "{size}");
    }
}

#[test]
fn a_load_does_not_wait_for_a_full_file() {
    let server = load("8m", 2_400, 20_000);
    let mut client = server.connect();
    assert!(client.stat("extstore_objects_evicted") > 0);
    client.ask("mg 2399\r\n", "HD\r\n");
}

#[test]
fn all_loaded_values_can_move_to_flash() {
    const COUNT: u64 = 12_000;
    let server = load("128m", COUNT, 2_000);
    let mut client = server.connect();
    client.ask("extstore item_age 0\r\n", "OK\r\n");
    client.await_stat("extstore_objects_used", |count| count == COUNT);
}
