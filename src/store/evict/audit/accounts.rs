//! The accounts of the audit: which classes cost hits, and win next to none.
//!
//! Each class pays for the lost hits by its share of the overstayers. What it does not win back is its *debt*. Debts
//! are tolerated up to a limit. Beyond it, the classes with the most debt per byte must shrink.

use larder_base::limits::SLAB_CLASS_COUNT_MAX;

/// A table with one entry per slab class. A chunk class would see too few hits to tell sessions from abandoned items.
pub(super) type BySlabClass<T> = [T; SLAB_CLASS_COUNT_MAX];

/// Debts and credits halve while the store evicts this share of its memory, so a pause changes nothing.
const HALF_LIFE: f64 = 0.5;

/// All debts together may amount to the lesser of these shares of the misses and of the lookups, plus a few hits.
const TOLERATED_MISSES: f64 = 0.05;
const TOLERATED_LOOKUPS: f64 = 0.02;
const TOLERATED_HITS: f64 = 8.0;

/// A won hit pays for this many lost ones. It may be a user who is still logged in, and sessions outrank hits.
/// Lowering it while the store trails badly would let a job of ten seconds log most users out.
const WON_HIT_WORTH: f64 = 32.0;

/// One audit gives a class credit for its won hits, and at most this many more. With their full worth, a class that
/// was busy could stay abandoned for many turnovers.
const EXTRA_CREDIT_MAX: f64 = WON_HIT_WORTH;

/// The hits and misses between two audits.
#[derive(Debug)]
pub(super) struct Tally {
    pub(super) won: BySlabClass<u64>,
    pub(super) lost: u64,
    pub(super) misses: u64,
    /// Without the hits on items that were just used, which the fast read path has no time to count.
    pub(super) hits: u64,
}

impl Tally {
    pub(super) const ZERO: Self = Self {
        won: [0; SLAB_CLASS_COUNT_MAX],
        lost: 0,
        misses: 0,
        hits: 0,
    };

    pub(super) fn add(&mut self, other: &Self) {
        for (won, other) in self.won.iter_mut().zip(other.won) {
            *won += other;
        }
        self.lost += other.lost;
        self.misses += other.misses;
        self.hits += other.hits;
    }
}

/// The memory of a class, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClassMemory {
    pub(super) stored: u64,
    pub(super) overstayers: u64,
    pub(super) ghosts: u64,
}

impl ClassMemory {
    /// Its size in the LRU cache, as a share of its size in the store.
    pub(super) fn lru_share(&self) -> f64 {
        (self.stored - self.overstayers + self.ghosts) as f64 / self.stored as f64
    }
}

#[derive(Debug)]
pub(super) struct Accounts {
    /// In hits. A credit is negative.
    debts: BySlabClass<f64>,
    misses: f64,
    lookups: f64,
}

impl Accounts {
    pub(super) const ZERO: Self = Self {
        debts: [0.0; SLAB_CLASS_COUNT_MAX],
        misses: 0.0,
        lookups: 0.0,
    };

    /// `turnovers` is the evicted memory since the last call, as a multiple of the limit.
    pub(super) fn fade(&mut self, turnovers: f64) {
        let left = 0.5_f64.powf(turnovers / HALF_LIFE);
        self.debts.iter_mut().for_each(|debt| *debt *= left);
        self.misses *= left;
        self.lookups *= left;
    }

    /// Books a tally, and returns the classes that must shrink.
    pub(super) fn charge(&mut self, tally: &Tally, memory: &BySlabClass<ClassMemory>) -> Vec<u8> {
        // A ghost can stand for thousands of small items, but no more hits were lost than clients have missed.
        let lost = tally.lost.min(tally.misses) as f64;
        self.misses += tally.misses as f64;
        self.lookups += (tally.misses + tally.hits) as f64;
        let all_overstayers: u64 = memory.iter().map(|class| class.overstayers).sum();
        let lost_per_byte = lost / all_overstayers.max(1) as f64;

        let mut debtors = Vec::new();
        for (class, memory) in (0_u8..).zip(memory) {
            let won = tally.won[usize::from(class)] as f64;
            let loss = lost_per_byte * memory.overstayers as f64 - won * WON_HIT_WORTH;
            let debt = &mut self.debts[usize::from(class)];
            *debt += loss.max(-won - EXTRA_CREDIT_MAX);
            // An old debt is not enough. Sessions must not pay for the items that had their size before.
            if loss > 0.0 && *debt > 0.0 && memory.overstayers > memory.ghosts {
                debtors.push((*debt / memory.overstayers as f64, class));
            }
        }
        debtors.sort_unstable_by(|(a, _), (b, _)| a.total_cmp(b));
        self.beyond_tolerance(debtors.into_iter().map(|(_, class)| class))
    }

    /// The tolerance goes to the first debtors. Returns the others.
    fn beyond_tolerance(&self, debtors: impl Iterator<Item = u8>) -> Vec<u8> {
        let tolerance =
            TOLERATED_HITS + (TOLERATED_MISSES * self.misses).min(TOLERATED_LOOKUPS * self.lookups);
        let mut total_debt = 0.0;
        let mut beyond = Vec::new();
        for class in debtors {
            total_debt += self.debts[usize::from(class)];
            if total_debt > tolerance {
                beyond.push(class);
            }
        }
        beyond
    }
}
