//! Test support for the store, shared by unit tests and fuzz targets.
//!
//! This file has a default configuration and shorthands for common operations, which the feature `testing` offers to
//! other crates. That feature also reaches the benchmarks, so it must not enable the other files, which hook into the
//! allocator. `model.rs` compares a store with a plain
//! map under arbitrary operations; start reading there. `check.rs` verifies the structural invariants of a shard, and
//! `hostile.rs` makes allocations disturb the item that a request is working on.

#[cfg(any(test, fuzzing))]
pub(super) mod check;
#[cfg(any(test, fuzzing))]
pub(super) mod hostile;
#[cfg(any(test, fuzzing))]
pub mod model;

use larder_base::time::Now;

use super::{
    Fetch, Fetched, Hit, LruPolicy, Miss, Pin, Put, PutReply, PutStatus, Renumbering, Store,
    StoreConfig,
};

pub const NOW: Now = Now {
    uptime_s: 100,
    unix_s: 1_700_000_000,
};

/// The daemon's default configuration, with a memory limit in MiB, two workers and a fixed hash seed.
pub fn config(megabytes: u64) -> StoreConfig {
    StoreConfig {
        memory_limit: megabytes << 20,
        workers: 2,
        compress: true,
        hash_seed: Some(1),
        ..StoreConfig::default()
    }
}

/// A configuration in both forms that disable eviction: `-M` and the policy `noeviction`.
pub fn without_eviction(config: StoreConfig) -> [StoreConfig; 2] {
    let mut by_policy = config.clone();
    by_policy.lru.policy = LruPolicy::NoEviction;
    let by_option = StoreConfig {
        evict: false,
        ..config
    };
    [by_option, by_policy]
}

pub fn fetch<R>(
    store: &Store,
    key: &[u8],
    now: Now,
    visit: impl FnOnce(&mut Hit<'_>) -> R,
) -> Result<R, Miss> {
    store.fetch(
        &store.key(key),
        now,
        &Fetch::default(),
        |found| match found {
            Fetched::Hit(hit) => Ok(visit(hit)),
            Fetched::Miss(miss) => Err(*miss),
        },
    )
}

pub fn pin(store: &Store, key: &[u8], now: Now) -> Option<Pin> {
    fetch(store, key, now, |hit| hit.pin()).ok()
}

pub fn value_of(hit: &Hit<'_>) -> Vec<u8> {
    let mut value = Vec::new();
    hit.copy_value(&mut value);
    value
}

/// Stores a value as an upload of one part.
pub fn upload(
    store: &Store,
    key: &[u8],
    put: &Put,
    value: &[u8],
    now: Now,
) -> Result<PutReply, PutStatus> {
    let size = u32::try_from(value.len()).unwrap_or(u32::MAX);
    let mut upload = store.begin_upload(&store.key(key), put, size, now)?;
    match store.fill_upload(&mut upload, value, now) {
        Ok(()) => Ok(store.finish_upload(upload, now)),
        Err(status) => {
            store.abort_upload(upload);
            Err(status)
        }
    }
}

/// Reads the rest of a pinned value in parts of this size, and unpins it.
pub fn send(store: &Store, mut pin: Pin, part_size: usize) -> Vec<u8> {
    let mut sent = Vec::new();
    while pin.remaining > 0 {
        store.read_pin(&mut pin, part_size, &mut sent);
    }
    store.unpin(pin);
    sent
}

/// [`Store::renumber`] on one thread.
pub fn renumber(store: &Store, random: u64) -> Renumbering {
    store.renumber(random, |work| (0..store.shard_count()).for_each(work))
}

pub fn used_chunks(store: &Store) -> u64 {
    let classes = store.class_stats(NOW);
    classes.iter().map(|class| class.used_chunks).sum()
}
