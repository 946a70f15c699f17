//! A queue of bytes that counts toward the server's bound for all queues.
//!
//! Its blocks are mappings of their own. The allocator would keep freed blocks for each worker, so that a container
//! would pay for the bound several times.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use memmap2::MmapMut;

use crate::session::SpareMemory;

const BLOCK_SIZE: usize = 64 << 10;

pub(super) struct ByteQueue {
    /// The contents begin at `start` in the first block, and fill all blocks but the last.
    blocks: VecDeque<MmapMut>,
    start: usize,
    size: usize,
    spare_memory: Arc<SpareMemory>,
}

impl ByteQueue {
    pub(super) fn new(spare_memory: &Arc<SpareMemory>) -> Self {
        Self {
            blocks: VecDeque::new(),
            start: 0,
            size: 0,
            spare_memory: Arc::clone(spare_memory),
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.size
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.size == 0
    }

    /// Fails if the system refuses a block. Only a part of the bytes has then been added.
    pub(super) fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let end = (self.start + self.size) % BLOCK_SIZE;
            if end == 0 {
                self.blocks.push_back(MmapMut::map_anon(BLOCK_SIZE)?);
            }
            let block = self.blocks.back_mut().expect("a block has room");
            let (part, rest) = bytes.split_at(bytes.len().min(BLOCK_SIZE - end));
            block[end..end + part.len()].copy_from_slice(part);
            self.size += part.len();
            self.spare_memory.count_queued(part.len());
            bytes = rest;
        }
        Ok(())
    }

    /// The contents, from the front.
    pub(super) fn parts(&self) -> impl Iterator<Item = &[u8]> {
        let end = self.start + self.size;
        self.blocks.iter().enumerate().map(move |(index, block)| {
            let offset = index * BLOCK_SIZE;
            &block[self.start.saturating_sub(offset)..BLOCK_SIZE.min(end - offset)]
        })
    }

    /// Removes `size` bytes from the front.
    pub(super) fn consume(&mut self, size: usize) {
        self.size -= size;
        self.spare_memory.count_dequeued(size);
        if self.is_empty() {
            self.blocks.clear();
            self.start = 0;
        } else {
            self.blocks.drain(..(self.start + size) / BLOCK_SIZE);
            self.start = (self.start + size) % BLOCK_SIZE;
        }
    }

    /// Moves some bytes from the front to `room`, and returns their number.
    pub(super) fn pop(&mut self, room: &mut [u8]) -> usize {
        let front = self.parts().next().unwrap_or_default();
        let size = front.len().min(room.len());
        room[..size].copy_from_slice(&front[..size]);
        self.consume(size);
        size
    }
}

impl Drop for ByteQueue {
    fn drop(&mut self) {
        self.spare_memory.count_dequeued(self.size);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Sizes that often end exactly at a block.
    fn sizes() -> impl Strategy<Value = usize> {
        prop_oneof![
            0..2 * BLOCK_SIZE,
            (0..5_usize).prop_map(|halves| halves * BLOCK_SIZE / 2)
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn bytes_leave_in_their_order(steps in vec((sizes(), sizes(), sizes()), 1..12)) {
            let source: Vec<u8> = Vec::from_iter(0..251).repeat(1024);
            let mut queue = ByteQueue::new(&Arc::new(SpareMemory::new(None)));
            let mut expected = Vec::new();
            for (pushed, consumed, room) in steps {
                queue.push(&source[..pushed]).unwrap();
                expected.extend_from_slice(&source[..pushed]);
                let consumed = consumed.min(queue.len()) / 2;
                queue.consume(consumed);
                let mut room = vec![0; room];
                let popped = queue.pop(&mut room);
                prop_assert!(room[..popped] == expected[consumed..consumed + popped]);
                prop_assert!(popped > 0 || room.is_empty() || queue.is_empty());
                expected = expected.split_off(consumed + popped);
                prop_assert!(Vec::from_iter(queue.parts()).concat() == expected);
            }
        }
    }

    #[test]
    fn consumed_and_dropped_bytes_make_room() {
        let spare_memory = Arc::new(SpareMemory::new(Some(0)));
        let mut queue = ByteQueue::new(&spare_memory);
        queue.push(&vec![0; 8 << 20]).unwrap();
        assert!(!spare_memory.queues_have_room());
        queue.consume(1);
        assert!(spare_memory.queues_have_room());
        queue.push(&[0]).unwrap();
        assert!(!spare_memory.queues_have_room());
        drop(queue);
        assert!(spare_memory.queues_have_room());
    }
}
