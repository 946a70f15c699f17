//! Finds clients that still use the old node list after they should have switched.
//!
//! Only requests for keys count. Discovery requests, `stats` and the health checks of a load balancer have none.

use std::collections::BTreeMap;

use super::rules::channel::NodeIndex;
use super::rules::routes::Routes;
use crate::cluster::request_sample::{OUTLIER_KEY_COUNT, RequestSample};

/// The nodes that got requests which only a client with the old list sends, each with the key of one such request. The
/// sample covers `reachable` nodes, and has their indices in `routes`.
pub(super) fn nodes_in_use<'s>(
    routes: &Routes,
    sample: &'s RequestSample,
    reachable: &[NodeIndex],
) -> BTreeMap<NodeIndex, &'s [u8]> {
    let mut keys = sample.nodes_by_key();
    // A health check may request its key from every node. So do clients with both lists, but with more than a few keys.
    let is_everywhere = |nodes: &[NodeIndex]| nodes.len() >= reachable.len().max(2);
    if keys.values().filter(|nodes| is_everywhere(nodes)).count() <= OUTLIER_KEY_COUNT {
        keys.retain(|_, nodes| !is_everywhere(nodes));
    }
    let mut in_use = BTreeMap::new();
    for (key, nodes) in keys {
        let outdated = nodes.into_iter().filter(|&node| {
            !routes.is_in_new_list(node)
                || routes.is_old_owner(key, node) && !routes.is_new_owner(key, node)
        });
        in_use.extend(outdated.map(|node| (node, key)));
    }
    in_use
}
