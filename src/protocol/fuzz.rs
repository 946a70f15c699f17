//! Fuzz targets `text` and `binary`; `src/session/fuzz_tests.rs` runs them too.

use super::key::{DecodedKey, push_base64};
use super::request::{AfterRefusal, KeyRequest, OtherCommand, ReplyProtocol, Request, Undecoded};
use super::text::{Tokens, decode, endless_get};
use super::{binary, meta, number};
use crate::store::testing::NOW;

pub fn text(input: &[u8]) {
    lines(input);
    numbers(input);
    base64(input);
}

/// Decodes every line, and every truncation of the first. Keys must have a valid size.
fn lines(input: &[u8]) {
    for line in input.split_inclusive(|&b| b == b'\n') {
        one_line(line);
    }
    let first = input.split(|&b| b == b'\n').next().unwrap_or_default();
    for size in 0..first.len().min(512) {
        one_line(&first[..size]);
        let _ = endless_get(&first[..size]);
    }
}

fn one_line(line: &[u8]) {
    let check = |key: &[u8]| assert!((1..=250).contains(&key.len()));
    match decode(line, NOW) {
        Ok(Request::Key(request)) => {
            check(request.key);
            assert_eq!(request.head_size as usize, line.len());
            reply(&request);
        }
        Ok(Request::Other(request)) => {
            if let OtherCommand::Keys(list) = request.command {
                Tokens::new(list.keys).for_each(check);
            }
        }
        Err(Undecoded::Line(refusal)) => {
            let has_reply = refusal.error.is_some();
            assert!(has_reply || refusal.then == AfterRefusal::Close);
        }
        Err(other) => panic!("a whole line: {other:?}"),
    }
}

/// Checks that echoing a meta request's flags never puts a line break into the reply.
fn reply(request: &KeyRequest<'_>) {
    let ReplyProtocol::Meta(flags) = request.reply.protocol else {
        return;
    };
    let decoded = request
        .base64
        .then(|| DecodedKey::decode(request.key).expect("base64"));
    let key = decoded.as_ref().map_or(request.key, DecodedKey::as_bytes);
    let mut out = Vec::new();
    meta::push_flags(&mut out, flags, key, request.base64, |_, _| None);
    assert!(!out.contains(&b'\n'));
}

/// Decodes packets. Every prefix either needs more input or gives the same result as the whole.
pub fn packets(input: &[u8]) {
    let mut rest = input;
    loop {
        let whole = binary::decode(rest);
        for size in 0..rest.len().min(2 * binary::HEADER_SIZE) {
            let early = binary::decode(&rest[..size]);
            assert!(early == Ok(None) || early == whole);
        }
        let Ok(Some(header)) = whole else {
            return;
        };
        assert!(header.head_size() <= header.size());
        assert_eq!(
            header.head_size() + header.value_size() as usize,
            header.size()
        );
        let head = header.head(rest);
        let _ = (head.flags(), head.store_exptime(), head.exptime());
        let _ = (head.delta(), head.initial());
        match binary::packet::first(rest, NOW, true) {
            Ok(Request::Key(request)) => {
                assert_eq!((request.key, request.size()), (head.key, header.size()));
            }
            Ok(Request::Other(request)) => assert_eq!(request.head_size, header.head_size()),
            Err(Undecoded::Partial(size)) => assert_eq!(size, header.head_size()),
            Err(Undecoded::Line(_)) => panic!("not a line"),
            Err(Undecoded::Packet(refusal)) => {
                let size = refusal.head_size as u64 + refusal.skip;
                assert_eq!(size, header.size() as u64);
            }
        }
        match rest.get(header.size()..) {
            Some(after) => rest = after,
            None => return,
        }
    }
}

/// Parsed numbers must round-trip.
fn numbers(input: &[u8]) {
    if let Some(value) = number::unsigned(input) {
        let mut out = Vec::new();
        number::push(&mut out, value);
        assert_eq!(number::unsigned(&out), Some(value));
    }
    let _ = (
        number::signed(input),
        number::store_exptime(input),
        number::fraction(input),
    );
}

/// Decoded keys must round-trip.
fn base64(input: &[u8]) {
    if let Some(key) = DecodedKey::decode(input) {
        let mut out = Vec::new();
        push_base64(&mut out, key.as_bytes());
        assert_eq!(out.len(), input.len());
        assert_eq!(
            DecodedKey::decode(&out).map(|k| k.as_bytes().to_vec()),
            Some(key.as_bytes().to_vec())
        );
    }
}
