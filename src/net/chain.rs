//! A certificate and its intermediates, which clients reject as soon as one of them has expired.

use super::trusted_certificates::Certificates;
use super::x509::{Certificate, Validity};

#[derive(Clone, Debug)]
pub(crate) struct Chain {
    certificates: Certificates,
    /// That of the certificate which expires first.
    validity: Validity,
    /// The start of the certificate which becomes valid last.
    valid_from_unix_s: i64,
    has_expired_intermediate: bool,
}

impl Chain {
    /// Ignores intermediates that have already expired, because some chains carry an obsolete cross-signature. The
    /// exception is the issuer of the first certificate, if the chain has no valid copy of it. Returns `None` if the
    /// first certificate cannot be read.
    pub(crate) fn new(certificates: Certificates, now_unix_s: i64) -> Option<Self> {
        let leaf = Certificate::parse(certificates.first()?).ok()?;
        let own = leaf.validity().ok()?;
        let others = certificates[1..].iter().filter_map(|der| {
            let certificate = Certificate::parse(der).ok()?;
            Some((certificate.validity().ok()?, certificate))
        });
        let others: Vec<_> = others.collect();
        let issuers = others
            .iter()
            .filter(|(_, it)| leaf.is_issued_by(it) && !it.is_issued_by(it));
        let issuer_end = issuers.map(|(it, _)| it.not_after_unix_s).max();
        let (mut counted, expired): (Vec<Validity>, Vec<_>) =
            others.iter().map(|(it, _)| *it).partition(|it| {
                it.not_after_unix_s >= now_unix_s || Some(it.not_after_unix_s) == issuer_end
            });
        counted.insert(0, own);
        Some(Self {
            validity: *counted.iter().min_by_key(|it| it.not_after_unix_s)?,
            valid_from_unix_s: counted.iter().map(|it| it.not_before_unix_s).max()?,
            has_expired_intermediate: !expired.is_empty(),
            certificates,
        })
    }

    pub(crate) const fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    /// The validity of the certificate that expires first.
    pub(crate) const fn validity(&self) -> Validity {
        self.validity
    }

    pub(crate) fn is_valid_at(&self, unix_s: i64) -> bool {
        (self.valid_from_unix_s..self.validity.not_after_unix_s).contains(&unix_s)
    }

    pub(super) const fn has_expired_intermediate(&self) -> bool {
        self.has_expired_intermediate
    }
}

impl PartialEq for Chain {
    fn eq(&self, other: &Self) -> bool {
        self.certificates == other.certificates
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use rcgen::{CertificateParams, DnType, Issuer, KeyPair};

    use super::*;

    pub(crate) const DAY_S: i64 = 86_400;

    /// A chain of certificates with these first and last days, each issued by the next, loaded today.
    pub(crate) fn chain(days: &[(i64, i64)], today: i64) -> Chain {
        let certificates = (0..)
            .zip(days)
            .map(|(name, &days)| certificate(name, days).into());
        Chain::new(certificates.collect(), today * DAY_S).unwrap()
    }

    /// Its issuer has the next higher number as its name.
    fn certificate(name: u8, (from, to): (i64, i64)) -> Vec<u8> {
        let date =
            |day: i64| (UNIX_EPOCH + Duration::from_secs((day * DAY_S).unsigned_abs())).into();
        let params = |name: u8| {
            let mut params = CertificateParams::default();
            let subject = &mut params.distinguished_name;
            subject.push(DnType::CommonName, name.to_string());
            params.not_before = date(from);
            params.not_after = date(to);
            params
        };
        let key = KeyPair::generate().unwrap();
        let issuer = Issuer::new(params(name + 1), &key);
        params(name)
            .signed_by(&key, &issuer)
            .unwrap()
            .der()
            .to_vec()
    }

    #[test]
    fn an_expired_issuer_counts_unless_the_chain_has_a_valid_copy() {
        let mut certificates = vec![
            certificate(0, (10, 100)).into(),
            certificate(1, (0, 40)).into(),
        ];
        let is_valid = |certificates: &[_]| {
            let chain = Chain::new(certificates.to_vec(), 50 * DAY_S);
            chain.unwrap().is_valid_at(50 * DAY_S)
        };
        assert!(!is_valid(&certificates));
        certificates.push(certificate(1, (0, 999)).into());
        assert!(is_valid(&certificates));
    }

    #[test]
    fn a_chain_ends_with_its_first_certificate_that_has_yet_to_expire() {
        for (days, expected) in [
            (&[(10, 100)][..], (10, 100)),
            (&[(10, 100), (0, 999)], (10, 100)),
            (&[(10, 100), (0, 999), (5, 70)], (5, 70)),
            (&[(10, 100), (0, 999), (5, 40)], (10, 100)),
            (&[(10, 40), (0, 999)], (10, 40)),
        ] {
            let found = chain(days, 50).validity();
            let found = (
                found.not_before_unix_s / DAY_S,
                found.not_after_unix_s / DAY_S,
            );
            assert_eq!(found, expected, "{days:?}");
        }
    }
}
