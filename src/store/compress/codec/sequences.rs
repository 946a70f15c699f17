//! Writes the LZ4 block format: sequences of literal bytes, each followed by a match that repeats earlier bytes.

use std::ops::Range;

const MATCH_SIZE_MIN: usize = 4;

/// The LZ4 format requires a block to end with `END_SIZE` literal bytes, and its last match to start at least 12 bytes
/// before the end. `MARGIN` satisfies both rules, and leaves room to compare 8 bytes at once.
pub(super) const END_SIZE: usize = 5;
pub(super) const MARGIN: usize = END_SIZE + 8;

/// The multiplier with which the encoders hash words. The LZ4 C library uses the same.
pub(super) const HASH_FACTOR: u64 = 0x9E37_79B1_85EB_CA87;

/// Writes literals and a match at `at`. Returns the position after them.
#[inline(always)]
pub(super) fn write_sequence(
    out: &mut [u8],
    at: usize,
    value: &[u8],
    literals: Range<usize>,
    match_size: usize,
    offset: usize,
) -> Option<usize> {
    let count = literals.len();
    let rest = match_size - MATCH_SIZE_MIN;
    let offset = u16::try_from(offset).ok()?.to_le_bytes();
    // Fast path for short sequences, the common case. Fixed-size writes are faster, and the next sequence overwrites
    // the excess.
    if count <= 32 && rest < 15 + 255 {
        let from = value[literals.start..].first_chunk::<32>();
        if let (Some(from), Some(to)) = (from, out[at..].first_chunk_mut::<37>()) {
            let long = usize::from(count >= 15);
            to[0] = low_byte(count.min(15) << 4 | rest.min(15));
            to[1] = low_byte(count.wrapping_sub(15));
            to[1 + long..33 + long].copy_from_slice(from);
            let end = 1 + long + count;
            to[end..end + 2].copy_from_slice(&offset);
            to[end + 2] = low_byte(rest.wrapping_sub(15));
            return Some(at + end + 2 + usize::from(rest >= 15));
        }
    }
    let end = write_literals(out, at, &value[literals])?;
    out.get_mut(end..end + 2)?.copy_from_slice(&offset);
    out[at] |= low_byte(rest.min(15));
    write_size(out, end + 2, rest)
}

/// Writes literals with their length. Marked cold because it is rarely needed, and inlining it slows the fast path by
/// 10%.
#[cold]
pub(super) fn write_literals(out: &mut [u8], at: usize, literals: &[u8]) -> Option<usize> {
    *out.get_mut(at)? = low_byte(literals.len().min(15) << 4);
    let start = write_size(out, at + 1, literals.len())?;
    let end = start + literals.len();
    out.get_mut(start..end)?.copy_from_slice(literals);
    Some(end)
}

/// Writes the part of a length that does not fit into its 4 bits in the sequence's token.
fn write_size(out: &mut [u8], mut at: usize, size: usize) -> Option<usize> {
    let Some(mut rest) = size.checked_sub(15) else {
        return Some(at);
    };
    while rest >= 255 {
        *out.get_mut(at)? = 255;
        at += 1;
        rest -= 255;
    }
    *out.get_mut(at)? = low_byte(rest);
    Some(at + 1)
}

fn low_byte(number: usize) -> u8 {
    number.to_le_bytes()[0]
}
