//! The state under the lock of the pool: the free pages of each arena, and the counts of all arenas together.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::memory::arena::Arena;
use crate::memory::ids::{ArenaPage, PageId};

/// Free memory stays in its arena while it is at most `1 / STRANDED_SHARE` of the limit. That is half of the reserve of
/// a flash tier, so the reserve serves every arena.
const STRANDED_SHARE: u32 = 2 * super::FLASH_RESERVE_SHARE;

/// The free pages of one arena. The warm ones and those ahead are *ready*.
#[derive(Debug)]
struct FreePages {
    /// Pages that have been used before and are still resident.
    warm: Vec<PageId>,
    /// Pages that were prefaulted ahead of their first use. The last one may still be in progress.
    ahead: VecDeque<PageId>,
    /// Pages whose memory has been returned to the system.
    cold: Vec<PageId>,
    /// The first page that was never used.
    fresh: PageId,
}

#[derive(Debug)]
pub(super) struct PageLists {
    arenas: Box<[FreePages]>,
    /// The number of ready pages in each arena, which the pool also reads without its lock.
    ready_in: Arc<[AtomicU32]>,
    warm: u32,
    ahead: u32,
    /// Pages above the limit, whose memory is about to be returned to the system.
    condemned: Vec<ArenaPage>,
    pub(super) lent: u32,
    /// Number of pages that were recently lent to a shard for the first time, a measure of how fast the store grows. It
    /// is halved every second.
    pub(super) recent: u32,
    /// Maximum number of pages that may be lent.
    pub(super) limit: u32,
    /// Pages that were lent above the limit on purpose, and are not taken back.
    pub(super) overdraft: u32,
}

impl PageLists {
    pub(super) fn new(limit: u32, ready_in: Arc<[AtomicU32]>) -> Self {
        let unused = |_| FreePages {
            warm: Vec::new(),
            ahead: VecDeque::new(),
            cold: Vec::new(),
            // Page 0 is never lent: handle 0 means "none".
            fresh: PageId::new(1),
        };
        Self {
            arenas: ready_in.iter().map(unused).collect(),
            ready_in,
            warm: 0,
            ahead: 0,
            condemned: Vec::new(),
            lent: 0,
            recent: 0,
            limit,
            overdraft: 0,
        }
    }

    pub(super) fn warm(&self) -> u32 {
        self.warm
    }

    pub(super) fn ready(&self) -> u32 {
        self.warm + self.ahead
    }

    /// Pages backed by memory.
    pub(super) fn resident(&self) -> u32 {
        self.lent + self.ready()
    }

    /// Whether an arena without a ready page may take one that is not resident.
    pub(super) fn may_grow_arena(&self) -> bool {
        self.resident() < self.limit || self.ready() > self.limit / STRANDED_SHARE
    }

    /// The first page of an arena that was never used.
    pub(super) fn fresh(&self, arena: usize) -> PageId {
        self.arenas[arena].fresh
    }

    /// Counts a page that was never used as lent. Returns the numbers of those that it has skipped, which are now cold.
    pub(super) fn skip_to(&mut self, ArenaPage { arena, page }: ArenaPage) -> Range<u32> {
        let free = &mut self.arenas[arena];
        let skipped = free.fresh.number()..page.number();
        free.cold.extend(skipped.clone().map(PageId::new));
        free.fresh = page.next();
        self.lent += 1;
        skipped
    }

    /// Takes the free page of an arena that is cheapest to use, and counts it as lent.
    #[inline]
    pub(super) fn take(&mut self, arena: &Arena) -> Option<PageId> {
        let page = match self.pop_warm(arena.number()) {
            Some(page) => page,
            None => self.take_new(arena)?,
        };
        self.lent += 1;
        Some(page)
    }

    fn take_new(&mut self, arena: &Arena) -> Option<PageId> {
        self.recent += 1;
        if let Some(page) = self.pop_ahead(arena.number(), VecDeque::pop_front) {
            return Some(page);
        }
        match self.condemned.pop_if(|last| last.arena == arena.number()) {
            Some(condemned) => Some(condemned.page),
            None => self.take_nonresident(arena),
        }
    }

    /// Takes a page that is not resident yet. Prefers addresses that have been used before, because the kernel may back
    /// the whole of a partly used range with memory.
    fn take_nonresident(&mut self, arena: &Arena) -> Option<PageId> {
        let free = &mut self.arenas[arena.number()];
        let page = match free.cold.pop() {
            Some(page) => page,
            None if free.fresh.number() < arena.geometry().page_count => {
                let page = free.fresh;
                free.fresh = page.next();
                page
            }
            None => return None,
        };
        if arena.try_claim(page) {
            return Some(page);
        }
        free.cold.push(page);
        None
    }

    /// Makes a page ready in the arena that has the fewest. The caller must prefault it.
    pub(super) fn add_ahead(&mut self, arenas: &[Arc<Arena>]) -> Option<ArenaPage> {
        let arena = (0..arenas.len()).min_by_key(|arena| self.ready_in(*arena))?;
        let page = self.take_nonresident(&arenas[arena])?;
        self.arenas[arena].ahead.push_back(page);
        self.ahead += 1;
        self.count_ready(arena, 1);
        Some(ArenaPage { arena, page })
    }

    pub(super) fn count_return(&mut self) {
        self.lent -= 1;
        self.overdraft = self.overdraft.saturating_sub(1);
    }

    #[inline]
    pub(super) fn take_back(&mut self, returned: ArenaPage) {
        self.count_return();
        if self.resident() >= self.limit {
            return self.condemn(returned);
        }
        self.arenas[returned.arena].warm.push(returned.page);
        self.warm += 1;
        self.count_ready(returned.arena, 1);
    }

    pub(super) fn condemn(&mut self, page: ArenaPage) {
        self.condemned.push(page);
    }

    /// Takes a page whose memory exceeds the limit. The caller must discard it, and pass it to [`Self::add_cold`].
    pub(super) fn take_excess(&mut self) -> Option<ArenaPage> {
        if self.resident() <= self.limit || self.ready() == 0 {
            return self.condemned.pop();
        }
        let arena = (0..self.arenas.len()).max_by_key(|arena| self.ready_in(*arena))?;
        let ahead = self.pop_ahead(arena, VecDeque::pop_back);
        let page = ahead.or_else(|| self.pop_warm(arena))?;
        Some(ArenaPage { arena, page })
    }

    pub(super) fn add_cold(&mut self, ArenaPage { arena, page }: ArenaPage) {
        self.arenas[arena].cold.push(page);
    }

    #[inline]
    fn pop_warm(&mut self, arena: usize) -> Option<PageId> {
        let page = self.arenas[arena].warm.pop()?;
        self.warm -= 1;
        self.count_ready(arena, -1);
        Some(page)
    }

    fn pop_ahead(
        &mut self,
        arena: usize,
        pop: fn(&mut VecDeque<PageId>) -> Option<PageId>,
    ) -> Option<PageId> {
        let page = pop(&mut self.arenas[arena].ahead)?;
        self.ahead -= 1;
        self.count_ready(arena, -1);
        Some(page)
    }

    #[inline]
    pub(super) fn ready_in(&self, arena: usize) -> u32 {
        self.ready_in[arena].load(Ordering::Relaxed)
    }

    #[inline]
    fn count_ready(&mut self, arena: usize, change: i32) {
        let count = self.ready_in(arena).wrapping_add_signed(change);
        self.ready_in[arena].store(count, Ordering::Relaxed);
    }

    /// Spreads the next `count` new pages of each arena over all its `page_count`, starting with the last one.
    #[cfg(test)]
    pub(super) fn scatter(&mut self, count: u32, page_count: u32) {
        let offset = |turn: u32| turn.reverse_bits() >> (u32::BITS - page_count.ilog2());
        for free in &mut self.arenas {
            let pages = (0..count).rev().map(|turn| page_count - 1 - offset(turn));
            free.cold = pages.map(PageId::new).collect();
            free.fresh = PageId::new(page_count);
        }
    }
}
