//! Memory limits up to the highest one. A cache takes memory only as it fills, so these tests need no large host.

use std::fs;
use std::ops::RangeInclusive;

use larder_base::util::host_memory::{kib, limit_without_swap};
use larder_test_support::tier;
use memmap2::MmapOptions;

use crate::support::process::{anonymous_size, huge_page_allowance, wait_until};
use crate::support::values::incompressible;
use crate::support::{Client, Server, path_text};

/// Limits are in MiB.
pub(crate) const GIB: u64 = 1 << 10;
const TIB: u64 = 1 << 20;

/// Whether a nearly empty cache can have this limit. If not, reports the test as skipped.
pub(crate) fn host_allows(limit: u64) -> bool {
    let size = limit << 20;
    let reserved = usize::try_from(4 * size).expect("addresses have 64 bits");
    let mapping = MmapOptions::new()
        .len(reserved)
        .no_reserve_swap()
        .map_anon();
    let meminfo = fs::read_to_string("/proc/meminfo").expect("the host's memory");
    let lack = if mapping.is_err() {
        "address space"
    } else if kib(&meminfo, "MemAvailable:") << 10 < size / 1024
        // larderd would lower the limit.
        || limit_without_swap().is_some_and(|container| container < size + size / 8)
    {
        "memory"
    } else {
        return true;
    };
    tier::skip(&format!(
        "the host lacks the {lack} for -m {limit} and more"
    ));
    false
}

/// Small values for every shard, and a few large ones.
fn items() -> impl Iterator<Item = (usize, String)> {
    let repeats = |number| {
        if number % 500 == 499 {
            125_000
        } else {
            1 + number % 2
        }
    };
    (0..2000).map(move |number| (number, format!("{number:04}").repeat(repeats(number))))
}

fn store(client: &mut Client, items: impl Iterator<Item = (usize, String)>) {
    client.ask_all(items.map(|(key, value)| {
        (
            format!("ms {key:030} {}\r\n{value}\r\n", value.len()),
            "HD\r\n".to_owned(),
        )
    }));
}

fn expect(client: &mut Client, items: impl Iterator<Item = (usize, String)>) {
    client.ask_all(items.map(|(key, value)| {
        (
            format!("mg {key:030} v\r\n"),
            format!("VA {}\r\n{value}\r\n", value.len()),
        )
    }));
}

/// Checks each power of two in the range, and one MiB less, with one daemon at a time.
fn check_limits(range: RangeInclusive<u64>) {
    let shifts = range.start().ilog2()..=range.end().ilog2();
    let limits = shifts.flat_map(|shift| [(1 << shift) - 1, 1 << shift]);
    for limit in limits.take_while(|limit| host_allows(*limit)) {
        let server = Server::start(&[&format!("-m{limit}"), "-t2"]);
        let mut client = server.connect();
        assert_eq!(client.stat("limit_maxbytes"), limit << 20);
        store(&mut client, items());
        expect(&mut client, items());

        let ceiling = (4 * limit).min(4 << limit.max(4 * GIB).ilog2());
        let highest = (ceiling - 1).min(4 * TIB);
        if limit > GIB && limit_without_swap().is_none() {
            assert_eq!(client.command(&format!("cache_memlimit {highest}")), "OK");
            let refusal = client.command(&format!("cache_memlimit {}", highest + 1));
            assert!(refusal.starts_with("MEMLIMIT_ADJUST_FAILED"), "{limit}");
            let reason = match highest / TIB {
                4 => "at most 4 TiB".to_owned(),
                _ => format!("at most -m {highest}"),
            };
            assert!(
                wait_until(|| server.log().contains(&reason)),
                "{}",
                server.log()
            );
        }
    }
}

#[test]
fn limits_up_to_a_tebibyte_hold_small_and_large_values() {
    check_limits(GIB..=TIB);
}

#[test]
fn the_highest_limits_hold_small_and_large_values() {
    check_limits(2 * TIB..=4 * TIB);
}

#[test]
fn restarts_keep_the_items_of_all_arenas_also_with_another_limit() {
    if !host_allows(63 * GIB) {
        return;
    }
    for option in ["-e", "--snapshot"] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("items");
        let start = |limit| Server::start(&["-t1", "-m", limit, option, path_text(&file)]);
        let server = start("16g");
        store(&mut server.connect(), items());
        server.shut_down();
        for limit in ["16g", "63g", "1g", "64", "16g"] {
            let server = start(limit);
            expect(&mut server.connect(), items());
            let has_warned = server
                .log()
                .contains("needs a restart to use so little memory");
            assert_eq!(
                has_warned,
                (option, limit) == ("-e", "64"),
                "{}",
                server.log()
            );
            server.shut_down();
        }
    }
}

#[test]
fn a_limit_that_is_lowered_far_is_accepted_with_a_warning() {
    if !host_allows(64 * GIB) {
        return;
    }
    let server = Server::start(&["-m64g", "-t1"]);
    let mut client = server.connect();
    assert_eq!(client.command("cache_memlimit 8"), "OK");
    assert!(wait_until(|| server
        .log()
        .contains("needs a restart to use so little memory")));
    // Each value is larger than an arena's part of the limit.
    let value = incompressible(900_000);
    for key in 0..20 {
        store(&mut client, [(key, value.clone())].into_iter());
        expect(&mut client, [(key, value.clone())].into_iter());
    }
}

#[test]
fn locked_memory_migrates_between_arenas_within_the_limit_and_stays_locked() {
    if !host_allows(64 * GIB) {
        return;
    }
    let server = Server::start(&["-m64g", "-t1", "-k", "-I8m", "-ono_compress"]);
    let mut client = server.connect();
    assert_eq!(client.command("cache_memlimit 64"), "OK");
    if server.log().contains("cannot lock memory") {
        return tier::skip("this user may not lock memory");
    }
    let before = anonymous_size(server.pid());
    let value = incompressible(7_000_000);
    for key in 0..60 {
        store(&mut client, [(key, value.clone())].into_iter());
    }
    let growth = anonymous_size(server.pid()).saturating_sub(before);
    assert!(growth < (80 << 20) + huge_page_allowance(), "{growth}");
    let is_locked = || {
        let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
        kib(&status, "VmSize:") < kib(&status, "VmLck:") + 1024
    };
    assert!(wait_until(is_locked));
}
