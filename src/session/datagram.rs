//! UDP requests. A datagram must contain complete requests, and each reply is sent as a separate message.

use super::request_context::RequestContext;
use super::watch::MISS_LOCKS;
use super::{Context, DatagramReply, Next, Session, SessionState};
use crate::limits::DATAGRAM_REPLY_SIZE_MAX;
use crate::protocol::ProtocolError;
use crate::protocol::binary::{self, ReplyHeader, Status};
use crate::protocol::text::reply;
use crate::stats::failures::FailureKind;

/// Most replies fit a buffer of this size, which is also the largest that the allocator keeps ready for each thread.
const MESSAGE_SIZE_USUAL: usize = 1 << 10;

impl Session {
    /// Answers the requests in one datagram, calling `send` for each reply message.
    pub fn datagram(&mut self, context: &Context<'_>, request: &[u8], send: &mut dyn FnMut(&[u8])) {
        // UDP clients cannot authenticate.
        if context.shared.authenticator.is_locked() {
            return self.count_failure(context, FailureKind::Datagram);
        }
        // The protocol is detected per datagram, so the listener's setting is restored at the end.
        let dialect = self.dialect;
        // The most recent message is held back, because the next step may append `END` or another piece to it.
        let mut last_message: Vec<u8> = Vec::new();
        let mut message = Vec::with_capacity(MESSAGE_SIZE_USUAL);
        let mut consumed = 0;
        let mut replied_size = 0;
        loop {
            let is_joined = self.datagram_reply() == DatagramReply::Joined;
            let mut ctx = RequestContext::new(context, &mut message, self.fd, None);
            ctx.watched &= !MISS_LOCKS;
            let step = self.step(&mut ctx, &request[consumed..], 1, 1);
            self.begin_pinned_reply(&mut ctx);
            if ctx.has_failed.get() {
                self.attribute_failures(context);
            }
            drop(ctx);
            context.counters.requests.add(step.served.into());
            consumed += step.consumed;
            if message == ProtocolError::Unknown.reply() {
                // Do not answer unknown commands. An error reply is itself an unknown command, so one datagram with a
                // spoofed source address could make two servers answer each other forever.
                message.clear();
            }
            replied_size += message.len() + self.unsent_value_size();
            while replied_size <= DATAGRAM_REPLY_SIZE_MAX && self.unsent_value_size() > 0 {
                self.copy_value(context, &mut message);
            }
            if replied_size > DATAGRAM_REPLY_SIZE_MAX {
                let refusal = too_large(if is_joined { &last_message } else { &message });
                if !is_joined && !last_message.is_empty() {
                    send(&last_message);
                }
                self.count_failure(context, FailureKind::Datagram);
                last_message = refusal;
                break;
            }
            if is_joined || message == reply::END && !last_message.is_empty() {
                last_message.append(&mut message);
            } else if !message.is_empty() || step.consumed > 0 {
                if !last_message.is_empty() {
                    send(&last_message);
                }
                last_message.clear();
                std::mem::swap(&mut last_message, &mut message);
            }
            let over = match step.next {
                None | Some(Next::Flush | Next::SendValue) => {
                    self.datagram_reply() == DatagramReply::Refused
                }
                Some(_) => true,
            };
            if over {
                let is_incomplete = consumed < request.len() || self.receives_value();
                if is_incomplete && matches!(step.next, Some(Next::Read { .. })) {
                    self.count_failure(context, FailureKind::Datagram);
                }
                break;
            }
        }
        if !last_message.is_empty() {
            send(&last_message);
        }
        self.close(context);
        self.dialect = dialect;
    }

    fn datagram_reply(&self) -> DatagramReply {
        match &self.state {
            SessionState::Command | SessionState::Keys(_) | SessionState::SkipLine => {
                DatagramReply::Separate
            }
            SessionState::Sending(_) => DatagramReply::Joined,
            SessionState::Long(command) => command.datagram_reply(),
            SessionState::Watching => DatagramReply::Refused,
        }
    }
}

/// Builds the error for a reply that exceeds the UDP limit, in the same protocol as the partial reply `begun`.
fn too_large(begun: &[u8]) -> Vec<u8> {
    let mut reply = Vec::new();
    match ReplyHeader::of_reply(begun) {
        Some(reply_header) => binary::reply::error(&mut reply, reply_header, Status::TooLarge),
        None => reply.extend_from_slice(ProtocolError::DatagramReplyTooLarge.reply()),
    }
    reply
}
