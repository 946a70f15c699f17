//! Divides a limited address space (`ulimit -v`) between the cache and the threads of a server.

use larder_base::util::host_cores::online_cores;
use rustix::process::{Resource, getrlimit};

use super::arena::set_heap_count_max;

/// glibc's malloc reserves a heap of this many bytes for each thread, up to [`HEAPS_PER_CORE`].
const HEAP_SIZE: u64 = 64 << 20;
const HEAPS_PER_CORE: u64 = 8;

const STACK_SIZE_MAX: u64 = 2 << 20;

/// A server has three threads for every two workers, and about this many others.
const OTHER_THREADS: u64 = 9;

/// The address space that is left for the cache if every thread gets its stack and its heap, in bytes.
pub(super) fn space_beside_threads(workers: usize) -> u64 {
    space_beside_stacks(workers).saturating_sub(heaps_size(workers))
}

fn thread_count(workers: usize) -> u64 {
    workers as u64 * 3 / 2 + OTHER_THREADS
}

/// The address space that `ulimit -v` leaves for the cache and the heaps, in bytes.
fn space_beside_stacks(workers: usize) -> u64 {
    let address_space = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
    address_space.saturating_sub(thread_count(workers) * STACK_SIZE_MAX)
}

/// The address space that malloc reserves by default, in bytes.
fn heaps_size(workers: usize) -> u64 {
    let threads = thread_count(workers);
    online_cores().map_or(threads, |cores| threads.min(cores * HEAPS_PER_CORE)) * HEAP_SIZE
}

/// Makes threads share their heaps if there is no room for all of them beside the cache. They would otherwise use up
/// the address space, and the next allocation would abort the process.
pub(crate) fn fit_heaps(memory_limit: u64, workers: usize) {
    let room = space_beside_stacks(workers).saturating_sub(memory_limit);
    if room < heaps_size(workers) {
        // The other half is for large allocations, which malloc maps outside of its heaps.
        let count = (room / 2 / HEAP_SIZE).max(1);
        set_heap_count_max(i32::try_from(count).expect("fewer than the threads"));
    }
}
