//! Keys on the command line and in output: as plain text where possible, otherwise in base64.

use std::ffi::OsString;
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt;

use base64ct::{Base64, Encoding};
use clap::builder::{OsStringValueParser, TypedValueParser, ValueParser, ValueParserFactory};
use serde_json::{Value, json};

use crate::limits::KEY_SIZE_MAX;
use crate::protocol::client::is_key;
use crate::util::key_text::{BASE64_MARK, key_word, parse_key_text};

/// Maximum size of a key, in bytes, whose base64 encoding still fits the protocol's key size limit.
const BASE64_SIZE_MAX: usize = KEY_SIZE_MAX / 4 * 3;

#[derive(Clone, Debug)]
pub(super) struct Key(Vec<u8>);

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl ValueParserFactory for Key {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        let parse = |text: OsString| Self::parse(text.as_bytes());
        OsStringValueParser::new().try_map(parse).into()
    }
}

impl Key {
    /// Parses a key in the form of [`shown`].
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        if text.starts_with(BASE64_MARK.as_bytes()) {
            // A longer key is shown in base64 too if it has invisible characters, but is sent as it is.
            let key = parse_key_text(text).filter(|key| !key.is_empty() && is_nameable(key));
            return key.map(|key| Self(key.into_owned())).ok_or_else(|| {
                format!(
                    "expected 1 to {BASE64_SIZE_MAX} bytes in padded base64 after {BASE64_MARK}"
                )
            });
        }
        if is_key(text) {
            return Ok(Self(text.to_vec()));
        }
        let hint = match text.len() {
            1..=BASE64_SIZE_MAX => format!("; use {}", shown(text)),
            _ => String::new(),
        };
        Err(format!(
            "a key has 1 to 250 bytes, without spaces or control characters{hint}"
        ))
    }
}

/// Formats a key as text that [`Key::parse`] accepts.
pub(super) fn shown(key: &[u8]) -> String {
    key_word(key).into_owned()
}

/// Adds a key or a value to a JSON object, in base64 if it is not UTF-8.
pub(super) fn with_bytes(name: &str, bytes: &[u8], mut object: Value) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => object[name] = json!(text),
        Err(_) => object[format!("{name}_base64")] = json!(Base64::encode_string(bytes)),
    }
    object
}

/// Returns false for binary keys that are too long for base64, which only the binary protocol can address.
pub(super) fn is_nameable(key: &[u8]) -> bool {
    key.len() <= BASE64_SIZE_MAX || is_key(key)
}

/// The start of keys. Unlike a [`Key`], it may be empty or have spaces.
#[derive(Clone, Debug)]
pub(super) struct Prefix(Vec<u8>);

impl Deref for Prefix {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl Prefix {
    /// Parses a prefix, also in the form that tables show. Rejects a trailing `*`, which users of other caches add out
    /// of habit.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if let Some(prefix) = parse_key_text(text.as_bytes())
            && text.starts_with(BASE64_MARK)
            && !prefix.is_empty()
        {
            return Ok(Self(prefix.into_owned()));
        }
        match text.strip_suffix('*') {
            Some(prefix) => Err(format!("no star is needed: use `--prefix {prefix}`")),
            None => Ok(Self(text.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::key_text::prefix_text;

    #[test]
    fn printed_keys_can_be_parsed() {
        for key in [
            &b"user:1"[..],
            b"a%20b",
            b"a b\r\n\0",
            b"base64:YQ==",
            b"\xff",
            "\u{9b}31m".as_bytes(),
            "\u{e9}".as_bytes(),
            format!("\u{202e}{}", "x".repeat(247)).as_bytes(),
        ] {
            let text = shown(key);
            assert!(
                !text.contains(char::is_control) && !text.contains(' '),
                "{text}"
            );
            assert_eq!(Key::parse(text.as_bytes()).as_deref(), Ok(key), "{text}");
        }
        assert_eq!(shown("\u{e9}".as_bytes()), "\u{e9}");
        assert_eq!(shown(b"a b"), "base64:YSBi");
        let long = [b'x'; 251];
        for wrong in [&b""[..], b"a b", b"base64:", b"base64:x", &long] {
            assert!(Key::parse(wrong).is_err(), "{wrong:?}");
        }
        assert!(Key::parse(shown(&[b' '; 187]).as_bytes()).is_err());
    }

    #[test]
    fn a_printed_prefix_can_be_parsed_and_never_becomes_empty() {
        for prefix in [
            &b"user:"[..],
            "a\u{200b}:".as_bytes(),
            b"base64:",
            b" a:",
            b"\xff:",
            b"a*",
        ] {
            let text = prefix_text(prefix, key_word);
            assert_eq!(Prefix::parse(&text).as_deref(), Ok(prefix));
        }
        assert_eq!(Prefix::parse("base64:").as_deref(), Ok(&b"base64:"[..]));
    }
}
