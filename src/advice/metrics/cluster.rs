//! The nodes and clients of a cluster, parsed from `stats cluster`.

use crate::report::figures::{Report, ReportRow};
use crate::util::host_port;

#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterMetrics {
    pub(crate) nodes: u64,
    /// Nodes that the daemon cannot reach.
    pub(crate) unreachable: Vec<UnreachableNode>,
    /// The number of other nodes that the daemon knows to be up.
    pub(crate) reachable: u64,
    /// Nodes that did not answer `larder doctor` itself.
    pub(crate) silent: Vec<String>,
    /// The version of each distinct list of nodes that the nodes serve. Only `larder doctor` asks for them.
    pub(crate) versions: Vec<u32>,
    /// The source of the node list, such as `etcd`, and its error.
    pub(crate) source: String,
    pub(crate) source_error: Option<String>,
    /// Clients that send keys to the wrong node, the worst first.
    pub(crate) misrouting: Vec<MisroutingHost>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct UnreachableNode {
    pub(crate) name: String,
    /// `HOST:PORT`.
    pub(crate) address: String,
    pub(crate) error: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct MisroutingHost {
    pub(crate) address: String,
    /// The share of its keys that belong on another node.
    pub(crate) percent: u64,
    /// The hashing scheme of the other clients.
    pub(crate) scheme: String,
}

impl ClusterMetrics {
    pub(super) fn read(report: &Report) -> Self {
        let nodes = report.rows("node");
        let in_state = |state| {
            nodes
                .iter()
                .filter(move |node| node.get("state") == Some(state))
        };
        let misrouting = |client: &ReportRow<'_>| MisroutingHost {
            address: client.get("address").unwrap_or_default().to_owned(),
            percent: client
                .get("percent")
                .and_then(|it| it.parse().ok())
                .unwrap_or(0),
            scheme: client.get("expected_scheme").unwrap_or_default().to_owned(),
        };
        Self {
            nodes: report.number("nodes"),
            unreachable: in_state("unreachable").map(UnreachableNode::read).collect(),
            reachable: in_state("reachable").count() as u64,
            source: report.word("source").to_owned(),
            source_error: report.get("source_error").map(str::to_owned),
            misrouting: report.rows("misrouting").iter().map(misrouting).collect(),
            ..Self::default()
        }
    }
}

impl UnreachableNode {
    fn read(node: &ReportRow<'_>) -> Self {
        let name = node.get("name").unwrap_or_default();
        let host = node.get("ip").filter(|ip| !ip.is_empty()).unwrap_or(name);
        let port = node.get("port").and_then(|port| port.parse().ok());
        Self {
            name: name.to_owned(),
            address: host_port::join(host, port.unwrap_or(0)),
            error: node.get("error").map(str::to_owned),
        }
    }
}
