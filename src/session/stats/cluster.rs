//! `stats cluster`: the list of nodes and the state of each.

use std::ops::Range;
use std::sync::Arc;

use crate::cluster::config_endpoint::{ConfigView, NodeHealth, NodeState};
use crate::cluster::misrouting::MisroutingClient;
use crate::cluster::rebalance::{Scheme, Summary};
use crate::cluster::replication::Refusal;
use crate::cluster::{Node, NodeLoad};
use crate::diagnosis::metrics::cluster::{
    ClusterMetrics, LinkMetrics, MisroutingHost, NodeMetrics,
};
use crate::session::Shared;
use crate::session::stats::pair::PairReport;
use crate::session::stats::replication::{PeerReport, ReplicationReport};
use crate::session::stats::writer::StatsWriter;
use crate::stats::history::HistoryFigure::{Gets, Hits, Limit, Others, Sets, Used};
use crate::stats::history::{Point, Span};
use crate::util::key_text::key_word;

/// Maximum number of misrouting clients that are listed.
const MISROUTING_COUNT_MAX: usize = 20;

/// A node of the cluster.
pub(crate) struct NodeReport {
    index: usize,
    pub(crate) node: Node,
    pub(crate) reach: NodeHealth,
    /// Result of the health checks of this node, or `None` if this daemon does not check it.
    pub(crate) state: Option<NodeState>,
    /// Why the node is unreachable, if that is known.
    pub(crate) error: Option<String>,
    load: Option<NodeLoad>,
    pub(crate) replication: PeerReport,
}

/// The cluster with all or some of its nodes.
pub(crate) struct ClusterReport {
    view: Arc<ConfigView>,
    pub(crate) source: &'static str,
    pub(crate) source_error: Option<Arc<String>>,
    is_volatile: bool,
    rebalance: Option<Summary>,
    scheme: Option<Arc<Scheme>>,
    refusal: Option<Refusal>,
    refused_writes: Option<u64>,
    pub(crate) version: u32,
    /// Number of reads of the node list or any other `config` entry.
    pub(crate) gets: u64,
    sets: u64,
    misrouting: Arc<Vec<MisroutingClient>>,
    pub(crate) replication: Option<ReplicationReport>,
    pub(crate) pair: Option<PairReport>,
    pub(crate) nodes: Vec<NodeReport>,
}

impl ClusterReport {
    pub(crate) fn take(shared: &Shared) -> Self {
        let view = Arc::clone(&shared.endpoint.view());
        let all = 0..view.nodes().len();
        Self::part(shared, view, all)
    }

    /// Builds the report for the nodes in `range` only.
    pub(crate) fn part(shared: &Shared, view: Arc<ConfigView>, range: Range<usize>) -> Self {
        let endpoint = &shared.endpoint;
        let states = endpoint.states();
        let report = |index: usize| {
            let node = &view.nodes()[index];
            let is_same =
                |state: &&NodeState| state.name == node.name() && state.port == node.port();
            let state = states.iter().find(is_same).cloned();
            let reach = match &state {
                Some(state) => state.reach,
                None if endpoint.is_this_node(node) => NodeHealth::Itself,
                None => NodeHealth::Unknown,
            };
            let load = match reach {
                NodeHealth::Itself => Some(shared.load()),
                _ => state.as_ref().and_then(|state| state.load),
            };
            NodeReport {
                index,
                node: node.clone(),
                reach,
                state,
                error: endpoint.probe_error(node).map(str::to_owned),
                load,
                replication: PeerReport::take(shared, node),
            }
        };
        let totals = shared.registry.totals();
        Self {
            source: endpoint.source(),
            source_error: endpoint.trouble(),
            is_volatile: shared.cannot_keep_list
                || shared.settings.at_startup().cluster.has_volatile_list(),
            rebalance: shared.rebalance.shares.summary(shared.clock.uptime()),
            scheme: shared.rebalance.shares.last_scheme.load_full(),
            refusal: shared.refusal(),
            refused_writes: shared.premature_count(),
            version: view.version(),
            gets: totals.cmd_config_get,
            sets: totals.cmd_config_set,
            misrouting: endpoint.misrouting_clients(),
            replication: ReplicationReport::take(shared, totals.cmd_set),
            pair: PairReport::take(shared),
            nodes: range.map(report).collect(),
            view,
        }
    }

    /// A checksum of the nodes in the list, which does not depend on its version.
    pub(crate) fn checksum(&self) -> u32 {
        let mut checksum = crc32fast::Hasher::new();
        for node in self.view.nodes() {
            checksum.update(format!("{node} ").as_bytes());
        }
        checksum.finalize()
    }

    /// `stats cluster`.
    pub(crate) fn write(&self, out: &mut StatsWriter<'_>) {
        self.totals(out);
        self.nodes.iter().for_each(|node| node.write(out));
    }

    /// `stats cluster` without its nodes.
    pub(crate) fn totals(&self, out: &mut StatsWriter<'_>) {
        let clients = self.misrouting.iter().take(MISROUTING_COUNT_MAX);
        let misrouting = clients.map(|client| MisroutingHost {
            address: client.host.clone(),
            percent: client.percent.into(),
            scheme: client.scheme.name().to_owned(),
            failover_from: client.failover_from.as_ref().map(Node::address),
        });
        let unhashed = self.scheme.iter().flat_map(|scheme| &scheme.unhashed);
        let unhashed: Vec<_> = unhashed.map(|prefix| key_word(prefix)).collect();
        out.table(&ClusterMetrics {
            cmd_config_get: self.gets,
            cmd_config_set: self.sets,
            curr_config: self.view.count() as u64,
            config_version: self.version.into(),
            config_bytes: self.view.cluster().bytes.len() as u64,
            source: self.source.to_owned(),
            source_error: self.source_error.as_deref().cloned(),
            volatile_list: self.is_volatile.then_some(1),
            rebalance: self.rebalance.map(|it| {
                if it.is_running {
                    "running"
                } else {
                    "interrupted"
                }
                .to_owned()
            }),
            rebalance_closed_s: self.rebalance.and_then(|it| Some(it.closed_for?.as_secs())),
            placement: (self.scheme.as_ref()).map(|scheme| scheme.client.name().to_owned()),
            placement_unhashed_prefixes: (!unhashed.is_empty()).then(|| unhashed.join(" ")),
            refusal: self.refusal.map(|it| it.name().to_owned()),
            refused_writes: self.refused_writes,
            node_count: self.view.nodes().len() as u64,
            replication: self.replication.as_ref().map(ReplicationReport::table),
            pair: self.pair.as_ref().map(PairReport::table),
            misrouting: misrouting.collect(),
            ..ClusterMetrics::default()
        });
    }
}

impl Shared {
    /// The load of this node, as reported to other nodes.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "rates and shares are small"
    )]
    pub fn load(&self) -> NodeLoad {
        let history = self.history.lock();
        let minute: Vec<&Point> = history.points(Span::Minute, 0).collect();
        let sum = |metric| minute.iter().map(|point| point.of(metric)).sum::<f64>();
        let tenths = |part, whole| (1000.0 * sum(part) / sum(whole).max(1.0)).round() as u64;
        let requests = sum(Gets) + sum(Sets) + sum(Others);
        NodeLoad {
            requests_per_s: (requests / minute.len().max(1) as f64).round() as u64,
            hit_tenths: (sum(Gets) > 0.0).then(|| tenths(Hits, Gets)),
            memory_tenths: tenths(Used, Limit),
        }
    }
}

impl NodeReport {
    /// One node of `stats cluster`.
    pub(crate) fn write(&self, out: &mut StatsWriter<'_>) {
        let percent = |tenths: u64| tenths as f64 / 10.0;
        out.row("node", self.index).table(&NodeMetrics {
            name: self.node.name().to_owned(),
            ip: self.node.ip().map(|ip| ip.to_string()).unwrap_or_default(),
            port: self.node.port(),
            state: Some(self.reach),
            error: self.error.clone(),
            requests_per_s: self.load.map(|load| load.requests_per_s),
            hit_percent: self.load.and_then(|load| load.hit_tenths).map(percent),
            memory_percent: self.load.map(|load| percent(load.memory_tenths)),
            since: self.state.as_ref().map(|state| state.since_unix_s),
            admin: self.state.as_ref().map(|state| state.admin_url.clone()),
            link: self.replication.status.map(|status| LinkMetrics {
                state: Some(status.state),
                lag: status.behind,
                pending_changes: status.waiting_count as u64,
            }),
            link_error: self.replication.error.clone(),
        });
    }
}
