//! Compresses a small value that is already stored, for background compression and for bulk loads.

use larder_base::time::Now;

use super::source::SourceItem;
use crate::Store;
use crate::compress::codec::lz4::Effort;
use crate::compress::state::Compressed;
use crate::item::{ItemHeader, ValueForm};
use crate::memory::arena::ItemHandle;
use crate::shard::Shard;

/// An item that was copied out, so that it can be compressed while its shard is unlocked.
#[derive(Debug)]
pub(crate) struct CopiedItem {
    /// The key, followed by the plain value.
    bytes: Vec<u8>,
    key_size: usize,
    sequence: u32,
    client_flags: u32,
}

impl Store {
    /// Rewrites an item with its value compressed, in the same queue. Does nothing if its key has been written since
    /// it was copied, if it would need as large a chunk as before, or if there is no memory.
    pub(crate) fn compress_small(&self, item: &CopiedItem, effort: Effort, now: Now) {
        let (key, value) = item.bytes.split_at(item.key_size);
        let mut key = self.key(key);
        self.prefetch_index(&mut key);
        let source = SourceItem {
            key: &key,
            sequence: item.sequence,
        };
        self.compression
            .with_compressed(value, item.client_flags, effort, |compressed| {
                if let Some(compressed) = compressed {
                    self.slot(key.hash)
                        .lock(now)
                        .shrink_item(source, compressed, now);
                }
            });
    }
}

impl Shard {
    pub(crate) fn copy_item(&self, handle: ItemHandle, header: &ItemHeader) -> CopiedItem {
        let chunk = self.items.chunk(handle);
        let mut bytes = Vec::with_capacity(header.key_size() + header.plain_size(chunk) as usize);
        bytes.extend_from_slice(header.key(chunk));
        self.read_value(handle, header, &mut bytes);
        CopiedItem {
            bytes,
            key_size: header.key_size(),
            sequence: header.sequence,
            client_flags: header.client_flags(chunk),
        }
    }

    fn shrink_item(&mut self, source: SourceItem<'_>, compressed: &Compressed<'_>, now: Now) {
        let Some(found) = self.find_source(source, now) else {
            return;
        };
        let spec = found.header.spec(self.items.chunk(found.handle));
        let chunk_class = self.items.chunk_class_of(found.handle);
        if found.header.is_convertible() && self.accepts_compressed(&spec, chunk_class, compressed)
        {
            let key = source.key.bytes;
            // The handle is not used again, so the fate of the item does not matter.
            let _ = self.change_form(
                found.handle,
                key,
                compressed.bytes,
                ValueForm::Compressed,
                now,
            );
        }
    }
}
