//! Finds clients that still use the old node list after they should have switched.
//!
//! Only requests for keys count. Discovery requests, `stats` and the health checks of a load balancer have none.

use std::collections::BTreeMap;

use super::detect_placement::sample_nodes;
use crate::client::{CliContext, ClientResult};
use crate::cluster::rebalance::{NodeIndex, Routes};
use crate::cluster::request_sample::{OUTLIER_KEY_COUNT, RequestSample};

/// The nodes that get requests which only a client with the old list sends, each with the key of one such request.
pub(super) fn find(
    context: &CliContext,
    routes: &Routes,
) -> ClientResult<Vec<(NodeIndex, Vec<u8>)>> {
    let sample: RequestSample = sample_nodes(context, &routes.nodes)?.into_iter().collect();
    let mut keys = sample.nodes_by_key();
    // A health check may request its key from every node. So do clients with both lists, but with more than a few keys.
    let running_count = routes.nodes.len() - sample.down_count();
    let is_everywhere = |nodes: &[NodeIndex]| nodes.len() >= running_count.max(2);
    if keys.values().filter(|nodes| is_everywhere(nodes)).count() <= OUTLIER_KEY_COUNT {
        keys.retain(|_, nodes| !is_everywhere(nodes));
    }
    let mut in_use = BTreeMap::new();
    for (key, nodes) in keys {
        let target = routes.target(key);
        // Clients with the new list fail over from a target that is down, often to the source.
        let has_left = |node| {
            target != node && !sample.is_down(target) && routes.source(key, node) == Some(node)
        };
        let outdated = nodes
            .into_iter()
            .filter(|&node| !routes.is_in_new_list(node) || has_left(node));
        in_use.extend(outdated.map(|node| (node, key.to_vec())));
    }
    Ok(in_use.into_iter().collect())
}
