//! Writes error replies and counts them, so that no request fails without appearing in `stats failures`.
//!
//! A session writes every error through a function of this module, or through `Session::refuse`, which takes the kind
//! of the failure as an argument. A test checks that. The results of the store are the exception: `execute.rs`
//! classifies them where it counts them. An error is counted even if `noreply` suppresses its reply.
//!
//! `classify.rs` maps errors to their kinds, and `src/stats/failures` keeps the counts.

pub(super) mod classify;
#[cfg(test)]
mod tests;

use super::request_context::RequestContext;
use super::{Context, Next, Session, SessionStep};
use crate::protocol::binary::{self, ReplyHeader, Status};
use crate::protocol::request::KeyRequest;
use crate::protocol::{ProtocolError, ReplyFormat};
use crate::stats::failures::{FailedKey, FailingClient, FailureCause, FailureKind};

/// At most this many successful requests of a connection are set against one failure. Otherwise hours of good traffic
/// would hide that the connection is failing now.
const REQUESTS_PER_FAILURE_MAX: u64 = 200;

impl RequestContext<'_> {
    /// Counts a failure whose reply, if it has one, the caller writes. `None` counts nothing.
    #[cold]
    #[inline(never)]
    pub(super) fn count_failure(&self, kind: Option<FailureKind>, key: Option<FailedKey<'_>>) {
        if let Some(kind) = kind {
            self.counters().failures.add(kind, key, self.now().uptime_s);
            self.has_failed.set(true);
        }
    }

    /// Records the specific reason for a failure, which must also be counted.
    #[cold]
    pub(super) fn note_cause(&self, cause: FailureCause) {
        self.shared()
            .registry
            .causes
            .note(cause, self.now().uptime_s);
    }

    /// Like [`Self::count_failure`], for a request that has a key but no value.
    #[cold]
    #[inline(never)]
    pub(super) fn count_key_failure(&self, kind: Option<FailureKind>, key: &[u8]) {
        self.count_failure(kind, Some(FailedKey { key, value_size: 0 }));
    }

    /// Answers a request in the text protocol with an error.
    #[cold]
    pub(super) fn fail(&mut self, error: ProtocolError) {
        self.count_failure(classify::of_error(error), None);
        self.write(error.reply());
    }

    /// Answers a request in either protocol with an error.
    #[cold]
    pub(super) fn fail_command(
        &mut self,
        format: ReplyFormat,
        error: ProtocolError,
        status: Status,
    ) {
        self.count_failure(classify::of_error(error), None);
        format.error(self.out, error, status);
    }

    /// Answers a single-key request with an error.
    #[cold]
    #[inline(never)]
    pub(super) fn fail_key(
        &mut self,
        request: &KeyRequest<'_>,
        error: ProtocolError,
        status: Status,
    ) {
        self.count_key_failure(classify::of_error(error), &request.decoded_key());
        request.reply.error(self.out, error, status);
    }

    /// Answers a request in the binary protocol with an error.
    #[cold]
    pub(super) fn fail_packet(&mut self, header: ReplyHeader, status: Status) {
        self.count_failure(classify::of_status(status), None);
        binary::reply::error(self.out, header, status);
    }

    /// Tells a client that the server lacks the feature that it asks about. This is not a failure.
    #[cold]
    pub(super) fn decline(&mut self, format: ReplyFormat, error: ProtocolError, status: Status) {
        format.error(self.out, error, status);
    }

    /// Drops a request without a reply, and closes the connection.
    #[cold]
    #[inline(never)]
    pub(super) fn abort(&self, kind: FailureKind, consumed: usize) -> SessionStep {
        self.count_failure(Some(kind), None);
        SessionStep::leave(consumed, Next::Abort)
    }
}

/// What a session knows about its client. It is looked up at the first failure, because the connection table has a lock
/// that all workers share.
#[derive(Debug)]
pub(super) struct ClientRecord {
    host: String,
    /// Uptime of the last lookup, and the requests of the connection until then.
    looked_up_s: Option<u32>,
    requests: u64,
    /// Failures since that lookup.
    failures: u64,
}

impl ClientRecord {
    /// The requests of the connection since the last lookup. Looks them up at most once a second.
    fn new_requests(&mut self, context: &Context<'_>, fd: u64) -> u64 {
        let now_s = context.now.uptime_s;
        if self.looked_up_s.replace(now_s) == Some(now_s) {
            return 0;
        }
        let requests = context.shared.server.client_requests(fd);
        let before = std::mem::replace(&mut self.requests, requests);
        let failures = std::mem::take(&mut self.failures).max(1);
        requests
            .saturating_sub(before)
            .min(failures * REQUESTS_PER_FAILURE_MAX)
    }
}

impl Session {
    pub(crate) fn has_failed(&self) -> bool {
        (self.rare.as_ref()).is_some_and(|rare| rare.client_record.is_some())
    }

    /// Counts a failure that the server has detected outside of a request, such as a timeout.
    #[cold]
    pub(crate) fn count_failure(&mut self, context: &Context<'_>, kind: FailureKind) {
        context
            .counters
            .failures
            .add(kind, None, context.now.uptime_s);
        self.attribute_failures(context);
    }

    /// Attributes the failures that were just counted to this session's user and host.
    #[cold]
    #[inline(never)]
    pub(super) fn attribute_failures(&mut self, context: &Context<'_>) {
        let user = self.user();
        let rare = self.rare.get_or_insert_default();
        let record = rare.client_record.get_or_insert_with(|| {
            let host = match self.client {
                // The source address of a datagram can be spoofed, so it is not reported.
                0 => "UDP".to_owned(),
                _ => context.shared.server.client_address(self.fd),
            };
            ClientRecord {
                host,
                looked_up_s: None,
                requests: 0,
                failures: 0,
            }
        });
        let requests = record.new_requests(context, self.fd);
        let client = FailingClient {
            user: user.as_deref(),
            host: &record.host,
            requests,
        };
        record.failures += context
            .counters
            .failures
            .attribute(client, context.now.uptime_s);
    }
}
