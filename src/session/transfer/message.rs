//! Receives the message in the data block of a `replicate` or `move` command.

use std::io::IoSliceMut;
use std::sync::Arc;

use serde::Serialize;

use crate::protocol::ProtocolError;
use crate::protocol::binary::Status;
use crate::protocol::request::{CommandName, OtherRequest};
use crate::protocol::tokens::CRLF;
use crate::session::conn_state::ConnState;
use crate::session::request_context::RequestContext;
use crate::session::value::data_block::is_block_buffered;
use crate::session::{Context, LongCommand, Session, SessionState, SessionStep};

/// Answers a message with its line end, or the empty block of a bare command.
type Answer = fn(&mut Session, &mut RequestContext<'_>, &[u8]);

/// A message that is too large for a worker's read buffer. It is received like a large value: with one buffer for each
/// event loop iteration, it would take several times as long as the writes that it carries.
#[derive(Debug)]
struct MessageUpload {
    block_size: usize,
    bytes: Vec<u8>,
    answer: Answer,
    command: CommandName,
    _counted: Arc<()>,
}

impl MessageUpload {
    fn note_progress(&self, context: &Context<'_>) {
        if self.command == CommandName::Replicate
            && let Some(replication) = context.shared.replication()
        {
            let now = context.shared.clock.uptime();
            replication.engine.note_transfer(now);
        }
    }
}

impl LongCommand for MessageUpload {
    fn resume(
        mut self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
    ) -> SessionStep {
        let received = input.len().min(self.block_size - self.bytes.len());
        self.bytes.extend_from_slice(&input[..received]);
        if self.bytes.len() < self.block_size {
            self.note_progress(ctx.context);
            session.state = SessionState::Long(self);
            return SessionStep::read(received, 1);
        }
        (self.answer)(session, ctx, &self.bytes);
        SessionStep::go(received)
    }

    fn conn_state(&self) -> ConnState {
        ConnState::Nread
    }

    fn missing_value_size(&self) -> usize {
        (self.block_size - self.bytes.len()).saturating_sub(CRLF.len())
    }

    fn receive_value(
        &mut self,
        context: &Context<'_>,
        waiting: usize,
        scratch: &mut [u8],
        receive: &mut dyn FnMut(&mut [IoSliceMut<'_>]) -> usize,
    ) -> Option<usize> {
        let (start, room) = (self.bytes.len(), waiting.min(self.missing_value_size()));
        self.bytes.resize(start + room, 0);
        let parts = [&mut self.bytes[start..], scratch];
        let received = receive(&mut parts.map(IoSliceMut::new));
        self.bytes.truncate(start + received.min(room));
        if received > 0 {
            self.note_progress(context);
        }
        Some(received.saturating_sub(room))
    }
}

impl Session {
    /// Calls `answer` once the message is complete. `rest` is the input after the command line. Each large message
    /// holds a clone of `uploads` while it arrives, and at most `count_max` may.
    pub(in crate::session) fn receive_message(
        &mut self,
        ctx: &mut RequestContext<'_>,
        request: &OtherRequest<'_>,
        rest: &[u8],
        uploads: &Arc<()>,
        count_max: usize,
        answer: Answer,
    ) -> SessionStep {
        let (head_size, block_size) = (request.head_size, request.block_size());
        if let Some(block) = rest.get(..block_size) {
            answer(self, ctx, block);
            SessionStep::go(head_size + block_size)
        } else if is_block_buffered(block_size, rest.len()) {
            self.awaits_block = true;
            SessionStep::read(0, head_size + block_size)
        } else if Arc::strong_count(uploads) <= count_max {
            self.start(MessageUpload {
                block_size,
                bytes: Vec::new(),
                answer,
                command: self.last_command,
                _counted: Arc::clone(uploads),
            });
            SessionStep::go(head_size)
        } else {
            self.skip(ctx, block_size as u64, |ctx| {
                ctx.decline(
                    request.format,
                    ProtocolError::OutOfMemoryRead,
                    Status::Unknown,
                );
            });
            SessionStep::served(head_size)
        }
    }
}

/// Encodes a request or reply for a peer.
///
/// The buffer is allocated whole. A small first allocation could be a block that this thread has freed for a worker,
/// and glibc would then grow it in that worker's heap. In time, every worker would keep room for a large value.
pub(crate) fn encode_message(message: &impl Serialize) -> Vec<u8> {
    let size = postcard::serialized_size(message);
    let mut bytes = vec![0; size.expect("all lengths are known")];
    postcard::to_slice(message, &mut bytes).expect("the size was measured");
    bytes
}
