//! The retention rule: a full cache has at least 99% of the items that an exact LRU cache with half of its memory
//! would hold, for items of every size and kind.
//!
//! A seed determines a workload, which runs against the cache and against that LRU. `LARDER_SEED` sets the first seed,
//! and `LARDER_SCALE` the number of seeds in the soak tests.

mod cases;
mod daemon;
mod flash;
pub(crate) mod moves;
mod oracle;
mod search;
mod setting;
mod store;
mod workload;

use crate::any_limit::host_allows;
use crate::support::scale::{chosen_seed, everyday_or, scaled};
use daemon::Daemon;
use search::{Cache, violations_across};
use store::SimulatedStore;
use workload::{Layout, Workload};

/// Small enough for a build without optimization.
const SMALL: [Layout; 3] = [Layout::new(8, 1), Layout::new(8, 1), Layout::new(16, 4)];

const USUAL: [Layout; 6] = [
    Layout::new(16, 1),
    Layout::new(16, 1),
    Layout::new(32, 2),
    Layout::new(64, 2),
    Layout::new(64, 8),
    Layout::new(64, 32),
];

const LARGE: [Layout; 1] = [Layout::new(1024, 32)];

fn search<C: Cache>(
    seed_count: u64,
    generate: fn(u64, &[Layout]) -> Workload,
    layouts: &[Layout],
    start: impl Fn(&Workload) -> C,
) {
    search_across(seed_count, generate, layouts, start, |_, _| ());
}

fn search_across<C: Cache>(
    seed_count: u64,
    generate: fn(u64, &[Layout]) -> Workload,
    layouts: &[Layout],
    start: impl Fn(&Workload) -> C,
    event: fn(&mut C, &Workload),
) {
    let first = chosen_seed().unwrap_or(1);
    let mut failed = Vec::new();
    for seed in first..first + seed_count {
        let workload = generate(seed, layouts);
        let violations = violations_across(&workload, &mut start(&workload), event);
        if !violations.is_empty() {
            println!("{workload:?}\n{}\n", violations.join("\n"));
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "seeds that break the rule: {failed:?}");
}

#[test]
fn the_store_keeps_recent_items() {
    search(
        everyday_or(3, 12),
        Workload::random,
        &SMALL,
        SimulatedStore::new,
    );
}

#[test]
fn the_store_keeps_recent_items_in_several_arenas() {
    let layout = Layout {
        arenas: 8,
        ..Layout::new(128, 16)
    };
    if host_allows(layout.first_megabytes() as u64) {
        search(
            scaled(1, 4, 20),
            Workload::random,
            &[layout],
            SimulatedStore::new,
        );
    }
}

#[test]
fn the_store_keeps_recent_items_at_full_speed() {
    search(
        everyday_or(3, 12),
        Workload::at_full_speed,
        &SMALL,
        SimulatedStore::new,
    );
}

#[test]
fn the_store_keeps_recent_items_among_large_compressed_ones() {
    search(2, Workload::with_large_values, &SMALL, SimulatedStore::new);
}

#[test]
fn the_store_keeps_recent_items_beside_flash() {
    search(
        everyday_or(2, 6),
        Workload::with_flash,
        &SMALL,
        SimulatedStore::new,
    );
}

#[test]
#[ignore = "takes minutes; part of `make soak`"]
fn the_store_keeps_recent_items_beside_flash_in_many_workloads() {
    search(
        scaled(2, 50, 300),
        Workload::with_flash,
        // In the last one, the partly filled pages of many small classes can leave less than half of the memory.
        &USUAL[..USUAL.len() - 1],
        SimulatedStore::new,
    );
}

#[test]
fn the_store_keeps_recent_items_across_snapshots() {
    search_across(
        everyday_or(1, 4),
        Workload::random,
        &SMALL,
        SimulatedStore::new,
        SimulatedStore::restart,
    );
}

#[test]
#[ignore = "takes minutes; part of `make soak`"]
fn the_daemon_keeps_recent_items_across_rebalancing() {
    search_across(
        scaled(2, 6, 100),
        Workload::random,
        &SMALL,
        Daemon::start,
        Daemon::replace,
    );
}

#[test]
fn the_daemon_keeps_recent_items() {
    search(2, Workload::random, &SMALL, Daemon::start);
}

#[test]
#[ignore = "takes minutes; part of `make soak`"]
fn the_daemon_keeps_recent_items_in_many_workloads() {
    search(scaled(1, 15, 300), Workload::random, &USUAL, Daemon::start);
    search(
        scaled(1, 5, 100),
        Workload::at_full_speed,
        &USUAL,
        Daemon::start,
    );
    search(
        scaled(1, 5, 100),
        Workload::with_large_values,
        &USUAL,
        Daemon::start,
    );
}

#[test]
#[ignore = "takes minutes; part of `make soak`"]
fn a_large_daemon_keeps_recent_items() {
    search(scaled(1, 1, 10), Workload::random, &LARGE, Daemon::start);
}
