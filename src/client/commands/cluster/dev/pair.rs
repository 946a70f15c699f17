//! `larder cluster dev --pair`: runs a primary, a standby and HAProxy on this host, and reports each failover.
//!
//! HAProxy listens on 127.0.0.1 with the packaged configuration, and the nodes on the next two loopback addresses. The
//! reports come from HAProxy's log, so they show where connections really go. A node that exits stays down until
//! SIGUSR1, which leaves the user time to look at the failover.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender};
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;
use tempfile::NamedTempFile;

use super::{Dev, RETRY_DELAY, START_TIMEOUT};
use crate::client::cluster_stats::ClusterStats;
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult};
use crate::cluster::replication::CopyState;

const HAPROXY_CONFIG: &str = include_str!("../../../../../packaging/haproxy/larder.cfg");

const HAPROXY_IP: Ipv4Addr = Ipv4Addr::LOCALHOST;
const PRIMARY_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const STANDBY_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);

/// larderd's default connection limit. Without one, HAProxy sizes its tables for all the descriptors that it may open,
/// which can be a billion in a container.
const HAPROXY_CONNECTIONS_MAX: &str = "1024";

enum Event {
    /// SIGINT, SIGTERM, or SIGHUP when the terminal is closed.
    Stop,
    ChildExited,
    RestartNodes,
    Failover,
    Failback,
}

/// A child process that is stopped when dropped.
struct Process(Child);

impl Process {
    /// Fails if the process has exited. The process itself printed the reason.
    fn check(&mut self, name: &str) -> ClientResult<()> {
        match self.0.try_wait()? {
            Some(status) => Err(ClientError::local(format!("{name} exited: {status}"))),
            None => Ok(()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The id of a process that has been reaped may belong to another one.
        if let Ok(None) = self.0.try_wait() {
            let pid = Pid::from_child(&self.0);
            // After SIGTERM, a node would wait for its peer. SIGCONT wakes a node that the user has frozen.
            let _exited = kill_process(pid, Signal::INT);
            let _exited = kill_process(pid, Signal::CONT);
            drop(self.0.wait());
        }
    }
}

struct PairNode {
    role: &'static str,
    ip: Ipv4Addr,
    process: Process,
    /// Whether the exit of `process` has been reported.
    is_down: bool,
}

impl PairNode {
    fn start(options: &Dev, role: &'static str, ip: Ipv4Addr) -> ClientResult<Self> {
        let port = options.port;
        let arguments = [
            format!("--pair={PRIMARY_IP}:{port},{STANDBY_IP}:{port}").into(),
            format!("--advertise={ip}").into(),
            format!("--admin={ip}:{}", options.pair_admin_port()).into(),
        ];
        Ok(Self {
            role,
            ip,
            process: Process(options.start_node(&ip.to_string(), &arguments)?),
            is_down: false,
        })
    }

    fn pid(&self) -> u32 {
        self.process.0.id()
    }

    fn is_in_sync(&self, context: &CliContext, options: &Dev) -> bool {
        let address = Address::Tcp {
            host: self.ip.to_string(),
            port: options.port,
        };
        let connection = ClientConnection::open(&address, &context.access);
        let stats = connection.and_then(|mut connection| ClusterStats::read(&mut connection));
        stats.ok().and_then(|stats| stats.metrics.pair?.state) == Some(CopyState::Current)
    }
}

/// Runs the pair until a signal stops it or HAProxy exits.
pub(super) fn run(context: &CliContext, options: &Dev) -> ClientResult<()> {
    let program = find_haproxy(options)?;
    check_addresses(options)?;
    let (sender, events) = crossbeam_channel::unbounded();
    // Registered before the first child, so that a signal cannot leave one running.
    forward_signals(sender.clone())?;

    let mut nodes = [
        PairNode::start(options, "primary", PRIMARY_IP)?,
        PairNode::start(options, "standby", STANDBY_IP)?,
    ];
    // HAProxy starts last, because it would report a failover while the primary is starting.
    let is_in_sync = || {
        for node in &mut nodes {
            node.process.check(&format!("the {}", node.role))?;
        }
        Ok(nodes.iter().all(|node| node.is_in_sync(context, options)))
    };
    if await_startup("the pair", &events, is_in_sync)?.is_break() {
        return Ok(());
    }
    let config = write_haproxy_config(options)?;
    let mut haproxy = start_haproxy(&program, config.path(), sender)?;
    let is_listening = || {
        haproxy.check("HAProxy")?;
        Ok(TcpStream::connect((HAPROXY_IP, options.port)).is_ok())
    };
    if await_startup("HAProxy", &events, is_listening)?.is_break() {
        return Ok(());
    }
    drop(config);

    context.print(usage(options, &nodes[0]))?;
    for event in events {
        match event {
            Event::Stop => break,
            Event::ChildExited => {
                haproxy.check("HAProxy")?;
                report_exits(context, &mut nodes)?;
            }
            Event::RestartNodes => {
                // The SIGCHLD of a node that was just killed may still be queued.
                report_exits(context, &mut nodes)?;
                restart_nodes(context, options, &mut nodes)?;
            }
            Event::Failover => {
                context.print("Failover: HAProxy sends clients to the standby.\n")?
            }
            Event::Failback => {
                context.print("Failback: HAProxy sends clients to the primary.\n")?
            }
        }
    }
    Ok(())
}

/// Debian installs HAProxy in /usr/sbin, which only root has in its PATH.
fn find_haproxy(options: &Dev) -> ClientResult<PathBuf> {
    if let Some(program) = &options.haproxy {
        if !program.is_file() {
            return Err(missing_haproxy(&format!(
                "{} is not a file",
                program.display()
            )));
        }
        return Ok(program.clone());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    let mut candidates = directories.map(|directory| directory.join("haproxy"));
    let found = candidates.find(|file| file.is_file());
    found.ok_or_else(|| missing_haproxy("haproxy is not in PATH"))
}

fn missing_haproxy(cause: &str) -> ClientError {
    ClientError::local(format!(
        "{cause}; install HAProxy (on Debian: apt install haproxy), or select it with --haproxy"
    ))
}

/// Fails if an address is in use. Another server there would pass for one of ours, and HAProxy would even share its
/// port with another HAProxy.
fn check_addresses(options: &Dev) -> ClientResult<()> {
    for (ip, port, option) in [
        (HAPROXY_IP, options.port, "--port"),
        (PRIMARY_IP, options.port, "--port"),
        (STANDBY_IP, options.port, "--port"),
        (PRIMARY_IP, options.pair_admin_port(), "--admin-port"),
        (STANDBY_IP, options.pair_admin_port(), "--admin-port"),
    ] {
        TcpListener::bind((ip, port)).map_err(|error| {
            ClientError::local(format!(
                "cannot listen on {ip}:{port}: {error}; use {option} to select another port"
            ))
        })?;
    }
    Ok(())
}

fn forward_signals(events: Sender<Event>) -> io::Result<()> {
    let mut signals = Signals::new([SIGCHLD, SIGHUP, SIGINT, SIGTERM, SIGUSR1])?;
    thread::Builder::new().spawn(move || {
        for signal in signals.forever() {
            let _stopping = events.send(match signal {
                SIGCHLD => Event::ChildExited,
                SIGUSR1 => Event::RestartNodes,
                _ => Event::Stop,
            });
        }
    })?;
    Ok(())
}

/// Waits until `is_up`, or breaks if the user stops the command first.
fn await_startup(
    name: &str,
    events: &Receiver<Event>,
    mut is_up: impl FnMut() -> ClientResult<bool>,
) -> ClientResult<ControlFlow<()>> {
    let deadline = Instant::now() + START_TIMEOUT;
    while !is_up()? {
        if let Ok(Event::Stop) = events.recv_timeout(RETRY_DELAY) {
            return Ok(ControlFlow::Break(()));
        }
        if Instant::now() > deadline {
            let seconds = START_TIMEOUT.as_secs();
            let words = format!("{name} is not ready after {seconds} seconds");
            return Err(ClientError::local(words));
        }
    }
    Ok(ControlFlow::Continue(()))
}

fn write_haproxy_config(options: &Dev) -> io::Result<NamedTempFile> {
    let port = options.port;
    let config = HAPROXY_CONFIG
        .replace("127.0.0.1:11211", &format!("{HAPROXY_IP}:{port}"))
        .replace("cache-1.example:11211", &format!("{PRIMARY_IP}:{port}"))
        .replace("cache-2.example:11211", &format!("{STANDBY_IP}:{port}"))
        .replace("port 9150", &format!("port {}", options.pair_admin_port()));
    let mut file = NamedTempFile::new()?;
    file.write_all(config.as_bytes())?;
    Ok(file)
}

fn start_haproxy(program: &Path, config: &Path, events: Sender<Event>) -> ClientResult<Process> {
    let mut command = Command::new(program);
    command
        .args(["-db", "-n", HAPROXY_CONNECTIONS_MAX, "-f"])
        .arg(config);
    command.stdin(Stdio::null()).stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .map_err(|error| missing_haproxy(&format!("{}: {error}", program.display())))?;
    let log = child.stderr.take().expect("standard error is piped");
    let process = Process(child);
    thread::Builder::new().spawn(move || {
        for line in BufReader::new(log).lines().map_while(Result::ok) {
            if line.contains("larder-pair/primary is DOWN") {
                let _stopping = events.send(Event::Failover);
            } else if line.contains("larder-pair/primary is UP") {
                let _stopping = events.send(Event::Failback);
            } else if !line.starts_with("[NOTICE]") && !line.starts_with("[WARNING]") {
                let _closed = writeln!(io::stderr(), "haproxy: {line}");
            }
        }
    })?;
    Ok(process)
}

fn report_exits(context: &CliContext, nodes: &mut [PairNode]) -> ClientResult<()> {
    for node in nodes.iter_mut().filter(|node| !node.is_down) {
        if let Some(status) = node.process.0.try_wait()? {
            node.is_down = true;
            context.print(format!(
                "The {} exited with {status}. To restart it: kill -USR1 {}\n",
                node.role,
                std::process::id()
            ))?;
        }
    }
    Ok(())
}

fn restart_nodes(context: &CliContext, options: &Dev, nodes: &mut [PairNode]) -> ClientResult<()> {
    for node in nodes.iter_mut().filter(|node| node.is_down) {
        *node = PairNode::start(options, node.role, node.ip)?;
        context.print(format!(
            "The {} is starting. To kill it again: kill -9 {}\n",
            node.role,
            node.pid()
        ))?;
    }
    Ok(())
}

fn usage(options: &Dev, primary: &PairNode) -> String {
    let port = options.port;
    let admin_port = options.pair_admin_port();
    let address = format!("{HAPROXY_IP}:{port}");
    format!(
        "{address}\n\n\
         Give your client this one address. HAProxy forwards it to the primary, or else to the standby:\n\n    \
         primary  {PRIMARY_IP}:{port}  dashboard http://{PRIMARY_IP}:{admin_port}/\n    \
         standby  {STANDBY_IP}:{port}  dashboard http://{STANDBY_IP}:{admin_port}/\n\n\
         To try a failover, run these commands in another terminal:\n\n    \
         larder -s {address} set greeting hello\n    \
         kill -9 {}    # kills the primary\n    \
         larder -s {address} get greeting\n    \
         kill -USR1 {}    # restarts the primary\n\n\
         Press Ctrl-C to stop the pair.\n",
        primary.pid(),
        std::process::id()
    )
}
