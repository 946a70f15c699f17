//! The `config` commands of ElastiCache auto discovery, which clients use to read the cluster's node list.
//!
//! ```text
//! config get <key>\r\n                          CONFIG <key> <flags> <bytes>\r\n<data>\r\nEND\r\n
//! config set <key> <flags> <bytes>\r\n<data>\r\n                                   STORED\r\n
//! config delete <key>\r\n                                                         DELETED\r\n
//! ```

use super::{CRLF, END, Tokens, data_size};
use crate::limits::CONFIG_SIZE_MAX;
use crate::protocol::error::ProtocolError;
use crate::protocol::request::{AfterRefusal, ConfigRequest, LineRefusal};
use crate::protocol::{key, number};

/// Decodes the line after `config`.
pub(super) fn decode(mut tokens: Tokens<'_>) -> Result<ConfigRequest<'_>, LineRefusal> {
    const MALFORMED: LineRefusal = LineRefusal::plain(ProtocolError::Unknown);
    let (Some(verb), Some(key)) = (tokens.next(), tokens.next()) else {
        return Err(MALFORMED);
    };
    let is_key = key::is_size(key.len());
    match verb {
        b"get" if is_key && tokens.next().is_none() => Ok(ConfigRequest::Get {
            key,
            with_key: true,
        }),
        b"delete" if is_key && tokens.next().is_none() => Ok(ConfigRequest::Delete { key }),
        b"set" => {
            let refused = |error, then| LineRefusal {
                then,
                ..LineRefusal::plain(error)
            };
            let flags = tokens.next();
            let size = tokens.next().and_then(data_size);
            let (Some(flags), Some(size)) = (flags, size) else {
                // memcached uses this error for an invalid length.
                return Err(refused(ProtocolError::BadDataChunk, AfterRefusal::Close));
            };
            let refused = |error| refused(error, AfterRefusal::SkipBlock(size));
            if size as usize > CONFIG_SIZE_MAX {
                return Err(refused(ProtocolError::LargeObject));
            }
            match (number::unsigned_32(flags), tokens.next()) {
                (Some(flags), None) if is_key => Ok(ConfigRequest::Set { key, flags, size }),
                _ => Err(refused(ProtocolError::Unknown)),
            }
        }
        _ => Err(MALFORMED),
    }
}

/// Longest reason in an error line, in bytes.
const REASON_SIZE_MAX: usize = 200;

/// Appends the error for a node list that was not accepted by the service that stores it, such as etcd.
pub fn not_changed(out: &mut Vec<u8>, reason: &str) {
    out.extend_from_slice(b"SERVER_ERROR the list of nodes was not changed: ");
    let is_printable = |byte: &u8| matches!(byte, b' '..=b'~');
    out.extend(reason.bytes().filter(is_printable).take(REASON_SIZE_MAX));
    out.extend_from_slice(CRLF);
}

pub fn entry(out: &mut Vec<u8>, key: &[u8], flags: u32, bytes: &[u8]) {
    out.extend_from_slice(b"CONFIG ");
    out.extend_from_slice(key);
    out.push(b' ');
    number::push(out, u64::from(flags));
    out.push(b' ');
    number::push(out, bytes.len() as u64);
    out.extend_from_slice(CRLF);
    out.extend_from_slice(bytes);
    out.extend_from_slice(CRLF);
    out.extend_from_slice(END);
}

#[cfg(test)]
mod tests {
    use super::super::decode;
    use super::*;
    use crate::protocol::request::{OtherCommand, Request, Undecoded};
    use crate::store::testing::NOW;

    fn line(line: &[u8]) -> Result<ConfigRequest<'_>, LineRefusal> {
        match decode(line, NOW) {
            Err(Undecoded::Line(refusal)) => Err(refusal),
            Ok(Request::Other(request)) => match request.command {
                OtherCommand::Config(command) => Ok(command),
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn line_ends_and_spaces_of_all_clients_are_accepted() {
        let get = Ok(ConfigRequest::Get {
            key: b"cluster",
            with_key: true,
        });
        for text in [
            "config get cluster\r\n",
            "config get cluster \r\n",
            "config get cluster\n",
            "config  get  cluster  \n",
        ] {
            assert_eq!(line(text.as_bytes()), get, "{text:?}");
        }
        let delete = ConfigRequest::Delete { key: b"k" };
        assert_eq!(line(b"config delete k\r\n"), Ok(delete));
        let set = ConfigRequest::Set {
            key: b"cluster",
            flags: 7,
            size: 65536,
        };
        let text = b"config set cluster 7 65536\r\n";
        assert_eq!(line(text), Ok(set));
    }

    #[test]
    fn a_wrong_line_is_refused_and_its_block_skipped_or_the_connection_closed() {
        use AfterRefusal::{Close, NextLine};
        use ProtocolError::{BadDataChunk, LargeObject, Unknown};
        let long = format!("config set {} 0 3\r\n", "k".repeat(251));
        let block = AfterRefusal::SkipBlock;
        for (text, error, then) in [
            ("config\r\n", Unknown, NextLine),
            ("config get\r\n", Unknown, NextLine),
            ("config get a b\r\n", Unknown, NextLine),
            ("config list\r\n", Unknown, NextLine),
            ("config delete\r\n", Unknown, NextLine),
            ("config delete a 0\r\n", Unknown, NextLine),
            ("config set a\r\n", BadDataChunk, Close),
            ("config set a 0\r\n", BadDataChunk, Close),
            ("config set a 0 x\r\n", BadDataChunk, Close),
            ("config set a 0 -1\r\n", BadDataChunk, Close),
            ("config set a x 3\r\n", Unknown, block(3)),
            ("config set a 0 3 0\r\n", Unknown, block(3)),
            ("config set a 0 65537\r\n", LargeObject, block(65537)),
            (&long, Unknown, block(3)),
        ] {
            let refusal = line(text.as_bytes()).unwrap_err();
            assert_eq!(
                (refusal.error, refusal.then),
                (Some(error), then),
                "{text:?}"
            );
            assert!(!refusal.noreply);
        }
    }

    #[test]
    fn an_entry_is_written_as_elasticache_writes_it() {
        let mut out = Vec::new();
        entry(&mut out, b"cluster", 0, b"1\na|10.0.0.1|11211\n");
        let expected = b"CONFIG cluster 0 19\r\n1\na|10.0.0.1|11211\n\r\nEND\r\n";
        assert_eq!(out, expected);
    }
}
