//! Full stores of large, incompressible values: how many fit, and what a burst of them does to the flash tier.

use std::sync::Arc;

use larder_base::time::{Expiry, Now};
use larder_test_support::scale::everyday_or;

use super::{later, noise, run_maintenance, set, store, value};
use crate::flash::{FlashBucket, FlashPages, PickRule};
use crate::testing::{self, NOW};
use crate::{Put, PutStatus, Store};

/// Value sizes, and how many such items memcached 1.6.45 holds with `-m 64`, with keys of 16 bytes and a TTL. The sizes
/// are the powers of two, common embeddings, round numbers, and the largest values of slab classes, at which memcached
/// wastes least.
const HELD_BY_MEMCACHED: &[(usize, u64)] = &[
    (16, 699_008),
    (32, 559_232),
    (64, 441_472),
    (100, 349_504),
    (128, 279_616),
    (256, 174_720),
    (512, 111_808),
    (869, 71_040),
    (1_000, 56_640),
    (1_024, 56_640),
    (1_109, 56_640),
    (1_405, 45_312),
    (1_536, 36_096),
    (1_781, 36_096),
    (2_048, 28_864),
    (2_245, 28_864),
    (2_800, 23_104),
    (2_829, 23_104),
    (3_072, 18_432),
    (3_500, 18_432),
    (3_557, 18_432),
    (4_096, 14_720),
    (4_469, 14_720),
    (5_500, 11_776),
    (5_605, 11_776),
    (6_144, 9_408),
    (7_000, 9_408),
    (7_029, 9_408),
    (8_192, 7_552),
    (8_805, 7_552),
    (10_000, 6_016),
    (11_029, 6_016),
    (12_288, 4_800),
    (13_805, 4_800),
    (16_384, 3_840),
    (17_277, 3_840),
    (21_621, 3_072),
    (27_045, 2_432),
    (32_768, 1_920),
    (33_829, 1_920),
    (42_309, 1_536),
    (50_000, 1_216),
    (65_536, 960),
    (66_157, 960),
    (100_000, 640),
    (129_301, 512),
    (131_072, 384),
    (262_144, 192),
    (524_288, 124),
    (1_000_000, 63),
];

/// Fills a store of 64 MiB with values of one size, and a quarter beyond. Returns the number that it then holds.
fn held_items(size: usize) -> u64 {
    let mut config = testing::config(64);
    config.compress = false;
    let store = store(&config);
    let value = noise(size);
    let put = Put {
        expiry: Expiry::from_wire(86_400, NOW),
        ..Put::SET
    };
    let batch_size = ((2 << 20) / (size + 60)).max(1);
    let mut count = 0;
    let mut end = usize::MAX;
    while count < end {
        let now = later(u32::try_from(count / batch_size).unwrap());
        for number in count..count + batch_size {
            let key = format!("k{number:015}");
            let reply = store.put(&store.key(key.as_bytes()), &put, &value, now);
            assert_eq!(reply.status, PutStatus::Stored);
        }
        count += batch_size;
        run_maintenance(&store, now);
        if store.totals().evicted > 0 {
            end = end.min(count * 5 / 4);
        }
    }
    store.totals().curr_items
}

#[test]
fn values_of_every_size_are_about_as_dense_as_in_memcached() {
    let sizes = HELD_BY_MEMCACHED.iter().rev().step_by(everyday_or(6, 1));
    let too_few = sizes.filter_map(|&(size, expected)| {
        let ratio = held_items(size) as f64 / expected as f64;
        let goal = if size < 8 << 10 { 0.965 } else { 0.98 };
        (ratio < goal).then(|| format!("{size} bytes: {ratio:.3}"))
    });
    assert_eq!(too_few.collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn small_values_that_are_chains_are_compressed_in_the_background() {
    let store = store(&testing::config(16));
    let page = |number: usize| format!("<li class=\"row\">entry {number:08}</li>").repeat(80);
    assert_eq!(page(0).len(), 2800);
    for number in 0..4800 {
        set(
            &store,
            number.to_string().as_bytes(),
            page(number).as_bytes(),
            NOW,
        );
    }
    for second in 1..40 {
        run_maintenance(&store, later(second));
    }
    let totals = store.totals();
    assert!(totals.compressed_items > 500, "{totals:?}");
    assert_eq!(value(&store, b"0", later(40)).unwrap(), page(0).as_bytes());
    store.check();
}

const CHUNK_SIZE: usize = 200_000;

const ALL_VALUES: PickRule = PickRule {
    item_size: 512,
    idle_min_s: 0,
};

fn move_all_to_flash(store: &Store, pages: &FlashPages, now: Now) {
    for (item, pin) in store.pick_for_flash(0, &ALL_VALUES, u64::MAX, now) {
        let place = pages.reference(0, 0, pin.remaining);
        store.unpin(pin);
        assert!(store.move_to_flash(&item, place, now));
    }
}

#[test]
fn a_burst_that_outruns_the_flash_writer_evicts_no_value_on_flash() {
    let store = store(&testing::config(8));
    let pages = Arc::new(FlashPages::new(vec![FlashBucket::Default], 1 << 30));
    pages.open(0, 1, FlashBucket::Default);
    store.set_flash(Some(Arc::clone(&pages)));
    let chunk = noise(CHUNK_SIZE);
    let keys: Vec<String> = (0..600).map(|number| format!("chunk:{number}")).collect();
    for key in &keys {
        set(&store, key.as_bytes(), &chunk, NOW);
        move_all_to_flash(&store, &pages, NOW);
    }
    // The writer holds the oldest values of the burst, and the retention rule protects the others.
    let mut picked = Vec::new();
    for number in 0..100 {
        let now = later(10 + number / 10);
        let reply = set(&store, format!("burst:{number}").as_bytes(), &chunk, now);
        assert_eq!(reply.status, PutStatus::Stored);
        if number < 24 {
            picked.extend(store.pick_for_flash(0, &ALL_VALUES, u64::MAX, now));
        }
    }
    assert!(store.totals().evicted > 0);
    let is_on_flash = |key: &&String| {
        let key = store.key(key.as_bytes());
        let place = store.flash_place(key.bytes, key.hash, false, later(20));
        place.is_some()
    };
    assert_eq!(keys.iter().filter(is_on_flash).count(), keys.len());
    for (_, pin) in picked {
        store.unpin(pin);
    }
    store.check();
}
