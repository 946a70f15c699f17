//! Users without a password: clients with a certificate, and anonymous clients of a listener.
//!
//! An anonymous client can authenticate later on the same connection with SASL (`-S`). If that attempt fails, the
//! client loses its anonymous access.
//!
//! If no `cert` line matches, or the user has reached its `conns=` limit, the client is treated as unauthenticated. A
//! client can switch to another user with SASL at any time.

use std::cmp::Reverse;
use std::net::SocketAddr;

use super::{CertificateSubject, Identity};

/// The users file already has an entry for this user name, certificate subject or listener.
#[derive(Debug)]
pub(super) struct Duplicate;

#[derive(Default)]
pub(super) struct PasswordlessUsers {
    certificates: Vec<(CertificatePattern, Identity)>,
    anonymous: Vec<(ListenerPattern, Identity)>,
}

#[derive(Debug, Eq, PartialEq)]
pub(super) enum CertificatePattern {
    /// Any subject with this common name.
    CommonName(String),
    Whole(CertificateSubject),
}

impl CertificatePattern {
    /// Parses `CN=NAME`, or a whole subject such as `C=DE, O=Example, CN=app1`.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        const SHAPE: &str = "expected cert NAME CN=COMMONNAME or cert NAME with a whole subject";
        let subject = CertificateSubject::parse(text).ok_or(SHAPE)?;
        Ok(match subject.common_name() {
            Some(name) if subject.count() == 1 => Self::CommonName(name.to_owned()),
            _ => Self::Whole(subject),
        })
    }

    fn matches(&self, subject: &CertificateSubject) -> bool {
        match self {
            Self::CommonName(name) => subject.common_name() == Some(name),
            Self::Whole(whole) => whole == subject,
        }
    }
}

#[derive(Debug, Eq, PartialEq)]
pub(super) enum ListenerPattern {
    Everywhere,
    /// A port, including its colon: `:11211`.
    Port(String),
    /// `ADDRESS:PORT` or `unix`.
    Exactly(String),
    /// A host name, which never matches because listeners are identified by their IP address.
    Nowhere,
}

impl ListenerPattern {
    /// Parses the text after `*`: nothing, `@IP:PORT`, `@:PORT` or `@unix`.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        const SHAPE: &str = "expected *, *@IP:PORT, *@:PORT or *@unix";
        if text.is_empty() {
            return Ok(Self::Everywhere);
        }
        let text = text.strip_prefix('@').ok_or(SHAPE)?;
        if text == "unix" {
            return Ok(Self::Exactly(text.to_owned()));
        }
        if let Some(port) = text.strip_prefix(':')
            && port.parse::<u16>().is_ok()
        {
            return Ok(Self::Port(text.to_owned()));
        }
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(Self::Exactly(address.to_string()));
        }
        let (_, port) = text.rsplit_once(':').ok_or(SHAPE)?;
        port.parse::<u16>()
            .map(|_| Self::Nowhere)
            .map_err(|_| SHAPE)
    }

    /// Returns how specific the match is (higher is more specific), or `None` if the listener does not match.
    fn rank(&self, listener: &str) -> Option<u8> {
        match self {
            Self::Everywhere => Some(0),
            Self::Port(port) => listener.ends_with(port.as_str()).then_some(1),
            Self::Exactly(name) => (listener == name).then_some(2),
            Self::Nowhere => None,
        }
    }
}

impl PasswordlessUsers {
    pub(super) fn is_empty(&self) -> bool {
        self.certificates.is_empty() && self.anonymous.is_empty()
    }

    pub(super) fn has_certificates(&self) -> bool {
        !self.certificates.is_empty()
    }

    pub(super) fn add_certificate(
        &mut self,
        pattern: CertificatePattern,
        identity: Identity,
    ) -> Result<(), Duplicate> {
        if self.certificates.iter().any(|(known, _)| *known == pattern) {
            return Err(Duplicate);
        }
        self.certificates.push((pattern, identity));
        Ok(())
    }

    pub(super) fn add_anonymous(
        &mut self,
        at: ListenerPattern,
        identity: Identity,
    ) -> Result<(), Duplicate> {
        if at != ListenerPattern::Nowhere && self.anonymous.iter().any(|(known, _)| *known == at) {
            return Err(Duplicate);
        }
        self.anonymous.push((at, identity));
        Ok(())
    }

    /// A whole subject takes precedence over a common name.
    pub(super) fn certificate(&self, subject: &CertificateSubject) -> Option<&Identity> {
        let certificates = self.certificates.iter();
        let fitting = certificates.filter(|(known, _)| known.matches(subject));
        let best = fitting.max_by_key(|(known, _)| matches!(known, CertificatePattern::Whole(_)));
        best.map(|(_, identity)| identity)
    }

    /// Returns the identity of anonymous clients on a listener. The most specific pattern wins. `None` if no pattern
    /// matches or the winner allows nothing, in which case clients must authenticate.
    pub(super) fn anonymous_identity(&self, listener: &str) -> Option<&Identity> {
        let fitting = self
            .anonymous
            .iter()
            .filter_map(|(at, identity)| Some((at.rank(listener)?, identity)));
        let (_, best) = fitting.max_by_key(|(fit, _)| *fit)?;
        (!best.permissions().is_none()).then_some(best)
    }

    pub(super) fn open_listener(&self) -> Option<&Identity> {
        let identities = self.anonymous.iter().map(|(_, identity)| identity);
        identities
            .filter(|it| it.permissions().may_write_every_key())
            .min_by_key(|it| Reverse(it.rights().last_anonymous_client_s()))
    }

    pub(super) fn identities(&self) -> impl Iterator<Item = &Identity> {
        let certificates = self.certificates.iter().map(|(_, identity)| identity);
        let anonymous = self.anonymous.iter().map(|(_, identity)| identity);
        certificates.chain(anonymous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_common_name_matches_any_subject_with_it_and_a_whole_subject_only_itself() {
        for (pattern, fitting, other) in [
            ("CN = app1", "C=DE, CN=app1", "CN=app11"),
            ("CN = app1", "CN=app1 + UID=7, CN=b", "CN=b, CN=app1"),
            ("C = DE, CN = app1", "C=DE,CN=app1", "CN=app1"),
            ("CN=a\\, O=b", "CN=a\\, O=b", "CN=a, O=b"),
        ] {
            let pattern = CertificatePattern::parse(pattern).unwrap();
            let matches = |text| pattern.matches(&CertificateSubject::parse(text).unwrap());
            assert!(matches(fitting) && !matches(other), "{pattern:?}");
            assert!(!pattern.matches(&CertificateSubject::default()));
        }
    }

    #[test]
    fn the_most_specific_listener_pattern_wins() {
        let fit = |text: &str, listener| ListenerPattern::parse(text).unwrap().rank(listener);
        assert_eq!(fit("", "unix"), Some(0));
        assert_eq!(fit("@:11211", "127.0.0.1:11211"), Some(1));
        assert_eq!(fit("@:1211", "127.0.0.1:11211"), None);
        assert_eq!(fit("@[::1]:11211", "[::1]:11211"), Some(2));
        assert_eq!(fit("@127.0.0.1:11211", "127.0.0.2:11211"), None);
        assert_eq!(fit("@unix", "unix"), Some(2));
        assert_eq!(fit("@unix", "127.0.0.1:11211"), None);
        assert_eq!(fit("@localhost:11211", "127.0.0.1:11211"), None);
        for text in ["@", "x", "@host", "@host:", "@host:port", "@:99999"] {
            assert!(ListenerPattern::parse(text).is_err(), "{text}");
        }
    }
}
