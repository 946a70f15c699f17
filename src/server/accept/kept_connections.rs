//! Takes over the connections that the previous process has kept, see `worker/shutdown.rs`.
//!
//! Each becomes a new connection of its listener, with today's settings, and joins the startup queue. One that a new
//! connection could not replace is closed, so that its client connects again.

use std::net::SocketAddr;

use super::Acceptor;
use super::listener::Listener;
use super::new_client::NewClient;
use crate::net::kept_connections::{KeptConnection, Parcel};
use crate::server::worker::connection_table::BoundAddress;
use crate::server::worker::startup_queue::QueuedClient;

impl Acceptor {
    /// Returns the connections in the order of their last input.
    pub(super) fn take_over(&self, parcel: Parcel) -> Vec<QueuedClient> {
        let mut clients = Vec::new();
        let mut closed_count = 0;
        for KeptConnection { socket, listener } in parcel.unpack() {
            if let Some(listener) = self.listeners.iter().find(|it| it.info.id == listener)
                && self.serves_anonymous_plaintext(listener)
                && let Some(slot) = self.server.connection_limit.reserve()
            {
                slot.admit();
                let peer = rustix::net::getpeername(&socket).ok().flatten();
                let peer = peer.and_then(|peer| SocketAddr::try_from(peer).ok());
                clients.push(self.queue(NewClient {
                    socket,
                    peer: peer.or_else(|| unknown_peer(listener)),
                    listener,
                    above_limit: false,
                }));
            } else {
                closed_count += 1;
            }
        }
        let count = clients.len();
        log::info!(
            "took over the connections of the previous process  count={count} closed={closed_count}"
        );
        clients.sort_by_key(|client| client.last_input_at);
        clients
    }

    fn serves_anonymous_plaintext(&self, listener: &Listener) -> bool {
        let users = self.shared.authenticator.users();
        self.server.tls_of(&listener.info).required().is_none()
            && users.is_none_or(|users| users.guest(&listener.info.name).is_some())
    }
}

/// A connection that its client has reset has no peer any more, but may still have requests.
fn unknown_peer(listener: &Listener) -> Option<SocketAddr> {
    let is_tcp = matches!(listener.info.bound_address, BoundAddress::Tcp(_));
    is_tcp.then(|| SocketAddr::from(([0; 4], 0)))
}
