//! The TCP and unix listeners that the acceptor thread shares with the workers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard};

use super::listener::Listener;
use crate::server::worker::mailbox::Mailbox;

pub(crate) struct SharedListeners {
    /// `None` while workers must not accept: until startup is complete, while descriptors have run out, and from the
    /// beginning of shutdown.
    listeners: RwLock<Option<Arc<[Listener]>>>,
    /// A worker has left connections in an accept queue.
    has_deferred: AtomicBool,
    acceptor: Arc<Mailbox>,
}

impl SharedListeners {
    pub(crate) fn new(acceptor: Arc<Mailbox>) -> Self {
        Self {
            listeners: RwLock::new(None),
            has_deferred: AtomicBool::new(false),
            acceptor,
        }
    }

    /// Returns the listeners if workers may accept from them. Never blocks.
    pub(crate) fn get(&self) -> Option<MappedRwLockReadGuard<'_, [Listener]>> {
        RwLockReadGuard::try_map(self.listeners.try_read()?, Option::as_deref).ok()
    }

    /// Asks the acceptor thread to empty the accept queues, because the calling worker cannot.
    pub(crate) fn defer(&self) {
        self.has_deferred.store(true, Ordering::SeqCst);
        self.acceptor.wake();
    }

    /// Whether a worker has called [`Self::defer`] since the last call.
    pub(super) fn take_deferred(&self) -> bool {
        self.has_deferred.swap(false, Ordering::SeqCst)
    }

    /// Lets the workers accept.
    pub(super) fn share(&self, listeners: &Arc<[Listener]>) {
        if self.get().is_none() {
            *self.listeners.write() = Some(Arc::clone(listeners));
        }
    }

    /// Stops the workers from accepting, and waits for those that are in the middle of it.
    pub(super) fn withdraw(&self) {
        *self.listeners.write() = None;
    }
}
