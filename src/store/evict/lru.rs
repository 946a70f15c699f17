//! LRU queues: the eviction order in a chunk class.
//!
//! Each chunk class has memcached's four queues. New items enter HOT at the head. At HOT's tail,
//! items with a second hit move to WARM and others to COLD; WARM's tail works the same way. Items
//! are evicted at COLD's tail. TEMP holds items that expire soon and is never evicted.
//!
//! ```text
//!            second hit                     hit again
//!   new -> HOT -----------> WARM <---------------------+
//!           |                |                         |
//!           +---> COLD <-----+    COLD ----------------+
//!                   |
//!                   +-> evicted
//! ```
//!
//! A hit only sets flags and the access time. An item moves only when it is at a tail, and either a request needs
//! memory or maintenance runs. The links are handles in the item headers, so removing an item from the middle is O(1).
//!
//! With `volatile-ttl`, COLD holds the items with a TTL and WARM the permanent ones, so that either kind is found
//! without a search. An item changes queue only when its expiry changes.
//!
//! **Ghosts** are the keys that S3-FIFO has recently evicted, each stored as a few bits of its hash. A key that is
//! stored again while it is in the ghost queue was evicted too early. Each hash maps to one line of eight tags, in
//! which a new tag displaces the oldest. About one key in eight thousand is a false positive, whose item is merely kept
//! a little longer.

use crate::store::config::{LruConfig, LruPolicy};
use crate::store::item;
use crate::store::item::{ItemHeader, Queue};
use crate::store::memory::arena::{ItemHandle, ShardMemory};
use crate::store::uptime::Uptime;
use crate::time::Expiry;

/// The queue that an item enters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryQueue {
    /// A TTL limit in seconds, and the queue for items that expire within it.
    expiring: Option<(u32, Queue)>,
    other: Queue,
}

impl EntryQueue {
    pub(crate) fn new(lru: &LruConfig) -> Self {
        let (expiring, other) = match lru.policy {
            LruPolicy::VolatileTtl => (Some((u32::MAX, Queue::Cold)), Queue::Warm),
            _ if !lru.segmented => (None, Queue::Cold),
            _ => (
                lru.temporary_ttl_s.map(|limit_s| (limit_s, Queue::Temp)),
                Queue::Hot,
            ),
        };
        Self { expiring, other }
    }

    /// Whether all items enter the same queue.
    #[inline]
    pub(crate) fn is_fixed(&self) -> bool {
        self.expiring.is_none()
    }

    #[inline]
    pub(crate) fn of(&self, expiry: Expiry, now: Uptime) -> Queue {
        match self.expiring {
            Some((limit_s, queue))
                if Uptime::of_expiry(expiry).is_some_and(|at| at.since_s(now) <= limit_s) =>
            {
                queue
            }
            _ => self.other,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueLinks {
    head: ItemHandle,
    tail: ItemHandle,
    count: u32,
    /// Background compression has visited this item and all older ones.
    visited: ItemHandle,
}

impl QueueLinks {
    const EMPTY: Self = Self {
        head: ItemHandle::NONE,
        tail: ItemHandle::NONE,
        count: 0,
        visited: ItemHandle::NONE,
    };
}

/// The queues of one chunk class.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Queues {
    lists: [QueueLinks; 4],
}

impl Queues {
    pub(crate) const EMPTY: Self = Self {
        lists: [QueueLinks::EMPTY; 4],
    };

    pub(crate) fn count(&self, queue: Queue) -> u32 {
        self.lists[queue as usize].count
    }

    pub(crate) fn total(&self) -> u32 {
        self.lists.iter().map(|list| list.count).sum()
    }

    /// The oldest item.
    pub(crate) fn tail(&self, queue: Queue) -> ItemHandle {
        self.lists[queue as usize].tail
    }

    /// The newest item.
    pub(crate) fn head(&self, queue: Queue) -> ItemHandle {
        self.lists[queue as usize].head
    }

    /// Returns the oldest item that no earlier call has returned since the item entered this queue.
    pub(crate) fn visit_next(&mut self, memory: &ShardMemory, queue: Queue) -> Option<ItemHandle> {
        let list = &mut self.lists[queue as usize];
        if list.visited == list.head {
            return None;
        }
        list.visited = match list.visited.is_none() {
            true => list.tail,
            false => ItemHeader::read(memory.at(list.visited)).prev,
        };
        Some(list.visited)
    }

    /// Makes [`Self::visit_next`] start at the tails again.
    pub(crate) fn forget_visits(&mut self) {
        for list in &mut self.lists {
            list.visited = ItemHandle::NONE;
        }
    }

    /// Restores a queue whose links the caller has validated.
    pub(crate) fn adopt(&mut self, queue: Queue, head: ItemHandle, tail: ItemHandle, count: u32) {
        self.lists[queue as usize] = QueueLinks {
            head,
            tail,
            count,
            visited: ItemHandle::NONE,
        };
    }

    pub(crate) fn push(&mut self, memory: &mut ShardMemory, queue: Queue, handle: ItemHandle) {
        let list = &mut self.lists[queue as usize];
        let chunk = memory.item_header_mut(handle);
        item::set_queue(chunk, queue);
        item::set_next(chunk, list.head);
        item::set_prev(chunk, ItemHandle::NONE);
        if list.head.is_none() {
            list.tail = handle;
        } else {
            item::set_prev(memory.item_header_mut(list.head), handle);
        }
        list.head = handle;
        list.count += 1;
    }

    /// Removes an item from its queue, and returns which queue that was.
    pub(crate) fn unlink(&mut self, memory: &mut ShardMemory, handle: ItemHandle) -> Queue {
        let header = ItemHeader::read(memory.at(handle));
        let list = &mut self.lists[header.queue() as usize];
        if header.prev.is_none() {
            list.head = header.next;
        } else {
            item::set_next(memory.item_header_mut(header.prev), header.next);
        }
        if header.next.is_none() {
            list.tail = header.prev;
        } else {
            item::set_prev(memory.item_header_mut(header.next), header.prev);
        }
        if list.visited == handle {
            list.visited = header.next;
        }
        list.count -= 1;
        header.queue()
    }

    /// Updates the neighbours of an item that was copied from `from` to `to`.
    pub(crate) fn moved(&mut self, memory: &mut ShardMemory, from: ItemHandle, to: ItemHandle) {
        let header = ItemHeader::read(memory.at(to));
        let list = &mut self.lists[header.queue() as usize];
        if list.visited == from {
            list.visited = to;
        }
        if header.prev.is_none() {
            debug_assert_eq!(list.head, from);
            list.head = to;
        } else {
            item::set_next(memory.item_header_mut(header.prev), to);
        }
        if header.next.is_none() {
            debug_assert_eq!(list.tail, from);
            list.tail = to;
        } else {
            item::set_prev(memory.item_header_mut(header.next), to);
        }
    }
}

/// Tags per line: 16 bytes.
const LINE: usize = 8;

/// The ghost queue. It allocates no memory until [`Self::resize`] is called.
#[derive(Debug, Default)]
pub(super) struct Ghosts {
    lines: Vec<[u16; LINE]>,
}

impl Ghosts {
    /// Makes room for at least this many keys, at two to four bytes each. The table is reallocated only if it is too
    /// small, or at least four times too large. Reallocating it drops all keys.
    pub(super) fn resize(&mut self, keys: usize) {
        let lines = match keys {
            0 => 0,
            _ => keys.div_ceil(LINE).next_power_of_two(),
        };
        if lines > self.lines.len() || lines * 4 <= self.lines.len() {
            self.lines = vec![[0; LINE]; lines];
        }
    }

    /// The line and the tag for a hash. A tag is never zero, which marks an empty position.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "some of the bits are wanted"
    )]
    fn line_and_tag(&mut self, hash: u64) -> Option<(&mut [u16; LINE], u16)> {
        let last = self.lines.len().checked_sub(1)?;
        let tag = ((hash >> 32) as u16).max(1);
        Some((&mut self.lines[hash as usize & last], tag))
    }

    pub(super) fn remember(&mut self, hash: u64) {
        if let Some((line, tag)) = self.line_and_tag(hash) {
            line.copy_within(0..LINE - 1, 1);
            line[0] = tag;
        }
    }

    /// Removes the key. Returns false if it was not in the queue.
    pub(super) fn recall(&mut self, hash: u64) -> bool {
        let Some((line, tag)) = self.line_and_tag(hash) else {
            return false;
        };
        let seen = line.iter_mut().find(|seen| **seen == tag);
        seen.map(|seen| *seen = 0).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(number: u64) -> u64 {
        number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    #[test]
    fn nothing_is_remembered_before_resize() {
        let mut ghosts = Ghosts::default();
        ghosts.remember(1);
        assert!(!ghosts.recall(1));
    }

    #[test]
    fn recent_keys_are_remembered_once_and_old_ones_forgotten() {
        let mut ghosts = Ghosts::default();
        ghosts.resize(1000);
        for number in 1..=10_000 {
            ghosts.remember(hash(number));
        }
        let recalled = |ghosts: &mut Ghosts, range: std::ops::Range<u64>| {
            range.filter(|number| ghosts.recall(hash(*number))).count()
        };
        assert!(recalled(&mut ghosts, 9800..10_001) > 195);
        assert!(recalled(&mut ghosts, 9800..10_001) < 5, "not twice");
        assert!(recalled(&mut ghosts, 1..5000) < 50);
        ghosts.resize(0);
        assert!(!ghosts.recall(hash(9700)));
    }
}
