//! The addresses of a peer that is known by its name.
//!
//! Lookups run in the background, and only while the link is failing. A slow or failing name server therefore never
//! delays a connection to the last known address, and a peer that has moved is found within a second or two.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::cluster::Node;
use crate::net::lookup::{self, PendingLookup, SLOW_LOOKUP_TIMEOUT};

/// Shortest time between the end of a lookup and the start of the next one.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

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
    next_lookup: Instant,
}

impl PeerAddresses {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            host: node.host(),
            port: node.port(),
            known: Err(lookup::timed_out()),
            confirmed_at: None,
            pending: None,
            next_lookup: Instant::now(),
        }
    }

    /// Returns the addresses for a new connection. Waits for a lookup only if the name has never been resolved.
    pub(super) fn get(&mut self) -> io::Result<&[SocketAddr]> {
        self.refresh();
        match &self.known {
            Ok(addresses) => Ok(addresses),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        }
    }

    /// Whether the name no longer resolves to this address. Starts another lookup if one is due.
    pub(super) fn has_moved_from(&mut self, address: SocketAddr) -> bool {
        self.get().is_ok_and(|known| !known.contains(&address))
    }

    /// Whether the name has just resolved to this address. One that is merely the last known may have been reused.
    pub(super) fn confirms(&mut self, address: SocketAddr) -> bool {
        !self.has_moved_from(address)
            && self
                .confirmed_at
                .is_some_and(|time| time.elapsed() < CONFIRMATION_TIME)
    }

    fn refresh(&mut self) {
        let now = Instant::now();
        if self.pending.is_none() && now >= self.next_lookup {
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
        self.next_lookup = Instant::now() + LOOKUP_INTERVAL;
        self.confirmed_at = found.is_ok().then(Instant::now);
        if found.is_ok() || self.known.is_err() {
            self.known = found;
        }
    }
}
