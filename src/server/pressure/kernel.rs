//! Reads the kernel's accounting of this process from `/proc` and the cgroup file system.
//!
//! Any file can be missing or hidden, in which case its counter is unknown. Only `/proc/self` is used, because the
//! systemd sandbox hides the rest of `/proc`. No file is kept open, so that all descriptors remain for clients.

use std::fs;
use std::path::{Path, PathBuf};

use crate::diagnosis::metrics::pressure::stalls::ThreadTime;
use crate::server::WORKER;
use crate::util::cgroup;
use crate::util::host_memory::kib;

pub(super) struct KernelFiles {
    /// The directory that contains `proc` and `sys`.
    root: PathBuf,
    /// The `cpu.stat` files of the process's cgroup and its ancestors, any of which can have the quota.
    cpu_stats: Vec<PathBuf>,
    /// The `schedstat` files of the workers.
    workers: Vec<PathBuf>,
}

impl KernelFiles {
    /// Must be called after the workers have started.
    pub(super) fn find(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            cpu_stats: cpu_stats(root),
            workers: worker_schedstats(root),
        }
    }

    fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(self.root.join(path)).ok()
    }

    pub(super) fn worker_times(&self) -> Option<Vec<ThreadTime>> {
        if self.workers.is_empty() {
            return None;
        }
        let time = |path| parse_schedstat(&fs::read_to_string(path).ok()?);
        self.workers.iter().map(time).collect()
    }

    /// The times of the calling thread.
    pub(super) fn own_time(&self) -> Option<ThreadTime> {
        parse_schedstat(&self.read("proc/thread-self/schedstat")?)
    }

    pub(super) fn throttled_us(&self) -> Option<u64> {
        let throttled = |path| parse_throttled_us(&fs::read_to_string(path).ok()?);
        self.cpu_stats.iter().map(throttled).sum()
    }

    pub(super) fn swapped_bytes(&self) -> Option<u64> {
        Some(kib(&self.read("proc/self/status")?, "VmSwap:") << 10)
    }

    /// Connection attempts that were dropped at a full accept queue, by any listener in this network namespace.
    pub(super) fn listen_overflows(&self) -> Option<u64> {
        let netstat = self.read("proc/self/net/netstat")?;
        let mut lines = netstat.lines().filter(|line| line.starts_with("TcpExt:"));
        let names = lines.next()?.split(' ');
        let values = lines.next()?.split(' ');
        let mut fields = names.zip(values);
        let (_, value) = fields.find(|(name, _)| *name == "ListenOverflows")?;
        value.parse().ok()
    }

    /// The kernel's limit on the length of an accept queue.
    pub(super) fn backlog_max(&self) -> Option<u64> {
        let text = self.read("proc/sys/net/core/somaxconn")?;
        text.trim().parse().ok()
    }
}

fn worker_schedstats(root: &Path) -> Vec<PathBuf> {
    let is_worker = |thread: &PathBuf| {
        let name = fs::read_to_string(thread.join("comm")).unwrap_or_default();
        let number = name.trim().strip_prefix(WORKER);
        number.is_some_and(|number| number.parse::<u32>().is_ok())
    };
    let threads = fs::read_dir(root.join("proc/self/task"));
    let threads = threads.into_iter().flatten().flatten();
    threads
        .map(|thread| thread.path())
        .filter(is_worker)
        .map(|thread| thread.join("schedstat"))
        .collect()
}

fn cpu_stats(root: &Path) -> Vec<PathBuf> {
    let groups = cgroup::directories(root, "self", "cpu");
    groups
        .iter()
        .map(|(_, directory)| directory.join("cpu.stat"))
        .filter(|path| {
            fs::read_to_string(path).is_ok_and(|stat| parse_throttled_us(&stat).is_some())
        })
        .collect()
}

fn parse_schedstat(text: &str) -> Option<ThreadTime> {
    let mut numbers = text.split_ascii_whitespace();
    let mut number = || numbers.next()?.parse::<u64>().ok();
    let time = ThreadTime {
        running_us: number()? / 1000,
        waiting_us: number()? / 1000,
        timeslices: number()?,
    };
    // A kernel that does not collect these times reports zeros.
    (time.timeslices > 0).then_some(time)
}

fn parse_throttled_us(stat: &str) -> Option<u64> {
    stat.lines().find_map(|line| match line.split_once(' ')? {
        ("throttled_usec", us) => us.parse().ok(),
        ("throttled_time", ns) => Some(ns.parse::<u64>().ok()? / 1000),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_files<T>(files: &[(&str, &str)], read: fn(&KernelFiles) -> T) -> T {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        read(&KernelFiles::find(root.path()))
    }

    #[test]
    fn throttling_is_read_from_both_cgroup_versions_and_from_ancestors() {
        let v2 = [
            ("proc/self/cgroup", "0::/pod/larder\n"),
            ("sys/fs/cgroup/cpu.stat", "usage_usec 9\n"),
            ("sys/fs/cgroup/pod/cpu.stat", "throttled_usec 700\n"),
            ("sys/fs/cgroup/pod/larder/cpu.stat", "throttled_usec 0\n"),
        ];
        assert_eq!(with_files(&v2, KernelFiles::throttled_us), Some(700));
        // A container sees its own group at the root of the mount.
        let v1 = [
            ("proc/self/cgroup", "4:cpuset:/\n3:cpu,cpuacct:/docker/1\n"),
            ("sys/fs/cgroup/cpu/cpu.stat", "throttled_time 5000\n"),
        ];
        assert_eq!(with_files(&v1, KernelFiles::throttled_us), Some(5));
    }

    #[test]
    fn only_workers_are_read_and_missing_files_are_unknown() {
        let files = [
            ("proc/self/task/7/comm", "larder-w0\n"),
            ("proc/self/task/7/schedstat", "5000 7000 3\n"),
            ("proc/self/task/8/comm", "larder-watch\n"),
            (
                "proc/self/net/netstat",
                "TcpExt: TW ListenOverflows\nTcpExt: 1 12\n",
            ),
        ];
        let time = ThreadTime {
            running_us: 5,
            waiting_us: 7,
            timeslices: 3,
        };
        let times = with_files(&files, KernelFiles::worker_times);
        assert_eq!(times, Some(vec![time]));
        assert_eq!(with_files(&files, KernelFiles::listen_overflows), Some(12));
        assert_eq!(with_files(&[], KernelFiles::worker_times), None);
        assert_eq!(with_files(&[], KernelFiles::own_time), None);
        assert_eq!(with_files(&[], KernelFiles::swapped_bytes), None);
    }
}
