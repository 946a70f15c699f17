//! Item dumps: parses `lru_crawler metadump`, and reads and writes archives.
//!
//! An archive is a sequence of `ms` requests that ends in `mn`, so that it can be sent to any server that supports meta
//! commands. Expiry times are absolute, so an archive can be restored later. Dumps from memcached-tool, which are
//! sequences of `add` requests, can be read too.

use super::text::{Fields, Flags, is_key};
use crate::protocol::key::{DecodedKey, push_base64};
use crate::protocol::number::{push, unsigned, unsigned_32};
pub(crate) use crate::util::key_text::percent_decode as decoded;

/// An item in `lru_crawler metadump`. Times are Unix time.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ListedItem {
    pub key: Vec<u8>,
    /// `None` if the item never expires.
    pub expires: Option<u64>,
    pub last_access: u64,
    pub cas: u64,
    pub fetched: bool,
    pub class: u64,
    /// Key, value and header, in bytes.
    pub size: u64,
    /// Client flags, or `None` if the server does not list them.
    pub flags: Option<u32>,
}

/// Parses a line of `lru_crawler metadump`.
pub fn listed(line: &[u8]) -> Option<ListedItem> {
    let mut item = ListedItem::default();
    for (name, value) in Fields(line).iter() {
        let number = unsigned(value);
        match name {
            b"key" => item.key = decoded(value)?,
            // An item that never expires is listed as -1, which fails to parse as unsigned and so becomes `None`.
            b"exp" => item.expires = number,
            b"la" => item.last_access = number.unwrap_or_default(),
            b"cas" => item.cas = number.unwrap_or_default(),
            b"fetch" => item.fetched = value == b"yes",
            b"cls" => item.class = number.unwrap_or_default(),
            b"size" => item.size = number.unwrap_or_default(),
            b"flags" => item.flags = unsigned_32(value),
            _ => {}
        }
    }
    (!item.key.is_empty()).then_some(item)
}

/// An item in an archive, without its value.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Record {
    pub key: Vec<u8>,
    /// The item was stored with a base64 key.
    pub binary: bool,
    pub flags: u32,
    /// Unix time, or 0 if the item never expires. As in a request, a number of up to 30 days is a TTL.
    pub expires: u64,
    /// The item is marked stale. This is written as the `I` flag.
    pub stale: bool,
    pub size: usize,
}

impl Record {
    /// Builds a record, without its expiry, from the reply to an `mg` with the `f` and `t` flags. Returns `None` for a
    /// placeholder item (see `mg` with `N`) whose value an application is still computing.
    pub fn fetched(key: Vec<u8>, size: usize, flags: Flags<'_>) -> Option<Self> {
        let stale = flags.has(b'X');
        let is_reserved = size == 0 && flags.has(b'Z') && !stale;
        (!is_reserved).then(|| Self {
            key,
            // Even a printable key may have been stored as a binary key.
            binary: flags.has(b'b'),
            flags: flags.client_flags(),
            expires: 0,
            stale,
            size,
        })
    }
}

/// Latest expiry in an archive, in Unix time. memcached before 1.6.47 refuses a later one, or drops the item.
const EXPIRES_MAX: u64 = i32::MAX as u64;

/// Writes the command line of a record. The caller appends the value and CRLF. `more` holds additional flags, each
/// preceded by a space.
pub fn push_record(out: &mut Vec<u8>, record: &Record, more: &[u8]) {
    out.extend_from_slice(b"ms ");
    let key_flag = push_record_key(out, record);
    out.push(b' ');
    push(out, record.size as u64);
    out.extend_from_slice(key_flag);
    if record.flags > 0 {
        out.extend_from_slice(b" F");
        push(out, u64::from(record.flags));
    }
    if record.expires > 0 {
        out.extend_from_slice(b" T");
        push(out, record.expires.min(EXPIRES_MAX));
    }
    if record.stale {
        out.extend_from_slice(b" I");
    }
    out.extend_from_slice(more);
    out.extend_from_slice(b"\r\n");
}

/// Writes the command line of a classic `add`, which cannot have a binary key. The caller appends the value and CRLF.
pub fn push_text_add(out: &mut Vec<u8>, record: &Record) {
    out.extend_from_slice(b"add ");
    out.extend_from_slice(&record.key);
    let expires = record.expires.min(EXPIRES_MAX);
    for number in [u64::from(record.flags), expires, record.size as u64] {
        out.push(b' ');
        push(out, number);
    }
    out.extend_from_slice(LINE_END);
}

/// Writes an `md` request that marks a restored item stale. A separate request is needed because the `I` flag of `ms`
/// has no effect when the item is new. `more` is as in [`push_record`].
pub fn push_stale_mark(out: &mut Vec<u8>, record: &Record, more: &[u8]) {
    out.extend_from_slice(b"md ");
    let key_flag = push_record_key(out, record);
    out.extend_from_slice(key_flag);
    out.extend_from_slice(b" I");
    out.extend_from_slice(more);
    out.extend_from_slice(LINE_END);
}

/// Appends the key. Returns the flag to add to the request: ` b` if the key was written as base64, otherwise nothing.
fn push_record_key(out: &mut Vec<u8>, record: &Record) -> &'static [u8] {
    if record.binary || !is_key(&record.key) {
        push_base64(out, &record.key);
        b" b"
    } else {
        out.extend_from_slice(&record.key);
        b""
    }
}

pub const LINE_END: &[u8] = b"\r\n";

/// Marks a complete archive.
pub const ARCHIVE_END: &[u8] = b"mn\r\n";

/// Parses the command line of an archive record. `line` excludes the line terminator.
pub fn record(line: &[u8]) -> Option<Record> {
    // Split into at most four parts, so that the last part holds all flags of an `ms`.
    let mut words = line.splitn(4, |&byte| byte == b' ');
    let verb = words.next()?;
    let key = words.next()?;
    if verb == b"ms" {
        let size = unsigned_32(words.next()?)? as usize;
        let flags = Flags::new(words.next().unwrap_or_default());
        let number = |flag| flags.value(flag).map_or(Some(0), unsigned);
        let binary = flags.has(b'b');
        let key = match binary {
            true => DecodedKey::decode(key)?.as_bytes().to_vec(),
            false => is_key(key).then(|| key.to_vec())?,
        };
        return Some(Record {
            key,
            binary,
            flags: u32::try_from(number(b'F')?).ok()?,
            expires: number(b'T')?,
            stale: flags.has(b'I'),
            size,
        });
    }
    let flags = unsigned_32(words.next()?)?;
    let mut numbers = words.next()?.split(|&byte| byte == b' ');
    let record = Record {
        // The key is not percent-encoded: it appears exactly as in a request.
        key: key.to_vec(),
        flags,
        expires: unsigned(numbers.next()?)?,
        size: unsigned_32(numbers.next()?)? as usize,
        ..Record::default()
    };
    let is_valid = matches!(verb, b"add" | b"set") && is_key(key) && numbers.next().is_none();
    is_valid.then_some(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadump_lines_are_parsed() {
        let line = b"key=a%20%FFb exp=1700000000 la=7 cas=9 fetch=yes cls=3 size=70 flags=5 ";
        let item = listed(line).expect("an item");
        assert_eq!(item.key, b"a \xffb");
        assert_eq!(item.expires, Some(1_700_000_000));
        assert_eq!((item.last_access, item.cas, item.class), (7, 9, 3));
        assert!(item.fetched);
        assert_eq!((item.size, item.flags), (70, Some(5)));
        let item = listed(b"key=k exp=-1 la=7 cas=9 fetch=no cls=3 size=70").expect("an item");
        assert_eq!((item.expires, item.flags), (None, None));
        for wrong in [&b"END"[..], b"key=%", b"key=%zz", b""] {
            assert_eq!(listed(wrong), None);
        }
    }

    #[test]
    fn archive_records_round_trip() {
        let plain = Record {
            key: b"user:1".to_vec(),
            binary: false,
            flags: 7,
            expires: 1_700_000_000,
            stale: true,
            size: 3,
        };
        let bare = Record {
            key: b"k".to_vec(),
            ..Record::default()
        };
        let marked = Record {
            key: b"k".to_vec(),
            binary: true,
            ..Record::default()
        };
        let raw = Record {
            key: b"a b\r\n\0".to_vec(),
            binary: true,
            ..Record::default()
        };
        for record in [plain, bare, marked, raw] {
            let mut line = Vec::new();
            push_record(&mut line, &record, b" q");
            let line = line.strip_suffix(LINE_END).expect("a line");
            assert!(!line.contains(&b'\n'));
            assert_eq!(super::record(line), Some(record));
        }
        for wrong in [
            &b""[..],
            b"ms",
            b"ms k",
            b"ms k x",
            b"ms k 1 Tx",
            b"ms *** 1 b",
            b"get k",
        ] {
            assert_eq!(record(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn an_expiry_beyond_the_limit_of_meta_requests_is_clamped() {
        let record = Record {
            key: b"k".to_vec(),
            expires: u64::from(u32::MAX),
            ..Record::default()
        };
        let mut line = Vec::new();
        push_record(&mut line, &record, b"");
        assert_eq!(line, b"ms k 0 T2147483647\r\n");
    }

    #[test]
    fn archives_of_memcached_tool_are_read() {
        let expected = Record {
            key: b"a%20b".to_vec(),
            binary: false,
            flags: 5,
            expires: 99,
            stale: false,
            size: 2,
        };
        assert_eq!(record(b"add a%20b 5 99 2"), Some(expected));
        assert!(record(b"add 100%off 0 0 4").is_some());
        assert_eq!(record(b"add k 5 99"), None);
        assert_eq!(record(b"add k 5 99 2 3"), None);
    }
}
