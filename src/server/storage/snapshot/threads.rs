//! The threads that write the final snapshot, or load one.

use std::thread::Builder;

use crate::store::Store;

/// A thread takes up to 2 MiB outside the memory limit. There is one for each of this many bytes of that limit.
const MEMORY_PER_THREAD: u64 = 1 << 30;

/// Any cache may have this many threads, and twice as many from [`SMALL_CACHE_SIZE`].
const THREAD_COUNT: u64 = 4;
const SMALL_CACHE_SIZE: u64 = 512 << 20;

/// Runs `own` on this thread, and `other` on the remaining cores. Returns this thread's error before any other.
pub(super) fn on_all_cores<E: Send>(
    store: &Store,
    own: impl FnOnce() -> Result<(), E>,
    other: impl Fn() -> Result<(), E> + Sync,
) -> Result<(), E> {
    let limit = store.memory_limit();
    let least = if limit < SMALL_CACHE_SIZE {
        THREAD_COUNT
    } else {
        2 * THREAD_COUNT
    };
    let count_max = usize::try_from(least.max(limit / MEMORY_PER_THREAD)).unwrap_or(usize::MAX);
    // One more thread keeps the cores busy during I/O.
    let count = std::thread::available_parallelism().map_or(1, usize::from) + 1;
    std::thread::scope(|scope| {
        // If a thread cannot be spawned, the others do its work.
        let threads = (1..count.min(count_max))
            .map_while(|_| Builder::new().spawn_scoped(scope, &other).ok());
        let threads: Vec<_> = threads.collect();
        let result = own();
        let results = threads
            .into_iter()
            .map(|thread| thread.join().expect("a panic aborts the process"));
        results.fold(result, Result::and)
    })
}
