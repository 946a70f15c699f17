//! The changes of a failover that no link can deliver, because the node list or a rule has changed in the meantime.
//!
//! The primary may still have the previous values, from its file or because it was only unreachable. The replica node
//! therefore names the changed keys in its handshakes, even during a rebalance, and the primary deletes them. If the
//! keys do not fit into a queue, it drops all items of the rule. A node that has loaded a file holds its requests until
//! the peers have had time for this: see `readiness/cluster.rs`.

use std::sync::Arc;

use larder_base::limits::KEY_SIZE_MAX;
use parking_lot::Mutex;
use twox_hash::XxHash64;

use super::items::Items;
use super::link::queue::KeyQueue;
use super::message::{FLUSH_COUNT_MAX, Invalidation, Obstacle, Reply};
use super::policy::Safeguard;
use super::routing::{LinkId, Role};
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
#[derive(Debug)]
struct Backlog {
    link: OutgoingLink,
    sender: u64,
    keys: KeyQueue,
    prefixes: Vec<Vec<u8>>,
}

#[derive(Debug, Default)]
pub(super) struct Stranded(Mutex<Vec<Backlog>>);

impl Stranded {
    pub(super) fn offer(&self, link: &OutgoingLink) -> Option<Invalidation> {
        let backlogs = self.0.lock();
        let backlog = backlogs.iter().find(|it| it.link.is_same_link(link))?;
        let keys = backlog.keys.iter().take(KEY_COUNT_MAX);
        Some(Invalidation {
            sender: backlog.sender,
            keys: keys.map(<[u8]>::to_vec).collect(),
            prefixes: backlog.prefixes.clone(),
        })
    }

    /// Takes the reply to a handshake that has carried `sent`.
    pub(super) fn take_reply(&self, link: &OutgoingLink, sent: &Invalidation, reply: &Reply) {
        self.0.lock().retain_mut(|backlog| match reply {
            _ if !backlog.link.is_same_link(link) => true,
            Reply::Invalidated => {
                backlog.keys.remove(sent.keys.len());
                backlog.prefixes.retain(|it| !sent.prefixes.contains(it));
                !backlog.is_empty()
            }
            Reply::Waiting(_) => true,
            // The peer runs release 0.13.0, or does not replicate at all.
            _ => false,
        });
    }

    /// Forgets the peers that have left the list. A later node with the same name has none of their items.
    pub(super) fn keep_listed(&self, nodes: &[Node]) {
        let is_listed = |peer: &Node| nodes.iter().any(|node| node.is_same_node(peer));
        self.0.lock().retain(|it| is_listed(&it.link.peer));
    }
}

impl Backlog {
    fn is_empty(&self) -> bool {
        self.keys.len() == 0 && self.prefixes.is_empty()
    }
}

impl<C: Clone + Default + Eq> Replication<C> {
    /// Must be called when the links of `topology` give way to another list.
    pub(super) fn strand_for_list(
        &self,
        topology: &Topology<C>,
        links: &Links<C>,
        new_nodes: &[Node],
    ) {
        for rule in 0..self.rules().len() {
            let placement = self.rules.placement(rule, new_nodes);
            let peerings = links.routing.peerings().enumerate();
            for (peering, (_, peer)) in peerings.filter(|(_, it)| it.0 == rule) {
                // A client with the new list can write a moving key here. That is no failover, and the key's old node
                // may still need the item for the rebalance.
                self.strand(topology, links, peering, |key| {
                    let owner = placement.owner(key).map(|owner| &new_nodes[owner]);
                    owner.is_some_and(|owner| owner.is_same_node(&topology.nodes[peer]))
                });
            }
        }
    }

    /// Must be called before this node forgets the changes that it has for the primary of a peering.
    pub(super) fn strand(
        &self,
        topology: &Topology<C>,
        links: &Links<C>,
        peering: usize,
        is_failover: impl Fn(&[u8]) -> bool,
    ) {
        if self.pair.is_some() || self.policy.test_omits(Safeguard::Strands) {
            return;
        }
        let (rule, peer) = links.routing.parts(peering);
        let rule_prefix = self.rules.prefix(rule);
        let ends = &links.peerings[peering];
        let failed_at = ends.primary.lock().last_outage();
        let replica = ends.replica.lock();
        let had_outage = failed_at > replica.synced_at;
        let mut has_all_keys = !replica.has_loss();
        let flushes = replica.outbox.flushes.undelivered().iter();
        let prefixes: Vec<_> = (flushes.filter(|it| it.applies_to_peer))
            .map(|it| std::cmp::max_by_key(&it.prefix[..], rule_prefix, |it| it.len()).to_vec())
            .collect();
        drop(replica);

        let peer = topology.nodes[peer].clone();
        let link = OutgoingLink { rule, peer };
        let mut backlogs = self.stranded.0.lock();
        let known = backlogs.iter().position(|it| it.link.is_same_link(&link));
        let mut backlog = match known {
            Some(index) => backlogs.swap_remove(index),
            None => Backlog {
                link,
                sender: hash_name(&topology.nodes[links.routing.own]),
                keys: KeyQueue::default(),
                prefixes: Vec::new(),
            },
        };
        // The queue is smaller than the dirty set that it replaces, so it need not share its size with other links.
        let limit = self.limits.queue(1);
        for mut stripe in self.stripes.each() {
            let role = Role::Replica;
            let set = stripe.set(LinkId { peering, role });
            has_all_keys &= set.unrecorded().is_none();
            for (key, _) in set.iter().filter(|(key, _)| is_failover(key)) {
                if !backlog.keys.has_room(limit) {
                    has_all_keys = false;
                    break;
                }
                backlog.keys.push(key);
            }
        }
        // Without an outage, clients have flushed the primary themselves, and a flood of changes comes from clients
        // with another list or scheme.
        if had_outage {
            backlog.prefixes.extend(prefixes);
            if !has_all_keys || backlog.prefixes.len() > FLUSH_COUNT_MAX {
                backlog.prefixes = vec![rule_prefix.to_vec()];
            }
        }
        if !backlog.is_empty() {
            backlogs.push(backlog);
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
        if !invalidation.prefixes.is_empty() {
            if !items.has_room_for_flushes() {
                return Reply::Waiting(Obstacle::Busy);
            }
            let mut prefixes = invalidation.prefixes.clone();
            prefixes.truncate(FLUSH_COUNT_MAX);
            prefixes.retain(|prefix| prefix.len() <= KEY_SIZE_MAX);
            let is_named = move |key: &[u8]| prefixes.iter().any(|it| key.starts_with(it));
            items.flush_where(
                &[],
                None,
                Arc::new(move |key, stamp| !stamp.is_replica && !is_own_key(key) && is_named(key)),
            );
            for peering in &links.peerings {
                peering.primary.lock().require_sweep();
            }
            count(&self.counters.discards_after_change, 1);
        }
        let is_valid = |key: &&Vec<u8>| key.len() <= KEY_SIZE_MAX && !is_own_key(key);
        for key in invalidation.keys.iter().filter(is_valid) {
            let stripe = self.stripes.lock_key(key);
            let had_item = items.stamp(key).is_some();
            items.delete(key);
            drop(stripe);
            // A tombstone would also remove what clients have written on the replica node.
            if let Some(link) = links.routing.link_of(key)
                && link.role == Role::Primary
                && had_item
            {
                links.peerings[link.peering].primary.lock().require_sweep();
            }
        }
        Reply::Invalidated
    }
}
