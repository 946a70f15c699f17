//! A model of HAProxy. It checks both nodes, tells each what it sees, and moves all of its clients at each switch.

use super::super::super::Report;
use super::{PRIMARY, STANDBY};

const CHECK_INTERVAL_MS: u64 = 200;
const CHECK_TIMEOUT_MS: u64 = 300;

/// The number of checks in a row after which a node counts as down, and for each node after which it is up again.
const FALL: u32 = 2;
const RISE: [u32; 2] = [15, 1];

/// Which nodes get reports.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Reporting {
    Both,
    /// A firewall blocks the admin port of the standby.
    PrimaryOnly,
    /// The load balancers' health checks carry no report.
    None,
}

/// The outcome of a health check.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Health {
    Ready,
    /// The node is not ready, or refuses the connection.
    Refused,
    TimedOut,
}

/// The health checks of one node.
#[derive(Debug)]
struct Checks {
    is_up: bool,
    due_at: u64,
    /// The running check will time out.
    is_timing_out: bool,
    /// The number of checks in a row that contradict `is_up`.
    streak: u32,
}

#[derive(Debug)]
pub(super) struct Balancer([Checks; 2]);

impl Balancer {
    pub(super) fn new(first_check_at: u64) -> Self {
        Self([PRIMARY, STANDBY].map(|_| Checks {
            is_up: true,
            due_at: first_check_at,
            is_timing_out: false,
            streak: 0,
        }))
    }

    /// The node that gets the clients.
    pub(super) const fn target(&self) -> usize {
        if self.0[PRIMARY].is_up {
            PRIMARY
        } else {
            STANDBY
        }
    }

    /// Has the effect of health checks that fail needlessly.
    pub(super) const fn fail_over(&mut self) {
        self.0[PRIMARY].is_up = false;
    }

    /// Whether the clients use the primary, and its last check has succeeded.
    pub(super) const fn is_settled(&self) -> bool {
        let checks = &self.0[PRIMARY];
        checks.is_up && checks.streak == 0 && !checks.is_timing_out
    }

    /// Starts or ends a check of a node if that is due. `check` sends the report.
    pub(super) fn poll(&mut self, node: usize, now: u64, check: impl FnOnce(Report) -> Health) {
        let report = Report {
            is_primary_up: self.0[PRIMARY].is_up,
            is_standby_up: self.0[STANDBY].is_up,
        };
        let checks = &mut self.0[node];
        if now < checks.due_at {
            return;
        }
        let health = if std::mem::take(&mut checks.is_timing_out) {
            Health::Refused
        } else {
            check(report)
        };
        if health == Health::TimedOut {
            checks.is_timing_out = true;
            checks.due_at = now + CHECK_TIMEOUT_MS;
            return;
        }
        checks.due_at = now + CHECK_INTERVAL_MS;
        let is_ready = health == Health::Ready;
        checks.streak = if is_ready == checks.is_up {
            0
        } else {
            checks.streak + 1
        };
        if checks.streak == if is_ready { RISE[node] } else { FALL } {
            checks.is_up = is_ready;
            checks.streak = 0;
        }
    }
}
