//! The shares of one rebalance on one node, and the transitions that follow from its list and its clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::{Host, LinkId, Summary};
use crate::NodeList;
use crate::own_keys::is_own_key;
use crate::rebalance::limits::{Limits, Safeguard};
use crate::rebalance::message::{ChangeStatus, Ending, SavedChange, Unlink};
use crate::rebalance::plan::{Listed, NodeIndex, Plan, Routes, ShareId, Side};
use crate::rebalance::share::{Access, Admission, Changes, KeyAccess, Share, State};

/// Keeps sums of times from overflowing.
const TAKEOVER_MAX: Duration = Duration::from_secs(1 << 32);

/// The routes, as one node sees them.
#[derive(Debug)]
pub(super) struct View {
    pub(super) routes: Routes,
    pub(super) own: NodeIndex,
}

impl View {
    pub(super) fn new(plan: Plan, own: NodeIndex) -> Self {
        let routes = Routes::new(plan);
        Self { routes, own }
    }

    pub(super) fn share_of(&self, key: &[u8]) -> Option<ShareId> {
        self.routes
            .share_of(key, self.own)
            .filter(|_| !is_own_key(key))
    }

    /// Flushes the keys of one share that have a prefix.
    pub(super) fn flush(self: &Arc<Self>, id: ShareId, prefix: &[u8], host: &impl Host) {
        let view = Arc::clone(self);
        let position = (id.source * self.routes.nodes.len() + id.target) as u64;
        let group = self.routes.plan.attempt.wrapping_add(position);
        let filter = move |key: &[u8], _| view.share_of(key) == Some(id);
        host.flush_where(prefix, Some(group), Arc::new(filter));
    }

    /// Applies the deferred changes of a share to this node's items.
    pub(super) fn delete(self: &Arc<Self>, id: ShareId, changes: &Changes, host: &impl Host) {
        for prefix in &changes.flushes {
            self.flush(id, prefix, host);
        }
        for key in &changes.keys {
            host.delete(key);
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    pub(super) id: LinkId,
    pub(super) epoch_s: i64,
    pub(super) heard_at: Duration,
    /// The first exchange has arrived.
    pub(super) is_started: bool,
}

impl Link {
    pub(super) const fn new(id: LinkId, epoch_s: i64, heard_at: Duration) -> Self {
        Self {
            id,
            epoch_s,
            heard_at,
            is_started: false,
        }
    }

    pub(super) fn is_silent(&self, now: Duration, limits: &Limits) -> bool {
        now > self.heard_at + limits.silence
    }
}

#[derive(Debug)]
pub(super) struct Change {
    pub(super) view: Arc<View>,
    /// The version of the node's list when the change began. A new node may have any list until then.
    opened_version: u32,
    pub(super) listed: Listed,
    /// When the node got the new list, or was told that it is coming.
    published_at: Option<Duration>,
    /// The last time that the link was lost, or that `listed` or `published_at` changed. `None` if the change had
    /// settled before this process started.
    changed_at: Option<Duration>,
    pub(super) link: Option<Link>,
    /// A share that the node has got for good is removed.
    pub(super) shares: BTreeMap<ShareId, Share>,
    pub(super) has_paused_replication: bool,
    /// Replicas have been dropped, and replication will only replace them if it has noticed the rebalance.
    pub(super) must_pause: bool,
    /// The node has started with this change, and has yet to learn what clients have changed on its failover nodes.
    pub(super) has_restarted: bool,
    /// It still has the replicated items that it has loaded.
    has_loaded_items: bool,
    /// The change only remains until replication has resumed.
    pub(super) has_ended: bool,
}

impl Change {
    pub(super) fn closed(
        view: View,
        opened_version: u32,
        shares: &[ShareId],
        now: Duration,
        limits: &Limits,
    ) -> Self {
        let closed = |id: &ShareId| (*id, Share::new(State::Closed { since: now }, limits, 1));
        Self {
            view: Arc::new(view),
            opened_version,
            listed: Listed::Old,
            published_at: None,
            changed_at: Some(now),
            link: None,
            shares: shares.iter().map(closed).collect(),
            has_paused_replication: true,
            must_pause: false,
            has_restarted: false,
            has_loaded_items: false,
            has_ended: false,
        }
    }

    /// Continues a change that had settled. Otherwise, any share may have lost its turn, so all of them close.
    pub(super) fn restore(saved: SavedChange, now: Duration, limits: &Limits) -> Self {
        let view = View::new(saved.plan, saved.own);
        let mut change = Self::closed(view, saved.opened_version, &saved.shares, now, limits);
        change.has_restarted = true;
        change.has_loaded_items = true;
        if saved.is_published {
            change.publish(now);
        }
        if let Some(listed) = saved.settled_under {
            change.listed = listed;
            change.changed_at = None;
            change.has_paused_replication = false;
            for id in saved.shares {
                if change.is_owner(id) {
                    change
                        .shares
                        .insert(id, Share::new(State::Alone, limits, 1));
                }
            }
        }
        change
    }

    /// A source stays closed if an earlier attempt has left it so, because that attempt's target may have the turn.
    pub(super) fn open(
        view: View,
        opened_version: u32,
        link: Link,
        earlier: Option<&Self>,
        limits: &Limits,
    ) -> Self {
        let own = view.own;
        let is_own = |id: &ShareId| id.source == own || id.target == own;
        let ids: Vec<_> = view.routes.shares().filter(is_own).collect();
        let mut change = Self::closed(view, opened_version, &[], link.heard_at, limits);
        change.link = Some(link);
        change.must_pause = true;
        for &id in &ids {
            let earlier = earlier.and_then(|it| it.shares.get(&id));
            let state = if id.source == own && earlier.is_none_or(|it| !it.state.is_closed()) {
                State::Alone
            } else {
                State::Closed {
                    since: link.heard_at,
                }
            };
            // With consistent hashing, about one in as many shares as the node has is not empty.
            let share = Share::new(state, limits, ids.len().min(16));
            change.shares.insert(id, share);
        }
        change
    }

    /// Gives the sources the turn. No node owes another a write by now, so all replicas can go. Replication would keep
    /// some, and under a later list take them for the writes of a failover.
    pub(super) fn start(&mut self, host: &impl Host, limits: &Limits) {
        if !limits.test_omits(Safeguard::StartDropsReplicas) {
            for prefix in &self.plan().scheme.replicated {
                let view = Arc::clone(&self.view);
                let filter = move |key: &[u8], _| {
                    view.routes.source(key, view.own) != Some(view.own) && !is_own_key(key)
                };
                host.flush_where(prefix, None, Arc::new(filter));
            }
        }
        for (id, share) in &mut self.shares {
            share.state = match id.side_of(self.view.own) {
                Side::Source => State::FIRST_WRITER,
                Side::Target => State::FIRST_READER,
            };
        }
    }

    pub(super) fn plan(&self) -> &Plan {
        &self.view.routes.plan
    }

    pub(super) const fn is_published(&self) -> bool {
        self.published_at.is_some()
    }

    pub(super) fn is_linked_by(&self, plan: &Plan) -> bool {
        self.link.is_some() && self.plan().attempt == plan.attempt
    }

    pub(super) fn publish(&mut self, now: Duration) {
        if self.published_at.is_none() {
            self.published_at = Some(now);
            self.changed_at = Some(now);
        }
    }

    /// Whether the list that this node knows of gives it the keys of a share.
    fn is_owner(&self, id: ShareId) -> bool {
        self.listed != Listed::Other && self.is_published() == (id.target == self.view.own)
    }

    fn takeover(&self, limits: &Limits) -> Duration {
        self.plan().refresh.clamp(limits.takeover, TAKEOVER_MAX)
    }

    pub(super) fn admit(
        &mut self,
        request: KeyAccess<'_>,
        id: Option<ShareId>,
        now: Duration,
        limits: &Limits,
        waker: &dyn Fn() -> Option<Waker>,
    ) -> Admission {
        let KeyAccess { key, access, .. } = request;
        // When replication resumes, an older write that a failover node has taken would replace this one.
        if access != Access::Read
            && self.has_restarted
            && self.has_paused_replication
            && !self.has_missed_list(now, limits)
            && self.view.routes.is_replicated(key)
            && !is_own_key(key)
            && !limits.test_omits(Safeguard::RestartRefusesWrites)
        {
            return Admission::Refuse;
        }
        let is_silent = self.link.is_some_and(|link| link.is_silent(now, limits));
        if let Some(share) = id.and_then(|id| self.shares.get_mut(&id)) {
            return share.admit(request, now, is_silent, limits, waker);
        }
        if access != Access::Read
            && self.is_failover(key)
            && !limits.test_omits(Safeguard::NoFailoverWrites)
        {
            return Admission::Refuse;
        }
        // The new list may still arrive, and its clients fail over to another node than those of the old list.
        if access != Access::Read
            && !self.is_published()
            && self.is_replicated(key)
            && self.view.routes.is_orphaned(key, self.view.own)
            && !limits.test_omits(Safeguard::OneFailoverNode)
        {
            return Admission::Refuse;
        }
        Admission::Serve(None)
    }

    /// Whether the new list is overdue, so that the pause may last until an operator ends it.
    fn has_missed_list(&self, now: Duration, limits: &Limits) -> bool {
        let is_overdue = |at| now > at + 2 * self.takeover(limits);
        self.listed == Listed::Old && self.published_at.is_some_and(is_overdue)
    }

    /// Whether the key is replicated under a list of this change.
    fn is_replicated(&self, key: &[u8]) -> bool {
        self.listed != Listed::Other && self.view.routes.is_replicated(key) && !is_own_key(key)
    }

    /// Whether a client uses this node in place of another, which paused replication would never tell about it.
    fn is_failover(&self, key: &[u8]) -> bool {
        let View { routes, own } = &*self.view;
        let is_old_home = || routes.source(key, *own) == Some(*own);
        let is_home = || match self.is_published() {
            // If the new list has yet to arrive, clients with the old one may fail over to the key's next primary.
            true => routes.target(key) == *own && (self.listed != Listed::Old || is_old_home()),
            false => is_old_home(),
        };
        self.has_paused_replication && self.is_replicated(key) && !is_home()
    }

    pub(super) fn follow(&mut self, served: Option<&NodeList>, host: &impl Host, limits: &Limits) {
        let now = host.now();
        if let Some(served) = served.filter(|it| it.version() > self.opened_version)
            && self.listed != Listed::Other
        {
            let listed = match (
                self.listed,
                self.plan().classify(served, self.is_published()),
            ) {
                (Listed::New, Listed::Old) => Listed::Other,
                (_, listed) => listed,
            };
            if listed != self.listed {
                (self.listed, self.changed_at) = (listed, Some(now));
            }
            if listed == Listed::New {
                self.publish(now);
            }
        }
        for share in self.shares.values_mut() {
            share.quota.renew_after(limits.lag, now);
        }
        // Until the list is published, a source loses nothing by going on alone.
        let is_stuck = |share: &Share| {
            !self.is_published()
                && matches!(share.state, State::Writer { .. })
                && share.is_overdue(now, limits)
        };
        if self.link.is_some_and(|link| {
            link.is_silent(now, limits)
                || self.listed == Listed::Other
                || self.shares.values().any(is_stuck)
        }) {
            self.lose_link(host, limits);
        }
        let mut closing = Vec::new();
        let mut opening = Vec::new();
        let has_waited = |since: Duration| {
            let since = since.max(self.published_at.unwrap_or(since));
            now > since + self.takeover(limits) || limits.test_omits(Safeguard::TakeoverWaits)
        };
        for (&id, share) in &self.shares {
            match share.state {
                State::Alone
                    if !self.is_owner(id) && !limits.test_omits(Safeguard::AloneFollowsList) =>
                {
                    closing.push(id);
                }
                State::Closed { since } if self.is_owner(id) && has_waited(since) => {
                    opening.push(id)
                }
                State::Closed { since }
                    if self.listed == Listed::Other
                        && has_waited(self.changed_at.unwrap_or(since)) =>
                {
                    opening.push(id);
                }
                _ => {}
            }
        }
        self.close(closing, host, limits);
        // A source keeps its share, because the list may still arrive.
        let is_final = self.is_published() || self.listed == Listed::Other;
        for id in opening {
            if is_final {
                self.shares.remove(&id);
            } else if let Some(share) = self.shares.get_mut(&id) {
                share.state = State::Alone;
            }
        }
        let overdue = self.shares.values_mut();
        overdue
            .filter(|share| share.is_overdue(now, limits))
            .for_each(Share::wake);
    }

    pub(super) fn lose_link(&mut self, host: &impl Host, limits: &Limits) {
        if self.link.take().is_some() {
            self.changed_at = Some(host.now());
            let all: Vec<_> = self.shares.keys().map(|id| (*id, Unlink::Cut)).collect();
            self.unlink(&all, host, limits);
        }
    }

    pub(super) fn unlink(
        &mut self,
        unlinks: &[(ShareId, Unlink)],
        host: &impl Host,
        limits: &Limits,
    ) {
        let mut closing = Vec::new();
        let mut kept = Vec::new();
        for &(id, unlink) in unlinks {
            let is_source = id.source == self.view.own;
            let may_stay = unlink == Unlink::Keep || is_source && self.is_owner(id);
            let Some(share) = self.shares.get_mut(&id).filter(|it| it.state.is_linked()) else {
                continue;
            };
            if may_stay && share.state.has_turn() {
                self.view.delete(id, &share.deferred, host);
                share.unlink(State::Alone);
            } else {
                closing.push(id);
            }
            if unlink == Unlink::Keep {
                kept.push(id);
            }
        }
        self.close(closing, host, limits);
        for id in kept {
            self.shares.remove(&id);
            if id.target == self.view.own {
                self.publish(host.now());
            }
        }
    }

    fn close(&mut self, ids: Vec<ShareId>, host: &impl Host, limits: &Limits) {
        let since = host.now();
        for (_, share) in self.shares.iter_mut().filter(|(id, _)| ids.contains(id)) {
            share.unlink(State::Closed { since });
        }
        if !limits.test_omits(Safeguard::CloseDrops) {
            self.drop_shares(ids, host);
        }
    }

    /// Uses one filter for all, because each filter hashes every old key that is read.
    pub(super) fn drop_shares(&self, ids: Vec<ShareId>, host: &impl Host) {
        if !ids.is_empty() {
            let view = Arc::clone(&self.view);
            let filter =
                move |key: &[u8], _| view.share_of(key).is_some_and(|id| ids.contains(&id));
            host.flush_where(&[], None, Arc::new(filter));
        }
    }

    /// Drops what replication would have kept current.
    pub(super) fn begin_pause(&mut self, host: &impl Host, limits: &Limits) {
        self.drop_shares(self.closed_shares(), host);
        self.drop_loaded_items(host, limits);
    }

    /// Clients may have changed the replicated items on their failover nodes while this node was down. Dropping them a
    /// second time would only lose what clients have written since.
    pub(super) fn drop_loaded_items(&mut self, host: &impl Host, limits: &Limits) {
        if self.has_restarted
            && std::mem::take(&mut self.has_loaded_items)
            && !self.plan().scheme.replicated.is_empty()
            && !limits.test_omits(Safeguard::RestartDropsReplicated)
        {
            let view = Arc::clone(&self.view);
            let filter = move |key: &[u8], _| view.routes.is_replicated(key) && !is_own_key(key);
            host.flush_where(&[], None, Arc::new(filter));
            host.report_dropped_items();
        }
    }

    pub(super) fn closed_shares(&self) -> Vec<ShareId> {
        let closed = self.shares.iter().filter(|(_, it)| it.state.is_closed());
        closed.map(|(id, _)| *id).collect()
    }

    pub(super) fn drop_foreign_keys(&self, host: &impl Host) {
        let view = Arc::clone(&self.view);
        let filter = move |key: &[u8], _| !view.routes.is_kept(key, view.own) && !is_own_key(key);
        host.flush_where(&[], None, Arc::new(filter));
    }

    pub(super) fn release(&mut self, ids: &[ShareId], host: &impl Host) {
        self.publish(host.now());
        let mut released = self.closed_shares();
        released.retain(|id| id.target == self.view.own && ids.contains(id));
        self.shares.retain(|id, _| !released.contains(id));
        self.drop_shares(released, host);
    }

    pub(super) fn end(&mut self, ending: Ending, host: &impl Host, limits: &Limits) {
        match ending {
            Ending::Finished => self.publish(host.now()),
            Ending::Abandoned => self.published_at = None,
        }
        self.lose_link(host, limits);
        let is_lost =
            |(id, share): &(&ShareId, &Share)| !share.state.is_closed() && !self.is_owner(**id);
        let lost = self
            .shares
            .iter()
            .filter(is_lost)
            .map(|(id, _)| *id)
            .collect();
        self.close(lost, host, limits);
        self.shares.clear();
        self.has_ended = true;
    }

    /// Whether clients may be using both lists, or the node has yet to serve its keys again.
    pub(super) fn is_unsettled(&self, now: Duration, limits: &Limits) -> bool {
        let awaits_takeover =
            |(id, share): (&ShareId, &Share)| share.state.is_closed() && self.is_owner(*id);
        let is_recent = |changed_at| now <= changed_at + self.takeover(limits);
        // Replication under the old list would fill shares that have closed for the new one.
        let awaits_list =
            self.listed == Listed::Old && !limits.test_omits(Safeguard::PauseAwaitsList);
        let is_switching =
            self.is_published() && (awaits_list || self.changed_at.is_some_and(is_recent));
        !self.has_ended
            && self.listed != Listed::Other
            && (self.link.is_some() || is_switching || self.shares.iter().any(awaits_takeover))
    }

    pub(super) fn status(&self, now: Duration) -> ChangeStatus {
        ChangeStatus {
            plan: self.plan().clone(),
            listed: self.listed,
            is_published: self.is_published(),
            link_silence: self.link.map(|link| now.saturating_sub(link.heard_at)),
            closed: self.closed_shares(),
        }
    }

    pub(super) fn saved(&self) -> SavedChange {
        SavedChange {
            plan: self.plan().clone(),
            own: self.view.own,
            opened_version: self.opened_version,
            is_published: self.is_published(),
            shares: self.shares.keys().copied().collect(),
            settled_under: (!self.has_paused_replication).then_some(self.listed),
        }
    }

    pub(super) fn summary(&self, now: Duration) -> Summary {
        // Before the new list, no client looks for the keys that this node would gain.
        let is_used = |id: &ShareId| self.is_published() || id.source == self.view.own;
        let closed_for = self
            .shares
            .iter()
            .filter_map(|(id, share)| match share.state {
                State::Closed { since } if is_used(id) && self.link.is_none() => {
                    Some(now.saturating_sub(since))
                }
                _ => None,
            });
        Summary {
            is_running: self.link.is_some(),
            closed_for: closed_for.max(),
        }
    }
}
