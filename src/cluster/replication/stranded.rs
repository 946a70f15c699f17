//! The changes of a failover that no link can deliver: the node list or a rule has changed in the meantime, or the
//! replica node has restarted from a snapshot.
//!
//! The primary may still have the previous values, from its file or because it was only unreachable. The replica node
//! therefore names the changed keys in its handshakes, even during a rebalance, and the primary deletes them. If they
//! are too many, it drops all items of the rule. A node that has loaded a file holds its requests until the peers have
//! had time for this: see `readiness/cluster.rs`.
//!
//! Touches are left out, because their values are still right. A backlog from a file can arrive late, or twice, so it
//! applies only to items that the primary has loaded from an older file.

use std::sync::Arc;
use std::time::Duration;

use larder_base::limits::KEY_SIZE_MAX;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::dirty::Change;
use super::items::Items;
use super::message::{FLUSH_COUNT_MAX, Invalidation, LinkName, Obstacle, Reply};
use super::policy::Safeguard;
use super::routing::{LinkId, Role, Rules};
use super::saved::SavedLink;
use super::status::count;
use super::topology::{Links, Topology};
use super::{OutgoingLink, Replication};
use crate::Node;
use crate::own_keys::is_own_key;

/// The number of keys in one handshake, which has a short timeout.
const KEY_COUNT_MAX: usize = 256;

fn hash_name(node: &Node) -> u64 {
    XxHash64::oneshot(node.port().into(), node.name().as_bytes())
}

/// What one peer has yet to be told about one rule.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Backlog {
    /// A hash of the peer's name.
    peer: u64,
    /// The link that carries the backlog. After a restart, it may belong to another rule than `rule_prefix`.
    #[serde(skip)]
    rule: usize,
    rule_prefix: Vec<u8>,
    /// The link whose saved dirty set has the keys, and their number. A file has each key only once.
    saved_link: Option<(LinkName, usize)>,
    /// When the peer was last heard, as Unix time.
    heard_ms: u64,
    /// When the backlog was first saved, as Unix time.
    saved_ms: Option<u64>,
    /// See [`Invalidation`] for the remaining fields.
    sender: u64,
    keys: Vec<Vec<u8>>,
    prefixes: Vec<Vec<u8>>,
    longer_rules: Vec<Vec<u8>>,
}

impl Backlog {
    pub(super) const fn key_count(&self) -> usize {
        self.keys.len()
    }

    fn replace_keys_with_prefix(&mut self) {
        self.prefixes = vec![self.rule_prefix.clone()];
        self.keys = Vec::new();
    }

    /// Must be called if a file has no room for any keys.
    pub(super) fn forget_keys(&mut self) {
        let saved_count = (self.saved_link.as_mut()).map_or(0, |(_, count)| std::mem::take(count));
        if saved_count + self.key_count() > 0 {
            self.replace_keys_with_prefix();
        }
    }

    /// Must be called before the saved dirty sets are dropped.
    pub(super) fn take_saved_keys(&mut self, links: &[SavedLink]) {
        let Some((name, count)) = self.saved_link.take() else {
            return;
        };
        for link in links.iter().filter(|link| link.name == name) {
            link.changes.keys.clone().drain(|key, change| {
                if change != Change::Touched && self.key_count() < count {
                    self.keys.push(key.to_vec());
                }
            });
        }
    }

    const fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty()
    }

    fn is_for(&self, link: &OutgoingLink) -> bool {
        self.rule == link.rule && self.peer == hash_name(&link.peer)
    }
}

/// The highest serial numbers of the items that an invalidation applies to. `None` if it applies to none.
struct Reach {
    of_keys: Option<u64>,
    of_prefixes: Option<u64>,
}

/// A link sends its backlogs in their order. No other lock is taken under this one.
#[derive(Debug)]
pub(super) struct Stranded(Mutex<Vec<Backlog>>);

impl Stranded {
    pub(super) fn restore(mut backlogs: Vec<Backlog>, rules: &Rules) -> Self {
        backlogs.retain(|_| !rules.list().is_empty());
        for backlog in &mut backlogs {
            backlog.rule = rules.of(&backlog.rule_prefix).unwrap_or(0);
        }
        Self(Mutex::new(backlogs))
    }

    /// A peer that lacks a rule gets a backlog after each request, so they are merged.
    fn add(&self, new: Backlog, count_max: usize) {
        let mut backlogs = self.0.lock();
        let is_same = |it: &&mut Backlog| {
            it.peer == new.peer && it.rule_prefix == new.rule_prefix && it.saved_ms.is_none()
        };
        let Some(known) = backlogs.iter_mut().find(is_same) else {
            return backlogs.push(new);
        };
        known.heard_ms = known.heard_ms.max(new.heard_ms);
        known.keys.extend(new.keys);
        known.prefixes.extend(new.prefixes);
        if known.key_count() > count_max || known.prefixes.len() > FLUSH_COUNT_MAX {
            known.replace_keys_with_prefix();
        }
    }

    pub(super) fn offer(&self, link: &OutgoingLink, unix_ms: u64) -> Option<Invalidation> {
        let backlogs = self.0.lock();
        let backlog = backlogs.iter().find(|it| it.is_for(link))?;
        let age = |time_ms| Duration::from_millis(unix_ms.saturating_sub(time_ms));
        Some(Invalidation {
            sender: backlog.sender,
            unheard_for: age(backlog.heard_ms),
            saved_for: backlog.saved_ms.map(age),
            keys: backlog.keys.iter().take(KEY_COUNT_MAX).cloned().collect(),
            prefixes: backlog.prefixes.clone(),
            longer_rules: backlog.longer_rules.clone(),
        })
    }

    /// Takes the reply to a handshake that has carried `sent`.
    pub(super) fn take_reply(&self, link: &OutgoingLink, sent: &Invalidation, reply: &Reply) {
        let mut backlogs = self.0.lock();
        match (reply, backlogs.iter_mut().find(|it| it.is_for(link))) {
            (Reply::Invalidated, Some(backlog)) => {
                if backlog.keys.starts_with(&sent.keys) {
                    backlog.keys.drain(..sent.keys.len());
                }
                backlog.prefixes.retain(|it| !sent.prefixes.contains(it));
                backlogs.retain(|it| !it.is_empty());
            }
            (Reply::Waiting(_), _) => {}
            // The peer runs release 0.13.0, or does not replicate at all.
            _ => backlogs.retain(|it| !it.is_for(link)),
        }
    }

    /// Must be called when a link has got its saved dirty set back.
    pub(super) fn leave_to_link(&self, name: LinkName) {
        (self.0.lock()).retain(|it| it.saved_link.is_none_or(|(link, _)| link != name));
    }

    /// Must be called with the saved links once the first new ones have taken what is theirs.
    pub(super) fn take_saved_keys(&self, links: &[SavedLink]) {
        (self.0.lock().iter_mut()).for_each(|it| it.take_saved_keys(links));
    }

    /// Forgets the peers that have left the list. A later node with the same name has none of their items.
    pub(super) fn keep_listed(&self, nodes: &[Node]) {
        let is_listed = |peer| nodes.iter().any(|node| hash_name(node) == peer);
        self.0.lock().retain(|it| is_listed(it.peer));
    }
}

impl<C: Clone + Default + Eq> Replication<C> {
    /// Must be called when the links of `topology` give way to another list.
    pub(super) fn strand_for_list(
        &self,
        topology: &Topology<C>,
        new_nodes: &[Node],
        items: &dyn Items<Cursor = C>,
    ) {
        let Some(links) = &topology.links else { return };
        for rule in 0..self.rules().len() {
            let placement = self.rules.placement(rule, new_nodes);
            let peerings = links.routing.peerings().enumerate();
            for (peering, (_, peer)) in peerings.filter(|(_, it)| it.0 == rule) {
                // A client with the new list can write a moving key here. That is no failover, and the key's old node
                // may still need the item for the rebalance.
                let stays = |key: &[u8]| {
                    let owner = placement.owner(key).map(|owner| &new_nodes[owner]);
                    owner.is_some_and(|owner| owner.is_same_node(&topology.nodes[peer]))
                };
                self.strand(topology, peering, &stays, items);
            }
        }
    }

    /// Must be called before this node forgets the changes that it has for the primary of a peering.
    pub(super) fn strand(
        &self,
        topology: &Topology<C>,
        peering: usize,
        is_failover: &dyn Fn(&[u8]) -> bool,
        items: &dyn Items<Cursor = C>,
    ) {
        if let Some(backlog) = self.backlog(topology, peering, is_failover, items) {
            self.stranded.add(backlog, self.stranded_count_max());
        }
    }

    /// What the next process must tell the peers.
    pub(super) fn save_stranded(
        &self,
        topology: &Topology<C>,
        items: &dyn Items<Cursor = C>,
    ) -> Vec<Backlog> {
        let mut backlogs = self.stranded.0.lock().clone();
        if let Some(Links { routing, .. }) = &topology.links
            && !topology.has_skipped_list
        {
            backlogs.extend((0..routing.peering_count()).filter_map(|peering| {
                let role = Role::Replica;
                let name = routing.saved_name(LinkId { peering, role });
                let mut backlog = self.backlog(topology, peering, &|_| true, items)?;
                backlog.saved_link = Some((name, std::mem::take(&mut backlog.keys).len()));
                Some(backlog)
            }));
        }
        for backlog in &mut backlogs {
            backlog.saved_ms.get_or_insert(items.unix_ms());
        }
        backlogs
    }

    /// So many keys take about as much memory as they did in their dirty set.
    fn stranded_count_max(&self) -> usize {
        self.limits.queue(1).count
    }

    fn backlog(
        &self,
        topology: &Topology<C>,
        peering: usize,
        is_failover: &dyn Fn(&[u8]) -> bool,
        items: &dyn Items<Cursor = C>,
    ) -> Option<Backlog> {
        if self.pair.is_some() || self.policy.test_omits(Safeguard::Strands) {
            return None;
        }
        let links = topology.links.as_ref()?;
        let (rule, peer) = links.routing.parts(peering);
        let rule_prefix = self.rules.prefix(rule);
        let ends = &links.peerings[peering];
        let failed_at = ends.primary.lock().last_outage();
        let replica = ends.replica.lock();
        // Otherwise, clients have flushed the primary themselves.
        let had_outage = failed_at > replica.synced_at;
        let unheard_for = (items.now()).saturating_sub(replica.heard_at.unwrap_or(links.began));
        let mut has_all_keys = !replica.has_loss();
        let flushes = replica.outbox.flushes.undelivered().iter();
        let prefixes: Vec<_> = (flushes.filter(|it| it.applies_to_peer && had_outage))
            .map(|it| std::cmp::max_by_key(&it.prefix[..], rule_prefix, |it| it.len()).to_vec())
            .collect();
        drop(replica);

        let mut keys = Vec::new();
        for mut stripe in self.stripes.each() {
            let role = Role::Replica;
            let set = stripe.set(LinkId { peering, role });
            let mut changed =
                (set.iter()).filter(|(key, change)| *change != Change::Touched && is_failover(key));
            let room = self.stranded_count_max() - keys.len();
            keys.extend(changed.by_ref().take(room).map(|(key, _)| key.to_vec()));
            has_all_keys &= changed.next().is_none() && set.unrecorded().is_none();
        }
        let is_longer = |it: &&[u8]| it.starts_with(rule_prefix) && *it != rule_prefix;
        let unheard_ms = u64::try_from(unheard_for.as_millis()).unwrap_or(u64::MAX);
        let mut backlog = Backlog {
            peer: hash_name(&topology.nodes[peer]),
            rule,
            rule_prefix: rule_prefix.to_vec(),
            saved_link: None,
            saved_ms: None,
            heard_ms: items.unix_ms().saturating_sub(unheard_ms),
            sender: hash_name(&topology.nodes[links.routing.own]),
            keys,
            prefixes,
            longer_rules: (self.prefixes().filter(is_longer).map(<[u8]>::to_vec)).collect(),
        };
        // Without an outage, a flood of changes comes from clients with another list, and leaves nothing stale.
        if had_outage && !has_all_keys || backlog.prefixes.len() > FLUSH_COUNT_MAX {
            backlog.replace_keys_with_prefix();
        }
        (!backlog.is_empty()).then_some(backlog)
    }

    fn reach(&self, invalidation: &Invalidation, items: &dyn Items<Cursor = C>) -> Reach {
        if let Some(saved_for) = invalidation.saved_for {
            let age = |time_ms| Duration::from_millis(items.unix_ms().saturating_sub(time_ms));
            let older_file = self.file.filter(|it| age(it.saved_at_ms) >= saved_for);
            let serial = older_file.map(|file| file.serial);
            return Reach {
                of_keys: serial,
                of_prefixes: serial,
            };
        }
        // What a process has stored or recovered since it started during the outage is newer than any flush. Clients
        // may still write single keys on the sender.
        let uptime = items.now().saturating_sub(self.started_at);
        let of_prefixes = if uptime < invalidation.unheard_for {
            self.file.map(|file| file.serial)
        } else {
            Some(u64::MAX)
        };
        Reach {
            of_keys: Some(u64::MAX),
            of_prefixes,
        }
    }

    /// Deletes the items that a peer has named. Resyncs remove the replicas that they may have got under the new links.
    pub(super) fn invalidate(
        &self,
        invalidation: &Invalidation,
        topology: &Topology<C>,
        items: &dyn Items<Cursor = C>,
    ) -> Reply {
        let is_sender = |node: &Node| hash_name(node) == invalidation.sender;
        let is_peer = self.pair.is_none() && topology.nodes.iter().any(is_sender);
        let Some(links) = topology.links.as_ref().filter(|_| is_peer) else {
            return Reply::Waiting(Obstacle::OtherList);
        };
        let reach = self.reach(invalidation, items);
        if let Some(serial_max) = reach.of_prefixes
            && !invalidation.prefixes.is_empty()
        {
            if !items.has_room_for_flushes() {
                return Reply::Waiting(Obstacle::Busy);
            }
            let named = invalidation.clone();
            items.flush_where(
                &[],
                None,
                Arc::new(move |key, stamp| {
                    stamp.serial <= serial_max
                        && !stamp.is_replica
                        && !is_own_key(key)
                        && named.has_prefix_of(key)
                }),
            );
            for peering in &links.peerings {
                peering.primary.lock().require_resync();
            }
            count(&self.counters.discards_after_change, 1);
        }
        let is_valid = |key: &&Vec<u8>| key.len() <= KEY_SIZE_MAX && !is_own_key(key);
        for key in invalidation.keys.iter().filter(is_valid) {
            let stripe = self.stripes.lock_key(key);
            if (items.stamp(key)).is_none_or(|stamp| Some(stamp.serial) > reach.of_keys) {
                continue;
            }
            items.delete(key);
            drop(stripe);
            // A tombstone would also remove what clients have written on the replica node.
            if let Some(link) = links.routing.link_of(key)
                && link.role == Role::Primary
            {
                links.peerings[link.peering].primary.lock().require_resync();
            }
        }
        Reply::Invalidated
    }
}
