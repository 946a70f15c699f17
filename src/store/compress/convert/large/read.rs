//! Reads the plain bytes of a large compressed value, one segment at a time.

use crate::compress::codec::blocks::CopiedBlock;
use crate::item::ItemHeader;
use crate::item::compressed::{BLOCK_HEADER_SIZE, LAYOUT_SIZE, Layout, Segment};
use crate::memory::arena::ItemHandle;
use crate::ops::pins::ReadPosition;
use crate::shard::Shard;

/// A position in a large compressed value. The item must not change or move while this is in use.
#[derive(Clone, Debug)]
pub(crate) struct BlockReader {
    layout: Layout,
    /// The next stored byte. It stays at the start of a block until all of that block has been read.
    position: ReadPosition,
    /// The next byte of the plain value.
    offset: usize,
}

impl BlockReader {
    /// Returns `None` unless the item has a large compressed value.
    #[inline]
    pub(crate) fn new(shard: &Shard, handle: ItemHandle, header: &ItemHeader) -> Option<Self> {
        let layout = header.block_layout(shard.items.chunk(handle))?;
        let mut position = ReadPosition::at_start(handle, header);
        shard.items.skip_stored(&mut position, LAYOUT_SIZE);
        Some(Self {
            layout,
            position,
            offset: 0,
        })
    }

    pub(crate) fn remaining(&self) -> u32 {
        self.layout.plain_size - u32::try_from(self.offset).expect("an offset is in its value")
    }

    /// Advances by up to `max` bytes, within one segment. Appends them to `out` if they are stored plain. Otherwise
    /// returns their block, which the caller must decompress into `out`.
    pub(crate) fn read(
        &mut self,
        shard: &Shard,
        max: usize,
        out: &mut Vec<u8>,
    ) -> Option<CopiedBlock> {
        let start = self.offset;
        match self.layout.segment_at(start) {
            Segment::Plain { end } => {
                self.offset += max.min(end - start);
                shard
                    .items
                    .read_stored(&mut self.position, self.offset - start, out);
                None
            }
            Segment::Block(block) => {
                self.offset += max.min(block.end - start);
                let mut position = self.position;
                let mut bytes = Vec::new();
                shard
                    .items
                    .read_stored(&mut position, BLOCK_HEADER_SIZE, &mut bytes);
                let size = u16::from_le_bytes([bytes[0], bytes[1]]);
                bytes.clear();
                shard
                    .items
                    .read_stored(&mut position, size.into(), &mut bytes);
                if self.offset == block.end {
                    self.position = position;
                }
                Some(CopiedBlock {
                    bytes,
                    plain_size: block.len(),
                    wanted: start - block.start..self.offset - block.start,
                })
            }
        }
    }

    /// Appends the whole value to `out`, under the lock. A value of several blocks should be pinned instead.
    #[inline(never)]
    pub(crate) fn read_all(mut self, shard: &Shard, out: &mut Vec<u8>) {
        while self.remaining() > 0 {
            if let Some(block) = self.read(shard, usize::MAX, out) {
                block.decompress(out);
            }
        }
    }
}
