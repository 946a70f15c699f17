//! The thread that runs the engine's background work, keeps one thread per outgoing link, and logs what happens.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use parking_lot::Mutex;

use super::credentials::ReplicationCredentials;
use super::error::PeerError;
use super::link::LinkThread;
use crate::cluster::Node;
use crate::cluster::replication::ScanStep;
use crate::server::threads::pause_and_receive;
use crate::session::{NodeReplication, Shared};

/// Interval between two rounds of background work, unless a scan is in progress.
const INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Maintainer {
    shared: Arc<Shared>,
    credentials: Arc<Mutex<ReplicationCredentials>>,
    links: Vec<LinkThread>,
    was_holding_requests: bool,
    /// When the node last became unready. `None` while it is ready.
    unready_since: Option<Instant>,
    /// The engine's count of recovered items when the node was last ready.
    recovered_count: u64,
}

impl Maintainer {
    pub(super) fn new(shared: Arc<Shared>, credentials: ReplicationCredentials) -> Self {
        Self {
            shared,
            credentials: Arc::new(Mutex::new(credentials)),
            links: Vec::new(),
            was_holding_requests: true,
            unready_since: Some(Instant::now()),
            recovered_count: 0,
        }
    }

    /// Runs until `stopped` is disconnected. Afterwards, no link thread uses the store.
    pub(super) fn run(mut self, stopped: &Receiver<()>) {
        let shared = Arc::clone(&self.shared);
        let Some(replication) = shared.replication() else {
            return;
        };
        let mut pause = Duration::ZERO;
        let mut next_check = Instant::now();
        while pause_and_receive(stopped, pause) == Err(RecvTimeoutError::Timeout) {
            pause = match shared.maintain_replication() {
                ScanStep::More => Duration::ZERO,
                ScanStep::Done => INTERVAL,
            };
            // A scan has many short steps, which these checks must not slow down.
            let now = Instant::now();
            if now >= next_check {
                next_check = now + INTERVAL;
                let errors = self.update_links(replication);
                publish_errors(replication, errors);
                self.log_readiness(replication);
            }
        }
    }

    /// Starts and stops threads to match the engine's links. Returns one error for each peer with a failing link.
    fn update_links(&mut self, replication: &NodeReplication) -> Vec<(Node, String)> {
        let wanted = replication.engine.outgoing_links();
        self.links.retain(|thread| wanted.contains(&thread.link));
        let mut errors: Vec<(Node, String)> = Vec::new();
        for link in wanted {
            let error = match self.links.iter().find(|thread| thread.link == link) {
                Some(thread) => thread.error(),
                None => match LinkThread::start(link.clone(), &self.shared, &self.credentials) {
                    Ok(thread) => {
                        self.links.push(thread);
                        None
                    }
                    Err(error) => Some(PeerError::NoThread(error).to_string()),
                },
            };
            if let Some(error) = error
                && !has_peer(&errors, &link.peer)
            {
                errors.push((link.peer, error));
            }
        }
        errors
    }

    /// Warns if requests are no longer held although items may be missing, and logs how many items were recovered once
    /// the node is ready.
    fn log_readiness(&mut self, replication: &NodeReplication) {
        let engine = &replication.engine;
        let is_holding = engine.is_holding_requests();
        let was_holding = std::mem::replace(&mut self.was_holding_requests, is_holding);
        if was_holding && !is_holding && !self.links.is_empty() && !engine.is_complete() {
            let items = engine.recovered_count();
            log::warn!("replication: serving clients before the resync is complete  items={items}");
        }
        if !engine.is_ready(self.shared.clock.uptime()) {
            self.unready_since.get_or_insert_with(Instant::now);
        } else if let Some(since) = self.unready_since.take() {
            let before = std::mem::replace(&mut self.recovered_count, engine.recovered_count());
            let items = self.recovered_count.saturating_sub(before);
            let seconds = since.elapsed().as_secs_f64();
            if items > 0 {
                log::info!(
                    "replication: resynced items from peers  items={items} seconds={seconds:.1}"
                );
            }
        }
    }
}

/// Makes the errors visible to `stats`, and logs when a peer starts failing and when it recovers.
fn publish_errors(replication: &NodeReplication, errors: Vec<(Node, String)>) {
    let before = std::mem::replace(&mut *replication.errors.lock(), errors.clone());
    for (peer, error) in errors.iter().filter(|(peer, _)| !has_peer(&before, peer)) {
        let name = peer.name();
        let port = peer.port();
        log::warn!("replication: cannot sync with peer  node={name}:{port} error={error}");
    }
    for (peer, _) in before.iter().filter(|(peer, _)| !has_peer(&errors, peer)) {
        if replication.engine.peers().contains(peer) {
            let name = peer.name();
            let port = peer.port();
            log::info!("replication: peer reconnected  node={name}:{port}");
        }
    }
}

fn has_peer(errors: &[(Node, String)], peer: &Node) -> bool {
    errors.iter().any(|(failing, _)| failing == peer)
}
