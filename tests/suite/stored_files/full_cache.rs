//! The memory file and the snapshot of a full cache whose values only fit because they are compressed.
//!
//! Each release wrote both with `-m 2 -t 1`, after 140 large values and then as many small ones as caused the first
//! eviction. The large values compress well in the archive, which keeps it small.

use super::{compressible_value, stop, unpacked};
use crate::support::{Server, path_text};

/// Each archive with its number of small values.
const ARCHIVES: [(&str, usize); 2] = [
    ("full-compressed-0.5.0.tar.gz", 3500),
    ("full-compressed-0.6.0.tar.gz", 3450),
];

/// Two of these were evicted.
const LARGE_NUMBERS: std::ops::Range<usize> = 0..140;
const LARGE_KEPT_COUNT: usize = 138;
const LARGE_SIZE: usize = 10_000;

fn start(option: &str, file: &std::path::Path) -> Server {
    Server::start(&["-v", "-m", "2", "-t", "1", option, path_text(file)])
}

#[track_caller]
fn expect_all_items(server: &Server, small_count: usize) {
    let mut client = server.connect();
    let count = (small_count + LARGE_KEPT_COUNT) as u64;
    assert_eq!(client.stat("curr_items"), count, "{}", server.log());
    let numbers: Vec<usize> = (0..small_count).collect();
    for batch in numbers.chunks(100) {
        let (mut requests, mut replies) = (String::new(), String::new());
        for &number in batch {
            let value = compressible_value(number);
            requests += &format!("mg user:{number} f v\r\n");
            replies += &format!("VA {} f{}\r\n{value}\r\n", value.len(), number % 3);
        }
        client.ask(requests, replies);
    }
    let mut large_count = 0;
    for number in LARGE_NUMBERS {
        if let [_, value] = &client.list(&format!("get large:{number}"))[..] {
            assert!(
                *value == (number % 10).to_string().repeat(LARGE_SIZE),
                "large:{number}"
            );
            large_count += 1;
        }
    }
    assert_eq!(large_count, LARGE_KEPT_COUNT);
}

#[test]
fn the_memory_file_of_a_full_compressed_cache_opens_whole_and_stays_whole() {
    for (archive, small_count) in ARCHIVES {
        let directory = unpacked(archive);
        // The second start opens what this version has saved.
        for _ in 0..2 {
            let server = start("-e", &directory.path().join("memory"));
            expect_all_items(&server, small_count);
            stop(server);
        }
    }
}

#[test]
fn the_snapshot_of_a_full_compressed_cache_opens_whole() {
    for (archive, small_count) in ARCHIVES {
        let directory = unpacked(archive);
        let server = start("--snapshot", &directory.path().join("snapshot"));
        expect_all_items(&server, small_count);
    }
}
