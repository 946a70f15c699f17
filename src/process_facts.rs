//! CPU time, memory and limits of a process and its host, from `/proc`.

use std::fs;
use std::io;

use crate::util::host_memory::{kib, usable_memory};

/// CPU time of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CpuTime {
    pub user_s: f64,
    pub system_s: f64,
}

impl CpuTime {
    /// CPU time of all threads so far, with a resolution of 10 ms.
    pub fn of(pid: u32) -> io::Result<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        parse_cpu_time(&stat, rustix::param::clock_ticks_per_second() as f64)
            .ok_or_else(|| io::Error::other("/proc/PID/stat has no CPU time"))
    }

    pub fn total_s(self) -> f64 {
        self.user_s + self.system_s
    }

    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            user_s: self.user_s - earlier.user_s,
            system_s: self.system_s - earlier.system_s,
        }
    }
}

fn parse_cpu_time(stat: &str, ticks_per_s: f64) -> Option<CpuTime> {
    // The second field is the program name, which can contain spaces and parentheses.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_ascii_whitespace().skip(11);
    let mut seconds = || Some(fields.next()?.parse::<u64>().ok()? as f64 / ticks_per_s);
    Some(CpuTime {
        user_s: seconds()?,
        system_s: seconds()?,
    })
}

/// Resident memory of a process, in bytes.
pub fn resident_size(pid: u32) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    Ok(kib(&status, "VmRSS:") << 10)
}

/// Process and host metrics for the health checks. Sizes are in bytes, and 0 means unknown.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProcessInfo {
    /// Open file descriptors.
    pub(crate) files: u64,
    /// Limit on open file descriptors. `None` means unlimited.
    pub(crate) files_max: Option<u64>,
    pub(crate) swapped: u64,
    pub(crate) locked: u64,
    pub(crate) host_cores: u64,
    /// Memory of the host, or the memory limit of the process's container if that is lower.
    pub(crate) host_memory: u64,
    /// Memory that other programs can get without swapping.
    pub(crate) host_available: u64,
    /// `net.core.somaxconn`.
    pub(crate) backlog_max: u64,
}

impl ProcessInfo {
    /// Returns `None` unless the process is larderd or memcached. The name is checked because a daemon in a container
    /// reports a PID from its own namespace, which can belong to an unrelated process here.
    pub(crate) fn of_daemon(pid: u64) -> Option<Self> {
        let read = |name: &str| fs::read_to_string(format!("/proc/{name}")).ok();
        let name = read(&format!("{pid}/comm"))?;
        if !["larderd", "memcached"].contains(&name.trim()) {
            return None;
        }
        let status = read(&format!("{pid}/status"))?;
        let files = fs::read_dir(format!("/proc/{pid}/fd"));
        let memory = read("meminfo").unwrap_or_default();
        Some(Self {
            files: files.map_or(0, |files| files.count() as u64),
            files_max: parse_files_max(&read(&format!("{pid}/limits"))?),
            swapped: kib(&status, "VmSwap:") << 10,
            locked: kib(&status, "VmLck:") << 10,
            host_cores: std::thread::available_parallelism().map_or(1, usize::from) as u64,
            host_memory: usable_memory(&pid.to_string()).size,
            host_available: kib(&memory, "MemAvailable:") << 10,
            backlog_max: read("sys/net/core/somaxconn")
                .and_then(|text| text.trim().parse().ok())
                .unwrap_or(0),
        })
    }
}

fn parse_files_max(limits: &str) -> Option<u64> {
    let mut lines = limits.lines();
    let line = lines.find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_brackets_does_not_shift_the_fields() {
        let stat = "7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 250 50 0 0 20";
        let time = parse_cpu_time(stat, 100.0).expect("two fields");
        assert_eq!((time.user_s, time.system_s), (2.5, 0.5));
        assert!((time.total_s() - 3.0).abs() < 1e-9);
        assert_eq!(parse_cpu_time("7 (a) S 1", 100.0), None);
    }

    #[test]
    fn this_process_has_memory_and_time() {
        let pid = std::process::id();
        assert!(resident_size(pid).expect("our own") > 0);
        assert!(CpuTime::of(pid).expect("our own").total_s() >= 0.0);
        assert!(CpuTime::of(0).is_err());
    }

    #[test]
    fn limits_and_sizes_are_read_as_the_system_writes_them() {
        let limits = "Limit                     Soft Limit           Hard Limit           Units\n\
                      Max open files            1024                 524288               files\n";
        assert_eq!(parse_files_max(limits), Some(1024));
        assert_eq!(
            parse_files_max("Max open files            unlimited unlimited files"),
            None
        );
        assert_eq!(kib("VmRSS:\t 7 kB\nVmSwap:\t      12 kB\n", "VmSwap:"), 12);
        assert_eq!(kib("", "VmSwap:"), 0);
    }
}
