//! The replication engine of release 0.5.0, which is public as `cluster::copies`. It is frozen, and kept for programs
//! that call it. Its successor is `cluster::replication`.
//!
//! A rule names a key prefix and a client library. That library's hashing scheme gives each key a primary (the "owner"
//! in this code) and a failover node (the "holder"), which clients try when the primary is down. The failover node
//! keeps the replica. Replication is asynchronous and bidirectional: writes that clients make on the failover node flow
//! back to the primary.
//!
//! ```text
//!   Copies      all links of a node; pauses them during a rebalance                this file
//!    Link       one end of the exchange between a primary and a failover node      link.rs, message.rs
//!    Evidence   checks that a rule names the client library that is really in use  evidence.rs
//!   NodeItems   access to the store and the clock                                  items.rs
//!   CopyLimits  sizes and timeouts                                                 limits.rs
//! ```
//!
//! `tests` simulates two nodes with fault injection. Start reading at `Copies::change`, then `link.rs`.
//!
//! **Invariant:** when in doubt, drop the key, because a stale value is worse than a miss.

mod evidence;
mod items;
mod limits;
mod link;
mod message;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use twox_hash::XxHash64;

pub use crate::replication::{CopyRule, CopyState, CopyStatus};
pub use evidence::PROOF_KEY_COUNT;
pub use items::NodeItems;
pub use limits::CopyLimits;
pub(crate) use limits::CopySafeguard;
pub use link::SavedLink;
pub use message::{CopiedItem, CopyReply, CopyRequest};

use crate::Node;
use crate::own_keys::{
    NODE_CHANGE, NODE_CHANGE_OWNER, NODE_CHANGE_RECORD, is_own_key, is_unfinished_record,
};
use crate::placement::Placement;
use evidence::{Evidence, Verdict};
use link::{GAP_TIME, Link};

/// When a rebalance or a new node list stops replication, this node drops its replicas, except those of primaries that
/// are down. A primary counts as down if it has been silent for this long.
const ALIVE_TIME: Duration = Duration::from_secs(3);

/// Clients are assumed to fail back to a recovered node within this time.
const RETRY_TIME: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum SharingPhase {
    Running,
    /// Replicas are being dropped.
    Ending,
    /// Paused until this time, which is extended for as long as a rebalance is running.
    Paused(Duration),
}

/// The two links that one rule has with one peer.
#[derive(Debug)]
struct LinkPair<P> {
    /// The link for keys whose primary is this node.
    owned: Mutex<Link<P>>,
    /// The link for keys whose primary is the peer.
    held: Mutex<Link<P>>,
    /// The state according to the last request; `None` before the first one.
    state: Mutex<Option<CopyState>>,
}

/// All links for one node list.
#[derive(Debug)]
struct Sharing<P> {
    nodes: Vec<Node>,
    /// The index of this node in `nodes`. `None` if it is not listed or is the only node, in which case there are no
    /// links.
    own: Option<usize>,
    /// Indexed by rule.
    placements: Vec<Placement>,
    /// Indexed by rule, then by peer.
    pairs: Vec<Vec<LinkPair<P>>>,
    phase: SharingPhase,
    began: Duration,
}

/// The replication state of one node. `P` is the cursor type for scanning the node's keys.
#[derive(Debug)]
pub struct Copies<P> {
    /// Sorted by prefix length, longest first.
    rules: Vec<CopyRule>,
    /// Prefixes that clients add to keys and do not hash.
    unhashed: Vec<String>,
    node: Node,
    limits: CopyLimits,
    /// Indexed by rule.
    evidence: Vec<Mutex<Evidence>>,
    sharing: RwLock<Sharing<P>>,
    /// A rebalance was observed, and maintenance has yet to handle it. The rebalance may already be over.
    saw_node_change: AtomicBool,
    histories: AtomicU64,
}

impl<P: Default> Copies<P> {
    /// Creates the state, which has no links until [`Self::start`]. `random` seeds the epochs, and must be different on
    /// every startup.
    pub fn new(
        mut rules: Vec<CopyRule>,
        mut unhashed: Vec<String>,
        node: Node,
        limits: CopyLimits,
        random: u64,
    ) -> Self {
        rules.sort_by_key(|rule| std::cmp::Reverse(rule.prefix.len()));
        unhashed.sort_unstable();
        Self {
            unhashed,
            evidence: rules.iter().map(|_| Mutex::default()).collect(),
            rules,
            node,
            limits,
            sharing: RwLock::new(Sharing {
                nodes: Vec::new(),
                own: None,
                placements: Vec::new(),
                pairs: Vec::new(),
                phase: SharingPhase::Running,
                began: Duration::ZERO,
            }),
            saw_node_change: AtomicBool::new(false),
            histories: AtomicU64::new(random),
        }
    }

    /// Creates the links. Must be called before clients are served. `saved` is the result of [`Self::saved`] that was
    /// restored together with the items.
    pub fn start(&self, nodes: &[Node], saved: Vec<SavedLink>, items: &dyn NodeItems<P>) {
        let sharing = self.share(nodes, true, items.now());
        for saved in saved {
            let is_saved = |link: &&Mutex<Link<P>>| link.lock().id == saved.id;
            let found = sharing.pairs.iter().enumerate().find_map(|(rule, pairs)| {
                let mut links = pairs.iter().flat_map(|pair| [&pair.owned, &pair.held]);
                Some((rule, links.find(is_saved)?))
            });
            if let Some((rule, link)) = found {
                self.update(rule, &mut link.lock(), |link| {
                    link.restore(saved, items.now())
                });
            }
        }
        *self.sharing.write() = sharing;
    }

    /// Returns the link state to restore at the next startup. Must be called after the last request has been served.
    pub fn saved(&self) -> Vec<SavedLink> {
        let sharing = self.sharing.read();
        let is_running =
            sharing.phase == SharingPhase::Running && !self.saw_node_change.load(Ordering::SeqCst);
        let pairs = sharing.pairs.iter().flatten().filter(|_| is_running);
        let links = pairs.flat_map(|pair| [&pair.owned, &pair.held]);
        links.map(|link| link.lock().saved()).collect()
    }

    fn share(&self, nodes: &[Node], is_new: bool, now: Duration) -> Sharing<P> {
        let is_own =
            |node: &Node| node.name() == self.node.name() && node.port() == self.node.port();
        let own = nodes.iter().position(is_own).filter(|_| nodes.len() > 1);
        let list = self.layout(nodes);
        let unhashed: Vec<_> = self
            .unhashed
            .iter()
            .map(|prefix| prefix.clone().into_bytes())
            .collect();
        let pair = |rule: &CopyRule, own: usize, other: usize| {
            // A key belongs to the rule with the longest matching prefix, so rules that extend this rule's prefix
            // affect which keys the link carries. Include them in the link id, so that both nodes must agree on them.
            let related = self
                .rules
                .iter()
                .filter(|it| it.prefix.starts_with(&rule.prefix));
            let mut related: Vec<_> = related.map(|it| (&it.prefix, it.client.name())).collect();
            related.sort_unstable();
            let rules: String = related
                .iter()
                .map(|(prefix, name)| format!(" {prefix}={name}"))
                .collect();
            let id = |owner, holder| {
                XxHash64::oneshot(0, format!("{owner} {holder}{rules}{list}").as_bytes())
            };
            LinkPair {
                owned: Mutex::new(Link::new(
                    id(own, other),
                    self.new_history(),
                    is_new,
                    self.limits,
                )),
                held: Mutex::new(Link::new(id(other, own), 0, false, self.limits)),
                state: Mutex::new(None),
            }
        };
        let pairs = |rule| {
            (0..nodes.len())
                .filter_map(|other| Some(pair(rule, own?, other)))
                .collect()
        };
        Sharing {
            nodes: nodes.to_vec(),
            own,
            placements: self
                .rules
                .iter()
                .map(|rule| Placement::new(rule.client, nodes, &unhashed))
                .collect(),
            pairs: self.rules.iter().map(pairs).collect(),
            phase: SharingPhase::Running,
            began: now,
        }
    }

    /// Describes everything that determines which node a key maps to. Addresses are included only if a client hashes
    /// them, so that a node can otherwise come back with a new address.
    fn layout(&self, nodes: &[Node]) -> String {
        let mut words = self.unhashed.clone();
        for node in nodes {
            let mut labels: Vec<_> = self
                .rules
                .iter()
                .map(|rule| rule.client.label(node))
                .collect();
            labels.sort_unstable();
            labels.dedup();
            words.push(format!(
                "{}:{}={}",
                node.name(),
                node.port(),
                labels.join(",")
            ));
        }
        words.join(" ")
    }

    fn new_history(&self) -> u64 {
        self.histories.fetch_add(2, Ordering::Relaxed) | 1
    }

    pub fn rules(&self) -> &[CopyRule] {
        &self.rules
    }

    fn rule_of(&self, key: &[u8]) -> Option<usize> {
        self.rules
            .iter()
            .position(|rule| key.starts_with(rule.prefix.as_bytes()))
            .filter(|_| !is_own_key(key))
    }

    /// Returns the indices of a key's rule, primary and failover node.
    fn place(&self, sharing: &Sharing<P>, key: &[u8]) -> Option<(usize, usize, usize)> {
        let rule = self.rule_of(key)?;
        let placement = sharing.placements.get(rule)?;
        let owner = placement.owner(key)?;
        Some((rule, owner, placement.next(key, owner)?))
    }

    /// Whether the links may be used. A rebalance stops them immediately, because the deletions that it performs on
    /// replicas must not be replicated to the primaries.
    fn update_running(&self, sharing: &Sharing<P>, items: &dyn NodeItems<P>) -> bool {
        if is_node_changing(items) && self.limits.has(CopySafeguard::Pause) {
            self.saw_node_change.store(true, Ordering::SeqCst);
        }
        sharing.phase == SharingPhase::Running && !self.saw_node_change.load(Ordering::SeqCst)
    }

    /// Runs a client request that may modify `key`, and marks the key dirty if it did. `change` returns its result and
    /// whether it modified the key.
    pub fn change<R>(
        &self,
        key: &[u8],
        items: &dyn NodeItems<P>,
        change: impl FnOnce() -> (R, bool),
    ) -> R {
        if self.rule_of(key).is_none() {
            return change().0;
        }
        let sharing = self.sharing.read();
        let Some((own, (rule, owner, holder))) = sharing.own.zip(self.place(&sharing, key)) else {
            return change().0;
        };
        let is_running = sharing.phase == SharingPhase::Running
            && (owner == own || self.update_running(&sharing, items));
        if !is_running {
            return change().0;
        }
        let mut link = match own {
            _ if own == owner => Some(sharing.pairs[rule][holder].owned.lock()),
            _ if own == holder => Some(sharing.pairs[rule][owner].held.lock()),
            _ => None,
        };
        let (result, has_changed) = change();
        if has_changed {
            let now = items.now();
            // A write on any node but the primary is evidence that the rule names the wrong client library. Writes on
            // the failover node are exempt while the primary is down, and until clients have had time to fail back.
            let is_failover = link.as_mut().is_some_and(|link| {
                link.note(key, now);
                let is_away = link.heard.is_none_or(|heard| now > heard + GAP_TIME);
                own == holder
                    && link.is_established()
                    && (is_away || now < link.together_since + RETRY_TIME)
            });
            drop(link);
            if !is_failover {
                self.evidence[rule].lock().note(key, own == owner);
            }
        }
        result
    }

    /// Runs a flush of `prefix`, or of all keys if it is empty, and tells the affected links. `flush` returns its
    /// result and whether the flush took place.
    pub fn flush<R>(&self, prefix: &[u8], flush: impl FnOnce() -> (R, bool)) -> R {
        let is_affected = |rule: &CopyRule| {
            rule.prefix
                .bytes()
                .zip(prefix)
                .all(|(own, other)| own == *other)
        };
        if !self.rules.iter().any(is_affected) {
            return flush().0;
        }
        let mut sharing = self.sharing.write();
        let (result, has_flushed) = flush();
        let rules = self.rules.iter().zip(&mut sharing.pairs);
        for pair in rules
            .filter(|(rule, _)| has_flushed && is_affected(rule))
            .flat_map(|it| it.1)
        {
            pair.owned.get_mut().note_flush();
            pair.held.get_mut().note_flush();
        }
        result
    }

    /// The peers to which this node sends replication requests.
    pub fn other_nodes(&self) -> Vec<Node> {
        let sharing = self.sharing.read();
        sharing
            .others()
            .map(|other| sharing.nodes[other].clone())
            .collect()
    }

    /// Builds the next request to a peer for one rule. `None` during a rebalance, or if the peer is not in the node
    /// list.
    pub fn request(
        &self,
        rule: usize,
        node: &Node,
        items: &dyn NodeItems<P>,
    ) -> Option<CopyRequest> {
        let sharing = self.sharing.read();
        let other = sharing
            .find(node)
            .filter(|_| self.update_running(&sharing, items))?;
        let verdict = self.evidence[rule].lock().verdict();
        Some(
            sharing.pairs[rule][other]
                .owned
                .lock()
                .request(verdict, items),
        )
    }

    /// Handles the reply to a request; `reply` is `None` if the peer did not respond. Returns true if the next request
    /// should be sent immediately.
    pub fn take_reply(
        &self,
        request: &CopyRequest,
        reply: Option<CopyReply>,
        items: &dyn NodeItems<P>,
    ) -> bool {
        let sharing = self.sharing.read();
        let found = sharing.find_link(|pair| pair.owned.lock().id == request.link);
        let Some((rule, own, other)) = found.filter(|_| self.update_running(&sharing, items))
        else {
            return false;
        };
        let pair = &sharing.pairs[rule][other];
        let mut link = pair.owned.lock();
        let (synced, mut is_urgent) = (link.synced, false);
        let mut state = match &reply {
            None => CopyState::Apart,
            Some(CopyReply::Paused) => CopyState::Paused,
            Some(CopyReply::OtherSettings) => CopyState::OtherSettings,
            Some(CopyReply::Unproven) => CopyState::Unproven,
            Some(CopyReply::Position(_) | CopyReply::Settling) => CopyState::Filling,
            Some(CopyReply::Batch(batch)) => {
                let batches = [batch, &request.batch];
                is_urgent = batches
                    .iter()
                    .any(|it| !it.is_complete && it.changes.len() + it.fills.len() > 0);
                CopyState::Filling
            }
        };
        if matches!(state, CopyState::Paused | CopyState::OtherSettings) {
            // The peer is serving clients without tracking which keys they change, so both links must start over.
            link.abandon(self.new_history());
            pair.held.lock().abandon(0);
        } else if let Some(reply) = reply {
            let is_shared = |key: &[u8]| self.place(&sharing, key) == Some((rule, own, other));
            self.update(rule, &mut link, |link| {
                link.take_reply(request.position, reply, is_shared, items)
            });
        }
        let is_recent = link
            .synced
            .is_some_and(|synced| items.now() < synced + GAP_TIME);
        if state == CopyState::Filling && (link.synced != synced || is_recent) {
            state = CopyState::Current;
        }
        *pair.state.lock() = Some(state);
        is_urgent && link.is_flowing
    }

    /// Answers the request of another node.
    pub fn answer(&self, request: CopyRequest, items: &dyn NodeItems<P>) -> CopyReply {
        let sharing = self.sharing.read();
        if !self.update_running(&sharing, items) {
            return CopyReply::Paused;
        }
        let Some((rule, own, other)) =
            sharing.find_link(|pair| pair.held.lock().id == request.link)
        else {
            return CopyReply::OtherSettings;
        };
        let is_shared = |key: &[u8]| self.place(&sharing, key) == Some((rule, other, own));
        let verdict = self.evidence[rule].lock().verdict();
        let mut link = sharing.pairs[rule][other].held.lock();
        self.update(rule, &mut link, |link| {
            link.answer(request, verdict, is_shared, items)
        })
    }

    /// Applies `change` to a link, and marks the rule as proven if that establishes the link. This is safe because a
    /// link is only established after one of its two nodes has verified that the rule names the right client library.
    fn update<R>(
        &self,
        rule: usize,
        link: &mut Link<P>,
        change: impl FnOnce(&mut Link<P>) -> R,
    ) -> R {
        let (was_established, result) = (link.is_established(), change(link));
        if link.is_established() && !was_established {
            self.evidence[rule].lock().adopt_proof();
        }
        result
    }

    /// Reacts to changes of the node list and to rebalances, and advances each key scan by one step. Must be called
    /// every few milliseconds, from a single thread. Returns true if more work is ready.
    pub fn maintain(&self, nodes: &[Node], items: &dyn NodeItems<P>) -> bool {
        let listed = Some(self.sharing.read())
            .filter(|sharing| sharing.nodes != nodes)
            .map(|sharing| self.layout(&sharing.nodes));
        if listed.is_some_and(|listed| listed == self.layout(nodes)) {
            self.sharing.write().nodes = nodes.to_vec();
        }
        let (now, sharing) = (items.now(), self.sharing.read());
        self.update_running(&sharing, items);
        let is_changing = self.saw_node_change.load(Ordering::SeqCst);
        let has_more = self.walk(&sharing, items);
        let phase = match sharing.phase {
            SharingPhase::Running if is_changing || sharing.nodes != nodes => SharingPhase::Ending,
            SharingPhase::Ending if !sharing.is_dropping() => SharingPhase::Paused(now),
            SharingPhase::Paused(_) if is_changing => SharingPhase::Paused(now + self.limits.pause),
            SharingPhase::Paused(until) if now >= until => SharingPhase::Running,
            _ => return has_more,
        };
        drop(sharing);
        let mut sharing = self.sharing.write();
        match std::mem::replace(&mut sharing.phase, phase) {
            SharingPhase::Running => self.end_links(&mut sharing, now),
            SharingPhase::Ending => {}
            SharingPhase::Paused(_) if is_changing => {
                self.saw_node_change.store(false, Ordering::SeqCst);
                return false;
            }
            SharingPhase::Paused(_) => {
                // Replication is about to restart, so a suspended `larder cluster` command must not continue its
                // rebalance. Deleting this entry keeps the command from taking its lock back, so it fails when it
                // resumes.
                items.delete_entry(NODE_CHANGE_OWNER);
                *sharing = self.share(nodes, false, now);
            }
        }
        true
    }

    /// Drops the replicas on this node, except those whose primary is down. Replication is stopping, so the replicas
    /// would go stale while clients might still read them.
    fn end_links(&self, sharing: &mut Sharing<P>, now: Duration) {
        for link in sharing
            .pairs
            .iter_mut()
            .flatten()
            .map(|pair| pair.held.get_mut())
        {
            let is_alive = link.heard.is_none_or(|heard| now < heard + ALIVE_TIME);
            if is_alive && self.limits.has(CopySafeguard::Ending) {
                link.abandon(0);
            }
        }
    }

    fn walk(&self, sharing: &Sharing<P>, items: &dyn NodeItems<P>) -> bool {
        let Some(own) = sharing
            .own
            .filter(|_| !matches!(sharing.phase, SharingPhase::Paused(_)))
        else {
            return false;
        };
        let mut has_more = false;
        for (rule, pairs) in sharing.pairs.iter().enumerate() {
            for other in sharing.others() {
                let pair = &pairs[other];
                for (link, place) in [
                    (&pair.owned, (rule, own, other)),
                    (&pair.held, (rule, other, own)),
                ] {
                    has_more |= link.lock().walk(items, |position| {
                        let mut keys = items.list(self.rules[rule].prefix.as_bytes(), position)?;
                        keys.retain(|key| self.place(sharing, key) == Some(place));
                        Some(keys)
                    });
                }
            }
        }
        has_more
    }

    /// Whether the initial sync is complete with every reachable peer.
    pub fn is_filled(&self) -> bool {
        let sharing = self.sharing.read();
        let is_pending =
            |pair: &LinkPair<P>| matches!(*pair.state.lock(), None | Some(CopyState::Filling));
        sharing.phase != SharingPhase::Running || sharing.find_link(is_pending).is_none()
    }

    /// Whether this node's changes have been acknowledged by every peer that is reachable or has just started.
    pub fn is_confirmed(&self, now: Duration) -> bool {
        let is_pending = |pair: &LinkPair<P>| {
            let is_answering = pair
                .state
                .lock()
                .is_some_and(|state| state <= CopyState::Filling);
            let is_asking = pair
                .held
                .lock()
                .heard
                .is_some_and(|heard| now < heard + GAP_TIME);
            let is_confirmed = || {
                [&pair.owned, &pair.held]
                    .iter()
                    .all(|link| link.lock().is_confirmed())
            };
            (is_answering || is_asking && pair.held.lock().is_established()) && !is_confirmed()
        };
        let sharing = self.sharing.read();
        sharing.phase != SharingPhase::Running || sharing.find_link(is_pending).is_none()
    }

    /// Whether replication is paused: the replicas have been dropped, and no new ones are created.
    pub fn is_paused(&self) -> bool {
        matches!(self.sharing.read().phase, SharingPhase::Paused(_))
    }

    /// The number of items received from peers through initial syncs and resyncs since the node list last changed.
    pub fn taken_count(&self) -> u64 {
        let sharing = self.sharing.read();
        sharing
            .pairs
            .iter()
            .flatten()
            .map(|pair| pair.owned.lock().taken_count)
            .sum()
    }

    /// The rules whose keys are being written to other nodes than the configured hashing scheme predicts.
    pub fn misplaced_rules(&self) -> Vec<&CopyRule> {
        let rules = self.rules.iter().zip(&self.evidence);
        let misplaced =
            rules.filter(|(_, evidence)| evidence.lock().verdict() == Verdict::Misplaced);
        misplaced.map(|(rule, _)| rule).collect()
    }

    /// The worst status among the links with a peer. A rule is skipped while its client library is unverified, as
    /// happens without traffic. If all rules are unverified, none is skipped.
    pub fn status(&self, node: &Node, now: Duration) -> Option<CopyStatus> {
        let sharing = self.sharing.read();
        let other = sharing.find(node)?;
        let each = sharing.pairs.iter().map(|pairs| {
            let pair = &pairs[other];
            let state = pair.state.lock().unwrap_or(CopyState::Filling);
            let held_count = pair.held.lock().note_count();
            let owned = pair.owned.lock();
            let state = if sharing.phase == SharingPhase::Running {
                state
            } else {
                CopyState::Paused
            };
            let behind = now.saturating_sub(owned.synced.unwrap_or(sharing.began));
            CopyStatus {
                state,
                behind: if state == CopyState::Unproven {
                    Duration::ZERO
                } else {
                    behind
                },
                waiting_count: owned.note_count() + held_count,
            }
        });
        let (unproven, others): (Vec<_>, Vec<_>) =
            each.partition(|it| it.state == CopyState::Unproven);
        let each = if others.is_empty() { unproven } else { others };
        each.into_iter().reduce(|one, other| CopyStatus {
            state: one.state.max(other.state),
            behind: one.behind.max(other.behind),
            waiting_count: one.waiting_count + other.waiting_count,
        })
    }
}

impl Copies<()> {
    /// Returns a test for the keys of the saved links in which this node was the failover node, and whose dirty set is
    /// complete. `None` if there is no such link.
    pub(super) fn into_replica_filter(
        self,
        nodes: &[Node],
        saved: &[SavedLink],
    ) -> Option<impl Fn(&[u8]) -> bool + Send + Sync + use<>> {
        let sharing = self.share(nodes, true, Duration::ZERO);
        let saved = saved.iter().filter(|link| link.identifies_replicas());
        let places: Vec<_> = saved
            .filter_map(|link| sharing.find_link(|pair| pair.held.lock().id == link.id))
            .map(|(rule, own, other)| (rule, other, own))
            .collect();
        if places.is_empty() {
            return None;
        }
        Some(move |key: &[u8]| {
            self.place(&sharing, key)
                .is_some_and(|place| places.contains(&place))
        })
    }
}

impl<P: Default> Sharing<P> {
    fn others(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|other| self.own.is_some_and(|own| own != *other))
    }

    fn find(&self, node: &Node) -> Option<usize> {
        self.others().find(|other| self.nodes[*other] == *node)
    }

    /// Finds the first matching link pair, and returns the indices of its rule, this node and the peer.
    fn find_link(&self, is_wanted: impl Fn(&LinkPair<P>) -> bool) -> Option<(usize, usize, usize)> {
        let all =
            (0..self.pairs.len()).flat_map(|rule| self.others().map(move |other| (rule, other)));
        let (rule, other) = all
            .into_iter()
            .find(|(rule, other)| is_wanted(&self.pairs[*rule][*other]))?;
        Some((rule, self.own?, other))
    }

    fn is_dropping(&self) -> bool {
        let is_dropping =
            |pair: &LinkPair<P>| pair.owned.lock().is_dropping() || pair.held.lock().is_dropping();
        self.find_link(is_dropping).is_some()
    }
}

/// Whether a rebalance is in progress: a command holds the lock, or was interrupted while clients were using both the
/// old and the new node list.
fn is_node_changing<P>(items: &dyn NodeItems<P>) -> bool {
    let record = || {
        items
            .entry(NODE_CHANGE)
            .or_else(|| Some(items.read(NODE_CHANGE_RECORD)?.value))
    };
    items.read(NODE_CHANGE).is_some()
        || record().is_some_and(|record| is_unfinished_record(&record))
}
