//! Random histories of a pair under traffic, in which one node or the link at a time fails, or a node restarts.

use std::time::Duration;

use super::super::super::dirty::ENTRY_OVERHEAD;
use super::super::super::{FileKind, Limits};
use super::super::Dice;
use super::super::cluster::{Cluster, Exit};
use super::super::node::Origin;
use super::balancer::{Balancer, Reporting};
use super::deployment::{Command, Deployment};
use super::{PRIMARY, STANDBY};

const OUTAGE_COUNT: usize = 3;

const RESTARTS: [(Exit, Origin); 3] = [
    (Exit::Cold, Origin::Empty),
    (Exit::Saving(FileKind::Memory), Origin::MemoryFile),
    (Exit::Saving(FileKind::Snapshot), Origin::Snapshot),
];

/// The timeouts of the daemon, with dirty sets that have room for about this many writes.
pub(super) fn pair_limits(write_count: usize) -> Limits {
    Limits {
        stripe_count: 1,
        dirty_size: 0,
        link_dirty_size_min: write_count * ENTRY_OVERHEAD,
        tombstone_factor: 100,
        batch_count: 4,
        window_count: 1,
        replica_age: Duration::from_secs(2),
        ..Limits::for_memory(0)
    }
}

/// The second field says whether the standby gets a request while its link is down.
pub(in super::super) struct Outages(Deployment, bool);

impl Outages {
    pub(in super::super) fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed);
        let limits = pair_limits(dice.pick(&[12, 100]));
        Self::with_limits(limits, dice)
    }

    /// A history whose outages outlast the standby's room for deletions and flushes.
    pub(in super::super) fn with_losses(seed: u64) -> Self {
        let limits = Limits {
            tombstone_factor: 1,
            flush_count: 2,
            ..pair_limits(12)
        };
        Self::with_limits(limits, Dice::new(seed))
    }

    /// A history in which scans have several batches in flight.
    pub(in super::super) fn with_windows(seed: u64) -> Self {
        let mut dice = Dice::new(seed);
        let limits = Limits {
            window_count: dice.pick(&[2, 4]),
            ..pair_limits(dice.pick(&[12, 100]))
        };
        Self::with_limits(limits, dice)
    }

    /// A history in which the standby gets a request while its link is down.
    pub(in super::super) fn with_disturbed_standby(seed: u64) -> Self {
        let mut pair = Self::new(seed).0;
        pair.reporting = Reporting::Both;
        Self(pair, true)
    }

    fn with_limits(limits: Limits, mut dice: Dice) -> Self {
        let mut pair = Deployment::new(dice.pick(&[6, 20]), limits, dice, None);
        pair.traffic_percent = pair.dice.pick(&[3, 20, 60]);
        pair.reporting = pair.dice.pick(&[
            Reporting::Both,
            Reporting::Both,
            Reporting::PrimaryOnly,
            Reporting::None,
        ]);
        if pair.dice.chance(50) {
            let first_check_at = pair.cluster.now + pair.dice.below(200) as u64;
            pair.balancers.push(Balancer::new(first_check_at));
        }
        Self(pair, false)
    }

    pub(in super::super) const fn cluster(&mut self) -> &mut Cluster {
        &mut self.0.cluster
    }

    pub(in super::super) fn run(&mut self) -> Result<(), String> {
        self.0.fill();
        for node in [PRIMARY, STANDBY] {
            self.0.cluster.save_snapshot(node);
        }
        for _ in 0..OUTAGE_COUNT {
            let node = self.0.dice.pick(&[PRIMARY, PRIMARY, STANDBY]);
            if self.0.dice.chance(30) {
                self.0.cluster.save_snapshot(node);
            }
            self.0.run(200);
            if self.0.dice.chance(35) {
                // An administrator waits for nothing but the readiness of the previous node.
                self.restart(node);
                for _ in 0..self.0.dice.pick(&[0, 1, 1, 2]) {
                    let node = self.0.dice.pick(&[PRIMARY, STANDBY]);
                    self.restart(node);
                }
            } else if self.0.dice.chance(30) {
                self.fail_link();
            } else {
                self.fail(node);
            }
            self.0.settle();
            self.0.needs_ready_primary = false;
            self.0.cluster.verdict()?;
        }
        Ok(())
    }

    /// The durations lie on both sides of the times after which the load balancers and the peer react.
    fn stay_away(&mut self) {
        let duration_ms = self
            .0
            .dice
            .pick(&[0, 300, 300, 700, 700, 1500, 1500, 3200, 3200, 11_000]);
        let jitter_ms = self.0.dice.below(300) as u64;
        self.0.run(duration_ms + jitter_ms);
    }

    fn restart(&mut self, node: usize) {
        let (exit, origin) = self.0.dice.pick(&RESTARTS);
        self.0.needs_ready_primary = node == STANDBY;
        self.0.stop(node, exit);
        self.stay_away();
        self.start(node, origin);
    }

    /// A primary can return to a broken link, or after another server has had its address.
    fn start(&mut self, node: usize, origin: Origin) {
        if node == PRIMARY && self.0.reporting == Reporting::Both && self.0.dice.chance(10) {
            self.0.cluster.network.has_stranger = true;
            self.stay_away();
            self.0.cluster.network.has_stranger = false;
        }
        // If its port is blocked, the standby is reported down.
        if node == STANDBY || self.0.reporting == Reporting::PrimaryOnly || self.0.dice.chance(75) {
            return self.0.start(node, origin);
        }
        let refuses = self.0.dice.chance(50);
        self.0.break_link(refuses);
        self.0.launch(node, origin);
        self.stay_away();
        if self.0.dice.chance(30) {
            // The operator tries another restart, which must not make an outdated file look new.
            self.0.stop(node, Exit::Saving(FileKind::Snapshot));
            self.0.launch(node, Origin::Snapshot);
        }
        self.0.heal();
        self.0.await_ready(node);
    }

    /// If the standby has reports, it empties itself, so a restart of the primary may cause misses but nothing stale.
    fn fail_link(&mut self) {
        let refuses = self.0.dice.chance(50);
        self.0.break_link(refuses);
        // Both nodes would have changes then, and an overflow can hide their conflicts.
        let can_overflow =
            self.0.cluster.limits.link_dirty_size_min < 2 * self.0.keys().len() * ENTRY_OVERHEAD;
        if self.0.reporting != Reporting::Both || can_overflow || self.0.dice.chance(30) {
            self.0.needs_ready_primary = true;
            self.stay_away();
            return self.0.heal();
        }
        if self.1 {
            self.0.run(3000);
            self.0.send_to(STANDBY, Command::Get(0));
        }
        self.0.run(10_200);
        self.0.ledger.expect_misses();
        let (exit, origin) = self.0.dice.pick(&RESTARTS);
        self.0.stop(PRIMARY, exit);
        self.0.heal();
        self.stay_away();
        self.0.start(PRIMARY, origin);
    }

    fn fail(&mut self, node: usize) {
        self.0.needs_ready_primary = node == STANDBY;
        match self.0.dice.below(3) {
            0 => {
                self.0.crash(node);
                self.stay_away();
                let origin = self.0.dice.pick(&[Origin::Empty, Origin::Snapshot]);
                self.start(node, origin);
            }
            1 => {
                self.0.hang(node);
                self.stay_away();
                self.0.resume(node);
            }
            _ => {
                self.0.cut_off(node);
                self.stay_away();
                self.0.heal();
            }
        }
    }
}
