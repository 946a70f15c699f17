//! Extracts the validity, public key and subject from X.509 certificates (RFC 5280). Verification is left to rustls.
//!
//! The x509-cert crate is not used, because it rejects some certificates that OpenSSL and rustls accept, such as those
//! with long serial numbers.

use der::asn1::{AnyRef, GeneralizedTime, ObjectIdentifier, UtcTime};
use der::{Decode, Encode, Error, Reader, Result, SliceReader, Tag, Tagged};

use crate::auth::CertificateSubject;

/// The period in which a certificate is valid.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Validity {
    pub(crate) not_before_unix_s: i64,
    pub(crate) not_after_unix_s: i64,
}

pub(super) struct Certificate<'a> {
    validity: AnyRef<'a>,
    subject: AnyRef<'a>,
    public_key: AnyRef<'a>,
}

impl<'a> Certificate<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Self> {
        let certificate = elements(AnyRef::from_der(bytes)?)?;
        let signed = elements(element(&certificate, 0)?)?;
        // Version 1 has no version field.
        let has_version = signed
            .first()
            .is_some_and(|first| first.tag().is_context_specific());
        let at = |index| element(&signed, index + usize::from(has_version));
        Ok(Self {
            validity: at(3)?,
            subject: at(4)?,
            public_key: at(5)?,
        })
    }

    pub(super) fn validity(&self) -> Result<Validity> {
        Ok(Validity {
            // The parser rejects dates before 1970, which some devices use as the start.
            not_before_unix_s: self.validity_unix_s(0).unwrap_or(0),
            not_after_unix_s: self.validity_unix_s(1)?,
        })
    }

    fn validity_unix_s(&self, index: usize) -> Result<i64> {
        let time = element(&elements(self.validity)?, index)?;
        let since_epoch = match time.tag() {
            Tag::UtcTime => time.decode_as::<UtcTime>()?.to_unix_duration(),
            _ => time.decode_as::<GeneralizedTime>()?.to_unix_duration(),
        };
        Ok(i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX))
    }

    /// The `SubjectPublicKeyInfo`, encoded.
    pub(super) fn public_key(&self) -> Result<Vec<u8>> {
        self.public_key.to_der()
    }

    pub(super) fn subject(&self) -> Result<CertificateSubject> {
        let mut subject = CertificateSubject::default();
        for entry in elements(self.subject)? {
            for (index, attribute) in elements(entry)?.into_iter().enumerate() {
                // If an attribute is not text, add an empty placeholder for it. Skipping it could make this subject
                // equal to another one in the users file.
                let (kind, value) = kind_and_value(attribute).unwrap_or_default();
                subject.push(&kind, &value, index > 0);
            }
        }
        Ok(subject)
    }
}

/// Elements of a SEQUENCE or SET.
fn elements(collection: AnyRef<'_>) -> Result<Vec<AnyRef<'_>>> {
    let mut reader = SliceReader::new(collection.value())?;
    let mut all = Vec::new();
    while !reader.is_finished() {
        all.push(AnyRef::decode(&mut reader)?);
    }
    Ok(all)
}

fn element<'a>(elements: &[AnyRef<'a>], index: usize) -> Result<AnyRef<'a>> {
    let found = elements.get(index).copied();
    found.ok_or_else(|| Error::from(Tag::Sequence.value_error()))
}

fn kind_and_value(attribute: AnyRef<'_>) -> Option<(String, String)> {
    let parts = elements(attribute).ok()?;
    let kind = parts.first()?.decode_as::<ObjectIdentifier>().ok()?;
    Some((kind.to_string(), text(*parts.get(1)?)?))
}

fn text(value: AnyRef<'_>) -> Option<String> {
    let bytes = value.value();
    match value.tag() {
        Tag::Utf8String
        | Tag::PrintableString
        | Tag::Ia5String
        | Tag::NumericString
        | Tag::VisibleString => String::from_utf8(bytes.to_vec()).ok(),
        // This is Latin-1 in practice, which is also how OpenSSL reads it.
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let units = bytes.chunks(2).map(|unit| match *unit {
                [high, low] => u16::from_be_bytes([high, low]),
                _ => 0,
            });
            String::from_utf16(&units.collect::<Vec<_>>()).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn subject_expiry_and_key_are_read() {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        let name = &mut params.distinguished_name;
        *name = rcgen::DistinguishedName::new();
        name.push(DnType::OrganizationName, "Example, Inc+\\");
        let city = DnValue::TeletexString("Rome".try_into().unwrap());
        name.push(DnType::LocalityName, city);
        let state = DnValue::BmpString("M\u{fc}nchen".try_into().unwrap());
        name.push(DnType::StateOrProvinceName, state);
        name.push(DnType::CustomDnType(vec![1, 2, 3]), "x");
        name.push(
            DnType::CommonName,
            DnValue::PrintableString("app1".try_into().unwrap()),
        );
        params.not_before = date_time_ymd(2020, 1, 1);
        for (year, unix_s) in [(2030, 1_893_456_000), (2060, 2_840_140_800)] {
            params.not_after = date_time_ymd(year, 1, 1);
            let key = KeyPair::generate().unwrap();
            let certificate = params.self_signed(&key).unwrap();
            let parsed = Certificate::parse(certificate.der()).unwrap();
            assert_eq!(
                parsed.subject().unwrap().to_string(),
                "O=Example\\, Inc\\+\\\\, L=Rome, ST=M\u{fc}nchen, 1.2.3=x, CN=app1"
            );
            let validity = Validity {
                not_before_unix_s: 1_577_836_800,
                not_after_unix_s: unix_s,
            };
            assert_eq!(parsed.validity(), Ok(validity));
            assert!(parsed.public_key().unwrap().ends_with(key.public_key_raw()));
            for size in [0, 1, 100] {
                assert!(Certificate::parse(&certificate.der()[..size]).is_err());
            }
        }
    }
}
