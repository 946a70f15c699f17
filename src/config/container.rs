//! Adapts the default number of workers and the memory limit to the memory of a container or systemd unit.
//!
//! The kernel kills a process that exceeds the limit of its cgroup and cannot swap, so a `-m` that is too high turns
//! into a crash whenever the cache gets full. The estimate of what fits is deliberately tight, so that a limit that
//! works is not lowered. It has no room for thousands of busy connections, which is why [`useful_limit`] is lower.

use super::Config;
use crate::cluster::replication::Limits;
use crate::util::host_memory;

/// By default, each worker has at least this much of the memory limit, in bytes. That is also the size of the smallest
/// shard, so further workers would mostly wait for locks.
const MEMORY_PER_WORKER: u64 = 32 << 20;

/// The default has this many workers even with little memory, as in memcached.
const WORKERS_MIN: usize = 4;

/// Memory that a full server uses beyond `-m`, in bytes. Measured: 3.5 MiB of heap, and the code that it runs.
const BASE_OVERHEAD: u64 = 8 << 20;

/// Measured: 0.45 MiB of buffers and stack.
const WORKER_OVERHEAD: u64 = 512 << 10;

/// One byte in this many goes to tables that grow with the cache. Measured: 0.2 % for page tables, 0.07 % for the heap.
const TABLES_ONE_IN: u64 = 300;

/// A memory limit is never lowered below this, which is also the minimum of `cache_memlimit`.
const LIMIT_MIN: u64 = 8 << 20;

/// The number of workers without `-t`, for a cache of `memory` bytes.
pub(super) fn default_workers(memory: u64, cores: usize) -> usize {
    let by_memory = usize::try_from(memory / MEMORY_PER_WORKER).unwrap_or(usize::MAX);
    by_memory.max(WORKERS_MIN).min(cores)
}

/// The highest memory limit with which a full server stays within `memory` bytes. It is a whole number of MiB.
fn fitting_limit(memory: u64, workers: u64, replicates: bool) -> u64 {
    let mut overhead = BASE_OVERHEAD + memory / TABLES_ONE_IN;
    overhead = overhead.saturating_add(workers.saturating_mul(WORKER_OVERHEAD));
    if replicates {
        // The dirty set grows while a peer is down, when this node may have the only copy of its items.
        let limits = Limits::for_memory(memory);
        overhead =
            overhead.saturating_add(limits.dirty_size.max(limits.link_dirty_size_min) as u64);
    }
    (memory.saturating_sub(overhead) >> 20 << 20).max(LIMIT_MIN)
}

/// The highest memory limit that is advisable with `memory` bytes: it fits, and leaves a tenth to connections and the
/// system.
pub(crate) fn useful_limit(memory: u64, workers: u64, replicates: bool) -> u64 {
    fitting_limit(memory, workers, replicates).min(memory / 10 * 9)
}

/// A memory limit that was lowered to fit the container. It is displayed as a warning.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoweredLimit {
    limit: u64,
    wanted: u64,
    container: u64,
}

impl std::fmt::Display for LoweredLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "lowering the memory limit to {} MiB, because a full cache of {} MiB would be killed: this container or \
             unit has {} MiB and cannot swap; give it more memory, or lower -m",
            self.limit >> 20,
            self.wanted >> 20,
            self.container >> 20
        )
    }
}

impl Config {
    /// Returns `None` if a server with these settings can have the memory limit `wanted` without being killed.
    pub(crate) fn lowered_limit(&self, wanted: u64) -> Option<LoweredLimit> {
        let container = host_memory::limit_without_swap()?;
        // The kernel can write the pages of such a file back instead of killing the process.
        if self
            .memory_file
            .as_deref()
            .is_some_and(host_memory::is_on_disk)
        {
            return None;
        }
        let replicates = self.cluster.replication_option().is_some();
        let limit = fitting_limit(container, self.store.workers as u64, replicates);
        (limit < wanted).then_some(LoweredLimit {
            limit,
            wanted,
            container,
        })
    }

    /// Returns the memory limit to use instead of `wanted`, and logs a warning if it is lower.
    pub(crate) fn fit_memory_limit(&self, wanted: u64) -> u64 {
        let Some(lowered) = self.lowered_limit(wanted) else {
            return wanted;
        };
        log::warn!("{lowered}");
        lowered.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_never_has_more_workers_than_cores() {
        assert_eq!(default_workers(1 << 20, 2), 2);
        assert_eq!(default_workers(1 << 20, 64), 4);
        assert_eq!(default_workers(1 << 30, 31), 31);
        assert_eq!(default_workers(1 << 30, 33), 32);
    }

    #[test]
    fn workers_and_replication_take_memory_from_the_items() {
        let fitting_mib =
            |mib: u64, workers, replicates| fitting_limit(mib << 20, workers, replicates) >> 20;
        assert_eq!(fitting_mib(154, 4, false), 143);
        assert_eq!(fitting_mib(154, 64, false), 113);
        assert_eq!(fitting_mib(154, 4, true), 139);
        assert_eq!(fitting_mib(9830, 256, true), 9562);
        assert_eq!(fitting_mib(6, 4, false), 8);
    }
}
