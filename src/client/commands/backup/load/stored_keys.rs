//! The keys that a load has stored, with their CAS values. They are in temporary files, so memory does not grow.
//!
//! An insertion only appends to a log. The first lookup builds a hash table from that log, and later ones update it. A
//! load in which no key exists yet therefore never pays for random access.
//!
//! If the files fail, as on a full disk, no key is found any more. The load then keeps the existing item, and says so.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;

use crate::client::ClientError;
use crate::client::key_file::{failed, temporary_file};

/// `None` if the CAS value is unknown, as on a server with `-C`.
pub(super) type Cas = Option<NonZeroU64>;

/// The hash of a key, which is never 0, and a CAS value. A collision of hashes fails the comparison of CAS values.
type Entry = [[u8; 8]; 2];

const ENTRY_SIZE: u64 = size_of::<Entry>() as u64;

#[derive(Default)]
pub(super) struct StoredKeys {
    hasher: RandomState,
    /// Created by the first insertion.
    files: Option<io::Result<KeyFiles>>,
}

impl StoredKeys {
    pub(super) fn insert(&mut self, key: &[u8], cas: Cas) {
        let entry = [self.hash(key), cas.map_or(0, NonZeroU64::get)];
        self.files.get_or_insert_with(KeyFiles::create);
        self.access(|files| files.append(entry.map(u64::to_le_bytes)));
    }

    /// Returns the CAS value that was last inserted for the key.
    pub(super) fn find(&mut self, key: &[u8]) -> Option<Cas> {
        let hash = self.hash(key);
        self.access(|files| files.find(hash)).flatten()
    }

    pub(super) fn failure(&self) -> Option<ClientError> {
        let cause = self.files.as_ref()?.as_ref().err()?;
        Some(failed(io::Error::other(cause.to_string())))
    }

    fn hash(&self, key: &[u8]) -> u64 {
        self.hasher.hash_one(key).max(1)
    }

    fn access<T>(&mut self, operation: impl FnOnce(&mut KeyFiles) -> io::Result<T>) -> Option<T> {
        let files = self.files.as_mut()?.as_mut().ok()?;
        let result = operation(files);
        result.map_err(|error| self.files = Some(Err(error))).ok()
    }
}

struct KeyFiles {
    log: BufWriter<File>,
    logged_count: u64,
    /// Uses linear probing, and is at most half full.
    table: File,
    slot_count: u64,
    /// Number of entries of the log that are in the table.
    indexed_count: u64,
}

impl KeyFiles {
    fn create() -> io::Result<Self> {
        Ok(Self {
            log: BufWriter::new(temporary_file()?),
            logged_count: 0,
            table: temporary_file()?,
            slot_count: 0,
            indexed_count: 0,
        })
    }

    fn append(&mut self, entry: Entry) -> io::Result<()> {
        self.logged_count += 1;
        self.log.write_all(entry.as_flattened())
    }

    fn find(&mut self, hash: u64) -> io::Result<Option<Cas>> {
        if self.indexed_count < self.logged_count {
            self.update_table()?;
        }
        self.probe(hash).map(|(_, found)| found)
    }

    fn update_table(&mut self) -> io::Result<()> {
        if self.slot_count < 2 * self.logged_count {
            self.slot_count = 6 * self.logged_count;
            self.indexed_count = 0;
            self.table.set_len(0)?;
            self.table.set_len(self.slot_count * ENTRY_SIZE)?;
        }
        self.log.flush()?;
        // Reading ends at the end of the log, where the next entry is appended.
        let mut log = BufReader::new(self.log.get_ref());
        log.seek(SeekFrom::Start(self.indexed_count * ENTRY_SIZE))?;
        for _ in self.indexed_count..self.logged_count {
            let mut entry = Entry::default();
            log.read_exact(entry.as_flattened_mut())?;
            let (offset, _) = self.probe(u64::from_le_bytes(entry[0]))?;
            self.table.write_all_at(entry.as_flattened(), offset)?;
        }
        self.indexed_count = self.logged_count;
        Ok(())
    }

    /// Returns the offset of the slot that has this hash or is free for it, and the CAS value in a used one.
    fn probe(&self, hash: u64) -> io::Result<(u64, Option<Cas>)> {
        let mut slot = hash % self.slot_count;
        loop {
            let offset = slot * ENTRY_SIZE;
            let mut entry = Entry::default();
            self.table.read_exact_at(entry.as_flattened_mut(), offset)?;
            match entry.map(u64::from_le_bytes) {
                [0, _] => return Ok((offset, None)),
                [found, cas] if found == hash => return Ok((offset, Some(NonZeroU64::new(cas)))),
                _ => slot = (slot + 1) % self.slot_count,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn the_last_cas_value_of_each_key_is_found_while_the_table_grows() {
        let mut keys = StoredKeys::default();
        let mut expected = HashMap::new();
        for step in 0..20_000_u64 {
            let key = (step * 7919 % 6007).to_le_bytes();
            if step % 11 == 0 {
                assert_eq!(keys.find(&key), expected.get(&key).copied(), "{step}");
            }
            keys.insert(&key, NonZeroU64::new(step % 5));
            expected.insert(key, NonZeroU64::new(step % 5));
        }
        assert!(keys.failure().is_none());
    }
}
