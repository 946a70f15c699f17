//! Shrinks an index that has become too large for its items.
//!
//! Workers read the index without a lock, so a page that the index gives up cannot hold items afterwards. The page is
//! *suspended* instead: its memory goes back to the system, and the pool may lend another page in its place.

use std::sync::atomic::Ordering;

use super::{Index, LOAD_MAX, OVERFLOW_WORD, SLOTS, filled_position, handle_at, tag_at};
use crate::memory::arena::{ItemHandle, ShardMemory};
use crate::memory::ids::PageId;
use crate::memory::page_pool::Pool;
use crate::progress::Progress;

/// An index starts to shrink when its unneeded pages exceed the shard's share of the memory divided by this. Returning
/// memory to the system breaks up huge pages, so it must be worth it.
const SURPLUS_SHARE: u32 = 32;

/// Even a small index needs a page of buckets and a page of overflow lines.
const PAGES_MIN: usize = 2;

/// Lines that one step of shrinking merges or moves.
const STEP_LINES: usize = 128;

/// The result of [`Index::shrink`].
enum ShrinkStep {
    /// The index no longer uses this page.
    Freed(PageId),
    Unfinished,
    Impossible,
}

impl Index {
    /// Runs one step of shrinking an index that is much larger than its items need, if memory is short. That happens
    /// when the memory limit is lowered, or when large items replace small ones.
    pub(crate) fn shrink_step(
        &mut self,
        pool: &Pool,
        memory: &mut ShardMemory,
        hash_of: impl Fn(&ShardMemory, ItemHandle) -> u64,
    ) -> Progress {
        let surplus = self.surplus_pages();
        self.is_shrinking = match self.is_shrinking {
            true => surplus > 0,
            false => surplus > pool.fair_share() / SURPLUS_SHARE && pool.is_nearly_full(),
        };
        if !self.is_shrinking {
            return Progress::Done;
        }
        match self.shrink(|handle| hash_of(memory, handle)) {
            ShrinkStep::Freed(page) => pool.suspend_index_page(memory, page),
            ShrinkStep::Unfinished => {}
            ShrinkStep::Impossible => self.is_shrinking = false,
        }
        Progress::more_if(self.is_shrinking)
    }

    /// Exchanges a free page for one that the index has given up earlier, if there is one. Otherwise an index that
    /// shrinks and grows repeatedly would use up the address space.
    pub(crate) fn prefer_suspended_page(
        &mut self,
        pool: &Pool,
        memory: &mut ShardMemory,
        page: PageId,
    ) -> PageId {
        self.suspended
            .pop_if(|suspended| pool.try_resume_index_page(memory, *suspended, page))
            .unwrap_or(page)
    }

    /// The pages beyond those that an index for the present items would have, overflow lines included.
    fn surplus_pages(&self) -> u32 {
        let lines = self.items / LOAD_MAX * 5 / 4;
        let pages = lines / self.root.arena.lines_per_page() as usize + PAGES_MIN;
        self.pages()
            .saturating_sub(u32::try_from(pages).unwrap_or(u32::MAX))
    }

    /// Works toward freeing the last page of overflow lines or of buckets. `hash_of` recomputes the hash of an item.
    fn shrink(&mut self, hash_of: impl Fn(ItemHandle) -> u64) -> ShrinkStep {
        let lines = self.root.arena.lines_per_page();
        let page = if self.bucket_pages > self.buckets.div_ceil(lines) {
            self.bucket_pages -= 1;
            // The entry stays, because a prefetch may still be using the previous bucket count.
            PageId::new(self.root.pages[self.bucket_pages as usize].load(Ordering::Relaxed))
        } else if self.fresh_lines == lines && self.overflow_pages.len() > 1 {
            self.fresh_lines = 0;
            self.overflow_pages.pop().expect("there are several")
        } else {
            let steps =
                (0..STEP_LINES).take_while(|_| self.try_vacate_line(&hash_of) || self.try_merge());
            return match steps.count() {
                0 => ShrinkStep::Impossible,
                _ => ShrinkStep::Unfinished,
            };
        };
        self.suspended.push(page);
        ShrinkStep::Freed(page)
    }

    /// Moves the items of the last bucket back to the bucket that it was split from.
    fn try_merge(&mut self) -> bool {
        let last = self.buckets - 1;
        let is_sparse = self.items < last as usize * (LOAD_MAX - 1);
        // The merged bucket needs at most one line more than the two have in overflow lines.
        if !is_sparse || last < self.root.arena.lines_per_page() / 2 || self.wants_page() {
            return false;
        }
        let mut entries = Vec::new();
        let first = self.root.line_of(last);
        let mut at = first;
        while at != 0 {
            let line = self.line(at);
            let positions = (0..SLOTS).filter(|position| handle_at(line, *position) != 0);
            entries.extend(
                positions.map(|position| (tag_at(line, position), handle_at(line, position))),
            );
            at = line[OVERFLOW_WORD].load(Ordering::Relaxed);
        }
        self.clear_bucket(first);
        self.buckets = last;
        self.root.buckets.store(last, Ordering::Release);
        self.items -= entries.len();
        let target = self.first_line(last.into());
        for (tag, handle) in entries {
            let is_inserted = self.insert_from(target, tag, ItemHandle(handle));
            assert!(is_inserted, "the lines were counted before");
        }
        true
    }

    /// Makes the most recently issued line of the last overflow page fresh again. If it is in use, its content moves to
    /// a free line. Returns false unless the other overflow pages have room for the rest of that page too.
    fn try_vacate_line(&mut self, hash_of: impl Fn(ItemHandle) -> u64) -> bool {
        let lines = self.root.arena.lines_per_page();
        if self.fresh_lines == lines || self.free_count <= lines - self.fresh_lines {
            return false;
        }
        let vacated = self.next_fresh_line() + 1;
        if let Some(position) = filled_position(self.line(vacated)) {
            let hash = hash_of(ItemHandle(handle_at(self.line(vacated), position)));
            let mut before = self.first_line(hash);
            while self.overflow_of(before) != vacated {
                before = self.overflow_of(before);
            }
            let target = self.take_line().expect("a line is free");
            for (to, from) in self.line(target).iter().zip(self.line(vacated)) {
                to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
            }
            self.line(before)[OVERFLOW_WORD].store(target, Ordering::Relaxed);
        } else {
            self.unlist_line(vacated);
        }
        self.clear(vacated);
        self.fresh_lines += 1;
        true
    }
}
