//! Large values are sent from the store's memory and received directly into it, without an intermediate copy.
//!
//! The caller passes the system call as a closure, so that the session needs no socket. The store's side is in
//! `store/ops/upload.rs`.

use std::io::{IoSlice, IoSliceMut};

use crate::session::{Context, Session, SessionState};

impl Session {
    /// Passes `output` and the next part of the requested value to `send`, which returns the number of bytes sent.
    /// Unsent bytes remain in `output` or in the store. Must be called after
    /// [`Next::SendValue`](crate::session::Next::SendValue).
    pub fn send_value(
        &mut self,
        context: &Context<'_>,
        output: &mut Vec<u8>,
        send: impl FnOnce(&mut [IoSlice<'_>]) -> usize,
    ) {
        let next = match &mut self.state {
            SessionState::Sending(reply) => reply.send(&context.shared.store, output, send),
            SessionState::Long(command) => command.send_value(output, Box::new(send)),
            _ => {
                debug_assert!(false, "no value to send");
                None
            }
        };
        if let Some(next) = next {
            self.state = next;
        }
    }

    /// Bytes of the requested values that are not sent yet.
    pub(crate) fn unsent_value_size(&self) -> usize {
        match &self.state {
            SessionState::Sending(reply) => reply.unsent_value_size(),
            _ => 0,
        }
    }

    /// Bytes of output that the session holds, because they follow a value that is not sent yet.
    pub(crate) fn held_output_size(&self) -> usize {
        match &self.state {
            SessionState::Sending(reply) => reply.text_size(),
            _ => 0,
        }
    }

    /// Like [`Self::send_value`], but appends the bytes to `output` instead of sending them. Used for UDP and by other
    /// callers without a stream socket.
    pub fn copy_value(&mut self, context: &Context<'_>, output: &mut Vec<u8>) {
        // `output` must not be passed on as unsent bytes: a compressed value does not advance while many are waiting.
        self.send_value(context, &mut Vec::new(), |parts| {
            let start = output.len();
            for part in parts {
                output.extend_from_slice(part);
            }
            output.len() - start
        });
    }

    /// True if more of a large value is expected. The caller should then use [`Self::receive_value`] instead of reading
    /// into its input buffer.
    pub fn receives_value(&self) -> bool {
        self.missing_value_size() > 0
    }

    /// Bytes of a large value that have yet to arrive.
    pub(crate) fn missing_value_size(&self) -> usize {
        match &self.state {
            SessionState::Long(command) => command.missing_value_size(),
            _ => 0,
        }
    }

    /// Calls `receive` with two buffers: the store's memory for the next part of the value, and then `scratch`.
    /// `receive` returns the number of bytes that it read. `waiting` is the number of bytes that are ready to be read.
    ///
    /// Returns how many of the received bytes went into `scratch`. If the store is out of memory, receives nothing and
    /// returns `None`, and the caller should read input as usual.
    pub fn receive_value(
        &mut self,
        context: &Context<'_>,
        waiting: usize,
        scratch: &mut [u8],
        receive: &mut dyn FnMut(&mut [IoSliceMut<'_>]) -> usize,
    ) -> Option<usize> {
        match &mut self.state {
            SessionState::Long(command) => {
                command.receive_value(context, waiting, scratch, receive)
            }
            _ => None,
        }
    }
}
