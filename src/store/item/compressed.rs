//! The stored forms of compressed values. A small one needs a dictionary:
//!
//! ```text
//!   dictionary number (4 bits) | uncompressed size (12 bits) | LZ4 block
//! ```
//!
//! A large one consists of independent blocks:
//!
//! ```text
//!   0       2            6              10           14
//!   | zero  | plain size | blocks start | blocks end | prepended bytes | block | block | ... | appended bytes |
//!
//!   block   stored size (16 bits) | LZ4 block of 32 KiB of the value, or of what is left
//! ```
//!
//! The first two bytes are the prefix of a small compressed value, with a size that no such value has. Its dictionary
//! bits are reserved for the number of another codec. The start and the end of the blocks are offsets in the plain
//! value, and all integers are little-endian.
//!
//! Appended and prepended bytes are stored as they are, so those requests decompress nothing.

use std::ops::Range;

use crate::memory::arena::{set_word, word};

/// Size of the prefix before the LZ4 block of a small value, which holds its dictionary and its plain size.
pub(crate) const PREFIX_SIZE: usize = 2;

/// Bytes of the value in one block, which take some tens of microseconds to compress.
pub(crate) const BLOCK_SIZE: usize = 32 << 10;

pub(crate) const LAYOUT_SIZE: usize = 14;

pub(crate) const BLOCK_HEADER_SIZE: usize = 2;

const PREFIX: [u8; 2] = [0; 2];

/// The start of the stored form, which says where the blocks are. It is always in the first chunk of its item.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Layout {
    pub(crate) plain_size: u32,
    blocks: Range<u32>,
}

/// A range of the plain value that is stored in one form.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Segment {
    Plain { end: usize },
    Block(Range<usize>),
}

impl Layout {
    /// The layout of a value that consists only of blocks.
    pub(crate) fn new(plain_size: u32) -> Self {
        let blocks = 0..plain_size;
        Self { plain_size, blocks }
    }

    /// Returns `None` for a small compressed value.
    #[inline]
    pub(crate) fn read(compressed: &[u8]) -> Option<Self> {
        let bytes = compressed.first_chunk::<LAYOUT_SIZE>()?;
        bytes.starts_with(&PREFIX).then(|| Self {
            plain_size: word(bytes, 2),
            blocks: word(bytes, 6)..word(bytes, 10),
        })
    }

    pub(crate) fn write(&self, compressed: &mut [u8]) {
        compressed[..PREFIX.len()].copy_from_slice(&PREFIX);
        set_word(compressed, 2, self.plain_size);
        set_word(compressed, 6, self.blocks.start);
        set_word(compressed, 10, self.blocks.end);
    }

    pub(crate) fn is_valid(&self, stored_size: u32) -> bool {
        !self.blocks.is_empty()
            && self.blocks.end <= self.plain_size
            && (self.added_size()..self.plain_size).contains(&stored_size)
    }

    /// Bytes that were appended or prepended since the value was compressed.
    pub(crate) fn added_size(&self) -> u32 {
        self.plain_size - (self.blocks.end - self.blocks.start)
    }

    pub(crate) fn after_append(&self, size: u32) -> Self {
        Self {
            plain_size: self.plain_size + size,
            blocks: self.blocks.clone(),
        }
    }

    pub(crate) fn after_prepend(&self, size: u32) -> Self {
        Self {
            plain_size: self.plain_size + size,
            blocks: self.blocks.start + size..self.blocks.end + size,
        }
    }

    /// The segment that has the byte at this offset of the plain value.
    pub(crate) fn segment_at(&self, offset: usize) -> Segment {
        let blocks = self.blocks.start as usize..self.blocks.end as usize;
        if offset < blocks.start {
            Segment::Plain { end: blocks.start }
        } else if offset < blocks.end {
            let start = offset - (offset - blocks.start) % BLOCK_SIZE;
            Segment::Block(start..blocks.end.min(start + BLOCK_SIZE))
        } else {
            let end = self.plain_size as usize;
            Segment::Plain { end }
        }
    }
}

/// The uncompressed size of a compressed value.
#[inline(always)]
pub(crate) fn size_of(compressed: &[u8]) -> u32 {
    match prefix_of(compressed) {
        0 => size_of_large(compressed),
        prefix => u32::from(prefix & 0xfff),
    }
}

#[inline(never)]
fn size_of_large(compressed: &[u8]) -> u32 {
    Layout::read(compressed).map_or(0, |layout| layout.plain_size)
}

/// The prefix of a small value. `None` if the number of the dictionary has too many bits.
#[inline(always)]
pub(crate) fn prefix_for(number: usize, plain_size: usize) -> Option<[u8; PREFIX_SIZE]> {
    let prefix = u16::try_from(number << 12 | plain_size).ok()?;
    Some(prefix.to_le_bytes())
}

pub(crate) fn number_of(compressed: &[u8]) -> usize {
    usize::from(prefix_of(compressed) >> 12)
}

fn prefix_of(compressed: &[u8]) -> u16 {
    u16::from_le_bytes([compressed[0], compressed[1]])
}
