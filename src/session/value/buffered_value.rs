//! Collects a large value outside the store, when the store has no memory for it beside the value that it replaces.

use super::data_block::PendingHead;
use crate::session::conn_state::ConnState;
use crate::session::execute;
use crate::session::request_context::RequestContext;
use crate::session::{LongCommand, Session, SessionState, SessionStep};
use crate::store::RewriteBuffer;

#[derive(Debug)]
pub(super) struct BufferedValue {
    pub(super) head: PendingHead,
    pub(super) block: RewriteBuffer,
    /// Bytes still to be received, including the line terminator.
    pub(super) remaining: usize,
}

impl LongCommand for BufferedValue {
    fn resume(
        mut self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
    ) -> SessionStep {
        let received = input.len().min(self.remaining);
        self.block.bytes.extend_from_slice(&input[..received]);
        self.remaining -= received;
        if self.remaining > 0 {
            session.state = SessionState::Long(self);
            return SessionStep::read(received, 1);
        }
        self.head.with_request(ctx, |ctx, request, key, put| {
            execute::store_block(ctx, request, key, put, &self.block.bytes);
        });
        SessionStep::served(received)
    }

    fn conn_state(&self) -> ConnState {
        ConnState::Nread
    }

    fn head(&self) -> &[u8] {
        &self.head.bytes
    }

    fn pending_put(&self) -> Option<(PendingHead, usize)> {
        Some((self.head.clone(), self.remaining))
    }
}
