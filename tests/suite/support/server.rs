//! Starts larderd or memcached for one test, and stops it at the end.
//!
//! A start returns when larderd has reported readiness as it does to systemd, so the wait changes no counter. A test
//! opts out with [`Server::start_unready`], or by passing its own `NOTIFY_SOCKET`.
//!
//! `LARDER_DAEMON=FILE` selects another larderd than the one of this build, `LARDER_ORACLE=FILE` another memcached
//! than the one in `PATH`.

use std::cell::RefCell;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use rustix::net::{Shutdown, shutdown};
use rustix::process::{Pid, Signal, kill_process};

use super::process::{Running, is_root, test_timeout, wait_until};
use super::supervisor::send_files;
use super::third_party::in_path;
use super::{Authority, Client, Supervisor};

/// A state file for the node list, in the folder of the server.
pub(crate) const NODE_STATE: &str = "--cluster-state=FOLDER/node-list";

/// What the start of a server waits for.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Until {
    Spawned,
    /// The listeners are bound. The daemon may not have read its files yet.
    Listening,
    Ready,
}

pub(crate) struct Server {
    child: Running,
    folder: tempfile::TempDir,
    pub(super) address: SocketAddr,
    /// Outlives the daemon, which would log a warning for each notification that nobody receives.
    supervisor: Option<Supervisor>,
}

impl Server {
    /// Starts larderd on a free port of 127.0.0.1 with additional flags.
    #[track_caller]
    pub(crate) fn start(flags: &[&str]) -> Self {
        Self::launch(flags, &[], true)
    }

    /// [`Self::start`] with a state file, which `larder cluster join` requires.
    #[track_caller]
    pub(crate) fn start_node(flags: &[&str]) -> Self {
        Self::start(&[&[NODE_STATE], flags].concat())
    }

    /// [`Self::start`] with environment variables.
    #[track_caller]
    pub(crate) fn start_with(flags: &[&str], environment: &[(&str, &str)]) -> Self {
        Self::launch(flags, environment, true)
    }

    /// [`Self::start`] with a second port that requires TLS. Returns its address too.
    #[track_caller]
    pub(crate) fn start_with_tls_port(authority: &Authority, flags: &[&str]) -> (Self, SocketAddr) {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let listen = format!("-lnotls:127.0.0.1,{address}");
        let tls = [&listen, "-p-1", "-Z", "-o", &authority.words()];
        (Self::start_bare(&[&tls, flags].concat()), address)
    }

    /// [`Self::start`] without `-l` and `-p`. `FOLDER` in the flags is replaced by the folder of this server.
    #[track_caller]
    pub(crate) fn start_bare(flags: &[&str]) -> Self {
        Self::launch(flags, &[], false)
    }

    /// [`Self::start_bare`] with environment variables.
    #[track_caller]
    pub(crate) fn start_bare_with(flags: &[&str], environment: &[(&str, &str)]) -> Self {
        Self::launch(flags, environment, false)
    }

    /// [`Self::start_bare`] in a network namespace. Needs root.
    #[track_caller]
    pub(crate) fn start_inside(namespace: &str, flags: &[&str]) -> Self {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", namespace]).arg(larderd());
        Self::start_through(command, flags, &[])
    }

    /// [`Self::start_bare_with`] with a command that ends by executing larderd.
    #[track_caller]
    pub(crate) fn start_through(
        command: Command,
        flags: &[&str],
        environment: &[(&str, &str)],
    ) -> Self {
        Self::spawn(prepare(command), flags, environment, false, Until::Ready)
    }

    /// [`Self::start_bare`] for a node that may wait for its peers or its node list. Returns when its port is open.
    #[track_caller]
    pub(crate) fn start_unready(flags: &[&str]) -> Self {
        Self::start_unready_with(flags, &[])
    }

    /// [`Self::start_unready`] with environment variables.
    #[track_caller]
    pub(crate) fn start_unready_with(flags: &[&str], environment: &[(&str, &str)]) -> Self {
        Self::start_unready_through(Command::new(larderd()), flags, environment)
    }

    /// [`Self::start_unready_with`] with a command that ends by executing the server.
    #[track_caller]
    pub(crate) fn start_unready_through(
        command: Command,
        flags: &[&str],
        environment: &[(&str, &str)],
    ) -> Self {
        Self::spawn(
            prepare(command),
            flags,
            environment,
            false,
            Until::Listening,
        )
    }

    /// [`Self::start_unready_through`], but returns at once, and so does not know the port.
    #[track_caller]
    pub(crate) fn spawn_through(command: Command, flags: &[&str]) -> Self {
        Self::spawn(prepare(command), flags, &[], false, Until::Spawned)
    }

    /// [`Self::start_bare_with`] with inherited files and sockets, as from systemd.
    #[track_caller]
    pub(crate) fn start_given(
        files: Vec<OwnedFd>,
        flags: &[&str],
        environment: &[(&str, &str)],
    ) -> Self {
        Self::spawn(Self::given(&files), flags, environment, false, Until::Ready)
    }

    /// [`Self::start_given`] without waiting, for a start that may fail.
    pub(super) fn spawn_given(
        files: &[OwnedFd],
        flags: &[&str],
        environment: &[(&str, &str)],
    ) -> Self {
        Self::spawn(
            Self::given(files),
            flags,
            environment,
            false,
            Until::Spawned,
        )
    }

    fn given(files: &[OwnedFd]) -> Command {
        // Python receives the descriptors, moves them to 3 and up, and executes larderd. So larderd
        // inherits only these.
        const SCRIPT: &str = "import array, fcntl, os, socket, sys
# socket.recv_fds would need Python 3.9.
messages = socket.socket(socket.AF_UNIX, fileno=0).recvmsg(1, socket.CMSG_SPACE(250 * 4), socket.MSG_CMSG_CLOEXEC)[1]
received = array.array('i', b''.join(data for _, _, data in messages))
# To high numbers first, because the targets may be in use.
files = [fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, 300) for file in received]
for place, file in enumerate(files, 3):
    os.dup2(file, place)
os.dup2(os.open('/dev/null', os.O_RDWR | os.O_CLOEXEC), 0)
os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS=str(len(files)))
os.execv(sys.argv[1], sys.argv[1:])
";
        let mut command = Command::new("python3");
        command.args(["-I", "-S", "-c", SCRIPT]).arg(larderd());
        let mut command = prepare(command);
        let (ours, theirs) = UnixStream::pair().expect("a pair of sockets");
        send_files(&ours, files).expect("files to be sent");
        command.stdin(OwnedFd::from(theirs));
        command
    }

    /// [`Self::start`] after a shell script, such as `ulimit -n 100`.
    #[track_caller]
    pub(crate) fn start_after(script: &str, flags: &[&str]) -> Self {
        let script = format!("{script}; exec \"$@\"");
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &script, "sh"]).arg(larderd());
        Self::spawn(prepare(command), flags, &[], true, Until::Ready)
    }

    /// [`Self::start`] for memcached, which does not report readiness.
    #[track_caller]
    pub(crate) fn memcached(flags: &[&str]) -> Self {
        Self::spawn(command(&oracle()), flags, &[], true, Until::Listening)
    }

    #[track_caller]
    fn launch(flags: &[&str], environment: &[(&str, &str)], on_tcp: bool) -> Self {
        Self::spawn(
            command(&larderd()),
            flags,
            environment,
            on_tcp,
            Until::Ready,
        )
    }

    #[track_caller]
    fn spawn(
        mut command: Command,
        flags: &[&str],
        environment: &[(&str, &str)],
        on_tcp: bool,
        until: Until,
    ) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let report = folder.path().join("ports");
        command.envs(environment.iter().copied());
        let is_supervised = environment.iter().any(|(name, _)| *name == "NOTIFY_SOCKET");
        let supervisor = (until == Until::Ready && !is_supervised).then(Supervisor::new);
        if let Some(supervisor) = &supervisor {
            command.env("NOTIFY_SOCKET", supervisor.address());
        }
        // Files with relative names are in the folder, too.
        command.current_dir(folder.path());
        command.env("MEMCACHED_PORT_FILENAME", &report);
        if on_tcp {
            command.args(["-l", "127.0.0.1", "-p", "-1", "-U", "0"]);
        }
        let here = folder.path().to_string_lossy();
        command.args(flags.iter().map(|flag| flag.replace("FOLDER", &here)));
        let log = std::fs::File::create(folder.path().join("log")).expect("a log file");
        let child = Running::start(command.stderr(log));
        let mut server = Self {
            child,
            folder,
            address: (Ipv4Addr::LOCALHOST, 0).into(),
            supervisor,
        };
        if until == Until::Spawned {
            return server;
        }
        let has_started = wait_until(|| {
            let is_ready = server.supervisor.as_ref().map(Supervisor::take_readiness);
            // The file may exist before it has the ports.
            let port = first_port(&report).unwrap_or(0);
            server.address.set_port(port);
            let is_listening = port != 0 || (!on_tcp && server.socket().exists());
            is_ready.unwrap_or(is_listening) || server.exited().is_some()
        });
        let running = has_started && server.exited().is_none();
        assert!(running, "{command:?}: {}", server.log());
        server
    }

    #[track_caller]
    pub(crate) fn connect(&self) -> Client {
        Client::tcp(self.address())
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Temporary folder, removed with this server.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Unix socket of a server started with `-s FOLDER/socket`, or with `-l FOLDER/socket` beside its port.
    pub(crate) fn socket(&self) -> PathBuf {
        self.folder.path().join("socket")
    }

    /// The port file, with lines such as `TCP INET: 11211`.
    pub(crate) fn ports(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("ports")).unwrap_or_default()
    }

    /// The version that the server reports to clients.
    pub(crate) fn version(&self) -> Version {
        let reply = self.connect().command("version");
        parse_version(reply.strip_prefix("VERSION ").expect("a version"))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Standard error so far.
    pub(crate) fn log(&self) -> String {
        let bytes = std::fs::read(self.folder.path().join("log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    #[track_caller]
    pub(crate) fn await_log(&self, words: &str) {
        let is_logged = wait_until(|| self.log().contains(words));
        assert!(is_logged, "{words}: {}", self.log());
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child.signal(signal);
    }

    /// Stops all threads, until `Signal::CONT`.
    #[track_caller]
    pub(crate) fn pause(&self) {
        self.signal(Signal::STOP);
        let threads = format!("/proc/{}/task", self.child.id());
        let is_stopped = |thread: std::io::Result<std::fs::DirEntry>| {
            let status = thread.expect("a thread").path().join("status");
            let status = std::fs::read_to_string(status).expect("its status");
            status.contains("State:\tT")
        };
        let are_stopped = || {
            let mut threads = std::fs::read_dir(&threads).expect("threads");
            threads.all(is_stopped)
        };
        assert!(wait_until(are_stopped));
    }

    pub(crate) fn exited(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child")
    }

    #[track_caller]
    pub(crate) fn await_exit(&mut self) -> ExitStatus {
        let mut status = None;
        let ended = wait_until(|| {
            status = self.exited();
            status.is_some()
        });
        assert!(ended, "still running: {}", self.log());
        status.expect("an exit status")
    }

    /// Sends a signal, unless the process has exited, and waits for the exit.
    #[track_caller]
    pub(crate) fn end_by(&mut self, signal: Signal) -> ExitStatus {
        if self.exited().is_none() {
            self.signal(signal);
        }
        self.await_exit()
    }

    /// Sends SIGTERM, and expects a clean exit. Returns the log.
    #[track_caller]
    pub(crate) fn shut_down(mut self) -> String {
        assert!(self.end_by(Signal::TERM).success(), "{}", self.log());
        self.log()
    }
}

/// Result of a larderd process that has ended.
pub(crate) struct Exited {
    /// `None` after a signal.
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Runs larderd to its end, for flags that do not start a server.
#[track_caller]
pub(crate) fn run(flags: &[&str], environment: &[(&str, &str)]) -> Exited {
    let mut command = Command::new(larderd());
    remove_test_variables(&mut command);
    command.args(flags).envs(environment.iter().copied());
    command.stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("larderd to start");
    let mut stdout = child.stdout.take().expect("a pipe");
    let mut stderr = child.stderr.take().expect("a pipe");
    let reader = std::thread::spawn(move || {
        let mut text = String::new();
        stderr.read_to_string(&mut text).map(|_| text)
    });
    let watchdog = {
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        let (done, finished) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            if finished.recv_timeout(test_timeout()).is_err() {
                let _gone = kill_process(pid.expect("a process"), Signal::KILL);
            }
        });
        (done, thread)
    };
    let started = Instant::now();
    let mut text = String::new();
    stdout.read_to_string(&mut text).expect("text");
    let status = child.wait().expect("a child");
    let _ = watchdog.0.send(());
    watchdog.1.join().expect("the watchdog");
    assert!(started.elapsed() < test_timeout(), "{flags:?} did not end");
    Exited {
        code: status.code(),
        stdout: text,
        stderr: reader.join().expect("a reader").expect("text"),
    }
}

/// A port that is free on 127.0.0.1 to 127.0.0.3.
///
/// Below the ephemeral port range, so no other test gets it before the server starts.
pub(crate) fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Test runs in parallel start at different ports.
    let first = std::process::id().wrapping_mul(97);
    for _ in 0..10_000 {
        let offset = first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % 10_000;
        let port = 20_000 + u16::try_from(offset).expect("less than 10,000");
        let bind = |host| TcpListener::bind((Ipv4Addr::new(127, 0, 0, host), port));
        // Closing is not enough, because a program that another test is just starting has a copy of the socket.
        let release = |listener| shutdown(listener, Shutdown::Both).is_ok();
        if (1..=3).all(|host| bind(host).is_ok_and(release)) {
            return port;
        }
    }
    panic!("no port is free");
}

thread_local! {
    static PROGRAM: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

/// Major, minor and patch number. As text, 0.10.0 would sort before 0.9.0.
pub(crate) type Version = (u32, u32, u32);

/// Ignores what follows the third number.
#[track_caller]
pub(crate) fn parse_version(text: &str) -> Version {
    let mut numbers = text.split(|letter: char| !letter.is_ascii_digit());
    let mut next = || {
        numbers
            .next()
            .and_then(|number| number.parse().ok())
            .expect("three numbers")
    };
    (next(), next(), next())
}

/// Selects another larderd for all servers that this test starts from now on.
pub(crate) fn use_program(program: Option<PathBuf>) {
    PROGRAM.set(program);
}

pub(crate) fn larderd() -> PathBuf {
    PROGRAM
        .with_borrow(Clone::clone)
        .or_else(|| std::env::var_os("LARDER_DAEMON").map(PathBuf::from))
        .unwrap_or_else(|| env!("CARGO_BIN_EXE_larderd").into())
}

#[track_caller]
pub(crate) fn oracle() -> PathBuf {
    std::env::var_os("LARDER_ORACLE").map_or_else(|| in_path("memcached"), PathBuf::from)
}

fn command(program: &Path) -> Command {
    prepare(Command::new(program))
}

/// Variables of the tests are no settings of larderd.
pub(crate) fn remove_test_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("LARDER_") {
            command.env_remove(name);
        }
    }
}

fn prepare(mut command: Command) -> Command {
    command.stdin(Stdio::null()).stdout(Stdio::null());
    remove_test_variables(&mut command);
    command.env("LARDER_DEBUG_COMMANDS", "1");
    if is_root() {
        command.args(["-u", "root"]);
    }
    command
}

fn first_port(report: &Path) -> Option<u16> {
    let text = std::fs::read_to_string(report).ok()?;
    let line = text.lines().find(|line| line.starts_with("TCP"))?;
    line.rsplit(' ').next()?.parse().ok()
}
