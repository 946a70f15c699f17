//! A simulation of rebalancing.
//!
//! Clients use the old and the new list. Coordinators are killed, suspended, restarted or run concurrently. Nodes
//! restart, either empty or with their items. Any of this can happen between any two requests of a coordinator.
//! Afterwards each key must have its last value, or be missing if its last change cannot be determined.
//!
//! * `cluster.rs`: the nodes, clients, faults and clock. Start reading here.
//! * `coordinator.rs`: drives the real state machine in place of `nodes/driver.rs`.
//! * `history.rs`: the model of which values a client may read.
//! * `replication.rs`: adds replication to the nodes, and lets one fail before a rebalance.
//!
//! Each run is determined by a list of bytes, its "choices". A failure prints its seed, and the event trace of the
//! shortest failing list that shrinking finds.

mod cluster;
mod coordinator;
mod history;
pub(super) mod replication;

use std::thread;

use larder_test_support::scale::{chosen_seed, everyday_or, scaled};

use super::detect_placement::Certainty;
use crate::client::loadgen::random::Random;
use crate::cluster::replication::Safeguard;
use cluster::{Choices, Defect, SimulatedCluster};

/// The maximum number of node list changes in a run.
const CHANGE_COUNT: usize = 5;

const CHOICE_COUNT_MAX: usize = 4000;

/// The maximum number of simulation runs spent on shrinking a failing run.
const SHRINK_ATTEMPT_COUNT: usize = 4000;

/// The configuration of a run.
#[derive(Clone, Copy)]
struct Setup {
    has_replication: bool,
    defect: Option<Defect>,
}

impl Setup {
    const PLAIN: Self = Self {
        has_replication: false,
        defect: None,
    };

    const REPLICATED: Self = Self {
        has_replication: true,
        defect: None,
    };

    fn cluster(self, choices: &[u8], is_traced: bool) -> SimulatedCluster {
        let cluster = SimulatedCluster::new(Choices::new(choices), self.defect, is_traced);
        if self.has_replication {
            cluster.with_replication()
        } else {
            cluster
        }
    }

    /// Changes the list several times. Returns the number of changes, or a description of the failure.
    fn simulate(self, choices: &[u8]) -> Result<usize, String> {
        self.cluster(choices, false).run(CHANGE_COUNT)
    }

    #[track_caller]
    fn passes(self, seeds: &[u64]) {
        for &seed in seeds {
            assert_eq!(failing_seed(self, seed, 1), None);
        }
    }
}

/// Generates the random bytes that determine a simulation run.
fn choices(seed: u64) -> Vec<u8> {
    let mut random = Random::new(seed);
    let count = CHOICE_COUNT_MAX * (1 + usize::try_from(random.below(8)).unwrap()) / 8;
    (0..count)
        .map(|_| u8::try_from(random.below(256)).unwrap())
        .collect()
}

/// Shrinks a failing run by removing choices for as long as it still fails.
fn shrink(setup: Setup, mut choices: Vec<u8>) -> Vec<u8> {
    let mut attempts = 0;
    let mut size = choices.len() / 2;
    while size > 0 && attempts < SHRINK_ATTEMPT_COUNT {
        let mut at = 0;
        while at < choices.len() && attempts < SHRINK_ATTEMPT_COUNT {
            let end = (at + size).min(choices.len());
            let shorter = [&choices[..at], &choices[end..]].concat();
            attempts += 1;
            match setup.simulate(&shorter) {
                Err(_) => choices = shorter,
                Ok(_) => at = end,
            }
        }
        size /= 2;
    }
    choices
}

/// Simulates the seeds `first`, `first + 2` and so on, until they have changed the node list `change_count` times in
/// total. Returns the first seed that fails.
fn failing_seed(setup: Setup, first: u64, change_count: u64) -> Option<u64> {
    let mut changes = 0;
    let mut seed = first;
    while changes < change_count {
        match setup.simulate(&choices(seed)) {
            Ok(done) => changes += done as u64,
            Err(_) => return Some(seed),
        }
        seed += 2;
    }
    None
}

#[test]
fn clients_lose_nothing_and_read_no_stale_values() {
    larder_test_support::long_running!();
    simulate_rebalances(
        Setup::PLAIN,
        scaled(everyday_or(500, 2000), 50_000, 1_000_000),
    );
}

#[test]
fn replication_adds_no_stale_values_and_loses_no_items() {
    larder_test_support::long_running!();
    simulate_rebalances(Setup::REPLICATED, scaled(200, 1000, 10_000));
}

/// In these histories, the list changes and changes back within one pause of replication. In the last one, the failover
/// node also restarts.
#[test]
fn a_failed_node_that_is_removed_and_added_again_loses_no_items() {
    Setup::REPLICATED.passes(&[2578, 3334, 50_445]);
}

/// In this history, a client with the old list writes to the restarted node before the node learns of the rebalance
/// again. The key becomes a miss when replication resumes, which the manual allows after such a double failure.
#[test]
fn a_node_that_restarts_empty_during_a_rebalance_causes_only_misses() {
    let mut cluster = Setup::REPLICATED.cluster(&choices(60_787), true);
    if let Err(error) = cluster.run(CHANGE_COUNT) {
        panic!("{}{error}", cluster.trace());
    }
}

/// In these histories, the node returns after the new list is published, and a client with the old list increments a
/// stale counter there.
#[test]
fn a_failed_node_that_returns_while_it_is_removed_sets_no_counter_back() {
    Setup::REPLICATED.passes(&[3472, 20_273_012]);
}

/// In the first history, a coordinator is suspended while it renews an expired lock. In the second, it is suspended
/// between a lock check and a deletion.
#[test]
fn a_coordinator_that_resumes_after_its_successor_has_begun_loses_at_most_its_batch() {
    Setup::PLAIN.passes(&[168_711, 20_615_904]);
}

/// In these histories, a key has three nodes. A touch forwards an unreported write to one of the others, while a client
/// writes the key on the third.
#[test]
fn a_write_that_only_some_nodes_have_received_is_not_replaced_by_an_earlier_one() {
    Setup::PLAIN.passes(&[220_612, 20_457_997]);
}

/// In this history, a suspended coordinator leaves the item of its record on a node, which then restarts.
#[test]
fn a_record_that_a_suspended_coordinator_leaves_causes_no_stale_value() {
    Setup::REPLICATED.passes(&[20_275_449]);
}

fn simulate_rebalances(setup: Setup, count: u64) {
    let first = chosen_seed().unwrap_or(1);
    let failed = thread::scope(|scope| {
        let others = scope.spawn(|| failing_seed(setup, first + 1, count / 2));
        let failed = failing_seed(setup, first, count.div_ceil(2));
        failed.or(others.join().unwrap())
    });
    if let Some(seed) = failed {
        let choices = shrink(setup, choices(seed));
        let mut cluster = setup.cluster(&choices, true);
        let error = cluster.run(CHANGE_COUNT).unwrap_err();
        panic!("LARDER_SEED={seed}\n{}{error}", cluster.trace());
    }
}

/// Tests the simulation itself: it must detect the injected defect.
#[track_caller]
fn finds(defect: Defect) {
    let setup = Setup {
        has_replication: matches!(defect, Defect::Without(_) | Defect::NoStandIns),
        defect: Some(defect),
    };
    // The seed that has exposed the rarest defect comes first, which only saves time.
    let mut seeds = std::iter::once(367).chain(1..2000);
    let is_found = seeds.any(|seed| setup.simulate(&choices(seed)).is_err());
    assert!(is_found, "{defect:?}");
}

#[test]
fn the_simulation_finds_forwarding_in_only_one_direction() {
    finds(Defect::OneDirection);
}

#[test]
fn the_simulation_finds_a_lock_that_others_renew() {
    finds(Defect::SharedLock);
}

#[test]
fn the_simulation_finds_a_restart_after_which_nothing_is_compared() {
    finds(Defect::UnnoticedRestart);
}

#[test]
fn the_simulation_finds_a_delete_without_a_check() {
    finds(Defect::UncheckedDelete);
}

#[test]
fn the_simulation_finds_replication_that_continues_during_a_rebalance() {
    finds(Defect::Without(Safeguard::Pause));
}

#[test]
fn the_simulation_finds_replicas_of_a_failed_node_that_are_not_migrated() {
    finds(Defect::NoStandIns);
}
