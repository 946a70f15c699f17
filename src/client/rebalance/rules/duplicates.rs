//! Keeps the duplicates of a rebalance for all hashing schemes from coming back as stale values.
//!
//! If the scheme is unknown, a rebalance leaves each item on every node where some scheme would look for it. Clients
//! then change only one of these duplicates. The next rebalance can tell which, still without knowing the scheme:
//!
//! * If a client has written the key on one node, that item is current.
//! * If all duplicates are present and unchanged, they are all current.
//! * Otherwise a client may have deleted the key, so none of its items can be trusted.
//!
//! To recognize client writes, each node keeps a record of the stage `Duplicates` with its own starting CAS value. If a
//! node is down or has lost its items, nearly every key looks deleted, so the next rebalance needs to know the scheme.

use std::collections::BTreeMap;

use super::cas_range::{MigrationCasRange, is_counted};
use super::channel::{ListFrom, NodeIndex};
use super::phases::Rebalance;
use crate::client::ClientResult;
use crate::client::key::is_nameable;
use crate::client::rebalance::record::{RebalanceRecord, RebalanceStage};
use crate::cluster::own_keys::NODE_CHANGE_RECORD;

/// What has happened to an item since the rebalance that left the duplicates.
#[derive(Clone, Copy, Eq, PartialEq)]
enum ItemAge {
    Unchanged,
    Written,
    /// The CAS value was chosen by a client or by an interrupted rebalance.
    Unknown,
}

/// The CAS values that the last rebalance has left on the nodes.
#[derive(Clone)]
pub(super) struct Duplicates {
    cas_range: MigrationCasRange,
    /// For each reachable node of the old list.
    start_cas_values: BTreeMap<NodeIndex, u64>,
}

impl Duplicates {
    pub(super) fn contains(&self, node: NodeIndex, cas: u64) -> bool {
        self.start_cas_values.contains_key(&node) && self.age(node, cas) == ItemAge::Unchanged
    }

    fn age(&self, node: NodeIndex, cas: u64) -> ItemAge {
        let start_cas = self.start_cas_values[&node];
        if is_counted(cas, start_cas) {
            ItemAge::Written
        } else if self.cas_range.is_changed(cas, start_cas) {
            ItemAge::Unknown
        } else {
            ItemAge::Unchanged
        }
    }
}

/// Selects the nodes whose item is current, from the nodes that have a key and those on which clients may look for it.
fn current_nodes(items: &[(NodeIndex, ItemAge)], owners: &[NodeIndex]) -> Vec<NodeIndex> {
    let is_duplicate = |owner: &NodeIndex| items.contains(&(*owner, ItemAge::Unchanged));
    let changed = items.iter().filter(|(_, age)| *age != ItemAge::Unchanged);
    match changed.collect::<Vec<_>>()[..] {
        [] if owners.iter().all(is_duplicate) => owners.to_vec(),
        [&(node, ItemAge::Written)] => vec![node],
        _ => Vec::new(),
    }
}

impl Rebalance<'_> {
    /// Whether the last rebalance has left this item as a duplicate, and nobody has written it since.
    pub(super) fn is_duplicate(&self, node: NodeIndex, cas: u64) -> bool {
        let duplicates = self.duplicates.as_ref();
        duplicates.is_some_and(|it| it.contains(node, cas)) && !self.cas_range.contains(cas)
    }

    /// Whether each node of the old list is running, and still has the items that the last rebalance has left on it.
    pub(super) async fn has_all_duplicates(&self) -> bool {
        let nodes = 0..self.routes.nodes.len();
        for node in nodes.filter(|node| self.routes.is_in_old_list(*node)) {
            // Unlike the config entry, the record's item is lost with the others in a flush.
            let key = NODE_CHANGE_RECORD.to_vec();
            if !self.reachable.contains(&node) || self.channel.get(node, key).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Reads each node's record of the last rebalance, if that one has left duplicates.
    pub(super) async fn read_duplicates(&self) -> Option<Duplicates> {
        let last = RebalanceRecord::parse(self.options.found.as_deref()?, 0);
        if last.stage != RebalanceStage::Duplicates {
            return None;
        }
        let mut start_cas_values = BTreeMap::new();
        for node in self.reachable() {
            if self.routes.is_in_old_list(node) {
                // A node without the record has lost its items, so clients have written all that it has now.
                let bytes = RebalanceRecord::find(self.channel, &[node]).await;
                let record = RebalanceRecord::parse(&bytes.unwrap_or_default(), 0);
                let start_cas = record.start_cas_values.first().copied().flatten();
                start_cas_values.insert(node, start_cas.unwrap_or(0));
            }
        }
        Some(Duplicates {
            cas_range: last.cas_range,
            start_cas_values,
        })
    }

    pub(super) async fn record_duplicates(&mut self) -> ClientResult<()> {
        for node in self.reachable() {
            let record = RebalanceRecord {
                stage: RebalanceStage::Duplicates,
                cas_range: self.cas_range,
                start_cas_values: vec![Some(self.nodes[&node].start_cas)],
                lists: Vec::new(),
            };
            self.lock.check(node).await?;
            record.store(self.channel, node).await;
        }
        Ok(())
    }

    /// Deletes the duplicates that may be stale.
    pub(super) async fn remove_stale_duplicates(
        &mut self,
        duplicates: &Duplicates,
    ) -> ClientResult<()> {
        for &node in duplicates.start_cas_values.keys() {
            let mut from = ListFrom::Start;
            while let Some(items) = self.list(node, &mut from).await? {
                let keys = items.into_iter().map(|item| item.key);
                let keys: Vec<_> = keys.filter(|key| is_nameable(key)).collect();
                if keys.is_empty() {
                    continue;
                }
                for (node, stale) in self.stale_items(duplicates, keys).await {
                    self.counts.removed += self.delete(node, stale).await?;
                }
            }
        }
        Ok(())
    }

    /// The key and CAS value of each item of these keys that may be stale, by node.
    async fn stale_items(
        &self,
        duplicates: &Duplicates,
        keys: Vec<Vec<u8>>,
    ) -> BTreeMap<NodeIndex, Vec<(Vec<u8>, u64)>> {
        let mut cas_values = Vec::new();
        for &node in duplicates.start_cas_values.keys() {
            cas_values.push((node, self.channel.cas_values(node, keys.clone()).await));
        }
        let mut stale: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (index, key) in keys.iter().enumerate() {
            let items = cas_values.iter();
            let items = items.filter_map(|(node, values)| Some((*node, values[index]?)));
            let age = |(node, cas)| (node, duplicates.age(node, cas));
            let ages: Vec<_> = items.clone().map(age).collect();
            let current = current_nodes(&ages, &self.routes.old_owners(key));
            for (node, cas) in items.filter(|(node, _)| !current.contains(node)) {
                stale.entry(node).or_default().push((key.clone(), cas));
            }
        }
        stale
    }
}

#[cfg(test)]
mod tests {
    use super::ItemAge::{Unchanged, Unknown, Written};
    use super::*;

    #[test]
    fn only_a_single_write_or_a_complete_set_of_duplicates_is_current() {
        let current = |items: &[_]| current_nodes(items, &[0, 1]);
        let all = [(0, Unchanged), (1, Unchanged), (2, Unchanged)];
        assert_eq!(current(&all), [0, 1]);
        assert_eq!(current(&[(0, Unchanged), (1, Written)]), [1]);
        assert_eq!(current(&[(2, Written)]), [2]);
        assert!(current(&all[1..]).is_empty());
        assert!(current(&[(0, Written), (1, Written)]).is_empty());
        assert!(current(&[(0, Unchanged), (1, Unknown)]).is_empty());
    }
}
