//! Specific reasons for a failure, whose fix differs from the general one of its kind.

use parking_lot::Mutex;

use super::FailureKind;
use crate::stats::recent::{INTERVAL_S, PERIOD_S};
use crate::stats::window::Window;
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
        InvalidCertificate = "invalid_certificate",
        /// A client has sent an alert about the certificate of the server.
        DistrustedServer = "distrusted_server",
        /// A client shares no version or cipher suite with the server.
        IncompatibleTls = "incompatible_tls",
        PlaintextOnTlsPort = "plaintext_on_tls_port",
        TlsOnPlaintextPort = "tls_on_plaintext_port",
        Http = "http",
        /// A client speaks the binary protocol where text is expected.
        UnexpectedBinary = "unexpected_binary",
        NotBinary = "not_binary",
    }
}

impl FailureCause {
    const fn kind(self) -> FailureKind {
        match self {
            Self::SaslIsOff | Self::OtherProtocol => FailureKind::Unauthenticated,
            Self::ExpiredCertificate
            | Self::NoCertificate
            | Self::UnknownIssuer
            | Self::InvalidCertificate
            | Self::DistrustedServer
            | Self::IncompatibleTls
            | Self::PlaintextOnTlsPort => FailureKind::Tls,
            Self::TlsOnPlaintextPort | Self::Http | Self::UnexpectedBinary | Self::NotBinary => {
                FailureKind::ProtocolError
            }
        }
    }
}

/// How often each cause has occurred recently.
#[derive(Debug, Default)]
pub(crate) struct RecentCauses(Mutex<Window<[u32; FailureCause::ALL.len()], INTERVAL_S, PERIOD_S>>);

impl RecentCauses {
    pub(crate) fn note(&self, cause: FailureCause, now_s: u32) {
        let mut steps = self.0.lock();
        let count = &mut steps.entry(now_s)[cause as usize];
        *count = count.saturating_add(1);
    }

    /// The cause of more than half of the `count` failures of this kind since `first_s`. A rarer one, such as that of a
    /// port scan, would be taken for the fault of the client that fails most.
    pub(crate) fn main(&self, kind: FailureKind, count: u64, first_s: u32) -> Option<FailureCause> {
        let steps = self.0.lock();
        let count_of = |cause: FailureCause| -> u64 {
            let counts = steps
                .since(first_s)
                .map(|(_, counts)| counts[cause as usize]);
            counts.map(u64::from).sum()
        };
        let mut causes = FailureCause::ALL.into_iter();
        causes.find(|cause| cause.kind() == kind && 2 * count_of(*cause) > count)
    }
}

#[cfg(test)]
mod tests {
    use super::FailureCause::{ExpiredCertificate, PlaintextOnTlsPort};
    use super::*;

    #[test]
    fn only_the_cause_of_most_failures_is_named() {
        let causes = RecentCauses::default();
        for cause in [ExpiredCertificate, ExpiredCertificate, PlaintextOnTlsPort] {
            causes.note(cause, 5);
        }
        let main = |count| causes.main(FailureKind::Tls, count, 0);
        assert_eq!([main(3), main(4)], [Some(ExpiredCertificate), None]);
    }
}
