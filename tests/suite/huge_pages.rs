//! What transparent huge pages add to the memory outside `-m`.
//!
//! Where they are set to `always`, khugepaged fills every aligned range of their size in which a page is resident.
//! These tests count such ranges, so they need neither that setting nor the memory. `make test-large-host` runs the
//! real khugepaged.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::support::Server;
use crate::support::process::settled_size;
use crate::support::tier::skip;

const HUGE_PAGE_SIZE: u64 = 2 << 20;
const PAGE_SIZE: u64 = 4096;

/// A private anonymous mapping that can be written.
struct Mapping {
    addresses: Range<u64>,
    resident_size: u64,
    allows_huge_pages: bool,
}

/// The mappings of a server, except the cache, which is the one that core dumps leave out.
fn mappings(pid: u32) -> Vec<Mapping> {
    let smaps = fs::read_to_string(format!("/proc/{pid}/smaps")).expect("a process");
    let mut mappings = Vec::new();
    let mut addresses = None;
    let mut resident_size = 0;
    for line in smaps.lines() {
        match &line.split_whitespace().collect::<Vec<_>>()[..] {
            ["Rss:", kib, _] => resident_size = kib.parse::<u64>().expect(line) << 10,
            ["VmFlags:", flags @ ..] => {
                if let Some(addresses) = addresses.take()
                    && !flags.contains(&"dd")
                {
                    mappings.push(Mapping {
                        addresses,
                        resident_size,
                        allows_huge_pages: !flags.contains(&"nh"),
                    });
                }
            }
            [range, "rw-p", _offset, _device, "0", ..] => {
                let (start, end) = range.split_once('-').expect(line);
                let [start, end] = [start, end].map(|it| u64::from_str_radix(it, 16).expect(line));
                addresses = Some(start..end);
            }
            _ => {}
        }
    }
    mappings
}

/// The bytes that khugepaged would add to a mapping.
fn growth(pagemap: &File, mapping: &Mapping) -> u64 {
    const ENTRY_SIZE: usize = 8;
    const ENTRY_COUNT: u64 = HUGE_PAGE_SIZE / PAGE_SIZE;
    if !mapping.allows_huge_pages {
        return 0;
    }
    let Range { start, end } = mapping.addresses;
    let mut entries = vec![0; usize::try_from(ENTRY_COUNT).expect("512") * ENTRY_SIZE];
    let mut size = 0;
    for range in start.div_ceil(HUGE_PAGE_SIZE)..end / HUGE_PAGE_SIZE {
        let offset = range * entries.len() as u64;
        pagemap.read_exact_at(&mut entries, offset).expect("pages");
        let is_resident = |entry: &&[u8; ENTRY_SIZE]| u64::from_ne_bytes(**entry) >> 63 == 1;
        let resident = entries.as_chunks().0.iter().filter(is_resident).count() as u64;
        if resident > 0 {
            size += (ENTRY_COUNT - resident) * PAGE_SIZE;
        }
    }
    size
}

#[test]
fn huge_pages_keep_a_large_server_within_its_budget() {
    const LIMIT_MIB: u64 = 32_768;
    const WORKERS: u64 = 64;
    // The process and its workers in docs/memory.md, less the 0.2 % of page tables that only a full cache has.
    const BUDGET_MIB: u64 = 8 + LIMIT_MIB / 300 - LIMIT_MIB / 500 + WORKERS / 2;
    if rustix::param::page_size() as u64 != PAGE_SIZE
        || !Path::new("/sys/kernel/mm/transparent_hugepage").exists()
    {
        skip("this kernel has no huge pages of 2 MiB");
        return;
    }
    let server = Server::start(&["-m", &LIMIT_MIB.to_string(), "-t", &WORKERS.to_string()]);
    let mut client = server.connect();
    if client.stat("limit_maxbytes") < LIMIT_MIB << 20 {
        skip("this container has lowered the memory limit");
        return;
    }
    let sets = (0..5000).map(|key| (format!("ms k{key} 1\r\nv\r\n"), "HD\r\n".to_owned()));
    client.ask_all(sets);
    settled_size(server.pid());

    let pagemap = File::open(format!("/proc/{}/pagemap", server.pid())).expect("a process");
    let mappings = mappings(server.pid());
    let resident: u64 = mappings.iter().map(|it| it.resident_size).sum();
    let growth: u64 = mappings.iter().map(|it| growth(&pagemap, it)).sum();
    let report = format!(
        "{} MiB are resident, and huge pages add {} MiB",
        resident >> 20,
        growth >> 20
    );
    println!("{report}");
    assert!(resident > WORKERS * PAGE_SIZE, "{report}");
    assert!(resident + growth <= BUDGET_MIB << 20, "{report}");
}
