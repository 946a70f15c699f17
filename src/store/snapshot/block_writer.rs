//! Collects the contents of a block, and seals it with its header.

use super::compression::try_compress;
use super::format::{BLOCK_HEAD_SIZE, BLOCK_SIZE, BlockHead, RecordKind};

/// After a block that has not shrunk, this many are not tried.
const SKIPPED_BLOCK_COUNT: u32 = 15;

#[derive(Debug)]
pub(super) struct BlockWriter {
    /// The shard of the open block's items.
    pub(super) shard: u32,
    /// The sealed blocks, then room for a header, and the contents of the open block.
    bytes: Vec<u8>,
    sealed_size: usize,
    /// The bytes of the open block that are compressed already.
    compressed_size: usize,
    /// The size of the contents of all earlier blocks, before their compression.
    earlier_size: u64,
    blocks_to_skip: u32,
    scratch: Vec<u8>,
}

impl Default for BlockWriter {
    fn default() -> Self {
        Self {
            shard: 0,
            bytes: vec![0; BLOCK_HEAD_SIZE],
            sealed_size: 0,
            compressed_size: 0,
            earlier_size: 0,
            blocks_to_skip: 0,
            scratch: Vec::new(),
        }
    }
}

impl BlockWriter {
    /// The buffer that ends with the open block. Only append to it.
    pub(super) fn open(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    pub(super) fn open_size(&self) -> usize {
        self.bytes.len() - self.sealed_size - BLOCK_HEAD_SIZE
    }

    pub(super) fn total_size(&self) -> u64 {
        self.earlier_size + self.open_size() as u64
    }

    pub(super) fn count_compressed(&mut self, size: usize) {
        self.compressed_size += size;
    }

    pub(super) fn sealed(&self) -> &[u8] {
        &self.bytes[..self.sealed_size]
    }

    pub(super) fn discard_sealed(&mut self) {
        self.bytes.drain(..std::mem::take(&mut self.sealed_size));
    }

    /// Ends the open block, unless it is empty.
    pub(super) fn seal(&mut self, kind: RecordKind) {
        if self.open_size() == 0 {
            return;
        }
        self.earlier_size = self.total_size();
        let is_compressed = self.try_compress();
        let (head, contents) = self.bytes[self.sealed_size..].split_at_mut(BLOCK_HEAD_SIZE);
        head.copy_from_slice(&BlockHead::encode(
            kind,
            self.shard,
            is_compressed,
            contents,
        ));
        self.sealed_size = self.bytes.len();
        self.bytes.extend([0; BLOCK_HEAD_SIZE]);
    }

    /// A cache with free memory has plain values, which would take four times the disk space and I/O.
    fn try_compress(&mut self) -> bool {
        let size = self.open_size();
        if std::mem::take(&mut self.compressed_size) >= size / 2 {
            return false;
        }
        if self.blocks_to_skip > 0 {
            self.blocks_to_skip -= 1;
            return false;
        }
        let start = self.bytes.len() - size;
        let Some(compressed) = try_compress(&self.bytes[start..], &mut self.scratch) else {
            // A short block, such as the one before a large value, says little about the next ones.
            if size >= BLOCK_SIZE / 2 {
                self.blocks_to_skip = SKIPPED_BLOCK_COUNT;
            }
            return false;
        };
        self.bytes.truncate(start);
        self.bytes.extend_from_slice(compressed);
        true
    }
}
