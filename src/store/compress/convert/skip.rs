//! Remembers the items that background compression must skip: those that were decompressed for their popularity, and
//! large ones that did not shrink.
//!
//! If most items of a chunk class are popular, they pass through the COLD queue again and again, however often they are
//! read. A write to the key removes the mark.
//!
//! The item header has no spare bit. The marks are therefore bits in a small table that is indexed by the item's
//! write sequence number. A mark may be overwritten by a later one, after which its item is compressed like any other.

use crate::compress::state::ShardCompression;
use crate::item::ItemHeader;
use crate::shard::Shard;

/// The bitmap has one block per this many bytes of shard memory. It takes 0.1% of the memory, and spans about as many
/// writes as the shard holds items of 256 bytes.
const MEMORY_PER_BLOCK: u64 = 8 << 10;

/// Maximum number of blocks. The bitmap is allocated under the shard lock, so it must be small.
const BLOCK_COUNT_MAX: u64 = 1 << 16;

/// The marks of 32 consecutive write sequence numbers.
#[derive(Clone, Copy, Debug, Default)]
struct Block {
    /// The first of these numbers, divided by 32.
    number: u32,
    marks: u32,
}

/// The marks of one shard. Allocates no memory until the first one is set.
#[derive(Debug, Default)]
pub(crate) struct SkipMarks {
    /// A ring whose length is a power of two.
    blocks: Vec<Block>,
}

impl SkipMarks {
    /// The position of a block in the ring. It is out of range while the ring is empty.
    fn position(&self, number: u32) -> usize {
        number as usize & self.blocks.len().wrapping_sub(1)
    }

    fn contains(&self, sequence: u32) -> bool {
        let number = sequence / u32::BITS;
        let block = self.blocks.get(self.position(number));
        block.is_some_and(|block| block.number == number && block.marks & bit_of(sequence) != 0)
    }

    fn insert(&mut self, sequence: u32, shard_memory: u64) {
        if self.blocks.is_empty() {
            let count = (shard_memory / MEMORY_PER_BLOCK).min(BLOCK_COUNT_MAX);
            let count = usize::try_from(count).expect("the count is bounded");
            self.blocks = vec![Block::default(); count.next_power_of_two()];
        }
        let number = sequence / u32::BITS;
        let position = self.position(number);
        let block = &mut self.blocks[position];
        if block.number != number {
            *block = Block { number, marks: 0 };
        }
        block.marks |= bit_of(sequence);
    }
}

fn bit_of(sequence: u32) -> u32 {
    1 << (sequence % u32::BITS)
}

impl Shard {
    pub(super) fn skip_compression_of(&mut self, sequence: u32) {
        let shard_memory = self.items.common().memory_per_shard();
        let marks = &mut self.compression.skip_marks;
        marks.insert(sequence, shard_memory);
    }
}

impl ShardCompression {
    #[inline]
    pub(super) fn is_skipped(&self, header: &ItemHeader) -> bool {
        self.skip_marks.contains(header.sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_mark_replaces_the_block_in_its_position() {
        let mut marks = SkipMarks::default();
        assert!(!marks.contains(5));
        marks.insert(5, 2 * MEMORY_PER_BLOCK);
        assert!(marks.contains(5) && !marks.contains(6) && !marks.contains(5 + 64));
        marks.insert(6 + 64, 2 * MEMORY_PER_BLOCK);
        assert!(marks.contains(6 + 64) && !marks.contains(5) && !marks.contains(5 + 64));
    }
}
