//! What clients have written, and which values they may read.

use std::time::Duration;

/// The time within which a write must become visible to clients that use the other list.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(40);

#[derive(Clone, Debug)]
pub(super) struct ClientWrite {
    pub(super) at: Duration,
    pub(super) node_index: usize,
    /// `None` after a deletion.
    pub(super) value: Option<Vec<u8>>,
    /// The key may have been missing before this write.
    pub(super) after_miss: bool,
    /// The node lost this write before it was migrated.
    pub(super) is_lost: bool,
}

#[derive(Debug, Default)]
pub(super) struct KeyHistory {
    pub(super) writes: Vec<ClientWrite>,
    /// Clients with different lists may not see each other's writes until a coordinator has finished.
    pub(super) is_unsettled: bool,
    /// The key may have been dropped since the last write, because of a conflict or because a node lost its items.
    pub(super) may_miss: bool,
    /// The key is dirty on a node that has restarted empty during a rebalance. If the rebalance deletes the key there,
    /// the node sends a tombstone when replication resumes, which also removes later writes.
    pub(super) may_get_tombstone: bool,
    /// A coordinator has deleted an item of the key after another has taken over the current rebalance. The other one
    /// learns of that with a delay, so it can also delete a later write.
    pub(super) may_be_deleted_late: bool,
    /// The largest counter value before the writes in `writes`.
    largest: u64,
}

impl KeyHistory {
    pub(super) fn add(&mut self, write: ClientWrite) {
        self.may_miss = self.is_unsettled || self.may_get_tombstone;
        self.writes.push(write);
    }

    /// Whether a client may read `found` now. It must be the last value, or one that was replaced only moments ago.
    pub(super) fn allows(&self, found: Option<&[u8]>, now: Duration) -> bool {
        for (index, write) in self.writes.iter().enumerate().rev() {
            // A miss is allowed if this write came just after a write on another node, or just after a deletion.
            let is_conflict = self.writes[..index].iter().any(|other| {
                let is_near = other.at + DELAY_MAX >= write.at;
                is_near && (other.node_index != write.node_index || other.value.is_none())
            });
            let may_miss = self.may_miss || self.may_be_deleted_late || is_conflict;
            let is_deleted = found.is_none() && may_miss;
            if is_deleted || write.value.as_deref() == found {
                return true;
            }
            if write.at + DELAY_MAX < now {
                return false;
            }
            if found.is_none() && write.after_miss {
                return true;
            }
        }
        found.is_none()
    }

    /// The largest counter value that every client must be able to see.
    pub(super) fn settled_number(&self, now: Duration) -> u64 {
        let is_settled = |write: &&ClientWrite| write.at + DELAY_MAX < now && !write.is_lost;
        let settled = self.writes.iter().filter(is_settled);
        let numbers = settled.filter_map(|write| number(write.value.as_deref()?));
        numbers.fold(self.largest, u64::max)
    }

    /// Records that a node has lost its items, including any writes that had not been migrated from it yet.
    pub(super) fn lose(&mut self, node_index: usize, now: Duration) {
        self.may_miss = true;
        for write in &mut self.writes {
            let is_migrated = !self.is_unsettled && write.at + DELAY_MAX < now;
            write.is_lost |= write.node_index == node_index && !is_migrated;
        }
    }

    /// Records that a rebalance has finished, after which all clients must see each other's writes again.
    pub(super) fn settle(&mut self) {
        self.may_miss |= self.is_unsettled || self.may_be_deleted_late;
        self.is_unsettled = false;
        self.may_be_deleted_late = false;
        self.largest = self.settled_number(Duration::MAX);
        if let Some(last) = self.writes.last() {
            let since = last.at;
            self.writes.retain(|write| write.at + DELAY_MAX >= since);
        }
    }
}

pub(super) fn number(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}
