//! Keeps each key identical on its old and its new node while clients use both node lists.
//!
//! ```text
//!   client with the old list --set--> [cas 7]   ==migrate==>   [cas 10^15 + 1] <--get-- client with the new list
//!                                     [cas 10^15 + 2]
//! ```
//!
//! The migrated item and its source are both given a CAS value from this rebalance's range (`cas_range.rs`). Any
//! other new CAS value thus marks a client write that has not been migrated yet. Because the CAS values are stored on
//! the nodes, a new process can resume the rebalance if this one is killed.
//!
//! If both nodes have such a write, or if one item is missing and it is unknown when it was deleted, the changes cannot
//! be ordered. The key is then deleted, because a miss is better than a stale value. The exception is two numeric
//! values: they are assumed to be counters, and the larger one wins.

use std::collections::{BTreeMap, BTreeSet};

use super::channel::{CasUpdate, MigrationItem, MigrationResult, NodeIndex};
use super::phases::{Rebalance, UnconfirmedItem};
use crate::client::ClientResult;
use crate::client::rebalance::nodes::change_feed::Effect;
use crate::protocol::number::unsigned;

/// A key, and what clients have done to it on each node.
pub(crate) type ChangedKey = (Vec<u8>, BTreeMap<NodeIndex, Effect>);

/// A key, and its state on each node where clients look for it.
type LinkedKey = (Vec<u8>, Vec<KeyState>);

/// The CAS value that each original item had when it was read, by node and key. `None` if the item changed between the
/// reads for different targets, or if another node of the key does not get it.
type Originals = BTreeMap<(NodeIndex, Vec<u8>), Option<u64>>;

struct KeyState {
    node: NodeIndex,
    effect: Option<Effect>,
    cas: Option<u64>,
}

enum Decision {
    Keep,
    Delete,
    /// Migrate the item from this node to the targets.
    Migrate(NodeIndex, Targets),
    /// Clients have changed the item on these nodes in an unknown order, so the largest numeric value wins.
    MigrateLargest(Vec<NodeIndex>),
}

/// Selects the nodes to which an item is migrated, by whether they already have its key.
#[derive(Clone, Copy)]
enum Targets {
    All,
    WithKey,
    WithoutKey,
}

impl Targets {
    fn includes(self, state: &KeyState) -> bool {
        match self {
            Self::All => true,
            Self::WithKey => state.cas.is_some(),
            Self::WithoutKey => state.cas.is_none(),
        }
    }
}

/// How the keys that need synchronizing were found.
#[derive(Clone, Copy)]
pub(crate) enum KeySource {
    /// The change feed reported client writes to the keys.
    ChangeFeed,
    /// A scan of this node found the keys, so client writes to them may have been missed.
    Scan(NodeIndex),
}

impl KeySource {
    fn scanned_node(self) -> Option<NodeIndex> {
        match self {
            Self::ChangeFeed => None,
            Self::Scan(node) => Some(node),
        }
    }

    fn is_scan(self) -> bool {
        matches!(self, Self::Scan(_))
    }
}

impl Rebalance<'_> {
    /// Synchronizes each key across its old and new nodes.
    pub(crate) async fn sync(
        &mut self,
        batch: Vec<ChangedKey>,
        source: KeySource,
    ) -> ClientResult<()> {
        let keys = self.linked_keys(batch, source).await;
        let mut deletions: BTreeMap<NodeIndex, Vec<(Vec<u8>, u64)>> = BTreeMap::new();
        let mut discards: BTreeMap<NodeIndex, Vec<Vec<u8>>> = BTreeMap::new();
        let mut migrations: BTreeMap<(NodeIndex, NodeIndex), Vec<MigrationItem>> = BTreeMap::new();
        let mut originals = Originals::new();
        for (key, states) in keys {
            let mut decision = self.decide(&key, &states, source);
            if let Decision::MigrateLargest(nodes) = decision {
                self.counts.conflicts += 1;
                decision = match self.largest(&key, &nodes).await {
                    Some(from) => Decision::Migrate(from, Targets::All),
                    None => Decision::Delete,
                };
            }
            let (from, targets) = match decision {
                Decision::Keep => continue,
                Decision::Delete | Decision::MigrateLargest(_) => {
                    for state in &states {
                        let Some(cas) = state.cas else { continue };
                        if self.may_be_stale(state.node) {
                            // A busy counter would always have another CAS value, and so outlast the scan.
                            discards.entry(state.node).or_default().push(key.clone());
                        } else {
                            let items = deletions.entry(state.node).or_default();
                            items.push((key.clone(), cas));
                        }
                        if !self.cas_range.contains(cas) && !self.is_duplicate(state.node, cas) {
                            // We are deleting a value that a client wrote, and an older value may reach another node in
                            // the meantime. Queue the key as if a client had deleted it, so that the next round deletes
                            // that older value too.
                            self.queue_change(state.node, key.clone(), Effect::Deleted);
                        }
                    }
                    continue;
                }
                Decision::Migrate(from, targets) => (from, targets),
            };
            let cas_range = self.cas_range;
            let is_unconfirmed = |cas| cas_range.is_unconfirmed(cas, u64::MAX);
            for state in states.iter().filter(|state| state.node != from) {
                if !targets.includes(state) {
                    originals.insert((from, key.clone()), None);
                } else {
                    let item = MigrationItem {
                        key: key.clone(),
                        replaces_cas: state.cas,
                        cas: match state.cas.is_none_or(is_unconfirmed)
                            && self.can_clients_use_new_list()
                        {
                            true => self.cas_range.take_unconfirmed(),
                            false => self.cas_range.take(),
                        },
                    };
                    migrations.entry((from, state.node)).or_default().push(item);
                }
            }
        }
        for (node, keys) in discards {
            self.lock.check(node).await?;
            self.channel.discard(node, keys).await;
        }
        for (node, items) in deletions {
            self.delete(node, items).await?;
        }
        self.migrate_and_mark(migrations, originals, source).await
    }

    /// Whether this is a failed node that has come back, and a scan has yet to delete the items that it has brought.
    fn may_be_stale(&self, node: NodeIndex) -> bool {
        self.routes.has_failed(node) && !self.scanned.contains(&node)
    }

    /// Whether clients may already be using the new list.
    fn can_clients_use_new_list(&self) -> bool {
        self.channel.is_interruptible.get()
    }

    /// Reads the CAS value of each key on its old and new nodes.
    async fn linked_keys(&self, batch: Vec<ChangedKey>, source: KeySource) -> Vec<LinkedKey> {
        let mut keys: Vec<LinkedKey> = Vec::new();
        for (key, effects) in batch {
            let begin = keys.len();
            for node in effects.keys().copied().chain(source.scanned_node()) {
                let is_known = |(_, states): &LinkedKey| states.iter().any(|it| it.node == node);
                let nodes = self.routes.linked(&key, node);
                if nodes.len() < 2 || keys[begin..].iter().any(is_known) {
                    continue;
                }
                let reachable = nodes.into_iter().filter(|it| self.reachable.contains(it));
                let states = reachable.map(|node| KeyState {
                    node,
                    effect: effects.get(&node).copied(),
                    cas: None,
                });
                keys.push((key.clone(), states.collect()));
            }
        }
        for node in self.reachable() {
            let states = keys.iter_mut().filter_map(|(key, states)| {
                let state = states.iter_mut().find(|state| state.node == node)?;
                Some((key.clone(), state))
            });
            let (names, states): (Vec<_>, Vec<_>) = states.unzip();
            if !names.is_empty() {
                let cas_values = self.channel.cas_values(node, names).await;
                for (state, cas) in states.into_iter().zip(cas_values) {
                    state.cas = cas;
                }
            }
        }
        keys
    }

    fn decide(&mut self, key: &[u8], states: &[KeyState], source: KeySource) -> Decision {
        let is_changed = |state: &&KeyState| {
            state.cas.is_some_and(|cas| {
                // A write reported by the change feed also counts as a change. The CAS value alone would miss a write
                // that happened just before `start_cas` was sampled.
                let is_reported = !self.is_published && state.effect >= Some(Effect::Stored);
                let is_reported = is_reported && !self.cas_range.contains(cas);
                let start_cas = self.nodes[&state.node].start_cas;
                is_reported || self.cas_range.is_changed(cas, start_cas)
            })
        };
        let changed: Vec<NodeIndex> = states.iter().filter(is_changed).map(|it| it.node).collect();
        let is_deleted = |state: &KeyState| match (state.effect, state.cas) {
            (Some(Effect::Stored | Effect::Deleted), None) => true,
            // A client deleted the key here, but the migration may have recreated it afterwards. If the item is a
            // migrated one, the deletion must still take effect.
            (Some(Effect::Deleted), Some(cas)) => self.cas_range.is_migrated(cas),
            _ => false,
        };
        if states.iter().any(is_deleted) {
            // A value on another node may be older than the deletion. Deleting the key everywhere is safe whichever
            // came first, because a cache may always miss.
            self.counts.conflicts += u64::from(!changed.is_empty());
            return Decision::Delete;
        }
        // A failed node that has come back may still have a value from before its failure, or one that a client has
        // derived from it, as with `incr`. Its value may also be the last write, so no value of the key can be trusted.
        let is_undated = |state: &KeyState| self.may_be_stale(state.node) && state.cas.is_some();
        if states.iter().any(is_undated) {
            self.counts.unsure += 1;
            return Decision::Delete;
        }
        let is_missing = states.iter().any(|state| state.cas.is_none());
        let is_unconfirmed = |cas| self.cas_range.is_unconfirmed(cas, self.compared_from);
        let is_unsure = is_missing && !changed.is_empty()
            || states
                .iter()
                .filter_map(|state| state.cas)
                .any(is_unconfirmed);
        if source.is_scan() && self.is_published && is_unsure && changed.len() < 2 {
            // After this value was written, a client may have deleted the key while the change feed was not being read.
            // Delete the key, so that the value cannot come back.
            self.counts.unsure += 1;
            return Decision::Delete;
        }
        let is_stored = |state: &KeyState| state.effect >= Some(Effect::Stored);
        match changed[..] {
            [] => {}
            [from] if !self.is_published || states.iter().any(is_stored) || source.is_scan() => {
                return Decision::Migrate(from, Targets::All);
            }
            // Only the expiry has changed, so update only the nodes that have the key.
            [from] => return Decision::Migrate(from, Targets::WithKey),
            _ => return Decision::MigrateLargest(changed),
        }
        let is_touched = |state: &&KeyState| state.cas.is_some() && state.effect.is_some();
        if let Some(state) = states.iter().find(is_touched) {
            // Only the expiry has changed, so update only the nodes that have the key.
            return Decision::Migrate(state.node, Targets::WithKey);
        }
        if !source.is_scan() || !is_missing {
            return Decision::Keep;
        }
        // The duplicates were complete when this rebalance began. If one is missing now, a client may have deleted it,
        // and the change feed has yet to report that.
        let is_duplicate = |state: &KeyState| {
            state
                .cas
                .is_some_and(|cas| self.is_duplicate(state.node, cas))
        };
        let is_gone =
            |state: &KeyState| state.cas.is_none() && self.routes.is_old_owner(key, state.node);
        if states.iter().any(is_duplicate) && states.iter().any(is_gone) {
            return Decision::Delete;
        }
        // Until the new list is published, the old nodes are authoritative, even if they have lost the item. A key that
        // is missing on its new node may simply not have been migrated yet.
        let is_original = |state: &&KeyState| {
            let is_own = state
                .cas
                .is_some_and(|cas| !self.cas_range.is_migrated(cas));
            is_own && self.routes.is_old_owner(key, state.node)
        };
        match states.iter().find(is_original) {
            Some(state) if !self.is_published => Decision::Migrate(state.node, Targets::WithoutKey),
            _ => Decision::Delete,
        }
    }

    /// Returns the node with the largest value, or `None` unless all values are numbers.
    async fn largest(&self, key: &[u8], nodes: &[NodeIndex]) -> Option<NodeIndex> {
        let mut largest = None;
        for &node in nodes {
            let (_, value) = self.channel.get(node, key.to_vec()).await?;
            largest = largest.max(Some((unsigned(value.trim_ascii_end())?, node)));
        }
        largest.map(|(_, node)| node)
    }

    /// Migrates items. Once an item that a client has written is stored on all other nodes of its key, the original is
    /// marked as migrated by giving it a CAS value from this rebalance's range.
    async fn migrate_and_mark(
        &mut self,
        migrations: BTreeMap<(NodeIndex, NodeIndex), Vec<MigrationItem>>,
        mut originals: Originals,
        source: KeySource,
    ) -> ClientResult<()> {
        // An item counts once, however many nodes receive it.
        let mut migrated = BTreeSet::new();
        for ((from, to), migrations) in migrations {
            self.lock.check(to).await?;
            let results = self.channel.migrate(from, to, migrations.clone()).await;
            // If an item cannot be stored, the value that it should have replaced is stale and must be deleted.
            let mut missing = Vec::new();
            for (item, result) in migrations.into_iter().zip(results) {
                let stored = match result {
                    MigrationResult::Stored(cas) => Some(cas),
                    _ => None,
                };
                let original = originals.entry((from, item.key.clone()));
                let original = original.or_insert(stored);
                *original = original.filter(|original| Some(*original) == stored);
                match result {
                    MigrationResult::Stored(_) | MigrationResult::StoredStale => {
                        migrated.insert((from, item.key.clone()));
                        if self.cas_range.is_unconfirmed(item.cas, u64::MAX) {
                            self.unconfirmed.push(UnconfirmedItem {
                                written_at: self.channel.now.get(),
                                node: to,
                                key: item.key,
                                cas: item.cas,
                            });
                        }
                        continue;
                    }
                    MigrationResult::Retry => {
                        self.queue_change(from, item.key, Effect::Stored);
                        continue;
                    }
                    MigrationResult::Full => self.counts.cold += 1,
                    MigrationResult::Refused(error) => self.skip(&item.key, &error),
                    MigrationResult::Gone => {}
                }
                missing.extend(item.replaces_cas.map(|cas| (item.key, cas)));
            }
            self.delete(to, missing).await?;
        }
        let is_initial_scan = source.is_scan() && !self.is_published && self.compared_from == 0;
        match is_initial_scan {
            true => self.counts.migrated += migrated.len() as u64,
            false => self.counts.migrated_again += migrated.len() as u64,
        }
        let mut updates: BTreeMap<NodeIndex, Vec<CasUpdate>> = BTreeMap::new();
        for ((node, key), cas) in originals {
            let start_cas = self.nodes[&node].start_cas;
            let is_changed = |cas: &u64| self.cas_range.is_changed(*cas, start_cas);
            let linked = self.routes.linked(&key, node);
            // If one of the key's nodes is unreachable, it has not received the item, so do not mark the original as
            // migrated. A failed node is exempt, because its items are not trusted when it comes back.
            let has_item =
                |it: &NodeIndex| self.reachable.contains(it) || self.routes.has_failed(*it);
            let is_everywhere = linked.iter().all(has_item);
            if let Some(cas) = cas.filter(|cas| is_everywhere && is_changed(cas)) {
                let update = CasUpdate {
                    key,
                    expected_cas: cas,
                    new_cas: self.cas_range.take_for_original(),
                };
                updates.entry(node).or_default().push(update);
            }
        }
        self.set_cas(updates).await
    }

    /// Applies the CAS updates to each node, after checking that we still hold the rebalance lock there.
    pub(crate) async fn set_cas(
        &mut self,
        updates: BTreeMap<NodeIndex, Vec<CasUpdate>>,
    ) -> ClientResult<()> {
        for (node, updates) in updates {
            self.lock.check(node).await?;
            self.channel.set_cas(node, updates).await;
        }
        Ok(())
    }
}
