//! The description and the fix for each kind of failure.

use crate::diagnosis::fix::FixSetting::{BufferLimit, IdleTimeout, ItemSize, Memory, Wait};
use crate::diagnosis::fix::{Fix, fix};
use crate::stats::failures::{FailureCause, FailureKind};

pub(super) struct KindTexts {
    /// Begins the observation.
    pub(super) what: &'static str,
    pub(super) meaning: &'static str,
    pub(super) fix: Fix,
}

#[expect(
    clippy::too_many_lines,
    reason = "a table with one entry for each kind"
)]
pub(super) fn texts(kind: FailureKind) -> KindTexts {
    match kind {
        FailureKind::Denied => KindTexts {
            what: "permission denied by an ACL",
            meaning: "the user may not use this command or key, so the client gets an error",
            fix: "if it should have that access, grant the user the command or key prefix in the users file, then \
                `systemctl reload larderd`; otherwise correct the client".into(),
        },
        FailureKind::Disabled => KindTexts {
            what: "commands that an option has disabled",
            meaning: "the client gets an error, and the command has no effect",
            fix: "stop the client from sending the command, or enable it; `larder stats settings` shows what \
                is disabled".into(),
        },
        FailureKind::RateLimited => KindTexts {
            what: "refused by a user's rate limit",
            meaning: "requests above the limit get an error",
            fix: "raise the user's rate= in the users file and `systemctl reload larderd`, or reduce the client's request rate".into(),
        },
        FailureKind::Unauthenticated => KindTexts {
            what: "requests without authentication",
            meaning: "the server requires authentication, so the client can neither read nor write",
            fix: "configure the client with a user and password, and check that it authenticates after \
                reconnecting".into(),
        },
        FailureKind::LoginFailed => KindTexts {
            what: "authentication failures",
            meaning: "a client may have the wrong name or password, or someone may be guessing passwords",
            fix: "correct the client's password, or block its address".into(),
        },
        FailureKind::UserConnectionLimit => KindTexts {
            what: "refused at a user's connection limit",
            meaning: "the user cannot open more connections",
            fix: "raise the user's conns= in the users file and `systemctl reload larderd`, or shrink the client's connection pool".into(),
        },
        FailureKind::TooLarge => KindTexts {
            what: "values larger than -I",
            meaning: "a set deletes the key's previous value, so every read misses, and an append or prepend is dropped",
            fix: fix!("raise {}, or have the client compress or split the value", ItemSize),
        },
        FailureKind::OutOfMemory => KindTexts {
            what: "out of memory",
            meaning: "no memory could be freed, so the write was not applied",
            fix: fix!("raise {}; `larder size` shows what fills the memory", Memory),
        },
        FailureKind::BufferLimit => KindTexts {
            what: "refused at the memory limit for connection buffers",
            meaning: "the client gets an error or is disconnected",
            fix: fix!("raise {}, or have the client send shorter pipelines and multigets", BufferLimit),
        },
        FailureKind::Malformed => KindTexts {
            what: "malformed requests",
            meaning: "the client gets an error instead of a result",
            fix: "fix the client; common causes are keys with spaces or more than 250 bytes, a wrong value \
                length, and a TTL that is not an integer".into(),
        },
        FailureKind::UnknownCommand => KindTexts {
            what: "unknown commands",
            meaning: "the client gets an error instead of a result",
            fix: "check that the client speaks the memcached protocol, sends correct value lengths, and has no \
                line breaks in its keys".into(),
        },
        FailureKind::ProtocolError => KindTexts {
            what: "protocol errors that closed the connection",
            meaning: "the client sent something that this port does not accept, such as HTTP, TLS, or a disabled \
                protocol",
            fix: "check the client's port, its TLS setting, and its protocol (text or binary)".into(),
        },
        FailureKind::NonNumeric => KindTexts {
            what: "incr or decr of a non-numeric value",
            meaning: "the counter does not change, and the client gets an error",
            fix: "store counters as plain decimal digits, without serialization or compression, and use their \
                keys for nothing else".into(),
        },
        FailureKind::FlushLimit => KindTexts {
            what: "flush_prefix refused because too many flushes are pending",
            meaning: "the items are not invalidated, so clients may read stale values",
            fix: "flush fewer, shorter prefixes, or delete single keys".into(),
        },
        FailureKind::Rejected => KindTexts {
            what: "administrative commands that were rejected",
            meaning: "the command had no effect",
            fix: "run the command by hand to see the reason in its reply".into(),
        },
        FailureKind::Abandoned => KindTexts {
            what: "clients disconnected while their request was waiting",
            meaning: "the request waited for another client's value, for flash or for a resync, and the client \
                may have timed out",
            fix: fix!("raise the client's timeout, or shorten the wait ({})", Wait),
        },
        FailureKind::Datagram => KindTexts {
            what: "UDP requests that were dropped or had too large a reply",
            meaning: "UDP supports no authentication, no requests of several datagrams, and no large replies",
            fix: "switch the client to TCP".into(),
        },
        FailureKind::Tls => KindTexts {
            what: "TLS errors",
            meaning: "the client cannot connect, or loses its connection",
            fix: "check that the client uses TLS, trusts the server's certificate, and presents a valid \
                certificate if one is required".into(),
        },
        FailureKind::SlowReader => KindTexts {
            what: "slow clients that did not read their replies",
            meaning: "the server closed the connection, and the replies were lost",
            fix: "check whether the client is stalled or overloaded, and whether it reads the replies to its \
                pipelines".into(),
        },
        FailureKind::BatchTooLarge => KindTexts {
            what: "pipelines or multigets too long to queue",
            meaning: "the client sent requests without reading replies until the queues had no room for more, and one \
                side timed out; a pipeline may take 256 MiB, in a container a quarter of the spare memory, and \
                at most half of read_buf_mem_limit",
            fix: "have the client send smaller multigets and pipelines, check for paused clients with `larder clients`, \
                or give a container up to 1 GiB more memory than its cache needs".into(),
        },
        FailureKind::LoginTimeout => KindTexts {
            what: "clients that did not authenticate in time",
            meaning: "the server closed the connection",
            fix: "check the client's credentials, and that it authenticates as soon as it connects".into(),
        },
        FailureKind::Revoked => KindTexts {
            what: "closed because the users file changed",
            meaning: "the client's password or permissions are no longer valid",
            fix: "give the client its new credentials, or restore the user if it was removed by mistake".into(),
        },
        FailureKind::Killed => KindTexts {
            what: "closed by `client kill`",
            meaning: "requests in progress were lost, and the client has to reconnect",
            fix: "if this was not intended, find the sender of the command with `journalctl -t larderd`".into(),
        },
        FailureKind::Idle => KindTexts {
            what: "closed by the idle timeout",
            meaning: "the client keeps reconnecting, and a request on a closed connection fails unless the client \
                retries it",
            fix: fix!("raise {} above the idle time of the client's connection pool, or have the client \
                close idle connections sooner", IdleTimeout),
        },
        FailureKind::Unused => KindTexts {
            what: "unused connections that timed out",
            meaning: "a client, such as a health check, connects without sending a request",
            fix: "have the client close its connections".into(),
        },
    }
}

/// The meaning and the fix that replace the general ones of a kind. The client with the most failures can have another
/// cause than most others.
pub(super) fn explain(cause: FailureCause) -> (&'static str, Fix) {
    match cause {
        FailureCause::SaslIsOff => (
            "in most cases, a client uses the binary protocol, which needs SASL, and this server has SASL disabled",
            "add `enable-sasl` (-S) to the configuration, and restart larderd".into(),
        ),
        FailureCause::OtherProtocol => (
            "in most cases, a client uses a protocol in which this server or port accepts no login",
            "have the client use the binary protocol with SASL, or for the text protocol set `auth-file` (-Y) and \
             restart larderd".into(),
        ),
        FailureCause::ExpiredCertificate => (
            "in most cases, the certificate of a client has expired, so it cannot connect",
            "issue such a client a new certificate, and restart it".into(),
        ),
        FailureCause::NoCertificate => (
            "in most cases, a client has sent no certificate, and this port requires one",
            "configure such a client with a certificate and its key".into(),
        ),
        FailureCause::UnknownIssuer => (
            "in most cases, the certificate of a client is not from a CA in `ssl-ca-cert`",
            "issue such a client a certificate from your CA, or add its CA to that file and send SIGHUP with `systemctl reload larderd`, or `kill -HUP 1` in a container".into(),
        ),
        FailureCause::InvalidCertificate => (
            "in most cases, the server has refused the certificate of a client",
            "look for `client certificate refused` in `journalctl -t larderd`, which has the reason".into(),
        ),
        FailureCause::NotBinary => (
            "in most cases, a client has sent something other than a binary request where the port or its connection uses the binary protocol",
            "check that such a client uses the binary protocol with correct lengths, or allow both protocols with `protocol auto` (-B) and restart larderd".into(),
        ),
        FailureCause::DistrustedServer => (
            "in most cases, a client has rejected the server's certificate",
            "give such a client the server's CA, and check that the certificate is valid and lists the name that the \
             client connects to".into(),
        ),
        FailureCause::IncompatibleTls => (
            "in most cases, a client offers no TLS version or algorithm that this server accepts",
            "update such a client, or check `ssl-min-version` and `ssl-ciphers`".into(),
        ),
        FailureCause::PlaintextOnTlsPort => (
            "in most cases, a client does not use TLS, and this port requires it",
            "enable TLS in such a client".into(),
        ),
        FailureCause::TlsOnPlaintextPort => (
            "in most cases, a client uses TLS on a port without TLS",
            "give such a client a port with TLS, or turn off its TLS".into(),
        ),
        FailureCause::Http => (
            "in most cases, a client has sent an HTTP request to the cache port",
            "point health checks and scrapers at the admin listener".into(),
        ),
        FailureCause::UnexpectedBinary => (
            "in most cases, a client has sent a binary request where the port or its connection uses the text protocol",
            "switch such a client to the text protocol, or allow both protocols with `protocol auto` (-B) and restart larderd".into(),
        ),
    }
}
