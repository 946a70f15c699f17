//! `larder cluster dev`: runs a cluster on this host, for developing and testing applications.
//!
//! Each node is a larderd process on its own loopback address, so that clients can distinguish nodes by address as they
//! do in production. Every node is sent the same node list once it is up. `pair.rs` runs a primary and a standby behind
//! HAProxy instead.

mod pair;

use std::ffi::OsString;
use std::fmt::Write;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;

use crate::client::node_lists;
use crate::client::{CliContext, ClientConnection, ClientError, ClientResult};
use crate::cluster::replication::CopyRule;
use crate::cluster::{Node, NodeList};
use crate::limits::PORT_DEFAULT;

/// The admin port that the packaged configurations of larderd and HAProxy use. A cluster needs none, and opens one only
/// on request, because an installed larderd may be listening there.
const ADMIN_PORT_DEFAULT: u16 = 9150;

/// The maximum number of nodes, the same as in an ElastiCache cluster.
const NODE_COUNT_MAX: u8 = 40;

/// Pause between two attempts to connect to a node that is starting.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How long to wait for a node to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(crate) struct Dev {
    /// Number of nodes, on 127.0.0.1, 127.0.0.2 and so on
    #[arg(long = "nodes", value_name = "COUNT", default_value_t = 3,
        value_parser = clap::value_parser!(u8).range(1..=i64::from(NODE_COUNT_MAX)))]
    count: u8,
    /// Port of each node
    #[arg(long, default_value_t = PORT_DEFAULT, value_parser = crate::client::connection::address::port)]
    port: u16,
    /// Replicate the keys that begin with PREFIX to the node that the client library CLIENT fails over to
    #[arg(long, value_name = "PREFIX=CLIENT", value_delimiter = ',', value_parser = parse_rule)]
    copies: Vec<CopyRule>,
    /// Run a primary and a standby behind HAProxy, instead of a cluster
    #[arg(long, conflicts_with_all = ["count", "copies"])]
    pair: bool,
    /// Port of each node's dashboard and health check [default: 9150 with --pair, otherwise none]
    #[arg(long, value_name = "PORT", value_parser = crate::client::connection::address::port)]
    admin_port: Option<u16>,
    /// With --pair: the HAProxy to run [default: haproxy in PATH or /usr/sbin]
    #[arg(long, value_name = "FILE", requires = "pair")]
    haproxy: Option<PathBuf>,
    /// The larderd to run [default: larderd next to this program, or in PATH]
    #[arg(long, value_name = "FILE")]
    larderd: Option<PathBuf>,
    /// Options for each larderd, after --
    #[arg(last = true)]
    options: Vec<String>,
}

fn parse_rule(text: &str) -> Result<CopyRule, String> {
    text.parse().map_err(|what| format!("expected {what}"))
}

impl Dev {
    /// Whether the nodes get replication rules, from this command or directly.
    fn has_replication(&self) -> bool {
        let is_rule = |word: &String| word == "--copies" || word.starts_with("--copies=");
        !self.copies.is_empty()
            || self.options.iter().any(is_rule)
            || std::env::var_os("LARDER_COPIES").is_some_and(|rules| !rules.is_empty())
    }

    /// A pair always has an admin port, for the health checks of HAProxy.
    fn pair_admin_port(&self) -> u16 {
        self.admin_port.unwrap_or(ADMIN_PORT_DEFAULT)
    }

    /// Starts a larderd on `host`. The user's options follow `arguments`, so that they take precedence.
    fn start_node(&self, host: &str, arguments: &[OsString]) -> ClientResult<Child> {
        let program = self.larderd.clone().unwrap_or_else(larderd);
        let mut process = Command::new(&program);
        process.args(["-l", host, "-p", &self.port.to_string(), "-U", "0"]);
        if geteuid().is_root() {
            process.args(["-u", "root"]);
        }
        process.args(arguments).args(&self.options);
        if self.pair {
            // On a terminal, each node would invite clients to its own address, which bypasses HAProxy.
            process.stdout(Stdio::null());
        }
        process.stdin(Stdio::null()).spawn().map_err(|error| {
            let program = program.display();
            let words = format!("{program}: {error}; use --larderd to select another");
            ClientError::Local(io::Error::new(error.kind(), words))
        })
    }
}

/// Child processes with their addresses, stopped when dropped.
struct Nodes(Vec<(String, Child)>);

impl Nodes {
    /// Removes the nodes that have exited, and returns a message for each. The node itself printed the reason.
    fn take_exited(&mut self) -> Vec<String> {
        let mut exited = Vec::new();
        self.0.retain_mut(|(address, child)| {
            let status = child.try_wait().ok().flatten();
            exited.extend(status.map(|status| format!("larderd at {address} exited: {status}")));
            status.is_none()
        });
        exited
    }

    /// Fails if a node has exited.
    fn check(&mut self) -> ClientResult<()> {
        let exited = self.take_exited().into_iter().next();
        exited.map_or(Ok(()), |words| Err(ClientError::local(words)))
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for (_, child) in &self.0 {
            let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
            // The process may have exited already.
            let _ended = pid.map(|pid| kill_process(pid, Signal::TERM));
        }
        for (_, child) in &mut self.0 {
            drop(child.wait());
        }
    }
}

/// Runs a cluster until SIGINT, SIGTERM, SIGUSR1, SIGHUP (the terminal was closed) or the exit of all nodes.
pub(crate) fn run(context: &CliContext, options: &Dev) -> ClientResult<()> {
    if options.pair {
        return pair::run(context, options);
    }
    let members = members(options.count, options.port)?;
    // Registered before the first child, so that a signal cannot leave one running.
    let mut signals = Signals::new([SIGCHLD, SIGHUP, SIGINT, SIGTERM, SIGUSR1])?;
    // Replication and `join` require state files. Declared before the nodes, so that it outlives them.
    let state_directory = tempfile::tempdir()?;
    let mut nodes = Nodes(Vec::new());
    for node in members.nodes() {
        let state_file = state_directory.path().join(node.name());
        let mut arguments: Vec<OsString> = vec!["--cluster-state".into(), state_file.into()];
        for rule in &options.copies {
            arguments.push(format!("--copies={rule}").into());
        }
        if let Some(port) = options.admin_port {
            arguments.push(format!("--admin={}:{port}", node.name()).into());
        }
        let child = options.start_node(node.name(), &arguments)?;
        let address = format!("{}:{}", node.name(), node.port());
        nodes.0.push((address, child));
    }
    let pids: Vec<u32> = nodes.0.iter().map(|(_, child)| child.id()).collect();
    for (index, node) in members.nodes().iter().enumerate() {
        let pid = pids[index].to_string();
        send_list(context, &mut nodes, node, &pid, &members)?;
    }
    let usage = if options.has_replication() {
        replication_usage(&members, &pids)
    } else {
        discovery_usage(&members)
    };
    let dashboards = dashboard_usage(&members, options.admin_port);
    context.print(format!(
        "{usage}\n{dashboards}\nPress Ctrl-C to stop the cluster.\n"
    ))?;
    for signal in signals.forever() {
        if signal != SIGCHLD {
            break;
        }
        for words in nodes.take_exited() {
            context.warn(&format!("{words}; nodes left: {}", nodes.0.len()));
        }
        if nodes.0.is_empty() {
            return Err(ClientError::local("all nodes have exited"));
        }
    }
    Ok(())
}

fn members(count: u8, port: u16) -> ClientResult<NodeList> {
    let node = |number| {
        let ip = Ipv4Addr::new(127, 0, 0, number);
        Node::new(&ip.to_string(), Some(ip.into()), port)
    };
    let nodes: Result<Vec<Node>, _> = (1..=count).map(node).collect();
    let nodes = nodes.map_err(ClientError::usage)?;
    // Each node starts with a list of version 1, so this list needs a higher version.
    NodeList::new(2, nodes).map_err(ClientError::usage)
}

/// Locates larderd: in the directory of this executable if it is there, otherwise through PATH.
fn larderd() -> PathBuf {
    let beside = std::env::current_exe().map(|path| path.with_file_name("larderd"));
    match beside {
        Ok(path) if path.is_file() => path,
        _ => PathBuf::from("larderd"),
    }
}

/// Sends the node list to a node as soon as it is up. The server must report `pid` as its process id, because an
/// unrelated server may be listening on the same address.
fn send_list(
    context: &CliContext,
    nodes: &mut Nodes,
    node: &Node,
    pid: &str,
    members: &NodeList,
) -> ClientResult<()> {
    let address = node_lists::address(node);
    let until = Instant::now() + START_TIMEOUT.max(context.access.timeout);
    loop {
        nodes.check()?;
        let sent = ClientConnection::open(&address, &context.access).and_then(|mut connection| {
            if connection.stats(&[])?.word("pid") != pid {
                let words = format!("{}:{} is in use", node.name(), node.port());
                return Err(ClientError::refused(words));
            }
            connection.set_config(b"cluster", &members.encode())
        });
        match sent {
            Ok(()) => return nodes.check(),
            Err(error) if Instant::now() > until => return Err(error),
            Err(_) => sleep(RETRY_DELAY),
        }
    }
}

fn addresses(members: &NodeList) -> Vec<String> {
    let nodes = members.nodes().iter();
    nodes
        .map(|node| format!("{}:{}", node.name(), node.port()))
        .collect()
}

fn dashboard_usage(members: &NodeList, admin_port: Option<u16>) -> String {
    let Some(port) = admin_port else {
        return format!("For a dashboard on each node, add --admin-port {ADMIN_PORT_DEFAULT}.\n");
    };
    let mut text = "Each node has a dashboard:\n\n".to_owned();
    for node in members.nodes() {
        let _ = writeln!(text, "    http://{}:{port}/", node.name());
    }
    text
}

fn replication_usage(members: &NodeList, pids: &[u32]) -> String {
    let nodes = addresses(members);
    let first = &nodes[0];
    let all = nodes.join("\n");
    let mut text = format!(
        "{all}\n\nReplication is enabled. Give your client exactly these addresses, in this order.\n\
         After it has stored some keys, check that they are replicated:\n\n    \
         larder -s {first} doctor\n\n\
         To try a failover, kill one node:\n\n"
    );
    for (address, pid) in nodes.iter().zip(pids) {
        let _ = writeln!(text, "    kill -9 {pid}    # {address}");
    }
    text
}

fn discovery_usage(members: &NodeList) -> String {
    let nodes = addresses(members);
    let endpoint = &nodes[0];
    let all = nodes.join("\n");
    format!(
        "{all}\n\nEach node answers `config get cluster`. With Django and django-elastipymemcache:\n\n    \
         CACHES = {{\"default\": {{\n        \
         \"BACKEND\": \"django_elastipymemcache.backend.ElastiPymemcache\",\n        \
         \"LOCATION\": \"{endpoint}\",\n    }}}}\n\n\
         With pymemcache, where its ElastiCache client is installed:\n\n    \
         from pymemcache.client.ext.aws_ec_client import AWSElastiCacheHashClient\n    \
         client = AWSElastiCacheHashClient(\"{endpoint}\")\n"
    )
}
