//! Tokenizer of text and meta lines.

use super::key;
use crate::limits::TOKEN_COUNT_MAX;

/// Terminates a line or a value.
pub const CRLF: &[u8] = b"\r\n";

#[derive(Clone, Copy, Debug)]
pub struct Tokens<'a>(&'a [u8]);

impl<'a> Tokens<'a> {
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub const fn rest(&self) -> &'a [u8] {
        self.0
    }

    pub fn has_more(&self) -> bool {
        self.0.iter().any(|&byte| byte != b' ')
    }

    /// Returns whether the last token is `noreply`. Only the first [`TOKEN_COUNT_MAX`] tokens of the line count, and
    /// `taken` of them have already been consumed.
    pub fn noreply(self, taken: usize) -> bool {
        if self.0.is_empty() {
            return false;
        }
        self.take(TOKEN_COUNT_MAX - 1 - taken).last() == Some(b"noreply")
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        while let [b' ', rest @ ..] = self.0 {
            self.0 = rest;
        }
        if self.0.is_empty() {
            return None;
        }
        let size = space_at(self.0);
        let (token, rest) = self.0.split_at(size);
        self.0 = rest;
        Some(token)
    }
}

/// Position of the first space, or the length if there is none. Tokens are short: testing eight
/// bytes at a time is faster here than `memchr`.
#[inline]
pub fn space_at(bytes: &[u8]) -> usize {
    const ONES: u64 = 0x0101_0101_0101_0101;
    const SPACES: u64 = ONES * b' ' as u64;
    let mut at = 0;
    while let Some(chunk) = bytes[at..].first_chunk() {
        let word = u64::from_le_bytes(*chunk) ^ SPACES;
        // SWAR test for a zero byte. False positives can only occur above the lowest match.
        let zeros = word.wrapping_sub(ONES) & !word & (ONES << 7);
        if zeros != 0 {
            return at + zeros.trailing_zeros() as usize / 8;
        }
        at += size_of::<u64>();
    }
    let rest = &bytes[at..];
    at + rest
        .iter()
        .position(|&byte| byte == b' ')
        .unwrap_or(rest.len())
}

/// Position of the first byte below `limit`, or the length if there is none.
#[inline(always)]
pub fn byte_below(bytes: &[u8], limit: u8) -> usize {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let mut at = 0;
    while let Some(chunk) = bytes[at..].first_chunk() {
        let word = u64::from_le_bytes(*chunk);
        // SWAR test for a byte below `limit`. False positives can only occur above the lowest match.
        let found = word.wrapping_sub(ONES * u64::from(limit)) & !word & (ONES << 7);
        if found != 0 {
            return at + found.trailing_zeros() as usize / 8;
        }
        at += size_of::<u64>();
    }
    let rest = &bytes[at..];
    let end = rest.iter().position(|&byte| byte < limit);
    at + end.unwrap_or(rest.len())
}

/// Single-pass parser for a line in canonical form: printable words, separated by single spaces and terminated by CRLF.
/// Its methods return `None` for any other input.
pub struct ShortLine<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> ShortLine<'a> {
    #[inline(always)]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    /// The first word, if it has the size of a key.
    #[inline(always)]
    pub fn key(&mut self) -> Option<&'a [u8]> {
        let size = byte_below(self.bytes, b' ' + 1);
        self.at = size;
        key::is_size(size).then(|| &self.bytes[..size])
    }

    /// The next word, if it has the size of a key.
    #[inline(always)]
    pub fn next_key(&mut self) -> Option<&'a [u8]> {
        let key = Self::new(self.bytes.get(self.at..)?.strip_prefix(b" ")?).key()?;
        self.at += 1 + key.len();
        Some(key)
    }

    /// The next word, if it is a number of up to nine digits.
    #[inline(always)]
    pub fn number(&mut self) -> Option<u32> {
        let rest = self.bytes.get(self.at..)?.strip_prefix(b" ")?;
        let mut value = 0_u64;
        for (at, byte) in rest.iter().enumerate().take(10) {
            let digit = byte.wrapping_sub(b'0');
            if digit > 9 {
                self.at += 1 + at;
                if at == 0 {
                    return None;
                }
                return u32::try_from(value).ok();
            }
            value = value * 10 + u64::from(digit);
        }
        None
    }

    /// The rest of the line, which may be empty.
    #[inline(always)]
    pub fn flags(&mut self) -> Option<&'a [u8]> {
        let rest = self.bytes.get(self.at..)?;
        let size = byte_below(rest, b' ');
        self.at += size;
        // The preceding token must have ended here, which rejects a number such as `3x`.
        matches!(rest.first(), Some(b' ' | b'\r')).then(|| &rest[..size])
    }

    /// Returns the size of the line including CRLF, if the whole line has been consumed.
    #[inline(always)]
    pub fn end(&self) -> Option<u32> {
        let rest = self.bytes.get(self.at..)?;
        let size = self.at + CRLF.len();
        rest.starts_with(CRLF)
            .then(|| u32::try_from(size).unwrap_or(u32::MAX))
    }
}

/// Strips the trailing LF or CRLF from a line.
pub fn without_line_end(line: &[u8]) -> &[u8] {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}
