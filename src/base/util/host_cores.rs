//! The CPU cores that this process can keep busy.

use std::fs;
use std::path::Path;

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::{Pid, SysconfVar, sysconf};

use super::cgroup::{self, Version};

/// The cores that the process may run on, or its CPU quota if that is lower. The quota is rounded up, because one
/// thread cannot use a quota of 1.9 cores.
pub fn usable_cores() -> usize {
    // This also finds a quota if the cgroups are mounted elsewhere, but rounds it down.
    let whole = std::thread::available_parallelism().map_or(1, usize::from);
    match (quota_cores(Path::new("/")), allowed_cores()) {
        (Some(quota), Some(allowed)) => quota.min(allowed).max(whole),
        _ => whole,
    }
}

/// The cores of the host, whether or not this process may use them.
pub fn online_cores() -> Option<u64> {
    let count = sysconf(SysconfVar::_NPROCESSORS_ONLN).ok()??;
    u64::try_from(count).ok()
}

fn allowed_cores() -> Option<usize> {
    let cores = sched_getaffinity(Pid::from_raw(0)).ok()?;
    let allowed = (0..CpuSet::count()).filter(|core| cores.is_set(*core) == Ok(true));
    Some(allowed.count())
}

/// The lowest quota of the process's cgroup and its ancestors, rounded up to whole cores.
fn quota_cores(root: &Path) -> Option<usize> {
    let groups = cgroup::directories(root, "self", "cpu");
    let quotas = groups.iter().filter_map(|(version, directory)| {
        let read = |name| fs::read_to_string(directory.join(name)).ok();
        let text = match version {
            Version::V1 => [read("cpu.cfs_quota_us")?, read("cpu.cfs_period_us")?].join(" "),
            Version::V2 => read("cpu.max")?,
        };
        // Without a quota, the first word is `max` or -1.
        let mut numbers = text.split_whitespace().map(str::parse::<usize>);
        let quota_us = numbers.next()?.ok()?;
        let period_us = numbers.next()?.ok().filter(|period_us| *period_us > 0)?;
        Some(quota_us.div_ceil(period_us))
    });
    quotas.min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::cgroup::root_with;

    #[test]
    fn the_lowest_quota_is_rounded_up() {
        let v2 = |pod, container| {
            let root = root_with(&[
                ("proc/self/cgroup", "0::/pod/larder\n"),
                ("sys/fs/cgroup/pod/cpu.max", pod),
                ("sys/fs/cgroup/pod/larder/cpu.max", container),
            ]);
            quota_cores(root.path())
        };
        assert_eq!(v2("max 100000\n", "max 100000\n"), None);
        assert_eq!(v2("max 100000\n", "190000 100000\n"), Some(2));
        assert_eq!(v2("200000 100000\n", "800000 100000\n"), Some(2));
        assert_eq!(v2("max 100000\n", "10000 100000\n"), Some(1));
        let v1 = |quota| {
            let root = root_with(&[
                ("proc/self/cgroup", "4:cpuset:/\n3:cpu,cpuacct:/docker/1\n"),
                ("sys/fs/cgroup/cpu/cpu.cfs_quota_us", quota),
                ("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n"),
            ]);
            quota_cores(root.path())
        };
        assert_eq!(v1("-1\n"), None);
        assert_eq!(v1("250000\n"), Some(3));
    }
}
