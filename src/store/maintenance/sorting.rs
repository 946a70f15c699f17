//! Sorts the queues by last use after items have arrived with an idle time: from a snapshot, a peer or a migration.
//!
//! Such items come in the order of a hash table. Eviction stops at the first recent item of a tail, so a class would
//! seem to have no old items, and would take the pages of a class that has only old ones, such as idle sessions.
//!
//! This is an insertion sort, which starts at the tail. Eviction therefore finds old items after the first step.
//! Items of about the same age form a *run*, and the next item is inserted at the end of its run:
//!
//! ```text
//!   tail                                                            head
//!   | oldest run | run | ... | newest run | in the order of arrival |
//!                                         ^ Queues::next_unsorted
//! ```
//!
//! A sort that has caught up waits while items keep arriving and memory is free. Nothing is evicted yet, and its steps
//! would hold the locks that the arrivals need.
//!
//! A run that loses its end lets newer items get in front of its own. The end is therefore passed on when its item is
//! copied to another page or removed, which is frequent if more items arrive than fit.
//!
//! Clients use the queues between the steps. At worst, that leaves a few items nearer to the head than they belong.

use larder_base::time::Now;
use larder_base::uptime::Uptime;

use crate::item::tick::{StoredTick, Tick};
use crate::item::{self, Flag, ItemHeader, Queue, State};
use crate::memory::arena::ItemHandle;
use crate::memory::ids::{ByChunkClass, ChunkClassId};
use crate::policy::{EVICTION_ORDER, Keeps};
use crate::progress::Progress;
use crate::shard::{Items, Shard};

/// A shorter idle time needs no sorting. Replication delivers it whenever a second ends while a write is on its way.
const IDLE_MIN_S: u32 = 2;

/// A sort begins once the arrivals take the shard's memory divided by this, because it has to visit all items.
const ARRIVED_SHARE: u64 = 64;

/// A sort stays open for this many seconds after the last arrival, so that the next batch need not start at the tails.
const LINGER_S: u32 = 10;

/// Under load, a sort may never run out of new items. It then ends after this many times the items of its shard.
const PASSES_MAX: usize = 4;

/// One step sorts at most this many items of a queue, and ends with the class in which it has reached that number.
const STEP_ITEMS: u32 = 128;

/// Each eviction sorts this many items of its class. About half of the items in a full store are old.
const ITEMS_PER_EVICTION: u32 = 8;

/// With more runs in a queue, neighbours are merged. The ages in a run then differ by a quarter at most.
const RUNS_MAX: usize = 128;

/// The sorting of one shard.
#[derive(Debug, Default)]
pub(crate) struct QueueSorting {
    /// The bytes that have arrived since the last step.
    arrived_size: u64,
    sort: Option<Box<Sort>>,
}

#[derive(Debug)]
struct Sort {
    /// In the order of [`EVICTION_ORDER`].
    queues: ByChunkClass<[Runs; 3]>,
    next: ChunkClassId,
    began_at: Tick,
    lingers_until: Uptime,
    /// The items that have been sorted since all queues were last in order.
    sorted_count: usize,
}

/// The sorted part of a queue.
#[derive(Clone, Debug)]
struct Runs {
    /// From the oldest run.
    ends: Vec<RunEnd>,
    /// Times are rounded to this many significant bits.
    precision: u32,
    /// The plain items that have been sorted since compression last started at the tail.
    unvisited_count: u32,
}

/// The last item of a run.
#[derive(Clone, Copy, Debug)]
struct RunEnd {
    /// The rounded last use, in ticks since the sort began.
    time: i32,
    handle: ItemHandle,
    fingerprint: Fingerprint,
}

/// Changes when an item is replaced or used, either of which can move it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Fingerprint {
    sequence: u32,
    last_use: StoredTick,
    queue: Queue,
    is_active: bool,
}

impl Fingerprint {
    fn of(header: &ItemHeader) -> Self {
        Self {
            sequence: header.sequence,
            last_use: header.stored_access(),
            queue: header.queue(),
            is_active: header.is(Flag::ACTIVE),
        }
    }
}

/// Keeps the leading bits of a time, as a floating-point number does.
fn rounded(time: i32, precision: u32) -> i32 {
    let dropped = (u32::BITS - time.unsigned_abs().leading_zeros()).saturating_sub(precision);
    time >> dropped << dropped
}

impl Runs {
    const EMPTY: Self = Self {
        ends: Vec::new(),
        precision: StoredTick::MASK.count_ones(),
        unvisited_count: 0,
    };

    /// Makes an item the end of its run. Returns the item that it must follow, or [`ItemHandle::NONE`] for the tail.
    fn insert(&mut self, mut new: RunEnd, is_in_place: impl Fn(&RunEnd) -> bool) -> ItemHandle {
        while self.ends.len() >= RUNS_MAX {
            self.merge_neighbours();
        }
        new.time = rounded(new.time, self.precision);
        let mut at = self.ends.partition_point(|end| end.time <= new.time);
        while at > 0 && !is_in_place(&self.ends[at - 1]) {
            at -= 1;
            self.ends.remove(at);
        }
        let older = self.ends[..at].last().copied();
        if older.is_some_and(|older| older.time == new.time) {
            self.ends[at - 1] = new;
        } else {
            self.ends.insert(at, new);
        }
        older.map_or(ItemHandle::NONE, |older| older.handle)
    }

    fn merge_neighbours(&mut self) {
        self.precision -= 1;
        for end in &mut self.ends {
            end.time = rounded(end.time, self.precision);
        }
        // The merged run ends where its newest part does.
        self.ends.reverse();
        self.ends.dedup_by_key(|end| end.time);
        self.ends.reverse();
    }
}

impl Sort {
    /// The runs of an item's queue, and the position of the one that this item ends.
    fn run_ending_at(
        &mut self,
        id: ChunkClassId,
        handle: ItemHandle,
        header: &ItemHeader,
    ) -> Option<(&mut Vec<RunEnd>, usize)> {
        let position = EVICTION_ORDER.iter().position(|it| *it == header.queue())?;
        let ends = &mut self.queues[id][position].ends;
        let fingerprint = Fingerprint::of(header);
        let is_it = |end: &RunEnd| end.handle == handle && end.fingerprint == fingerprint;
        let at = ends.iter().position(is_it)?;
        Some((ends, at))
    }
}

impl QueueSorting {
    /// Must be called when an item with this header has been copied to another chunk.
    pub(crate) fn follow_copy(
        &mut self,
        id: ChunkClassId,
        from: ItemHandle,
        to: ItemHandle,
        header: &ItemHeader,
    ) {
        if let Some(sort) = &mut self.sort
            && let Some((ends, at)) = sort.run_ending_at(id, from, header)
        {
            ends[at].handle = to;
        }
    }

    /// Must be called when the items get new write sequence numbers, or each run would seem to have lost its end.
    pub(crate) fn renumber(&mut self, translate: impl Fn(u32) -> u32) {
        let classes = self.sort.iter_mut().flat_map(|it| it.queues.iter_mut());
        for end in classes.flatten().flat_map(|runs| &mut runs.ends) {
            end.fingerprint.sequence = translate(end.fingerprint.sequence);
        }
    }
}

impl Shard {
    /// Dates the last use of an item that has just arrived to `idle_s` before `now`, and has it sorted into its queue.
    pub(crate) fn backdate(&mut self, handle: ItemHandle, idle_s: u32, now: Uptime) {
        if !self.date_arrival(handle, idle_s, now) {
            return;
        }
        // Overwriting an item marks it as active, which would let it outlast newer ones.
        item::set_flag(self.items.header_mut(handle), Flag::ACTIVE, false);
        let current = self.items.header(handle).queue();
        let queue = self.policy.idle_entry(current);
        // During a sort, the item may have been sorted as a new one already.
        if queue != current || self.sorting.sort.is_some() {
            self.change_queue(handle, queue);
        }
    }

    /// Like [`Self::link`] and then [`Self::backdate`], without the move between two queues.
    pub(crate) fn link_backdated(&mut self, handle: ItemHandle, idle_s: u32, now: Now) {
        let is_idle = idle_s > 0 && self.date_arrival(handle, idle_s, now.uptime());
        let policy = self.policy;
        self.link_in(handle, now, |queue| match is_idle {
            true => policy.idle_entry(queue),
            false => queue,
        });
    }

    /// Returns whether the item must be sorted.
    fn date_arrival(&mut self, handle: ItemHandle, idle_s: u32, now: Uptime) -> bool {
        self.items.set_idle(handle, idle_s, now);
        if idle_s < IDLE_MIN_S {
            return false;
        }
        let size = self.items.memory_size(handle, &self.items.header(handle));
        self.sorting.arrived_size += u64::from(size);
        true
    }

    /// Must be called before an item is removed from its queue.
    #[inline(always)]
    pub(crate) fn sort_without(&mut self, handle: ItemHandle) {
        if self.sorting.sort.is_some() {
            self.pass_on_run_end(handle);
        }
    }

    #[cold]
    fn pass_on_run_end(&mut self, handle: ItemHandle) {
        let header = self.items.header(handle);
        let id = self.items.chunk_class_of(handle);
        if let Some(sort) = &mut self.sorting.sort
            && let Some((ends, at)) = sort.run_ending_at(id, handle, &header)
        {
            let older = header.next;
            if older.is_none() || ends[..at].last().is_some_and(|end| end.handle == older) {
                ends.remove(at);
            } else {
                ends[at].handle = older;
                ends[at].fingerprint = Fingerprint::of(&self.items.header(older));
            }
        }
    }

    /// Starts a sort, however few items there are, and gives each class its first step. Otherwise the first clients
    /// could evict sessions before maintenance wakes up.
    pub(crate) fn sort_restored_items(&mut self, now: Now) {
        let mut sort = self.begin_sort(now);
        for id in self.items.chunk_class_ids() {
            self.sort_class(&mut sort, id, STEP_ITEMS, now);
        }
        self.sorting.sort = Some(sort);
    }

    /// Must be called after an eviction. A burst of writes could otherwise use up the sorted part of the class before
    /// maintenance has extended it.
    #[inline]
    pub(crate) fn sort_ahead_of_eviction(&mut self, id: ChunkClassId, now: Now) {
        if self.sorting.sort.is_some() {
            self.sort_for_eviction(id, now);
        }
    }

    #[cold]
    fn sort_for_eviction(&mut self, id: ChunkClassId, now: Now) {
        if let Some(mut sort) = self.sorting.sort.take() {
            self.sort_class(&mut sort, id, ITEMS_PER_EVICTION, now);
            self.sorting.sort = Some(sort);
        }
    }

    /// Runs one step of sorting, if items have arrived.
    #[inline]
    pub(crate) fn sort_queues(&mut self, now: Now) -> Progress {
        if self.sorting.arrived_size == 0 && self.sorting.sort.is_none() {
            return Progress::Done;
        }
        let size_min = self.items.common().memory_per_shard() / ARRIVED_SHARE;
        let has_caught_up = (self.sorting.sort.as_ref()).is_some_and(|it| it.sorted_count == 0);
        let mut sort = match self.sorting.sort.take() {
            Some(sort) => sort,
            None if self.sorting.arrived_size >= size_min => self.begin_sort(now),
            None => return Progress::Done,
        };
        if std::mem::take(&mut self.sorting.arrived_size) > 0 {
            sort.lingers_until = now.uptime().plus_s(LINGER_S);
            if has_caught_up && !self.items.common().pool.is_nearly_full() {
                self.sorting.sort = Some(sort);
                return Progress::Done;
            }
        }
        let progress = self.sort_step(&mut sort, now);
        let is_over = match progress {
            Progress::Done => now.uptime() >= sort.lingers_until,
            Progress::More => sort.sorted_count > PASSES_MAX * self.items.index().len(),
        };
        if is_over {
            for id in self.items.chunk_class_ids() {
                self.items.queues_mut(id).forget_sorting();
                self.items.queues_mut(id).forget_visits();
            }
            // Compression has work now.
            return Progress::More;
        }
        self.sorting.sort = Some(sort);
        progress
    }

    fn begin_sort(&self, now: Now) -> Box<Sort> {
        let classes = self.items.classes().chunk_classes();
        Box::new(Sort {
            queues: classes.with_each([Runs::EMPTY; 3]),
            next: ChunkClassId::FIRST,
            began_at: self.items.tick(now),
            lingers_until: now.uptime(),
            sorted_count: 0,
        })
    }

    /// The classes take turns, so that all of them soon have old items at their tails.
    #[cold]
    fn sort_step(&mut self, sort: &mut Sort, now: Now) -> Progress {
        let mut count = 0;
        for _ in 0..sort.queues.len() {
            let id = sort.next;
            sort.next = sort.queues.next_wrapping(id);
            count += self.sort_class(sort, id, STEP_ITEMS, now);
            if count >= STEP_ITEMS {
                sort.sorted_count += count as usize;
                return Progress::More;
            }
        }
        sort.sorted_count = 0;
        Progress::Done
    }

    /// Sorts up to `count_max` items in each queue of a class, and returns their number.
    fn sort_class(&mut self, sort: &mut Sort, id: ChunkClassId, count_max: u32, now: Now) -> u32 {
        let mut count = 0;
        for (queue, runs) in EVICTION_ORDER.into_iter().zip(&mut sort.queues[id]) {
            // The policy rotates that queue, and does not care for the last use.
            if self.policy.keeps() != (Keeps::Permanent { expiring: queue }) {
                count += self
                    .items
                    .sort_queue(id, queue, runs, sort.began_at, count_max, now);
            }
        }
        count
    }
}

impl Items {
    /// Sorts the next items of a queue, and returns their number.
    fn sort_queue(
        &mut self,
        id: ChunkClassId,
        queue: Queue,
        runs: &mut Runs,
        began_at: Tick,
        count_max: u32,
        now: Now,
    ) -> u32 {
        let mut count = 0;
        while count < count_max
            && let Some(handle) = self.queues(id).next_unsorted(self.memory(), queue)
        {
            let header = self.header(handle);
            let time = header.last_use(self.tick(now)).0 - began_at.0;
            let new = RunEnd {
                time: i32::try_from(time).unwrap_or(i32::MAX),
                handle,
                fingerprint: Fingerprint::of(&header),
            };
            let older = runs.insert(new, |end| {
                end.handle != handle
                    && self.is_linked_item(end.handle, id)
                    && Fingerprint::of(&self.header(end.handle)) == end.fingerprint
            });
            self.sort_after(id, handle, older);
            count += 1;
            runs.unvisited_count += u32::from(!header.has(State::COMPRESSED));
        }
        // Compression walks the queue too, and misses the items that were inserted behind its position.
        if runs.unvisited_count > self.queues(id).total() / 4 {
            runs.unvisited_count = 0;
            self.queues_mut(id).forget_visits();
        }
        count
    }
}
