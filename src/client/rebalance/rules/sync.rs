//! Keeps each key identical on its old and its new node while clients use both node lists.
//!
//! ```text
//!   client with the old list --set--> [cas 7]   ==migrate==>   [cas 10^15 + 1] <--get-- client with the new list
//!                                     [cas 10^15 + 2]
//! ```
//!
//! The migrated item and its source are both given a CAS value from this rebalance's range (`copy_numbers.rs`). Any
//! other new CAS value thus marks a client write that has not been migrated yet. That state is on the nodes, so it is
//! also available to a command that resumes after this one was killed.
//!
//! If both nodes have such a write, or if one item is missing and it is unknown when it was deleted, the changes cannot
//! be ordered. The key is then deleted, because a miss is better than a stale value. The exception is two numeric
//! values: they are assumed to be counters, and the larger one wins.

use std::collections::BTreeMap;

use super::node_change::{NodeChange, UnconfirmedItem};
use super::port::{CasUpdate, Copied, MigrationItem, Place};
use crate::client::ClientResult;
use crate::client::rebalance::nodes::change_feed::Effect;
use crate::protocol::number::unsigned;

/// A key, and what clients have done to it on each node.
pub(in crate::client::rebalance) type ChangedKey = (Vec<u8>, BTreeMap<Place, Effect>);

/// A key, and its state on each node where clients look for it.
type LinkedKey = (Vec<u8>, Vec<Side>);

struct Side {
    place: Place,
    effect: Option<Effect>,
    cas: Option<u64>,
}

enum Decision {
    Keep,
    Delete,
    /// Migrate the item from this node to the targets.
    Copy(Place, Targets),
    /// Clients have changed the item on these nodes in an unknown order, so the largest numeric value wins.
    MigrateLargest(Vec<Place>),
}

/// Selects the nodes to which an item is migrated, by whether they already have its key.
#[derive(Clone, Copy)]
enum Targets {
    All,
    WithKey,
    WithoutKey,
}

impl Targets {
    fn includes(self, side: &Side) -> bool {
        match self {
            Self::All => true,
            Self::WithKey => side.cas.is_some(),
            Self::WithoutKey => side.cas.is_none(),
        }
    }
}

/// How the keys that need synchronizing were found.
#[derive(Clone, Copy)]
pub(in crate::client::rebalance) enum KeySource {
    /// The change feed reported client writes to the keys.
    ChangeFeed,
    /// A scan of this node found the keys, so client writes to them may have been missed.
    Scan(Place),
}

impl KeySource {
    fn scanned_node(self) -> Option<Place> {
        match self {
            Self::ChangeFeed => None,
            Self::Scan(place) => Some(place),
        }
    }

    fn is_scan(self) -> bool {
        matches!(self, Self::Scan(_))
    }
}

impl NodeChange<'_> {
    /// Synchronizes each key across its old and new nodes.
    pub(in crate::client::rebalance) async fn sync(
        &mut self,
        batch: Vec<ChangedKey>,
        source: KeySource,
    ) -> ClientResult<()> {
        let keys = self.linked_keys(batch, source).await;
        let mut deletions: BTreeMap<Place, Vec<(Vec<u8>, u64)>> = BTreeMap::new();
        let mut copies: BTreeMap<(Place, Place), Vec<MigrationItem>> = BTreeMap::new();
        for (key, sides) in keys {
            let mut decision = self.decide(&key, &sides, source);
            if let Decision::MigrateLargest(places) = decision {
                self.counts.conflicts += 1;
                decision = match self.largest(&key, &places).await {
                    Some(from) => Decision::Copy(from, Targets::All),
                    None => Decision::Delete,
                };
            }
            let (from, targets) = match decision {
                Decision::Keep => continue,
                Decision::Delete | Decision::MigrateLargest(_) => {
                    for side in &sides {
                        let Some(cas) = side.cas else { continue };
                        let items = deletions.entry(side.place).or_default();
                        items.push((key.clone(), cas));
                        if !self.numbers.has(cas) {
                            // This deletes an item that a client wrote, so queue it for the next round as if a client
                            // had deleted it. Otherwise an older value that reaches another node in the meantime could
                            // survive.
                            self.note(side.place, key.clone(), Effect::Deleted);
                        }
                    }
                    continue;
                }
                Decision::Copy(from, targets) => (from, targets),
            };
            let numbers = self.numbers;
            let is_unconfirmed = |cas| numbers.is_unconfirmed(cas, u64::MAX);
            for side in sides {
                if side.place != from && targets.includes(&side) {
                    let copy = MigrationItem {
                        key: key.clone(),
                        over: side.cas,
                        cas: match side.cas.is_none_or(is_unconfirmed) && self.is_shared() {
                            true => self.numbers.take_unconfirmed(),
                            false => self.numbers.take(),
                        },
                    };
                    copies.entry((from, side.place)).or_default().push(copy);
                }
            }
        }
        for (place, items) in deletions {
            self.delete(place, items).await?;
        }
        self.migrate_and_mark(copies, source).await
    }

    /// Whether clients may already be using the new list.
    fn is_shared(&self) -> bool {
        self.port.is_interruptible.get()
    }

    /// Reads the cas of each key on its nodes.
    async fn linked_keys(&self, batch: Vec<ChangedKey>, source: KeySource) -> Vec<LinkedKey> {
        let mut keys: Vec<LinkedKey> = Vec::new();
        for (key, effects) in batch {
            let begin = keys.len();
            for place in effects.keys().copied().chain(source.scanned_node()) {
                let is_known = |(_, sides): &LinkedKey| sides.iter().any(|it| it.place == place);
                let places = self.routes.linked(&key, place);
                if places.len() < 2 || keys[begin..].iter().any(is_known) {
                    continue;
                }
                let answering = places.into_iter().filter(|it| self.places.contains(it));
                let sides = answering.map(|place| Side {
                    place,
                    effect: effects.get(&place).copied(),
                    cas: None,
                });
                keys.push((key.clone(), sides.collect()));
            }
        }
        for place in self.places() {
            let sides = keys.iter_mut().filter_map(|(key, sides)| {
                let side = sides.iter_mut().find(|side| side.place == place)?;
                Some((key.clone(), side))
            });
            let (names, sides): (Vec<_>, Vec<_>) = sides.unzip();
            if !names.is_empty() {
                let versions = self.port.versions(place, names).await;
                for (side, cas) in sides.into_iter().zip(versions) {
                    side.cas = cas;
                }
            }
        }
        keys
    }

    fn decide(&mut self, key: &[u8], sides: &[Side], source: KeySource) -> Decision {
        let is_changed = |side: &&Side| {
            side.cas.is_some_and(|cas| {
                // A write reported by the change feed also counts as a change. Its CAS value may not reveal it, because
                // the write may predate the sampling of the node's CAS counter (`boundary`).
                let is_reported = !self.is_listed && side.effect >= Some(Effect::Stored);
                let is_reported = is_reported && !self.numbers.has(cas);
                let boundary = self.nodes[&side.place].boundary;
                is_reported || self.numbers.is_changed(cas, boundary)
            })
        };
        let changed: Vec<Place> = sides.iter().filter(is_changed).map(|it| it.place).collect();
        let is_deleted = |side: &Side| match (side.effect, side.cas) {
            (Some(Effect::Stored | Effect::Deleted), None) => true,
            // A client deleted the key here, but the migration may have recreated it afterwards. If the item is a
            // migrated one, the deletion must still take effect.
            (Some(Effect::Deleted), Some(cas)) => self.numbers.is_copy(cas),
            _ => false,
        };
        if sides.iter().any(is_deleted) {
            // A value on another node may be older than the deletion. A miss is correct for either order.
            self.counts.conflicts += u64::from(!changed.is_empty());
            return Decision::Delete;
        }
        let is_missing = sides.iter().any(|side| side.cas.is_none());
        let is_unconfirmed = |cas| self.numbers.is_unconfirmed(cas, self.compared_from);
        let is_unsure = is_missing && !changed.is_empty()
            || sides.iter().filter_map(|side| side.cas).any(is_unconfirmed);
        if source.is_scan() && self.is_listed && is_unsure && changed.len() < 2 {
            // After this value was written, a client may have deleted the key without this command seeing it. Delete
            // the key, so that the value cannot come back.
            self.counts.unsure += 1;
            return Decision::Delete;
        }
        let is_stored = |side: &Side| side.effect >= Some(Effect::Stored);
        match changed[..] {
            [] => {}
            [from] if !self.is_listed || sides.iter().any(is_stored) || source.is_scan() => {
                return Decision::Copy(from, Targets::All);
            }
            // Only the expiry has changed, so update only the nodes that have the key.
            [from] => return Decision::Copy(from, Targets::WithKey),
            _ => return Decision::MigrateLargest(changed),
        }
        let is_touched = |side: &&Side| side.cas.is_some() && side.effect.is_some();
        if let Some(side) = sides.iter().find(is_touched) {
            // Only the expiry has changed, so update only the nodes that have the key.
            return Decision::Copy(side.place, Targets::WithKey);
        }
        if !source.is_scan() || !is_missing {
            return Decision::Keep;
        }
        // Until the new list is published, the old nodes are authoritative, even if they have lost the item. A key that
        // is missing on its new node may simply not have been migrated yet.
        let is_original = |side: &&Side| {
            let is_own = side.cas.is_some_and(|cas| !self.numbers.is_copy(cas));
            is_own && self.routes.is_used_before(key, side.place)
        };
        match sides.iter().find(is_original) {
            Some(side) if !self.is_listed => Decision::Copy(side.place, Targets::WithoutKey),
            _ => Decision::Delete,
        }
    }

    /// Returns the node with the largest value, or `None` unless all values are numbers.
    async fn largest(&self, key: &[u8], places: &[Place]) -> Option<Place> {
        let mut largest = None;
        for &place in places {
            let (_, value) = self.port.get(place, key.to_vec()).await?;
            largest = largest.max(Some((unsigned(value.trim_ascii_end())?, place)));
        }
        largest.map(|(_, place)| place)
    }

    /// Migrates items. Once an item that a client has written is stored on all its target nodes, the original is marked
    /// as migrated by giving it a CAS value from this rebalance's range.
    async fn migrate_and_mark(
        &mut self,
        copies: BTreeMap<(Place, Place), Vec<MigrationItem>>,
        source: KeySource,
    ) -> ClientResult<()> {
        // The CAS value that each original item had when it was read. `None` if the item changed between the reads for
        // different targets, or if a target did not store it.
        let mut originals: BTreeMap<(Place, Vec<u8>), Option<u64>> = BTreeMap::new();
        for ((from, to), copies) in copies {
            self.lock.check(to).await?;
            let results = self.port.copy(from, to, copies.clone()).await;
            // If an item cannot be stored, the value that it should have replaced is stale and must be deleted.
            let mut missing = Vec::new();
            for (copy, result) in copies.into_iter().zip(results) {
                let stored = match result {
                    Copied::Stored(cas) => Some(cas),
                    _ => None,
                };
                let original = originals.entry((from, copy.key.clone()));
                let original = original.or_insert(stored);
                *original = original.filter(|original| Some(*original) == stored);
                match result {
                    Copied::Stored(_) | Copied::StoredStale => {
                        if self.numbers.is_unconfirmed(copy.cas, u64::MAX) {
                            self.unconfirmed.push(UnconfirmedItem {
                                written_at: self.port.now.get(),
                                place: to,
                                key: copy.key,
                                cas: copy.cas,
                            });
                        }
                        if source.is_scan() && !self.is_listed {
                            self.counts.copied += 1;
                        } else {
                            self.counts.again += 1;
                        }
                        continue;
                    }
                    Copied::Lost => {
                        self.note(from, copy.key, Effect::Stored);
                        continue;
                    }
                    Copied::Full => self.counts.cold += 1,
                    Copied::Refused(error) => self.skip(&copy.key, &error),
                    Copied::Gone => {}
                }
                missing.extend(copy.over.map(|over| (copy.key, over)));
            }
            self.delete(to, missing).await?;
        }
        let mut marks: BTreeMap<Place, Vec<CasUpdate>> = BTreeMap::new();
        for ((place, key), cas) in originals {
            let boundary = self.nodes[&place].boundary;
            let is_changed = |cas: &u64| self.numbers.is_changed(*cas, boundary);
            let linked = self.routes.linked(&key, place);
            // If one of the key's nodes is unreachable, it has not received the item, so do not mark the original as
            // migrated.
            let is_everywhere = linked.iter().all(|it| self.places.contains(it));
            if let Some(cas) = cas.filter(|cas| is_everywhere && is_changed(cas)) {
                let mark = CasUpdate {
                    key,
                    expected_cas: cas,
                    new_cas: self.numbers.take_mark(),
                };
                marks.entry(place).or_default().push(mark);
            }
        }
        self.mark(marks).await
    }

    /// Changes the CAS values of items, on each node after checking that its lock is still held.
    pub(in crate::client::rebalance) async fn mark(
        &mut self,
        marks: BTreeMap<Place, Vec<CasUpdate>>,
    ) -> ClientResult<()> {
        for (place, marks) in marks {
            self.lock.check(place).await?;
            self.port.mark(place, marks).await;
        }
        Ok(())
    }
}
