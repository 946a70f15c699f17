//! Specific reasons for a failure, whose fix differs from the general one of its kind.

use std::sync::atomic::{AtomicU32, Ordering};

use super::FailureKind;
use crate::util::named_enum::named_enum;

named_enum! {
    pub(crate) enum FailureCause {
        /// A client speaks the binary protocol to a server without `-S`.
        SaslIsOff = "sasl_is_off",
        /// A client speaks another protocol in which the server accepts no login.
        OtherProtocol = "other_protocol",
        ExpiredCertificate = "expired_certificate",
        NoCertificate = "no_certificate",
        /// A client's certificate is not from a CA of the server.
        UnknownIssuer = "unknown_issuer",
        /// A client has sent an alert about the certificate of the server.
        DistrustedServer = "distrusted_server",
        /// A client shares no version or cipher suite with the server.
        IncompatibleTls = "incompatible_tls",
        PlaintextOnTlsPort = "plaintext_on_tls_port",
        TlsOnPlaintextPort = "tls_on_plaintext_port",
        Http = "http",
        /// A client speaks the binary protocol where text is expected.
        UnexpectedBinary = "unexpected_binary",
    }
}

impl FailureCause {
    const fn kind(self) -> FailureKind {
        match self {
            Self::SaslIsOff | Self::OtherProtocol => FailureKind::Unauthenticated,
            Self::ExpiredCertificate
            | Self::NoCertificate
            | Self::UnknownIssuer
            | Self::DistrustedServer
            | Self::IncompatibleTls
            | Self::PlaintextOnTlsPort => FailureKind::Tls,
            Self::TlsOnPlaintextPort | Self::Http | Self::UnexpectedBinary => {
                FailureKind::ProtocolError
            }
        }
    }
}

/// For each cause, one more than the uptime in seconds at which it last occurred, or zero.
#[derive(Debug, Default)]
pub(crate) struct RecentCauses([AtomicU32; FailureCause::ALL.len()]);

impl RecentCauses {
    pub(crate) fn note(&self, cause: FailureCause, now_s: u32) {
        self.0[cause as usize].store(now_s.saturating_add(1), Ordering::Relaxed);
    }

    /// The latest cause of a failure of this kind, unless it is from before `since_s`.
    pub(crate) fn latest(&self, kind: FailureKind, since_s: u32) -> Option<FailureCause> {
        let time = |cause: &FailureCause| self.0[*cause as usize].load(Ordering::Relaxed);
        let causes = FailureCause::ALL.into_iter();
        causes
            .filter(|cause| cause.kind() == kind && time(cause) > since_s)
            .max_by_key(time)
    }
}
