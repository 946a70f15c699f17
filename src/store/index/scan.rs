//! A resumable scan of all items, shard by shard and bucket by bucket.
//!
//! The lock may be released after any bucket. An item that exists throughout the scan is visited exactly once, even if
//! it moves in memory, or if the index grows or shrinks.

use super::{Index, Root};
use crate::memory::arena::ItemHandle;
use crate::progress::Progress;

/// The position of a scan.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ScanCursor {
    shard: usize,
    /// The next items are those whose lowest `bits` hash bits have this value.
    bucket: u32,
    /// Fixed when the scan enters a shard, so that a position always selects the same items.
    bits: u32,
}

impl ScanCursor {
    pub(crate) const fn at_shard(shard: usize) -> Self {
        Self {
            shard,
            bucket: 0,
            bits: 0,
        }
    }

    /// The shard to scan next. After the last one, this is the number of shards.
    pub(crate) fn shard(self) -> usize {
        self.shard
    }

    pub(crate) fn is_at_start_of_shard(self) -> bool {
        self.bucket == 0
    }

    pub(crate) fn skip_shard(&mut self) {
        *self = Self::at_shard(self.shard + 1);
    }
}

impl Index {
    /// Visits the items of the next bucket. After the last one, the result is [`Progress::Done`], and the cursor is at
    /// the start of the next shard. `hash_of` recomputes the hash of an item.
    pub(crate) fn scan(
        &self,
        cursor: &mut ScanCursor,
        hash_of: impl Fn(ItemHandle) -> u64,
        mut visit: impl FnMut(ItemHandle),
    ) -> Progress {
        if cursor.is_at_start_of_shard() {
            cursor.bits = self.buckets.ilog2();
        }
        if cursor.bits <= self.buckets.ilog2() {
            for bucket in (cursor.bucket..self.buckets).step_by(1 << cursor.bits) {
                self.for_each_in_bucket(bucket, &mut visit);
            }
        } else {
            // The index has shrunk since the scan began, so these items share a bucket with others.
            let low_bits = u64::from(cursor.bucket);
            self.for_each_in_bucket(Root::bucket_of(low_bits, self.buckets), |handle| {
                if hash_of(handle) % (1 << cursor.bits) == low_bits {
                    visit(handle);
                }
            });
        }
        cursor.bucket += 1;
        if cursor.bucket >> cursor.bits == 0 && self.len() > 0 {
            return Progress::More;
        }
        cursor.skip_shard();
        Progress::Done
    }
}
