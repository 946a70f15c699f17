//! Simulation of node changes: clients with the old and the new list, commands that are killed, suspended, repeated or
//! run at once, and nodes that restart, empty or with their items. All of them act between any two requests of a
//! command.
//!
//! Afterwards, each key has its last value, or none if nothing shows which change was the last one: see `history.rs`.
//!
//! Each run follows a list of bytes, its choices. A failure prints its seed, and the story of the shortest list that
//! fails.

mod cluster;
mod command;
mod history;

use std::thread;

use crate::client::known_clients::Certainty;
use crate::client::loadgen::random::Random;
use cluster::{Choices, Defect, SimulatedCluster};

/// Most changes of the node list in a run.
const CHANGE_COUNT: usize = 5;

const CHOICE_COUNT_MAX: usize = 4000;

/// Attempts to find a shorter run that fails.
const SHORTEN_COUNT: usize = 4000;

/// Changes the list some times. Returns their number, or what goes wrong.
fn simulate(choices: &[u8], defect: Option<Defect>) -> Result<usize, String> {
    SimulatedCluster::new(Choices::new(choices), defect, false).run(CHANGE_COUNT)
}

/// The choices of a run.
fn choices(seed: u64) -> Vec<u8> {
    let mut random = Random::new(seed);
    let count = CHOICE_COUNT_MAX * (1 + usize::try_from(random.below(8)).unwrap()) / 8;
    (0..count)
        .map(|_| u8::try_from(random.below(256)).unwrap())
        .collect()
}

/// Removes parts of a run as long as it fails.
fn shortened(mut choices: Vec<u8>) -> Vec<u8> {
    let mut attempts = 0;
    let mut size = choices.len() / 2;
    while size > 0 && attempts < SHORTEN_COUNT {
        let mut at = 0;
        while at < choices.len() && attempts < SHORTEN_COUNT {
            let end = (at + size).min(choices.len());
            let shorter = [&choices[..at], &choices[end..]].concat();
            attempts += 1;
            match simulate(&shorter, None) {
                Err(_) => choices = shorter,
                Ok(_) => at = end,
            }
        }
        size /= 2;
    }
    choices
}

/// Runs every second seed from this one on, until the list has changed this often. Returns a seed that fails.
fn failing_seed(first: u64, change_count: u64) -> Option<u64> {
    let mut changes = 0;
    let mut seed = first;
    while changes < change_count {
        match simulate(&choices(seed), None) {
            Ok(done) => changes += done as u64,
            Err(_) => return Some(seed),
        }
        seed += 2;
    }
    None
}

#[test]
fn clients_lose_nothing_and_read_no_old_values() {
    let variable =
        |name, default: u64| std::env::var(name).map_or(default, |number| number.parse().unwrap());
    let count = variable("LARDER_NODE_CHANGES", 10_000);
    let first = variable("LARDER_SEED", 1);
    let failed = thread::scope(|scope| {
        let others = scope.spawn(|| failing_seed(first + 1, count / 2));
        let failed = failing_seed(first, count.div_ceil(2));
        failed.or(others.join().unwrap())
    });
    if let Some(seed) = failed {
        let choices = shortened(choices(seed));
        let mut cluster = SimulatedCluster::new(Choices::new(&choices), None, true);
        let error = cluster.run(CHANGE_COUNT).unwrap_err();
        panic!("LARDER_SEED={seed}\n{}{error}", cluster.story());
    }
}

/// The simulation is worth its time only if it finds real defects.
#[track_caller]
fn finds(defect: Defect) {
    let is_found = (1..2000).any(|seed| simulate(&choices(seed), Some(defect)).is_err());
    assert!(is_found, "{defect:?}");
}

#[test]
fn the_simulation_finds_copies_in_one_direction() {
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
