//! The kinds of failures, with their names in `stats failures` and in the metrics.

use crate::util::named_enum::named_enum;

named_enum! {
    /// Why a request failed, or why the server closed a connection. Failures that have the same fix share a kind.
    #[derive(Default, Ord, PartialOrd)]
    pub(crate) enum FailureKind {
        /// Denied by an ACL.
        Denied = "denied",
        /// The command is disabled by an option.
        Disabled = "disabled",
        RateLimited = "rate_limited",
        Unauthenticated = "unauthenticated",
        LoginFailed = "login_failed",
        /// The user has reached its connection limit.
        UserConnectionLimit = "user_connection_limit",
        /// The value is larger than `-I`.
        TooLarge = "too_large",
        OutOfMemory = "out_of_memory",
        /// Read or reply buffers are at their memory limit.
        BufferLimit = "buffer_limit",
        Malformed = "malformed",
        UnknownCommand = "unknown_command",
        /// Input that is not a request in a protocol that the listener accepts. The connection is closed.
        ProtocolError = "protocol_error",
        NonNumeric = "non_numeric",
        /// Too many prefix flushes are pending.
        FlushLimit = "flush_limit",
        /// An administrative command that is not possible in the server's current state.
        #[default]
        Rejected = "rejected",
        /// The client disconnected while its request was waiting.
        Abandoned = "abandoned",
        /// A datagram was dropped, or its reply was too large.
        Datagram = "udp",
        Tls = "tls",
        SlowReader = "slow_reader",
        LoginTimeout = "login_timeout",
        /// A reload of the users file took away the client's access.
        Revoked = "revoked",
        /// Closed by `client kill`.
        Killed = "killed",
        /// The idle timeout closed a connection that had sent requests.
        Idle = "idle",
        /// A timeout closed a connection that had sent nothing, or whose refused requests were already counted.
        Unused = "unused",
        /// The client did not read, and the queues had no room for the rest of its batch.
        BatchTooLarge = "batch_too_large",
    }
}

/// What a kind of failure counts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum FailureUnit {
    Request,
    Connection,
}

impl FailureKind {
    /// A connection that is closed because a request failed is counted once, as that request.
    pub(crate) const fn unit(self) -> FailureUnit {
        match self {
            Self::Denied
            | Self::Disabled
            | Self::RateLimited
            | Self::Unauthenticated
            | Self::LoginFailed
            | Self::UserConnectionLimit
            | Self::TooLarge
            | Self::OutOfMemory
            | Self::BufferLimit
            | Self::Malformed
            | Self::UnknownCommand
            | Self::ProtocolError
            | Self::NonNumeric
            | Self::FlushLimit
            | Self::Rejected
            | Self::Abandoned
            | Self::Datagram => FailureUnit::Request,
            Self::Tls
            | Self::SlowReader
            | Self::LoginTimeout
            | Self::Revoked
            | Self::Killed
            | Self::Idle
            | Self::Unused
            | Self::BatchTooLarge => FailureUnit::Connection,
        }
    }
}

/// In the order of [`FailureKind::ALL`].
pub(crate) type ByKind<T> = [T; FailureKind::ALL.len()];

/// The sum of the kinds that count requests.
pub(crate) fn failed_requests(counts: &ByKind<u64>) -> u64 {
    let kinds = FailureKind::ALL.into_iter().zip(counts);
    let requests = kinds.filter(|(kind, _)| kind.unit() == FailureUnit::Request);
    requests.map(|(_, count)| count).sum()
}
