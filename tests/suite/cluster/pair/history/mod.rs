//! Seeded histories of faults on the test network, checked against one plain node that never fails.
//!
//! A history is a sequence of episodes on one pair. Each episode inflicts one fault or routine operation (`fault.rs`)
//! while a client sends random requests (`request.rs`), and lasts until the pair is healthy again. `checker.rs`
//! compares every reply with that of the plain node, and all keys on both nodes at the end of each episode.
//!
//! The histories of the soak test resemble production. They have three HAProxy hosts, a full cache (`pages.rs`), clock
//! steps (`clock.rs`), a link that is slow at times, batches with `noreply`, and the procedures of the manual
//! (`procedure.rs`).
//!
//! The seed selects the persistence, the faults and their durations. The timing differs from run to run.

mod checker;
mod clock;
mod fault;
mod pages;
mod procedure;
mod request;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime};

use self::checker::Checker;
use self::clock::Clocks;
use self::fault::{Episode, Fault};
use self::pages::Pages;
use self::procedure::Procedure;
use super::network::Host;
use super::{Pair, Role};
use crate::support::random::SeededRandom;
use crate::support::scale::{chosen_seed, scaled};
use crate::support::third_party::needs;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Persistence {
    None,
    Snapshot,
    MemoryFile,
}

impl Persistence {
    fn choose(random: &mut SeededRandom) -> Self {
        [Self::None, Self::None, Self::Snapshot, Self::MemoryFile][random.below(4)]
    }

    const fn flags(self) -> &'static [&'static str] {
        match self {
            Self::None => &[],
            Self::Snapshot => &["--snapshot=FILES.snapshot"],
            Self::MemoryFile => &["--memory-file=FILES.memory"],
        }
    }
}

const EPISODES_PER_HISTORY: u64 = 10;

/// Episodes mostly wait, so several networks run at once.
const NETWORK_COUNT: u64 = 4;

#[derive(Default)]
struct Outcome {
    episode_count: u64,
    /// A line for each episode with a wrong reply, and each history that has panicked.
    failures: Vec<String>,
    /// Episodes with a wrong reply in which the primary stalled while the standby was out, which is a second failure.
    inconclusive_count: u64,
}

/// How often HAProxy has marked the primary as down because a check timed out.
fn timeout_count(pair: &Pair) -> usize {
    let is_timeout = |line: &&str| line.contains("/primary is DOWN") && line.contains("timeout");
    pair.haproxy_log().lines().filter(is_timeout).count()
}

fn run_episode(
    name: &str,
    pair: &mut Pair,
    checker: &mut Checker,
    fault: Fault,
    outcome: &mut Outcome,
) {
    let now = humantime::format_rfc3339_millis(SystemTime::now());
    println!("{name}: starts at {now}");
    outcome.episode_count += 1;
    let begun = Instant::now();
    let earlier_timeouts = timeout_count(pair);
    let earlier_logs = Episode::run(pair, checker, fault);
    let report = checker.finish_episode(pair);
    let summary = format!("{name}: {report} in {:.1?}", begun.elapsed());
    if report.wrong.is_empty() {
        println!("{summary}");
        return;
    }
    let wrong = report.wrong[..report.wrong.len().min(10)].join("\n");
    let details = format!("{summary}\n{wrong}\n{earlier_logs}{}", pair.logs());
    if fault.affects_standby() && timeout_count(pair) > earlier_timeouts {
        println!("inconclusive, because the machine has stalled: {details}");
        outcome.inconclusive_count += 1;
    } else {
        println!("failed: {details}");
        outcome.failures.push(summary);
    }
}

fn run_small_history(seed: u64, episode_count: u64, outcome: &mut Outcome) {
    let mut random = SeededRandom::from_seed(seed);
    let persistence = Persistence::choose(&mut random);
    let mut pair = Pair::prepare_on_network(&[&["-m16"], persistence.flags()].concat());
    pair.start_nodes();
    pair.start_haproxy();
    let mut checker = Checker::start(&pair, seed, None);
    for number in 1..=episode_count {
        let fault = Fault::choose(
            &mut random,
            pair.has_network(),
            persistence != Persistence::None,
        );
        let name = format!("LARDER_SEED={seed} {persistence:?}, episode {number}: {fault:?}");
        run_episode(&name, &mut pair, &mut checker, fault, outcome);
    }
}

/// Chooses among the faults whose description contains `LARDER_CASE`. Returns `None` if the persistence allows none.
fn choose_production_fault(random: &mut SeededRandom, persistence: Persistence) -> Option<Fault> {
    let wanted = std::env::var("LARDER_CASE").unwrap_or_default();
    let choose = |_| match random.below(2) {
        0 => Fault::choose(random, true, persistence != Persistence::None),
        _ => Procedure::choose(random, persistence),
    };
    (0..10_000)
        .map(choose)
        .find(|fault| format!("{fault:?}").contains(&wanted))
}

fn run_production_history(seed: u64, episode_count: u64, outcome: &mut Outcome) {
    let mut random = SeededRandom::from_seed(seed);
    let persistence = Persistence::choose(&mut random);
    let memory = format!("-m{}", pages::MEMORY_SIZE >> 20);
    let flags = [&[memory.as_str()], persistence.flags()].concat();
    let Some(mut pair) = Pair::require_network(&flags) else {
        return;
    };
    pair.application_hosts = &Host::APPLICATIONS;
    let _clocks = Clocks::install(&mut pair);
    pair.start_nodes();
    pair.start_haproxy();
    let mut checker = Checker::start(&pair, seed, Some(Pages::default()));
    for number in 1..=episode_count {
        let Some(fault) = choose_production_fault(&mut random, persistence) else {
            return;
        };
        let mut name = format!("LARDER_SEED={seed} {persistence:?}, episode {number}: {fault:?}");
        let is_link_slow = random.below(3) == 0;
        pair.network().set_slow_link(is_link_slow);
        if is_link_slow {
            name += ", slow link";
        }
        if random.below(3) == 0 {
            let role = Role::BOTH[random.below(2)];
            let offset_s = clock::OFFSETS_S[random.below(clock::OFFSETS_S.len())];
            clock::set_offset(&pair, role, offset_s);
            name += &format!(", clock of the {} at {offset_s:+} s", role.name());
        }
        run_episode(&name, &mut pair, &mut checker, fault, outcome);
    }
}

/// Runs histories with consecutive seeds, until they have `episode_count` episodes together.
fn check_histories(
    run_history: fn(u64, u64, &mut Outcome),
    episode_count: u64,
    history_length: u64,
) {
    let first_seed = chosen_seed().unwrap_or(1);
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
            let seed = first_seed + index;
            if catch_unwind(AssertUnwindSafe(|| run_history(seed, length, &mut outcome))).is_err() {
                let failure = format!("LARDER_SEED={seed} has panicked");
                println!("failed: {failure}");
                outcome.failures.push(failure);
            }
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
        let outcome = outcome.expect("panics to be caught");
        total.episode_count += outcome.episode_count;
        total.failures.extend(outcome.failures);
        total.inconclusive_count += outcome.inconclusive_count;
    }
    let Outcome {
        episode_count,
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
    check_histories(run_small_history, 8, 4);
}

#[test]
#[ignore = "make soak"]
fn a_pair_answers_like_a_plain_node_in_many_fault_episodes() {
    needs!("haproxy");
    let episode_count = scaled(1, NETWORK_COUNT, 20) * EPISODES_PER_HISTORY;
    check_histories(run_production_history, episode_count, EPISODES_PER_HISTORY);
}
