//! The `copies` command, which carries replication messages from other nodes.

use std::sync::Arc;

use crate::protocol::ProtocolError;
use crate::protocol::request::OtherRequest;
use crate::protocol::text::replication;
use crate::protocol::tokens::CRLF;
use crate::session::conn_state::ConnState;
use crate::session::request_context::RequestContext;
use crate::session::value::data_block::is_block_buffered;
use crate::session::{LongCommand, Session, SessionState, SessionStep};

/// Maximum number of large messages that can be received concurrently.
pub(in crate::session) const UPLOAD_COUNT_MAX: usize = 128;

/// A message that is too large for a worker's read buffer.
#[derive(Debug)]
struct MessageUpload {
    block_size: usize,
    bytes: Vec<u8>,
    _counted: Arc<()>,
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
            session.state = SessionState::Long(self);
            return SessionStep::read(received, 1);
        }
        answer_block(ctx, &self.bytes);
        SessionStep::go(received)
    }

    fn conn_state(&self) -> ConnState {
        ConnState::Nread
    }
}

/// Answers the `copies` command. `rest` is the input after its command line. A successful message is not counted as a
/// client request.
pub(in crate::session) fn answer(
    session: &mut Session,
    ctx: &mut RequestContext<'_>,
    request: &OtherRequest<'_>,
    rest: &[u8],
) -> SessionStep {
    let head_size = request.head_size;
    let block_size = request.block_size();
    let error = match ctx.shared().copies.get() {
        None => ProtocolError::Unknown,
        // Not available over UDP (client 0), where the source address can be spoofed.
        Some(_) if ctx.client == 0 => ProtocolError::Unknown,
        Some(_) if rest.len() >= block_size => {
            answer_block(ctx, &rest[..block_size]);
            return SessionStep::go(head_size + block_size);
        }
        Some(_) if is_block_buffered(block_size, rest.len()) => {
            session.awaits_block = true;
            return SessionStep::read(0, head_size + block_size);
        }
        Some(copies) if Arc::strong_count(&copies.uploads) <= UPLOAD_COUNT_MAX => {
            session.start(MessageUpload {
                block_size,
                bytes: Vec::new(),
                _counted: Arc::clone(&copies.uploads),
            });
            return SessionStep::go(head_size);
        }
        Some(_) => ProtocolError::OutOfMemoryRead,
    };
    session.skip(ctx, block_size as u64, |ctx| ctx.write(error.reply()));
    SessionStep::served(head_size)
}

fn answer_block(ctx: &mut RequestContext<'_>, block: &[u8]) {
    let shared = ctx.shared();
    let answer = || {
        let request = postcard::from_bytes(block.strip_suffix(CRLF)?).ok()?;
        postcard::to_allocvec(&shared.copies.get()?.links.answer(request, shared)).ok()
    };
    let reply = if block.is_empty() {
        Some(Vec::new())
    } else {
        answer()
    };
    match reply {
        Some(reply) => replication::reply(ctx.out, &reply),
        None => ctx.write(ProtocolError::BadDataChunk.reply()),
    }
}
