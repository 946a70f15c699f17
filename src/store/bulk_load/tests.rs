//! Tests of bulk loads without a maintenance thread, or with maintenance running at the worst moments.

use super::*;
use crate::SharedDictionaries;
use crate::flash::{FlashBucket, FlashPages};
use crate::slot::Exempt;
use crate::testing::{self, NOW};
use crate::tests::{SET, later, set, store, value};
use crate::{Delete, PutStatus};

pub(super) fn compressing(megabytes: u64) -> Store {
    store(&testing::config(megabytes))
}

pub(super) fn key(number: usize) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

/// About 1,000 bytes, of which `kind` selects the shared text.
fn record(kind: usize, number: usize) -> Vec<u8> {
    let field = |field: usize| {
        let name = (kind * 100 + field + 1).wrapping_mul(0x9E37_79B9) % (1 << 32);
        let value = number * 7919 % (field * 31 + 2);
        format!(
            "{name:08x}{:08x}{:08x}{:08x}={value};",
            name / 3,
            name / 7,
            name / 11
        )
    };
    (0..27).map(field).collect::<String>().into_bytes()
}

pub(super) fn load_one(store: &Store, load: &BulkLoad, number: usize, value: &[u8]) {
    load.announce(value.len() as u64);
    while store.make_room(load, NOW) == RoomStep::More {}
    let key = key(number);
    let reply = match load.is_compressing() {
        true => store.put_compressed(&store.key(&key), &SET, value, NOW),
        false => store.put(&store.key(&key), &SET, value, NOW),
    };
    assert_eq!(reply.status, PutStatus::Stored, "{number}");
}

#[test]
fn three_times_the_memory_is_loaded_with_and_without_maintenance() {
    for maintenance_interval in [usize::MAX, 10] {
        let store = compressing(2);
        let load = BulkLoad::new(LoadSource::Transfer);
        for number in 0..6000 {
            load_one(&store, &load, number, &record(0, number));
            if (number + 1) % maintenance_interval == 0 {
                store.maintenance(later(u32::try_from(number / 1000).unwrap()));
            }
        }
        for number in 0..6000 {
            assert_eq!(value(&store, &key(number), NOW), Ok(record(0, number)));
        }
        store.check();
    }
}

#[test]
fn the_dictionary_follows_a_change_of_the_values() {
    let store = compressing(2);
    let load = BulkLoad::new(LoadSource::Transfer);
    for number in 0..5000 {
        load_one(&store, &load, number, &record(number / 2500, number));
    }
    assert_eq!(store.totals().curr_items, 5000);
    store.check();
}

#[test]
fn a_load_into_a_full_cache_gets_its_own_dictionary() {
    const EARLIER: Now = Now {
        uptime_s: NOW.uptime_s - 60,
        unix_s: NOW.unix_s - 60,
    };
    let store = compressing(2);
    let hasher = ahash::RandomState::with_seeds(1, 2, 3, 4);
    for number in 10_000..13_000 {
        let noise = (0..125).flat_map(|at| hasher.hash_one((number, at)).to_le_bytes());
        set(&store, &key(number), &Vec::from_iter(noise), EARLIER);
    }
    let load = BulkLoad::new(LoadSource::Transfer);
    for number in 0..4000 {
        load_one(&store, &load, number, &record(0, number));
    }
    let kept = (0..4000).filter(|number| value(&store, &key(*number), NOW).is_ok());
    assert_eq!(kept.count(), 4000);
}

#[test]
fn the_working_set_of_a_running_server_stays_plain() {
    for (source, is_compressed) in [(LoadSource::Transfer, false), (LoadSource::Snapshot, true)] {
        let store = compressing(2);
        set(&store, b"hot", &record(0, 0), NOW);
        for _ in 0..2 {
            assert!(value(&store, b"hot", NOW).is_ok());
        }
        let load = BulkLoad::new(source);
        for number in 0..5500 {
            load_one(&store, &load, number, &record(0, number));
        }
        let found = store.slots[0]
            .lock_without_flush(Exempt::Test)
            .items
            .find(b"hot", store.hash(b"hot").0)
            .unwrap();
        assert_eq!(
            found.header.has(crate::item::State::COMPRESSED),
            is_compressed
        );
    }
}

#[test]
fn nothing_is_compressed_while_compression_is_off_or_limited_to_smaller_values() {
    for size_max in [0, 500] {
        let store = compressing(2);
        store.set_compression(size_max, SharedDictionaries::Allowed);
        let load = BulkLoad::new(LoadSource::Transfer);
        for number in 0..3000 {
            load_one(&store, &load, number, &record(0, number));
        }
        assert_eq!(store.totals().compressed_items, 0, "{size_max}");
    }
}

#[test]
fn a_load_that_outruns_the_flash_tier_compresses_above_its_threshold() {
    let store = compressing(2);
    store.set_flash(Some(Arc::new(FlashPages::new(
        vec![FlashBucket::Default],
        64 << 20,
    ))));
    store.set_compression(512, SharedDictionaries::Allowed);
    let load = BulkLoad::new(LoadSource::Transfer);
    for number in 0..2500 {
        load_one(&store, &load, number, &record(0, number));
    }
    assert_eq!(store.totals().curr_items, 2500);
}

#[test]
fn an_item_that_changes_during_a_step_keeps_its_new_value() {
    let store = compressing(2);
    store.compress_with(record(0, 0));
    let copied = [0, 1, 2].map(|number| {
        set(&store, &key(number), &record(0, 0), NOW);
        let shard = store.lock(0, NOW);
        let found = shard
            .items
            .find(&key(number), store.hash(&key(number)).0)
            .unwrap();
        shard.copy_item(found.handle, &found.header)
    });
    set(&store, &key(1), &record(0, 1), NOW);
    store.delete(&store.key(&key(2)), &Delete::default(), NOW);
    for item in &copied {
        store.compress_small(item, Effort::Thorough, NOW);
    }
    assert_eq!(store.totals().compressed_items, 1);
    assert_eq!(value(&store, &key(1), NOW), Ok(record(0, 1)));
    assert!(value(&store, &key(2), NOW).is_err());
}

#[test]
fn a_huge_batch_leaves_part_of_its_work_to_the_following_ones() {
    let store = compressing(8);
    store.compress_with(record(0, 0));
    for number in 0..30_000 {
        store.put_compressed(&store.key(&key(number)), &SET, &record(0, number), NOW);
    }
    let load = BulkLoad::new(LoadSource::Transfer);
    let has_finished_pass_after = |size| {
        load.announce(size);
        while store.make_room(&load, NOW) == RoomStep::More {}
        let state = load.state.lock();
        state.pass_dictionaries.is_some() && state.cursor.is_none()
    };
    assert!(store.totals().curr_items * 1000 > BATCH_WORK_MAX);
    assert!(!has_finished_pass_after(16 << 20));
    assert!((0..3).any(|_| has_finished_pass_after(1 << 20)));
}
