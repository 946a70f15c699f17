//! Measures what the items of another server would take in a full cache, by storing one at a time.

use std::io;

use larder_base::limits::{COMPRESS_SIZE_MAX_DEFAULT, COMPRESSED_VALUE_SIZE_MAX};
use larder_base::time::Now;

use super::codec::lz4::Effort;
use crate::api::{Delete, Put};
use crate::{SharedDictionaries, Store, StoreConfig};

const NOW: Now = Now {
    uptime_s: 100,
    unix_s: 1_700_000_000,
};

/// Bytes of the index for each item, with its share of the overflow lines.
const INDEX_ENTRY_SIZE: u32 = 8;

/// A store with the daemon's default settings.
#[derive(Debug)]
pub struct SizeTrial(Store);

impl SizeTrial {
    /// Values up to this size share a dictionary.
    pub const SMALL_SIZE_MAX: usize = COMPRESSED_VALUE_SIZE_MAX;

    /// Larger values are never compressed.
    pub const SIZE_MAX: u32 = COMPRESS_SIZE_MAX_DEFAULT;

    /// Trains a dictionary on a uniform sample of the small values, if they are worth one.
    pub fn new<'v>(values: impl Iterator<Item = &'v [u8]>) -> io::Result<Self> {
        let store = Store::new(&StoreConfig {
            item_size_max: 2 * Self::SIZE_MAX,
            ..StoreConfig::default()
        })?;
        store.set_compression(Self::SIZE_MAX, SharedDictionaries::Allowed);
        for (number, value) in values.enumerate() {
            store.put(&store.key(&number.to_le_bytes()), &Put::SET, value, NOW);
        }
        while store.renew_dictionary(NOW).has_more() {}
        Ok(Self(store))
    }

    /// The bytes that an item takes once it is cold. `None` if it is too large for the store.
    pub fn memory_of(&self, key: &[u8], put: &Put, value: &[u8]) -> Option<u32> {
        let store = &self.0;
        let key = store.key(key);
        store.compress_and_put(&key, put, value, Some(Effort::Fast), NOW, |_, _| ());
        store.compress_large(&key, NOW);
        let shard = store.slot(key.hash).lock(NOW);
        let found = shard.items.find(key.bytes, key.hash.0)?;
        let size = shard.items.memory_size(found.handle, &found.header);
        drop(shard);
        store.delete(&key, &Delete::default(), NOW);
        Some(size + INDEX_ENTRY_SIZE)
    }
}
