//! Encodes replies for each protocol.
//!
//! [`ReplyStyle`] encodes the results of store operations: it has one function per operation, with a match arm per
//! protocol. [`ReplyFormat`] encodes all other replies.

use super::binary::{self, Status};
use super::error::ProtocolError;
use super::meta::{self, ReplyField};
use super::request::{RefusalError, ReplyFormat, ReplyProtocol, ReplyStyle};
use super::text::reply as line;
use super::tokens::CRLF;
use crate::store::{
    ArithmeticError, Counted, DeleteStatus, HashedKey, Hit, ItemInfo, PutMode, PutReply, PutStatus,
};
use crate::time::Now;

/// Why a delete, `incr` or `decr` was not applied.
enum Unmet {
    NotFound,
    Exists,
}

impl ReplyStyle<'_> {
    /// Writes the part of a hit that precedes the value. Returns whether the caller must append the value.
    #[inline(always)]
    pub fn hit(&self, out: &mut Vec<u8>, key: &HashedKey<'_>, hit: &Hit<'_>, now: Now) -> bool {
        let size = hit.value_size();
        match self.protocol {
            ReplyProtocol::Text if self.with_value => {
                let cas = self.with_cas.then(|| hit.cas());
                line::value(out, key.bytes, hit.client_flags(), size, cas);
            }
            ReplyProtocol::Text => {
                self.line(out, line::TOUCHED);
            }
            ReplyProtocol::Meta(flags) => {
                let with_value = self.with_value && !self.is_same(hit.cas_before(), flags);
                // Pass a clone, because taking the address of `hit` would force the compiler to keep it on the stack.
                // This way `hit` can stay in registers in the text and binary arms.
                meta::push_hit(out, flags, key.bytes, with_value, &hit.clone(), now);
                return with_value;
            }
            ReplyProtocol::Binary(header) => {
                let shown_key = if self.with_key { key.bytes } else { b"" };
                let size = if self.with_value { size } else { 0 };
                binary::reply::hit(out, header, hit.client_flags(), shown_key, size, hit.cas());
            }
        }
        self.with_value
    }

    /// Returns whether the client already has this value, according to the `C` flag of its `mg`.
    #[inline]
    pub fn is_same(&self, cas: u64, flags: &[u8]) -> bool {
        self.unless_cas && meta::compared_cas(flags) == Some(cas)
    }

    /// Appends [`Self::value_end`]. This repeats that function's `match`, so that each arm copies a constant number of
    /// bytes and needs no call to `memcpy`.
    #[inline(always)]
    pub fn end_value(&self, out: &mut Vec<u8>) {
        match self.protocol {
            ReplyProtocol::Text if !self.listed => out.extend_from_slice(b"\r\nEND\r\n"),
            ReplyProtocol::Text | ReplyProtocol::Meta(_) => out.extend_from_slice(CRLF),
            ReplyProtocol::Binary(_) => {}
        }
    }

    /// The bytes after a value in a reply.
    #[inline]
    pub const fn value_end(&self) -> &'static [u8] {
        match self.protocol {
            ReplyProtocol::Text if !self.listed => b"\r\nEND\r\n",
            ReplyProtocol::Text | ReplyProtocol::Meta(_) => CRLF,
            ReplyProtocol::Binary(_) => b"",
        }
    }

    /// Writes the reply to a read or touch that found nothing.
    pub fn miss(&self, out: &mut Vec<u8>, key: &HashedKey<'_>) {
        match self.protocol {
            ReplyProtocol::Text if !self.with_value => self.line(out, line::NOT_FOUND),
            ReplyProtocol::Text if self.listed => {}
            ReplyProtocol::Text => out.extend_from_slice(line::END),
            _ if self.quiet => {}
            ReplyProtocol::Meta(_) => self.code(out, b"EN", key, |_, _| None),
            ReplyProtocol::Binary(header) if self.with_key => {
                binary::reply::miss_with_key(out, header, key.bytes);
            }
            ReplyProtocol::Binary(header) => binary::reply::error(out, header, Status::NotFound),
        }
    }

    #[inline]
    pub fn stored(&self, out: &mut Vec<u8>, key: &HashedKey<'_>, mode: PutMode, stored: &PutReply) {
        match (stored.status, self.protocol) {
            (PutStatus::Stored, _) if self.quiet => {}
            (PutStatus::Stored, ReplyProtocol::Text) => out.extend_from_slice(line::STORED),
            _ => self.put_result(out, key, mode, stored),
        }
    }

    fn put_result(&self, out: &mut Vec<u8>, key: &HashedKey<'_>, mode: PutMode, stored: &PutReply) {
        match self.protocol {
            ReplyProtocol::Text => self.line(
                out,
                match stored.status {
                    PutStatus::Stored => line::STORED,
                    PutStatus::NotStored => line::NOT_STORED,
                    PutStatus::Exists => line::EXISTS,
                    PutStatus::NotFound => line::NOT_FOUND,
                    PutStatus::TooLarge => ProtocolError::LargeObject.reply(),
                    PutStatus::NoMemory => ProtocolError::OutOfMemoryStore.reply(),
                },
            ),
            ReplyProtocol::Meta(_) => {
                let code: &[u8] = match stored.status {
                    PutStatus::Stored => b"HD",
                    PutStatus::NotStored => b"NS",
                    PutStatus::Exists => b"EX",
                    // Append and prepend on a missing item reply NS, with or without a CAS value.
                    PutStatus::NotFound if mode.appends() => b"NS",
                    PutStatus::NotFound => b"NF",
                    PutStatus::TooLarge => {
                        return self.line(out, ProtocolError::LargeObject.reply());
                    }
                    PutStatus::NoMemory => {
                        return self.line(out, ProtocolError::OutOfMemoryStore.reply());
                    }
                };
                self.code(out, code, key, |flag, _| match flag {
                    b'c' => Some(ReplyField::Number(stored.cas)),
                    b's' => Some(ReplyField::Number(stored.value_size.into())),
                    _ => None,
                });
            }
            ReplyProtocol::Binary(header) => {
                let status = match stored.status {
                    PutStatus::Stored => return binary::reply::done(out, header, stored.cas),
                    PutStatus::NotStored => match mode {
                        PutMode::Add => Status::Exists,
                        PutMode::Replace => Status::NotFound,
                        PutMode::Append | PutMode::Prepend | PutMode::Set => Status::NotStored,
                    },
                    PutStatus::Exists => Status::Exists,
                    PutStatus::NotFound if mode.appends() => Status::NotStored,
                    PutStatus::NotFound => Status::NotFound,
                    PutStatus::TooLarge => Status::TooLarge,
                    PutStatus::NoMemory => Status::NoMemory,
                };
                binary::reply::error(out, header, status);
            }
        }
    }

    pub fn deleted(&self, out: &mut Vec<u8>, key: &HashedKey<'_>, status: DeleteStatus) {
        let reason = match status {
            DeleteStatus::Deleted { .. } | DeleteStatus::Kept { .. } => {
                return match self.protocol {
                    _ if self.quiet => {}
                    ReplyProtocol::Text => out.extend_from_slice(line::DELETED),
                    ReplyProtocol::Meta(_) => self.code(out, b"HD", key, |_, _| None),
                    ReplyProtocol::Binary(header) => binary::reply::done(out, header, 0),
                };
            }
            DeleteStatus::NotFound => Unmet::NotFound,
            DeleteStatus::Exists => Unmet::Exists,
            DeleteStatus::NoMemory => {
                return self.error(out, ProtocolError::OutOfMemory, Status::NoMemory);
            }
        };
        self.unmet(out, key, reason);
    }

    /// Writes the reply to `incr`, `decr` or `ma`. `ttl_before_s` is the item's TTL before the request, if it is known.
    pub fn counted(
        &self,
        out: &mut Vec<u8>,
        key: &HashedKey<'_>,
        result: Result<Counted, ArithmeticError>,
        ttl_before_s: Option<Option<u32>>,
        now: Now,
    ) {
        let reason = match result {
            Ok(counted) => return self.number(out, key, &counted, ttl_before_s, now),
            Err(ArithmeticError::Exists) => Unmet::Exists,
            Err(ArithmeticError::NotFound) => Unmet::NotFound,
            Err(ArithmeticError::NotANumber) => {
                return self.error(out, ProtocolError::NonNumeric, Status::NotANumber);
            }
            Err(ArithmeticError::NoMemory) => {
                return self.error(out, ProtocolError::OutOfMemory, Status::NoMemory);
            }
        };
        self.unmet(out, key, reason);
    }

    fn unmet(&self, out: &mut Vec<u8>, key: &HashedKey<'_>, reason: Unmet) {
        let (text, code, packet): (_, &[u8], _) = match reason {
            Unmet::NotFound => (line::NOT_FOUND, b"NF", Status::NotFound),
            Unmet::Exists => (line::EXISTS, b"EX", Status::Exists),
        };
        match self.protocol {
            ReplyProtocol::Text => self.line(out, text),
            ReplyProtocol::Meta(_) => self.code(out, code, key, |_, _| None),
            ReplyProtocol::Binary(header) => binary::reply::error(out, header, packet),
        }
    }

    fn number(
        &self,
        out: &mut Vec<u8>,
        key: &HashedKey<'_>,
        counted: &Counted,
        ttl_before_s: Option<Option<u32>>,
        now: Now,
    ) {
        if self.quiet {
            return;
        }
        match self.protocol {
            ReplyProtocol::Text => line::number(out, counted.value),
            ReplyProtocol::Meta(flags) => {
                let digits = counted.value.to_string();
                let size = u32::try_from(digits.len()).ok();
                meta::push_head(out, if self.with_value { size } else { None });
                let ttl_s = counted.expiry.ttl_s(now);
                meta::push_flags(
                    out,
                    flags,
                    key.bytes,
                    key.binary,
                    |flag, is_touched| match flag {
                        b'c' => Some(ReplyField::Number(counted.cas)),
                        b't' if is_touched => Some(ReplyField::Ttl(ttl_s)),
                        b't' => Some(ReplyField::Ttl(ttl_before_s.unwrap_or(ttl_s))),
                        _ => None,
                    },
                );
                out.extend_from_slice(CRLF);
                if self.with_value {
                    out.extend_from_slice(digits.as_bytes());
                    out.extend_from_slice(CRLF);
                }
            }
            ReplyProtocol::Binary(header) => {
                binary::reply::number(out, header, counted.value, counted.cas);
            }
        }
    }

    /// Reply to an `me`.
    pub fn described(
        &self,
        out: &mut Vec<u8>,
        key: &HashedKey<'_>,
        item: Option<&ItemInfo<'_>>,
        now: Now,
    ) {
        match item {
            Some(item) => meta::push_debug(out, item, now),
            // A miss of `me` echoes no flags.
            None => Self::new(ReplyProtocol::Meta(b"")).miss(out, key),
        }
    }

    /// Writes an error, which only `noreply` of the text protocol suppresses.
    pub fn error(&self, out: &mut Vec<u8>, error: ProtocolError, status: Status) {
        match self.protocol {
            ReplyProtocol::Text | ReplyProtocol::Meta(_) => self.line(out, error.reply()),
            ReplyProtocol::Binary(header) => binary::reply::error(out, header, status),
        }
    }

    /// The bytes after a value in a request.
    pub const fn block_end(&self) -> &'static [u8] {
        match self.protocol {
            ReplyProtocol::Text | ReplyProtocol::Meta(_) => CRLF,
            ReplyProtocol::Binary(_) => b"",
        }
    }

    /// The value in a data block. `None` if the block does not end with [`Self::block_end`].
    #[inline(always)]
    pub(crate) fn strip_block_end<'b>(&self, block: &'b [u8]) -> Option<&'b [u8]> {
        match self.protocol {
            ReplyProtocol::Text | ReplyProtocol::Meta(_) => block.strip_suffix(CRLF),
            ReplyProtocol::Binary(_) => Some(block),
        }
    }

    fn line(&self, out: &mut Vec<u8>, line: &[u8]) {
        if !self.quiet || !matches!(self.protocol, ReplyProtocol::Text) {
            out.extend_from_slice(line);
        }
    }

    /// A meta reply without a value.
    fn code(
        &self,
        out: &mut Vec<u8>,
        code: &[u8],
        key: &HashedKey<'_>,
        fields: impl Fn(u8, bool) -> Option<ReplyField>,
    ) {
        let ReplyProtocol::Meta(flags) = self.protocol else {
            return;
        };
        out.extend_from_slice(code);
        meta::push_flags(out, flags, key.bytes, key.binary, fields);
        out.extend_from_slice(CRLF);
    }
}

impl RefusalError {
    pub fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::Line(error) => out.extend_from_slice(error.reply()),
            Self::Packet(header, status) => binary::reply::error(out, header, status),
        }
    }
}

impl ReplyFormat {
    /// Appends a success reply: `line` in the text protocol, or a packet without a body in the binary protocol.
    pub fn done(self, out: &mut Vec<u8>, line: &[u8]) {
        match self {
            Self::Text => out.extend_from_slice(line),
            Self::Binary(header) => binary::reply::done(out, header, 0),
        }
    }

    /// Appends an error reply: the line of `error` in the text protocol, or a packet with `status` in the binary
    /// protocol.
    pub fn error(self, out: &mut Vec<u8>, error: ProtocolError, status: Status) {
        match self {
            Self::Text => out.extend_from_slice(error.reply()),
            Self::Binary(header) => binary::reply::error(out, header, status),
        }
    }

    pub fn stat(self, out: &mut Vec<u8>, name: &str, value: &[u8]) {
        match self {
            Self::Text => line::stat(out, name, value),
            Self::Binary(header) => binary::reply::stat(out, header, name, value),
        }
    }

    pub const fn block_end(self) -> &'static [u8] {
        match self {
            Self::Text => CRLF,
            Self::Binary(_) => b"",
        }
    }
}
