//! Shares out the blocks of a snapshot among the threads that load it. Only the block headers are read here.

use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;

use super::format::{BlockHead, BlockTally, MARK_SIZE, RecordKind, SnapshotError, Trailer};

#[derive(Debug)]
pub(super) struct Claims {
    /// The offsets of the blocks that no thread has claimed.
    unclaimed: Range<u64>,
    tally: BlockTally,
    /// The number of blocks and their checksum, according to the trailer. `None` once nothing more may be claimed.
    expected: Option<(u64, u32)>,
}

impl Claims {
    pub(super) fn new(end: &Trailer) -> Self {
        Self {
            unclaimed: MARK_SIZE as u64..end.at,
            tally: BlockTally::default(),
            expected: Some((end.blocks, end.checksums)),
        }
    }

    /// Returns the offsets of the next block, or of all blocks of a large item. After the last one, fails if any were
    /// missing or repeated.
    pub(super) fn claim(
        &mut self,
        input: &mut (impl Read + Seek),
    ) -> Result<Option<Range<u64>>, SnapshotError> {
        let Some(expected) = self.expected else {
            return Ok(None);
        };
        let start = self.unclaimed.start;
        while !self.unclaimed.is_empty() {
            input.seek(SeekFrom::Start(self.unclaimed.start))?;
            let head = BlockHead::read(input)?;
            if self.unclaimed.start > start && head.kind != RecordKind::Rest {
                break;
            }
            self.tally.count(&head);
            self.unclaimed.start += head.block_size() as u64;
            if head.kind == RecordKind::Items {
                break;
            }
        }
        let is_at_end = self.unclaimed.start == start;
        if self.unclaimed.start > self.unclaimed.end || is_at_end && self.tally.sum() != expected {
            return Err(SnapshotError::Size);
        }
        Ok((!is_at_end).then_some(start..self.unclaimed.start))
    }

    /// Makes the other threads stop after their blocks.
    pub(super) fn close(&mut self) {
        self.expected = None;
    }

    pub(super) fn progress(&self) -> (u64, u64) {
        (self.unclaimed.start, self.unclaimed.end)
    }
}
