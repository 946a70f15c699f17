//! One end of a replication link. A link carries the keys of one rule that have the same primary ("owner") and the same
//! failover node ("holder").
//!
//! The primary sends a request every 10 ms, and the failover node replies. Each message carries a batch and
//! acknowledges the previous message. Messages therefore never cross, and a key is always in one of three states:
//!
//! ```text
//!   clean --a client changes it--> dirty --batch--> in flight --next message--> clean
//!                                    ^-- changed again, or no reply --+
//! ```
//!
//! In the code, `notes` is the dirty set, "offered" means in flight, "forgotten" means that the dirty set was
//! discarded, "fills" are the items of an initial sync or resync, and `history` is the epoch.
//!
//! **Invariants:** a key is changed and marked dirty atomically. Only the current state of a key is sent, never an
//! operation, so retransmission is idempotent. The clocks of two nodes are never compared. If the order of two changes
//! is unknown, the key is dropped, because a miss is correct for either order.
//!
//! Start reading at [`Link::take_change`], then [`Link::answer`].

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::evidence::Verdict;
use super::items::NodeItems;
use super::limits::{CopyLimits, CopySafeguard as Safeguard};
use super::message::{CopyReply, CopyRequest, KeyChange, LinkBatch, LinkPosition};

/// A change is "fresh" if it was made within this time after its node was last fully in sync with the peer. Two
/// conflicting changes that are both fresh are treated as simultaneous, and the primary's value wins.
const FRESH_TIME: Duration = Duration::from_millis(50);

/// If the peer is silent for longer than this, one of the two nodes may have stalled. That matters because a node that
/// resumes executes queued client requests, on which the clients have long since timed out.
pub(super) const GAP_TIME: Duration = Duration::from_millis(250);

/// How long to ignore the peer's batches after a silence longer than `GAP_TIME`, so that any client requests that
/// queued up during a stall run first. This wait is called settling.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// The most that the interval between two messages counts towards `SETTLE_TIME`. A longer interval may have been
/// another stall, during which no queued client requests ran.
const SETTLE_STEP_MAX: Duration = Duration::from_millis(20);

/// A batch is closed once its values reach this many bytes.
const BATCH_SIZE: usize = 256 << 10;

/// How many batches of keys a resync scan may queue ahead.
const FILL_BATCH_COUNT: usize = 64;

/// How far a primary skips ahead when it learns that its request sequence numbers are out of date, as after a restart.
/// The skip avoids reusing the number of a request that its previous process sent and that is still in flight.
const NUMBER_GAP: u64 = 1 << 20;

/// The delivery state of a flag that the peer must receive and acknowledge.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum Notice {
    #[default]
    None,
    Due,
    Offered,
}

impl Notice {
    const fn due_if(is_due: bool) -> Self {
        if is_due { Self::Due } else { Self::None }
    }

    /// Moves a flag that is waiting to be sent to the in-flight state. Returns true if the next batch must carry the
    /// flag.
    fn offer(&mut self) -> bool {
        if *self == Self::Due {
            *self = Self::Offered;
        }
        *self == Self::Offered
    }

    fn confirm(&mut self) {
        if *self == Self::Offered {
            *self = Self::None;
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct ChangeNote {
    is_fresh: bool,
    is_offered: bool,
    /// The key was already dirty in the link state that was loaded at startup. Its value may be outdated, because an
    /// earlier process may have loaded the same file and changed the key since.
    is_restored: bool,
}

/// A scan that deletes the link's items from this node.
#[derive(Debug)]
struct Dropping<P> {
    position: P,
    /// Whether dirty keys, which clients have changed on this node, are deleted too.
    is_all: bool,
}

/// The state of a link that is saved together with the items at a clean shutdown.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SavedLink {
    pub(super) id: u64,
    position: LinkPosition,
    noted: Vec<Vec<u8>>,
    has_forgotten: bool,
    wants_all: bool,
    is_filling: bool,
    is_new: bool,
    /// See [`Dropping::is_all`].
    drops_all: Option<bool>,
}

impl SavedLink {
    pub(crate) fn dirty_keys(&self) -> &[Vec<u8>] {
        &self.noted
    }

    /// On a failover node, whether all items of the link are replicas, except those of its dirty keys.
    pub(super) const fn identifies_replicas(&self) -> bool {
        self.position.history != 0 && !self.has_forgotten
    }

    /// Drops the dirty set to save space, which forces a full resync.
    pub fn forget(&mut self) {
        self.has_forgotten |= !std::mem::take(&mut self.noted).is_empty();
    }
}

#[derive(Debug, Default)]
pub(super) struct Link<P> {
    pub(super) id: u64,
    is_owner: bool,
    limits: CopyLimits,
    position: LinkPosition,
    /// See [`CopyRequest::is_new`].
    is_new: bool,
    notes: BTreeMap<Vec<u8>, ChangeNote>,
    /// The dirty keys that were sent in the last batch.
    offered: Vec<Vec<u8>>,
    forgotten: Notice,
    wanted: Notice,
    dropping: Option<Dropping<P>>,
    /// The resync that the peer has requested: the scan cursor, the keys queued for sending, and how many of those were
    /// in the last batch.
    filling: Option<P>,
    fills: VecDeque<Vec<u8>>,
    offered_fill_count: usize,
    /// The number of items received from the peer through initial syncs and resyncs.
    pub(super) taken_count: u64,
    /// The failover node answered the last request with a batch, so the primary may send changes in the next one.
    pub(super) is_flowing: bool,
    /// When the last batch was sent, and whether it left nothing else to send.
    sent: (Duration, bool),
    /// Both sides have all changes up to this time.
    pub(super) synced: Option<Duration>,
    /// `heard` is when the peer's last message arrived. `together_since` is when contact was last restored after a gap.
    pub(super) heard: Option<Duration>,
    pub(super) together_since: Duration,
    /// What is left of [`SETTLE_TIME`].
    settling: Duration,
    /// The time of the last message or client write. `None` once the replicas have been dropped for inactivity.
    used: Option<Duration>,
}

impl<P: Default> Link<P> {
    /// `history` is the epoch: 0 on a failover node, and on a primary a number that has never been used.
    pub(super) fn new(id: u64, history: u64, is_new: bool, limits: CopyLimits) -> Self {
        Self {
            id,
            is_owner: history != 0,
            limits,
            position: LinkPosition {
                history,
                ..LinkPosition::default()
            },
            is_new,
            ..Self::default()
        }
    }

    /// Whether the two sides have exchanged a batch.
    pub(super) const fn is_established(&self) -> bool {
        self.position.answered > 0 || !self.is_owner && self.position.history != 0
    }

    pub(super) fn note_count(&self) -> usize {
        self.notes.len()
    }

    pub(super) const fn is_dropping(&self) -> bool {
        self.dropping.is_some()
    }

    /// Whether the peer has acknowledged every change that clients have made here.
    pub(super) fn is_confirmed(&self) -> bool {
        self.notes.is_empty() && self.forgotten == Notice::None
    }

    /// Marks a key dirty. Must be called after a client has changed the key, under the same lock as the change.
    pub(super) fn note(&mut self, key: &[u8], now: Duration) {
        self.used = Some(now);
        if self.forgotten == Notice::Due || !self.is_owner && !self.limits.has(Safeguard::WayBack) {
            return;
        }
        let note = ChangeNote {
            is_fresh: self.synced.is_some_and(|synced| now < synced + FRESH_TIME),
            ..ChangeNote::default()
        };
        self.notes.insert(key.to_vec(), note);
        if self.notes.len() > self.limits.note_count {
            self.forget();
        }
    }

    fn forget(&mut self) {
        self.notes.clear();
        self.forgotten = Notice::Due;
    }

    /// Must be called after a flush. On the primary, the flush propagates to the replicas. On the failover node it does
    /// not propagate, and the replicas are fetched again.
    pub(super) fn note_flush(&mut self) {
        match self.is_owner {
            true => self.forget(),
            false => self.wanted = Notice::Due,
        }
    }

    /// Starts deleting the link's items, after which a resync is requested from the peer.
    fn drop_items(&mut self, is_all: bool) {
        let was_all = self.dropping.as_ref().is_some_and(|it| it.is_all);
        self.dropping = Some(Dropping {
            position: P::default(),
            is_all: is_all || was_all,
        });
        self.wanted = Notice::Due;
    }

    /// Ends the current epoch, because the peer is no longer following it. A primary starts the new epoch `history`,
    /// and a failover node drops its replicas.
    pub(super) fn abandon(&mut self, history: u64) {
        if self.is_owner {
            if self.is_established() || self.is_new {
                *self = Self {
                    dropping: self.dropping.take(),
                    ..Self::new(self.id, history, false, self.limits)
                };
            }
        } else if self.is_established() {
            self.position = LinkPosition::default();
            self.drop_items(true);
        }
    }

    /// Advances the running scan by one step, getting its keys from `list`. Returns false if there is nothing to do.
    pub(super) fn walk(
        &mut self,
        items: &dyn NodeItems<P>,
        list: impl Fn(&mut P) -> Option<Vec<Vec<u8>>>,
    ) -> bool {
        let is_aged = |used: &mut Duration| items.now() > *used + self.limits.silence_max;
        if !self.is_owner
            && self.is_established()
            && self.limits.has(Safeguard::Aging)
            && self.used.take_if(is_aged).is_some()
        {
            self.drop_items(false);
        }
        if let Some(dropping) = &mut self.dropping {
            let Some(keys) = list(&mut dropping.position) else {
                self.dropping = None;
                return true;
            };
            for key in keys {
                if dropping.is_all || self.notes.get(&key).is_none_or(|note| note.is_restored) {
                    items.write(&key, None);
                }
            }
            return true;
        }
        let has_room = self.fills.len() < FILL_BATCH_COUNT * self.limits.batch_count;
        let Some(position) = self.filling.as_mut().filter(|_| has_room) else {
            return false;
        };
        match list(position) {
            Some(keys) => self.fills.extend(keys),
            None => self.filling = None,
        }
        true
    }

    /// Builds the primary's next request.
    pub(super) fn request(&mut self, verdict: Verdict, items: &dyn NodeItems<P>) -> CopyRequest {
        self.position.number += 1;
        let is_flowing = std::mem::take(&mut self.is_flowing);
        CopyRequest {
            link: self.id,
            position: self.position,
            is_new: self.is_new,
            verdict: if self.is_established() {
                Verdict::Proven
            } else {
                verdict
            },
            batch: self.offer(is_flowing, items),
        }
    }

    /// Handles, on the primary, the reply to the request that was sent at `position`.
    pub(super) fn take_reply(
        &mut self,
        position: LinkPosition,
        reply: CopyReply,
        is_shared: impl Fn(&[u8]) -> bool,
        items: &dyn NodeItems<P>,
    ) {
        if position != self.position {
            return;
        }
        let is_settling = self.update_settling(items.now());
        match reply {
            CopyReply::Batch(batch) if !is_settling => {
                self.position.answered = position.number;
                (self.is_new, self.is_flowing) = (false, true);
                self.take_batch(batch, true, is_shared, items);
            }
            CopyReply::Position(position) => {
                self.position = position;
                self.position.number = position.number.saturating_add(NUMBER_GAP);
                self.is_new = false;
                self.lose_history();
            }
            _ => {}
        }
    }

    /// Answers a request on the failover node.
    pub(super) fn answer(
        &mut self,
        request: CopyRequest,
        verdict: Verdict,
        is_shared: impl Fn(&[u8]) -> bool,
        items: &dyn NodeItems<P>,
    ) -> CopyReply {
        if self.update_settling(items.now()) {
            return CopyReply::Settling;
        }
        let (own, other) = (self.position, request.position);
        if own.history == other.history {
            // The request was delayed, or the primary has restarted from an older state of the link.
            let is_behind = other.number <= own.number || other.answered < own.answered;
            if is_behind && self.limits.has(Safeguard::Order) {
                return CopyReply::Position(own);
            }
            if other.answered > own.number {
                // This node has restarted from an older state of the link.
                self.lose_history();
            }
        } else if request.is_new && self.is_established() {
            return CopyReply::Position(own);
        } else {
            self.abandon(0);
            let verdicts = [verdict, request.verdict];
            let is_proven =
                verdicts.contains(&Verdict::Proven) && !verdicts.contains(&Verdict::Misplaced);
            if !is_proven && self.limits.has(Safeguard::Proof) {
                return CopyReply::Unproven;
            }
            self.lose_history();
        }
        self.position = other;
        let is_confirmed = own.history == other.history && other.answered == own.number;
        self.take_batch(request.batch, is_confirmed, is_shared, items);
        CopyReply::Batch(self.offer(true, items))
    }

    /// Requests a resync, because the peer has seen changes that this node never received.
    fn lose_history(&mut self) {
        self.wanted = Notice::Due;
        if self.limits.has(Safeguard::Restart) {
            self.drop_items(false);
        }
    }

    /// Records the arrival of a message, and returns true if it must be ignored because contact was only just restored.
    /// Client requests that queued up during a stall may still be waiting to run. If the peer's newer values were
    /// applied first, those requests would overwrite them, and no conflict would be detected.
    fn update_settling(&mut self, now: Duration) -> bool {
        let pause = self
            .heard
            .replace(now)
            .map(|heard| now.saturating_sub(heard));
        match pause.filter(|pause| *pause <= GAP_TIME) {
            None => (self.together_since, self.settling) = (now, SETTLE_TIME),
            Some(pause) => self.settling = self.settling.saturating_sub(pause.min(SETTLE_STEP_MAX)),
        }
        self.used = Some(now);
        !self.settling.is_zero() && self.limits.has(Safeguard::Settling)
    }

    /// Builds the next batch. The batch is empty if `is_wanted` is false, or while items are still being dropped.
    fn offer(&mut self, is_wanted: bool, items: &dyn NodeItems<P>) -> LinkBatch {
        let mut batch = LinkBatch::default();
        // Continue after the last key of the previous batch, so that no key starves.
        let last = self.offered.pop().unwrap_or_default();
        (self.offered, self.offered_fill_count) = (Vec::new(), 0);
        self.sent = (items.now(), false);
        if !is_wanted || self.is_dropping() {
            for notice in [&mut self.forgotten, &mut self.wanted] {
                *notice = Notice::due_if(*notice != Notice::None);
            }
            return batch;
        }
        (batch.has_forgotten, batch.wants_all) = (self.forgotten.offer(), self.wanted.offer());
        let after = self
            .notes
            .range::<[u8], _>((Bound::Excluded(&last[..]), Bound::Unbounded));
        let keys = after.chain(&self.notes).map(|(key, _)| key.clone());
        let keys: Vec<_> = keys
            .take(self.notes.len().min(self.limits.batch_count))
            .collect();
        let mut size = 0;
        for key in keys {
            let Some(note) = self.notes.get_mut(&key).filter(|_| size < BATCH_SIZE) else {
                break;
            };
            note.is_offered = true;
            let (item, is_fresh) = (items.read(&key), note.is_fresh);
            size += item.as_ref().map_or(0, |item| item.value.len());
            self.offered.push(key.clone());
            batch.changes.push(KeyChange {
                key,
                item,
                is_fresh,
            });
        }
        for key in self.fills.iter().take(self.limits.batch_count) {
            if size >= BATCH_SIZE {
                break;
            }
            let item = items.read(key);
            size += item.as_ref().map_or(0, |item| item.value.len());
            batch.fills.extend(item.map(|item| (key.clone(), item)));
            self.offered_fill_count += 1;
        }
        let is_filled = self.filling.is_none() && self.fills.len() == self.offered_fill_count;
        batch.is_complete = is_filled && self.offered.len() == self.notes.len();
        self.sent.1 = batch.is_complete && !batch.has_forgotten && !batch.wants_all;
        if !self.limits.has(Safeguard::Confirmation) {
            self.confirm();
        }
        batch
    }

    /// Handles the peer's acknowledgement of the last batch.
    fn confirm(&mut self) {
        for key in &self.offered {
            if self.notes.get(key).is_some_and(|note| note.is_offered) {
                self.notes.remove(key);
            }
        }
        self.fills
            .drain(..std::mem::take(&mut self.offered_fill_count));
        self.forgotten.confirm();
        self.wanted.confirm();
    }

    fn take_batch(
        &mut self,
        batch: LinkBatch,
        is_confirmed: bool,
        is_shared: impl Fn(&[u8]) -> bool,
        items: &dyn NodeItems<P>,
    ) {
        if is_confirmed {
            self.confirm();
        }
        if batch.has_forgotten && self.limits.has(Safeguard::Forgetting) {
            self.drop_items(true);
        }
        if batch.wants_all {
            (self.filling, self.offered_fill_count) = (Some(P::default()), 0);
            self.fills.clear();
        }
        for change in batch.changes {
            if is_shared(&change.key) {
                self.take_change(change, items);
            }
        }
        for (key, item) in &batch.fills {
            let may_be_deleted = self.notes.contains_key(key) || self.forgotten != Notice::None;
            if is_shared(key) && !(may_be_deleted && self.limits.has(Safeguard::Filling)) {
                items.add(key, item);
                self.taken_count += 1;
            }
        }
        let (sent_at, was_complete) = self.sent;
        let is_idle = !self.is_dropping() && self.filling.is_none();
        if is_confirmed && was_complete && batch.is_complete && is_idle {
            self.synced = Some(sent_at);
        }
    }

    /// Applies the peer's state of a key, and resolves the conflict if the key is dirty here too.
    fn take_change(&mut self, change: KeyChange, items: &dyn NodeItems<P>) {
        let KeyChange {
            key,
            item,
            is_fresh,
        } = change;
        let note = self.notes.get(&key).copied();
        let has_forgotten = self.forgotten != Notice::None;
        if note.is_none() && !has_forgotten || !self.limits.has(Safeguard::Conflict) {
            self.notes.remove(&key);
            return items.write(&key, item.as_ref());
        }
        // Conflict: clients have changed the key on both nodes.
        if let (Some(own), Some(other)) = (items.read(&key), &item) {
            let is_fresh = is_fresh && note.is_some_and(|note| note.is_fresh) && !has_forgotten;
            let is_simultaneous = is_fresh || !self.limits.has(Safeguard::Freshness);
            let is_same = own.value == other.value && own.client_flags == other.client_flags;
            if is_same || is_simultaneous && self.is_owner {
                // Keep the local value, which the peer will adopt.
                return;
            }
            if is_simultaneous {
                self.notes.remove(&key);
                return items.write(&key, Some(other));
            }
        }
        // The key remains dirty, so the deletion is replicated to the peer.
        items.write(&key, None);
        if let Some(note) = self.notes.get_mut(&key) {
            *note = ChangeNote::default();
        }
    }

    pub(super) fn saved(&self) -> SavedLink {
        SavedLink {
            id: self.id,
            position: self.position,
            noted: self.notes.keys().cloned().collect(),
            has_forgotten: self.forgotten != Notice::None,
            wants_all: self.wanted != Notice::None,
            is_filling: self.filling.is_some() || !self.fills.is_empty(),
            is_new: self.is_new,
            drops_all: self.dropping.as_ref().map(|dropping| dropping.is_all),
        }
    }

    pub(super) fn restore(&mut self, saved: SavedLink, now: Duration) {
        let note = ChangeNote {
            is_restored: true,
            ..ChangeNote::default()
        };
        self.notes = saved.noted.into_iter().map(|key| (key, note)).collect();
        (self.position, self.is_new, self.used) = (saved.position, saved.is_new, Some(now));
        self.forgotten = Notice::due_if(saved.has_forgotten);
        self.wanted = Notice::due_if(saved.wants_all);
        self.filling = saved.is_filling.then(P::default);
        if let Some(is_all) = saved.drops_all {
            self.drop_items(is_all);
        }
    }
}
