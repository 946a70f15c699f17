//! Binary protocol: decodes request headers and encodes reply packets.
//!
//! ```text
//! magic opcode key_size:2 extras_size data_type reserved:2 body_size:4 opaque:4 cas:8
//! extras key value
//! ```
//!
//! All numbers are big endian; the body consists of extras, key and value. [`decode`] validates a request from its
//! 24-byte header alone, so a malformed request is rejected before its body arrives.
//!
//! `opcode.rs` lists the commands and their valid sizes, `packet.rs` turns a validated packet into a
//! protocol-independent `Request`, and `reply.rs` encodes the replies. Start reading at `decode`.

pub mod opcode;
pub mod packet;
pub mod reply;

pub use opcode::{BinaryVerb, Opcode};

use crate::limits::KEY_SIZE_MAX;

pub const MAGIC_REQUEST: u8 = 0x80;

pub const MAGIC_REPLY: u8 = 0x81;

pub const HEADER_SIZE: usize = 24;

/// Longest name of a SASL mechanism, in bytes. memcached's limit; RFC 4422 allows 20.
pub const MECHANISM_SIZE_MAX: usize = 32;

/// Body of the reply to a successful authentication.
pub const AUTHENTICATED: &[u8] = b"Authenticated";

/// Largest body that a request may announce. The item size limit is checked later.
const BODY_SIZE_MAX: u32 = 1 << 30;

/// `incr` and `decr` with this expiry do not create an item.
const EXPTIME_NO_ITEM: u32 = u32::MAX;

macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $text:literal;)*) => {
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        #[repr(u16)]
        pub enum Status {
            $($(#[$doc])* $name = $code,)*
        }

        impl Status {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Body of an error reply.
            pub const fn text(self) -> &'static [u8] {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }
    };
}

// The texts are those of memcached: clients display them, and some compare them.
statuses! {
    Done = 0x00, b"";
    NotFound = 0x01, b"Not found";
    /// The item exists, or its CAS value does not match.
    Exists = 0x02, b"Data exists for key.";
    TooLarge = 0x03, b"Too large.";
    Invalid = 0x04, b"Invalid arguments";
    NotStored = 0x05, b"Not stored.";
    NotANumber = 0x06, b"Non-numeric server-side value for incr or decr";
    /// Not authenticated, or not permitted.
    Refused = 0x20, b"Auth failure.";
    /// The SASL exchange needs another message from the client.
    Continue = 0x21, b"";
    Unknown = 0x81, b"Unknown command";
    NoMemory = 0x82, b"Out of memory";
    /// Try again later.
    Busy = 0x86, b"Temporary failure";
}

/// The request header fields that a reply echoes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReplyHeader {
    pub opcode: u8,
    pub opaque: u32,
}

impl ReplyHeader {
    /// Parses the reply header at the start of `bytes`. Returns `None` if there is no complete reply header.
    pub fn of_reply(bytes: &[u8]) -> Option<Self> {
        let [magic, opcode, rest @ ..] = bytes.first_chunk::<HEADER_SIZE>()?;
        let opaque = *rest[10..].first_chunk()?;
        (*magic == MAGIC_REPLY).then_some(Self {
            opcode: *opcode,
            opaque: u32::from_be_bytes(opaque),
        })
    }
}

/// A valid request header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RequestHeader {
    /// `None` for an unknown command, whose body is skipped.
    pub opcode: Option<Opcode>,
    pub reply_header: ReplyHeader,
    /// The CAS value to compare. Zero matches any item.
    pub cas: u64,
    extras_size: u8,
    key_size: u16,
    body_size: u32,
}

/// Reason to close the connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PacketRefusal {
    /// The sizes are invalid, so the start of the next request is unknown. Send this status before closing.
    Close(ReplyHeader, Status),
    /// Not the binary protocol. Close without a reply.
    HangUp,
}

/// Decodes the header at the start of the input. `None` if it is incomplete.
pub fn decode(input: &[u8]) -> Result<Option<RequestHeader>, PacketRefusal> {
    if input.first().is_some_and(|&magic| magic != MAGIC_REQUEST) {
        return Err(PacketRefusal::HangUp);
    }
    let Some(bytes) = input.first_chunk::<HEADER_SIZE>() else {
        return Ok(None);
    };
    let [_, code, key_a, key_b, extras_size, _, _, _, rest @ ..] = *bytes;
    let [b0, b1, b2, b3, o0, o1, o2, o3, cas @ ..] = rest;
    let mut header = RequestHeader {
        opcode: Opcode::from_code(code),
        reply_header: ReplyHeader {
            opcode: code,
            opaque: u32::from_be_bytes([o0, o1, o2, o3]),
        },
        cas: u64::from_be_bytes(cas),
        extras_size,
        key_size: u16::from_be_bytes([key_a, key_b]),
        body_size: u32::from_be_bytes([b0, b1, b2, b3]),
    };
    match header.check() {
        Ok(()) => Ok(Some(header)),
        Err(status) => Err(PacketRefusal::Close(header.reply_header, status)),
    }
}

impl RequestHeader {
    fn check(&mut self) -> Result<(), Status> {
        let extras = u32::from(self.extras_size);
        let key = u32::from(self.key_size);
        // `extras + key` cannot overflow, because the two come from a `u8` and a `u16`.
        let Some(value) = self.body_size.checked_sub(extras + key) else {
            return Err(Status::Unknown);
        };
        if self.body_size > BODY_SIZE_MAX || usize::from(self.key_size) > KEY_SIZE_MAX {
            return Err(Status::Invalid);
        }
        let Some(opcode) = self.opcode else {
            return Ok(());
        };
        let shape = opcode.verb().shape();
        let fits = shape.extras.contains(&self.extras_size)
            && shape.key.contains(&usize::from(self.key_size))
            && (value == 0 || shape.value);
        if !fits && opcode.verb().is_config() {
            // Treat a malformed `config` request as an unknown command, so that the connection stays open. memcached
            // does not have these opcodes, and clients send them as probes to identify the server.
            self.opcode = None;
            return Ok(());
        }
        if fits { Ok(()) } else { Err(Status::Invalid) }
    }

    /// Size of the whole request, in bytes.
    pub const fn size(&self) -> usize {
        HEADER_SIZE + self.body_size as usize
    }

    /// Size of header, extras and key, in bytes.
    pub const fn head_size(&self) -> usize {
        HEADER_SIZE + self.extras_size as usize + self.key_size as usize
    }

    pub const fn value_size(&self) -> u32 {
        self.body_size - self.extras_size as u32 - self.key_size as u32
    }

    pub const fn body_size(&self) -> u32 {
        self.body_size
    }

    pub const fn compare(&self) -> Option<u64> {
        match self.cas {
            0 => None,
            cas => Some(cas),
        }
    }

    /// Returns extras and key. Both are empty if they have not arrived completely.
    pub fn head<'i>(&self, input: &'i [u8]) -> RequestHead<'i> {
        let body = input.get(HEADER_SIZE..self.head_size()).unwrap_or_default();
        let (extras, key) = body
            .split_at_checked(usize::from(self.extras_size))
            .unwrap_or_default();
        RequestHead { extras, key }
    }
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RequestHead<'i> {
    extras: &'i [u8],
    pub key: &'i [u8],
}

impl RequestHead<'_> {
    /// Reads the big-endian number at this offset of the extras, or zero if the extras are too short.
    fn word(&self, at: usize) -> u32 {
        let bytes = self.extras.get(at..).and_then(|rest| rest.first_chunk());
        bytes.map_or(0, |bytes| u32::from_be_bytes(*bytes))
    }

    fn long(&self, at: usize) -> u64 {
        u64::from(self.word(at)) << 32 | u64::from(self.word(at + 4))
    }

    pub fn flags(&self) -> u32 {
        self.word(0)
    }

    /// The expiry of a storage command. It is unsigned, unlike in the text protocol, so -1 is a date in 2106.
    pub fn store_exptime(&self) -> i64 {
        i64::from(self.word(4))
    }

    /// The expiry of touch, get-and-touch and flush. Zero if there are no extras.
    pub fn exptime(&self) -> i64 {
        i64::from(self.word(0))
    }

    pub fn delta(&self) -> u64 {
        self.long(0)
    }

    /// Expiry and value of the item that `incr` and `decr` create on a miss, if any.
    pub fn initial(&self) -> Option<(i64, u64)> {
        match self.word(16) {
            EXPTIME_NO_ITEM => None,
            exptime => Some((i64::from(exptime), self.long(8))),
        }
    }
}

#[cfg(test)]
mod tests;
