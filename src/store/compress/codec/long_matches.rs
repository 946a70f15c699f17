//! An LZ4 encoder for the blocks of large values, which takes only matches of seven bytes or more.
//!
//! A shorter match saves at most three bytes, costs the encoder and the decoder a mispredicted branch each, and often
//! hides a longer one. On lists of records and on HTML, this encoder takes a third less time than that of `lz4_flex`,
//! for blocks of about the same size.

use super::sequences::{END_SIZE, HASH_FACTOR, MARGIN, write_literals, write_sequence};
use crate::item::compressed::BLOCK_SIZE;

const MATCH_SIZE_MIN: usize = 7;

const TABLE_BITS: u32 = 13;

/// A block with padding, which can be read at any position without a bounds check. Positions wrap around.
struct Window([u8; BLOCK_SIZE + size_of::<u128>()]);

impl Window {
    #[inline(always)]
    fn bytes<const N: usize>(&self, at: usize) -> [u8; N] {
        *self.0[at % BLOCK_SIZE..]
            .first_chunk()
            .expect("the block is padded")
    }

    #[inline(always)]
    fn word(&self, at: usize) -> u64 {
        u64::from_le_bytes(self.bytes(at))
    }

    /// The end of the run at `at` that repeats the bytes `offset` positions earlier. It is at most `limit`.
    #[inline(always)]
    fn match_end(&self, mut at: usize, offset: usize, limit: usize) -> usize {
        loop {
            let difference =
                u128::from_le_bytes(self.bytes(at)) ^ u128::from_le_bytes(self.bytes(at - offset));
            at += difference.trailing_zeros() as usize / 8;
            if difference != 0 || at >= limit {
                return at.min(limit);
            }
        }
    }

    /// How many of the eight bytes before `at` equal those before the earlier position `from`.
    #[inline(always)]
    fn common_before(&self, at: usize, from: usize) -> usize {
        if from < 8 {
            return 0;
        }
        (self.word(at - 8) ^ self.word(from - 8)).leading_zeros() as usize / 8
    }
}

/// Keeps the first [`MATCH_SIZE_MIN`] bytes of a word.
fn start_of(word: u64) -> u64 {
    word << (64 - 8 * MATCH_SIZE_MIN)
}

fn slot_of(word: u64) -> usize {
    (start_of(word).wrapping_mul(HASH_FACTOR) >> (64 - TABLE_BITS)) as usize
}

/// Encodes up to [`BLOCK_SIZE`] bytes. Returns the size of the result, or `None` if `out` is too small.
#[expect(
    clippy::cast_possible_truncation,
    reason = "positions in a block have 15 bits"
)]
pub(super) fn encode(plain: &[u8], out: &mut [u8]) -> Option<usize> {
    let mut window = Window([0; BLOCK_SIZE + size_of::<u128>()]);
    window.0[..BLOCK_SIZE][..plain.len()].copy_from_slice(plain);
    let mut positions = [0_u16; 1 << TABLE_BITS];
    let last = plain.len().saturating_sub(MARGIN);
    let mut written = 0;
    let mut literals = 0;
    let mut at = 1;
    while at <= last {
        let word = window.word(at);
        let from = usize::from(std::mem::replace(&mut positions[slot_of(word)], at as u16));
        if start_of(window.word(from) ^ word) != 0 {
            // Every position enters the table, but only every second one is looked up. Extending a match backwards
            // makes up for that.
            positions[slot_of(word >> 8)] = at as u16 + 1;
            at += 2;
            continue;
        }
        let offset = at - from;
        let end = window.match_end(at + MATCH_SIZE_MIN, offset, plain.len() - END_SIZE);
        let start = literals.max(at - window.common_before(at, from));
        written = write_sequence(
            out,
            written,
            &window.0,
            literals..start,
            end - start,
            offset,
        )?;
        at = end;
        literals = end;
    }
    write_literals(out, written, &plain[literals..])
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn round_trip(plain: &[u8]) -> usize {
        let mut block = vec![0; 2 * BLOCK_SIZE];
        let size = encode(plain, &mut block).unwrap();
        assert!(lz4_flex::block::decompress(&block[..size], plain.len()).unwrap() == plain);
        assert_eq!(encode(plain, &mut block[..size - 1]), None);
        size
    }

    proptest! {
        #[test]
        fn lz4_flex_decodes_every_block(words in vec(vec(any::<u8>(), 1..300), 1..20), picks in vec(0..6000_usize, 0..600)) {
            let parts = picks.iter().flat_map(|pick| words[pick % words.len()].iter().take(pick / 20));
            round_trip(&parts.copied().take(BLOCK_SIZE).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_match_does_not_run_into_the_padding() {
        for size in (0..100).chain(BLOCK_SIZE - 40..=BLOCK_SIZE) {
            assert!(round_trip(&vec![0; size]) < 16 + size / 250);
        }
    }
}
