//! Subjects of certificates, in the notation of `openssl x509 -noout -subject`:
//! `C = DE, O = "Example, Inc.", CN = app1 + UID = 7`.

use std::fmt::{self, Write};

/// OpenSSL's short names for attributes. If an object identifier has several names, the first is used for output.
const NAMES: &str = "\
    CN=2.5.4.3 SN=2.5.4.4 serialNumber=2.5.4.5 C=2.5.4.6 L=2.5.4.7 ST=2.5.4.8 street=2.5.4.9 STREET=2.5.4.9 \
    O=2.5.4.10 OU=2.5.4.11 title=2.5.4.12 description=2.5.4.13 businessCategory=2.5.4.15 postalAddress=2.5.4.16 \
    postalCode=2.5.4.17 postOfficeBox=2.5.4.18 physicalDeliveryOfficeName=2.5.4.19 telephoneNumber=2.5.4.20 \
    name=2.5.4.41 GN=2.5.4.42 initials=2.5.4.43 generationQualifier=2.5.4.44 x500UniqueIdentifier=2.5.4.45 \
    dnQualifier=2.5.4.46 houseIdentifier=2.5.4.51 pseudonym=2.5.4.65 role=2.5.4.72 organizationIdentifier=2.5.4.97 \
    UID=0.9.2342.19200300.100.1.1 mail=0.9.2342.19200300.100.1.3 DC=0.9.2342.19200300.100.1.25 \
    emailAddress=1.2.840.113549.1.9.1 unstructuredName=1.2.840.113549.1.9.2 \
    unstructuredAddress=1.2.840.113549.1.9.8 jurisdictionL=1.3.6.1.4.1.311.60.2.1.1 \
    jurisdictionST=1.3.6.1.4.1.311.60.2.1.2 jurisdictionC=1.3.6.1.4.1.311.60.2.1.3";

const COMMON_NAME: &str = "2.5.4.3";

/// Attributes in the order of the certificate.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CertificateSubject(Vec<SubjectAttribute>);

#[derive(Clone, Debug, Eq, PartialEq)]
struct SubjectAttribute {
    /// Object identifier, such as `2.5.4.3`.
    kind: String,
    /// Trimmed, because surrounding spaces are insignificant (RFC 5280, 7.1).
    value: String,
    /// True if this attribute is joined to the previous one with `+` instead of a comma. X.509 calls such a group a
    /// multi-valued relative distinguished name (RDN).
    joined: bool,
}

impl CertificateSubject {
    /// `None` if an attribute has no name or no value.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let mut rest = text.strip_prefix("subject=").unwrap_or(text);
        let mut subject = Self::default();
        let mut joined = false;
        loop {
            let (name, after) = rest.split_once('=')?;
            let (value, next) = split_value(after.trim_start());
            let name = name.trim();
            if name.is_empty() || name.contains(',') || value.is_empty() {
                return None;
            }
            let kind = names().find_map(|(known, kind)| (known == name).then_some(kind));
            subject.push(kind.unwrap_or(name), &unescape(value), joined);
            if next.is_empty() {
                return Some(subject);
            }
            joined = next.starts_with('+');
            rest = &next[1..];
        }
    }

    /// Appends an attribute by its object identifier.
    pub fn push(&mut self, kind: &str, value: &str, joined: bool) {
        let kind = kind.to_owned();
        let value = value.trim().to_owned();
        self.0.push(SubjectAttribute {
            kind,
            value,
            joined,
        });
    }

    /// Number of attributes.
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// The first common name.
    pub(super) fn common_name(&self) -> Option<&str> {
        let mut names = self.0.iter().filter(|one| one.kind == COMMON_NAME);
        names.next().map(|name| name.value.as_str())
    }
}

fn names() -> impl Iterator<Item = (&'static str, &'static str)> {
    NAMES.split(' ').filter_map(|pair| pair.split_once('='))
}

/// Splits off the first value. The remainder is empty or starts with a separator.
fn split_value(text: &str) -> (&str, &str) {
    if let Some(split) = split_quoted(text) {
        return split;
    }
    let end = find_unescaped(text, |rest| {
        // Treat `+` as a separator only if an attribute such as `UID=7` follows, because existing users files have
        // common names that contain an unescaped `+`.
        let begins_attribute = |rest: &str| {
            let name = rest.split_once('=').map(|(name, _)| name.trim());
            let is_identifier =
                |name: &str| name.starts_with(|c: char| c.is_ascii_digit()) && name.contains('.');
            name.is_some_and(|name| is_identifier(name) || names().any(|(known, _)| known == name))
        };
        // A comma can be part of a value, because OpenSSL 3.5 writes `O=Example, Inc., CN=app` without quotes. Treat it
        // as a separator only if what follows looks like another attribute.
        let is_entry = |rest: &str| {
            let part = rest.split(',').next().unwrap_or_default().trim();
            part.is_empty() || part.contains('=') || names().any(|(known, _)| known == part)
        };
        rest.strip_prefix(',').is_some_and(is_entry)
            || rest.strip_prefix('+').is_some_and(begins_attribute)
    });
    let (value, rest) = text.split_at(end.unwrap_or(text.len()));
    (value.trim_end(), rest)
}

/// Splits off a quoted value. OpenSSL adds quotes only if the value contains special characters. If it has none, the
/// quotes are part of the value itself, and this function returns `None`.
fn split_quoted(text: &str) -> Option<(&str, &str)> {
    let inside = text.strip_prefix('"')?;
    let end = find_unescaped(inside, |rest| rest.starts_with('"'))?;
    let value = &inside[..end];
    let rest = inside[end + 1..].trim_start();
    let is_needed = value.contains([',', '+', ';', '<', '>'])
        || value.starts_with([' ', '#'])
        || value.ends_with(' ');
    (is_needed && (rest.is_empty() || rest.starts_with([',', '+']))).then_some((value, rest))
}

/// Returns the first unescaped position at which `fits` accepts the remaining text.
fn find_unescaped(text: &str, fits: impl Fn(&str) -> bool) -> Option<usize> {
    let mut is_escaped = false;
    let mut positions = text.char_indices();
    let found = positions.find(|(at, letter)| {
        let is_plain = !is_escaped;
        is_escaped = is_plain && *letter == '\\';
        is_plain && fits(&text[*at..])
    });
    found.map(|(at, _)| at)
}

/// Decodes escapes: `\XX` is a byte in hex, and `\C` is the literal character.
fn unescape(value: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = value.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        rest = after;
        if first != b'\\' {
            bytes.push(first);
            continue;
        }
        let digit = |index| char::from(*after.get(index)?).to_digit(16);
        let byte = digit(0).zip(digit(1)).map(|(high, low)| high << 4 | low);
        if let Some(byte) = byte.and_then(|byte| u8::try_from(byte).ok()) {
            bytes.push(byte);
            rest = &after[2..];
        } else if let Some((&next, after)) = after.split_first() {
            bytes.push(next);
            rest = after;
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// In the form that [`CertificateSubject::parse`] accepts, without control characters.
impl fmt::Display for CertificateSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, attribute) in self.0.iter().enumerate() {
            f.write_str(match (index, attribute.joined) {
                (0, _) => "",
                (_, true) => " + ",
                (_, false) => ", ",
            })?;
            let name = names().find_map(|(name, kind)| (kind == attribute.kind).then_some(name));
            write!(f, "{}=", name.unwrap_or(&attribute.kind))?;
            for letter in attribute.value.chars() {
                match letter {
                    ',' | '+' | '"' | '\\' => write!(f, "\\{letter}")?,
                    letter if letter.is_control() => {
                        for byte in letter.encode_utf8(&mut [0; 4]).bytes() {
                            write!(f, "\\{byte:02X}")?;
                        }
                    }
                    letter => f.write_char(letter)?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[track_caller]
    fn parse(text: &str) -> CertificateSubject {
        CertificateSubject::parse(text).expect(text)
    }

    #[test]
    fn the_notation_of_openssl_and_that_of_earlier_versions_are_the_same_subject() {
        for (openssl, written) in [
            (
                "subject=C = DE, O = \"Example, Inc.\", CN = app1",
                "C=DE,O=Example\\, Inc.,CN=app1",
            ),
            ("O=Example, Inc., CN=app1", "O=Example\\, Inc.,CN=app1"),
            ("CN = app1 + UID = 7", "CN=app1+UID=7"),
            ("street = Main 1, CN = a", "STREET=Main 1, 2.5.4.3=a"),
            ("O = \\\"Example\\\"", "O=\"Example\""),
            ("O = \"A+B=C\"", "O=A+B=C"),
            ("O = M\\C3\\BCller", "O=M\u{fc}ller"),
            ("O = \" x \", CN = \"#1\"", "O=x, CN=#1"),
        ] {
            assert_eq!(parse(openssl), parse(written), "{openssl}");
        }
        assert_ne!(parse("O = a, CN = b"), parse("O = a + CN = b"));
        assert_ne!(parse("O = a, CN = b"), parse("O = \"a, CN = b\""));
        for wrong in [
            "",
            "app1",
            "CN=",
            "=app1",
            "CN=a,",
            "CN=a, O",
            "CN=a, O, OU=b",
        ] {
            assert_eq!(CertificateSubject::parse(wrong), None, "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn a_written_subject_is_parsed_as_itself(
            attributes in proptest::collection::vec(("CN|O|2\\.5\\.4\\.99", "\\PC*[\"#+=, \\\\\n]*[^ ]", any::<bool>()), 1..4),
        ) {
            let mut subject = CertificateSubject::default();
            for (index, (name, value, joined)) in attributes.iter().enumerate() {
                let kind = names().find_map(|(known, kind)| (known == name).then_some(kind));
                subject.push(kind.unwrap_or(name), &format!("x{value}x"), *joined && index > 0);
            }
            prop_assert_eq!(CertificateSubject::parse(&subject.to_string()), Some(subject));
        }
    }
}
