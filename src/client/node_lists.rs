//! Reads the node list of a cluster, and replaces it on all nodes.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use serde_json::json;

use crate::client::cluster_stats::ClusterStats;
use crate::client::{
    Address, CliContext, ClientConnection, ClientError, ClientResult, CommandOutput,
};
use crate::cluster::replication::PairRole;
use crate::cluster::{Node, NodeList};
use crate::diagnosis::metrics::cluster::{ClusterMetrics, NodeMetrics};
use crate::diagnosis::metrics::pair::PairMetrics;
use crate::report::figures::Report;

/// The name that messages use for the node list file.
///
/// `declaration` also compares against this name, because only a file needs a `version` line.
const NODES_FILE: &str = "--cluster-file";

pub(crate) fn address(node: &Node) -> Address {
    Address::Tcp {
        host: node
            .ip()
            .map_or_else(|| node.name().to_owned(), |ip| ip.to_string()),
        port: node.port(),
    }
}

/// Converts a server address from the command line to a node.
pub(crate) fn node(address: &Address) -> ClientResult<Node> {
    let Address::Tcp { host, port } = address else {
        return Err(ClientError::usage(
            "--placement needs TCP addresses, not a unix socket",
        ));
    };
    Node::new(host, host.parse().ok(), *port).map_err(ClientError::usage)
}

/// What `--cluster` stands for.
pub(crate) enum ClusterNodes {
    Listed(Vec<Node>),
    Pair {
        /// The server that has answered: one of the nodes, or HAProxy.
        server: Address,
        /// The primary and the standby.
        members: Vec<Address>,
    },
}

/// Asks the first server that responds for the nodes of its cluster or pair.
pub(crate) fn discover(context: &CliContext) -> ClientResult<ClusterNodes> {
    let mut result = Err(ClientError::NotFound);
    for server in &context.servers {
        result = context.ask(server, |connection| {
            Ok(match membership(connection)? {
                Membership::Cluster(list) => ClusterNodes::Listed(list.into_nodes()),
                Membership::Pair(pair) => ClusterNodes::Pair {
                    server: server.clone(),
                    members: member_addresses(&pair),
                },
            })
        });
        if result.is_ok() {
            break;
        }
    }
    result
}

/// The addresses of the primary and the standby. A pair has no node list, because clients must reach it through
/// HAProxy.
fn member_addresses(pair: &PairMetrics) -> Vec<Address> {
    let addresses = pair.member_nodes().map(|(_, node)| Address::Tcp {
        host: node.name.clone(),
        port: node.port,
    });
    addresses.into()
}

/// The nodes over which keys are distributed. A pair counts as one node.
pub(crate) fn listed(context: &CliContext) -> ClientResult<Vec<Node>> {
    match discover(context)? {
        ClusterNodes::Listed(nodes) => Ok(nodes),
        ClusterNodes::Pair {
            server: server @ Address::Tcp { .. },
            ..
        } => Ok(vec![node(&server)?]),
        ClusterNodes::Pair { .. } => Err(ClientError::usage(
            "each node of a pair holds all items: leave out --cluster",
        )),
    }
}

pub(crate) fn node_list(context: &CliContext) -> ClientResult<NodeList> {
    served(&mut context.connect()?)
}

/// The node list of a server.
pub(crate) fn served(connection: &mut ClientConnection) -> ClientResult<NodeList> {
    match membership(connection)? {
        Membership::Cluster(list) => Ok(list),
        Membership::Pair(pair) => Err(ClientError::unsupported(format!(
            "{} belongs to a pair, in which both nodes hold every key and there is no node list. To replace a node, \
             start a new host under its name, or change `pair` on both nodes",
            pair.own_address()
        ))),
    }
}

/// What a server belongs to. A server on its own is a cluster of one node.
pub(crate) enum Membership {
    Cluster(NodeList),
    Pair(Box<PairMetrics>),
}

pub(crate) fn membership(connection: &mut ClientConnection) -> ClientResult<Membership> {
    let error = match connection.config(b"cluster") {
        Ok(Some(bytes)) => {
            let invalid =
                |error| ClientError::refused(format!("the node list is invalid: {error}"));
            let list = NodeList::parse(&bytes).map_err(invalid)?;
            if let Some(tls) = &connection.tls {
                tls.accept_names_of(list.nodes());
            }
            return Ok(Membership::Cluster(list));
        }
        Ok(None) => ClientError::NotFound,
        Err(error @ (ClientError::Refused(_) | ClientError::Unsupported(_))) => error,
        Err(error) => return Err(error),
    };
    // A node of a pair refuses to serve a list, so that clients with auto discovery do not bypass HAProxy.
    match ClusterStats::read(connection).map(|it| it.metrics.pair) {
        Ok(Some(pair)) => Ok(Membership::Pair(Box::new(pair))),
        _ => Err(error.if_unsupported("node lists need larderd or ElastiCache")),
    }
}

/// Reads `stats cluster`, which even a node that refuses clients answers. ElastiCache lacks that group, so its node
/// list is put into the same form. The report of a server that has neither is empty.
pub(crate) fn cluster_report(connection: &mut ClientConnection) -> ClientResult<ClusterStats> {
    let stats = ClusterStats::read_if_any(connection)?;
    if !stats.report.0.is_empty() {
        return Ok(stats);
    }
    match served(connection) {
        Ok(list) => Ok(ClusterStats::new(report_of(&list))),
        Err(ClientError::NotFound | ClientError::Refused(_) | ClientError::Unsupported(_)) => {
            Ok(stats)
        }
        Err(error) => Err(error),
    }
}

fn report_of(list: &NodeList) -> Report {
    let mut report = Report::default();
    report.add("config_version", list.version());
    for (index, node) in list.nodes().iter().enumerate() {
        let ip = node.ip().map(|ip| ip.to_string());
        report.add(format!("node:{index}:name"), node.name());
        report.add(format!("node:{index}:ip"), ip.unwrap_or_default());
        report.add(format!("node:{index}:port"), node.port());
    }
    report
}

pub(crate) struct ListedNode {
    pub(crate) node: Node,
    /// `None` in a cluster.
    pub(crate) role: Option<PairRole>,
}

/// The nodes of the cluster or pair in a reply to `stats cluster`.
pub(crate) fn reported_nodes(context: &CliContext, cluster: &ClusterMetrics) -> Vec<ListedNode> {
    let listed = |node: Node, role| {
        context.accept_names_of(std::slice::from_ref(&node));
        ListedNode { node, role }
    };
    let Some(pair) = &cluster.pair else {
        let nodes = cluster.nodes.iter().filter_map(node_in);
        return nodes.map(|node| listed(node, None)).collect();
    };
    let members = pair.member_nodes().into_iter();
    members
        .filter_map(|(role, member)| {
            let node = Node::new(&member.name, member.name.parse().ok(), member.port).ok()?;
            Some(listed(node, Some(role)))
        })
        .collect()
}

/// The node in a row of `stats cluster`.
pub(crate) fn node_in(row: &NodeMetrics) -> Option<Node> {
    Node::new(&row.name, row.ip.parse().ok(), row.port).ok()
}

/// Where the server gets its node list from, as `stats cluster` names it (such as `file`, `dns` or `etcd`). Empty if
/// the server does not report that.
pub(crate) fn source(context: &CliContext) -> ClientResult<String> {
    let stats = ClusterStats::read(&mut context.connect()?).unwrap_or_default();
    Ok(stats.metrics.source)
}

/// Describes where the operator has to edit the list; `None` if clients can set it.
pub(crate) fn declared_in(context: &CliContext) -> ClientResult<Option<&'static str>> {
    Ok(match source(context)?.as_str() {
        "file" => Some(NODES_FILE),
        "dns" => Some("DNS or --cluster-dns-names"),
        _ => None,
    })
}

/// Returns false if a reachable node serves a different list. Always true if the list comes from a file, DNS or etcd,
/// because the nodes then converge on their own.
pub(crate) fn is_served_by_all(context: &CliContext, node_list: &NodeList) -> ClientResult<bool> {
    if source(context)? != "none" {
        return Ok(true);
    }
    let nodes = node_list.nodes().iter();
    let mut served = nodes.filter_map(|node| context.ask(&address(node), served).ok());
    Ok(served.all(|served| served == *node_list))
}

/// Whether the server takes its list from etcd, and cannot read it now.
pub(crate) fn may_be_outdated(context: &CliContext) -> ClientResult<bool> {
    let stats = ClusterStats::read(&mut context.connect()?).unwrap_or_default();
    Ok(stats.metrics.source == "etcd" && stats.metrics.source_error.is_some())
}

/// The error for nodes that still give clients the old list.
pub(crate) fn missed(nodes: &[Node]) -> ClientError {
    let error = ClientError::ConditionFailed(
        "did not get the new node list, which the other nodes now serve. Repeat this command when the node is \
         reachable, or remove it with `larder cluster leave`",
    );
    error_at(nodes, error)
}

/// Prefixes an error with the names of these nodes, unless it already names a server.
pub(crate) fn error_at<'n>(
    nodes: impl IntoIterator<Item = &'n Node>,
    error: ClientError,
) -> ClientError {
    if matches!(error, ClientError::At(..) | ClientError::Connect { .. }) {
        return error;
    }
    let name = |node: &Node| format!("{}:{}", node.name(), node.port());
    let names: Vec<_> = nodes.into_iter().map(name).collect();
    ClientError::At(names.join(", "), Box::new(error))
}

/// The result of publishing a node list.
pub(crate) struct Published {
    node_list: NodeList,
    /// The unreachable nodes that will not get the list by themselves, as they would from a file or DNS.
    outdated: Vec<Node>,
}

impl Published {
    pub(crate) fn complete(node_list: NodeList) -> Self {
        Self {
            node_list,
            outdated: Vec::new(),
        }
    }

    /// Fails if a node may still give clients the old list.
    fn check(&self) -> ClientResult<()> {
        if self.outdated.is_empty() {
            return Ok(());
        }
        Err(missed(&self.outdated))
    }

    pub(crate) fn output(&self) -> CommandOutput {
        let version = self.node_list.version();
        let count = self.node_list.nodes().len();
        (
            format!("version {version}, {count} nodes\n"),
            json!({ "version": version, "nodes": count, "missed": self.outdated.len() }),
        )
    }
}

/// Replaces the node list. With etcd, one node stores it for the whole cluster. Otherwise the list is sent to every
/// node under the same version, and unreachable nodes keep the old list until the operator repeats the command.
fn publish(context: &CliContext, old: &NodeList, nodes: Vec<Node>) -> ClientResult<Published> {
    let mut connection = context.connect()?;
    let mut all_connections = Vec::new();
    let mut version = old.version();
    let mut outdated = Vec::new();
    let mut miss = |node: &Node, error: ClientError| {
        if nodes.contains(node) {
            outdated.push(node.clone());
            let condition = match &error {
                // Errors of kind `Other` are our own, about a node that has answered, for example in the TLS handshake.
                ClientError::Connect { cause, .. } | ClientError::Broken(cause)
                    if cause.kind() != ErrorKind::Other =>
                {
                    "when it runs"
                }
                _ => "when that is fixed",
            };
            let cause = match error {
                ClientError::Connect { cause, .. } => cause.to_string(),
                other => other.to_string(),
            };
            context.warn(&format!(
                "{node} does not have the new list: {cause}; {condition}, repeat this command"
            ));
        }
        // A node that is being removed may already be stopped, so it gets no warning.
    };
    if source(context)? != "etcd" {
        let all: BTreeSet<&Node> = old.nodes().iter().chain(&nodes).collect();
        for node in all {
            let connected = context.connect_to(&address(node));
            let opened = connected.and_then(|mut connection| {
                let bytes = connection.config(b"cluster")?.unwrap_or_default();
                let served = NodeList::parse(&bytes).map_or(0, |node_list| node_list.version());
                version = version.max(served);
                Ok(connection)
            });
            match opened {
                Ok(connection) => all_connections.push((node, connection)),
                Err(error) => miss(node, error),
            }
        }
    }
    let new = NodeList::new(version.saturating_add(1), nodes.clone());
    let new = new.map_err(ClientError::usage)?;
    connection.set_config(b"cluster", &new.encode())?;
    for (node, connection) in &mut all_connections {
        match connection.set_config(b"cluster", &new.encode()) {
            Err(error @ ClientError::Broken(_)) => miss(node, error),
            other => other?,
        }
    }
    Ok(Published {
        node_list: node_list(context)?,
        outdated,
    })
}

/// Replaces the list, and prints the result. Fails if the list comes from a file or DNS.
pub(crate) fn replace(context: &CliContext, old: &NodeList, new: &NodeList) -> ClientResult<()> {
    if let Some(source) = declared_in(context)? {
        let words = format!("the node list comes from {source}: change it there");
        return Err(ClientError::refused(words));
    }
    let published = publish(context, old, new.nodes().to_vec())?;
    context.show(published.output())?;
    published.check()
}

/// Tells the operator what to put in the file or in DNS. `source` is the result of [`declared_in`].
pub(crate) fn declaration(source: &str, new: &NodeList) -> String {
    let mut text = format!(
        "the keys have been migrated, so keep this command running. Now change the list in {source} to:"
    );
    if source == NODES_FILE {
        text += &format!("\nversion {}", new.version());
    }
    for node in new.nodes() {
        text += &match source == NODES_FILE {
            true => format!("\n{node}"),
            false => format!("\n{}:{}", node.name(), node.port()),
        };
    }
    text
}
