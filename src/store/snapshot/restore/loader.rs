//! One thread of a restore: reads blocks, decides the form of each value, and stores the items in batches.

use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;

use larder_base::time::Now;

use super::super::format::{
    Block, Form, InvalidContents, ItemFlags, Record, RecordKind, SnapshotError,
};
use super::super::overflow::{Cutoff, RecentItems};
use super::large::LargeValue;
use super::link::{LiveItem, Outcome, Value};
use super::{Restore, Restored};
use crate::api::{HashedKey, PutStatus};
use crate::bulk_load::{BulkLoad, RoomStep};
use crate::compress::codec::lz4::Effort;
use crate::compress::foreign::CompressedValue;
use crate::compress::state::Compressed;
use crate::evict::retry::MayEvict;
use crate::flash::FlashPlace;
use crate::item::compressed::Layout;
use crate::replicas::Compress;
use crate::{GraceConfig, Store, item};

/// Items that are stored under one lock, and whose index lines are prefetched together.
const BATCH_COUNT: usize = 128;

/// Bytes that a thread of a bulk load stores between two checks of the free memory.
const BULK_BATCH_SIZE: u64 = 8 << 10;

/// Approximate memory that an item needs besides its key and value, in bytes.
const ITEM_OVERHEAD: u64 = 32;

type Batch<'b> = Vec<(LiveItem<'b>, Value<'b>)>;

#[derive(Debug)]
pub(super) struct Loader<'r> {
    restore: &'r Restore<'r>,
    store: &'r Store,
    grace: GraceConfig,
    /// The buffer into which blocks are read.
    block: Block,
    pub(super) restored: Restored,
    /// Bytes that this thread of a bulk load may still store before it must make room.
    room_left: u64,
    recent: RecentItems,
    /// Items less recent than this are skipped because the snapshot does not fit. Read from the shared state once per
    /// batch.
    cutoff: Option<Cutoff>,
}

impl<'r> Loader<'r> {
    pub(super) fn new(restore: &'r Restore<'r>) -> Self {
        Self {
            restore,
            store: restore.store,
            grace: restore.store.grace(),
            block: Block::default(),
            restored: Restored::default(),
            room_left: 0,
            recent: RecentItems::default(),
            cutoff: None,
        }
    }

    /// Stores the block of items, or the large item, at these offsets of the file.
    pub(super) fn load(
        &mut self,
        input: &mut (impl Read + Seek),
        span: Range<u64>,
        now: Now,
    ) -> Result<(), SnapshotError> {
        self.store.keep_dictionaries(now);
        input.seek(SeekFrom::Start(span.start))?;
        let mut block = std::mem::take(&mut self.block);
        block.read(input)?;
        let flushed = self.restore.shift.flushed_sequence(block.shard);
        let flushed = flushed.ok_or(InvalidContents::Shard)?;
        let contents = block.plain_contents()?;
        match block.kind {
            RecordKind::Items => self.store_items(&contents, flushed, now)?,
            RecordKind::Begin => {
                let mut large = self.begin_item(&contents, flushed, now)?;
                while input.stream_position()? < span.end {
                    block.read(input)?;
                    large.add(&block.plain_contents()?, now)?;
                }
                self.finish_large(large, now)?;
            }
            _ => return Err(InvalidContents::BlockOrder.into()),
        }
        self.block = block;
        Ok(())
    }

    fn store_items(
        &mut self,
        mut input: &[u8],
        flushed: u64,
        now: Now,
    ) -> Result<(), InvalidContents> {
        let mut batch = Batch::with_capacity(BATCH_COUNT);
        while !input.is_empty() {
            let record = self.read_record(&mut input)?;
            let bytes = input
                .split_off(..record.head.value_size as usize)
                .ok_or(InvalidContents::ValueSize)?;
            if record.head.flags.has(ItemFlags::ON_FLASH) {
                if record.form != Form::Plain || record.head.value_size != FlashPlace::SIZE {
                    return Err(InvalidContents::FlashStub);
                }
            } else if record.form == Form::Compressed
                && let Some(layout) = Layout::read(bytes)
                && !self.keeps_large(layout.plain_size)
            {
                // Its plain form could be 255 times as large as the block.
                let large = self.begin_large(&record, bytes, flushed, now)?;
                self.finish_large(large, now)?;
                continue;
            }
            let value = self.check(&record, bytes)?;
            let Some(item) = self.admit(&record, bytes, value.plain_size(), flushed, now) else {
                continue;
            };
            match value {
                Value::Small(compressed) if !self.keeps_small(&compressed) => {
                    self.store_plain(&item, &compressed.decompress(), now);
                }
                Value::Plain(plain) if self.restore.bulk_load.is_some() => {
                    self.store_plain(&item, plain, now);
                }
                _ => batch.push((item, value)),
            }
            if batch.len() == BATCH_COUNT {
                self.store_batch(&mut batch, now);
            }
        }
        self.store_batch(&mut batch, now);
        Ok(())
    }

    #[inline(always)]
    fn read_record<'b>(&self, input: &mut &'b [u8]) -> Result<Record<'b>, InvalidContents> {
        Record::read(input, self.restore.shift.end.source.is_some()).ok_or(InvalidContents::Record)
    }

    /// Makes sure that a get will be able to decompress a value.
    #[inline(always)]
    fn check<'b>(&self, record: &Record<'_>, bytes: &'b [u8]) -> Result<Value<'b>, InvalidContents>
    where
        'r: 'b,
    {
        if record.form == Form::Plain {
            return Ok(Value::Plain(bytes));
        }
        let checked = self.restore.dictionaries.check(bytes);
        Ok(match checked.ok_or(InvalidContents::CompressedValue)? {
            CompressedValue::Small(small) => Value::Small(small),
            CompressedValue::Blocks(blocks) => Value::Large(blocks),
        })
    }

    fn keeps_small(&self, compressed: &Compressed<'_>) -> bool {
        // A flash tier lowers the limit, but it cannot take values during the load.
        let is_allowed = self
            .store
            .compression
            .is_for_dictionary(compressed.plain_size() as usize)
            || self.store.has_flash() && self.store.uses_dictionaries();
        is_allowed && self.restore.bulk_load.is_none()
    }

    fn keeps_large(&self, plain_size: u32) -> bool {
        plain_size <= self.store.compression.size_max() && self.restore.bulk_load.is_none()
    }

    /// Counts an item as read. Unless it is worth storing, also counts why not, and returns `None`.
    #[inline(always)]
    fn admit<'b>(
        &mut self,
        record: &Record<'b>,
        bytes: &[u8],
        plain_size: u32,
        flushed: u64,
        now: Now,
    ) -> Option<LiveItem<'b>> {
        let Record { head, key, .. } = *record;
        let shift = self.restore.shift;
        self.recent.read += 1;
        let expiry = shift.expiry(&head, self.grace.grace_s(key), now);
        let Some(expiry) = expiry.filter(|_| !shift.has_flushed(&head, key, flushed)) else {
            self.restored.dead += 1;
            return None;
        };
        if head.flags.has(ItemFlags::ON_FLASH) && !self.admit_stub(&FlashPlace::read(bytes)) {
            return None;
        }
        let classes = &self.store.common.classes;
        let size = item::logical_size(key.len(), plain_size, head.client_flags, classes.has_cas());
        if size > classes.item_size_max().into() {
            self.count(PutStatus::TooLarge);
            return None;
        }
        let key = HashedKey {
            binary: head.flags.has(ItemFlags::BINARY_KEY),
            ..self.store.key(key)
        };
        let idle_s = shift.idle_s(&head);
        Some(LiveItem {
            head,
            key,
            expiry,
            idle_s,
        })
    }

    /// Admits a flash stub if its value is still on flash. Otherwise counts the item as lost or dead.
    fn admit_stub(&mut self, place: &FlashPlace) -> bool {
        let Some(pages) = self
            .store
            .common
            .flash
            .get()
            .filter(|pages| pages.has_values())
        else {
            self.restored.lost += 1;
            return false;
        };
        let is_current = pages.is_current(place);
        if !is_current {
            // The flash page that held the value has been dropped or reused.
            self.restored.dead += 1;
        }
        is_current
    }

    fn store_batch(&mut self, batch: &mut Batch<'_>, now: Now) {
        let store = self.store;
        let started_at = self.restore.shift.started_at;
        let number_of = |(item, _): &(LiveItem<'_>, _)| store.shard_number(item.key.hash);
        // With the seeds and the shard count of the source, all items of a block have the same shard.
        batch.sort_by_key(number_of);
        let mut deferred = Vec::new();
        for entries in batch.chunk_by(|a, b| number_of(a) == number_of(b)) {
            let mut shard = store.lock(number_of(&entries[0]), now);
            for (item, _) in entries {
                shard.items.index().prefetch_line(item.key.hash.0);
            }
            for entry @ (item, value) in entries {
                if self
                    .cutoff
                    .is_some_and(|it| it.drops(shard.recency_of(&item.head, item.idle_s)))
                {
                    self.count_skipped();
                } else if !shard.eviction.wants_upkeep()
                    && let Ok(Outcome::Done(status)) =
                        shard.restore_item(item, value, started_at, now)
                {
                    self.count(status);
                } else {
                    deferred.push(entry);
                }
            }
        }
        for (item, value) in deferred {
            let status = self.store_alone(item, value, now);
            self.count(status);
        }
        batch.clear();
        self.update_cutoff(now);
    }

    /// Stores an item for which other shards may have to free memory, or that may have to be decompressed.
    fn store_alone(&self, item: &LiveItem<'_>, value: &Value<'_>, now: Now) -> PutStatus {
        let number = self.store.shard_number(item.key.hash);
        let started_at = self.restore.shift.started_at;
        let outcome = self
            .store
            .with_memory(number, MayEvict::AnyItem, now, |shard, _| {
                shard.restore_item(item, value, started_at, now)
            });
        match outcome {
            Ok(Outcome::Done(status)) => status,
            Ok(Outcome::MustBePlain(compressed)) => {
                self.store_alone(item, &Value::Plain(&compressed.decompress()), now)
            }
            Err(_) => PutStatus::NoMemory,
        }
    }

    /// Stores a plain value, which a bulk load compresses first.
    fn store_plain(&mut self, item: &LiveItem<'_>, plain: &[u8], now: Now) {
        if !self.try_make_room(item, plain.len() as u64, now) {
            return;
        }
        let store = self.store;
        let effort = if self.is_compressing() {
            Some(Effort::Thorough)
        } else {
            store.effort_for(Compress::Later)
        };
        let status = match effort {
            Some(effort) if store.compression.is_for_dictionary(plain.len()) => store
                .compression
                .with_compressed(plain, item.head.client_flags, effort, |compressed| {
                    let value = compressed.map_or(Value::Plain(plain), |it| Value::Small(*it));
                    self.store_alone(item, &value, now)
                }),
            _ => self.store_alone(item, &Value::Plain(plain), now),
        };
        self.finish_plain(status, &item.key, plain.len(), now);
    }

    fn finish_plain(&mut self, status: PutStatus, key: &HashedKey<'_>, size: usize, now: Now) {
        self.count(status);
        if status == PutStatus::Stored && self.is_compressing() {
            self.store
                .compress_loaded_with(key, size, Effort::Thorough, now);
        }
    }

    fn is_compressing(&self) -> bool {
        self.restore
            .bulk_load
            .as_ref()
            .is_some_and(BulkLoad::is_compressing)
    }

    /// Prepares for an item that is not part of a batch. Returns false if it is older than the cutoff.
    fn try_make_room(&mut self, item: &LiveItem<'_>, value_size: u64, now: Now) -> bool {
        if let Some(cutoff) = self.cutoff {
            let shard = self.store.slot(item.key.hash).lock(now);
            if cutoff.drops(shard.recency_of(&item.head, item.idle_s)) {
                self.count_skipped();
                return false;
            }
        }
        let size = ITEM_OVERHEAD + u64::from(item.head.key_size) + value_size;
        if size > self.room_left {
            self.room_left = size.max(BULK_BATCH_SIZE);
            if let Some(load) = &self.restore.bulk_load {
                load.announce(self.room_left);
                while self.store.make_room(load, now) == RoomStep::More {}
            }
            self.update_cutoff(now);
        }
        self.room_left -= size;
        true
    }

    fn update_cutoff(&mut self, now: Now) {
        let mut overflow = self.restore.overflow.lock();
        self.restored.evicted += overflow.update(self.store, std::mem::take(&mut self.recent), now);
        self.cutoff = overflow.cutoff();
    }

    fn begin_item(
        &mut self,
        mut input: &[u8],
        flushed: u64,
        now: Now,
    ) -> Result<LargeValue<'r>, InvalidContents> {
        let record = self.read_record(&mut input)?;
        // A flash stub is never large.
        if record.head.flags.has(ItemFlags::ON_FLASH) {
            return Err(InvalidContents::FlashStub);
        }
        self.begin_large(&record, input, flushed, now)
    }

    fn begin_large(
        &mut self,
        record: &Record<'_>,
        first_part: &[u8],
        flushed: u64,
        now: Now,
    ) -> Result<LargeValue<'r>, InvalidContents> {
        let (mut large, rest) = LargeValue::new(self.store, record, first_part)?;
        let plain_size = large.plain_size();
        let is_compressed = record.form == Form::Compressed && self.keeps_large(plain_size);
        let size = if is_compressed {
            record.head.value_size
        } else {
            plain_size
        };
        if let Some(item) = self.admit(record, first_part, plain_size, flushed, now)
            && self.try_make_room(&item, size.into(), now)
        {
            let layout = &first_part[..first_part.len() - rest.len()];
            large.begin_upload(&item, size, is_compressed.then_some(layout), now);
        }
        large.add(rest, now)?;
        Ok(large)
    }

    fn finish_large(&mut self, mut large: LargeValue<'_>, now: Now) -> Result<(), InvalidContents> {
        large.check_complete()?;
        let size = large.plain_size() as usize;
        if let Some((status, key)) = large.link(self.restore.shift.started_at, now) {
            self.finish_plain(status, &self.store.key(&key), size, now);
        }
        Ok(())
    }

    fn count(&mut self, status: PutStatus) {
        if status == PutStatus::Stored {
            self.restored.items += 1;
        } else {
            self.restored.refused += 1;
            self.recent.refused += u64::from(status == PutStatus::NoMemory);
        }
    }

    fn count_skipped(&mut self) {
        self.restored.items += 1;
        self.restored.evicted += 1;
    }
}
