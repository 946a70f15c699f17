//! Reads the records of an archive, or of several that were joined, up to the end of the input.
//!
//! The input is complete if an end marker follows its last record. Text dumps, as from `memcached-tool`, have none.

use std::io::{self, BufRead, Read};

use crate::client::{ClientError, ClientResult};
use crate::protocol::client::archive::{ARCHIVE_END, LINE_END, Record, record};

/// Maximum length of a record's header line, in bytes. It holds a base64 key and a few numbers.
const LINE_SIZE_MAX: u64 = 1024;

/// Maximum value size in bytes, equal to the upper limit of `-I`. Without this limit, a small gzip file could expand
/// into a much larger value and exhaust memory.
const VALUE_SIZE_MAX: usize = 1 << 30;

/// First byte of a gzip file (RFC 1952). An uncompressed archive never starts with it.
pub(super) const GZIP_MAGIC: u8 = 0x1f;

/// How the progress lines of `memcached-tool` begin. A dump that was saved with `2>&1` contains them.
const PROGRESS_LINES: [&[u8]; 3] = [b"Dumping memcache ", b"Dumping bucket ", b"  Number of "];

pub(super) struct Archive<R> {
    input: R,
    /// Number of bytes read.
    pub(super) offset: u64,
    last: LastEntry,
}

/// Decides what the end of the input means.
#[derive(Clone, Copy)]
enum LastEntry {
    NoneOrMetaRecord,
    TextRecord,
    EndMarker,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the whole file was read, but a text dump, as from memcached-tool, does not mark its end: an interrupted one looks \
     the same"
)]
struct UnmarkedEnd;

impl<R: BufRead> Archive<R> {
    pub(super) fn new(input: R) -> Self {
        Self {
            input,
            offset: 0,
            last: LastEntry::NoneOrMetaRecord,
        }
    }

    /// Reads the next record and its value; `None` at the end of a complete input. An interrupted one ends with an
    /// error of the kind `UnexpectedEof`.
    pub(super) fn next(&mut self, value: &mut Vec<u8>) -> ClientResult<Option<Record>> {
        let mut line = Vec::new();
        loop {
            line.clear();
            let mut limited = (&mut self.input).take(LINE_SIZE_MAX);
            limited.read_until(b'\n', &mut line).map_err(failed_read)?;
            self.offset += line.len() as u64;
            if line.is_empty() {
                return match self.last {
                    LastEntry::NoneOrMetaRecord => Err(incomplete()),
                    LastEntry::TextRecord => Err(unmarked_end()),
                    LastEntry::EndMarker => Ok(None),
                };
            }
            let text = line.trim_ascii_end();
            if text.is_empty() {
                continue;
            }
            if !line.ends_with(b"\n") {
                let is_cut = (line.len() as u64) < LINE_SIZE_MAX;
                return Err(if is_cut { incomplete() } else { self.invalid() });
            }
            if text == ARCHIVE_END.trim_ascii_end() {
                self.last = LastEntry::EndMarker;
            } else if !is_progress(text) {
                return self.read_record(&line, value).map(Some);
            }
        }
    }

    /// Parses the header `line`, and reads the value that follows it.
    fn read_record(&mut self, line: &[u8], value: &mut Vec<u8>) -> ClientResult<Record> {
        let has_changed_ends = line
            .strip_suffix(LINE_END)
            .is_none_or(|text| text.ends_with(b"\r"));
        let record = record(line.trim_ascii_end()).filter(|record| record.size <= VALUE_SIZE_MAX);
        let record = record.ok_or_else(|| self.invalid())?;
        self.last = match line.starts_with(b"ms ") {
            true => LastEntry::NoneOrMetaRecord,
            false => LastEntry::TextRecord,
        };
        let whole = record.size as u64 + LINE_END.len() as u64;
        value.clear();
        let read = (&mut self.input).take(whole).read_to_end(value);
        self.offset += read.map_err(failed_read)? as u64;
        let short = (value.len() as u64) < whole;
        if short || !value.ends_with(LINE_END) {
            return Err(if has_changed_ends {
                changed_line_ends()
            } else if short {
                incomplete()
            } else {
                self.invalid()
            });
        }
        value.truncate(record.size);
        Ok(record)
    }

    fn invalid(&self) -> ClientError {
        let at = self.offset;
        ClientError::local(format!(
            "not an archive of `larder dump`, or damaged before byte {at}"
        ))
    }
}

fn incomplete() -> ClientError {
    let words = "the archive is incomplete: the dump was interrupted";
    ClientError::Local(io::Error::new(io::ErrorKind::UnexpectedEof, words))
}

fn unmarked_end() -> ClientError {
    ClientError::Local(io::Error::new(io::ErrorKind::UnexpectedEof, UnmarkedEnd))
}

/// Whether the error only says that a text dump has been read to its end.
pub(super) fn is_unmarked_end(error: &ClientError) -> bool {
    matches!(error, ClientError::Local(cause) if cause.get_ref().is_some_and(|it| it.is::<UnmarkedEnd>()))
}

/// Whether the line is progress of `memcached-tool`, or the summary of `larder dump`.
fn is_progress(line: &[u8]) -> bool {
    PROGRESS_LINES.iter().any(|start| line.starts_with(start))
        || line.first().is_some_and(u8::is_ascii_digit)
            && memchr::memmem::find(line, b", written in ").is_some()
}

/// Converts a read error. Only decompression and decryption report `UnexpectedEof`, which means
/// that the archive is truncated.
fn failed_read(cause: io::Error) -> ClientError {
    match cause.kind() {
        io::ErrorKind::UnexpectedEof => incomplete(),
        _ => ClientError::Local(cause),
    }
}

fn changed_line_ends() -> ClientError {
    let words = "the line ends of the archive were changed, by an editor or a transfer in text mode: copy the original \
                 again, in binary mode";
    ClientError::local(words)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Keys with their values, and the result of the last read.
    type Read = (Vec<(Vec<u8>, Vec<u8>)>, ClientResult<Option<Record>>);

    fn read(bytes: &[u8]) -> Read {
        let mut archive = Archive::new(bytes);
        let mut all = Vec::new();
        let mut value = Vec::new();
        loop {
            match archive.next(&mut value) {
                Ok(Some(record)) => all.push((record.key, value.clone())),
                end => return (all, end),
            }
        }
    }

    #[test]
    fn incomplete_and_damaged_archives_are_distinguished() {
        let bytes = b"ms a 3 F1\r\nx\r\n\r\nms YQ== 0 b\r\n\r\nmn\r\n";
        let (all, end) = read(bytes);
        assert_eq!(all.len(), 2);
        assert_eq!(all[0], (b"a".to_vec(), b"x\r\n".to_vec()));
        assert_matches!(end, Ok(None));
        for size in 0..bytes.len() - 1 {
            let (_, end) = read(&bytes[..size]);
            let Err(ClientError::Local(cause)) = end else {
                panic!("cut at {size}");
            };
            assert_eq!(cause.kind(), io::ErrorKind::UnexpectedEof, "cut at {size}");
        }
        for wrong in [
            &b"hello\r\n"[..],
            b"ms a 1\r\nxyz\r\nmn\r\n",
            b"ms large 1073741825\r\nx",
            &[b'x'; 5000],
        ] {
            let (_, end) = read(wrong);
            assert_matches!(
                end,
                Err(ClientError::Local(cause)) if cause.kind() == io::ErrorKind::Other
            );
        }
    }

    #[test]
    fn changed_line_ends_are_named() {
        let whole = b"ms a 3\r\nx\ny\r\nms b 1\r\nz\r\nmn\r\n";
        let text = String::from_utf8_lossy(whole);
        for changed in [text.replace("\r\n", "\n"), text.replace('\n', "\r\n")] {
            let (_, end) = read(changed.as_bytes());
            let error = end.unwrap_err().to_string();
            assert!(error.contains("line ends"), "{changed:?}: {error}");
        }
        assert!(
            read(b"hello\n")
                .1
                .unwrap_err()
                .to_string()
                .contains("not an archive")
        );
    }
}
