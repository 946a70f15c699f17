//! HAProxy with `packaging/haproxy/larder.cfg`. On the test network the file is used as it is.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};

use super::Role;
use super::network::{Host, Namespace, Network};
use crate::support::Client;
use crate::support::process::{Running, wait_until};
use crate::support::third_party::{in_path, root};

/// The port of the cache in the configuration, for both HAProxy and the nodes.
pub(super) const CACHE_PORT: u16 = 11211;
pub(super) const CHECK_PORT: u16 = 9150;

pub(super) fn packaged_config() -> String {
    let packaged = root().join("packaging/haproxy/larder.cfg");
    std::fs::read_to_string(packaged).expect("the packaged configuration")
}

/// The addresses to put into the configuration.
pub(super) struct Addresses {
    pub(super) listen_port: u16,
    /// The primary and the standby, as `host:port`.
    pub(super) nodes: [String; 2],
    pub(super) check_port: u16,
}

/// Where the applications of one host reach their HAProxy.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) address: SocketAddr,
    namespace: Option<Namespace>,
}

impl Endpoint {
    pub(super) fn connect(&self) -> std::io::Result<Client> {
        let connect = || Client::try_tcp(self.address);
        match &self.namespace {
            Some(namespace) => namespace.visit(connect),
            None => connect(),
        }
    }
}

pub(super) struct Haproxy {
    // Fields are dropped in order, so the processes exit before their directory is removed.
    process: Running,
    /// The processes from before a reload, which run until their last connection is closed.
    old_processes: Vec<Running>,
    directory: tempfile::TempDir,
    host: Host,
    pub(super) endpoint: Endpoint,
}

impl Haproxy {
    #[track_caller]
    pub(super) fn start(
        config: &str,
        addresses: Addresses,
        network: Option<&Network>,
        host: Host,
    ) -> Self {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, addresses.listen_port));
        let [primary, standby] = addresses.nodes;
        let mut config = config.to_owned();
        for (from, to) in [
            ("127.0.0.1:11211", address.to_string()),
            (
                "PRIMARY cache-1.example:11211",
                format!("PRIMARY {primary}"),
            ),
            (
                "STANDBY cache-2.example:11211",
                format!("STANDBY {standby}"),
            ),
            ("port 9150", format!("port {}", addresses.check_port)),
        ] {
            assert!(config.contains(from), "larder.cfg lacks {from}");
            config = config.replace(from, &to);
        }
        let directory = tempfile::tempdir().expect("a directory");
        std::fs::write(directory.path().join("larder.cfg"), config).expect("a file");
        let namespace = network.map(|network| network.namespace(host));
        let mut haproxy = Self {
            process: Running::start(&mut command(directory.path(), network, host)),
            old_processes: Vec::new(),
            directory,
            host,
            endpoint: Endpoint { address, namespace },
        };
        let is_listening = || haproxy.endpoint.connect().is_ok();
        wait_until(|| is_listening() || !matches!(haproxy.process.try_wait(), Ok(None)));
        assert!(is_listening(), "{}", haproxy.log());
        haproxy
    }

    /// Starts a new process, and waits until the old one has closed its listener.
    #[track_caller]
    pub(super) fn reload(&mut self, network: Option<&Network>) {
        let directory = self.directory.path();
        let old_log = directory.join("old-log");
        std::fs::rename(directory.join("log"), &old_log).expect("a log file");
        let mut command = command(directory, network, self.host);
        command.args(["-sf", &self.process.id().to_string()]);
        let old = std::mem::replace(&mut self.process, Running::start(&mut command));
        self.old_processes.push(old);
        let old_log = || std::fs::read_to_string(&old_log).expect("a log file");
        let has_stopped = wait_until(|| old_log().contains("Proxy larder stopped"));
        assert!(has_stopped, "{}{}", old_log(), self.log());
    }

    /// Standard error of the latest process, which has a line for each failover and failback.
    pub(super) fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// The node that gets new connections.
    pub(super) fn routed_to(&self) -> Role {
        let log = self.log();
        if log.rfind("larder-pair/primary is DOWN") > log.rfind("larder-pair/primary is UP") {
            Role::Standby
        } else {
            Role::Primary
        }
    }
}

fn command(directory: &Path, network: Option<&Network>, host: Host) -> Command {
    let mut command = match network {
        Some(network) => network.command(host, in_path("haproxy")),
        None => Command::new(in_path("haproxy")),
    };
    // Without a limit, HAProxy sizes its tables for all the descriptors that it may open.
    command.args(["-db", "-n", "4096", "-f"]);
    command.arg(directory.join("larder.cfg"));
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(File::create(directory.join("log")).expect("a log file"));
    command
}
