//! Chooses the chunk class that gives up a page, its *donor*.

use crate::memory::ids::{ByChunkClass, ChunkClassId};

/// After a failed search for a staler class, the next one waits for this many writes to the shard per class that was
/// compared.
const SEARCH_INTERVAL: u64 = 16;

/// A class that may give up a page. Views are compared field by field, and the greatest is the best donor.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub(in crate::evict) struct ClassView {
    /// The policy wants a page's worth of its items to go before all others.
    pub(in crate::evict) goes_first: bool,
    /// It has more than its last page, and is not protected for being small.
    pub(in crate::evict) is_large: bool,
    /// How little its next victims are worth. Infinite if it need not evict any, and `None` if it may not.
    pub(in crate::evict) staleness: Option<f64>,
    pub(in crate::evict) pages: u32,
}

/// Which donors are acceptable.
#[derive(Clone, Copy, Debug)]
pub(in crate::evict) enum Demand {
    /// The one with the greatest view wins.
    Any,
    /// Only staleness counts.
    StalerThan(f64),
}

/// The staleness that each class had when it was last viewed, or infinity if that is unknown.
///
/// Evictions make the tails of a class younger, so these values serve as upper bounds, and a search views only the
/// classes that can win. A wrong bound merely delays a trade, because a class that must have a page starts afresh.
#[derive(Debug)]
pub(in crate::evict) struct Ranking {
    bounds: ByChunkClass<f64>,
}

impl Ranking {
    pub(in crate::evict) fn new<T>(classes: &ByChunkClass<T>) -> Self {
        Self {
            bounds: classes.with_each(f64::INFINITY),
        }
    }

    pub(in crate::evict) fn reset(&mut self) {
        self.bounds
            .iter_mut()
            .for_each(|bound| *bound = f64::INFINITY);
    }

    /// `view` returns `None` for a class that must keep its pages.
    pub(in crate::evict) fn best_donor(
        &mut self,
        demand: Demand,
        view: impl Fn(ChunkClassId) -> Option<ClassView>,
    ) -> Option<ChunkClassId> {
        let mut floor = match demand {
            Demand::Any => f64::NEG_INFINITY,
            Demand::StalerThan(staleness) => staleness,
        };
        let mut best = None;
        // Large items have the highest weights. Starting with them raises the floor early. It also prefers their bulk
        // chunks to their small ones, which are equally stale.
        for id in self.bounds.ids().rev() {
            if self.bounds[id] <= floor {
                continue;
            }
            let Some(view) = view(id) else {
                continue;
            };
            self.bounds[id] = view.staleness.unwrap_or(0.0);
            if view.staleness <= Some(floor) {
                continue;
            }
            match demand {
                Demand::Any if best.is_some_and(|(other, _)| other >= view) => continue,
                Demand::Any => {}
                Demand::StalerThan(_) => floor = self.bounds[id],
            }
            best = Some((view, id));
        }
        best.map(|(_, id)| id)
    }

    /// Passes over a donor whose pages are busy or cannot be emptied, until the next reset.
    pub(in crate::evict) fn skip(&mut self, donor: ChunkClassId) {
        self.bounds[donor] = f64::NEG_INFINITY;
    }

    /// The classes that a search may have to view.
    pub(in crate::evict) fn contenders(&self) -> impl Iterator<Item = ChunkClassId> {
        self.bounds.ids().filter(|id| self.bounds[*id] > 0.0)
    }
}

/// For each class, the shard's write counter before which it does not search for a staler class again.
#[derive(Debug)]
pub(in crate::evict) struct Backoffs(ByChunkClass<u64>);

impl Backoffs {
    pub(in crate::evict) fn new<T>(classes: &ByChunkClass<T>) -> Self {
        Self(classes.with_each(0))
    }

    #[inline]
    pub(in crate::evict) fn is_search_due(&self, chunk_class: ChunkClassId, writes: u64) -> bool {
        writes >= self.0[chunk_class]
    }

    pub(in crate::evict) fn end(&mut self, chunk_class: ChunkClassId) {
        self.0[chunk_class] = 0;
    }

    /// Must be called after a search among `class_count` classes has failed.
    pub(in crate::evict) fn begin(
        &mut self,
        chunk_class: ChunkClassId,
        writes: u64,
        class_count: usize,
    ) {
        self.0[chunk_class] = writes + SEARCH_INTERVAL * class_count as u64;
    }
}
