//! Decodes packets to [`Request`]s.

use super::{
    BinaryVerb, HEADER_SIZE, MAGIC_REQUEST, PacketRefusal, ReplyHeader, RequestHeader, Status,
    decode,
};
use crate::limits::CONFIG_SIZE_MAX;
use crate::protocol::admin::{self, AdminCommand, Stats};
use crate::protocol::key;
use crate::protocol::request::{
    CommandName, ConfigRequest, KeyRequest, Operation, OtherCommand, OtherRequest, Refusal,
    RefusalError, ReplyFormat, ReplyProtocol, ReplyStyle, Request, Undecoded,
};
use crate::protocol::tokens::Tokens;
use crate::store::{Arithmetic, Delete, Fetch, GraceRole, Put, PutMode};
use crate::time::{Expiry, Now};

/// Fast path for a complete get request, with the same result as [`first`]. Returns `None` for any other input.
#[inline(always)]
pub fn short_get(input: &[u8]) -> Option<KeyRequest<'_>> {
    let (header, body) = input.split_first_chunk::<HEADER_SIZE>()?;
    let [MAGIC_REQUEST, code, key_a, key_b, 0, _, _, _, rest @ ..] = *header else {
        return None;
    };
    let (quiet, with_key) = match code {
        0x00 => (false, false),
        0x09 => (true, false),
        0x0c => (false, true),
        0x0d => (true, true),
        _ => return None,
    };
    let [b0, b1, b2, b3, o0, o1, o2, o3, ..] = rest;
    let key_size = u16::from_be_bytes([key_a, key_b]);
    if u32::from_be_bytes([b0, b1, b2, b3]) != u32::from(key_size)
        || !key::is_size(usize::from(key_size))
    {
        return None;
    }
    let header = ReplyHeader {
        opcode: code,
        opaque: u32::from_be_bytes([o0, o1, o2, o3]),
    };
    Some(KeyRequest {
        name: CommandName::Get,
        key: body.get(..usize::from(key_size))?,
        base64: false,
        operation: fetch(None),
        reply: ReplyStyle {
            quiet,
            with_key,
            with_value: true,
            ..ReplyStyle::new(ReplyProtocol::Binary(header))
        },
        // Header and key.
        head_size: 24 + u32::from(key_size),
        block_size: 0,
    })
}

/// Decodes the request at the start of the input. If `with_cas` is false, CAS is disabled, and the CAS value of a
/// storage request is ignored.
#[inline]
pub fn first(input: &[u8], now: Now, with_cas: bool) -> Result<Request<'_>, Undecoded> {
    let header = match decode(input) {
        Ok(Some(header)) => header,
        Ok(None) => return Err(Undecoded::Partial(HEADER_SIZE)),
        Err(refusal) => return Err(Undecoded::Packet(refusal.into())),
    };
    let Some(opcode) = header.opcode else {
        return Err(Undecoded::Packet(unknown(&header)));
    };
    let head_size = header.head_size();
    if input.len() < head_size {
        return Err(Undecoded::Partial(head_size));
    }
    let head = header.head(input);
    let expiry = || Expiry::from_touch(head.exptime(), now);
    let put = |mode| put(&header, input, mode, now, with_cas);
    let verb = opcode.verb();
    let (name, operation) = match verb {
        BinaryVerb::Get | BinaryVerb::GetKey => (CommandName::Get, fetch(None)),
        BinaryVerb::GetTouch | BinaryVerb::GetKeyTouch => (CommandName::Gat, fetch(Some(expiry()))),
        BinaryVerb::Touch => (CommandName::Touch, Operation::Touch(expiry())),
        BinaryVerb::Add => (CommandName::Add, put(PutMode::Add)),
        BinaryVerb::Append => (CommandName::Append, put(PutMode::Append)),
        BinaryVerb::Prepend => (CommandName::Prepend, put(PutMode::Prepend)),
        BinaryVerb::Replace => (CommandName::Replace, put(PutMode::Replace)),
        BinaryVerb::Set => (CommandName::Set, put(PutMode::Set)),
        BinaryVerb::Delete => {
            let delete = Delete {
                compare: header.compare(),
                ..Delete::default()
            };
            (CommandName::Delete, Operation::Delete(delete))
        }
        BinaryVerb::Decrement | BinaryVerb::Increment => {
            let is_decrement = verb == BinaryVerb::Decrement;
            let name = match is_decrement {
                true => CommandName::Decr,
                false => CommandName::Incr,
            };
            let initial = head.initial();
            let arithmetic = Arithmetic {
                compare: header.compare(),
                vivify: initial.map(|(exptime, value)| (Expiry::from_wire(exptime, now), value)),
                ..Arithmetic::new(head.delta(), is_decrement)
            };
            (name, Operation::Arithmetic(arithmetic))
        }
        BinaryVerb::Flush => {
            let command = OtherCommand::Flush {
                prefix: None,
                is_base64: false,
                exptime: head.exptime(),
            };
            return other(&header, CommandName::FlushAll, command);
        }
        BinaryVerb::Noop => return other(&header, CommandName::Noop, OtherCommand::Noop),
        BinaryVerb::Quit => return other(&header, CommandName::Quit, OtherCommand::Quit),
        BinaryVerb::Version => return other(&header, CommandName::Version, OtherCommand::Version),
        BinaryVerb::Stat => {
            let group = admin::stats(Tokens::new(head.key)).unwrap_or(Stats::Unknown(head.key));
            let command = OtherCommand::Admin(AdminCommand::Stats(group));
            return other(&header, CommandName::Stats, command);
        }
        BinaryVerb::SaslAuth | BinaryVerb::SaslStep => {
            let message_size = header.value_size();
            let command = OtherCommand::SaslAuth { message_size };
            return other(&header, CommandName::Sasl, command);
        }
        BinaryVerb::SaslList => return other(&header, CommandName::Sasl, OtherCommand::SaslList),
        BinaryVerb::ConfigDelete
        | BinaryVerb::ConfigGet
        | BinaryVerb::ConfigGetKey
        | BinaryVerb::ConfigSet => return config(&header, verb, input),
    };
    Ok(Request::Key(KeyRequest {
        name,
        key: head.key,
        base64: false,
        operation,
        reply: ReplyStyle {
            quiet: opcode.is_quiet(),
            with_value: verb != BinaryVerb::Touch,
            with_key: matches!(verb, BinaryVerb::GetKey | BinaryVerb::GetKeyTouch),
            ..ReplyStyle::new(ReplyProtocol::Binary(header.reply_header))
        },
        // The conversion cannot fail: header, extras and key take at most 24 + 255 + 250 bytes.
        head_size: u32::try_from(head_size).unwrap_or(u32::MAX),
        block_size: header.value_size(),
    }))
}

#[inline(always)]
fn fetch(touch: Option<Expiry>) -> Operation {
    Operation::Fetch(Fetch {
        touch,
        in_grace: GraceRole::Getter,
        ..Fetch::default()
    })
}

fn put(header: &RequestHeader, input: &[u8], mode: PutMode, now: Now, with_cas: bool) -> Operation {
    let head = header.head(input);
    let compare = if with_cas { header.compare() } else { None };
    let (client_flags, exptime) = match mode.appends() {
        true => (0, 0),
        false => (head.flags(), head.store_exptime()),
    };
    Operation::Put(Put {
        // With a CAS value, add and replace behave like set.
        mode: match compare {
            Some(_) if !mode.appends() => PutMode::Set,
            _ => mode,
        },
        client_flags,
        expiry: Expiry::from_wire(exptime, now),
        compare,
        drop_on_failure: mode == PutMode::Set,
        ..Put::SET
    })
}

/// Rejects an unknown command and skips its body.
pub fn unknown(header: &RequestHeader) -> Refusal {
    refusal(header, Status::Unknown, HEADER_SIZE, header.body_size())
}

fn refusal(header: &RequestHeader, status: Status, head_size: usize, skip: u32) -> Refusal {
    Refusal {
        error: Some(RefusalError::Packet(header.reply_header, status)),
        head_size,
        skip: u64::from(skip),
        closes: false,
    }
}

impl From<PacketRefusal> for Refusal {
    fn from(refusal: PacketRefusal) -> Self {
        let error = match refusal {
            PacketRefusal::HangUp => None,
            PacketRefusal::Close(header, status) => Some(RefusalError::Packet(header, status)),
        };
        Self {
            error,
            head_size: 0,
            skip: 0,
            closes: true,
        }
    }
}

fn other<'i>(
    header: &RequestHeader,
    name: CommandName,
    command: OtherCommand<'i>,
) -> Result<Request<'i>, Undecoded> {
    Ok(Request::Other(OtherRequest {
        name,
        command,
        format: ReplyFormat::Binary(header.reply_header),
        quiet: header.opcode.is_some_and(super::Opcode::is_quiet),
        head_size: header.head_size(),
    }))
}

fn config<'i>(
    header: &RequestHeader,
    verb: BinaryVerb,
    input: &'i [u8],
) -> Result<Request<'i>, Undecoded> {
    let head = header.head(input);
    let key = head.key;
    let size = header.value_size();
    if size as usize > CONFIG_SIZE_MAX {
        let refusal = refusal(header, Status::TooLarge, header.head_size(), size);
        return Err(Undecoded::Packet(refusal));
    }
    let flags = head.flags();
    let request = match verb {
        BinaryVerb::ConfigSet => ConfigRequest::Set { key, flags, size },
        BinaryVerb::ConfigDelete => ConfigRequest::Delete { key },
        _ => ConfigRequest::Get {
            key,
            with_key: verb == BinaryVerb::ConfigGetKey,
        },
    };
    other(header, CommandName::Config, OtherCommand::Config(request))
}
