//! The queues of a chunk class. There are four, as in memcached, and each policy decides what they mean.
//!
//! Items enter a queue at its head. The links are handles in the item headers, so removing an item from the middle is
//! O(1).

use larder_base::time::Expiry;
use larder_base::uptime::Uptime;

use crate::item;
use crate::item::{ItemHeader, Queue};
use crate::memory::arena::{ItemHandle, ShardMemory};

/// The queue that an item enters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryQueue {
    /// A TTL limit in seconds, and the queue for items that expire within it.
    pub(super) expiring: Option<(u32, Queue)>,
    pub(super) other: Queue,
}

impl EntryQueue {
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
    /// A running sort has placed this item and all older ones, see `maintenance/sorting.rs`.
    sorted: ItemHandle,
}

impl QueueLinks {
    const EMPTY: Self = Self {
        head: ItemHandle::NONE,
        tail: ItemHandle::NONE,
        count: 0,
        visited: ItemHandle::NONE,
        sorted: ItemHandle::NONE,
    };

    /// Makes the neighbours of an item, or the ends of the queue, refer to it.
    #[inline(always)]
    fn link_neighbours(
        &mut self,
        memory: &mut ShardMemory,
        handle: ItemHandle,
        older: ItemHandle,
        newer: ItemHandle,
    ) {
        if newer.is_none() {
            self.head = handle;
        } else {
            item::set_next(memory.item_header_mut(newer), handle);
        }
        if older.is_none() {
            self.tail = handle;
        } else {
            item::set_prev(memory.item_header_mut(older), handle);
        }
    }

    /// The item that is next toward the head. The tail follows [`ItemHandle::NONE`].
    #[inline]
    fn after(&self, memory: &ShardMemory, handle: ItemHandle) -> ItemHandle {
        if handle.is_none() {
            self.tail
        } else {
            ItemHeader::read(memory.at(handle)).prev
        }
    }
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
        list.visited = list.after(memory, list.visited);
        Some(list.visited)
    }

    /// Makes [`Self::visit_next`] start at the tails again.
    pub(crate) fn forget_visits(&mut self) {
        for list in &mut self.lists {
            list.visited = ItemHandle::NONE;
        }
    }

    /// The item that follows the sorted part of a queue.
    pub(crate) fn next_unsorted(&self, memory: &ShardMemory, queue: Queue) -> Option<ItemHandle> {
        let list = &self.lists[queue as usize];
        (list.sorted != list.head).then(|| list.after(memory, list.sorted))
    }

    /// Adds the result of [`Self::next_unsorted`] to the sorted part: after `older`, which is another item of its
    /// queue, or at the tail if that is [`ItemHandle::NONE`].
    pub(crate) fn sort_after(
        &mut self,
        memory: &mut ShardMemory,
        handle: ItemHandle,
        older: ItemHandle,
    ) {
        let header = ItemHeader::read(memory.at(handle));
        if header.next == older {
            self.lists[header.queue() as usize].sorted = handle;
            return;
        }
        let queue = self.unlink(memory, handle);
        let list = &mut self.lists[queue as usize];
        let newer = list.after(memory, older);
        let chunk = memory.item_header_mut(handle);
        item::set_next(chunk, older);
        item::set_prev(chunk, newer);
        list.link_neighbours(memory, handle, older, newer);
        list.count += 1;
    }

    /// Makes [`Self::next_unsorted`] start at the tails again.
    pub(crate) fn forget_sorting(&mut self) {
        for list in &mut self.lists {
            list.sorted = ItemHandle::NONE;
        }
    }

    /// Restores a queue whose links the caller has validated.
    pub(crate) fn adopt(&mut self, queue: Queue, head: ItemHandle, tail: ItemHandle, count: u32) {
        self.lists[queue as usize] = QueueLinks {
            head,
            tail,
            count,
            ..QueueLinks::EMPTY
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
        if list.sorted == handle {
            list.sorted = header.next;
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
        if list.sorted == from {
            list.sorted = to;
        }
        debug_assert_eq!(header.prev.is_none(), list.head == from);
        debug_assert_eq!(header.next.is_none(), list.tail == from);
        list.link_neighbours(memory, to, header.next, header.prev);
    }
}
