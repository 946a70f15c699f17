//! Tests of the eviction order, and of page moves between chunk classes.

use std::cell::RefCell;

use larder_base::time::{Expiry, Now};

use super::page_mover::{EvacuationPurpose, EvacuationStep};
use crate::compress::tests::compressing;
use crate::shard::Evict;
use crate::slot::Exempt;
use crate::testing;
use crate::testing::NOW;
use crate::tests::{SET, later, noise, run_maintenance, set, store, value};
use crate::{
    BalanceConfig, Delete, Fetch, LruConfig, LruPolicy, Put, PutStatus, Reassign,
    SharedDictionaries, Store, StoreConfig,
};

fn store_by(policy: LruPolicy) -> Store {
    let plain = testing::config(8);
    store(&StoreConfig {
        lru: LruConfig {
            policy,
            ..plain.lru
        },
        ..plain
    })
}

/// Stores new items with values of `size` bytes until something has been evicted.
fn fill(store: &Store, size: usize, now: Now) {
    let mut number = 0;
    while store.totals().evicted == 0 {
        let key = format!("filler {size} {number}");
        set(store, key.as_bytes(), &noise(size), now);
        number += 1;
    }
}

#[test]
fn a_class_without_victims_is_no_donor_again_until_the_next_tick() {
    let store = store(&testing::config(8));
    fill(&store, 5000, NOW);
    for number in 0..2000 {
        set(
            &store,
            format!("recent {number:04}").as_bytes(),
            &noise(300),
            later(1),
        );
    }
    let key = store.key(b"recent 0000");
    let mut shard = store.slot(key.hash).lock(later(1));
    let handle = shard.items.find(key.bytes, key.hash.0).unwrap().handle;
    let donor = shard.items.chunk_class_of(handle);
    shard.cancel_evacuation();
    shard.eviction.ranking.reset();
    assert!(shard.try_evacuate_from(donor, EvacuationPurpose::request(Evict::Old), later(1)));
    let mut steps = std::iter::repeat_with(|| shard.evacuation_step(later(1)));
    assert_eq!(
        steps.find(|step| *step != EvacuationStep::Unfinished),
        Some(EvacuationStep::Idle)
    );
    assert!(shard.eviction.ranking.contenders().all(|id| id != donor));
    shard.eviction.ranking.reset();
    assert!(shard.eviction.ranking.contenders().any(|id| id == donor));
}

#[test]
fn moving_a_page_evicts_only_the_least_useful_items() {
    let store = store(&testing::config(8));
    fill(&store, 100, NOW);
    // These keys have the same length as those of `fill`, so that all items have the same size.
    let keys: Vec<String> = (0..400)
        .map(|number| format!("wanted {number:09}"))
        .collect();
    let mut class = 0;
    for key in &keys {
        class = set(&store, key.as_bytes(), &noise(100), later(1)).class;
        // Store other items in between, so that the wanted keys are spread over all pages, not only the newest.
        for other in 0..20 {
            let other = format!("{}{other:02}", key.replace("wanted ", "other"));
            set(&store, other.as_bytes(), &noise(100), later(1));
        }
    }
    for key in &keys {
        for _ in 0..2 {
            assert!(value(&store, key.as_bytes(), later(2)).is_ok(), "{key}");
        }
    }
    for _ in 0..40 {
        store.reassign_pages(i32::from(class), 0, 1, later(2));
    }
    let lost = |key: &&String| value(&store, key.as_bytes(), later(2)).is_err();
    assert_eq!(keys.iter().filter(lost).count(), 0);
    let totals = store.totals();
    assert!(totals.general.slabs_moved >= 40 && totals.general.reassign_rescues > 0);
    store.check();
}

/// Stores small and large items, with similar total bytes, for a minute. Returns the number of large items left and the
/// number of pages moved.
fn after_mixed_sizes(change: impl Fn(&mut BalanceConfig)) -> (u64, u64) {
    let mut config = testing::config(8);
    // This leaves the most items to the size weights.
    config.short_retention = true;
    change(&mut config.balance);
    let store = store(&config);
    let mut class = 0;
    for second in 0..60 {
        for number in 0..1500 {
            let size = if number % 30 == 29 { 4000 } else { 100 };
            let key = format!("{second} {number}");
            let reply = set(&store, key.as_bytes(), &noise(size), later(second));
            class = reply.class.max(class);
        }
        run_maintenance(&store, later(second));
    }
    store.check();
    let stats = &store.class_stats(later(60))[usize::from(class)];
    let left = stats.number_hot + stats.number_warm + stats.number_cold;
    (left, store.totals().general.slabs_moved)
}

#[test]
fn without_reassign_no_page_moves_automatically() {
    let (_, moved) = after_mixed_sizes(|_| {});
    assert!(moved > 0);
    let (left, moved) = after_mixed_sizes(|balance| balance.reassign = false);
    assert!(left > 0 && moved == 0, "{left} {moved}");
}

#[test]
fn a_higher_size_bias_evicts_large_items_sooner() {
    let large_items_left = |size_bias| after_mixed_sizes(|balance| balance.size_bias = size_bias).0;
    // Test biases up to 0.5 only. In this workload, a higher bias takes no further pages from the large items.
    let alike = large_items_left(0.0);
    let a_little = large_items_left(0.2);
    let by_root = large_items_left(0.5);
    assert!(
        a_little < alike * 5 / 6 && by_root < a_little * 5 / 6,
        "{alike}, {a_little}, {by_root}"
    );
}

#[test]
fn short_retention_protects_a_quarter_of_the_memory_instead_of_half() {
    // Small and large items take equal parts of the traffic, which turns the memory over in about 32 seconds.
    let oldest_large_item_s = |is_short| {
        let store = store(&StoreConfig {
            compress: false,
            ..testing::config(8)
        });
        store.set_short_retention(is_short);
        for second in 0..100 {
            for number in 0..16 {
                set(
                    &store,
                    format!("{second} {number}").as_bytes(),
                    &noise(8000),
                    later(second),
                );
            }
            scan(&store, &format!("row {second}"), 750, later(second));
        }
        let is_kept =
            |second: &u32| value(&store, format!("{second} 0").as_bytes(), later(100)).is_ok();
        (0..100).rev().take_while(is_kept).count()
    };
    let [short, long] = [true, false].map(oldest_large_item_s);
    assert!((8..16).contains(&short) && long >= 16, "{short} {long}");
}

/// Stores this many items that are never requested, and runs maintenance.
fn scan(store: &Store, name: &str, count: u32, now: Now) {
    for number in 0..count {
        let key = format!("{name} {number}");
        set(store, key.as_bytes(), &noise(100), now);
        if number % 1000 == 0 {
            run_maintenance(store, now);
        }
    }
}

/// Counts the items with one hit that survive a scan of items that are never read.
fn hit_items_left(policy: LruPolicy) -> usize {
    let store = store_by(policy);
    let keys: Vec<String> = (0..10_000).map(|number| format!("hit {number}")).collect();
    for key in &keys {
        set(&store, key.as_bytes(), &noise(100), NOW);
        assert!(value(&store, key.as_bytes(), NOW).is_ok());
    }
    scan(&store, "scan", 150_000, later(1));
    store.check();
    let is_there = |key: &&String| value(&store, key.as_bytes(), later(1)).is_ok();
    keys.iter().filter(is_there).count()
}

#[test]
fn items_hit_once_survive_a_scan_with_s3fifo_but_not_with_segmented() {
    assert!(hit_items_left(LruPolicy::S3Fifo) > 9000);
    assert!(hit_items_left(LruPolicy::Segmented) < 1000);
}

#[test]
fn s3fifo_keeps_items_that_return_soon() {
    let store = store_by(LruPolicy::S3Fifo);
    scan(&store, "first", 60_000, NOW);
    scan(&store, "scan", 100_000, later(1));
    // These keys were evicted recently: about half of the items that were stored after them are still in memory.
    let keys: Vec<String> = (35_000..37_000).map(|n| format!("scan {n}")).collect();
    let mut gone = 0;
    for key in &keys {
        gone += usize::from(value(&store, key.as_bytes(), later(1)).is_err());
        set(&store, key.as_bytes(), &noise(100), later(1));
    }
    // Nearly all of the keys must be gone. About one in eight thousand is still cached, because a false positive in the
    // ghost queue put it in WARM.
    assert!(gone > 1980, "{gone}");
    scan(&store, "other", 100_000, later(1));
    let is_there = |key: &&String| value(&store, key.as_bytes(), later(1)).is_ok();
    assert!(keys.iter().filter(is_there).count() > 1900);
    store.check();
}

#[test]
fn volatile_ttl_evicts_the_items_that_expire_first() {
    let store = store_by(LruPolicy::VolatileTtl);
    let soon = |number: u32| number.is_multiple_of(4);
    let keys: Vec<String> = (0..20_000).map(|number| format!("key {number}")).collect();
    for (key, number) in keys.iter().zip(0..) {
        let request = Put {
            expiry: Expiry::at(if soon(number) { 10_000 } else { 20_000 }),
            ..SET
        };
        store.put(&store.key(key.as_bytes()), &request, &noise(100), NOW);
    }
    fill_with_expiry(&store, 2000, 30_000);
    let mut lost = [0, 0];
    for (key, number) in keys.iter().zip(0..) {
        if value(&store, key.as_bytes(), NOW).is_err() {
            lost[usize::from(soon(number))] += 1;
        }
    }
    // A few items with the later expiry are evicted too, because some samples contain no item that expires soon.
    assert!(lost[1] > 1000 && lost[0] < 200, "{lost:?}");
    store.check();
}

/// Stores an item that expires at this second of uptime. Zero means never.
fn set_until(store: &Store, key: &str, size: usize, expiry_s: u32) {
    let expiry = match expiry_s {
        0 => Expiry::NEVER,
        _ => Expiry::at(expiry_s),
    };
    let request = Put { expiry, ..SET };
    let reply = store.put(&store.key(key.as_bytes()), &request, &noise(size), NOW);
    assert_eq!(reply.status, PutStatus::Stored, "{key}");
}

fn touch(store: &Store, key: &str, expiry: Expiry) {
    let fetch = Fetch {
        touch: Some(expiry),
        ..Fetch::default()
    };
    let key = store.key(key.as_bytes());
    store.fetch(&key, NOW, &fetch, |_| ());
}

/// Counts how many of the first `count` items with this name are missing.
fn lost(store: &Store, name: &str, count: u32) -> usize {
    let is_gone = |number: &u32| value(store, format!("{name} {number}").as_bytes(), NOW).is_err();
    (0..count).filter(is_gone).count()
}

#[test]
fn volatile_ttl_evicts_permanent_items_last() {
    let store = store_by(LruPolicy::VolatileTtl);
    for number in 0..30_000 {
        set_until(&store, &format!("permanent {number}"), 100, 0);
        if number % 100 == 0 {
            set_until(&store, &format!("expiring {number}"), 100, 10_000);
            set_until(&store, &format!("kept {}", number / 100), 100, 10_000);
            set_until(&store, &format!("limited {}", number / 100), 100, 0);
        }
    }
    for number in 0..300 {
        touch(&store, &format!("kept {number}"), Expiry::NEVER);
        touch(&store, &format!("limited {number}"), Expiry::at(5000));
    }
    fill_with_expiry(&store, 20_000, 30_000);
    assert_eq!(lost(&store, "permanent", 30_000), 0);
    assert_eq!(lost(&store, "kept", 300), 0);
    // The `limited` items expire first, but only some of them must be gone. They are adjacent in the queue, and each
    // eviction removes only one of the 16 items that it samples.
    assert!(lost(&store, "limited", 300) > 50);
    store.check();
    // Without items that expire, the oldest permanent ones are evicted.
    for number in 30_000..90_000 {
        set_until(&store, &format!("permanent {number}"), 100, 0);
    }
    let lost = lost(&store, "permanent", 30_000);
    assert!(lost > 15_000, "{lost}");
    store.check();
}

#[test]
fn volatile_ttl_moves_no_page_at_the_expense_of_permanent_items() {
    let store = store_by(LruPolicy::VolatileTtl);
    for number in 0..20_000 {
        set_until(&store, &format!("permanent {number}"), 100, 0);
    }
    for number in 0..5000 {
        set_until(&store, &format!("page {number}"), 3000, 10_000);
    }
    assert!(store.totals().evicted > 2000);
    // The new items need the memory that the items named `page N` occupy.
    for number in 0..15_000 {
        set_until(&store, &format!("new {number}"), 100, 0);
    }
    assert_eq!(lost(&store, "permanent", 20_000), 0);
    assert_eq!(lost(&store, "new", 15_000), 0);
    store.check();
}

#[test]
fn volatile_ttl_applies_to_items_that_were_stored_before() {
    let store = store_by(LruPolicy::Segmented);
    for number in 0..20_000 {
        set_until(&store, &format!("permanent {number}"), 100, 0);
        set_until(&store, &format!("expiring {number}"), 100, 10_000);
        if number % 1000 == 0 {
            run_maintenance(&store, NOW);
        }
    }
    assert_eq!(store.totals().evicted, 0);
    store.set_crawler(false);
    store.set_lru(LruConfig {
        policy: LruPolicy::VolatileTtl,
        ..store.lru()
    });
    run_maintenance(&store, later(1));
    store.check();
    for number in 0..24_000 {
        set_until(&store, &format!("new {number}"), 100, 0);
    }
    assert_eq!(lost(&store, "permanent", 20_000), 0);
    assert!(lost(&store, "expiring", 20_000) > 3000);
    store.check();
}

/// Stores items that expire at `expiry_s` until the store has counted `evictions` evictions.
fn fill_with_expiry(store: &Store, evictions: u64, expiry_s: u32) {
    let mut number = 0;
    while store.totals().evicted < evictions {
        let key = format!("new {number}");
        let request = Put {
            expiry: Expiry::at(expiry_s),
            ..SET
        };
        store.put(&store.key(key.as_bytes()), &request, &noise(100), NOW);
        number += 1;
    }
}

#[test]
fn noeviction_rejects_writes_until_the_policy_changes() {
    let store = store_by(LruPolicy::NoEviction);
    let mut number = 0;
    let mut next = || {
        number += 1;
        set(&store, number.to_string().as_bytes(), &[1; 1000], NOW).status
    };
    while next() == PutStatus::Stored {}
    assert_eq!(next(), PutStatus::NoMemory);
    assert_eq!(store.totals().evicted, 0);
    store.set_lru(LruConfig {
        policy: LruPolicy::Segmented,
        ..store.lru()
    });
    assert_eq!(next(), PutStatus::Stored);
    assert_eq!(store.totals().evicted, 1);
}

#[test]
fn sessions_stay_beside_a_stream_of_web_pages() {
    let store = store(&testing::config(16));
    let sessions: Vec<String> = (0..750).map(|user| format!("session {user}")).collect();
    for (session, user) in sessions.iter().zip(0..) {
        set(
            &store,
            session.as_bytes(),
            &noise(300 + user * 37 % 1200),
            NOW,
        );
    }
    for page in 0..10_000_u32 {
        let now = later(page / 100);
        let size = 2000 + page as usize * 7919 % 20_000;
        set(&store, format!("page {page}").as_bytes(), &noise(size), now);
        if page % 100 == 0 {
            run_maintenance(&store, now);
        }
    }
    store.check();
    let is_there = |key: &&String| value(&store, key.as_bytes(), later(100)).is_ok();
    let left = sessions.iter().filter(is_there).count();
    assert!(left > 700, "{left} of {}", sessions.len());
}

/// The classes of the web pages keep running out of old items. That must not put the idle sessions at risk.
#[test]
fn idle_small_sessions_stay_while_web_pages_of_many_sizes_are_read() {
    let store = store(&testing::config(16));
    let sessions: Vec<String> = (0..750).map(|user| format!("session {user}")).collect();
    for (session, user) in sessions.iter().zip(0..) {
        set(
            &store,
            session.as_bytes(),
            &noise(300 + user * 37 % 1200),
            NOW,
        );
    }
    let text = noise(120_000);
    for view in 0..15_000 {
        let now = later(view / 100);
        let page = store.common.draw(view, 10_000);
        let page = page * page / 10_000 * page / 10_000;
        let key = format!("page {page}");
        if testing::fetch(&store, key.as_bytes(), now, |_| ()).is_err() {
            let size = 2000 << store.common.draw((page, "size"), 6);
            let size = size + store.common.draw((page, "more"), size);
            testing::upload(
                &store,
                key.as_bytes(),
                &SET,
                &text[..text.len().min(size as usize)],
                now,
            )
            .unwrap();
        }
        if view % 25 == 0 {
            run_maintenance(&store, now);
        }
    }
    let is_lost = |key: &&String| value(&store, key.as_bytes(), later(150)).is_err();
    let lost = sessions.iter().filter(is_lost).count();
    assert!(lost < 10, "{lost}");
}

/// Stores idle sessions and a slow stream of pages. After `pages_before` of them comes `interlude`, which gets the time
/// and returns the seconds that it has taken. Returns how many sessions are lost.
fn sessions_lost_around(pages_before: u32, interlude: fn(&Store, u32) -> u32) -> usize {
    let store = store(&testing::config(16));
    let key = |user| format!("user {user}").into_bytes();
    for user in 0..2000 {
        set(&store, &key(user), &noise(1000), NOW);
    }
    let mut second = 0;
    for page in 0..pages_before + 2500 {
        if page == pages_before {
            second += interlude(&store, second);
        }
        let name = format!("page {page}");
        set(&store, name.as_bytes(), &noise(10_000), later(second));
        if page % 10 == 0 {
            run_maintenance(&store, later(second));
            second += 1;
        }
    }
    let is_lost = |user: &u32| value(&store, &key(*user), later(second)).is_err();
    (0..2000).filter(is_lost).count()
}

fn overwrite_one_value(store: &Store, second: u32) -> u32 {
    for _ in 0..25_000 {
        set(store, b"report", &[0; 20_000], later(second));
    }
    0
}

fn reread_a_few_values(store: &Store, second: u32) -> u32 {
    let keys = (0..200).map(|number| format!("report {number}"));
    for key in keys.clone() {
        set(store, key.as_bytes(), &noise(20_000), later(second));
    }
    for (key, count) in keys.cycle().zip(0..25_000) {
        testing::fetch(store, key.as_bytes(), later(second + count / 2500), |_| ()).unwrap();
    }
    10
}

fn let_values_expire(store: &Store, second: u32) -> u32 {
    for count in 0..25_000 {
        let now = later(second + count / 25);
        let put = Put {
            expiry: Expiry::from_wire(1, now),
            ..SET
        };
        let key = format!("lock {count}");
        store.put(&store.key(key.as_bytes()), &put, &[0; 20_000], now);
        if count % 25 == 0 {
            run_maintenance(store, now);
        }
    }
    1000
}

#[test]
fn idle_sessions_do_not_go_stale_while_nothing_competes_for_the_memory() {
    for pages_before in [0, 2000] {
        let lost = [
            |_: &Store, _| 0,
            |_: &Store, _| 8 * 3600,
            overwrite_one_value,
            reread_a_few_values,
            let_values_expire,
        ]
        .map(|interlude| sessions_lost_around(pages_before, interlude));
        assert_eq!(lost, [0; 5], "after {pages_before} pages");
    }
}

/// The sessions' class gives up a page for which it has no use. It must then grow again, and not evict them.
#[test]
fn a_few_sessions_have_no_cooldown() {
    let store = store(&testing::config(40));
    let key = |user: u32| format!("user {user:05}");
    for user in 0..400 {
        set(&store, key(user).as_bytes(), &noise(1000), NOW);
    }
    let mut pages = (0..).map(|page: u32| format!("page {page}"));
    let mut store_pages = |count| {
        for page in pages.by_ref().take(count) {
            set(&store, page.as_bytes(), &noise(20_000), NOW);
        }
    };
    store_pages(2500);
    // These make one free page, which is too little to count as spare.
    for user in (0..400).step_by(20) {
        store.delete(&store.key(key(user).as_bytes()), &Delete::default(), NOW);
    }
    store_pages(200);
    for user in 400..440 {
        set(&store, key(user).as_bytes(), &noise(1000), NOW);
    }
    let is_lost =
        |user: &u32| !user.is_multiple_of(20) && value(&store, key(*user).as_bytes(), NOW).is_err();
    assert_eq!((0..440).filter(is_lost).count(), 0);
}

/// Returns a store in which only the age of items decides which class loses a page.
fn store_without_size_bias() -> Store {
    let mut config = testing::config(8);
    config.balance.size_bias = 0.0;
    store(&config)
}

/// Returns a store with 5,000 sessions that have been read, most of which are in COLD.
fn store_with_cold_sessions() -> Store {
    let store = store_without_size_bias();
    for user in 0..5000 {
        set(
            &store,
            format!("session {user}").as_bytes(),
            &noise(100),
            NOW,
        );
    }
    run_maintenance(&store, NOW);
    read_sessions(&store, NOW);
    read_sessions(&store, NOW);
    store
}

/// Returns the number of sessions that are missing.
fn read_sessions(store: &Store, now: Now) -> usize {
    let is_gone = |user: &u32| value(store, format!("session {user}").as_bytes(), now).is_err();
    (0..5000).filter(is_gone).count()
}

#[test]
fn items_that_are_being_read_keep_their_pages_while_maintenance_is_behind() {
    let store = store_with_cold_sessions();
    for second in 0..40 {
        for page in 0..600 {
            let key = format!("page {second} {page}");
            set(&store, key.as_bytes(), &noise(3000), later(second));
        }
        assert_eq!(read_sessions(&store, later(second)), 0, "{second}");
    }
    assert!(store.totals().evicted > 10_000);
}

#[test]
fn one_old_item_does_not_cost_a_class_of_active_items_its_page() {
    let store = store_without_size_bias();
    set(&store, b"unread 0000", &noise(100), NOW);
    for user in 0..5000 {
        set(
            &store,
            format!("session {user}").as_bytes(),
            &noise(100),
            NOW,
        );
    }
    for second in 30..70 {
        assert_eq!(read_sessions(&store, later(second)), 0, "{second}");
        run_maintenance(&store, later(second));
        for page in 0..600 {
            let key = format!("page {second} {page}");
            set(&store, key.as_bytes(), &noise(3000), later(second));
        }
    }
    assert!(store.totals().evicted > 10_000);
}

#[test]
fn a_class_with_a_lasting_backlog_does_not_keep_the_others_from_being_balanced() {
    let store = store_with_cold_sessions();
    // This class is visited before that of the sessions, and gets new items faster than they can be moved.
    for step in 0..100 {
        for row in 0..400 {
            set(&store, format!("row {step} {row}").as_bytes(), b"r", NOW);
        }
        store.slots[0].lock(NOW).juggle(NOW);
    }
    let classes = store.class_stats(NOW);
    assert!(classes.iter().any(|class| class.number_warm > 0));
}

#[test]
fn the_pool_is_a_valid_source_of_a_reassignment() {
    let store = store(&testing::config(8));
    assert_eq!(store.reassign(0, 1, NOW), Reassign::NoSpare);
    assert_eq!(store.reassign(0, 99, NOW), Reassign::BadClass);
    assert_eq!(store.reassign(-2, 1, NOW), Reassign::BadClass);
}

#[test]
fn a_reassignment_moves_a_mebibyte_as_in_memcached() {
    let store = store(&testing::config(8));
    let mut class = 0;
    for number in 0..4000 {
        class = set(&store, number.to_string().as_bytes(), &noise(1000), NOW).class;
    }
    let pages = || store.class_stats(NOW)[usize::from(class)].total_pages;
    let before = pages();
    assert_eq!(store.reassign(class.into(), 0, NOW), Reassign::Started);
    assert_eq!(before - pages(), 64);
    store.check();
}

#[test]
fn the_last_page_of_a_class_is_reassigned_only_if_it_is_empty() {
    let store = store(&testing::config(8));
    let class = set(&store, b"key", &[b'x'; 500], NOW).class;
    assert_eq!(store.reassign(class.into(), 1, NOW), Reassign::NoSpare);
    let _ = store.delete(&store.key(b"key"), &Delete::default(), NOW);
    assert_eq!(store.reassign(class.into(), 1, NOW), Reassign::Started);
    assert_eq!(store.class_stats(NOW)[usize::from(class)].total_pages, 0);
    store.check();
}

#[test]
fn without_eviction_a_reassigned_page_keeps_its_items() {
    for config in testing::without_eviction(testing::config(8)) {
        let store = store(&config);
        let keys: Vec<String> = (0..5000).map(|number| format!("key {number}")).collect();
        let mut class = 0;
        for key in &keys {
            class = set(&store, key.as_bytes(), &noise(100), NOW).class;
        }
        for _ in 0..40 {
            store.reassign(i32::from(class), 0, NOW);
            store.reassign(-1, 20, NOW);
        }
        let is_there = |key: &&String| value(&store, key.as_bytes(), NOW).is_ok();
        assert_eq!(keys.iter().filter(is_there).count(), keys.len());
        store.check();
    }
}

#[test]
fn a_new_item_is_stored_if_its_class_and_the_index_both_need_a_page() {
    let store = store(&testing::config(4));
    let set_new = |number: u32| {
        let reply = set(&store, &number.to_le_bytes(), b"a small value", NOW);
        assert_eq!(reply.status, PutStatus::Stored);
    };
    (0..100_000).for_each(set_new);
    assert!(store.totals().evicted > 0);
    let pages = store.slots[0]
        .lock_without_flush(Exempt::Test)
        .items
        .index()
        .pages();
    for number in 100_000.. {
        let mut shard = store.slots[0].lock_without_flush(Exempt::Test);
        if shard.items.index().pages() > pages + 3 {
            break;
        }
        // Use up the overflow lines, so that a full bucket needs a new page.
        while shard.items.index_mut().take_line().is_some() {}
        drop(shard);
        set_new(number);
    }
}

/// A workload of login sessions and a stream of items that are never read, in a full cache of 8 MiB without
/// compression.
#[derive(Clone, Copy)]
struct SessionMix {
    users: u32,
    session_size: usize,
    /// Each user reads and rewrites the session once in this many seconds.
    pause_s: u32,
    stream_size: usize,
    /// New items per second.
    stream_rate: u32,
    /// Number of items that are stored before the first session and never read. They are as large as a session.
    unread_before: u32,
}

/// Large login sessions and a stream of small database rows. A row stays cached for about 40 seconds. If eviction
/// weighed only item size, a session would stay for a fortieth of that time.
const LARGE_BESIDE_ROWS: SessionMix = SessionMix {
    users: 50,
    session_size: 20_000,
    pause_s: 10,
    stream_size: 400,
    stream_rate: 400,
    unread_before: 0,
};

impl SessionMix {
    /// Runs `ROUNDS` rounds in which every user reads their session. Returns the number of misses in each round.
    fn lost_views<const ROUNDS: usize>(self, lru: LruConfig) -> [u32; ROUNDS] {
        let store = store(&StoreConfig {
            lru,
            ..testing::config(8)
        });
        let session = noise(self.session_size);
        let streamed = noise(self.stream_size);
        let mut second = 0;
        let mut next_second = || {
            second += 1;
            for number in 0..self.stream_rate {
                let key = format!("stream {second:04} {number:04}");
                set(&store, key.as_bytes(), &streamed, later(second));
            }
            run_maintenance(&store, later(second));
            later(second)
        };
        while store.totals().evicted == 0 {
            next_second();
        }
        for batch in 0..self.unread_before / 10 {
            let now = next_second();
            for number in 0..10 {
                let key = format!("unread {batch} {number}");
                set(&store, key.as_bytes(), &session, now);
            }
        }
        let mut round = || {
            let mut lost = 0;
            for turn in 0..self.pause_s {
                let now = next_second();
                for user in (turn..self.users).step_by(self.pause_s as usize) {
                    let key = format!("session {user:04}");
                    lost += u32::from(value(&store, key.as_bytes(), now).is_err());
                    set(&store, key.as_bytes(), &session, now);
                }
            }
            lost
        };
        // The first round creates the sessions.
        round();
        let lost = std::array::from_fn(|_| round());
        store.check();
        lost
    }
}

#[test]
fn large_sessions_stay_beside_small_rows_with_every_policy() {
    let default = testing::config(8).lru;
    let with_policy = |policy| LruConfig { policy, ..default };
    let flat = LruConfig {
        segmented: false,
        ..default
    };
    for lru in [
        default,
        flat,
        with_policy(LruPolicy::S3Fifo),
        with_policy(LruPolicy::VolatileTtl),
    ] {
        assert_eq!(LARGE_BESIDE_ROWS.lost_views(lru), [0; 3], "{lru:?}");
    }
}

#[test]
fn small_sessions_stay_beside_large_pages() {
    // The sessions need more than the 128 KiB that a slab class is guaranteed. The stream's web pages are five times as
    // large and stay for eight seconds. A session therefore stays for 40 seconds, far beyond the retention rule.
    let mix = SessionMix {
        users: 180,
        session_size: 1000,
        pause_s: 30,
        stream_size: 5000,
        stream_rate: 200,
        unread_before: 0,
    };
    assert_eq!(mix.lost_views(testing::config(8).lru), [0; 3]);
}

#[test]
fn large_sessions_stay_in_a_class_whose_items_went_unread() {
    let mix = SessionMix {
        unread_before: 400,
        ..LARGE_BESIDE_ROWS
    };
    assert_eq!(mix.lost_views(testing::config(8).lru), [0; 6]);
}

#[test]
fn old_compressed_items_do_not_displace_new_incompressible_ones() {
    let store = compressing(4);
    let text = "a value that the dictionary knows. ".repeat(12);
    store.compress_with(text.clone().into_bytes());
    let mut second = 0;
    let mut for_a_second = |count: u32, write: &dyn Fn(&[u8], Now)| {
        second += 1;
        for number in 0..count {
            write(format!("{second} {number}").as_bytes(), later(second));
        }
        store.lock(0, later(second)).begin_second();
    };
    while store.totals().evicted == 0 {
        for_a_second(2000, &|key, now| {
            store.put_compressed(&store.key(key), &SET, text.as_bytes(), now);
        });
    }
    // Background compression does not run, so these values stay as they are. They fill two thirds of the memory.
    let keys = RefCell::new(Vec::new());
    for _ in 0..6 {
        for_a_second(1000, &|key, now| {
            set(&store, key, &[b'x'; 400], now);
            keys.borrow_mut().push(key.to_vec());
        });
    }
    let is_lost = |key: &&Vec<u8>| value(&store, key, later(second)).is_err();
    assert_eq!(keys.borrow().iter().filter(is_lost).count(), 0);
    store.check();
}

/// The eviction candidates of both old classes are equally old at first. The class that gives up the first page must
/// not give up all the others too.
#[test]
fn a_burst_of_a_new_size_takes_the_oldest_items_of_every_class() {
    const SECONDS: u32 = 20;
    const PER_SECOND: u32 = 600;
    let mut config = testing::config(8);
    config.balance.size_bias = 0.0;
    let store = store(&config);
    let key = |size, second, number| format!("{size} {second:02} {number:03}");
    for second in 0..SECONDS {
        for number in 0..PER_SECOND {
            for size in [200, 300] {
                let key = key(size, second, number);
                set(&store, key.as_bytes(), &noise(size), later(second));
            }
        }
        run_maintenance(&store, later(second));
    }
    let now = later(SECONDS);
    let mut number = 0;
    while store.totals().evicted < u64::from(SECONDS * PER_SECOND * 2 / 3) {
        set(&store, key(1000, 0, number).as_bytes(), &noise(1000), now);
        number += 1;
    }
    // A third of the items was evicted, so the newer half of each class must be left.
    for size in [200, 300] {
        let is_lost = |number: &u32| {
            let key = key(size, SECONDS / 2, *number);
            value(&store, key.as_bytes(), now).is_err()
        };
        assert_eq!((0..PER_SECOND).filter(is_lost).count(), 0, "size {size}");
    }
    store.check();
}

/// In this write-only load, the classes of large values keep running out of old items, so they often need a page.
#[test]
fn a_search_for_a_page_examines_few_classes() {
    let store = store(&testing::config(16));
    // All values begin alike, so a dictionary would make them fit.
    store.set_compression(0, SharedDictionaries::Allowed);
    let text = noise(16_000);
    let mut stored_size = 0;
    for number in 0..200_000_u32 {
        let now = later(number / 2000);
        let size = if number % 100 < 5 {
            4000 + store.common.draw(number, 12_000)
        } else {
            20 + store.common.draw(number, 1000)
        };
        set(&store, &number.to_le_bytes(), &text[..size as usize], now);
        stored_size += u64::from(size);
        if number % 250 == 0 {
            run_maintenance(&store, now);
        }
    }
    let stored_pages = stored_size / store.common.pool.page_size();
    let slots = store.slots.iter();
    let examined: u64 = slots
        .map(|slot| slot.inspect().eviction.examined_classes.get())
        .sum();
    assert!(store.totals().evicted > 100_000);
    assert!(examined < 10 * stored_pages, "{examined} {stored_pages}");
}

#[test]
fn one_large_value_replaces_another_without_the_pool() {
    let store = store(&testing::config(64));
    let lent: Vec<u32> = [100_000, 100_000, 100_000, 0, 100_000]
        .into_iter()
        .map(|size| {
            match size {
                0 => _ = store.delete(&store.key(b"k"), &Delete::default(), NOW),
                _ => _ = set(&store, b"k", &noise(size), NOW),
            }
            store.common.pool.state().lent
        })
        .collect();
    assert!(lent[2..].iter().all(|pages| *pages == lent[2]), "{lent:?}");
    run_maintenance(&store, NOW);
    assert!(store.common.pool.state().lent < lent[2]);
}

#[test]
fn one_read_of_an_upload_evicts_a_bounded_number_of_small_items() {
    for size in [10, 400] {
        let store = store(&testing::config(4));
        fill(&store, size, NOW);
        let mut missing = 900_000;
        let mut upload = store
            .begin_upload(&store.key(b"k"), &SET, 900_000, later(1))
            .unwrap();
        while missing > 0 {
            let before = store.totals().evicted;
            let received = store.receive_upload(&mut upload, missing, &mut [], later(1), |parts| {
                parts.iter().map(|part| part.len()).sum()
            });
            missing -= received.unwrap().0;
            let evicted = store.totals().evicted - before;
            assert!(evicted < 800, "{evicted} items of {size} bytes");
        }
        assert_eq!(
            store.finish_upload(upload, later(1)).status,
            PutStatus::Stored
        );
    }
}

#[test]
fn a_steady_mix_of_sizes_relocates_few_items() {
    let store = store(&testing::config(16));
    store.set_compression(0, SharedDictionaries::Allowed);
    let bytes = noise(30_000);
    for number in 0..200_000_u32 {
        if number == 100_000 {
            store.reset_stats();
        }
        let size_max = if number % 20 == 0 { 30_000 } else { 1000 };
        let size = store.common.draw(number, size_max) as usize;
        let now = later(number / 1000);
        set(&store, &number.to_le_bytes(), &bytes[..size], now);
        if number % 500 == 0 {
            run_maintenance(&store, now);
        }
    }
    let relocated = store.totals().general.reassign_rescues;
    assert!(relocated < 25_000, "{relocated} items in 100,000 sets");
}

#[test]
fn a_flush_under_load_does_not_make_later_items_old() {
    let store = store(&StoreConfig {
        compress: false,
        ..testing::config(16)
    });
    fill(&store, 300, NOW);
    store.flush(None, NOW);
    // A write that finds no page has the horizon measured while all items are dead.
    store.slots[0]
        .lock(later(1))
        .report_lack_of_old_items(later(1));
    assert!(store.try_update_horizon(later(1)));
    run_maintenance(&store, later(1));

    for number in 0..35_000 {
        set(
            &store,
            format!("row {number}").as_bytes(),
            &noise(300),
            later(2),
        );
    }
    let key = |number| format!("page {number}").into_bytes();
    for number in 0..15 {
        set(&store, &key(number), &noise(100_000), later(3));
    }
    for number in 35_000..47_000 {
        set(
            &store,
            format!("row {number}").as_bytes(),
            &noise(300),
            later(3),
        );
    }
    assert!(store.totals().evicted > 1000);
    assert!((0..15).all(|number| value(&store, &key(number), later(3)).is_ok()));
}
