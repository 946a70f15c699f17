//! Restores a value in parts, as an upload, so that it needs no buffer of its size.

use larder_base::time::Now;
use larder_base::uptime::Uptime;

use super::super::format::{Form, InvalidContents, Record};
use super::link::LiveItem;
use crate::Store;
use crate::api::{HashedKey, PutStatus, Upload};
use crate::compress::foreign::ForeignBlocks;
use crate::evict::retry::MayEvict;

/// Reads a value of the snapshot. Without [`Self::begin_upload`], it is only checked.
#[derive(Debug)]
pub(super) struct LargeValue<'s> {
    stored_size: u32,
    /// The bytes of the snapshot that have not been added yet.
    missing: usize,
    /// `None` if the snapshot has the value plain.
    blocks: Option<ForeignBlocks>,
    target: Target<'s>,
}

/// Where the bytes go. Dropping it aborts the upload.
#[derive(Debug)]
struct Target<'s> {
    store: &'s Store,
    /// The item, whose key is in `key`. `None` if it is skipped.
    item: Option<LiveItem<'static>>,
    key: Vec<u8>,
    is_compressed: bool,
    /// The error says why the item cannot be stored.
    upload: Result<Upload, PutStatus>,
}

impl<'s> LargeValue<'s> {
    /// Also returns the bytes of `first_part` that must be added.
    pub(super) fn new<'b>(
        store: &'s Store,
        record: &Record<'_>,
        first_part: &'b [u8],
    ) -> Result<(Self, &'b [u8]), InvalidContents> {
        let stored_size = record.head.value_size;
        let (blocks, rest) = match record.form {
            Form::Plain => (None, first_part),
            Form::Compressed => {
                let (blocks, rest) = ForeignBlocks::begin(first_part, stored_size)
                    .ok_or(InvalidContents::CompressedValue)?;
                (Some(blocks), rest)
            }
        };
        let value = Self {
            stored_size,
            missing: (stored_size as usize)
                .checked_sub(first_part.len() - rest.len())
                .ok_or(InvalidContents::ValueSize)?,
            blocks,
            target: Target {
                store,
                item: None,
                key: Vec::new(),
                is_compressed: false,
                upload: Err(PutStatus::NotStored),
            },
        };
        Ok((value, rest))
    }

    pub(super) fn plain_size(&self) -> u32 {
        self.blocks
            .as_ref()
            .map_or(self.stored_size, ForeignBlocks::plain_size)
    }

    /// Stores the value with `size` bytes: compressed if it has a `layout`, and otherwise plain.
    pub(super) fn begin_upload(
        &mut self,
        item: &LiveItem<'_>,
        size: u32,
        layout: Option<&[u8]>,
        now: Now,
    ) {
        let target = &mut self.target;
        target.upload = target.store.begin_upload(&item.key, &item.put(), size, now);
        target.key = item.key.bytes.to_vec();
        target.item = Some(item.with_key(&[]));
        if let Some(layout) = layout {
            target.is_compressed = true;
            target.write(layout, now);
        }
    }

    pub(super) fn add(&mut self, part: &[u8], now: Now) -> Result<(), InvalidContents> {
        self.missing = self
            .missing
            .checked_sub(part.len())
            .ok_or(InvalidContents::ValueSize)?;
        let target = &mut self.target;
        if let Some(blocks) = &mut self.blocks {
            if !target.is_compressed && target.upload.is_ok() {
                return blocks
                    .decompress(part, |plain| target.write(plain, now))
                    .ok_or(InvalidContents::CompressedValue);
            }
            blocks.check(part).ok_or(InvalidContents::CompressedValue)?;
        }
        target.write(part, now);
        Ok(())
    }

    pub(super) fn check_complete(&self) -> Result<(), InvalidContents> {
        if self.missing > 0 {
            Err(InvalidContents::ValueSize)
        } else if self.blocks.as_ref().is_none_or(ForeignBlocks::is_complete) {
            Ok(())
        } else {
            Err(InvalidContents::CompressedValue)
        }
    }

    /// Links the complete item, and returns the result with its key. `None` if the item was skipped.
    pub(super) fn link(&mut self, started_at: Uptime, now: Now) -> Option<(PutStatus, Vec<u8>)> {
        let target = &mut self.target;
        let key = std::mem::take(&mut target.key);
        let item = target.item.take()?.with_key(&key);
        let upload = match &target.upload {
            Ok(upload) => upload,
            Err(status) => return Some((*status, key)),
        };
        let store = target.store;
        let linked =
            store.with_memory(upload.shard as usize, MayEvict::AnyItem, now, |shard, _| {
                shard.restore_upload(
                    &item,
                    upload.id as usize,
                    target.is_compressed,
                    started_at,
                    now,
                )
            });
        if let Ok(status) = linked {
            target.upload = Err(status);
        }
        Some((linked.unwrap_or(PutStatus::NoMemory), key))
    }
}

impl LiveItem<'_> {
    fn with_key<'k>(&self, bytes: &'k [u8]) -> LiveItem<'k> {
        LiveItem {
            key: HashedKey {
                binary: self.key.binary,
                ..HashedKey::new(bytes, self.key.hash)
            },
            head: self.head,
            expiry: self.expiry,
            idle_s: self.idle_s,
        }
    }
}

impl Target<'_> {
    fn write(&mut self, bytes: &[u8], now: Now) {
        if let Ok(upload) = &mut self.upload
            && let Err(status) = self.store.fill_upload(upload, bytes, now)
        {
            self.abort(status);
        }
    }

    fn abort(&mut self, status: PutStatus) {
        if let Ok(upload) = std::mem::replace(&mut self.upload, Err(status)) {
            self.store.abort_upload(upload);
        }
    }
}

impl Drop for Target<'_> {
    fn drop(&mut self) {
        self.abort(PutStatus::NotStored);
    }
}
