//! What the load balancers report about the other node, and what follows from that while the nodes are apart.
//!
//! A node cannot tell a dead peer from a broken link. Each health check of HAProxy therefore says which nodes it
//! considers up. Without reports, nothing is ever dropped, and a starting primary waits for a fixed time.

use std::time::Duration;

/// A standby drops its replicas once the primary has been serving without it for this long. It outlasts the detection
/// of a stuck thread, until which a failed primary still counts as up.
const WATCH_TIME: Duration = Duration::from_secs(10);

/// HAProxy reports five times a second, so a longer gap means that none of them is watching.
const REPORT_GAP: Duration = Duration::from_secs(1);

/// The standby counts as down after reports have said so for this long, in which every load balancer has its turn.
const DOWN_TIME: Duration = Duration::from_secs(2);

/// The standby also counts as down if no report has said otherwise for this long. It outlasts the caching of DNS, which
/// can keep a load balancer from finding a new primary.
const PATIENCE: Duration = Duration::from_secs(40);

/// The content of one health check.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Report {
    pub is_primary_up: bool,
    pub is_standby_up: bool,
}

/// Why the replicas of a standby are stale.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Stale {
    /// The primary is serving, and will deliver its changes later.
    LinkIsDown,
    /// The server at the primary's address does not record its changes.
    PrimaryHasLeft,
}

/// A time in which everything has said that the primary is serving. After a doubt, a report begins another.
#[derive(Clone, Copy, Debug)]
struct Watch {
    since: Duration,
    /// The last evidence, which need not be a report.
    confirmed_at: Duration,
    outcome: Stale,
}

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// When the peer was last reported up.
    up_at: Option<Duration>,
    /// The first report since then that it is down.
    down_since: Option<Duration>,
    /// The last such report, until [`Self::take_failback`] has seen its outage end.
    down_at: Option<Duration>,
    /// At the last contact, the primary needed none of the replicas, and they have not been dropped since.
    may_become_stale: bool,
    watch: Option<Watch>,
}

impl Reports {
    pub(super) fn note(&mut self, is_peer_up: bool, now: Duration) {
        if is_peer_up {
            self.end_watch_after_gap(now);
            match &mut self.watch {
                Some(watch) => watch.confirmed_at = now,
                None => self.begin_watch(now),
            }
            self.up_at = Some(now);
            self.down_since = None;
        } else {
            self.down_since.get_or_insert(now);
            self.down_at = Some(now);
            self.watch = None;
        }
    }

    /// Must be called when a standby has answered its primary. The replicas can become stale only if the primary needs
    /// none of them.
    pub(super) fn note_contact(&mut self, is_primary_complete: bool, now: Duration) {
        self.may_become_stale = is_primary_complete;
        self.begin_watch(now);
    }

    fn begin_watch(&mut self, now: Duration) {
        self.watch = self.may_become_stale.then_some(Watch {
            since: now,
            confirmed_at: now,
            outcome: Stale::LinkIsDown,
        });
    }

    /// Must be called while a message of the primary is arriving. On a slow link, that can outlast the watch.
    pub(super) const fn note_transfer(&mut self, now: Duration) {
        if let Some(watch) = &mut self.watch {
            watch.since = now;
            watch.confirmed_at = now;
        }
    }

    /// Must be called when a server without replication has answered at the primary's address.
    pub(super) fn note_stranger(&mut self, now: Duration) {
        self.end_watch_after_gap(now);
        self.watch = Some(Watch {
            since: self.watch.map_or(now, |watch| watch.since),
            confirmed_at: now,
            outcome: Stale::PrimaryHasLeft,
        });
    }

    /// Makes a standby keep its replicas until the next contact.
    pub(super) const fn keep_replicas(&mut self) {
        self.may_become_stale = false;
        self.watch = None;
    }

    fn end_watch_after_gap(&mut self, now: Duration) {
        self.watch
            .take_if(|watch| now > watch.confirmed_at + REPORT_GAP);
    }

    /// Returns, once, why a standby must drop its replicas. `idle_for` is the time since its last client request.
    pub(super) fn decide(&mut self, idle_for: Option<Duration>, now: Duration) -> Option<Stale> {
        self.end_watch_after_gap(now);
        self.watch
            .take_if(|watch| idle_for.is_some_and(|idle| now > watch.since + idle));
        let watch = self
            .watch
            .take_if(|watch| now >= watch.since + WATCH_TIME)?;
        self.may_become_stale = false;
        Some(watch.outcome)
    }

    /// Returns true, once, when all load balancers that had reported the peer down have stopped doing so.
    pub(super) fn take_failback(&mut self) -> bool {
        let is_over = |down_at: &mut Duration| self.up_at > Some(*down_at + REPORT_GAP);
        self.down_at.take_if(is_over).is_some()
    }

    /// Whether a load balancer has just said that the peer is up.
    pub(super) fn is_up(&self, now: Duration) -> bool {
        self.up_at.is_some_and(|time| now < time + DOWN_TIME)
    }

    /// Whether all load balancers that reach this node say that the peer is down.
    pub(super) fn is_down(&self) -> bool {
        self.down_since
            .is_some_and(|first| self.down_at >= Some(first + DOWN_TIME))
    }

    /// Whether nobody has seen the peer for a long time. This node has been listening since `began`.
    pub(super) fn is_missing(&self, began: Duration, now: Duration) -> bool {
        now >= self.up_at.unwrap_or_default().max(began) + PATIENCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peer_is_down_only_after_two_seconds_of_reports() {
        let mut reports = Reports::default();
        for (time_ms, is_down) in [(5000, false), (6999, false), (7000, true)] {
            reports.note(false, Duration::from_millis(time_ms));
            assert_eq!(reports.is_down(), is_down, "{time_ms}");
        }
        reports.note(true, Duration::from_secs(8));
        reports.note(false, Duration::from_secs(20));
        assert!(!reports.is_down());
    }
}
