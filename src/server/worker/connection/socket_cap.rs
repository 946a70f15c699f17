//! Gives the socket of a client its share of a container's spare memory.
//!
//! A replication link has no caps, because it carries the writes of all clients, often over a longer distance. Only its
//! first command tells it from a client.

use super::Connection;
use crate::net::socket_buffers;
use crate::protocol::request::CommandName;
use crate::session::SpareMemory;

/// What is left to do at the first command of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SocketCap {
    Settled,
    /// A replication link lifts its caps, and a client gets the final cap of its input.
    Provisional,
}

impl Connection {
    /// Must be called before the first read, with which the kernel begins to offer the client a larger window.
    pub(crate) fn cap_socket(&mut self, spare_memory: &SpareMemory) {
        let Some(size) = spare_memory.socket_buffer_size() else {
            return;
        };
        if self.info.accepted.peer.is_none() {
            return;
        }
        socket_buffers::cap_output(&self.stream, size);
        // An older kernel cannot lift the cap of the input, so only the first command sets it. That is too late for a
        // large first request, some of whose packets are dropped.
        if socket_buffers::is_input_capped(&self.stream).is_some() {
            socket_buffers::cap_unread_input(&self.stream, size);
        }
        self.socket_cap = SocketCap::Provisional;
    }

    /// Must follow every request batch.
    #[inline]
    pub(crate) fn settle_socket_cap(&mut self, spare_memory: &SpareMemory) {
        if self.socket_cap == SocketCap::Settled {
            return;
        }
        match (
            self.session.last_command(),
            spare_memory.socket_buffer_size(),
        ) {
            (CommandName::Nothing, _) => return,
            (CommandName::Move | CommandName::Replicate, _) | (_, None) => {
                socket_buffers::lift_caps(&self.stream)
            }
            (_, Some(size)) => socket_buffers::cap_input(&self.stream, size),
        }
        self.socket_cap = SocketCap::Settled;
    }
}
