//! The commands that carry messages: `replicate` between two nodes, see `src/cluster/replication`, and `move` from a
//! rebalance to a node, see `src/cluster/rebalance`. Clients do not use them.
//!
//! ```text
//! replicate\r\n                         REPLICATE 0\r\n\r\n
//! replicate <bytes>\r\n<data>\r\n       REPLICATE <bytes>\r\n<data>\r\n
//! move\r\n                              MOVE <bytes>\r\n<version>\r\n
//! move <bytes>\r\n<data>\r\n            MOVE <bytes>\r\n<data>\r\n
//! ```
//!
//! The sender first sends the bare command, to probe whether its peer knows the command. Sending a data block right
//! away would be unsafe, because a server that does not know the command would execute the block's contents as
//! commands.

use super::{CRLF, Tokens, data_size};
use crate::limits::REPLICATE_MESSAGE_SIZE_MAX;
use crate::protocol::error::ProtocolError;
use crate::protocol::number;
use crate::protocol::request::{AfterRefusal, LineRefusal};

/// Decodes the line after the command name. Returns the size of its data block, with the line end.
pub(super) fn decode(mut tokens: Tokens<'_>) -> Result<u32, LineRefusal> {
    match (tokens.next().map(data_size), tokens.next()) {
        (None, _) => Ok(0),
        (Some(Some(size)), None) if size as usize <= REPLICATE_MESSAGE_SIZE_MAX => Ok(size + 2),
        (Some(Some(size)), None) => Err(LineRefusal {
            then: AfterRefusal::SkipBlock(size),
            ..LineRefusal::plain(ProtocolError::LargeObject)
        }),
        _ => Err(LineRefusal::plain(ProtocolError::Unknown)),
    }
}

/// Appends a `replicate` request. An empty message is sent as the bare command.
pub(crate) fn replicate_request(out: &mut Vec<u8>, message: &[u8]) {
    match message {
        [] => out.extend_from_slice(b"replicate\r\n"),
        _ => push_block(out, b"replicate ", message),
    }
}

pub(crate) fn replicate_reply(out: &mut Vec<u8>, message: &[u8]) {
    push_block(out, b"REPLICATE ", message);
}

/// Parses a `REPLICATE` line and returns the size of the message that follows. Returns `None` for any other reply.
pub(crate) fn replicate_reply_size(line: &[u8]) -> Option<usize> {
    message_size(line.strip_prefix(b"REPLICATE ")?.strip_suffix(CRLF)?)
}

#[cfg(any(feature = "client", test))]
pub(crate) fn move_request(out: &mut Vec<u8>, message: &[u8]) {
    push_block(out, b"move ", message);
}

pub(crate) fn move_reply(out: &mut Vec<u8>, message: &[u8]) {
    push_block(out, b"MOVE ", message);
}

/// The same for a `MOVE` line without its line end.
#[cfg(any(feature = "client", test))]
pub(crate) fn move_reply_size(line: &[u8]) -> Option<usize> {
    message_size(line.strip_prefix(b"MOVE ")?)
}

fn message_size(digits: &[u8]) -> Option<usize> {
    Some(data_size(digits)? as usize).filter(|size| *size <= REPLICATE_MESSAGE_SIZE_MAX)
}

/// Appends a text protocol authentication request. `pair` is `NAME PASSWORD`.
pub fn login(out: &mut Vec<u8>, pair: &[u8]) {
    push_block(out, b"set _ 0 0 ", pair);
}

fn push_block(out: &mut Vec<u8>, head: &[u8], block: &[u8]) {
    out.extend_from_slice(head);
    number::push(out, block.len() as u64);
    for part in [CRLF, block, CRLF] {
        out.extend_from_slice(part);
    }
}
