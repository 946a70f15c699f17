//! State of the admin listener: phase, sources of settings, request counters.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use super::client_rates::ClientRates;
use super::page::CheckupCache;
use crate::session::Shared;
use crate::stats::Counter;
use crate::util::named_enum::named_enum;

named_enum! {
    /// Phase of the daemon, reported by `/readyz`.
    pub enum Phase {
        /// Starting: clients should not connect yet.
        Loading = "loading",
        Ready = "ready",
        /// Stopping: clients should use another node.
        Draining = "draining",
    }
}

/// Why `/readyz` fails.
pub(super) enum NotReady {
    Phase(Phase),
    /// The names of the stuck threads.
    Stuck(Arc<Vec<String>>),
}

/// Returns the names of threads that stopped responding. Must be called once a second.
pub type StuckThreads = Box<dyn FnMut(Instant) -> Vec<String> + Send>;

pub(super) struct AdminState {
    pub(super) shared: Arc<Shared>,
    /// Where each setting came from, in the order of the flag table.
    pub(super) sources: Vec<String>,
    pub(super) phase: Mutex<Phase>,
    /// The addresses on which the cache serves clients. Set once the daemon is ready.
    pub(super) addresses: OnceLock<String>,
    pub(super) client_rates: Mutex<ClientRates>,
    pub(super) checkup: CheckupCache,
    /// Only the I/O thread runs the watchdog. It publishes the result in `stuck`.
    find_stuck: Mutex<StuckThreads>,
    stuck: ArcSwap<Vec<String>>,
    pub(super) requests: Counter,
    /// Requests rejected for a missing token, a wrong host or a wrong origin.
    pub(super) denied: Counter,
    /// Tells the admin threads to exit.
    pub(super) stopping: AtomicBool,
}

impl AdminState {
    pub(super) fn new(shared: Arc<Shared>, sources: Vec<String>, find_stuck: StuckThreads) -> Self {
        Self {
            shared,
            sources,
            phase: Mutex::new(Phase::Loading),
            addresses: OnceLock::new(),
            client_rates: Mutex::default(),
            checkup: CheckupCache::default(),
            find_stuck: Mutex::new(find_stuck),
            stuck: ArcSwap::default(),
            requests: Counter::default(),
            denied: Counter::default(),
            stopping: AtomicBool::new(false),
        }
    }

    /// A serving node counts as loading while it syncs with its replication peers. That can also happen long after
    /// startup, when the node gets its node list.
    pub(super) fn phase(&self) -> Phase {
        let phase = *self.phase.lock();
        let replication = self.shared.replication();
        let is_syncing = replication.is_some_and(|replication| !replication.engine.is_ready());
        match phase {
            Phase::Ready if is_syncing => Phase::Loading,
            _ => phase,
        }
    }

    pub(super) fn is_pair_member(&self) -> bool {
        self.shared.settings.at_startup().cluster.pair.is_some()
    }

    /// Whether `/readyz` succeeds. A member of a pair is not ready while a thread is stuck, because that is the only
    /// way to make HAProxy fail over.
    pub(super) fn readiness(&self) -> Result<(), NotReady> {
        let phase = self.phase();
        if phase != Phase::Ready {
            return Err(NotReady::Phase(phase));
        }
        let stuck = self.stuck();
        if self.is_pair_member() && !stuck.is_empty() {
            return Err(NotReady::Stuck(stuck));
        }
        Ok(())
    }

    /// Names of the threads that were not responding at the last [`Self::check_threads`].
    pub(super) fn stuck(&self) -> Arc<Vec<String>> {
        self.stuck.load_full()
    }

    /// Runs the watchdog, which wakes every thread. Must be called at least once a second.
    pub(super) fn check_threads(&self, now: Instant) {
        let phase = *self.phase.lock();
        let stuck = match phase {
            Phase::Ready => (self.find_stuck.lock())(now),
            // Threads are starting or shutting down in these phases, so they are not expected to respond.
            Phase::Loading | Phase::Draining => Vec::new(),
        };
        self.stuck.store(Arc::new(stuck));
    }
}
