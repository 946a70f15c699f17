//! The memory file and the snapshot of a full cache whose values only fit because they are compressed.
//!
//! Each release wrote both with `-m 2 -t 1`, after 140 large values and then as many small ones as caused the first
//! eviction. Since 0.7.0, the small values came before the last large ones. The large values compress well in the
//! archive, which keeps it small.

use super::{compressible_value, unpacked};
use crate::support::{Server, path_text};

struct Archive {
    name: &'static str,
    small_count: usize,
    /// The number of large values that were not evicted.
    large_count: usize,
    large_value: fn(usize) -> String,
}

const ARCHIVES: [Archive; 10] = [
    Archive {
        name: "full-compressed-0.5.0.tar.gz",
        small_count: 3500,
        large_count: 138,
        large_value: repeated_digit,
    },
    Archive {
        name: "full-compressed-0.6.0.tar.gz",
        small_count: 3450,
        large_count: 138,
        large_value: repeated_digit,
    },
    Archive {
        name: "full-compressed-0.7.0.tar.gz",
        small_count: 500,
        large_count: 134,
        large_value: table_row,
    },
    Archive {
        name: "full-compressed-0.8.0.tar.gz",
        small_count: 500,
        large_count: 136,
        large_value: table_row,
    },
    Archive {
        name: "full-compressed-0.9.0.tar.gz",
        small_count: 500,
        large_count: 139,
        large_value: table_row,
    },
    Archive {
        name: "full-compressed-0.10.0.tar.gz",
        small_count: 500,
        large_count: 139,
        large_value: table_row,
    },
    Archive {
        name: "full-compressed-0.11.0.tar.gz",
        small_count: 500,
        large_count: 138,
        large_value: table_row,
    },
    Archive {
        name: "full-compressed-0.12.0.tar.gz",
        small_count: 500,
        large_count: 134,
        large_value: table_row,
    },
    Archive {
        name: "full-compressed-0.13.0.tar.gz",
        small_count: 500,
        large_count: 138,
        large_value: table_row,
    },
    Archive {
        name: "full-compressed-0.14.0.tar.gz",
        small_count: 500,
        large_count: 137,
        large_value: table_row,
    },
];

/// Has only a snapshot, in which both kinds of values are compressed.
const FORMAT_004: Archive = Archive {
    name: "full-compressed-004.tar.gz",
    small_count: 500,
    large_count: 138,
    large_value: table_row,
};

const LARGE_NUMBERS: std::ops::Range<usize> = 0..140;

fn repeated_digit(number: usize) -> String {
    (number % 10).to_string().repeat(10_000)
}

/// Since 0.7.0, large values are compressed too, so repeated digits would not fill the cache. Every tenth of these
/// values spans several compression blocks.
fn table_row(number: usize) -> String {
    let cell_count = if number % 10 == 9 { 5000 } else { 1000 };
    let cell = |index: u32| format!("<td>{:08x}</td>", (index % 1000).wrapping_mul(0x9e37_79b9));
    let cells: String = (0..cell_count).map(cell).collect();
    format!("{cells}{number}")
}

fn start(option: &str, file: &std::path::Path) -> Server {
    Server::start(&["-v", "-m", "2", "-t", "1", option, path_text(file)])
}

#[track_caller]
fn expect_all_items(server: &Server, archive: &Archive) {
    let mut client = server.connect();
    let count = (archive.small_count + archive.large_count) as u64;
    assert_eq!(client.stat("curr_items"), count, "{}", server.log());
    let numbers: Vec<usize> = (0..archive.small_count).collect();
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
            assert!(*value == (archive.large_value)(number), "large:{number}");
            large_count += 1;
        }
    }
    assert_eq!(large_count, archive.large_count);
}

#[test]
fn the_memory_file_of_a_full_compressed_cache_opens_whole_and_stays_whole() {
    for archive in &ARCHIVES {
        let directory = unpacked(archive.name);
        // The second start opens what this version has saved.
        for _ in 0..2 {
            let server = start("-e", &directory.path().join("memory"));
            expect_all_items(&server, archive);
            server.shut_down();
        }
    }
}

#[test]
fn the_snapshot_of_a_full_compressed_cache_opens_whole() {
    for archive in ARCHIVES.iter().chain([&FORMAT_004]) {
        let directory = unpacked(archive.name);
        let server = start("--snapshot", &directory.path().join("snapshot"));
        expect_all_items(&server, archive);
    }
}
