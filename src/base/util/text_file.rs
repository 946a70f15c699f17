//! Reads hand-edited text files, tolerating a byte-order mark, UTF-16, and any platform's line endings.

use std::io;
use std::path::Path;

use zeroize::Zeroizing;

use super::atomic_file;

/// Error message for a line that is not valid UTF-8.
pub const NOT_UTF_8: &str = "not UTF-8; save the file as UTF-8";

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Reads a file of at most `size_max` bytes, and normalizes it to UTF-8 with `\n` line endings. Invalid UTF-8 is left
/// unchanged, because it may be inside a comment. The buffer is zeroed on drop, as the file can hold secrets.
pub fn read(path: &Path, size_max: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    clean(Zeroizing::new(atomic_file::read(path, size_max)?))
}

/// Reads a password or token from the first line of a file.
pub fn read_secret(path: &Path, size_max: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut text = read(path, size_max)?;
    if let Some(end) = text.iter().position(|&byte| byte == b'\n') {
        text.truncate(end);
    }
    if text.is_empty() {
        return Err(io::Error::other("the first line is empty"));
    }
    Ok(text)
}

/// Normalizes file contents that are already in memory, as [`read`] does.
pub fn clean(bytes: Zeroizing<Vec<u8>>) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut text = match utf_16_byte_order(&bytes) {
        Some(unit) => decode_utf_16(&bytes, unit)?,
        None => bytes,
    };
    if text.starts_with(BYTE_ORDER_MARK) {
        text.drain(..BYTE_ORDER_MARK.len());
    }
    let mut last = 0;
    text.retain_mut(|byte| {
        let is_end = *byte == b'\n' && last == b'\r';
        last = *byte;
        if *byte == b'\r' {
            *byte = b'\n';
        }
        !is_end
    });
    Ok(text)
}

/// Decodes a line as UTF-8. Invalid bytes are allowed only in a comment, which is then truncated at the first one.
pub fn decode_line(line: &[u8]) -> Result<&str, &'static str> {
    let Some(text) = line.utf8_chunks().next().map(|chunk| chunk.valid()) else {
        return Ok("");
    };
    if text.len() == line.len() || comment_start(text).is_some() {
        Ok(text)
    } else {
        Err(NOT_UTF_8)
    }
}

/// Returns the position of the comment in a line: the first `#` at the start of the line or after whitespace.
pub fn comment_start(line: &str) -> Option<usize> {
    let mut marks = line.match_indices('#').map(|(at, _)| at);
    marks.find(|at| {
        line[..*at]
            .chars()
            .next_back()
            .is_none_or(char::is_whitespace)
    })
}

/// Detects UTF-16 and returns the decoder for its byte order, or `None` for other encodings. Without a byte-order mark,
/// the position of the zero byte in the first character reveals the order.
fn utf_16_byte_order(bytes: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match bytes {
        [0, 0, ..] => None,
        [0xff, 0xfe, ..] | [_, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, _, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

fn decode_utf_16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<Zeroizing<Vec<u8>>> {
    let (pairs, rest) = bytes.as_chunks();
    let mut text = Zeroizing::new(String::with_capacity(bytes.len() * 3 / 2));
    for letter in char::decode_utf16(pairs.iter().copied().map(unit)) {
        match letter {
            Ok(letter) if rest.is_empty() => text.push(letter),
            _ => return Err(io::Error::other("damaged UTF-16; save the file as UTF-8")),
        }
    }
    Ok(Zeroizing::new(std::mem::take(&mut *text).into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cleaned(bytes: &[u8]) -> String {
        let text = clean(Zeroizing::new(bytes.to_vec())).unwrap();
        String::from_utf8(text.to_vec()).unwrap()
    }

    fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn a_file_of_any_editor_gives_the_same_text() {
        let text = "# f\u{fc}r\n-m 128\n\n-c 100";
        for end in ["\n", "\r\n", "\r"] {
            let saved = text.replace('\n', end);
            assert_eq!(cleaned(saved.as_bytes()), text, "{end:?}");
            let marked = format!("\u{feff}{saved}");
            assert_eq!(cleaned(marked.as_bytes()), text, "{end:?}");
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                assert_eq!(cleaned(&utf_16(&marked, order)), text, "{end:?}");
                assert_eq!(cleaned(&utf_16(&saved, order)), text, "{end:?}");
            }
        }
        assert_eq!(cleaned(b""), "");
    }

    #[test]
    fn damaged_utf_16_is_an_error_that_says_what_to_do() {
        for damaged in [&b"\xff\xfea\0b"[..], b"\xff\xfe\0\xd8a\0"] {
            let error = clean(Zeroizing::new(damaged.to_vec())).unwrap_err();
            assert!(
                error.to_string().ends_with("save the file as UTF-8"),
                "{error}"
            );
        }
    }

    #[test]
    fn comments_may_have_any_bytes_and_other_text_may_not() {
        assert_eq!(decode_line(b""), Ok(""));
        assert_eq!(
            decode_line("-m 128 # gr\u{f6}\u{df}e".as_bytes()),
            Ok("-m 128 # gr\u{f6}\u{df}e")
        );
        assert_eq!(decode_line(b"# f\xfcr Sitzungen"), Ok("# f"));
        assert_eq!(decode_line(b"-m 128 # gr\xf6\xdfe"), Ok("-m 128 # gr"));
        assert_eq!(decode_line(b"-s /run/f\xfcr # socket"), Err(NOT_UTF_8));
        assert_eq!(decode_line(b"-s /run/a#f\xfcr"), Err(NOT_UTF_8));
    }
}
