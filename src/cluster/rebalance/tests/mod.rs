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
//! The simulation leaves out the stale cases that `docs/rebalancing.md` lists. `LARDER_SEED` runs one history, and
//! prints its events.

mod clients;
mod command;
mod node;
mod operator;
mod oracle;
mod world;

use larder_test_support::scale::{chosen_seed, everyday_or, scaled};

use super::limits::Safeguard;
use world::Fault;

/// Runs histories on all cores, and returns one that fails.
fn find_failure(count: u64, faults: &[Fault], omitted: Option<Safeguard>) -> Option<String> {
    let run = |seed: u64| {
        let fault = faults[usize::try_from(seed).unwrap() % faults.len()];
        let failure = operator::run_history(seed, fault, omitted, chosen_seed().is_some()).err()?;
        Some(format!("LARDER_SEED={seed}, {fault:?}: {failure}"))
    };
    if let Some(seed) = chosen_seed() {
        return run(seed);
    }
    let thread_count = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let spawn = |first| scope.spawn(move || (first..count).step_by(thread_count).find_map(run));
        let threads: Vec<_> = (0..thread_count as u64).map(spawn).collect();
        threads
            .into_iter()
            .find_map(|thread| thread.join().unwrap())
    })
}

#[test]
fn no_history_has_a_wrong_reply() {
    let count = scaled(everyday_or(1000, 5000), 50_000, 1_000_000);
    assert_eq!(find_failure(count, Fault::ALL, None), None);
}

#[test]
fn each_safeguard_prevents_a_wrong_reply() {
    for (safeguard, fault) in [
        (Safeguard::ReadLease, Fault::Suspension),
        (Safeguard::AwaitsWrites, Fault::None),
        (Safeguard::FlushTravels, Fault::None),
        (Safeguard::RefusalDeletes, Fault::Stall),
        (Safeguard::OpenDrops, Fault::None),
        (Safeguard::CloseDrops, Fault::Kill),
        (Safeguard::AloneFollowsList, Fault::Kill),
        (Safeguard::TakeoverWaits, Fault::Kill),
        (Safeguard::RestartCloses, Fault::Restart),
        (Safeguard::RestartDropsReplicated, Fault::Restart),
        (Safeguard::NoFailoverWrites, Fault::Restart),
        (Safeguard::SourcesHearFirst, Fault::Kill),
        (Safeguard::WaitsForClients, Fault::LateClient),
        (Safeguard::AbandonWaits, Fault::Kill),
    ] {
        let failure = find_failure(20_000, &[fault], Some(safeguard));
        assert!(failure.is_some(), "{safeguard:?} is not needed");
    }
}
