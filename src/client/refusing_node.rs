//! Reads the nodes of a cluster or pair from a node that refuses clients.
//!
//! Such a node resets the connection at `config get cluster`, so that HAProxy and clients with auto discovery turn to
//! another node: its own list may be out of date. It still answers `stats cluster`, which is good enough for the
//! commands that only diagnose.

use super::cluster_stats::ClusterStats;
use super::error::is_timeout;
use super::{Address, CliContext, ClientError, node_lists};

pub(super) struct RefusingNode {
    server: Address,
    refusal: String,
    pub(super) stats: ClusterStats,
}

impl RefusingNode {
    /// Returns the first server that refuses clients, if that can be the cause of `error`.
    pub(super) fn find(context: &CliContext, error: &ClientError) -> Option<Self> {
        if !matches!(error, ClientError::Broken(cause) if !is_timeout(cause)) {
            return None;
        }
        context.servers.iter().find_map(|server| {
            let stats = context.ask(server, ClusterStats::read).ok()?;
            Some(Self {
                server: server.clone(),
                refusal: stats.metrics.refusal.clone()?,
                stats,
            })
        })
    }

    pub(super) fn warning(&self) -> String {
        format!(
            "{} refuses clients ({}); `larder doctor` explains why",
            self.server, self.refusal
        )
    }

    /// The nodes that this node lists, and the node itself, whose name may lead to another process.
    pub(super) fn all_nodes(self, context: &CliContext) -> Vec<Address> {
        let listed = node_lists::reported_nodes(context, &self.stats.metrics).into_iter();
        let mut addresses: Vec<Address> = listed.map(|it| node_lists::address(&it.node)).collect();
        if !addresses.contains(&self.server) {
            addresses.insert(0, self.server);
        }
        addresses
    }
}
