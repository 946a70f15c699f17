//! Restores the items of a snapshot.

use std::sync::Arc;

use super::super::Store;
use super::super::api::{HashedKey, Put, PutMode, PutStatus, Upload};
use super::super::flash::{FlashPages, FlashPlace};
use super::super::item::ItemHeader;
use super::super::prefix_flushes::PrefixSet;
use super::super::shard::Shard;
use super::SERIALS_PER_S;
use super::format::{Block, ItemFlags, RecordKind, SnapshotError, SnapshotHeader, Trailer};
use crate::store::GraceConfig;
use crate::time::{Expiry, FIRST_UPTIME_S, Now};

/// Counts as the time since a snapshot if that is unknown, in seconds: a year. New serial numbers must be above all
/// that were used since.
const UNKNOWN_TIME_S: i64 = 1 << 25;

/// Converts times and serial numbers of a snapshot to those of this process.
#[derive(Clone, Debug)]
pub struct TimeShift {
    end: Trailer,
    flushed_prefixes: PrefixSet,
    /// Seconds since the end of the snapshot. Negative if the system clock is behind it: then the time is unknown.
    gone_s: i64,
    /// Unix time at uptime 0, at least by the date of the snapshot.
    offset_s: i64,
}

impl TimeShift {
    pub fn new(end: &Trailer, now: Now) -> Self {
        let ended_unix_s = i64::try_from(end.ended_unix_s).unwrap_or(i64::MAX);
        let mut flushed_prefixes = PrefixSet::default();
        for (prefix, serial) in &end.prefixes {
            flushed_prefixes.add(prefix, *serial);
        }
        Self {
            end: end.clone(),
            flushed_prefixes,
            gone_s: now.unix_s.saturating_sub(ended_unix_s),
            offset_s: now.unix_s.max(ended_unix_s) - i64::from(now.uptime_s),
        }
    }

    pub fn gone_s(&self) -> i64 {
        self.gone_s
    }

    pub fn offset_s(&self) -> i64 {
        self.offset_s
    }

    fn uptime_of(&self, unix_s: u64) -> i64 {
        let unix_s = i64::try_from(unix_s).unwrap_or(i64::MAX);
        unix_s.saturating_sub(self.offset_s)
    }

    /// A flush that was pending in the snapshot is due: no item is left.
    pub fn is_flushed(&self, now: Now) -> bool {
        let at_s = self.end.flush_at_unix_s;
        at_s != 0 && self.uptime_of(at_s) <= now.uptime_s.into()
    }

    /// `None` if the item has expired, and its grace period has ended.
    fn expiry(&self, head: &SnapshotHeader, grace_s: u32, now: Now) -> Option<Expiry> {
        if head.expiry_unix_s == 0 {
            return Some(Expiry::NEVER);
        }
        let uptime_s = self.uptime_of(head.expiry_unix_s);
        let left_s = uptime_s.saturating_sub(now.uptime_s.into());
        // It may have expired before this process was started.
        let uptime_s = uptime_s.max(FIRST_UPTIME_S.into());
        let expiry = Expiry::at(u32::try_from(uptime_s).unwrap_or(u32::MAX));
        (left_s.saturating_add(grace_s.into()) > 0).then_some(expiry)
    }
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Restored {
    /// Some may have been evicted again if there is less memory now.
    pub items: u64,
    /// Expired, flushed, or dropped from flash.
    pub dead: u64,
    /// Too large, or memory is full and nothing may be evicted.
    pub refused: u64,
    /// Their values were on flash, and the flash tier is off or has no values of that time.
    pub lost: u64,
}

impl Restored {
    pub fn add(&mut self, other: &Self) {
        self.items += other.items;
        self.dead += other.dead;
        self.refused += other.refused;
        self.lost += other.lost;
    }

    /// The store has all items that it can have.
    pub fn is_whole(&self) -> bool {
        self.refused == 0 && self.lost == 0
    }
}

/// A large item that is being restored.
#[derive(Debug)]
struct Large {
    head: SnapshotHeader,
    key: Box<[u8]>,
    /// Bytes not read yet.
    left: usize,
    /// `None` if the item is not restored: its bytes are skipped.
    upload: Option<Upload>,
}

/// Stores the items of blocks. Several threads may do so; all blocks of one large item must go to
/// the same one.
#[derive(Debug)]
pub struct Restorer<'s> {
    store: &'s Store,
    shift: &'s TimeShift,
    grace: GraceConfig,
    /// The flash tier, if it has values of an earlier run.
    flash: Option<&'s Arc<FlashPages>>,
    large: Option<Large>,
    restored: Restored,
    /// Number of items for the next attempt to make a dictionary.
    dictionary_at: u64,
}

impl<'s> Restorer<'s> {
    pub fn new(store: &'s Store, shift: &'s TimeShift) -> Self {
        Self {
            store,
            shift,
            grace: store.grace(),
            flash: store.common.flash.get().filter(|pages| pages.has_values()),
            large: None,
            restored: Restored::default(),
            dictionary_at: 500,
        }
    }

    pub fn take(&mut self, block: &Block, now: Now) -> Result<(), SnapshotError> {
        if block.is_rest() != self.large.is_some() {
            return Err(SnapshotError::Contents);
        }
        let taken = match block.kind {
            RecordKind::Items => self.take_items(block, now),
            RecordKind::Begin => self.begin_large(block, now),
            RecordKind::Rest => self.fill_large(&block.contents, now),
            RecordKind::End | RecordKind::EndWithPrefixes => None,
        };
        taken.ok_or(SnapshotError::Contents)
    }

    /// Fails if a large item is incomplete.
    pub fn finish(mut self) -> Result<Restored, SnapshotError> {
        match self.large.take() {
            None => Ok(self.restored),
            Some(large) => {
                if let Some(upload) = large.upload {
                    self.store.abort_upload(upload);
                }
                Err(SnapshotError::Contents)
            }
        }
    }

    fn take_items(&mut self, block: &Block, now: Now) -> Option<()> {
        let mut input = &*block.contents;
        while !input.is_empty() {
            let (head, key, rest) = SnapshotHeader::read(input)?;
            let (value, rest) = rest.split_at_checked(head.value_size as usize)?;
            input = rest;
            let Some((key, put)) = self.put(&head, key, block.shard, now)? else {
                continue;
            };
            if head.marks.has(ItemFlags::ON_FLASH) && !self.is_on_flash(value)? {
                continue;
            }
            let status = self.store.put(&key, &put, value, now).status;
            self.stored(status, &head, &key, now);
        }
        if self.restored.items >= self.dictionary_at {
            self.store.begin_dictionary(now);
            self.dictionary_at *= 2;
        }
        Some(())
    }

    /// The request to store an item. `Some(None)` if it has expired or was flushed.
    fn put<'k>(
        &mut self,
        head: &SnapshotHeader,
        key: &'k [u8],
        shard: u32,
        now: Now,
    ) -> Option<Option<(HashedKey<'k>, Put)>> {
        let flushed = *self.shift.end.flushed.get(shard as usize)?;
        let is_flushed = flushed != 0 && head.serial <= flushed
            || self.shift.flushed_prefixes.has_flushed(key, head.serial);
        let grace_s = self.grace.grace_s(key);
        let Some(expiry) = self
            .shift
            .expiry(head, grace_s, now)
            .filter(|_| !is_flushed)
        else {
            self.restored.dead += 1;
            return Some(None);
        };
        let put = Put {
            mode: PutMode::Add,
            client_flags: head.client_flags,
            expiry,
            assign_cas: (head.assigned_cas != 0).then_some(head.assigned_cas),
            ..Put::SET
        };
        let key = HashedKey {
            binary: head.marks.has(ItemFlags::BINARY_KEY),
            ..self.store.key(key)
        };
        Some(Some((key, put)))
    }

    /// Checks the reference of an item, and counts the item if its value is gone. `None` if it is no reference.
    fn is_on_flash(&mut self, value: &[u8]) -> Option<bool> {
        let is_reference = value.len() == FlashPlace::SIZE as usize;
        let place = is_reference.then(|| FlashPlace::read(value))?;
        let Some(pages) = self.flash else {
            self.restored.lost += 1;
            return Some(false);
        };
        let is_current = pages.is_current(&place);
        if !is_current {
            // Its page was dropped before the snapshot.
            self.restored.dead += 1;
        }
        Some(is_current)
    }

    fn stored(&mut self, status: PutStatus, head: &SnapshotHeader, key: &HashedKey<'_>, now: Now) {
        if status == PutStatus::Stored {
            self.restored.items += 1;
            let gone_s = u64::try_from(self.shift.gone_s).unwrap_or(0);
            let mut shard = self.store.slot(key.hash).shard.lock();
            shard.settle(head, key, gone_s, now);
        } else {
            self.restored.refused += 1;
        }
    }

    fn begin_large(&mut self, block: &Block, now: Now) -> Option<()> {
        let (head, key, value) = SnapshotHeader::read(&block.contents)?;
        if head.marks.has(ItemFlags::ON_FLASH) {
            // References are short.
            return None;
        }
        let mut large = Large {
            head,
            key: key.into(),
            left: head.value_size as usize,
            upload: None,
        };
        if let Some((key, put)) = self.put(&head, key, block.shard, now)? {
            match self.store.begin_upload(&key, &put, head.value_size, now) {
                Ok(upload) => large.upload = Some(upload),
                Err(_) => self.restored.refused += 1,
            }
        }
        self.large = Some(large);
        self.fill_large(value, now)
    }

    fn fill_large(&mut self, bytes: &[u8], now: Now) -> Option<()> {
        let mut large = self.large.take()?;
        let left = large.left.checked_sub(bytes.len());
        let filled = match (&mut large.upload, left) {
            (Some(upload), Some(_)) => self.store.fill_upload(upload, bytes, now),
            _ => Ok(()),
        };
        let over = left.is_none() || filled.is_err();
        if let Some(upload) = large.upload.take_if(|_| over) {
            self.store.abort_upload(upload);
            self.restored.refused += 1;
        }
        large.left = left?;
        if large.left > 0 {
            self.large = Some(large);
        } else if let Some(upload) = large.upload {
            let status = self.store.finish_upload(upload, now).status;
            self.stored(status, &large.head, &self.store.key(&large.key), now);
        }
        Some(())
    }
}

impl Store {
    /// Prepares an empty store for the items of a snapshot: new serial numbers are above any that
    /// were used before, also by a process that has crashed in this second, at an earlier `second_us`.
    pub fn begin_restore(&self, shift: &TimeShift, second_us: u32) {
        let since_s = match shift.gone_s {
            ..0 => UNKNOWN_TIME_S,
            gone_s => gone_s.saturating_add(1).min(1 << 40),
        };
        let since = since_s.unsigned_abs() * SERIALS_PER_S;
        let since = since + u64::from(second_us);
        let serial = shift.end.serial.saturating_add(since);
        for slot in &self.slots {
            let mut shard = slot.shard.lock();
            shard.serial = shard.serial.max(serial);
        }
    }

    /// Sets a pending flush again.
    pub fn end_restore_of(&self, shift: &TimeShift, now: Now) {
        for slot in &self.slots {
            let mut shard = slot.shard.lock();
            shard.restored_serial = shard.serial;
        }
        let at_s = shift.end.flush_at_unix_s;
        if at_s != 0 {
            self.flush(u32::try_from(shift.uptime_of(at_s)).ok(), now);
        }
    }

    /// Restored items expire `by_s` seconds earlier, also those of a warm restart: the clock was behind their date, and
    /// is set now. Locks a shard for one bucket at a time.
    pub fn expire_restored_earlier(&self, by_s: u32, now: Now) {
        for slot in &self.slots {
            // As in a listing, these bits select the same items while the index grows.
            let bits = slot.shard.lock().dump_bits();
            for bucket in 0..1 << bits {
                slot.shard.lock().expire_earlier(bucket, bits, by_s, now);
            }
        }
    }
}

impl Shard {
    fn expire_earlier(&mut self, bucket: u32, bits: u32, by_s: u32, now: Now) {
        let mut handles = Vec::new();
        self.index
            .for_each_in(bucket, bits, |handle| handles.push(handle));
        for handle in handles {
            let chunk = self.memory.at(handle);
            let header = ItemHeader::read(chunk);
            let expiry_s = header.expiry_s(chunk);
            if expiry_s <= FIRST_UPTIME_S || self.serial_of(header.serial) > self.restored_serial {
                continue;
            }
            let expiry = Expiry::at(expiry_s.saturating_sub(by_s).max(FIRST_UPTIME_S));
            let hash = self.common.hash(header.key(chunk));
            // Needs no memory: the item has a field for its expiry.
            let _ = self.touch(handle, hash, expiry, None, now);
        }
    }
}
