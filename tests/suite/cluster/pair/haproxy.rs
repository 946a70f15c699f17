//! HAProxy with `packaging/haproxy/larder.cfg`. Only host names and ports are replaced.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Command, Stdio};

use crate::support::process::{Running, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::{in_path, root};

pub(super) struct Haproxy {
    // Fields are dropped in order, so the process exits before its directory is removed.
    process: Running,
    directory: tempfile::TempDir,
    pub(super) address: SocketAddr,
}

impl Haproxy {
    /// Starts HAProxy on a free port. It checks the health of both nodes on `check_port`.
    #[track_caller]
    pub(super) fn start(primary: SocketAddr, standby: SocketAddr, check_port: u16) -> Self {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let packaged = root().join("packaging/haproxy/larder.cfg");
        let mut config = std::fs::read_to_string(packaged).expect("the packaged configuration");
        for (from, to) in [
            ("127.0.0.1:11211", address.to_string()),
            ("cache-1.example:11211", primary.to_string()),
            ("cache-2.example:11211", standby.to_string()),
            ("port 9150", format!("port {check_port}")),
        ] {
            assert!(config.contains(from), "larder.cfg lacks {from}");
            config = config.replace(from, &to);
        }
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("larder.cfg");
        std::fs::write(&file, config).expect("a file");
        let log = File::create(directory.path().join("log")).expect("a log file");
        let mut command = Command::new(in_path("haproxy"));
        command.args(["-db", "-f"]).arg(file);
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
