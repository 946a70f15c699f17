//! Starts and stops servers under test.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use larder::client::loadgen::keys::{KeySizes, KeySpace, Popularity};
use larder::client::loadgen::{Arrivals, Limit, LoadSpec, Wait};
use larder::client::{Address, ClientConnection, ConnectOptions};
use larder::protocol::client::ClientDialect;
use larder::report::figures::Report;
use rustix::process::{Pid, Signal, kill_process};

use super::cores;

/// Default number of connections.
pub(crate) const CONNECTION_COUNT: usize = 50;

/// The values of the load generator repeat one letter. Compressed, they would take no memory.
pub(crate) const UNCOMPRESSED: (&str, &str) = ("LARDER_COMPRESS", "no");

/// Generous, because a server may load a snapshot of many gigabytes.
const STARTUP_TIMEOUT: Duration = Duration::from_mins(30);

/// A running server, killed on drop.
#[derive(Debug)]
pub(crate) struct Server {
    child: Child,
    pub(crate) address: SocketAddr,
}

impl Server {
    /// Starts memcached or larderd on a free port and on these cores. Returns when it accepts
    /// connections.
    pub(crate) fn start(program: &Path, flags: &[&str], on: &[usize]) -> io::Result<Self> {
        cores::with(on, || Self::start_at("127.0.0.1", program, flags))
    }

    /// [`Self::start`] on all cores. `listen` is the value of `-l`.
    pub(crate) fn start_at(listen: &str, program: &Path, flags: &[&str]) -> io::Result<Self> {
        Self::start_with(listen, program, flags, &[])
    }

    /// [`Self::start_at`] with environment variables.
    pub(crate) fn start_with(
        listen: &str,
        program: &Path,
        flags: &[&str],
        variables: &[(&str, &str)],
    ) -> io::Result<Self> {
        // One start at a time. Otherwise two servers can get the same port, or the child of another thread inherits the
        // socket of `free_port`, which then takes connections in place of the server.
        static STARTING: Mutex<()> = Mutex::new(());
        let _starting = STARTING.lock().unwrap_or_else(PoisonError::into_inner);
        let port = free_port()?;
        let mut command = Command::new(program);
        command
            .envs(variables.iter().copied())
            .args(["-l", listen, "-U", "0", "-c", "4096"])
            .args(["-p", &port.to_string()])
            .args(flags);
        if rustix::process::geteuid().is_root() {
            // Both refuse to run as root without `-u`.
            command.args(["-u", "root"]);
        }
        Self::spawn(&mut command, port)
    }

    /// Runs a complete command, and returns when it accepts connections on `port`.
    pub(crate) fn spawn(command: &mut Command, port: u16) -> io::Result<Self> {
        let child = command.stdin(Stdio::null()).spawn().map_err(|error| {
            io::Error::other(format!("{}: {error}", command.get_program().display()))
        })?;
        let mut server = Self {
            child,
            address: SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        };
        server.await_connection()?;
        Ok(server)
    }

    /// Starts a command that prints its port as its first line.
    pub(crate) fn start_announcing(
        command: &mut Command,
        input: &[u8],
        on: &[usize],
    ) -> io::Result<Self> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = cores::with(on, || command.spawn())?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input)?;
        }
        let mut line = String::new();
        if let Some(stdout) = child.stdout.take() {
            BufReader::new(stdout).read_line(&mut line)?;
        }
        let port = line.trim().parse::<u16>().map_err(io::Error::other)?;
        Ok(Self {
            child,
            address: SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        })
    }

    fn await_connection(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Err(io::Error::other(format!("startup failed with {status}")));
            }
            match TcpStream::connect(self.address) {
                // Before the server listens, the kernel may pick its port as the source, and connect the socket to
                // itself.
                Ok(stream) if stream.local_addr()? == self.address => {}
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        }
    }

    /// Waits until the server replies. It may accept connections while it is still restoring its items.
    pub(crate) fn await_reply(&self) -> io::Result<()> {
        let options = ConnectOptions::plain(STARTUP_TIMEOUT);
        let connection = ClientConnection::open(&self.target(), &options);
        let reply = connection.and_then(|mut connection| connection.stats(&[]));
        reply.map(drop).map_err(io::Error::other)
    }

    /// Sends a signal, and waits until the server has exited.
    pub(crate) fn stop(&mut self, signal: Signal) -> io::Result<()> {
        kill_process(Pid::from_child(&self.child), signal)?;
        self.child.wait().map(drop)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn target(&self) -> Address {
        Address::Tcp {
            host: self.address.ip().to_string(),
            port: self.address.port(),
        }
    }

    /// Default load: gets with verified replies.
    pub(crate) fn load(&self) -> LoadSpec {
        LoadSpec {
            server: self.target(),
            access: ConnectOptions::plain(Duration::from_secs(10)),
            dialect: ClientDialect::Text,
            threads: 1,
            connections: CONNECTION_COUNT,
            depth: 1,
            keys: KeySpace {
                count: 1,
                key_size: 20,
                sizes: KeySizes::Fixed(100),
                seed: 1,
            },
            popularity: Popularity::Uniform,
            fresh_share: 0.0,
            set_share: 0.0,
            multiget: 1,
            cache_aside: false,
            ttl: (0, 0),
            arrivals: Arrivals::Closed,
            limit: Limit::Requests(1),
            wait: Wait::Sleep,
            verify: true,
            server_pid: Some(self.pid()),
            timeout: Duration::from_secs(10),
            cores: Vec::new(),
        }
    }

    /// CPU time of all running threads. It is not rounded to clock ticks.
    pub(crate) fn run_time(&self) -> io::Result<Duration> {
        let mut total_ns = 0;
        for thread in fs::read_dir(format!("/proc/{}/task", self.pid()))? {
            let schedstat = fs::read_to_string(thread?.path().join("schedstat"))?;
            let first = schedstat.split(' ').next().unwrap_or_default();
            total_ns += first.parse::<u64>().map_err(io::Error::other)?;
        }
        Ok(Duration::from_nanos(total_ns))
    }

    pub(crate) fn connect(&self) -> io::Result<ClientConnection> {
        ClientConnection::open(
            &self.target(),
            &ConnectOptions::plain(Duration::from_secs(10)),
        )
        .map_err(io::Error::other)
    }

    /// `stats GROUP`.
    pub(crate) fn report(&self, group: &str) -> io::Result<Report> {
        let mut connection = self.connect()?;
        connection
            .stats(&[group.as_bytes()])
            .map_err(io::Error::other)
    }

    /// Fails for memcached.
    pub(crate) fn compressed_items(&self) -> io::Result<u64> {
        let report = self.report("larder")?;
        let count = report.get("compressed_items").unwrap_or_default();
        count.parse().map_err(io::Error::other)
    }

    /// One value of `stats`.
    pub(crate) fn stat(&self, name: &str) -> io::Result<u64> {
        let mut connection = self.connect()?;
        let report = connection.stats(&[]).map_err(io::Error::other)?;
        let value = report.get(name).and_then(|value| value.parse().ok());
        value.ok_or_else(|| io::Error::other(format!("no {name} in stats")))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(crate) fn free_port() -> io::Result<u16> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?
        .local_addr()?
        .port())
}
