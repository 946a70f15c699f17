//! A simulation of rebalancing, with the real shares, relay, coordinator and replication.
//!
//! A history changes the node list once or twice, while clients with both lists set, delete, count, lock, touch and
//! flush. Its [`Fault`] strikes between any two requests of the command. Every reply is compared with one plain cache.
//! Without a fault, nothing may miss or fail either.
//!
//! * `operator.rs`: the course of a history. Start reading there.
//! * `command.rs`: a process of `larder cluster`, and its connections.
//! * `world.rs`: the clock, the node lists and the faults.
//! * `node.rs`: a node and its items.
//! * `clients.rs` and `oracle.rs`: the requests, and which replies are right.
//!
//! The simulation leaves out the stale cases that `docs/rebalancing.md` lists. `LARDER_SEED` selects the first
//! history, and one that fails is repeated with a trace.

mod clients;
mod command;
mod node;
mod operator;
mod oracle;
mod world;

use std::ops::Range;
use std::sync::OnceLock;
use std::{iter, thread};

use larder_test_support::scale::{chosen_seed, everyday_or, scaled};
use parking_lot::Mutex;

use super::limits::Safeguard;
use world::Fault;

/// Runs histories on all cores, and returns the seed and the description of one that fails.
fn find_failure(
    seeds: Range<u64>,
    faults: &[Fault],
    omitted: Option<Safeguard>,
) -> Option<(u64, String)> {
    let run = |seed: u64| {
        let fault = faults[usize::try_from(seed).unwrap() % faults.len()];
        let failure = operator::run_history(seed, fault, omitted, false).err()?;
        if omitted.is_none() {
            operator::run_history(seed, fault, omitted, true).expect_err("the same failure");
        }
        Some((seed, format!("LARDER_SEED={seed}, {fault:?}: {failure}")))
    };
    let (seeds, failure) = (Mutex::new(seeds), OnceLock::new());
    let next_seed = || seeds.lock().next().filter(|_| failure.get().is_none());
    let search = || {
        iter::from_fn(next_seed)
            .find_map(run)
            .map(|it| failure.set(it))
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(search);
        }
    });
    failure.into_inner()
}

#[test]
fn no_history_has_a_wrong_reply() {
    let count = scaled(everyday_or(1000, 5000), 50_000, 1_000_000);
    let first = chosen_seed().unwrap_or(0);
    assert_eq!(find_failure(first..first + count, Fault::ALL, None), None);
}

/// Some safeguards are needed in one of a million histories, so each search begins at the seed that it last printed.
/// The history that it finds must pass with the safeguard, because the other test may never reach that seed.
#[test]
fn each_safeguard_prevents_a_wrong_reply() {
    for (safeguard, fault, seed) in [
        (Safeguard::ReadLease, Fault::Suspension, 40),
        (Safeguard::AwaitsWrites, Fault::None, 9),
        (Safeguard::FlushTravels, Fault::None, 7),
        (Safeguard::RefusalDeletes, Fault::Stall, 369),
        (Safeguard::OpenDrops, Fault::None, 3),
        (Safeguard::CloseDrops, Fault::Kill, 20),
        (Safeguard::AloneFollowsList, Fault::Kill, 217),
        (Safeguard::TakeoverWaits, Fault::Kill, 124),
        (Safeguard::RestartCloses, Fault::Restart, 40),
        (Safeguard::RestartDropsReplicated, Fault::Restart, 84),
        (Safeguard::RestartRefusesWrites, Fault::Restart, 8585),
        (Safeguard::StartDropsReplicas, Fault::Restart, 10_023),
        (Safeguard::NoFailoverWrites, Fault::Restart, 11_337),
        (Safeguard::OneFailoverNode, Fault::Restart, 922_439),
        (Safeguard::PauseAwaitsList, Fault::KillAndRestart, 140_104),
        (Safeguard::SourcesHearFirst, Fault::Kill, 1717),
        (Safeguard::WaitsForClients, Fault::LateClient, 0),
        (Safeguard::AbandonWaits, Fault::Kill, 160),
        (Safeguard::RepeatKeepsShares, Fault::Interrupt, 2620),
    ] {
        let failure = find_failure(seed..seed + 50_000, &[fault], Some(safeguard));
        let (seed, failure) = failure.expect("a wrong reply");
        println!("without {safeguard:?}: {failure}");
        let with_safeguard = find_failure(seed..seed + 1, &[fault], None);
        assert_eq!(with_safeguard, None, "with {safeguard:?}");
    }
}
