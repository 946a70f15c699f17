//! Reads hand-edited text files. They are UTF-8, unless a byte order mark says that they are UTF-16.
//!
//! The text is returned as bytes, and invalid UTF-8 is never replaced: a comment may be in Latin-1, and a password may
//! have any bytes. Each parser refuses invalid bytes where it needs text.

use std::io;
use std::path::Path;

use zeroize::Zeroizing;

use super::atomic_file;

/// Error message for a line that is not valid UTF-8.
pub const NOT_UTF_8: &str = "not UTF-8; save the file as UTF-8";

const UTF_8_MARK: &[u8] = "\u{feff}".as_bytes();

/// Reads and [decodes](decode) a file of at most `size_max` bytes. The buffer is zeroed on drop, as the file can hold
/// secrets.
pub fn read(path: &Path, size_max: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    decode(Zeroizing::new(atomic_file::read(path, size_max)?))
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

/// Converts the contents of a file to UTF-8 without a byte order mark, and with `\n` line endings.
pub fn decode(mut text: Zeroizing<Vec<u8>>) -> io::Result<Zeroizing<Vec<u8>>> {
    let from_utf_16 = match &text[..] {
        [0xff, 0xfe, rest @ ..] => Some(String::from_utf16le(rest)),
        [0xfe, 0xff, rest @ ..] => Some(String::from_utf16be(rest)),
        _ => None,
    };
    if let Some(decoded) = from_utf_16 {
        let decoded =
            decoded.map_err(|_| io::Error::other("damaged UTF-16; save the file as UTF-8"))?;
        text = Zeroizing::new(decoded.into_bytes());
    } else if text.starts_with(UTF_8_MARK) {
        text.drain(..UTF_8_MARK.len());
    }
    // UTF-16 without a mark is also valid UTF-8, and would be misread as unknown options or as another password.
    if text.iter().take(2).any(|&byte| byte == 0) {
        return Err(io::Error::other(NOT_UTF_8));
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

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(bytes: &[u8]) -> String {
        let text = decode(Zeroizing::new(bytes.to_vec())).unwrap();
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
            assert_eq!(decoded(saved.as_bytes()), text, "{end:?}");
            let marked = format!("\u{feff}{saved}");
            assert_eq!(decoded(marked.as_bytes()), text, "{end:?}");
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                assert_eq!(decoded(&utf_16(&marked, order)), text, "{end:?}");
            }
        }
        assert_eq!(decoded(b""), "");
    }

    #[test]
    fn damaged_utf_16_is_an_error_that_says_what_to_do() {
        for damaged in [&b"\xff\xfea\0b"[..], b"\xff\xfe\0\xd8a\0"] {
            let error = decode(Zeroizing::new(damaged.to_vec())).unwrap_err();
            assert!(
                error.to_string().ends_with("save the file as UTF-8"),
                "{error}"
            );
        }
    }

    #[test]
    fn utf_16_without_a_mark_is_refused() {
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            let error = decode(Zeroizing::new(utf_16("-l 127.0.0.1\n", order))).unwrap_err();
            assert_eq!(error.to_string(), NOT_UTF_8);
        }
    }

    #[test]
    fn a_secret_keeps_bytes_that_are_not_utf_8() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for saved in [
            &b"gr\xfcn"[..],
            b"gr\xfcn\r\n",
            b"\xef\xbb\xbfgr\xfcn\nold\n",
        ] {
            std::fs::write(&file, saved).unwrap();
            assert_eq!(*read_secret(file.path(), 100).unwrap(), b"gr\xfcn");
        }
    }
}
