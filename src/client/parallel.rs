//! Asks several servers at once, so that a command takes as long as its slowest server, and not as all of them.

use std::thread;

use parking_lot::Mutex;

/// Keeps the sockets of a large cluster well below the usual limit of 1,024 open files.
const THREAD_COUNT_MAX: usize = 128;

/// Calls `run` for all items concurrently, and returns the results in the order of the items.
pub(super) fn map<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    run: impl Fn(I) -> T + Sync,
) -> Vec<T> {
    let items: Vec<I> = items.into_iter().collect();
    let thread_count = items.len().min(THREAD_COUNT_MAX);
    let queue = Mutex::new(items.into_iter().enumerate());
    let results = Mutex::new(Vec::new());
    let next = || queue.lock().next();
    let work = || {
        while let Some((index, item)) = next() {
            let result = run(item);
            results.lock().push((index, result));
        }
    };
    thread::scope(|scope| {
        // The calling thread works too, so the command also finishes if no thread can be started.
        for _ in 1..thread_count {
            if thread::Builder::new().spawn_scoped(scope, work).is_err() {
                break;
            }
        }
        work();
    });
    let mut results = results.into_inner();
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn items_run_at_the_same_time_and_keep_their_order() {
        let barrier = Barrier::new(50);
        let wait_for_all = |number| {
            barrier.wait();
            number
        };
        assert!(map(0..50, wait_for_all).into_iter().eq(0..50));
        assert!(map(0..1000, |number| number).into_iter().eq(0..1000));
    }
}
