//! Printable forms of keys and values, for display and for URLs. Keys and values may contain arbitrary bytes.

use std::borrow::Cow;
use std::fmt::Write;

use base64ct::{Base64, Encoding};
use unicode_properties::{GeneralCategory, UnicodeGeneralCategory};

/// Prefix of keys in base64.
pub const BASE64_MARK: &str = "base64:";

/// [`key_word`] or [`key_label`].
pub type KeyFormat = fn(&[u8]) -> Cow<'_, str>;

/// The key itself if it is text, otherwise its bytes in base64 after [`BASE64_MARK`].
pub fn key_text(key: &[u8]) -> Cow<'_, str> {
    text_or_base64(key, is_invisible)
}

/// Like [`key_text`], but also encodes keys with spaces, so that the result is a single command argument.
pub fn key_word(key: &[u8]) -> Cow<'_, str> {
    text_or_base64(key, |one| is_invisible(one) || one.is_whitespace())
}

/// Like [`key_text`], but also encodes keys whose spaces would change if a reader copied them from a page: all but
/// single spaces between other characters.
pub fn key_label(key: &[u8]) -> Cow<'_, str> {
    if key.split(|byte| *byte == b' ').any(<[u8]>::is_empty) {
        return key_word(key);
    }
    text_or_base64(key, |one| {
        is_invisible(one) || one.is_whitespace() && one != ' '
    })
}

/// Formats a key prefix with `format`. A trailing star is encoded, because commands take it for a mistaken wildcard.
pub fn prefix_text(prefix: &[u8], format: KeyFormat) -> Cow<'_, str> {
    if prefix.ends_with(b"*") {
        return base64_text(prefix).into();
    }
    format(prefix)
}

/// The form that [`parse_key_text`] reads for any bytes.
pub fn base64_text(bytes: &[u8]) -> String {
    format!("{BASE64_MARK}{}", Base64::encode_string(bytes))
}

/// Like [`key_text`], but allows line breaks, tabs and the format characters that prose and emoji contain.
pub fn value_text(value: &[u8]) -> Cow<'_, str> {
    text_or_base64(value, |one| {
        one.is_control() && !matches!(one, '\n' | '\r' | '\t')
    })
}

/// Whether terminals and browsers act on the character instead of showing it. Such a character can make a key look like
/// another one: U+200B has no width, and U+202E reverses the rest of the line.
fn is_invisible(character: char) -> bool {
    use GeneralCategory::{Control, Format, LineSeparator, ParagraphSeparator};
    if character.is_ascii() {
        return character.is_ascii_control();
    }
    matches!(
        character.general_category(),
        Control | Format | LineSeparator | ParagraphSeparator
    )
}

/// Writes the invisible characters of compact JSON as `\uXXXX`. A parser reads the same strings as before.
pub fn escape_json(json: String) -> String {
    if !json.contains(is_invisible) {
        return json;
    }
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        if is_invisible(character) {
            for unit in character.encode_utf16(&mut [0; 2]) {
                let _ = write!(escaped, "\\u{unit:04x}");
            }
        } else {
            escaped.push(character);
        }
    }
    escaped
}

fn text_or_base64(bytes: &[u8], is_refused: fn(char) -> bool) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(is_refused) && !text.starts_with(BASE64_MARK) => text.into(),
        _ => base64_text(bytes).into(),
    }
}

/// The inverse of [`key_text`]. Returns `None` for invalid base64.
pub fn parse_key_text(text: &[u8]) -> Option<Cow<'_, [u8]>> {
    match text.strip_prefix(BASE64_MARK.as_bytes()) {
        None => Some(text.into()),
        Some(base64) => {
            let base64 = std::str::from_utf8(base64).ok()?;
            Some(Base64::decode_vec(base64).ok()?.into())
        }
    }
}

/// Decodes `%XX`, as in URLs and dumps.
pub fn percent_decode(text: &[u8]) -> Option<Vec<u8>> {
    let mut key = Vec::with_capacity(text.len());
    let mut rest = text.iter();
    while let Some(&byte) = rest.next() {
        if byte != b'%' {
            key.push(byte);
            continue;
        }
        let mut digit = || char::from(*rest.next()?).to_digit(16);
        let both = digit()? << 4 | digit()?;
        key.push(u8::try_from(both).ok()?);
    }
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_are_no_text_are_encoded() {
        for (key, text) in [
            (
                &b"page:/products/24?a=b%20c"[..],
                "page:/products/24?a=b%20c",
            ),
            (b"a b", "a b"),
            ("\u{e9}".as_bytes(), "\u{e9}"),
            (b"\xff", "base64:/w=="),
            (b"a\r\n", "base64:YQ0K"),
            ("\u{9b}31m".as_bytes(), "base64:wpszMW0="),
            ("a\u{202e}".as_bytes(), "base64:YeKArg=="),
            ("\u{2028}".as_bytes(), "base64:4oCo"),
            ("e\u{301}".as_bytes(), "e\u{301}"),
            (b"base64:YQ==", "base64:YmFzZTY0OllRPT0="),
        ] {
            assert_eq!(key_text(key), text);
            assert_eq!(parse_key_text(text.as_bytes()).as_deref(), Some(key));
        }
        assert_eq!(parse_key_text(b"base64:x"), None);
        assert_eq!(value_text(b"a\r\n\tb"), "a\r\n\tb");
        assert_eq!(value_text(b"\0"), "base64:AA==");
    }

    #[test]
    fn a_label_shows_only_spaces_that_can_be_copied() {
        assert_eq!(key_label(b"big one: 1"), "big one: 1");
        assert_eq!(key_label(b""), "");
        for key in [" a", "a ", "a  b", " ", "a\u{a0}b", "a\u{3000}"] {
            for format in [key_label, key_word] {
                assert_eq!(format(key.as_bytes()), base64_text(key.as_bytes()));
            }
        }
    }

    #[test]
    fn json_has_no_invisible_characters() {
        assert_eq!(
            escape_json("[\"\u{e9}\u{7f}\u{9b}\u{202e}\u{e0041}\"]".to_owned()),
            "[\"\u{e9}\\u007f\\u009b\\u202e\\udb40\\udc41\"]"
        );
    }

    #[test]
    fn percent_signs_need_two_digits() {
        assert_eq!(
            percent_decode(b"a%20%fFb+").as_deref(),
            Some(&b"a \xffb+"[..])
        );
        for wrong in [&b"%"[..], b"%2", b"%zz", b"%+1"] {
            assert_eq!(percent_decode(wrong), None);
        }
    }
}
