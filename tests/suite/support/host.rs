//! A machine for one larderd, whose address, files and flags outlive a restart.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};

use rustix::process::Signal;

use super::list_history::{ListHistory, Watch};
use super::proxy::{Network, Proxy};
use super::server::free_port;
use super::{Client, Server, path_text, replace_file};

/// Keeps the node list across restarts, which `larder cluster join` requires.
pub(crate) const STATE: &str = "--cluster-state=FILES.state";

/// Dereferences to its latest [`Server`], whose log and address remain available after a stop.
///
/// Each start passes `-l` and `-p`, then [`Self::flags`], then its own flags. In all of them, `FILES.ending` stands for
/// [`Self::file`], and `ENTRY` for [`Self::entry`].
pub(crate) struct Host {
    // Fields are dropped in order, so the process exits before its files are removed.
    watch: Option<Watch>,
    server: Option<Server>,
    directory: tempfile::TempDir,
    /// The name in the node list. The server derives it from `ip`, unless it gets `--advertise`.
    pub(crate) name: String,
    pub(crate) ip: Ipv4Addr,
    /// The port in the node list.
    pub(crate) port: u16,
    /// A proxy on `port`, and the port of the server behind it.
    proxy: Option<(Proxy, u16)>,
    pub(crate) flags: Vec<String>,
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Whether clients use this host. A start sets it, and a stop clears it.
    pub(crate) is_up: bool,
    pub(super) history: Option<ListHistory>,
}

impl Host {
    /// A host with a free port on 127.0.0.1. Its server is not started.
    pub(crate) fn new(flags: &[&str]) -> Self {
        Self {
            watch: None,
            server: None,
            directory: tempfile::tempdir().expect("a directory"),
            name: Ipv4Addr::LOCALHOST.to_string(),
            ip: Ipv4Addr::LOCALHOST,
            port: free_port(),
            proxy: None,
            flags: flags.iter().map(ToString::to_string).collect(),
            environment: Vec::new(),
            is_up: false,
            history: None,
        }
    }

    /// Slows down those who use the node list. [`Server::connect`] and [`Server::address`] bypass the proxy.
    pub(crate) fn put_behind(&mut self, network: Network) {
        let port = free_port();
        self.proxy = Some((Proxy::start(self.port, port, network), port));
    }

    /// `NAME|IP|PORT`, as in a node list.
    pub(crate) fn entry(&self) -> String {
        format!("{}|{}|{}", self.name, self.ip, self.port)
    }

    pub(crate) fn file(&self, ending: &str) -> PathBuf {
        self.directory.path().join(format!("node.{ending}"))
    }

    /// Creates or atomically replaces [`Self::file`].
    pub(crate) fn write(&self, ending: &str, contents: impl AsRef<[u8]>) {
        replace_file(self.file(ending), contents);
    }

    pub(crate) fn add_flags(&mut self, flags: &[&str]) {
        self.flags.extend(flags.iter().map(ToString::to_string));
    }

    #[track_caller]
    pub(crate) fn remove_flag(&mut self, flag: &str) {
        let index = self.flags.iter().position(|it| it == flag);
        self.flags.remove(index.expect("a flag of this host"));
    }

    /// Starts the server, and waits until it is ready. Kills a previous one that still runs.
    #[track_caller]
    pub(crate) fn start(&mut self, flags: &[&str]) {
        self.start_by(flags, Server::start_bare_with);
    }

    /// [`Self::start`] for a node that may wait for its peers or its node list. Returns when its port is open.
    #[track_caller]
    pub(crate) fn start_unready(&mut self, flags: &[&str]) {
        self.start_by(flags, Server::start_unready_with);
    }

    /// [`Self::start`] with a function that takes all flags and the environment.
    #[track_caller]
    pub(crate) fn start_by(
        &mut self,
        flags: &[&str],
        start: impl FnOnce(&[&str], &[(&str, &str)]) -> Server,
    ) {
        (self.watch, self.server) = (None, None);
        let port = self.proxy.as_ref().map_or(self.port, |(_, port)| *port);
        let (entry, files) = (self.entry(), self.file(""));
        let expand = |flag: &str| {
            flag.replace("ENTRY", &entry)
                .replace("FILES.", path_text(&files))
        };
        let mut all = vec![format!("-l{}", self.ip), format!("-p{port}")];
        all.extend(self.flags.iter().map(|flag| expand(flag)));
        all.extend(flags.iter().map(|flag| expand(flag)));
        let all: Vec<_> = all.iter().map(String::as_str).collect();
        let environment = self.environment.iter();
        let environment: Vec<_> = environment.map(|(name, value)| (*name, &**value)).collect();

        let address = SocketAddr::from((self.ip, port));
        self.server.insert(start(&all, &environment)).address = address;
        self.watch = (self.history.as_ref()).map(|history| history.watch(self.id(), address));
        self.is_up = true;
    }

    /// Sends a signal, and waits for the exit, which must be clean unless the signal is `KILL`.
    #[track_caller]
    pub(crate) fn stop(&mut self, signal: Signal) {
        let status = self.end_by(signal);
        let is_expected = status.success() || signal == Signal::KILL;
        assert!(is_expected, "{status}: {}", self.log());
        (self.watch, self.is_up) = (None, false);
    }

    /// A clean shutdown, followed by [`Self::start_unready`].
    #[track_caller]
    pub(crate) fn restart(&mut self, flags: &[&str]) {
        self.stop(Signal::TERM);
        self.start_unready(flags);
    }

    /// The version and the nodes that the server serves.
    #[track_caller]
    pub(crate) fn list(&self) -> (u32, String) {
        self.try_list().expect("a list")
    }

    pub(super) fn try_list(&self) -> Option<(u32, String)> {
        let mut client = Client::try_tcp(self.address()).ok()?;
        match &self.history {
            Some(history) => history.read(&self.id(), &mut client),
            None => client.node_list(),
        }
    }

    /// What identifies a node in a list, also when its address changes.
    fn id(&self) -> String {
        format!("{}:{}", self.name, self.port)
    }

    /// `None` before the first start.
    pub(super) const fn server(&self) -> Option<&Server> {
        self.server.as_ref()
    }
}

impl Deref for Host {
    type Target = Server;

    #[track_caller]
    fn deref(&self) -> &Server {
        self.server.as_ref().expect("a host that was started")
    }
}

impl DerefMut for Host {
    #[track_caller]
    fn deref_mut(&mut self) -> &mut Server {
        self.server.as_mut().expect("a host that was started")
    }
}

/// An unused address in 127.0.0.0/8. The middle bytes depend on the process ID, so that test runs in
/// parallel do not conflict.
pub(crate) fn fresh_address() -> Ipv4Addr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let last = NEXT.fetch_add(1, Ordering::Relaxed);
    assert_ne!(last, 255, "no more loopback addresses");
    let pid = std::process::id();
    let part = |number: u32| u8::try_from(number).expect("a byte");
    Ipv4Addr::new(127, part(16 + pid % 200), part(pid / 200 % 250), last)
}
