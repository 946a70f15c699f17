//! Reads the nodes of a cluster or pair from a node that refuses clients.
//!
//! Such a node resets the connection at `config get cluster`, so that HAProxy and clients with auto discovery turn to
//! another node: its own list may be out of date. It still answers `stats cluster`, which is good enough for the
//! commands that only diagnose.

use super::error::is_timeout;
use super::{Address, CliContext, ClientError, node_lists};
use crate::report::figures::Report;

pub(super) struct RefusingNode {
    server: Address,
    /// The reply to `stats cluster`.
    pub(super) report: Report,
}

impl RefusingNode {
    /// Returns the first server that refuses clients, if that can be the cause of `error`.
    pub(super) fn find(context: &CliContext, error: &ClientError) -> Option<Self> {
        if !matches!(error, ClientError::Broken(cause) if !is_timeout(cause)) {
            return None;
        }
        context.servers.iter().find_map(|server| {
            let report = context.ask(server, |it| it.stats(&[b"cluster"])).ok()?;
            report.get("refusal")?;
            let server = server.clone();
            Some(Self { server, report })
        })
    }

    pub(super) fn warning(&self) -> String {
        format!(
            "{} refuses clients ({}); `larder doctor` explains why",
            self.server,
            self.report.word("refusal")
        )
    }

    /// The nodes that this node lists, and the node itself, whose name may lead to another process.
    pub(super) fn all_nodes(self, context: &CliContext) -> Vec<Address> {
        let listed = node_lists::reported_nodes(context, &self.report).into_iter();
        let mut addresses: Vec<Address> = listed.map(|it| node_lists::address(&it.node)).collect();
        if !addresses.contains(&self.server) {
            addresses.insert(0, self.server);
        }
        addresses
    }
}
