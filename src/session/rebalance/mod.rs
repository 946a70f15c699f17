//! Connects a node's shares (`cluster::rebalance`) to the store and to client sessions.
//!
//! * `gate.rs`: holds or refuses the requests for moving keys. `session/write` logs their changes.
//! * `command.rs`: answers the `move` command of a coordinator.
//! * `carrier.rs`: the encoding of items on a link.

mod carrier;
pub(super) mod command;
pub(super) mod gate;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};

use super::Shared;
use super::watch::MOVING;
use crate::cluster::config_endpoint::CLUSTER_KEY;
use crate::cluster::rebalance::{Host, Shares};
use crate::cluster::replication::Recovery;
use crate::cluster::{Node, NodeHealth, NodeList};
use crate::store::ScanCursor;
pub(super) use carrier::LinkItems;

pub(crate) struct NodeRebalance {
    pub(crate) shares: Shares<ScanCursor>,
    /// Has a message when the shares may have to be saved.
    pub(crate) changes: Receiver<()>,
    notifier: Sender<()>,
    /// Counts the large messages that are being received, see `transfer/message.rs`.
    uploads: Arc<()>,
}

impl Default for NodeRebalance {
    fn default() -> Self {
        let (notifier, changes) = crossbeam_channel::bounded(1);
        Self {
            shares: Shares::default(),
            changes,
            notifier,
            uploads: Arc::default(),
        }
    }
}

impl NodeRebalance {
    fn notify(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.notifier.try_send(());
    }
}

impl Host for Shared {
    fn served_list(&self) -> Option<NodeList> {
        self.endpoint.view().node_list().cloned()
    }

    fn serve_list(&self, list: &NodeList) {
        if self.endpoint.source() == "none" {
            let no_waker = || std::task::Waker::noop().clone();
            // The reply shows which list is served.
            drop(self.endpoint.set(CLUSTER_KEY, 0, &list.encode(), no_waker));
        }
    }

    fn value_size(&self, key: &[u8]) -> usize {
        let size = self
            .store
            .value_size(&self.store.key(key), self.clock.now());
        size.unwrap_or(0) as usize
    }

    fn has_state_file(&self) -> bool {
        self.settings.at_startup().cluster.state_file.is_some()
    }

    fn expiry_clock(&self) -> Duration {
        Duration::from_millis(self.clock.moved_uptime_ms())
    }

    fn set_gated(&self, is_gated: bool) {
        self.hub.set_bit(MOVING, is_gated);
        self.rebalance.notify();
    }

    fn is_replication_paused(&self) -> Option<bool> {
        Some(self.replication()?.engine.is_paused())
    }

    fn recovery(&self) -> Option<Recovery> {
        Some(self.replication()?.engine.recovery())
    }

    fn report_dropped_items(&self) {
        log::warn!(
            "cluster: dropping the replicated items, because a rebalance keeps the peers from confirming them after this restart"
        );
    }

    fn owed_nodes(&self) -> Vec<Node> {
        (self.replication()).map_or_else(Vec::new, |it| it.engine.owed_nodes())
    }

    fn reachable_nodes(&self) -> Vec<Node> {
        let states = self.endpoint.states();
        let is_reachable = |node: &&Node| {
            let mut states = states.iter().filter(|it| it.reach == NodeHealth::Reachable);
            states.any(|it| it.name == node.name() && it.port == node.port())
        };
        let view = self.endpoint.view();
        view.nodes().iter().filter(is_reachable).cloned().collect()
    }
}
