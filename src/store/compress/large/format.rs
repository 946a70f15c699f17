//! The stored form of a large compressed value.
//!
//! ```text
//!   0       2            6              10           14
//!   | zero  | plain size | blocks start | blocks end | prepended bytes | block | block | ... | appended bytes |
//!
//!   block   stored size (16 bits) | LZ4 block of 32 KiB of the value, or of what is left
//! ```
//!
//! The first two bytes are the prefix of a small compressed value (see `compress/state.rs`), with a size that no such
//! value has. Its dictionary bits are reserved for the number of another codec. The start and the end of the blocks are
//! offsets in the plain value, and all integers are little-endian.
//!
//! Appended and prepended bytes are stored as they are, so those requests decompress nothing.

use std::ops::Range;

use crate::store::memory::arena::{set_word, word};

/// Bytes of the value in one block, which take some tens of microseconds to compress.
pub(crate) const BLOCK_SIZE: usize = 32 << 10;

pub(crate) const LAYOUT_SIZE: usize = 14;

pub(super) const BLOCK_HEADER_SIZE: usize = 2;

const PREFIX: [u8; 2] = [0; 2];

/// The start of the stored form, which says where the blocks are. It is always in the first chunk of its item.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Layout {
    pub(crate) plain_size: u32,
    blocks: Range<u32>,
}

/// A range of the plain value that is stored in one form.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Segment {
    Plain { end: usize },
    Block(Range<usize>),
}

impl Layout {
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
    pub(super) fn added_size(&self) -> u32 {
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
    pub(super) fn segment_at(&self, offset: usize) -> Segment {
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

/// Builds the stored form of a value, block by block.
#[derive(Debug)]
pub(super) struct Encoder {
    stored: Vec<u8>,
    /// Bytes of the value that have been added.
    consumed: usize,
}

impl Encoder {
    pub(super) fn new(plain_size: u32) -> Self {
        let mut stored = vec![0; LAYOUT_SIZE];
        let blocks = 0..plain_size;
        Layout { plain_size, blocks }.write(&mut stored);
        Self {
            stored,
            consumed: 0,
        }
    }

    /// Adds the next [`BLOCK_SIZE`] bytes of the value, or its rest. Returns whether the value has shrunk by a fifth so
    /// far. Less would not be worth the time to decompress it.
    pub(super) fn add_block(&mut self, plain: &[u8]) -> bool {
        let block = lz4_flex::block::compress(plain);
        let size = u16::try_from(block.len()).expect("LZ4 does not double a block");
        self.stored.extend(size.to_le_bytes());
        self.stored.extend(block);
        self.consumed += plain.len();
        self.stored.len() <= self.consumed - self.consumed / 5
    }

    pub(super) fn finish(self) -> Vec<u8> {
        self.stored
    }
}

/// The size that a value of one block would be stored with: its own size if it shrinks too little.
pub(crate) fn stored_size_of(block: &[u8]) -> usize {
    let mut encoder = Encoder::new(crate::store::value_size(block));
    match encoder.add_block(block) {
        true => encoder.stored.len(),
        false => block.len(),
    }
}

/// A block that was copied out of its item, so that it can be decompressed without the shard lock.
#[derive(Debug)]
#[must_use]
pub(crate) struct CopiedBlock {
    pub(super) bytes: Vec<u8>,
    pub(super) plain_size: usize,
    /// The part of the plain block that the reader has asked for.
    pub(super) wanted: Range<usize>,
}

impl CopiedBlock {
    /// Appends the wanted bytes to `out`. Panics if the block is corrupt, so that a client never receives wrong bytes.
    pub(crate) fn decompress(self, out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + self.plain_size, 0);
        let size = lz4_flex::block::decompress_into(&self.bytes, &mut out[start..]);
        let is_whole = size.is_ok_and(|size| size == self.plain_size);
        assert!(is_whole, "a compressed value is damaged");
        out.truncate(start + self.wanted.end);
        out.drain(start..start + self.wanted.start);
    }
}
