//! Timeouts of tests, and memory, threads and descriptors of processes.

use std::ops::{Deref, DerefMut};
use std::process::{Child, Command};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use larder_base::util::host_memory::huge_page_size;
use rustix::process::{Pid, Signal, kill_process};

use super::tier::skip;

/// A process that ends with its test, also if the test fails.
pub(crate) struct Running {
    child: Child,
    last_signal: Signal,
}

impl Running {
    #[track_caller]
    pub(crate) fn start(command: &mut Command) -> Self {
        let child = command.spawn();
        Self {
            child: child.unwrap_or_else(|error| panic!("{command:?}: {error}")),
            last_signal: Signal::KILL,
        }
    }

    /// For a program that ends its own processes after SIGTERM.
    #[track_caller]
    pub(crate) fn start_parent(command: &mut Command) -> Self {
        let mut process = Self::start(command);
        process.last_signal = Signal::TERM;
        process
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        kill_process(pid.expect("a process"), signal).expect("a signal to be sent");
    }
}

impl Deref for Running {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for Running {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for Running {
    /// Repeats the signal, because HAProxy loses one that arrives during a reload.
    fn drop(&mut self) {
        let mut next_signal = Instant::now();
        wait_until(|| {
            let is_running = matches!(self.child.try_wait(), Ok(None));
            if is_running && Instant::now() >= next_signal {
                self.signal(self.last_signal);
                next_signal = Instant::now() + Duration::from_secs(1);
            }
            !is_running
        });
        let _ended_already = self.child.kill();
        let _status = self.child.wait();
    }
}

#[test]
fn a_parent_that_loses_a_signal_still_ends_by_itself() {
    let directory = tempfile::tempdir().expect("a directory");
    let script =
        "trap 'trap \"touch ended; exit\" TERM' TERM; touch ready; while :; do sleep 0.1; done";
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(directory.path());
    let parent = Running::start_parent(&mut shell);
    assert!(wait_until(|| directory.path().join("ready").exists()));
    drop(parent);
    assert!(directory.path().join("ended").exists());
}

/// Environment variable with the timeout of every wait, in seconds. Third-party clients use it too.
pub(crate) const TIMEOUT_VARIABLE: &str = "LARDER_TEST_TIMEOUT_S";

/// Timeout of every wait; the test fails after it. Long enough for a busy machine.
pub(crate) fn test_timeout() -> Duration {
    let given = std::env::var(TIMEOUT_VARIABLE).ok();
    let seconds = given.and_then(|text| text.parse().ok()).unwrap_or(120);
    Duration::from_secs(seconds)
}

/// The timeout as text, for command lines and environments.
pub(crate) fn test_timeout_s() -> String {
    test_timeout().as_secs().to_string()
}

/// Waits until `done`. Returns false after the timeout. It asks less often as the wait gets longer, because many
/// conditions start a process.
pub(crate) fn wait_until(mut done: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while start.elapsed() < test_timeout() {
        if done() {
            return true;
        }
        let pause = start.elapsed() / 10;
        std::thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(100)));
    }
    false
}

/// How long the threads of a process have waited for a CPU. Without the kernel's accounting, any time is possible.
pub(crate) fn run_queue_time(pid: u32) -> Duration {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("threads");
    let times = threads.filter_map(|thread| {
        let text = std::fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
        text.split(' ')
            .nth(1)?
            .parse()
            .ok()
            .map(Duration::from_nanos)
    });
    times
        .reduce(Duration::saturating_add)
        .unwrap_or(Duration::MAX)
}

/// Resident memory of a process, in bytes.
pub(crate) fn resident_size(pid: u32) -> u64 {
    field_kib(pid, "VmRSS:") * 1024
}

/// The highest [`resident_size`] so far.
pub(crate) fn peak_size(pid: u32) -> u64 {
    field_kib(pid, "VmHWM:") * 1024
}

/// What a bound on memory must allow on a host that uses huge pages unasked: one more byte of heap or stack can take a
/// whole one.
pub(crate) fn huge_page_allowance() -> u64 {
    let mode = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled");
    if mode.is_ok_and(|mode| mode.contains("[always]")) {
        huge_page_size()
    } else {
        0
    }
}

/// The part of [`resident_size`] that is not read from a file. The kernel drops and rereads the program's code at any
/// time, which can look like a growth of many MB.
pub(crate) fn data_size(pid: u32) -> u64 {
    (field_kib(pid, "RssAnon:") + field_kib(pid, "RssShmem:")) * 1024
}

/// By how much [`data_size`] exceeds an earlier one and the [`huge_page_allowance`].
pub(crate) fn resident_growth(pid: u32, before: u64) -> u64 {
    data_size(pid).saturating_sub(before + huge_page_allowance())
}

/// The [`data_size`] once it is stable. A server allocates in the background after its start.
pub(crate) fn settled_size(pid: u32) -> u64 {
    let mut size = data_size(pid);
    let start = Instant::now();
    while start.elapsed() < test_timeout() {
        std::thread::sleep(Duration::from_millis(300));
        let next = data_size(pid);
        if next == size {
            break;
        }
        size = next;
    }
    size
}

/// Private writable memory of a process, used or not, in bytes. `vm.overcommit_memory=2` charges all of it.
pub(crate) fn committed_size(pid: u32) -> u64 {
    field_kib(pid, "VmData:") * 1024
}

pub(crate) fn thread_count(pid: u32) -> u64 {
    field_kib(pid, "Threads:")
}

/// The number of entries in the kernel's table of descriptors.
pub(crate) fn descriptor_table_size(pid: u32) -> u64 {
    field_kib(pid, "FDSize:")
}

pub(crate) fn descriptor_count(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
}

/// Raises the limit of open descriptors to its maximum, and returns it.
pub(crate) fn descriptor_limit() -> u64 {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if setrlimit(Resource::Nofile, limit).is_err() {
        limit = getrlimit(Resource::Nofile);
    }
    limit.current.unwrap_or(u64::MAX)
}

/// Makes the tests that hold hundreds of descriptors take turns, because they share the limit of one process. Returns
/// `None`, and reports the test as skipped, if the limit is too low even so.
pub(crate) fn reserve_descriptors(count: u64) -> Option<MutexGuard<'static, ()>> {
    const FOR_OTHER_TESTS: u64 = 500;
    static RESERVATION: Mutex<()> = Mutex::new(());
    let needed = count + FOR_OTHER_TESTS;
    if descriptor_limit() < needed {
        skip(&format!("this process may not open {needed} descriptors"));
        return None;
    }
    Some(RESERVATION.lock().unwrap_or_else(PoisonError::into_inner))
}

/// As root, memcached and larderd need `-u`.
pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn field_kib(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let value = status.lines().find_map(|line| line.strip_prefix(name));
    let digits = value.and_then(|value| value.split_whitespace().next());
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

/// The part of [`resident_size`] without the program: its code, of which the kernel reads more at any time, and its
/// relocated tables, which count as anonymous and take almost 1 MiB in an unoptimized build.
pub(crate) fn anonymous_size(pid: u32) -> u64 {
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).expect("a process");
    let program = program.to_string_lossy();
    let mappings = std::fs::read_to_string(format!("/proc/{pid}/smaps")).expect("a process");
    let (mut is_program, mut kib) = (false, 0);
    for line in mappings.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("Anonymous:") if !is_program => {
                kib += words
                    .next()
                    .and_then(|it| it.parse::<u64>().ok())
                    .expect(line);
            }
            Some(word) if !word.ends_with(':') => is_program = line.ends_with(&*program),
            _ => {}
        }
    }
    kib * 1024
}
