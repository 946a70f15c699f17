//! Turns the traffic of all shards into ticks.
//!
//! Each shard counts privately, and reports when its clients have used its part of a tick. As many reports as there are
//! shards make a tick.

use std::sync::atomic::{AtomicU64, Ordering};

use larder_base::uptime::Uptime;

/// Traffic of the size of the memory limit adds this many ticks. With 8, a mix of many sizes loses 2.5 points of hit
/// ratio, and 128 gain nothing.
const TICKS_PER_MEMORY: u64 = 32;

/// Reads may add this many ticks per second, which is traffic of four times the memory.
const READ_TICKS_PER_S: u64 = 4 * TICKS_PER_MEMORY;

/// Each tick of writes allows this many more ticks of reads.
const READ_TICKS_PER_WRITE: u64 = 8;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Use {
    /// Includes a touch, and any other use that leaves the value where it is.
    Read,
    Write,
}

/// The bytes that the clients of one shard have used since its last reports.
#[derive(Debug, Default)]
pub(crate) struct ShardTraffic {
    by_use: [u64; 2],
    /// The bytes that make a report. Zero until the first one, because the limit is not known during a warm restart.
    report_size: u64,
}

impl ShardTraffic {
    /// Returns whether [`Self::take_reports`] is due.
    #[inline(always)]
    pub(super) fn add(&mut self, usage: Use, size: u64) -> bool {
        self.by_use[usage as usize] += size;
        self.by_use[usage as usize] >= self.report_size
    }

    pub(super) fn take_reports(&mut self, usage: Use, memory_per_shard: u64) -> u64 {
        self.report_size = (memory_per_shard / TICKS_PER_MEMORY).max(1);
        let size = &mut self.by_use[usage as usize];
        let count = *size / self.report_size;
        *size %= self.report_size;
        count
    }
}

/// The reports of all shards. All workers write them, so they have cache lines of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct Reports([AtomicU64; 2]);

impl Reports {
    /// Returns the number of ticks that these reports complete.
    pub(super) fn add(&self, usage: Use, count: u64, shard_count: u64) -> u64 {
        let before = self.0[usage as usize].fetch_add(count, Ordering::Relaxed);
        (before % shard_count + count) / shard_count
    }
}

/// Limits the ticks that reads add.
///
/// A touch uses a large value without transferring it, so touches could add a million ticks per second. The ages of all
/// other items would then reach their maximum within seconds. The order of reads matters only once writes evict
/// something, so writes raise the limit.
#[derive(Debug, Default)]
pub(super) struct ReadAllowance {
    second: Uptime,
    /// The ticks that reads have added in that second, less those that writes have allowed since.
    used: u64,
}

impl ReadAllowance {
    /// Returns how many of the ticks the clock may add.
    pub(super) fn admit(&mut self, usage: Use, ticks: u64, now: Uptime) -> u64 {
        if now > self.second {
            self.second = now;
            self.used = 0;
        }
        match usage {
            Use::Read => {
                let admitted = ticks.min(READ_TICKS_PER_S - self.used);
                self.used += admitted;
                admitted
            }
            Use::Write => {
                self.used = self.used.saturating_sub(ticks * READ_TICKS_PER_WRITE);
                ticks
            }
        }
    }
}
