//! The state of a text connection after a storage command without a valid length.
//!
//! The bytes that follow may be that command's value, and a value must never be executed as commands, so the connection
//! executes nothing further. Another line with the same mistake gets the same error, as it does from memcached. Any
//! other input closes the connection.

use crate::limits::LINE_SIZE_MAX;
use crate::protocol::request::{AfterRefusal, LineRefusal, Undecoded};
use crate::protocol::text;
use crate::session::failures::classify;
use crate::session::request_context::RequestContext;
use crate::session::{
    ConnState, DatagramReply, LongCommand, Next, Session, SessionState, SessionStep,
};
use crate::stats::failures::{FailureCause, FailureKind};

#[derive(Debug)]
struct OutOfSync;

impl Session {
    /// Answers the invalid line at the front of `input`.
    #[cold]
    pub(in crate::session) fn refuse_line(
        &mut self,
        ctx: &mut RequestContext<'_>,
        mut refusal: LineRefusal,
        input: &[u8],
    ) -> SessionStep {
        if lacks_length(refusal) {
            refusal.then = AfterRefusal::NextLine;
            self.start(OutOfSync);
        }
        let line_end = memchr::memchr(b'\n', input).unwrap_or(input.len() - 1);
        let kind = match refusal.error {
            Some(error) => classify::of_error(error),
            None => {
                if text::is_packet(input) {
                    ctx.note_cause(FailureCause::UnexpectedBinary);
                } else if memchr::memmem::find(&input[..line_end], b" HTTP/").is_some() {
                    ctx.note_cause(FailureCause::Http);
                }
                Some(FailureKind::ProtocolError)
            }
        };
        self.refuse(ctx, &refusal.of_line(line_end + 1), kind, None)
    }
}

fn lacks_length(refusal: LineRefusal) -> bool {
    refusal.then == AfterRefusal::Close && refusal.error.is_some()
}

impl LongCommand for OutOfSync {
    fn resume(
        self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
    ) -> SessionStep {
        session.state = SessionState::Long(self);
        if input.is_empty() {
            return SessionStep::read(0, 1);
        }
        match text::first(input, ctx.now()) {
            Err(Undecoded::Line(refusal)) if lacks_length(refusal) => {
                session.refuse_line(ctx, refusal, input)
            }
            Err(Undecoded::Partial(at_least)) if input.len() <= LINE_SIZE_MAX => {
                SessionStep::read(0, at_least)
            }
            // This is probably the value of the command that has been counted as malformed.
            _ => SessionStep::leave(0, Next::Abort),
        }
    }

    fn conn_state(&self) -> ConnState {
        ConnState::Swallow
    }

    /// The rest of a datagram is dropped.
    fn datagram_reply(&self) -> DatagramReply {
        DatagramReply::Refused
    }
}
