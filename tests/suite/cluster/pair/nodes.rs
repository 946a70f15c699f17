//! Two daemons that keep their addresses across restarts, and the outages that can hit them.

use std::net::{Ipv4Addr, SocketAddr};

use rustix::process::Signal;

use super::application::exchange_lines;
use super::haproxy::{Addresses, CACHE_PORT, CHECK_PORT, Haproxy, packaged_config};
use super::network::{Host, Network};
use crate::admin::get;
use crate::support::process::wait_until;
use crate::support::server::{free_port, larderd};
use crate::support::tier::skip;
use crate::support::{Authority, Client, Server, Supervisor};

/// The users of [`Pair::secure`].
const USERS: &str = "node:n0de-s3cret\nshop:sh0p-s3cret\n";
const NODE_PASSWORD: &str = "n0de-s3cret";

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Role {
    Primary,
    Standby,
}

impl Role {
    pub(crate) const BOTH: [Self; 2] = [Self::Primary, Self::Standby];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::Standby => "standby",
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Outage {
    /// The process gets SIGKILL, and is started again without its items.
    Killed,
    /// The process gets SIGSTOP, while its kernel still accepts connections.
    Frozen,
    /// The host loses its network. Needs the test network.
    CutOff,
}

struct Node {
    server: Option<Server>,
    /// The host and the DNS name, which matter only on the test network.
    host: Host,
    name: &'static str,
    directory: tempfile::TempDir,
    address: SocketAddr,
    admin: SocketAddr,
    /// A second listener of a node with TLS, on which tests read its stats.
    without_tls: Option<SocketAddr>,
}

impl Node {
    fn at(host: Host, ip: Ipv4Addr, port: u16, admin_port: u16) -> Self {
        Self {
            server: None,
            host,
            name: host.name(),
            directory: tempfile::tempdir().expect("a directory"),
            address: (ip, port).into(),
            admin: (ip, admin_port).into(),
            without_tls: None,
        }
    }

    fn on_network(host: Host) -> Self {
        Self::at(host, host.address(), CACHE_PORT, CHECK_PORT)
    }
}

/// A node whose name has moved to another host. Its process runs until this is dropped.
pub(super) struct ReplacedNode(Node);

impl ReplacedNode {
    pub(super) fn log(&self) -> String {
        self.0.server.as_ref().map(Server::log).unwrap_or_default()
    }
}

pub(crate) struct Pair {
    // Fields are dropped in order, so the processes exit before their network is removed.
    haproxies: Vec<Haproxy>,
    nodes: [Node; 2],
    network: Option<Network>,
    /// Used for every start of either node. `FILES` in a flag is replaced by a path prefix for the files of that node.
    pub(crate) flags: Vec<String>,
    /// Used by [`Self::start_node`], with the same replacement.
    pub(super) environment: Vec<(&'static str, String)>,
    /// Used for every start of HAProxy.
    pub(crate) haproxy_config: String,
    /// The hosts that run HAProxy. More than the first need the test network.
    pub(super) application_hosts: &'static [Host],
}

impl Pair {
    /// Starts both nodes on loopback, and waits until replication is current.
    #[track_caller]
    pub(crate) fn start(flags: &[&str]) -> Self {
        let mut pair = Self::prepare(flags);
        pair.start_nodes();
        pair
    }

    /// Chooses the ports on loopback, without starting a node.
    pub(crate) fn prepare(flags: &[&str]) -> Self {
        // HAProxy checks the same port on both nodes.
        let admin_port = free_port();
        let node_at = |host, last| {
            Node::at(
                host,
                Ipv4Addr::new(127, 0, 0, last),
                free_port(),
                admin_port,
            )
        };
        Self {
            haproxies: Vec::new(),
            nodes: [node_at(Host::Primary, 1), node_at(Host::Standby, 2)],
            network: None,
            flags: flags.iter().map(ToString::to_string).collect(),
            environment: Vec::new(),
            haproxy_config: packaged_config(),
            application_hosts: &[Host::Application],
        }
    }

    /// Like [`Self::prepare`], but on the test network. Without the privileges for that, says so and uses loopback.
    #[track_caller]
    pub(crate) fn prepare_on_network(flags: &[&str]) -> Self {
        Self::try_on_network(flags).unwrap_or_else(|error| {
            skip(&format!("the test network; using loopback: {error}"));
            Self::prepare(flags)
        })
    }

    /// For tests that make no sense on loopback. Returns `None` if the test has to be skipped.
    #[track_caller]
    pub(crate) fn require_network(flags: &[&str]) -> Option<Self> {
        let report = |error: &String| skip(&format!("the test network needs root: {error}"));
        Self::try_on_network(flags).inspect_err(report).ok()
    }

    /// Uses the test network only if the outage needs it. Returns `None` if the test has to be skipped.
    #[track_caller]
    pub(crate) fn prepare_for(outage: Outage, flags: &[&str]) -> Option<Self> {
        match outage {
            Outage::CutOff => Self::require_network(flags),
            Outage::Killed | Outage::Frozen => Some(Self::prepare(flags)),
        }
    }

    #[track_caller]
    fn try_on_network(flags: &[&str]) -> Result<Self, String> {
        let mut pair = Self::prepare(flags);
        pair.network = Some(Network::enter()?);
        pair.nodes = Role::BOTH.map(|role| Node::on_network(role.into()));
        Ok(pair)
    }

    pub(crate) const fn has_network(&self) -> bool {
        self.network.is_some()
    }

    #[track_caller]
    pub(crate) const fn network(&self) -> &Network {
        self.network.as_ref().expect("the test network")
    }

    pub(super) const fn host(&self, role: Role) -> Host {
        self.nodes[role as usize].host
    }

    /// Points the name of a node at the unused cache host, where its next start finds no files.
    pub(super) fn replace_host(&mut self, role: Role) -> ReplacedNode {
        let used = Role::BOTH.map(|role| self.host(role));
        let unused = Host::CACHES.into_iter().find(|host| !used.contains(host));
        let mut node = Node::on_network(unused.expect("three cache hosts"));
        node.name = self.nodes[role as usize].name;
        self.network().move_name(node.name, node.host);
        ReplacedNode(std::mem::replace(&mut self.nodes[role as usize], node))
    }

    /// Reverses the order of the nodes for each later start of a node or of HAProxy.
    pub(super) const fn swap_roles(&mut self) {
        self.nodes.swap(0, 1);
    }

    /// Replaces `FILES` by the path prefix for the files of a node.
    pub(super) fn expand(&self, role: Role, text: &str) -> String {
        let prefix = self.nodes[role as usize].directory.path().join("node");
        text.replace("FILES", &prefix.to_string_lossy())
    }

    /// The host under which the other node and HAProxy know a node.
    pub(crate) fn host_name(&self, role: Role) -> String {
        match self.network {
            Some(_) => self.nodes[role as usize].name.to_owned(),
            None => self.address(role).ip().to_string(),
        }
    }

    fn entries(&self) -> [String; 2] {
        Role::BOTH.map(|role| format!("{}:{}", self.host_name(role), self.address(role).port()))
    }

    /// Makes both nodes require TLS and a password from their next start on. Applications authenticate as `shop`.
    pub(crate) fn secure(&mut self, authority: &Authority) {
        let hosts = Role::BOTH.map(|role| self.address(role).ip().to_string());
        let names = Role::BOTH.map(|role| self.host_name(role));
        let mut hosts: Vec<_> = hosts.iter().chain(&names).map(String::as_str).collect();
        hosts.push("127.0.0.1");
        authority.renew_for_hosts("server", &hosts);
        let users = authority.path("users", "txt");
        std::fs::write(&users, USERS).expect("a file");
        let password = authority.path("password", "txt");
        std::fs::write(&password, NODE_PASSWORD).expect("a file");
        self.flags.extend([
            "-Z".to_owned(),
            format!("-o{}", authority.words()),
            "-S".to_owned(),
            format!("--auth-file={}", users.display()),
            format!("--copies-ca={}", authority.path("ca", "pem").display()),
            "--copies-user=node".to_owned(),
            format!("--copies-password-file={}", password.display()),
        ]);
        for node in &mut self.nodes {
            node.without_tls = Some((node.address.ip(), free_port()).into());
        }
    }

    /// Starts both nodes, and waits until replication is current.
    #[track_caller]
    pub(crate) fn start_nodes(&mut self) {
        for role in [Role::Standby, Role::Primary] {
            self.start_node(role, &[]);
        }
        self.await_current();
    }

    /// Starts a node with additional flags. Returns when its port is open, which is before it is ready.
    #[track_caller]
    pub(crate) fn start_node(&mut self, role: Role, extra_flags: &[&str]) {
        let flags = self.flags_of(role);
        let mut flags: Vec<_> = flags.iter().map(String::as_str).collect();
        flags.push("-v");
        flags.extend(extra_flags);
        let expanded: Vec<_> = self
            .environment
            .iter()
            .map(|(name, value)| (*name, self.expand(role, value)))
            .collect();
        let environment: Vec<_> = expanded
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        self.nodes[role as usize].server = Some(self.start_on_host(role, &flags, &environment));
    }

    /// Starts larderd with only these flags on the host of a node.
    #[track_caller]
    pub(crate) fn start_on_host(
        &self,
        role: Role,
        flags: &[&str],
        environment: &[(&str, &str)],
    ) -> Server {
        match &self.network {
            Some(network) => {
                let command = network.command(self.host(role), larderd());
                Server::start_unready_through(command, flags, environment)
            }
            None => Server::start_unready_with(flags, environment),
        }
    }

    /// Starts a node as `systemctl start` does, which returns when the node reports that it is ready.
    #[track_caller]
    pub(crate) fn start_service(&mut self, role: Role, supervisor: &Supervisor) {
        let flags = self.flags_of(role);
        let mut flags: Vec<_> = flags.iter().map(String::as_str).collect();
        let server = if self.has_network() {
            flags.push("-v");
            let environment = [("NOTIFY_SOCKET", &*supervisor.path("notify"))];
            let server = self.start_on_host(role, &flags, &environment);
            while !supervisor.notification().starts_with("READY=1") {}
            server
        } else {
            supervisor.start(&flags, Vec::new())
        };
        self.nodes[role as usize].server = Some(server);
    }

    fn flags_of(&self, role: Role) -> Vec<String> {
        let node = &self.nodes[role as usize];
        let mut flags = vec![
            format!("--pair={}", self.entries().join(",")),
            format!("-l{}", node.address.ip()),
            format!("-p{}", node.address.port()),
            format!("--admin={}", node.admin),
            "--public-metrics".to_owned(),
            "-t1".to_owned(),
        ];
        // On its own host, a node finds itself in `--pair` by its name.
        if self.network.is_none() {
            let address = node.address;
            flags.push(format!("--advertise={}||{}", address.ip(), address.port()));
        }
        if let Some(address) = node.without_tls {
            flags.push(format!("-lnotls:{address}"));
        }
        flags.extend(self.flags.iter().map(|flag| self.expand(role, flag)));
        flags
    }

    /// Sends a signal, and waits until the node has exited. Its log remains available.
    #[track_caller]
    pub(crate) fn stop(&mut self, role: Role, signal: Signal) {
        let server = self.server_mut(role);
        server.signal(signal);
        let status = server.await_exit();
        let is_expected = status.success() || signal == Signal::KILL;
        assert!(is_expected, "{status}: {}", server.log());
    }

    #[track_caller]
    pub(crate) fn begin_outage(&mut self, role: Role, outage: Outage) {
        match outage {
            Outage::Killed => self.stop(role, Signal::KILL),
            Outage::Frozen => self.server(role).pause(),
            Outage::CutOff => self.network().cut_off(self.host(role)),
        }
    }

    /// Returns before the node has caught up.
    #[track_caller]
    pub(crate) fn end_outage(&mut self, role: Role, outage: Outage) {
        match outage {
            Outage::Killed => self.start_node(role, &[]),
            Outage::Frozen => self.server(role).signal(Signal::CONT),
            Outage::CutOff => self.network().heal(),
        }
    }

    #[track_caller]
    pub(crate) fn server(&self, role: Role) -> &Server {
        let server = self.nodes[role as usize].server.as_ref();
        server.expect("a node that was started")
    }

    #[track_caller]
    pub(crate) fn server_mut(&mut self, role: Role) -> &mut Server {
        let server = self.nodes[role as usize].server.as_mut();
        server.expect("a node that was started")
    }

    pub(crate) fn address(&self, role: Role) -> SocketAddr {
        self.nodes[role as usize].address
    }

    pub(crate) fn admin_address(&self, role: Role) -> SocketAddr {
        self.nodes[role as usize].admin
    }

    /// Connects to a node, past HAProxy.
    #[track_caller]
    pub(crate) fn connect(&self, role: Role) -> Client {
        let Some(address) = self.nodes[role as usize].without_tls else {
            return Client::tcp(self.address(role));
        };
        let mut client = Client::tcp(address);
        let credentials = format!("node {NODE_PASSWORD}");
        let request = format!("set auth 0 0 {}\r\n{credentials}\r\n", credentials.len());
        client.ask(request, "STORED\r\n");
        client
    }

    /// Sends requests to a node until it answers, because a standby closes its connections after a failback.
    #[track_caller]
    pub(super) fn exchange(&self, role: Role, requests: &str) -> Vec<String> {
        let mut lines = None;
        wait_until(|| {
            lines = exchange_lines(&mut self.connect(role), requests);
            lines.is_some()
        });
        lines.unwrap_or_else(|| panic!("no reply of the {}\n{}", role.name(), self.logs()))
    }

    /// A field of `stats cluster`, or an empty string if the node does not report it.
    #[track_caller]
    pub(crate) fn stat(&self, role: Role, name: &str) -> String {
        let prefix = format!("STAT {name} ");
        let lines = self.exchange(role, "stats cluster\r\n");
        let value = lines.iter().find_map(|line| line.strip_prefix(&prefix));
        value.unwrap_or_default().to_owned()
    }

    #[track_caller]
    pub(crate) fn await_stat(&self, role: Role, name: &str, wanted: &str) {
        let is_reached = wait_until(|| self.stat(role, name) == wanted);
        assert!(
            is_reached,
            "{name} of the {} is {:?}, not {wanted:?}\n{}",
            role.name(),
            self.stat(role, name),
            self.logs()
        );
    }

    /// Whether `/readyz` returns 200.
    #[track_caller]
    pub(crate) fn is_ready(&self, role: Role) -> bool {
        get(self.admin_address(role), "/readyz").status == 200
    }

    #[track_caller]
    pub(crate) fn await_ready(&self, role: Role) {
        assert!(wait_until(|| self.is_ready(role)), "{}", self.logs());
    }

    /// Waits until replication is current, and no change is waiting on either node. Does not request `/readyz`, which a
    /// node would take for a health check of HAProxy.
    #[track_caller]
    pub(crate) fn await_current(&self) {
        for role in Role::BOTH {
            self.await_stat(role, "pair_state", "current");
            self.await_stat(role, "pair_waiting", "0");
        }
    }

    /// Starts or restarts HAProxy once the primary is ready. A test that calls this needs `haproxy`.
    #[track_caller]
    pub(crate) fn start_haproxy(&mut self) {
        self.await_ready(Role::Primary);
        self.start_haproxy_checking(self.admin_address(Role::Primary).port());
        self.await_routing_to(Role::Primary);
    }

    /// Starts HAProxy with another port for its health checks.
    #[track_caller]
    pub(crate) fn start_haproxy_checking(&mut self, check_port: u16) {
        // A restart keeps the address that applications use.
        let listen_port = match self.haproxies.first() {
            Some(previous) => previous.endpoint.address.port(),
            None if self.has_network() => CACHE_PORT,
            None => free_port(),
        };
        self.haproxies.clear();
        for &host in self.application_hosts {
            let addresses = Addresses {
                listen_port,
                nodes: self.entries(),
                check_port,
            };
            let network = self.network.as_ref();
            let haproxy = Haproxy::start(&self.haproxy_config, addresses, network, host);
            self.haproxies.push(haproxy);
        }
    }

    #[track_caller]
    pub(super) fn reload_haproxy(&mut self) {
        for haproxy in &mut self.haproxies {
            haproxy.reload(self.network.as_ref());
        }
    }

    pub(super) fn haproxies(&self) -> &[Haproxy] {
        &self.haproxies
    }

    /// The address of HAProxy, which applications use.
    #[track_caller]
    pub(crate) fn endpoint(&self) -> SocketAddr {
        self.haproxies[0].endpoint.address
    }

    #[track_caller]
    pub(crate) fn haproxy_log(&self) -> String {
        self.haproxies.iter().map(Haproxy::log).collect()
    }

    #[track_caller]
    pub(crate) fn await_haproxy_log(&self, text: &str) {
        let is_logged = wait_until(|| self.haproxy_log().contains(text));
        assert!(is_logged, "{text}\n{}", self.logs());
    }

    /// How often HAProxy has marked the primary as down.
    #[track_caller]
    pub(crate) fn failover_count(&self) -> usize {
        let log = self.haproxy_log();
        log.matches("larder-pair/primary is DOWN").count()
    }

    /// The node to which the first HAProxy sends new connections.
    #[track_caller]
    pub(crate) fn routed_to(&self) -> Role {
        self.haproxies[0].routed_to()
    }

    /// Whether every HAProxy sends new connections to this node.
    pub(super) fn is_routed_to(&self, role: Role) -> bool {
        self.haproxies.iter().all(|it| it.routed_to() == role)
    }

    #[track_caller]
    pub(crate) fn await_routing_to(&self, role: Role) {
        assert!(wait_until(|| self.is_routed_to(role)), "{}", self.logs());
    }

    /// The logs of the latest process of each node, and of HAProxy.
    pub(crate) fn logs(&self) -> String {
        let mut logs = String::new();
        for role in Role::BOTH {
            if let Some(server) = &self.nodes[role as usize].server {
                logs += &format!("{}:\n{}", role.name(), server.log());
            }
        }
        for haproxy in &self.haproxies {
            logs += &format!("HAProxy:\n{}", haproxy.log());
        }
        logs
    }
}
