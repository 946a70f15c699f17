//! Remembers the items that background compression must skip, because they would soon be decompressed again.
//!
//! * An append decompresses the old value. Compressing a list between any two appends would cost more CPU time than all
//!   requests for it. So once an append has met a compressed value, the result is marked, and so is the result of each
//!   further append.
//! * A value that was decompressed for its popularity is marked too. If most items of its chunk class are popular, it
//!   passes through the COLD queue again and again, however often it is read.
//!
//! Any other write to the key removes the mark.
//!
//! The item header has no spare bit. The marks are therefore a bitmap over the shard's most recent write sequence
//! numbers. A mark may be overwritten by a later one, after which its item is compressed like any other.

use crate::store::item::{ItemHeader, State};
use crate::store::shard::Shard;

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
pub(super) struct SkipMarks {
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
    #[inline]
    pub(super) fn skips_compression(&self, header: &ItemHeader) -> bool {
        self.compression.skip_marks.contains(header.sequence)
    }

    pub(super) fn skip_compression_of(&mut self, header: &ItemHeader) {
        let shard_memory = self.common.memory_per_shard();
        let marks = &mut self.compression.skip_marks;
        marks.insert(header.sequence, shard_memory);
    }

    /// Records that an append or prepend has replaced the item `old` with `new`.
    pub(in crate::store) fn record_append(&mut self, old: &ItemHeader, new: &ItemHeader) {
        if old.has(State::COMPRESSED) || self.skips_compression(old) {
            self.skip_compression_of(new);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::compress::tests::compressing;
    use crate::store::testing::NOW;
    use crate::store::tests::{SET, set};
    use crate::store::{Put, PutMode};

    #[test]
    fn an_item_is_marked_from_an_append_to_its_compressed_value_until_the_next_set() {
        let store = compressing(2);
        let text = "an entry of a list. ".repeat(10);
        store.compress_with(text.clone().into_bytes());
        let key = store.key(b"list");
        let append = Put {
            mode: PutMode::Append,
            ..SET
        };
        let is_marked = || {
            let shard = store.lock(0, NOW);
            shard.skips_compression(&shard.find(key.bytes, key.hash.0).unwrap().header)
        };
        set(&store, key.bytes, text.as_bytes(), NOW);
        store.put(&key, &append, text.as_bytes(), NOW);
        assert!(!is_marked());
        store.put_compressed(&key, &SET, text.as_bytes(), NOW);
        // The empty part is appended in place, and the others need a larger chunk.
        for part in [text.as_str(), "", text.as_str()] {
            store.put(&key, &append, part.as_bytes(), NOW);
            assert!(is_marked());
        }
        set(&store, key.bytes, text.as_bytes(), NOW);
        assert!(!is_marked());
    }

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
