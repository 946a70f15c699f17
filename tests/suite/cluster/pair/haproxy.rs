//! HAProxy with `packaging/haproxy/larder.cfg`. On the test network the file is used as it is.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Command, Stdio};

use super::network::{Host, Network};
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

pub(super) struct Haproxy {
    // Fields are dropped in order, so the process exits before its directory is removed.
    process: Running,
    directory: tempfile::TempDir,
    pub(super) address: SocketAddr,
}

impl Haproxy {
    #[track_caller]
    pub(super) fn start(config: &str, addresses: Addresses, network: Option<&Network>) -> Self {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, addresses.listen_port));
        let [primary, standby] = addresses.nodes;
        let mut config = config.to_owned();
        for (from, to) in [
            ("127.0.0.1:11211", address.to_string()),
            ("cache-1.example:11211", primary),
            ("cache-2.example:11211", standby),
            ("port 9150", format!("port {}", addresses.check_port)),
        ] {
            assert!(config.contains(from), "larder.cfg lacks {from}");
            config = config.replace(from, &to);
        }
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("larder.cfg");
        std::fs::write(&file, config).expect("a file");
        let log = File::create(directory.path().join("log")).expect("a log file");
        let mut command = match network {
            Some(network) => network.command(Host::Application, in_path("haproxy")),
            None => Command::new(in_path("haproxy")),
        };
        // Without a limit, HAProxy sizes its tables for all the descriptors that it may open.
        command.args(["-db", "-n", "4096", "-f"]).arg(file);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let mut haproxy = Self {
            process: Running::start(command.stderr(log)),
            directory,
            address,
        };
        let is_listening = || TcpStream::connect(address).is_ok();
        wait_until(|| is_listening() || !matches!(haproxy.process.try_wait(), Ok(None)));
        assert!(is_listening(), "{}", haproxy.log());
        haproxy
    }

    /// Standard error so far, which has a line for each failover and failback.
    pub(super) fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }
}
