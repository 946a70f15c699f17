//! `larder status`: one row for each node of a cluster or pair, and whether it may restart now.
//!
//! `members.rs` finds the nodes. This file reads all of them at once, as `larder doctor` does. `restart.rs` decides who
//! may restart, with the help of `replicas.rs`, and `output.rs` prints the result.

mod members;
mod output;
mod replicas;
mod restart;

use std::io::ErrorKind;
use std::thread::sleep;
use std::time::Duration;

use clap::Args;

use super::diagnosis::collect::{self, Reading};
use super::diagnosis::differences::{self, Difference};
use crate::client::error::is_timeout;
use crate::client::{Address, CliContext, ClientError, ClientResult};
use crate::cluster::config_endpoint::NodeHealth;
use crate::cluster::replication::CopyState;
use crate::diagnosis::metrics::cluster::ClusterMetrics;
use crate::diagnosis::{self, VerdictState};
use members::{Group, Member};
use restart::Restart;

/// The default of `--timeout`. It outlasts one retransmission of a lost SYN.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(2);

/// The pause between two readings of `--wait`.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args)]
pub(crate) struct StatusArgs {
    /// Wait until all nodes are up and any one of them may restart. Fails if waiting cannot help
    #[arg(long)]
    wait: bool,
}

struct Node {
    member: Member,
    /// The name in messages.
    name: String,
    reading: ClientResult<Reading>,
}

impl Node {
    fn new(member: Member, reading: ClientResult<Reading>) -> Self {
        Self {
            name: member.name.to_string(),
            member,
            reading,
        }
    }

    fn cluster(&self) -> Option<&ClusterMetrics> {
        self.reading.as_ref().ok()?.cluster()
    }

    fn is_refusing(&self) -> bool {
        self.cluster().is_some_and(|it| it.refusal.is_some())
    }

    fn state(&self) -> &'static str {
        match &self.reading {
            Ok(_) if self.is_refusing() => "refusing",
            Ok(_) => "up",
            Err(ClientError::Connect { cause, .. } | ClientError::Broken(cause))
                if is_timeout(cause) =>
            {
                "timeout"
            }
            Err(error) if error.is_down() => "down",
            Err(_) => "error",
        }
    }

    /// Whether both are readings of one process that refuses clients. Process IDs alone repeat in containers.
    fn is_same_refusing_process(&self, other: &Self) -> bool {
        let identity = |node: &Self| {
            let metrics = &node.reading.as_ref().ok()?.metrics;
            Some((metrics.general.pid, metrics.cluster.refusal.clone()?))
        };
        identity(self).is_some() && identity(self) == identity(other)
    }

    /// Whether waiting cannot help, because the node does not tell this user what the command needs.
    fn denies_access(&self) -> bool {
        match &self.reading {
            Ok(reading) => reading.cluster().is_none(),
            // Errors of this kind are our own, about a node that has answered, as in a TLS handshake.
            Err(error @ (ClientError::Connect { cause, .. } | ClientError::Broken(cause))) => {
                cause.kind() == ErrorKind::Other && !error.is_connection_limit()
            }
            Err(error) => !error.is_connection_lost(),
        }
    }
}

struct Row {
    node: Node,
    restart: Restart,
    /// `None` for a node that could not be read.
    verdict: Option<VerdictState>,
    /// The summary of `larder doctor` on this node alone, if it has found problems.
    problems: Option<String>,
}

impl Row {
    fn new(node: Node, restart: Restart, differences: &[Difference]) -> Self {
        let mut verdict = None;
        let mut problems = None;
        if let Ok(Reading { metrics, .. }) = &node.reading {
            let mut diagnoses = diagnosis::examine(metrics);
            let own = diagnosis::verdict(&diagnoses);
            problems = (own.state >= VerdictState::Warning).then_some(own.summary);
            differences::report(differences, &node.name, metrics, &mut diagnoses);
            verdict = Some(VerdictState::of(&diagnoses));
        }
        Self {
            node,
            restart,
            verdict,
            problems,
        }
    }
}

struct Status {
    rows: Vec<Row>,
    differences: Vec<Difference>,
}

pub(crate) fn run(context: &CliContext, options: &StatusArgs) -> ClientResult<()> {
    let mut context = context.clone();
    context.access.timeout = context.chosen_timeout.unwrap_or(TIMEOUT_DEFAULT);
    let mut status = Status::read(&context, options)?;
    let mut announced = String::new();
    while options.wait
        && let Some(row) = status.rows.iter().find(|row| row.restart.may_improve())
        && let Some(obstacle) = row.restart.obstacle()
        && !status.rows.iter().any(|row| row.node.denies_access())
    {
        if obstacle != announced {
            context.warn(&format!("waiting: {obstacle}"));
            obstacle.clone_into(&mut announced);
        }
        sleep(WAIT_INTERVAL);
        status = Status::read(&context, options)?;
    }
    output::show(&context, &status)?;
    status.into_result(options)
}

impl Status {
    fn read(context: &CliContext, options: &StatusArgs) -> ClientResult<Self> {
        let mut groups = read_groups(context);
        if context.access.interrupt.is_set() {
            return Err(ClientError::Interrupted);
        }
        let restarts: Vec<Restart> = groups
            .iter()
            .flat_map(|it| restart::decide(context, it, options))
            .collect();
        groups.iter_mut().for_each(|it| forget_failed_peers(it));
        let nodes: Vec<Node> = groups.into_iter().flatten().collect();
        let readings = nodes
            .iter()
            .filter_map(|node| Some((node.name.clone(), node.reading.as_ref().ok()?)));
        let differences = differences::compare(&readings.collect::<Vec<_>>());
        let row = |(node, restart)| Row::new(node, restart, &differences);
        let rows = nodes.into_iter().zip(restarts).map(row).collect();
        Ok(Self { rows, differences })
    }

    /// The first reason why some node may not restart.
    fn obstacle(&self) -> Option<&str> {
        self.rows.iter().find_map(|row| row.restart.obstacle())
    }

    /// Fails if a node is not serving, or if `--wait` has given up.
    fn into_result(self, options: &StatusArgs) -> ClientResult<()> {
        let obstacle = self.obstacle().map(str::to_owned);
        let count = self.rows.len();
        let failure = |Row { node, .. }| {
            if node.is_refusing() {
                return Some(ClientError::Declined(format!(
                    "{} refuses clients",
                    node.name
                )));
            }
            node.reading.err()
        };
        let mut failed: Vec<_> = self.rows.into_iter().filter_map(failure).collect();
        if count == 1
            && let Some(error) = failed.pop()
        {
            return Err(error);
        }
        ClientError::partial(failed, count, "nodes")?;
        match obstacle {
            Some(obstacle) if options.wait => Err(ClientError::Declined(obstacle)),
            _ => Ok(()),
        }
    }
}

/// Reads all nodes, and returns them by cluster or pair.
fn read_groups(context: &CliContext) -> Vec<Vec<Node>> {
    let (groups, failures) = members::discover(context);
    let members = groups
        .iter()
        .flat_map(|group| group.members.iter().chain(&group.refusing));
    let addresses: Vec<Address> = members.map(|it| it.address.clone()).collect();
    let mut readings = context.ask_all(&addresses, collect::read).into_iter();
    let mut node = |member| Node::new(member, readings.next().expect("a reading of each member"));
    let group = |Group { members, refusing }| {
        let mut nodes: Vec<Node> = members.into_iter().map(&mut node).collect();
        if let Some(refusing) = refusing.map(&mut node)
            && !nodes
                .iter()
                .any(|it| it.is_same_refusing_process(&refusing))
        {
            nodes.push(refusing);
        }
        nodes
    };
    let alone = |(server, error)| vec![Node::new(Member::named(&server, None), Err(error))];
    let groups = groups.into_iter().map(group);
    groups.chain(failures.into_iter().map(alone)).collect()
}

/// A failed node has its own row, so it must not also make the verdict of every other node critical. Nor must one
/// that has just returned: its links are current before the next probe of it.
fn forget_failed_peers(nodes: &mut [Node]) {
    let failed = nodes.iter().filter(|node| node.reading.is_err());
    let failed: Vec<Address> = failed.map(|node| node.member.name.clone()).collect();
    let readings = nodes.iter_mut().filter_map(|it| it.reading.as_mut().ok());
    for peer in readings.flat_map(|it| &mut it.metrics.cluster.nodes) {
        let name = Address::Tcp {
            host: peer.name.clone(),
            port: peer.port,
        };
        if failed.contains(&name) {
            peer.state = Some(NodeHealth::Unknown);
        } else if peer.link.and_then(|link| link.state) == Some(CopyState::Current) {
            peer.state = Some(NodeHealth::Reachable);
        }
    }
}
