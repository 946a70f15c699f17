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
        let SessionState::Sending { pin, tail, .. } = &mut self.state else {
            debug_assert!(
                matches!(self.state, SessionState::Long(_)),
                "no value to send"
            );
            if let SessionState::Long(command) = &mut self.state
                && let Some(next) = command.send_value(output, Box::new(send))
            {
                self.state = next;
            }
            return;
        };
        let store = &context.shared.store;
        store.send_pinned(pin, output, tail, send);
        if pin.remaining > 0 {
            return;
        }
        if let SessionState::Sending { pin, keys, .. } =
            std::mem::replace(&mut self.state, SessionState::Command)
        {
            store.unpin(pin);
            if let Some(keys) = keys {
                self.state = SessionState::Keys(keys);
            }
        }
    }

    /// Bytes of the requested value that are not sent yet.
    pub(in crate::session) fn unsent_value_size(&self) -> usize {
        match &self.state {
            SessionState::Sending { pin, .. } => pin.remaining as usize,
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
        matches!(&self.state, SessionState::Long(command) if command.receives_value())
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
