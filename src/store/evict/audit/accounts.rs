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
const WON_HIT_WORTH: f64 = 32.0;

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
pub(super) struct Holding {
    pub(super) stored: u64,
    pub(super) overstayers: u64,
    pub(super) ghosts: u64,
}

impl Holding {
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
    pub(super) fn charge(&mut self, tally: &Tally, holdings: &BySlabClass<Holding>) -> Vec<usize> {
        // A ghost can stand for thousands of small items, but no more hits were lost than clients have missed.
        let lost = tally.lost.min(tally.misses) as f64;
        let all_overstayers: u64 = holdings.iter().map(|holding| holding.overstayers).sum();
        let price = lost / all_overstayers.max(1) as f64;
        self.misses += tally.misses as f64;
        self.lookups += (tally.misses + tally.hits) as f64;
        let mut debtors = Vec::new();
        for (id, holding) in holdings.iter().enumerate() {
            let Holding {
                overstayers,
                ghosts,
                ..
            } = *holding;
            let won = tally.won[id] as f64;
            // With a credit for the full worth, a class that was busy could stay abandoned for many turnovers.
            let credit_max = won + WON_HIT_WORTH;
            let loss = (price * overstayers as f64 - won * WON_HIT_WORTH).max(-credit_max);
            self.debts[id] += loss;
            // An old debt is not enough. Sessions must not pay for the items that had their size before.
            if loss > 0.0 && self.debts[id] > 0.0 && overstayers > ghosts {
                debtors.push(id);
            }
        }
        let debt_per_byte = |id: &usize| self.debts[*id] / holdings[*id].overstayers as f64;
        debtors.sort_unstable_by(|a, b| debt_per_byte(a).total_cmp(&debt_per_byte(b)));
        let mut tolerance =
            TOLERATED_HITS + (TOLERATED_MISSES * self.misses).min(TOLERATED_LOOKUPS * self.lookups);
        debtors.retain(|id| {
            tolerance -= self.debts[*id];
            tolerance < 0.0
        });
        debtors
    }
}
