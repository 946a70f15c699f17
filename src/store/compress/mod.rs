//! Compression: stores small values as LZ4 blocks when memory is short, so that more items fit.
//!
//! Most of the saving comes from a dictionary of text that many values share. A background thread trains a
//! dictionary on a random sample of the values, and trains another one when the values change. This file
//! has the settings and the estimates for reports.
//!
//! Items:
//!
//! * `state.rs`: the layout of a compressed value, and the state kept per store, shard and thread.
//! * `items.rs`: stores compressed items.
//! * `background.rs`: compresses cold items in the background.
//! * `popular.rs`: decompresses values that are read often.
//! * `skip.rs`: marks those values, so that they are not compressed again.
//! * `lz4.rs`: the encoders.
//! * `census.rs`: counts compressed items per slab class, for `stats`.
//!
//! Dictionaries:
//!
//! * `renewal.rs`: schedules and runs the trainings.
//! * `drift.rs`: detects that the current dictionary does not suit the recent values.
//! * `bulk_training.rs`: trains as many dictionaries as a bulk load needs.
//! * `gaps.rs`: finds the shared text that those dictionaries still lack.
//! * `sampling.rs`: takes random samples of the values.
//! * `training.rs`: selects the text of a dictionary.
//! * `adoption.rs`: decides whether a new dictionary saves enough.
//! * `slots.rs`: installs, retires, saves and restores dictionaries.
//!
//! Start reading at `state.rs`, then `background.rs`.

mod adoption;
pub(super) mod background;
mod bulk_training;
pub(super) mod census;
mod drift;
mod gaps;
mod items;
pub(super) mod lz4;
mod popular;
mod renewal;
mod sampling;
mod skip;
mod slots;
pub(super) mod state;
#[cfg(test)]
pub(super) mod tests;
pub(super) mod training;

use std::sync::atomic::Ordering;

use super::uptime::Uptime;
use super::{ShardSlot, Store};
use crate::time::Now;

impl Store {
    /// Sets the size of the largest value that is compressed from now on. Zero disables compression. Values that are
    /// already compressed stay compressed.
    pub fn set_packing(&self, size_max: u32) {
        // Wait for the current steps of background compression to finish.
        let _steps = self.compression.steps.write();
        self.compression.size_max.store(size_max, Ordering::Relaxed);
        let mut renewal = self.compression.renewal.lock();
        renewal.next_at = Uptime::MIN;
        if size_max == 0 {
            self.compression
                .is_memory_short
                .store(false, Ordering::Relaxed);
            self.retire_dictionaries();
        }
    }

    /// Whether compression is enabled. It only takes effect when memory is short.
    pub fn compresses(&self) -> bool {
        self.compression.size_max.load(Ordering::Relaxed) > 0
    }

    /// Estimates how many items would fit into the same memory with compression, as a percentage of the current count.
    /// Returns `None` if some values are already compressed, or if there are too few for an estimate.
    pub fn compression_gain(&self) -> Option<u64> {
        let is_compressed = |slot: &ShardSlot| slot.inspect().compression.dictionaries.items() > 0;
        let gain = *self.compression.gain.lock();
        if gain.is_none() || self.slots.iter().any(is_compressed) {
            return None;
        }
        gain
    }

    /// Estimates how many items would fit into the same memory if the remaining uncompressed values were compressed, as
    /// a percentage of the current count. The estimate is based on a random sample of items, which changes once a
    /// second. Returns `None` if there is no current dictionary.
    pub(crate) fn compression_potential(&self, now: Now) -> Option<u64> {
        let current = self.compression.current.load_full()?;
        let mut random = u64::from(now.uptime_s) << 32;
        self.estimate_gain(&current.dictionary, &mut random, now)
    }

    /// Does nothing: a restore decides by itself when to compress.
    #[deprecated(note = "`Restorer` compresses values as soon as memory is short")]
    pub fn compress_restored(&self, _size: u64) {}
}
