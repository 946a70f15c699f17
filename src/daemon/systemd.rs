//! systemd: status and watchdog messages (`sd_notify`), socket activation, and the file descriptor store.
//!
//! Other service managers use the same protocol. Without a service manager, all functions do nothing. The file
//! descriptor store preserves the item memory, the listening sockets and idle connections across a restart.
//!
//! The sd-notify crate is not used, because it blocks indefinitely if the service manager does not read its messages.

use std::cell::Cell;
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixStream};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use listenfd::ListenFd;
use parking_lot::Mutex;
use rustix::net::{
    SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, sendmsg_addr,
};
use rustix::time::{ClockId, clock_gettime};
use socket2::Socket;

use crate::net::fd_store::{StoredSocket, is_stored_listener};
use crate::server::Watchdog;

/// Timeout for sending a message, in case the service manager is not reading its socket.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Time by which one message extends the start and stop timeouts.
const EXTENSION: Duration = Duration::from_mins(1);

/// Interval between the messages that extend a timeout during a long step.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(1);

/// CPU time that counts as progress. A process that only waits uses far less within [`EXTENSION`].
const PROGRESS_CPU_TIME: Duration = Duration::from_millis(50);

/// Number of thread liveness checks per watchdog period. There are several, so that a single failed check does not
/// trigger the watchdog.
const CHECKS_PER_PERIOD: u32 = 4;

/// Maximum number of inherited file descriptors.
const FD_COUNT_MAX: usize = 256;

/// First inherited file descriptor. Fixed by the protocol.
const FIRST_FD: usize = 3;

/// Name of the memory file in the file descriptor store.
pub(super) const MEMORY_NAME: &str = "larder-memory";

#[derive(Default)]
pub(super) struct InheritedFds {
    /// Sockets bound by the service manager (socket activation).
    pub(super) sockets: Vec<StoredSocket>,
    /// Listeners and connections of the previous process.
    pub(super) fd_store: Vec<StoredSocket>,
    /// Items of the previous process (`--keep-memory`).
    pub(super) memory: Option<File>,
}

pub(super) type Environment = [(String, String)];

fn variable<'a>(environment: &'a Environment, name: &str) -> Option<&'a str> {
    let found = environment.iter().find(|(key, _)| key == name);
    found.map(|(_, value)| value.as_str())
}

fn is_own_pid(text: &str) -> bool {
    text.parse() == Ok(std::process::id())
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).expect("CPU time is not negative")
}

/// Connection to the service manager, if there is one.
pub(super) struct SdNotify {
    /// Unconnected, so that a restart of the service manager needs no reconnect.
    socket: Option<(UnixDatagram, SocketAddr)>,
    /// Maximum time between two watchdog messages.
    pub(super) watchdog: Option<Duration>,
    /// The status text that was sent with READY. `None` during startup, when a reload must not report READY.
    serving: Mutex<Option<String>>,
}

impl SdNotify {
    pub(super) fn new(environment: &Environment) -> Self {
        let address = variable(environment, "NOTIFY_SOCKET").filter(|name| !name.is_empty());
        let socket = address.and_then(|name| match connect(name) {
            Ok(socket) => Some(socket),
            Err(error) => {
                log::warn!("cannot use the notify socket of the service manager  NOTIFY_SOCKET={name} error={error}");
                None
            }
        });
        let watchdog = match socket {
            Some(_) => watchdog_period(environment),
            None => None,
        };
        Self {
            socket,
            watchdog,
            serving: Mutex::new(None),
        }
    }

    pub(super) fn ready(&self, status: &str) {
        // Hold the lock while sending, so that a concurrent reload is not reported before READY.
        let mut serving = self.serving.lock();
        self.send(&format!("READY=1\nSTATUS={status}\n"));
        *serving = Some(status.to_owned());
    }

    /// Runs `reload`, and notifies the service manager when it starts and when it has finished.
    pub(super) fn during_reload(&self, reload: impl FnOnce()) {
        let status = self.serving.lock().clone();
        if status.is_some() {
            self.reloading();
        }
        reload();
        if let Some(status) = status {
            self.ready(&status);
        }
    }

    /// Reports the start of a reload. [`Self::ready`] reports its completion.
    fn reloading(&self) {
        let now = clock_gettime(ClockId::Monotonic);
        // systemd uses this timestamp to match the notification to its reload request.
        let now_us = i128::from(now.tv_sec) * 1_000_000 + i128::from(now.tv_nsec) / 1000;
        self.send(&format!(
            "RELOADING=1\nMONOTONIC_USEC={now_us}\nSTATUS=Reloading\n"
        ));
    }

    /// Extends the startup or shutdown timeout by [`EXTENSION`]. Must be called again before that time has elapsed.
    pub(super) fn extend_timeout(&self, status: &str) {
        let more_us = EXTENSION.as_micros();
        self.send(&format!("EXTEND_TIMEOUT_USEC={more_us}\nSTATUS={status}\n"));
    }

    /// Returns a progress callback that calls [`Self::extend_timeout`] at most once a second.
    pub(super) fn timeout_extender(&self, status: impl Fn() -> String) -> impl Fn() {
        let due = Cell::new(Instant::now());
        move || {
            let now = Instant::now();
            if now >= due.get() {
                due.set(now + EXTENSION_INTERVAL);
                self.extend_timeout(&status());
            }
        }
    }

    /// Runs `work`, which cannot report its progress, and extends the timeout for as long as the process uses CPU time.
    /// A process that hangs on a failed disk therefore still times out.
    pub(super) fn extend_timeout_during<T>(&self, work: impl FnOnce() -> T) -> T {
        if !self.is_available() {
            return work();
        }
        std::thread::scope(|scope| {
            let (_working, done) = crossbeam_channel::bounded::<()>(0);
            let extend = move || {
                let mut reported = cpu_time();
                while done.recv_timeout(EXTENSION_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if cpu_time() >= reported + PROGRESS_CPU_TIME {
                        reported = cpu_time();
                        // Omit the status, because `work` may have set its own.
                        self.send(&format!("EXTEND_TIMEOUT_USEC={}\n", EXTENSION.as_micros()));
                    }
                }
            };
            // If the thread cannot be spawned, the unit's own timeout applies.
            drop(std::thread::Builder::new().spawn_scoped(scope, extend));
            work()
        })
    }

    pub(super) fn stopping(&self) {
        self.send("STOPPING=1\nSTATUS=Stopping\n");
    }

    /// Notifies the watchdog while no thread is stuck, until the sender of `stop` is dropped.
    pub(super) fn watch(&self, watchdog: &mut Watchdog, period: Duration, stop: &Receiver<()>) {
        let mut was_healthy = true;
        let pause = period / CHECKS_PER_PERIOD;
        watchdog.ping_threads(pause, Instant::now());
        while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            let stuck = watchdog.ping_threads(pause, Instant::now()).join(",");
            if stuck.is_empty() {
                if !was_healthy {
                    log::warn!("all threads respond again");
                    let status = self.serving.lock().clone().unwrap_or_default();
                    self.send(&format!("STATUS={status}\n"));
                }
                self.send("WATCHDOG=1\n");
            } else if was_healthy {
                log::warn!("threads are stuck, watchdog not notified  threads={stuck}");
                self.send(&format!("STATUS=Stuck threads: {stuck}\n"));
            }
            was_healthy = stuck.is_empty();
        }
    }

    /// Adds a file descriptor to the service manager's store under this name.
    pub(super) fn fdstore_add(&self, name: &str, what: BorrowedFd<'_>) {
        // FDPOLL=0: keep it even if the socket reports an error.
        let message = format!("FDSTORE=1\nFDNAME={name}\nFDPOLL=0\n");
        if let Some((socket, address)) = &self.socket
            && let Err(error) = send_with(socket, address, &message, what)
        {
            log::warn!("the service manager does not store {name}  error={error}");
        }
    }

    /// Removes stored file descriptors, and waits until they are closed, so that their addresses are free.
    pub(super) fn fdstore_remove(&self, names: &[String]) {
        for name in names {
            self.send(&format!("FDSTOREREMOVE=1\nFDNAME={name}\n"));
        }
        if !names.is_empty() {
            self.await_processing();
        }
    }

    /// Waits until the service manager has processed all messages so far.
    pub(super) fn await_processing(&self) {
        if let Some((socket, address)) = &self.socket
            && let Err(error) = barrier(socket, address)
        {
            log::warn!("the service manager does not respond  error={error}");
        }
    }

    pub(super) fn is_available(&self) -> bool {
        self.socket.is_some()
    }

    fn send(&self, message: &str) {
        if let Some((socket, address)) = &self.socket
            && let Err(error) = socket.send_to_addr(message.as_bytes(), address)
        {
            log::warn!("cannot notify the service manager  error={error}");
        }
    }
}

/// Waits until the service manager has processed all earlier messages, which it signals by closing the socket that is
/// sent with the barrier.
fn barrier(socket: &UnixDatagram, address: &SocketAddr) -> io::Result<()> {
    let (mut ours, its) = UnixStream::pair()?;
    ours.set_read_timeout(Some(SEND_TIMEOUT))?;
    send_with(socket, address, "BARRIER=1", its.as_fd())?;
    drop(its);
    ours.read(&mut [0]).map(drop)
}

fn send_with(
    socket: &UnixDatagram,
    address: &SocketAddr,
    message: &str,
    what: BorrowedFd<'_>,
) -> io::Result<()> {
    let address = match (address.as_pathname(), address.as_abstract_name()) {
        (Some(path), _) => SocketAddrUnix::new(path)?,
        (None, Some(name)) => SocketAddrUnix::new_abstract_name(name)?,
        (None, None) => return Err(io::ErrorKind::AddrNotAvailable.into()),
    };
    let files = [what];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    let message = [IoSlice::new(message.as_bytes())];
    sendmsg_addr(socket, &address, &message, &mut control, SendFlags::empty())?;
    Ok(())
}

fn connect(name: &str) -> io::Result<(UnixDatagram, SocketAddr)> {
    let address = match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    Ok((socket, address))
}

/// Watchdog period, if it applies to this process.
fn watchdog_period(environment: &Environment) -> Option<Duration> {
    let is_for_us = variable(environment, "WATCHDOG_PID").is_none_or(is_own_pid);
    let period_us: u64 = variable(environment, "WATCHDOG_USEC")?.parse().ok()?;
    (is_for_us && period_us > 0).then(|| Duration::from_micros(period_us))
}

/// Names of the file descriptors that this process inherits.
fn inherited_names(environment: &Environment) -> Result<Vec<String>, String> {
    let Some(count) = variable(environment, "LISTEN_FDS") else {
        return Ok(Vec::new());
    };
    // The variables may have been inherited from a parent process, for which the descriptors were meant.
    if !variable(environment, "LISTEN_PID").is_some_and(is_own_pid) {
        return Ok(Vec::new());
    }
    let count = count.parse().ok().filter(|count| *count <= FD_COUNT_MAX);
    let Some(count) = count else {
        return Err(format!(
            "LISTEN_FDS: expected a number, at most {FD_COUNT_MAX}"
        ));
    };
    let names: Vec<&str> = variable(environment, "LISTEN_FDNAMES")
        .map(|names| names.split(':').collect())
        .unwrap_or_default();
    let name = |index: usize| match names.get(index) {
        Some(name) if names.len() == count && !name.is_empty() => (*name).to_owned(),
        _ => format!("number {}", index + FIRST_FD),
    };
    Ok((0..count).map(name).collect())
}

pub(super) fn has_sockets(environment: &Environment) -> bool {
    inherited_names(environment).is_ok_and(|names| !names.is_empty())
}

/// Returns whether this is the environment of a socket-activated service. `LISTEN_PID` is not checked, because package
/// scripts run `--check-config` with the environment of the running daemon.
pub(super) fn announces_activation(environment: &Environment) -> bool {
    let count = variable(environment, "LISTEN_FDS").unwrap_or("0");
    let mut names = variable(environment, "LISTEN_FDNAMES")
        .unwrap_or_default()
        .split(':');
    count != "0" && names.any(|name| name != MEMORY_NAME && !is_stored_listener(name))
}

/// Takes ownership of the inherited file descriptors. Must be called once, before any threads are started.
pub(super) fn take(environment: &Environment) -> Result<InheritedFds, String> {
    let names = inherited_names(environment)?;
    let mut inherited = InheritedFds::default();
    if names.is_empty() {
        return Ok(inherited);
    }
    let mut descriptors = ListenFd::from_env();
    for (index, name) in names.into_iter().enumerate() {
        if name == MEMORY_NAME {
            let number = descriptors.take_raw_fd(index).map_err(|e| e.to_string())?;
            inherited.memory = number.and_then(reopen);
            continue;
        }
        let Some(socket) = take_socket(&mut descriptors, index) else {
            return Err(format!(
                "socket {name} of the service manager: unsupported type, expected TCP, UDP or a Unix stream socket \
                 (ListenStream=, ListenDatagram=)"
            ));
        };
        let kind = if is_stored_listener(&name) {
            &mut inherited.fd_store
        } else {
            &mut inherited.sockets
        };
        kind.push(StoredSocket { name, socket });
    }
    Ok(inherited)
}

fn take_socket(descriptors: &mut ListenFd, index: usize) -> Option<Socket> {
    if let Ok(Some(socket)) = descriptors.take_tcp_listener(index) {
        Some(socket.into())
    } else if let Ok(Some(socket)) = descriptors.take_unix_listener(index) {
        Some(socket.into())
    } else {
        let socket = descriptors.take_udp_socket(index).ok()?;
        socket.map(Socket::from)
    }
}

/// Opens the file of a descriptor as an owned `File`. `None` if that fails: the cache then starts empty.
fn reopen(number: i32) -> Option<File> {
    let path = format!("/proc/self/fd/{number}");
    let opened = OpenOptions::new().read(true).write(true).open(path);
    opened
        .map_err(|error| {
            log::warn!("cannot use the memory that the service manager has stored  error={error}");
        })
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(variables: &[(&str, &str)]) -> Vec<(String, String)> {
        let own = std::process::id().to_string();
        variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.replace("OWN", &own)))
            .collect()
    }

    #[test]
    fn nothing_is_sent_without_a_service_manager() {
        for variables in [&[][..], &[("NOTIFY_SOCKET", "")], &[("WATCHDOG_USEC", "1")]] {
            let sd_notify = SdNotify::new(&environment(variables));
            assert!(sd_notify.socket.is_none() && sd_notify.watchdog.is_none());
            sd_notify.ready("");
        }
    }

    #[test]
    fn the_notify_socket_is_a_path_or_an_abstract_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let receiver = UnixDatagram::bind(&path).unwrap();
        SdNotify::new(&environment(&[("NOTIFY_SOCKET", path.to_str().unwrap())])).ready("fine");
        let mut buffer = [0; 200];
        let count = receiver.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..count], b"READY=1\nSTATUS=fine\n");

        let name = format!("larder-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let receiver = UnixDatagram::bind_addr(&address).unwrap();
        SdNotify::new(&environment(&[("NOTIFY_SOCKET", &format!("@{name}"))])).reloading();
        let count = receiver.recv(&mut buffer).unwrap();
        let text = String::from_utf8_lossy(&buffer[..count]);
        assert!(text.starts_with("RELOADING=1\nMONOTONIC_USEC="), "{text}");
    }

    #[test]
    fn long_work_extends_the_timeout_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let receiver = UnixDatagram::bind(&path).unwrap();
        receiver.set_nonblocking(true).unwrap();
        let sd_notify = SdNotify::new(&environment(&[("NOTIFY_SOCKET", path.to_str().unwrap())]));
        let began = Instant::now();
        sd_notify.extend_timeout_during(|| {
            for _ in 0..2 {
                let mut buffer = [0; 200];
                while receiver.recv(&mut buffer).is_err() {
                    assert!(began.elapsed() < EXTENSION);
                }
                assert!(buffer.starts_with(b"EXTEND_TIMEOUT_USEC=60000000\n"));
            }
        });
    }

    #[test]
    fn the_watchdog_applies_only_to_the_process_in_watchdog_pid() {
        for (pid, expected) in [
            (&[][..], Some(Duration::from_millis(5))),
            (&[("WATCHDOG_PID", "OWN")], Some(Duration::from_millis(5))),
            (&[("WATCHDOG_PID", "1")], None),
            (&[("WATCHDOG_PID", "x")], None),
        ] {
            let mut all = environment(&[("WATCHDOG_USEC", "5000")]);
            all.extend(environment(pid));
            assert_eq!(watchdog_period(&all), expected, "{pid:?}");
        }
        assert_eq!(
            watchdog_period(&environment(&[("WATCHDOG_USEC", "0")])),
            None
        );
        assert_eq!(
            watchdog_period(&environment(&[("WATCHDOG_USEC", "x")])),
            None
        );
    }

    #[test]
    fn sockets_are_inherited_by_the_process_in_listen_pid() {
        let announce = |variables: &[(&str, &str)]| inherited_names(&environment(variables));
        assert_eq!(announce(&[]), Ok(vec![]));
        assert_eq!(announce(&[("LISTEN_FDS", "1")]), Ok(vec![]));
        assert_eq!(
            announce(&[("LISTEN_FDS", "1"), ("LISTEN_PID", "1")]),
            Ok(vec![])
        );
        let two = [("LISTEN_FDS", "2"), ("LISTEN_PID", "OWN")];
        let unnamed = vec!["number 3".to_owned(), "number 4".to_owned()];
        assert_eq!(announce(&two), Ok(unnamed.clone()));
        for (names, expected) in [
            ("web:local", vec!["web".to_owned(), "local".to_owned()]),
            (":local", vec!["number 3".to_owned(), "local".to_owned()]),
            ("web", unnamed),
        ] {
            let all = [two[0], two[1], ("LISTEN_FDNAMES", names)];
            assert_eq!(announce(&all), Ok(expected), "{names}");
        }
        for count in ["x", "-1", "257"] {
            let names = announce(&[("LISTEN_FDS", count), ("LISTEN_PID", "OWN")]);
            assert!(names.is_err(), "{count}");
        }
    }
}
