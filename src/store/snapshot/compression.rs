//! Compresses and decompresses the contents of a snapshot block.
//!
//! Large values may already consist of LZ4 blocks. Compressing them a second time would slow down the shutdown, so they
//! are written as they are, as *insertions* into the other bytes, which are compressed together.
//!
//! ```text
//!   contents    segment with the other bytes | insertion | insertion | ...
//!   insertion   offset in the other bytes (4) | segment
//!   segment     plain size (4) | stored size (4) | an LZ4 block, or the plain bytes if the sizes are equal
//! ```
//!
//! Numbers are little-endian, and offsets never decrease. A reader gets plain bytes, so the format does not depend on
//! how the store lays out its values.

use lz4_flex::block::{compress, decompress_into};

use super::format::{BLOCK_SIZE_MAX, Block, RecordKind};
use crate::compress::codec::blocks::CopiedBlock;

pub(super) const SEGMENT_HEADER_SIZE: usize = 8;

const INSERTION_HEADER_SIZE: usize = 4 + SEGMENT_HEADER_SIZE;

/// The contents of a block before compression, which adds at most [`SEGMENT_HEADER_SIZE`] bytes.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// Everything except the insertions. Only append to it.
    pub(super) plain: Vec<u8>,
    /// The encoded insertions, and the sum of their plain sizes.
    insertions: Vec<u8>,
    inserted_size: usize,
}

impl Contents {
    /// The size that a reader gets, in bytes.
    pub(super) fn size(&self) -> usize {
        self.plain.len() + self.inserted_size
    }

    /// Appends the wanted bytes of a block of a compressed value.
    pub(super) fn push_compressed(&mut self, block: CopiedBlock) {
        let is_whole = block.wanted.len() == block.plain_size;
        if is_whole && INSERTION_HEADER_SIZE + block.bytes.len() <= block.plain_size {
            push_number(self.plain.len(), &mut self.insertions);
            push_segment(block.plain_size, &block.bytes, &mut self.insertions);
            self.inserted_size += block.plain_size;
        } else {
            block.decompress(&mut self.plain);
        }
    }

    pub(super) fn compress(&self) -> Vec<u8> {
        let compressed = compress(&self.plain);
        let stored = if compressed.len() < self.plain.len() {
            &compressed
        } else {
            &self.plain
        };
        let mut out =
            Vec::with_capacity(SEGMENT_HEADER_SIZE + stored.len() + self.insertions.len());
        push_segment(self.plain.len(), stored, &mut out);
        out.extend_from_slice(&self.insertions);
        out
    }
}

/// A complete block that is not compressed yet. Any thread can compress it.
#[derive(Debug)]
pub struct PendingBlock {
    pub(super) kind: RecordKind,
    pub(super) shard: u32,
    pub(super) contents: Contents,
}

impl PendingBlock {
    pub fn compress(self) -> Block {
        Block {
            kind: self.kind,
            shard: self.shard,
            is_compressed: true,
            contents: self.contents.compress(),
        }
    }
}

fn push_number(number: usize, out: &mut Vec<u8>) {
    let number = u32::try_from(number).expect("a block has a bounded size");
    out.extend_from_slice(&number.to_le_bytes());
}

fn push_segment(plain_size: usize, stored: &[u8], out: &mut Vec<u8>) {
    push_number(plain_size, out);
    push_number(stored.len(), out);
    out.extend_from_slice(stored);
}

/// Returns `None` if the input is invalid, or expands to more than [`BLOCK_SIZE_MAX`] bytes.
pub(super) fn decompress(mut input: &[u8]) -> Option<Vec<u8>> {
    let mut room = BLOCK_SIZE_MAX;
    let mut others = Vec::new();
    read_segment(&mut input, &mut room, &mut others)?;
    if input.is_empty() {
        return Some(others);
    }
    let mut out = Vec::with_capacity(BLOCK_SIZE_MAX);
    let mut copied = 0;
    while !input.is_empty() {
        let offset = read_number(&mut input)?;
        out.extend_from_slice(others.get(copied..offset)?);
        copied = offset;
        read_segment(&mut input, &mut room, &mut out)?;
    }
    out.extend_from_slice(&others[copied..]);
    Some(out)
}

fn read_number(input: &mut &[u8]) -> Option<usize> {
    let (bytes, rest) = input.split_first_chunk()?;
    *input = rest;
    Some(u32::from_le_bytes(*bytes) as usize)
}

/// Appends the plain bytes of a segment to `out`, and subtracts their size from `room`.
fn read_segment(input: &mut &[u8], room: &mut usize, out: &mut Vec<u8>) -> Option<()> {
    let plain_size = read_number(input)?;
    let stored_size = read_number(input)?;
    let (stored, rest) = input.split_at_checked(stored_size)?;
    *input = rest;
    *room = room.checked_sub(plain_size)?;
    if stored_size == plain_size {
        out.extend_from_slice(stored);
        return Some(());
    }
    let start = out.len();
    out.resize(start + plain_size, 0);
    let size = decompress_into(stored, &mut out[start..]).ok()?;
    (size == plain_size).then_some(())
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Ten plain bytes, and an insertion of zeros for each offset, stated size and real size.
    fn with_insertions(insertions: &[(usize, usize, usize)]) -> Vec<u8> {
        let mut out = Vec::new();
        push_segment(10, b"0123456789", &mut out);
        for &(offset, stated_size, size) in insertions {
            push_number(offset, &mut out);
            push_segment(stated_size, &compress(&vec![0; size]), &mut out);
        }
        out
    }

    #[test]
    fn wrong_sizes_and_offsets_are_rejected() {
        let half = (BLOCK_SIZE_MAX - 10) / 2;
        let largest = with_insertions(&[(0, half, half), (10, half, half)]);
        assert_eq!(decompress(&largest).unwrap().len(), BLOCK_SIZE_MAX);
        assert_eq!(decompress(&largest[..largest.len() - 1]), None);
        for insertions in [
            &[(0, half, half), (10, half + 1, half + 1)][..],
            &[(0, u32::MAX as usize, 100)],
            &[(0, 99, 100)],
            &[(0, 101, 100)],
            &[(11, 100, 100)],
            &[(5, 100, 100), (4, 100, 100)],
        ] {
            let plain = decompress(&with_insertions(insertions));
            assert!(plain.is_none(), "{insertions:?}");
        }
    }

    proptest! {
        #[test]
        fn plain_and_compressed_parts_return_in_order(parts in vec((vec(any::<u8>(), 1..40), 1..9_usize, 0..3_usize), 0..12)) {
            let mut contents = Contents::default();
            let mut expected = Vec::new();
            for (word, count, form) in parts {
                let part = word.repeat(count);
                let wanted = form / 2..part.len();
                expected.extend_from_slice(&part[wanted.clone()]);
                if form == 0 {
                    contents.plain.extend(part);
                } else {
                    contents.push_compressed(CopiedBlock { bytes: compress(&part), plain_size: part.len(), wanted });
                }
            }
            assert_eq!(contents.size(), expected.len());
            let compressed = contents.compress();
            assert!(compressed.len() <= expected.len() + SEGMENT_HEADER_SIZE);
            assert_eq!(decompress(&compressed), Some(expected));
        }
    }
}
