//! The test network: six hosts in network namespaces, a switch that delays and drops packets, and a name server.
//!
//! ```text
//! application: test, HAProxy, name server --+            +-- primary (cache-1.example)
//!             second application: HAProxy --+-- switch --+-- standby (cache-2.example)
//!              third application: HAProxy --+            +-- spare, which can replace either
//! ```
//!
//! The hosts have no route to anything else, so they use the default ports and the names in HAProxy's configuration.

mod name_server;
mod namespace;
mod switch;

use std::ffi::OsStr;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

pub(crate) use self::name_server::Dns;
use self::name_server::NameServer;
pub(super) use self::namespace::Namespace;
use self::switch::{Filter, Switch};
use super::Role;

/// Replaces the resolver's files with those in the directory `$0`, and executes the arguments.
const WITH_OWN_RESOLVER: &str = r#"
for file in hosts nsswitch.conf resolv.conf; do
    [ ! -e "/etc/$file" ] || mount --no-mtab --bind "$0/$file" "/etc/$file"
done
exec "$@"
"#;

/// The cache hosts are named after their first use. `Pair::host` knows where a node runs after a replacement.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Host {
    Primary,
    Standby,
    Spare,
    Application,
    SecondApplication,
    ThirdApplication,
}

impl Host {
    const ALL: [Self; 6] = [
        Self::Primary,
        Self::Standby,
        Self::Spare,
        Self::Application,
        Self::SecondApplication,
        Self::ThirdApplication,
    ];
    pub(super) const CACHES: [Self; 3] = [Self::Primary, Self::Standby, Self::Spare];
    pub(super) const APPLICATIONS: [Self; 3] = [
        Self::Application,
        Self::SecondApplication,
        Self::ThirdApplication,
    ];

    pub(crate) const fn address(self) -> Ipv4Addr {
        match self {
            Self::Primary => Ipv4Addr::new(10, 79, 0, 1),
            Self::Standby => Ipv4Addr::new(10, 79, 0, 2),
            Self::Spare => Ipv4Addr::new(10, 79, 0, 3),
            Self::Application => Ipv4Addr::new(10, 79, 0, 10),
            Self::SecondApplication => Ipv4Addr::new(10, 79, 0, 11),
            Self::ThirdApplication => Ipv4Addr::new(10, 79, 0, 12),
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Primary => "cache-1.example",
            Self::Standby => "cache-2.example",
            Self::Spare => "spare.example",
            Self::Application => "shop.example",
            Self::SecondApplication => "shop-2.example",
            Self::ThirdApplication => "shop-3.example",
        }
    }

    /// The interface of the switch that leads to this host.
    fn switch_port(self) -> String {
        format!("port{}", self as usize)
    }
}

impl From<Role> for Host {
    fn from(role: Role) -> Self {
        match role {
            Role::Primary => Self::Primary,
            Role::Standby => Self::Standby,
        }
    }
}

pub(crate) struct Network {
    switch: Switch,
    name_server: NameServer,
    hosts: Vec<Namespace>,
    /// Has a subdirectory with the resolver's files for each host.
    directory: tempfile::TempDir,
    /// The namespace that the thread of the test came from.
    original: Namespace,
}

impl Network {
    /// Creates the hosts, and moves this thread to the application's host until the network is dropped. Threads and
    /// processes that it starts run there too. Fails if this process may not create namespaces.
    #[track_caller]
    pub(crate) fn enter() -> Result<Self, String> {
        let hosts = Host::ALL.iter().map(|_| Namespace::create());
        let hosts = hosts.collect::<Result<Vec<_>, _>>()?;
        let switch = Switch::start(Namespace::create()?, &hosts)?;
        let directory = tempfile::tempdir().expect("a directory");
        for host in Host::ALL {
            let files = directory.path().join(host.name());
            std::fs::create_dir(&files).expect("a directory");
            for (file, text) in resolver_files(host) {
                std::fs::write(files.join(file), text).expect("a file");
            }
        }
        let original = Namespace::of_this_thread();
        hosts[Host::Application as usize].enter();
        Ok(Self {
            switch,
            name_server: NameServer::start(),
            hosts,
            directory,
            original,
        })
    }

    /// A command that runs a program on a host. The program keeps the process ID of the command.
    pub(crate) fn command(&self, host: Host, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.hosts[host as usize].command("unshare");
        command.args(["--mount", "sh", "-ec", WITH_OWN_RESOLVER]);
        command.arg(self.directory.path().join(host.name()));
        command.arg(program);
        command
    }

    pub(super) fn namespace(&self, host: Host) -> Namespace {
        self.hosts[host as usize].clone()
    }

    /// Points a name at a host. The host that had the name keeps it in its own `/etc/hosts`.
    pub(super) fn move_name(&self, name: &'static str, host: Host) {
        let file = self.directory.path().join(host.name()).join("hosts");
        std::fs::write(file, hosts_file(host, name)).expect("a file");
        self.name_server.point(name, host);
    }

    /// Limits the bandwidth between the cache hosts, and adds latency.
    pub(super) fn set_slow_link(&self, is_slow: bool) {
        self.switch.set_slow_link(is_slow);
    }

    /// Drops all packets between two hosts. Their interfaces stay up, so neither side gets an error at once.
    pub(crate) fn cut(&self, one: Host, other: Host) {
        self.switch.add(Filter::Between(one, other));
    }

    /// Drops all packets from and to a host.
    pub(crate) fn cut_off(&self, host: Host) {
        self.switch.add(Filter::Host(host));
    }

    /// Drops the packets to one port of a host, as a firewall does.
    pub(crate) fn block_port(&self, host: Host, port: u16) {
        self.switch.add(Filter::Port(host, port));
    }

    /// Lets all packets pass again.
    pub(crate) fn heal(&self) {
        self.switch.clear();
    }

    pub(crate) fn set_dns(&self, dns: Dns) {
        self.name_server.set(dns);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.original.enter();
    }
}

/// A host knows its own name, and has to ask the name server for the others.
fn hosts_file(host: Host, name: &str) -> String {
    format!("127.0.0.1 localhost\n{} {name}\n", host.address())
}

fn resolver_files(host: Host) -> [(&'static str, String); 3] {
    let name_server = format!("nameserver {}\n", Host::Application.address());
    [
        ("hosts", hosts_file(host, host.name())),
        ("nsswitch.conf", "hosts: files dns\n".to_owned()),
        ("resolv.conf", name_server),
    ]
}

/// A thread that repeats a step until it is dropped. The step must not block for long.
struct Repeating {
    must_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Repeating {
    fn start(mut step: impl FnMut() + Send + 'static) -> Self {
        let must_stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&must_stop);
        let thread = std::thread::spawn(move || {
            // A real network does not slow down with its hosts. Containers may not allow a higher priority.
            let _denied = rustix::process::setpriority_process(Some(rustix::thread::gettid()), -5);
            while !is_stopped.load(Ordering::Relaxed) {
                step();
            }
        });
        Self {
            must_stop,
            thread: Some(thread),
        }
    }
}

impl Drop for Repeating {
    fn drop(&mut self) {
        self.must_stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _already_reported = thread.join();
        }
    }
}

mod tests {
    use std::io::{Read, Write};
    use std::net::{SocketAddr, TcpListener, TcpStream};
    use std::time::{Duration, Instant};

    use super::name_server::SLOW_REPLY_DELAY;
    use super::switch::DELAY;
    use super::{Dns, Host, Network};
    use crate::support::third_party::{needs, run};
    use crate::support::tier::skip;

    fn enter() -> Option<Network> {
        Network::enter().inspect_err(|error| skip(error)).ok()
    }

    fn listen_on(network: &Network, host: Host) -> (TcpListener, SocketAddr) {
        let bind = || TcpListener::bind((host.address(), 0));
        let listener = network.namespace(host).visit(bind).expect("a free port");
        let address = listener.local_addr().expect("an address");
        (listener, address)
    }

    #[test]
    fn the_switch_delays_a_handshake_and_forwards_a_stream_intact() {
        needs!("ip");
        let Some(network) = enter() else { return };
        let (listener, address) = listen_on(&network, Host::Primary);
        let begun = Instant::now();
        let mut client = TcpStream::connect(address).expect("a listener");
        println!("handshake: {:.2?}", begun.elapsed());
        assert!(begun.elapsed() >= 2 * DELAY);

        let sent: Vec<u8> = (0..=250).cycle().take(1_000_001).collect();
        let (mut server, _) = listener.accept().expect("a connection");
        let mut received = vec![0; sent.len()];
        std::thread::scope(|scope| {
            scope.spawn(|| client.write_all(&sent).expect("a reader"));
            server.read_exact(&mut received).expect("a writer");
        });
        assert!(received == sent);
    }

    #[test]
    fn a_filter_drops_its_packets_and_no_others() {
        needs!("ip");
        let Some(network) = enter() else { return };
        let (_blocked, blocked) = listen_on(&network, Host::Primary);
        let (_open, open) = listen_on(&network, Host::Standby);
        let filters: [&dyn Fn(); 3] = [
            &|| network.cut(Host::Primary, Host::Application),
            &|| network.cut_off(Host::Primary),
            &|| network.block_port(Host::Primary, blocked.port()),
        ];
        for add_filter in filters {
            add_filter();
            TcpStream::connect(open).expect("a connection");
            TcpStream::connect_timeout(&blocked, Duration::from_millis(100))
                .expect_err("a timeout");
            network.heal();
            TcpStream::connect(blocked).expect("a connection");
        }
    }

    #[test]
    fn a_host_resolves_its_peer_through_the_name_server() {
        needs!("ip", "getent");
        let Some(network) = enter() else { return };
        let resolves = |dns| {
            network.set_dns(dns);
            let mut command = network.command(Host::Primary, "getent");
            let (_, output) = run(command.args(["ahostsv4", Host::Standby.name()]), "");
            output.starts_with(&Host::Standby.address().to_string())
        };
        assert!(resolves(Dns::Healthy));
        assert!(!resolves(Dns::Failing));
        let begun = Instant::now();
        assert!(resolves(Dns::Slow));
        assert!(begun.elapsed() >= SLOW_REPLY_DELAY);
    }
}
