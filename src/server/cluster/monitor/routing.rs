//! Feeds sampled reads to [`RoutingWindow`], except while clients have a reason to disagree about the nodes.

use crate::cluster::misrouting::RoutingWindow;
use crate::cluster::{Node, NodeHealth};
use crate::session::Shared;

/// How long clients may take to follow a change of the node list, or to fail back. Auto discovery usually polls once a
/// minute.
const SETTLE_S: u32 = 60;

#[derive(Default)]
pub(super) struct RoutingMonitor {
    nodes: Vec<Node>,
    /// `None` unless this node is one of several in the list.
    window: Option<RoutingWindow>,
    /// Reads before this uptime are ignored.
    settled_s: u32,
    evaluated_s: u32,
}

impl RoutingMonitor {
    pub(super) fn update(&mut self, shared: &Shared, nodes: &[Node]) {
        let endpoint = &shared.endpoint;
        let now_s = shared.clock.now().uptime_s;
        if self.nodes != nodes {
            if !self.nodes.is_empty() {
                self.settled_s = now_s.saturating_add(SETTLE_S);
            }
            self.nodes = nodes.to_vec();
            self.window = new_window(shared, nodes);
            endpoint.set_misrouting_clients(Vec::new());
        }
        let Some(window) = &mut self.window else {
            return;
        };
        let states = endpoint.states();
        if states
            .iter()
            .any(|state| state.reach == NodeHealth::Unreachable)
        {
            self.settled_s = now_s.saturating_add(SETTLE_S);
            window.clear();
        }
        for read in endpoint.read_samples().take() {
            if read.uptime_s >= self.settled_s {
                window.add(read);
            }
        }
        if now_s != self.evaluated_s {
            self.evaluated_s = now_s;
            endpoint.set_misrouting_clients(window.misrouting_clients(now_s));
        }
    }
}

fn new_window(shared: &Shared, nodes: &[Node]) -> Option<RoutingWindow> {
    if nodes.len() < 2 {
        return None;
    }
    let own_index = nodes
        .iter()
        .position(|node| shared.endpoint.is_this_node(node))?;
    let config = shared.settings.at_startup();
    let unhashed = config.cluster.copies_unhashed.iter();
    let unhashed: Vec<_> = unhashed.map(|prefix| prefix.as_bytes().to_vec()).collect();
    let delimiter = config.sampling().delimiter;
    Some(RoutingWindow::new(nodes, own_index, &unhashed, delimiter))
}
