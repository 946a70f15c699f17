//! Reply packets of the binary protocol.

use super::{MAGIC_REPLY, ReplyHeader, Status};

/// Appends a reply of extras, key and value. `unsent_size` more bytes of the value follow later.
///
/// Inlined so that the parts that a reply lacks cost nothing. This saves 4 % of the instructions of a get.
#[inline(always)]
fn packet(
    out: &mut Vec<u8>,
    header: ReplyHeader,
    status: Status,
    cas: u64,
    [extras, key, value]: [&[u8]; 3],
    unsent_size: u32,
) {
    // Keys, stat names and items are far below these limits.
    let extras_size = u8::try_from(extras.len()).unwrap_or(u8::MAX);
    let key_size = u16::try_from(key.len()).unwrap_or(u16::MAX);
    let body_size = extras.len() + key.len() + value.len() + unsent_size as usize;
    let body_size = u32::try_from(body_size).unwrap_or(u32::MAX);
    let mut bytes = [0; super::HEADER_SIZE];
    bytes[0] = MAGIC_REPLY;
    bytes[1] = header.opcode;
    bytes[2..4].copy_from_slice(&key_size.to_be_bytes());
    bytes[4] = extras_size;
    bytes[6..8].copy_from_slice(&(status as u16).to_be_bytes());
    bytes[8..12].copy_from_slice(&body_size.to_be_bytes());
    bytes[12..16].copy_from_slice(&header.opaque.to_be_bytes());
    bytes[16..24].copy_from_slice(&cas.to_be_bytes());
    for part in [&bytes, extras, key, value] {
        out.extend_from_slice(part);
    }
}

/// Appends a success reply without a body. `cas` is the item's new CAS value.
pub fn done(out: &mut Vec<u8>, header: ReplyHeader, cas: u64) {
    packet(out, header, Status::Done, cas, [b"", b"", b""], 0);
}

pub fn error(out: &mut Vec<u8>, header: ReplyHeader, status: Status) {
    packet(out, header, status, 0, [b"", b"", status.text()], 0);
}

pub fn text(out: &mut Vec<u8>, header: ReplyHeader, text: &[u8]) {
    packet(out, header, Status::Done, 0, [b"", b"", text], 0);
}

/// Appends the server's next message in a SASL exchange.
pub fn challenge(out: &mut Vec<u8>, header: ReplyHeader, challenge: &[u8]) {
    packet(out, header, Status::Continue, 0, [b"", b"", challenge], 0);
}

/// Reply to `incr` and `decr`.
pub fn number(out: &mut Vec<u8>, header: ReplyHeader, value: u64, cas: u64) {
    let value = value.to_be_bytes();
    packet(out, header, Status::Done, cas, [b"", b"", &value], 0);
}

/// Appends a hit without its value, which the caller appends. `key` is empty unless the request asked for it.
pub fn hit(
    out: &mut Vec<u8>,
    header: ReplyHeader,
    flags: u32,
    key: &[u8],
    value_size: u32,
    cas: u64,
) {
    let extras = flags.to_be_bytes();
    packet(
        out,
        header,
        Status::Done,
        cas,
        [&extras, key, b""],
        value_size,
    );
}

/// Appends a miss that carries the key instead of the error text.
pub fn miss_with_key(out: &mut Vec<u8>, header: ReplyHeader, key: &[u8]) {
    packet(out, header, Status::NotFound, 0, [b"", key, b""], 0);
}

/// Appends one stat. An empty name and value terminate the list.
pub fn stat(out: &mut Vec<u8>, header: ReplyHeader, name: &str, value: &[u8]) {
    let name = name.as_bytes();
    packet(out, header, Status::Done, 0, [b"", name, value], 0);
}
