//! A certificate and its intermediates, which clients reject as soon as one of them has expired.

use super::trusted_certificates::Certificates;
use super::x509::{Certificate, Validity};
use crate::time::unix_us;

pub(crate) fn now_unix_s() -> i64 {
    (unix_us() / 1_000_000).cast_signed()
}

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
    /// Ignores intermediates that have already expired, because some chains carry an obsolete cross-signature. Returns
    /// `None` if the first certificate cannot be read.
    pub(crate) fn new(certificates: Certificates, now_unix_s: i64) -> Option<Self> {
        let read = |der: &[u8]| Certificate::parse(der).ok()?.validity().ok();
        let own = read(certificates.first()?)?;
        let intermediates = certificates[1..].iter().filter_map(|der| read(der));
        let (mut counted, expired): (Vec<_>, Vec<_>) =
            intermediates.partition(|it| it.not_after_unix_s >= now_unix_s);
        counted.insert(0, own);
        Some(Self {
            validity: *counted.iter().min_by_key(|it| it.not_after_unix_s)?,
            valid_from_unix_s: counted.iter().map(|it| it.not_before_unix_s).max()?,
            has_expired_intermediate: !expired.is_empty(),
            certificates,
        })
    }

    /// The validity of the certificate that expires first.
    pub(crate) const fn validity(&self) -> Validity {
        self.validity
    }

    /// Fails if clients could reject this chain, so that it must not replace `current` unasked.
    pub(crate) fn check_replaces(&self, current: &Self, unix_s: i64) -> Result<(), &'static str> {
        if unix_s < self.valid_from_unix_s {
            Err("the new certificate is not valid yet")
        } else if unix_s >= self.validity.not_after_unix_s {
            Err("the new certificate has expired")
        } else if self.has_expired_intermediate && !current.has_expired_intermediate {
            Err("an intermediate of the new certificate has expired")
        } else {
            Ok(())
        }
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

    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    pub(crate) const DAY_S: i64 = 86_400;

    /// A chain of certificates with these first and last days, loaded today.
    pub(crate) fn chain(days: &[(i64, i64)], today: i64) -> Chain {
        let date =
            |day: i64| (UNIX_EPOCH + Duration::from_secs((day * DAY_S).unsigned_abs())).into();
        let certificate = |&(from, to): &(i64, i64)| {
            let mut params = CertificateParams::default();
            params.not_before = date(from);
            params.not_after = date(to);
            let key = KeyPair::generate().unwrap();
            params.self_signed(&key).unwrap().der().clone()
        };
        Chain::new(days.iter().map(certificate).collect(), today * DAY_S).unwrap()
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
