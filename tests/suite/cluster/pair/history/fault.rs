//! The faults and routine operations of a history, and how an episode inflicts and ends each of them.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::checker::Checker;
use super::procedure::Procedure;
use crate::cluster::pair::network::{Dns, Host};
use crate::cluster::pair::nodes::ReplacedNode;
use crate::cluster::pair::{DECISION_TIME, Outage, Pair, Role};
use crate::support::random::SeededRandom;

/// The requests before and after each fault.
const HEALTHY_TIME: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Outage(Role, Outage, Duration),
    /// The nodes cannot reach each other, but HAProxy reaches both.
    LinkCut(Duration),
    /// The first HAProxy cannot reach the primary, but the nodes reach each other.
    HaproxyCut(Duration),
    /// The primary gets the signal and is started again, while the name server has a problem.
    RestartWithDns(Signal, Dns, Duration),
    RestartHaproxy,
    RollingRestart([Role; 2]),
    /// Both nodes shut down at the same time. Needs persistence.
    PowerDown,
    /// Two failures: the link is down until the standby has dropped its replicas, and then the primary crashes. With
    /// persistence, even a plain node could come back with stale values.
    LinkCutThenCrash,
    Procedure(Procedure),
}

impl Fault {
    pub(super) fn choose(
        random: &mut SeededRandom,
        has_network: bool,
        has_persistence: bool,
    ) -> Self {
        loop {
            let fault = Self::any(random);
            let is_possible = match fault {
                Self::Outage(_, Outage::CutOff, _)
                | Self::LinkCut(_)
                | Self::HaproxyCut(_)
                | Self::Procedure(_)
                | Self::RestartWithDns(..) => has_network,
                Self::LinkCutThenCrash => has_network && !has_persistence,
                Self::PowerDown => has_persistence,
                Self::Outage(..) | Self::RestartHaproxy | Self::RollingRestart(_) => true,
            };
            if is_possible {
                return fault;
            }
        }
    }

    fn any(random: &mut SeededRandom) -> Self {
        // The ranges end around HAProxy's detection, its failback delay, and the standby's decision.
        let longest_ms = [1200, 6000, 6000, 14_000][random.below(4)];
        let duration =
            Duration::from_millis((longest_ms - random.below(longest_ms.min(5000))) as u64);
        let outage = [Outage::Killed, Outage::Frozen, Outage::CutOff][random.below(3)];
        let signal = [Signal::TERM, Signal::KILL][random.below(2)];
        match random.below(20) {
            0..6 => Self::Outage(Role::Primary, outage, duration),
            6..9 => Self::Outage(Role::Standby, outage, duration),
            9 | 10 => Self::LinkCut(duration),
            11 => Self::HaproxyCut(duration),
            12 => Self::RestartWithDns(signal, Dns::Slow, duration),
            13 => Self::RestartWithDns(signal, Dns::Failing, duration),
            14 => Self::RestartHaproxy,
            15 => Self::RollingRestart([Role::Primary, Role::Standby]),
            16 => Self::RollingRestart([Role::Standby, Role::Primary]),
            17 | 18 => Self::PowerDown,
            _ => Self::LinkCutThenCrash,
        }
    }

    /// Whether the standby is missing or stale for a while, so that a stall of the primary is a second failure.
    pub(super) const fn affects_standby(self) -> bool {
        match self {
            Self::Procedure(procedure) => procedure.affects_standby(),
            Self::Outage(role, ..) => matches!(role, Role::Standby),
            Self::LinkCut(_) | Self::RollingRestart(_) | Self::LinkCutThenCrash => true,
            Self::HaproxyCut(_)
            | Self::RestartWithDns(..)
            | Self::RestartHaproxy
            | Self::PowerDown => false,
        }
    }
}

pub(super) struct Episode<'a> {
    pub(super) pair: &'a mut Pair,
    pub(super) checker: &'a mut Checker,
    /// A node that may still run on its old host until the episode ends.
    pub(super) replaced: Option<ReplacedNode>,
    earlier_logs: String,
}

impl<'a> Episode<'a> {
    /// Inflicts a fault under load, and waits until the pair is healthy. Returns the logs of the nodes that exited.
    pub(super) fn run(pair: &'a mut Pair, checker: &'a mut Checker, fault: Fault) -> String {
        let mut episode = Self {
            pair,
            checker,
            replaced: None,
            earlier_logs: String::new(),
        };
        episode.checker.run_for(HEALTHY_TIME);
        episode.run_until(is_healthy);
        episode.pair.await_current();
        episode.inflict(fault);
        episode.run_until(is_healthy);
        episode.checker.run_for(HEALTHY_TIME);
        episode.earlier_logs()
    }

    fn earlier_logs(&self) -> String {
        match &self.replaced {
            Some(node) => format!("replaced node:\n{}{}", node.log(), self.earlier_logs),
            None => self.earlier_logs.clone(),
        }
    }

    fn inflict(&mut self, fault: Fault) {
        match fault {
            Fault::Outage(role, outage, duration) => self.outage(role, outage, duration),
            Fault::LinkCut(duration) => {
                self.cut_primary_from(self.pair.host(Role::Standby));
                self.heal_after(duration);
            }
            Fault::HaproxyCut(duration) => {
                self.cut_primary_from(Host::Application);
                self.heal_after(duration);
            }
            Fault::RestartWithDns(signal, dns, duration) => {
                self.pair.network().set_dns(dns);
                self.stop(Role::Primary, signal);
                self.pair.start_node(Role::Primary, &[]);
                self.checker.run_for(duration);
                self.pair.network().set_dns(Dns::Healthy);
            }
            Fault::RestartHaproxy => self.pair.start_haproxy(),
            Fault::RollingRestart(order) => {
                for role in order {
                    self.stop(role, Signal::TERM);
                    self.pair.start_node(role, &[]);
                    self.run_until(|pair| pair.is_ready(role) && is_current(pair));
                }
            }
            Fault::PowerDown => {
                self.power_down();
                self.pair.start_nodes();
            }
            Fault::LinkCutThenCrash => self.cut_link_then_crash(),
            Fault::Procedure(procedure) => self.follow(procedure),
        }
    }

    fn outage(&mut self, role: Role, outage: Outage, duration: Duration) {
        if outage == Outage::Killed {
            self.stop(role, Signal::KILL);
            self.checker.run_for(duration);
            self.pair.start_node(role, &[]);
            return;
        }
        if role == Role::Primary {
            self.checker.enter_loss_window(self.pair);
        }
        self.pair.begin_outage(role, outage);
        if outage == Outage::CutOff {
            self.heal_after(duration);
        } else {
            let server = self.pair.server(role);
            run_and_then(self.checker, duration, || server.signal(Signal::CONT));
        }
    }

    fn cut_primary_from(&self, host: Host) {
        self.pair.network().cut(self.pair.host(Role::Primary), host);
    }

    fn heal_after(&mut self, duration: Duration) {
        let network = self.pair.network();
        run_and_then(self.checker, duration, || network.heal());
    }

    /// Requests continue during a clean shutdown, which must lose none that it has acknowledged.
    pub(super) fn stop(&mut self, role: Role, signal: Signal) {
        if (role, signal) == (Role::Primary, Signal::KILL) {
            self.checker.enter_loss_window(self.pair);
        }
        self.pair.server(role).signal(signal);
        self.await_exit(role, signal);
    }

    fn await_exit(&mut self, role: Role, signal: Signal) {
        let server = self.pair.server_mut(role);
        if signal == Signal::TERM {
            self.checker.run_until(|| server.exited().is_some());
        }
        let status = server.await_exit();
        assert!(
            status.success() || signal == Signal::KILL,
            "{status}: {}",
            server.log()
        );
        self.earlier_logs += &format!("earlier {}:\n{}", role.name(), server.log());
    }

    pub(super) fn power_down(&mut self) {
        for role in Role::BOTH {
            self.pair.server(role).signal(Signal::TERM);
        }
        for role in Role::BOTH {
            self.await_exit(role, Signal::TERM);
        }
    }

    fn cut_link_then_crash(&mut self) {
        self.cut_primary_from(self.pair.host(Role::Standby));
        let deadline = Instant::now() + DECISION_TIME;
        let is_empty = |pair: &Pair| pair.stat(Role::Standby, "pair_replicas") == "0";
        self.run_until(|pair| is_empty(pair) || Instant::now() > deadline);
        // A standby that has missed a report keeps its stale replicas, which is a documented limitation.
        if is_empty(self.pair) {
            self.pair.server(Role::Primary).signal(Signal::KILL);
            self.await_exit(Role::Primary, Signal::KILL);
            self.checker.expect_empty_cache();
            self.checker.run_for(Duration::from_secs(2));
            self.pair.start_node(Role::Primary, &[]);
        }
        self.pair.network().heal();
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, is_done: impl Fn(&Pair) -> bool) {
        let is_done = self.checker.run_until(|| is_done(self.pair));
        assert!(
            is_done,
            "timeout\n{}{}",
            self.earlier_logs(),
            self.pair.logs()
        );
    }
}

fn is_current(pair: &Pair) -> bool {
    let is_current = |role| pair.stat(role, "pair_state") == "current";
    Role::BOTH.into_iter().all(is_current)
}

pub(super) fn is_healthy(pair: &Pair) -> bool {
    pair.is_routed_to(Role::Primary) && is_current(pair) && pair.is_ready(Role::Primary)
}

/// Sends requests for some time. `end` runs on time even if a request is waiting for it.
fn run_and_then(checker: &mut Checker, duration: Duration, end: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(duration);
            end();
        });
        checker.run_for(duration);
    });
}
