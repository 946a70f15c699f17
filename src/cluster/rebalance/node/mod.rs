//! A node's part in a rebalance: its shares, the gate for requests, and its answers to the coordinator.
//!
//! * `change.rs`: the shares, and the transitions that need no message.
//! * `exchange.rs`: the requests on the link, which carry items and turns.
//!
//! Start reading at [`Shares::admit`], then [`Shares::answer`].
//!
//! **Lock order:** `transitions`, `change`, the store. Items are read and stored under `transitions` alone, so that
//! clients do not wait for a batch.

mod change;
mod exchange;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;

use super::limits::{Limits, Safeguard};
use super::message::{Ending, NODE_COUNT_MAX, Refusal, Reply, Request, SavedChange, Status};
use super::plan::{Listed, NodeIndex, Plan, Scheme, ShareId};
use super::quota::ClientId;
use super::share::{Access, Admission, KeyAccess};
use crate::own_keys::{NODE_CHANGE, is_own_key};
use crate::replication::{Cause, Items, Recovery};
use crate::{Node, NodeList};
use change::{Change, Link, View};
use exchange::Transfer;

/// Identifies a connection, and is never reused.
pub type LinkId = u64;

/// What a rebalance needs of its node, besides the items.
pub trait Host: Items {
    fn served_list(&self) -> Option<NodeList>;
    /// Serves a list, unless the node takes its list from elsewhere.
    fn serve_list(&self, list: &NodeList);
    /// Zero without an item.
    fn value_size(&self, key: &[u8]) -> usize;
    fn has_state_file(&self) -> bool;
    /// The clock of expiry times.
    fn expiry_clock(&self) -> Duration;
    /// Whether requests must call [`Shares::admit`], and someone [`Shares::tick`].
    fn set_gated(&self, is_gated: bool);
    /// `None` without replication.
    fn is_replication_paused(&self) -> Option<bool>;
    /// `None` while replication does not run.
    fn recovery(&self) -> Option<Recovery>;
    /// Tells the operator that a restart has cost the replicated items.
    fn report_dropped_items(&self);
    /// See [`Status::owed`].
    fn owed_nodes(&self) -> Vec<Node>;
    fn reachable_nodes(&self) -> Vec<Node>;
}

/// Encodes and decodes the items on one link. See [`Request::Open`] for `epoch_s`.
pub trait Carrier {
    /// Appends the key's item, or its absence.
    fn export(
        &mut self,
        share: ShareId,
        key: &[u8],
        cause: Cause,
        epoch_s: i64,
        out: &mut Vec<u8>,
    ) -> Export;
    /// Applies what the other node has exported. Returns how many items were deleted because they could not be stored,
    /// or `None` if the bytes are invalid.
    fn import(&mut self, share: ShareId, items: &[u8], epoch_s: i64) -> Option<u64>;
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Export {
    /// The size of the value.
    Item(usize),
    Absent,
    /// The value is large, or still on flash. The next export of this share must be for the same key.
    Unfinished,
}

/// The state of a rebalance, for `stats`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Summary {
    pub is_running: bool,
    /// For how long the node has refused writes to some keys without a coordinator.
    pub closed_for: Option<Duration>,
}

/// The shares of a node. `C` is the cursor of a scan of its keys.
#[derive(Debug)]
pub struct Shares<C> {
    limits: Limits,
    /// Lets a request find its share without a lock.
    view: ArcSwapOption<View>,
    change: Mutex<Option<Change>>,
    /// Held by everything that changes the state of a share.
    transitions: Mutex<Transitions<C>>,
    is_unsettled: AtomicBool,
    /// The hashing scheme of the last change whose list was published.
    pub last_scheme: ArcSwapOption<Scheme>,
}

#[derive(Debug, Default)]
struct Transitions<C> {
    /// The progress of the link, once it has begun to carry items.
    transfer: Option<Transfer<C>>,
    /// What the state file has.
    saved: Option<SavedChange>,
}

impl<C: Clone + Default + Eq> Default for Shares<C> {
    fn default() -> Self {
        Self::new(Limits::default())
    }
}

impl<C: Clone + Default + Eq> Shares<C> {
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            view: ArcSwapOption::empty(),
            change: Mutex::new(None),
            transitions: Mutex::default(),
            is_unsettled: AtomicBool::new(false),
            last_scheme: ArcSwapOption::empty(),
        }
    }

    /// Decides whether a client's request may run. `waker` returns `None` if the request cannot wait.
    pub fn admit(
        &self,
        request: KeyAccess<'_>,
        host: &impl Host<Cursor = C>,
        waker: &dyn Fn() -> Option<Waker>,
    ) -> Admission {
        let admit =
            |change: &mut Change, id| change.admit(request, id, host.now(), &self.limits, waker);
        let is_write = request.access != Access::Read;
        let admission = self.with_share(request.key, is_write, admit);
        admission.unwrap_or(Admission::Serve(None))
    }

    /// Must be called after a client has changed an item, or has found none to change.
    pub fn note_write(&self, key: &[u8], client: ClientId, host: &impl Host<Cursor = C>) {
        self.with_share(key, false, |change, id| {
            let share = id.and_then(|id| change.shares.get_mut(&id));
            if share.is_some_and(|share| !share.note_write(key, client, host.value_size(key))) {
                host.delete(key);
            }
        });
    }

    /// Calls `visit` if the key moves from or to this node, or if it is replicated and `includes_replicated`.
    fn with_share<R>(
        &self,
        key: &[u8],
        includes_replicated: bool,
        visit: impl FnOnce(&mut Change, Option<ShareId>) -> R,
    ) -> Option<R> {
        let view = self.view.load();
        let view = view.as_ref()?;
        let mut id = view.share_of(key);
        if id.is_none() && !(includes_replicated && view.routes.is_replicated(key)) {
            return None;
        }
        let mut change = self.change.lock();
        let change = change.as_mut()?;
        if !Arc::ptr_eq(view, &change.view) {
            id = change.view.share_of(key);
        }
        Some(visit(change, id))
    }

    /// Runs a client's flush, which is a write to each share. `run` returns its result and whether it has flushed.
    pub fn flush<R>(&self, prefix: &[u8], run: impl FnOnce() -> (R, bool)) -> R {
        let _transitions = self.transitions.lock();
        let (result, has_flushed) = run();
        if has_flushed
            && !self.limits.test_omits(Safeguard::FlushTravels)
            && let Some(change) = &mut *self.change.lock()
        {
            let shares = change.shares.values_mut();
            shares.for_each(|share| share.note_flush(prefix));
        }
        result
    }

    /// Decides whether a flush may be acknowledged, which takes the turn of each share.
    pub fn await_flush(&self, now: Duration, waker: &dyn Fn() -> Option<Waker>) -> Admission {
        let mut change = self.change.lock();
        let shares = change.iter_mut().flat_map(|it| it.shares.values_mut());
        let mut admissions = shares.map(|share| share.await_flush(now, &self.limits, waker));
        let obstacle = admissions.find(|it| !matches!(it, Admission::Serve(_)));
        obstacle.unwrap_or(Admission::Serve(None))
    }

    pub fn answer(
        &self,
        link: LinkId,
        request: Request,
        host: &impl Host<Cursor = C>,
        carrier: &mut dyn Carrier,
    ) -> Reply {
        let transitions = &mut *self.transitions.lock();
        let is_exchange = matches!(request, Request::Exchange(_));
        if !is_exchange {
            self.follow(transitions, host);
        }
        let result = match request {
            Request::Open { plan, .. }
            | Request::Announce { plan, .. }
            | Request::Clean { plan, .. }
                if plan.old.nodes().len().max(plan.new.nodes().len()) > NODE_COUNT_MAX =>
            {
                Err(Refusal::TooManyNodes)
            }
            Request::Open { plan, own, .. }
            | Request::Announce { plan, own, .. }
            | Request::Clean { plan, own }
                if own >= plan.nodes().len() =>
            {
                Err(Refusal::OtherList)
            }
            Request::Exchange(exchange) => {
                if let Some(reply) = self.exchange(transitions, link, exchange, host, carrier) {
                    return Reply::Exchanged(reply);
                }
                self.cut(link, host);
                Err(Refusal::LinkLost)
            }
            Request::Status => Ok(()),
            Request::Open { plan, own, epoch_s } => {
                let link = Link::new(link, epoch_s, host.now());
                self.open(View::new(plan, own), link, host)
            }
            Request::Announce {
                plan,
                own,
                needs_link,
            } => self.announce(plan, own, needs_link, host),
            Request::Publish(list) => {
                if (host.served_list()).is_none_or(|served| served.version() < list.version()) {
                    host.serve_list(&list);
                }
                Ok(())
            }
            Request::Release { plan, shares } => {
                let mut change = self.change.lock();
                if let Some(change) = change.as_mut().filter(|it| it.plan().is_same_change(&plan)) {
                    change.release(&shares, host);
                }
                Ok(())
            }
            Request::End { plan, ending } => self.end(&plan, ending, host),
            Request::Clean { plan, own } => self.clean(View::new(plan, own), host),
            Request::Clear => self.expect_no_change().map(|()| {
                host.flush_where(&[], None, Arc::new(|key, _| !is_own_key(key)));
            }),
        };
        self.follow(transitions, host);
        match result {
            Ok(()) => Reply::Status(Box::new(self.status(transitions, host))),
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    fn status(&self, transitions: &Transitions<C>, host: &impl Host<Cursor = C>) -> Status {
        let (change, saved) = {
            let change = self.change.lock();
            let change = change.as_ref().filter(|it| !it.has_ended);
            (
                change.map(|it| it.status(host.now())),
                change.map(Change::saved),
            )
        };
        Status {
            list: host.served_list(),
            clock: host.expiry_clock(),
            change,
            has_state_file: host.has_state_file(),
            is_saved: transitions.saved == saved,
            is_replicating: host.is_replication_paused() == Some(false),
            owed: host.owed_nodes(),
            reachable: host.reachable_nodes(),
        }
    }

    fn open(&self, view: View, link: Link, host: &impl Host<Cursor = C>) -> Result<(), Refusal> {
        if !host.has_state_file() {
            return Err(Refusal::NoStateFile);
        }
        let plan = &view.routes.plan;
        let served = host.served_list();
        let is_expected = |served: &NodeList| match view.routes.is_in_old_list(view.own) {
            true => served.nodes() == plan.old.nodes(),
            // Another command has made this change while this one was suspended.
            false if served.nodes() == plan.new.nodes() => served.version() < plan.new.version(),
            false => {
                served.nodes() == plan.old.nodes()
                    || served.nodes().len() == 1
                    || served.version() <= plan.old.version()
            }
        };
        let mut change = self.change.lock();
        let earlier = change.as_ref().filter(|it| !it.has_ended);
        if let Some(earlier) = earlier {
            if earlier.link.is_some() && earlier.plan().attempt == plan.attempt {
                return Err(Refusal::SameServer);
            }
            if earlier.link.is_some()
                || earlier.is_published()
                || !earlier.plan().is_same_change(plan)
            {
                return Err(Refusal::OtherRebalance);
            }
        }
        if !served.as_ref().is_none_or(is_expected) {
            return Err(Refusal::OtherList);
        }
        let version = served.map_or(0, |served| served.version());
        let opened = Change::open(view, version, link, earlier, &self.limits);
        let opened = self.install(&mut change, opened, host);
        if !self.limits.test_omits(Safeguard::OpenDrops) {
            opened.drop_foreign_keys(host);
        }
        Ok(())
    }

    /// The gate must be up, and replication stopped, before any key is dropped.
    fn install<'c>(
        &self,
        slot: &'c mut Option<Change>,
        change: Change,
        host: &impl Host<Cursor = C>,
    ) -> &'c mut Change {
        self.view.store(Some(Arc::clone(&change.view)));
        (self.is_unsettled).store(change.has_paused_replication, Ordering::SeqCst);
        host.set_gated(true);
        slot.insert(change)
    }

    fn announce(
        &self,
        plan: Plan,
        own: NodeIndex,
        needs_link: bool,
        host: &impl Host<Cursor = C>,
    ) -> Result<(), Refusal> {
        let mut change = self.change.lock();
        let now = host.now();
        match change.as_mut().filter(|it| !it.has_ended) {
            Some(change) if !change.plan().is_same_change(&plan) => Err(Refusal::OtherRebalance),
            Some(change) if !needs_link || change.is_linked_by(&plan) => {
                change.publish(now);
                Ok(())
            }
            Some(_) => Err(Refusal::LinkLost),
            None if needs_link => Err(Refusal::LinkLost),
            None if !host.has_state_file() => Err(Refusal::NoStateFile),
            None => {
                let served = host.served_list();
                let is_later = |served: &NodeList| {
                    served.version() > plan.old.version()
                        && plan.classify(served, true) == Listed::Other
                };
                if served.as_ref().is_some_and(is_later) {
                    return Err(Refusal::OtherList);
                }
                let opened_version = plan.old.version();
                let view = View::new(plan, own);
                // Only the shares of a source close. As a target, the node may have received its keys already.
                let shares: Vec<_> = view.routes.shares_from(own).collect();
                let mut closed = Change::closed(view, opened_version, &shares, now, &self.limits);
                closed.publish(now);
                self.install(&mut change, closed, host)
                    .drop_shares(shares, host);
                Ok(())
            }
        }
    }

    fn end(
        &self,
        plan: &Plan,
        ending: Ending,
        host: &impl Host<Cursor = C>,
    ) -> Result<(), Refusal> {
        let mut change = self.change.lock();
        let Some(change) =
            (change.as_mut()).filter(|it| !it.has_ended && it.plan().is_same_change(plan))
        else {
            return Ok(());
        };
        if change.link.is_some() && !change.is_linked_by(plan) {
            return Err(Refusal::OtherRebalance);
        }
        if ending == Ending::Abandoned && change.listed == Listed::New {
            return Err(Refusal::OtherList);
        }
        change.end(ending, host, &self.limits);
        Ok(())
    }

    fn clean(&self, view: View, host: &impl Host<Cursor = C>) -> Result<(), Refusal> {
        self.expect_no_change()?;
        if (host.served_list()).is_none_or(|served| served.nodes() != view.routes.plan.old.nodes())
        {
            return Err(Refusal::OtherList);
        }
        let is_orphaned = move |key: &[u8], _| match is_own_key(key) {
            true => key.starts_with(NODE_CHANGE),
            false => view.routes.is_orphaned(key, view.own),
        };
        host.flush_where(&[], None, Arc::new(is_orphaned));
        Ok(())
    }

    fn expect_no_change(&self) -> Result<(), Refusal> {
        match self.change.lock().as_ref().is_none_or(|it| it.has_ended) {
            true => Ok(()),
            false => Err(Refusal::OtherRebalance),
        }
    }

    /// Must be called when a connection closes that has sent [`Request::Open`].
    pub fn disconnect(&self, link: LinkId, host: &impl Host<Cursor = C>) {
        let transitions = &mut *self.transitions.lock();
        // The list decides what becomes of the shares.
        self.follow(transitions, host);
        self.cut(link, host);
        self.follow(transitions, host);
    }

    fn cut(&self, link: LinkId, host: &impl Host<Cursor = C>) {
        let mut change = self.change.lock();
        if let Some(change) = change
            .as_mut()
            .filter(|it| it.link.is_some_and(|it| it.id == link))
        {
            change.lose_link(host, &self.limits);
        }
    }

    /// Follows the node list and the clock. Must be called every few milliseconds while the node is gated. Returns
    /// whether it still is.
    pub fn tick(&self, host: &impl Host<Cursor = C>) -> bool {
        self.follow(&mut self.transitions.lock(), host);
        self.view.load().is_some()
    }

    fn follow(&self, transitions: &mut Transitions<C>, host: &impl Host<Cursor = C>) {
        if self.view.load().is_none() {
            return;
        }
        let served = host.served_list();
        let is_paused = host.is_replication_paused();
        let recovery = host.recovery();
        let mut slot = self.change.lock();
        let Some(change) = slot.as_mut() else { return };
        change.follow(served.as_ref(), host, &self.limits);
        let scheme = &change.plan().scheme;
        if change.is_published()
            && change.plan().shows_scheme()
            && self.last_scheme.load().as_deref() != Some(scheme)
        {
            self.last_scheme.store(Some(Arc::new(scheme.clone())));
        }
        change.must_pause &= is_paused == Some(false);
        let is_unsettled = change.must_pause || change.is_unsettled(host.now(), &self.limits);
        self.is_unsettled.store(is_unsettled, Ordering::SeqCst);
        let was_paused = change.has_paused_replication;
        change.has_paused_replication = is_unsettled || is_paused == Some(true);
        if !change.has_paused_replication {
            if recovery == Some(Recovery::Declined) {
                change.drop_loaded_items(host, &self.limits);
            }
            change.has_restarted &= recovery != Some(Recovery::Done);
        } else if !was_paused {
            change.begin_pause(host, &self.limits);
        }
        if !change.link.is_some_and(|link| link.is_started) {
            transitions.transfer = None;
        }
        if change.shares.is_empty() && !change.has_paused_replication {
            *slot = None;
            self.view.store(None);
            host.set_gated(false);
        }
    }

    /// Calls `write` if the state file is outdated. It returns whether it has succeeded. Only one thread may call this.
    pub fn save(&self, write: impl FnOnce(Option<&SavedChange>) -> bool) {
        let current = {
            let change = self.change.lock();
            change
                .as_ref()
                .filter(|it| !it.has_ended)
                .map(Change::saved)
        };
        if self.transitions.lock().saved != current && write(current.as_ref()) {
            self.transitions.lock().saved = current;
        }
    }

    /// Takes over the shares of an earlier process. Must be called after its items are loaded, and before clients are
    /// served.
    pub fn restore(&self, saved: SavedChange, host: &impl Host<Cursor = C>) {
        let transitions = &mut *self.transitions.lock();
        transitions.saved = Some(saved.clone());
        if self.limits.test_omits(Safeguard::RestartCloses) {
            return;
        }
        {
            let mut slot = self.change.lock();
            let change = Change::restore(saved, host.now(), &self.limits);
            let change = self.install(&mut slot, change, host);
            if change.has_paused_replication {
                change.begin_pause(host, &self.limits);
            } else {
                change.drop_shares(change.closed_shares(), host);
            }
        }
        self.follow(transitions, host);
    }

    /// Whether replication must pause, because clients may be using both lists.
    pub fn is_unsettled(&self) -> bool {
        self.is_unsettled.load(Ordering::SeqCst)
    }

    /// Whether the node has shares of a rebalance that has started from these nodes.
    pub fn is_rebalancing_from(&self, nodes: &[Node]) -> bool {
        let view = self.view.load();
        view.as_ref()
            .is_some_and(|view| view.routes.plan.old.nodes() == nodes)
    }

    pub fn summary(&self, now: Duration) -> Option<Summary> {
        let change = self.change.lock();
        let change = change
            .as_ref()
            .filter(|it| it.link.is_some() || !it.shares.is_empty())?;
        Some(change.summary(now))
    }
}
