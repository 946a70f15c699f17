//! Converts the links that release 0.5.0 has saved into what the current replication engine needs at startup.
//!
//! That release did not mark replicas, so its links are the only evidence of which items are replicas. The current
//! engine would take an unmarked replica for a client's write, and serve it after its original was deleted.

use std::collections::HashSet;
use std::sync::Arc;

use super::replication::{Copies, CopyLimits, SavedLink};
use crate::Node;
use crate::replication::{CopyRule, ItemFilter};

/// The result of [`upgrade_links`].
pub struct UpgradedLinks {
    /// The keys that clients have changed on this node, and that the peer has not acknowledged.
    pub dirty_keys: Vec<Vec<u8>>,
    /// Prefixes, each with a filter for the replicas among its items. They must be deleted before the engine starts.
    pub replicas: Vec<(Vec<u8>, ItemFilter)>,
}

/// The arguments after `links` are the current settings and node list. A link that was saved with other settings, or
/// whose dirty set had overflowed, yields no replicas, because any of its items may have been written by a client.
pub fn upgrade_links(
    links: &[SavedLink],
    rules: &[CopyRule],
    unhashed: &[String],
    node: &Node,
    nodes: &[Node],
) -> UpgradedLinks {
    let dirty_keys: Vec<_> = links
        .iter()
        .flat_map(SavedLink::dirty_keys)
        .cloned()
        .collect();
    let limits = CopyLimits::default();
    let engine = Copies::<()>::new(rules.to_vec(), unhashed.to_vec(), node.clone(), limits, 0);
    let mut replicas = Vec::new();
    if let Some(is_held) = engine.into_replica_filter(nodes, links) {
        let dirty: HashSet<_> = dirty_keys.iter().cloned().collect();
        let filter: ItemFilter = Arc::new(move |key, _| !dirty.contains(key) && is_held(key));
        let prefixes = rules.iter().map(|rule| rule.prefix.clone().into_bytes());
        replicas.extend(prefixes.map(|prefix| (prefix, Arc::clone(&filter))));
    }
    UpgradedLinks {
        dirty_keys,
        replicas,
    }
}
