//! Binary protocol, client side.

use super::{ClientReply, Malformed};
use crate::protocol::binary::{HEADER_SIZE, MAGIC_REPLY, MAGIC_REQUEST, Opcode, Status};

const DONE: u16 = Status::Done as u16;
const NOT_FOUND: u16 = Status::NotFound as u16;

#[derive(Clone, Copy, Debug)]
pub struct ClientRequest<'a> {
    pub opcode: Opcode,
    pub extras: &'a [u8],
    pub key: &'a [u8],
    pub value: Option<&'a [u8]>,
    /// The CAS value that the item must have, or 0 for any.
    pub cas: u64,
}

impl<'a> ClientRequest<'a> {
    pub fn new(opcode: Opcode, key: &'a [u8], extras: &'a [u8]) -> Self {
        Self {
            opcode,
            extras,
            key,
            value: None,
            cas: 0,
        }
    }

    pub fn push(&self, out: &mut Vec<u8>) {
        let value = self.value.unwrap_or_default();
        self.push_head(out, value.len());
        out.extend_from_slice(value);
    }

    /// Appends the request without its value. Sizes that do not fit their field are clamped, and the server refuses the
    /// request.
    pub(super) fn push_head(&self, out: &mut Vec<u8>, value_size: usize) {
        let extras = self.extras.len();
        let key = self.key.len();
        let body_size = u32::try_from(extras + key + value_size).unwrap_or(u32::MAX);
        let mut header = [0; HEADER_SIZE];
        header[0] = MAGIC_REQUEST;
        header[1] = self.opcode as u8;
        header[2..4].copy_from_slice(&u16::try_from(key).unwrap_or(u16::MAX).to_be_bytes());
        // No command has more than 20 bytes of extras.
        header[4] = u8::try_from(extras).unwrap_or(u8::MAX);
        header[8..12].copy_from_slice(&body_size.to_be_bytes());
        header[16..24].copy_from_slice(&self.cas.to_be_bytes());
        out.extend_from_slice(&header);
        out.extend_from_slice(self.extras);
        out.extend_from_slice(self.key);
    }
}

/// A reply.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Packet<'a> {
    pub opcode: u8,
    pub status: u16,
    pub cas: u64,
    pub extras: &'a [u8],
    pub key: &'a [u8],
    /// The value, or an error text.
    pub value: &'a [u8],
}

/// Parses the packet at the start of `bytes`, and returns its size. `None` if it is incomplete.
pub fn packet(bytes: &[u8]) -> Result<Option<(Packet<'_>, usize)>, Malformed> {
    if bytes.first().is_some_and(|&magic| magic != MAGIC_REPLY) {
        return Err(Malformed);
    }
    let Some(header) = bytes.first_chunk::<HEADER_SIZE>() else {
        return Ok(None);
    };
    let key_size = usize::from(u16::from_be_bytes([header[2], header[3]]));
    let extras_size = usize::from(header[4]);
    let body_size = u32::from_be_bytes([header[8], header[9], header[10], header[11]]) as usize;
    if extras_size + key_size > body_size {
        return Err(Malformed);
    }
    let size = HEADER_SIZE + body_size;
    let Some(whole) = bytes.get(..size) else {
        return Ok(None);
    };
    let (extras, rest) = whole[HEADER_SIZE..].split_at(extras_size);
    let (key, value) = rest.split_at(key_size);
    let packet = Packet {
        opcode: header[1],
        status: u16::from_be_bytes([header[6], header[7]]),
        cas: header.last_chunk().copied().map_or(0, u64::from_be_bytes),
        extras,
        key,
        value,
    };
    Ok(Some((packet, size)))
}

pub(super) fn answer(bytes: &[u8]) -> Result<Option<(ClientReply<'_>, usize)>, Malformed> {
    let Some((packet, size)) = packet(bytes)? else {
        return Ok(None);
    };
    let key = packet.key;
    let value = packet.value;
    // Compare raw opcode bytes instead of decoding them, because the load generator runs this for every reply.
    let is = |opcode: Opcode| packet.opcode == opcode as u8;
    let is_get = is(Opcode::Get) || is(Opcode::GetKQ);
    let answer = match packet.status {
        DONE if is_get => ClientReply::Value { key, value },
        NOT_FOUND if is_get => ClientReply::Miss,
        DONE if is(Opcode::Noop) => ClientReply::End,
        DONE if is(Opcode::Set) => ClientReply::Stored,
        _ => ClientReply::Other(value),
    };
    Ok(Some((answer, size)))
}
