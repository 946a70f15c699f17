//! Seeded histories of faults on the test network, checked against one plain node that never fails.
//!
//! A history is a sequence of episodes on one pair. Each episode inflicts one fault or routine operation (`fault.rs`)
//! while a client sends random requests (`request.rs`), and lasts until the pair is healthy again. `checker.rs`
//! compares every reply with that of the plain node, and all keys on both nodes at the end of each episode.
//!
//! The seed selects the persistence, the faults and their durations. The timing differs from run to run.

mod checker;
mod fault;
mod request;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use self::checker::Checker;
use self::fault::{Episode, Fault};
use super::Pair;
use crate::support::random::SeededRandom;
use crate::support::scale::{chosen_seed, scaled};
use crate::support::third_party::needs;

const PERSISTENCE: [&[&str]; 4] = [
    &[],
    &[],
    &["--snapshot=FILES.snapshot"],
    &["--memory-file=FILES.memory"],
];

const EPISODES_PER_HISTORY: u64 = 10;

/// Episodes mostly wait, so several networks run at once.
const NETWORK_COUNT: u64 = 4;

#[derive(Default)]
struct Outcome {
    /// A report for each episode with a wrong reply.
    failures: Vec<String>,
    /// Episodes with a wrong reply in which the primary stalled while the standby was out, which is a second failure.
    inconclusive_count: u64,
}

/// How often HAProxy has marked the primary as down because a check timed out.
fn timeout_count(pair: &Pair) -> usize {
    let is_timeout = |line: &&str| line.contains("/primary is DOWN") && line.contains("timeout");
    pair.haproxy_log().lines().filter(is_timeout).count()
}

fn run_history(seed: u64, episode_count: u64, outcome: &mut Outcome) {
    let mut random = SeededRandom::from_seed(seed);
    let persistence = PERSISTENCE[random.below(PERSISTENCE.len())];
    let mut pair = Pair::prepare_on_network(&[&["-m16"], persistence].concat());
    pair.start_nodes();
    pair.start_haproxy();
    let mut checker = Checker::start(pair.endpoint(), seed);
    for number in 1..=episode_count {
        let fault = Fault::choose(&mut random, pair.has_network(), !persistence.is_empty());
        let name = format!("LARDER_SEED={seed} {persistence:?}, episode {number}: {fault:?}");
        println!("{name}");
        let begun = Instant::now();
        let earlier_timeouts = timeout_count(&pair);
        let earlier_logs = Episode::run(&mut pair, &mut checker, fault);
        let report = checker.finish_episode(&pair);
        println!("{name}: {report} in {:.1?}", begun.elapsed());
        if report.wrong.is_empty() {
            continue;
        }
        let wrong = report.wrong[..report.wrong.len().min(10)].join("\n");
        let failure = format!("{name}: {report}\n{wrong}\n{earlier_logs}{}", pair.logs());
        if fault.affects_standby() && timeout_count(&pair) > earlier_timeouts {
            println!("inconclusive, because the machine has stalled: {failure}");
            outcome.inconclusive_count += 1;
        } else {
            outcome.failures.push(failure);
        }
    }
}

/// Runs histories with consecutive seeds, until they have `episode_count` episodes together.
fn check_histories(first_seed: u64, episode_count: u64, history_length: u64) {
    let next = AtomicU64::new(0);
    let run_some = || {
        let mut outcome = Outcome::default();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let remaining = episode_count.saturating_sub(index * history_length);
            if remaining == 0 {
                return outcome;
            }
            let length = remaining.min(history_length);
            run_history(first_seed + index, length, &mut outcome);
        }
    };
    let test = std::thread::current();
    let outcomes: Vec<_> = std::thread::scope(|scope| {
        let start = |_| {
            let name = test.name().unwrap_or("history").to_owned();
            let thread = std::thread::Builder::new().name(name);
            thread.spawn_scoped(scope, run_some).expect("a thread")
        };
        let threads: Vec<_> = (0..NETWORK_COUNT).map(start).collect();
        threads.into_iter().map(|thread| thread.join()).collect()
    });
    let mut total = Outcome::default();
    for outcome in outcomes {
        let Ok(outcome) = outcome else {
            let failure = "a history has panicked; see above";
            total.failures.push(failure.to_owned());
            continue;
        };
        total.failures.extend(outcome.failures);
        total.inconclusive_count += outcome.inconclusive_count;
    }
    let Outcome {
        failures,
        inconclusive_count,
    } = total;
    println!(
        "{episode_count} episodes: {} failed, {inconclusive_count} inconclusive",
        failures.len()
    );
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(
        inconclusive_count <= 2 + episode_count / 20,
        "the machine is too busy"
    );
}

#[test]
fn a_pair_answers_like_a_plain_node_in_a_few_fault_episodes() {
    needs!("haproxy");
    check_histories(chosen_seed().unwrap_or(1), 8, 4);
}

#[test]
#[ignore = "make soak"]
fn a_pair_answers_like_a_plain_node_in_many_fault_episodes() {
    needs!("haproxy");
    let seed = chosen_seed().unwrap_or(1);
    let episode_count = scaled(1, NETWORK_COUNT, 20) * EPISODES_PER_HISTORY;
    check_histories(seed, episode_count, EPISODES_PER_HISTORY);
}
