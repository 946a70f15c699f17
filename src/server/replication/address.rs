//! The addresses of a peer that is known by its name.
//!
//! Lookups run in the background, so a slow or failing name server never delays a connection to the last known address.
//! A peer that has moved is found within seconds, even if its old host still answers.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::cluster::Node;
use crate::net::lookup::{self, PendingLookup, SLOW_LOOKUP_TIMEOUT};

/// Shortest time between the end of a lookup and the start of the next one.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// The same while there is a connection. A large cluster has many links, which must not flood the name server.
const CONNECTED_LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// A lookup vouches for its addresses for this long.
const CONFIRMATION_TIME: Duration = Duration::from_secs(3);

pub(super) struct PeerAddresses {
    host: String,
    port: u16,
    /// The result of the last successful lookup. An error only if there has been none.
    known: io::Result<Vec<SocketAddr>>,
    /// When the last lookup has ended, unless it has failed.
    confirmed_at: Option<Instant>,
    /// The running lookup, and until when it is worth waiting for.
    pending: Option<(PendingLookup, Instant)>,
    /// When the last lookup has ended.
    looked_up_at: Option<Instant>,
}

impl PeerAddresses {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            host: node.host(),
            port: node.port(),
            known: Err(lookup::timed_out()),
            confirmed_at: None,
            pending: None,
            looked_up_at: None,
        }
    }

    /// Must be called when the node list gives the peer another address.
    pub(super) fn follow(&mut self, node: &Node) {
        self.host = node.host();
        self.confirmed_at = None;
        self.pending = None;
        self.looked_up_at = None;
    }

    /// Returns the addresses for a new connection. Waits for a lookup only if the name has never been resolved.
    pub(super) fn resolve(&mut self) -> io::Result<&[SocketAddr]> {
        self.refresh(LOOKUP_INTERVAL);
        match &self.known {
            Ok(addresses) => Ok(addresses),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        }
    }

    /// Whether the name no longer resolves to this address. Starts another lookup if one is due.
    pub(super) fn poll_moved_from(&mut self, address: SocketAddr) -> bool {
        self.refresh(CONNECTED_LOOKUP_INTERVAL);
        self.known
            .as_ref()
            .is_ok_and(|known| !known.contains(&address))
    }

    /// Whether the name has just resolved to this address. One that is merely the last known may have been reused.
    pub(super) fn resolve_and_confirm(&mut self, address: SocketAddr) -> bool {
        self.resolve().is_ok_and(|known| known.contains(&address))
            && self
                .confirmed_at
                .is_some_and(|time| time.elapsed() < CONFIRMATION_TIME)
    }

    fn refresh(&mut self, interval: Duration) {
        let now = Instant::now();
        if self.pending.is_none() && self.looked_up_at.is_none_or(|time| now >= time + interval) {
            let lookup = PendingLookup::start(&self.host, self.port);
            self.pending = Some((lookup, now + SLOW_LOOKUP_TIMEOUT));
        }
        let Some((lookup, deadline)) = &self.pending else {
            return;
        };
        let until = if self.known.is_ok() { now } else { *deadline };
        let Some(found) = lookup.wait(until) else {
            return;
        };
        self.pending = None;
        self.looked_up_at = Some(Instant::now());
        self.confirmed_at = found.is_ok().then(Instant::now);
        if found.is_ok() || self.known.is_err() {
            self.known = found;
        }
    }
}
