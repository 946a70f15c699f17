//! CPU affinity.

use std::io;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

pub(crate) fn allowed() -> io::Result<Vec<usize>> {
    let set = sched_getaffinity(None)?;
    Ok((0..CpuSet::MAX_CPU)
        .filter(|&core| set.is_set(core))
        .collect())
}

/// Pins the calling thread, and all threads and processes that it starts.
fn pin(on: &[usize]) -> io::Result<()> {
    let mut set = CpuSet::new();
    for &core in on {
        set.set(core);
    }
    Ok(sched_setaffinity(None, &set)?)
}

/// Runs `work` on these cores, and restores the affinity.
pub(crate) fn with<T>(on: &[usize], work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let before = sched_getaffinity(None)?;
    pin(on)?;
    let result = work();
    sched_setaffinity(None, &before)?;
    result
}
