//! Decides which values the clients of a pair may read.
//!
//! A read must return the last write, as a single server would. The exceptions all concern the *last moment*, which is
//! the time that a change needs to reach the other node:
//!
//! * The other node may still serve the previous value.
//! * If the primary fails, its changes of the last moment and its queued requests are in doubt. Until the nodes have
//!   reconnected, their keys can also conflict with writes on the standby, and become misses.
//! * After a hang or a partition, load balancers can use the primary before the nodes have reconnected. The moment
//!   then lasts until they have.
//! * Changes of a key on both nodes within a moment are in doubt, and can leave a miss.
//!
//! The same holds for touches, which decide when a value expires. A value that either node has evicted may be missing.

use super::PRIMARY;

/// The longest replication lag of nodes that are current.
const MOMENT_MS: u64 = 150;

/// The time for a request to time out, for the pause before the next one, and for the first batches.
const RECONNECTION_MS: u64 = 1800;

/// A time to live is sent in whole seconds, so each transfer can extend it by one.
const EXPIRY_DELAY_MAX_MS: u64 = 3000;

#[derive(Debug)]
pub(super) struct Touch {
    pub(super) time: u64,
    pub(super) node: usize,
    pub(super) expires_at: u64,
    pub(super) is_in_doubt: bool,
}

/// A write, a deletion or a flush.
#[derive(Debug)]
struct Operation {
    time: u64,
    node: usize,
    value: Option<u64>,
    /// The operation may or may not have an effect.
    is_in_doubt: bool,
    touches: Vec<Touch>,
    is_evicted: bool,
}

#[derive(Debug, Default)]
struct KeyLog {
    operations: Vec<Operation>,
    /// Values that were written before this time may be lost in a conflict.
    conflicts_until: u64,
}

#[derive(Debug)]
pub(super) struct Ledger {
    logs: Vec<KeyLog>,
    interrupted_at: u64,
    /// Changes since the interruption may take until this time to reach the other node.
    reconnected_at: u64,
}

impl Ledger {
    pub(super) fn new(key_count: usize) -> Self {
        Self {
            logs: (0..key_count).map(|_| KeyLog::default()).collect(),
            interrupted_at: 0,
            reconnected_at: 0,
        }
    }

    pub(super) fn record(&mut self, key: usize, node: usize, value: Option<u64>, time: u64) {
        let log = &mut self.logs[key];
        let recent = log.operations.iter().rev();
        let mut recent = recent.take_while(|earlier| time < earlier.time + MOMENT_MS);
        let is_in_doubt = recent.any(|earlier| earlier.node != node);
        if is_in_doubt {
            log.conflicts_until = log.conflicts_until.max(time + MOMENT_MS);
        }
        if node == PRIMARY && time < self.reconnected_at {
            log.conflicts_until = u64::MAX;
        }
        log.operations.push(Operation {
            time,
            node,
            value,
            is_in_doubt,
            touches: Vec::new(),
            is_evicted: false,
        });
    }

    /// Records a touch that has found this value.
    pub(super) fn record_touch(&mut self, key: usize, value: u64, mut touch: Touch) {
        let is_apart = touch.time < self.reconnected_at;
        let mut operations = self.logs[key].operations.iter_mut().rev();
        let write = operations.find(|it| it.value == Some(value)).unwrap();
        let is_concurrent = |other: &Touch| {
            other.node != touch.node && (is_apart || touch.time < other.time + MOMENT_MS)
        };
        touch.is_in_doubt |= write.touches.iter().any(is_concurrent);
        // The other node's item can expire while the touch is under way, by the last touch that has reached it.
        for earlier in write.touches.iter().rev() {
            touch.is_in_doubt |= earlier.expires_at < touch.time + MOMENT_MS;
            if !earlier.is_in_doubt {
                break;
            }
        }
        write.touches.push(touch);
    }

    /// Records that the primary no longer knows whether it has changed this key. A write on the standby that it has yet
    /// to receive then counts as a conflict.
    pub(super) fn record_overflow(&mut self, key: usize, now: u64) {
        let log = &mut self.logs[key];
        let is_pending = |it: &Operation| it.node != PRIMARY && it.time >= self.interrupted_at;
        if now < self.reconnected_at && log.operations.last().is_some_and(is_pending) {
            log.conflicts_until = u64::MAX;
        }
    }

    pub(super) fn evict(&mut self, key: usize) {
        for operation in &mut self.logs[key].operations {
            operation.is_evicted = true;
        }
    }

    /// Whether the nodes may differ in that only one of them has the key.
    pub(super) fn may_be_on_one_node(&self, key: usize) -> bool {
        let operations = self.logs[key].operations.iter().rev();
        let mut candidates = operations.scan(true, |is_candidate, it| {
            std::mem::replace(is_candidate, it.is_in_doubt).then_some(it)
        });
        candidates.any(|it| it.is_evicted || !it.touches.is_empty())
    }

    /// Records that any value may be missing until the nodes have reconnected.
    pub(super) fn expect_misses(&mut self) {
        for log in &mut self.logs {
            log.conflicts_until = u64::MAX;
        }
    }

    /// Records a request that has been waiting in the primary since `sent_at`, and that its client has given up.
    pub(super) fn record_late(&mut self, key: usize, value: Option<u64>, sent_at: u64) {
        let log = &mut self.logs[key];
        let position = log.operations.partition_point(|it| it.time <= sent_at);
        let operation = Operation {
            time: sent_at,
            node: PRIMARY,
            value,
            is_in_doubt: true,
            touches: Vec::new(),
            is_evicted: false,
        };
        log.operations.insert(position, operation);
        log.conflicts_until = u64::MAX;
    }

    /// Records that the primary has failed without delivering its last changes.
    pub(super) fn interrupt(&mut self, now: u64) {
        self.interrupted_at = now;
        for log in &mut self.logs {
            for touch in log.operations.iter_mut().flat_map(|it| &mut it.touches) {
                touch.is_in_doubt |= now < touch.time + MOMENT_MS;
            }
            let recent = log.operations.iter_mut().rev();
            for operation in recent.take_while(|it| now < it.time + MOMENT_MS) {
                operation.is_in_doubt = true;
                log.conflicts_until = u64::MAX;
            }
        }
    }

    /// Records the end of a hang or a partition of the primary.
    pub(super) const fn resume(&mut self, now: u64) {
        self.reconnected_at = now + RECONNECTION_MS;
    }

    /// Records that the nodes have all of each other's changes again.
    pub(super) fn reconcile(&mut self, now: u64) {
        self.reconnected_at = self.reconnected_at.min(now);
        for log in &mut self.logs {
            log.conflicts_until = log.conflicts_until.min(now);
        }
    }

    /// Whether a change on node `origin` may not have reached `node` yet.
    const fn is_under_way(&self, (origin, time): (usize, u64), node: usize, now: u64) -> bool {
        let is_delayed = time >= self.interrupted_at && now < self.reconnected_at;
        origin != node && (is_delayed || now < time + MOMENT_MS)
    }

    /// The earliest and the latest time at which the value of a write may expire on this node.
    fn expiry(&self, write: &Operation, node: usize, now: u64) -> (u64, u64) {
        let mut earliest = u64::MAX;
        let mut latest = 0;
        for touch in write.touches.iter().rev() {
            earliest = earliest.min(touch.expires_at);
            latest = latest.max(touch.expires_at + EXPIRY_DELAY_MAX_MS);
            if !touch.is_in_doubt && !self.is_under_way((touch.node, touch.time), node, now) {
                return (earliest, latest);
            }
        }
        (earliest, u64::MAX)
    }

    pub(super) fn allows(&self, key: usize, node: usize, value: Option<u64>, now: u64) -> bool {
        let log = &self.logs[key];
        for operation in log.operations.iter().rev() {
            let (earliest, latest) = self.expiry(operation, node, now);
            let may_be_missing =
                operation.is_evicted || now >= earliest || operation.time < log.conflicts_until;
            if operation.value == value && now < latest || value.is_none() && may_be_missing {
                return true;
            }
            if !self.is_under_way((operation.node, operation.time), node, now)
                && !operation.is_in_doubt
            {
                return false;
            }
        }
        value.is_none()
    }
}
