//! The procedures of `docs/high-availability.md`, and other maintenance, while clients keep sending requests.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::Persistence;
use super::fault::{Episode, Fault, is_healthy};
use crate::cluster::pair::haproxy::CHECK_PORT;
use crate::cluster::pair::{Outage, Role};
use crate::support::cli::{larder, larder_ok};
use crate::support::random::SeededRandom;

/// The requests between two steps of a procedure.
const STEP_TIME: Duration = Duration::from_millis(1500);

/// Long enough for a replaced node to look up its peer again and reconnect.
const RIVALRY_TIME: Duration = Duration::from_secs(6);

const SNAPSHOT: &str = "FILES.snapshot";

/// What becomes of a host that is replaced.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum OldHost {
    Stops,
    KeepsRunning,
    /// It loses its network, and gets it back once the new host is in service.
    Returns,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Procedure {
    ReloadHaproxy,
    /// The primary gets the signal, and HAProxy is reloaded before it returns.
    ReloadHaproxyInFailover(Signal),
    RestartHaproxyInFailover(Signal),
    /// Both nodes shut down, and start in this order with this time between them.
    Reboot([Role; 2], Duration),
    RestoreSnapshot,
    /// After the replacement, the primary gets the signal and has to recover from the standby.
    Replace(Role, OldHost, Signal),
    Promote,
    PromoteWithDump,
}

impl Procedure {
    /// Also returns rolling restarts, which the small histories have too.
    pub(super) fn choose(random: &mut SeededRandom, persistence: Persistence) -> Fault {
        let signal = [Signal::TERM, Signal::KILL][random.below(2)];
        let mut order = Role::BOTH;
        order.rotate_left(random.below(2));
        let gap = Duration::from_millis(random.below(8000) as u64);
        let procedure = match (random.below(18), persistence) {
            (0, _) => Self::ReloadHaproxy,
            (1 | 2, _) => Self::ReloadHaproxyInFailover(signal),
            (3, _) => Self::RestartHaproxyInFailover(signal),
            (4, _) => Self::Replace(order[0], OldHost::Stops, signal),
            (5..8, _) => Self::Replace(order[0], OldHost::KeepsRunning, signal),
            (8..11, _) => Self::Replace(order[0], OldHost::Returns, signal),
            (11 | 12, Persistence::None) => Self::PromoteWithDump,
            (11 | 12, _) => Self::Promote,
            (_, Persistence::None) => return Fault::RollingRestart(order),
            (13..16, Persistence::Snapshot) => Self::RestoreSnapshot,
            _ => Self::Reboot(order, gap),
        };
        Fault::Procedure(procedure)
    }

    pub(super) const fn affects_standby(self) -> bool {
        matches!(self, Self::Replace(Role::Standby, ..))
    }
}

impl Episode<'_> {
    pub(super) fn follow(&mut self, procedure: Procedure) {
        match procedure {
            Procedure::ReloadHaproxy => self.pair.reload_haproxy(),
            Procedure::ReloadHaproxyInFailover(signal) => {
                self.fail_over(signal);
                self.pair.reload_haproxy();
                self.resume_primary();
            }
            Procedure::RestartHaproxyInFailover(signal) => {
                self.fail_over(signal);
                self.pair.start_haproxy_checking(CHECK_PORT);
                self.resume_primary();
            }
            Procedure::Reboot(order, gap) => self.reboot(order, gap),
            Procedure::RestoreSnapshot => self.restore_snapshot(),
            Procedure::Replace(role, old_host, signal) => self.replace(role, old_host, signal),
            Procedure::Promote => self.promote(),
            Procedure::PromoteWithDump => self.promote_with_dump(),
        }
        self.run_until(is_healthy);
        self.checker.run_for(STEP_TIME);
        self.checker.expect_clients_on_primary(self.pair);
        // As the manual says, a connection from before a reload would not fail over in the next episode.
        self.checker.close_connections();
    }

    fn fail_over(&mut self, signal: Signal) {
        self.stop(Role::Primary, signal);
        self.run_on_standby();
    }

    fn run_on_standby(&mut self) {
        self.run_until(|pair| pair.is_routed_to(Role::Standby));
        self.checker.run_for(STEP_TIME);
    }

    fn resume_primary(&mut self) {
        self.run_on_standby();
        self.pair.start_node(Role::Primary, &[]);
    }

    fn reboot(&mut self, order: [Role; 2], gap: Duration) {
        let begun = Instant::now();
        self.power_down();
        if order[0] == Role::Primary {
            self.checker.avoided_writes = Some(begun..Instant::now());
        }
        self.power_up(order, gap);
        self.checker.avoided_writes = None;
    }

    fn power_up(&mut self, [first, second]: [Role; 2], gap: Duration) {
        self.checker.may_delete_blindly = true;
        self.pair.start_node(first, &[]);
        self.checker.run_for(gap);
        self.pair.start_node(second, &[]);
        self.run_until(is_healthy);
        self.checker.may_delete_blindly = false;
    }

    fn restore_snapshot(&mut self) {
        self.larder(Role::Primary, &["snapshot"]);
        let [primary, standby] = Role::BOTH.map(|role| self.pair.expand(role, SNAPSHOT));
        let snapshot = std::fs::read(format!("{primary}.requested")).expect("a snapshot");
        let checkpoint = self.checker.checkpoint();
        self.checker.run_for(STEP_TIME);

        self.power_down();
        std::fs::remove_file(standby).expect("a snapshot");
        std::fs::write(primary, snapshot).expect("a file");
        self.checker.roll_back(checkpoint);
        self.power_up([Role::Standby, Role::Primary], STEP_TIME);
    }

    fn replace(&mut self, role: Role, old_host: OldHost, signal: Signal) {
        match old_host {
            OldHost::Stops => self.stop(role, Signal::TERM),
            OldHost::KeepsRunning => {}
            OldHost::Returns => {
                if role == Role::Primary {
                    self.checker.enter_loss_window(self.pair);
                }
                self.pair.begin_outage(role, Outage::CutOff);
            }
        }
        self.checker.run_for(STEP_TIME);
        self.replaced = Some(self.pair.replace_host(role));
        self.pair.start_node(role, &[]);
        // HAProxy can follow the name to a new primary before its next health check.
        self.checker.may_delete_blindly = role == Role::Primary;
        self.run_until(|pair| is_healthy(pair) && pair.is_ready(role));
        self.checker.may_delete_blindly = false;
        self.pair.network().heal();
        self.checker.run_for(RIVALRY_TIME);
        self.run_until(is_healthy);
        self.checker.expect_clients_on_primary(self.pair);

        self.stop(Role::Primary, signal);
        self.resume_primary();
    }

    fn promote(&mut self) {
        self.fail_over(Signal::KILL);
        // The standby refuses until it has noticed that the primary is gone.
        self.run_until(|pair| {
            let standby = pair.address(Role::Standby).to_string();
            larder(&standby, &["cluster", "promote"], b"")
                .status
                .success()
        });
        self.checker.run_for(STEP_TIME);
        self.stop(Role::Standby, Signal::TERM);
        self.start_standby_as_primary();
        self.checker.run_for(STEP_TIME);
        self.add_new_standby();
    }

    /// Clients pause from the dump to the load, because the manual promises them no cache in that time.
    fn promote_with_dump(&mut self) {
        self.fail_over(Signal::KILL);
        let dump = self.pair.expand(Role::Standby, "FILES.larder");
        self.larder(Role::Standby, &["dump", &dump]);
        self.pair.stop(Role::Standby, Signal::TERM);
        self.start_standby_as_primary();
        self.pair.await_ready(Role::Primary);
        self.larder(Role::Primary, &["load", "--add", &dump]);
        self.checker.use_sessions_after_load(self.pair);
        self.add_new_standby();
    }

    fn start_standby_as_primary(&mut self) {
        self.pair.swap_roles();
        self.pair.replace_host(Role::Standby);
        self.pair.start_node(Role::Primary, &[]);
    }

    fn add_new_standby(&mut self) {
        self.pair.start_haproxy();
        self.checker.run_for(STEP_TIME);
        self.pair.start_node(Role::Standby, &[]);
    }

    #[track_caller]
    fn larder(&self, role: Role, words: &[&str]) {
        larder_ok(&self.pair.address(role).to_string(), words);
    }
}
