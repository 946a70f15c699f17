//! What a process does when a peer says that it has been superseded.
//!
//! It has missed changes, so it *starts over*: it discards its replicated items, and takes a new identity. It is also
//! *fenced*: it refuses clients and peers, so that a stale DNS answer cannot make it fence its successor in turn.
//!
//! The fence ends when a request of the same peer says that the place is vacant. That request has come by the name, and
//! the successor is either silent or was never confirmed. The process then recovers like any that has just started.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::Replication;
use super::items::Items;
use super::saved::Prior;
use super::topology::Topology;
use crate::Node;
use crate::own_keys::is_own_key;

/// Added to the last epoch, so that peers see another process. Its multiples are spread evenly.
const IDENTITY_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug, Default)]
enum State {
    #[default]
    Open,
    /// By this peer. Maintenance has yet to discard the items.
    Raised(Node),
    Closed(Node),
    /// Maintenance has yet to start the recovery.
    Lifted,
}

#[derive(Debug, Default)]
pub(super) struct Fence {
    state: Mutex<State>,
    /// The state is not `Open`. Workers read this without a lock.
    is_up: AtomicBool,
}

impl Fence {
    pub(super) fn is_up(&self) -> bool {
        self.is_up.load(Ordering::SeqCst)
    }

    pub(super) fn raise(&self, by: &Node) {
        let mut state = self.state.lock();
        if matches!(*state, State::Open) {
            *state = State::Raised(by.clone());
            self.is_up.store(true, Ordering::SeqCst);
        }
    }

    /// Must be called when a peer's request says that the place is vacant.
    pub(super) fn note_vacancy(&self, peer: &Node) {
        let mut state = self.state.lock();
        if matches!(&*state, State::Closed(by) if by.is_same_node(peer)) {
            *state = State::Lifted;
        }
    }
}

impl<C: Clone + Default + Eq> Replication<C> {
    pub(super) fn follow_fence(&self, items: &dyn Items<Cursor = C>) {
        if !self.fence.is_up() {
            return;
        }
        let topology = &mut *self.topology.write();
        let mut state = self.fence.state.lock();
        *state = match &*state {
            State::Raised(by) => State::Closed(by.clone()),
            State::Lifted if !self.is_stopping() => State::Open,
            State::Open | State::Closed(_) | State::Lifted => return,
        };
        // The second time also drops what clients wrote before the workers saw the fence, and restarts all waits.
        self.start_over(topology, items);
        let is_up = !matches!(*state, State::Open);
        self.fence.is_up.store(is_up, Ordering::SeqCst);
    }

    /// Returns to the state of a process that has started empty.
    fn start_over(&self, topology: &mut Topology<C>, items: &dyn Items<Cursor = C>) {
        self.readiness.reset(self.policy);
        if let Some(pair) = &self.pair {
            pair.was_alone.store(false, Ordering::Relaxed);
        }
        self.last_id.fetch_add(IDENTITY_STEP, Ordering::Relaxed);
        for mut stripe in self.stripes.each() {
            stripe.routing = None;
            stripe.sets.clear();
            stripe.unrouted.clear();
        }
        for prefix in self.prefixes() {
            items.flush_where(prefix, None, Arc::new(|key, _| !is_own_key(key)));
        }
        let pause = topology.pause;
        *topology = Topology::new(Prior::new(false), items.serial());
        topology.pause = pause;
    }
}
