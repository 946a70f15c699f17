//! Tests of the access clock in a whole store.

use larder_base::time::Expiry;

use super::*;
use crate::api::{Fetch, Put};
use crate::testing::{self, NOW};
use crate::tests::{later, run_maintenance, set, store, value};

fn idle_s(store: &Store, key: &[u8], now: Now) -> u32 {
    store.idle_s(&store.key(key), now).expect("a live item")
}

fn ticks_added(store: &Store) -> i64 {
    store.common.clock.published.added.load(Ordering::Relaxed)
}

fn touch(store: &Store, key: &[u8], now: Now) {
    let touch = Fetch {
        touch: Some(Expiry::NEVER),
        ..Fetch::default()
    };
    store.fetch(&store.key(key), now, &touch, |_| ());
}

#[test]
fn traffic_changes_neither_idle_times_nor_expiry() {
    let store = store(&testing::config(8));
    let put = Put {
        expiry: Expiry::from_wire(10, NOW),
        ..Put::SET
    };
    store.put(&store.key(b"quiet"), &put, b"value", NOW);
    for second in 0..10 {
        for _ in 0..2000 {
            set(&store, b"busy", &[1; 2000], later(second));
        }
        assert_eq!(idle_s(&store, b"quiet", later(second)), second);
    }
    assert!(ticks_added(&store) > 100);
    assert!(value(&store, b"quiet", later(9)).is_ok());
    assert!(value(&store, b"quiet", later(10)).is_err());
}

#[test]
fn touches_of_large_values_add_few_ticks_per_second() {
    let store = store(&testing::config(8));
    let keys = [b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"h"];
    for key in keys {
        set(&store, key, &vec![1; 500_000], NOW);
    }
    let ticks_for_touches = |now| {
        let before = ticks_added(&store);
        for key in keys.iter().cycle().take(10_000) {
            touch(&store, *key, now);
        }
        ticks_added(&store) - before
    };
    assert_eq!(ticks_for_touches(later(10)), 128);
    assert_eq!(ticks_for_touches(later(20)), 128);

    // Once clients write, the order of their reads matters again.
    let before = ticks_added(&store);
    for key in &keys[..3] {
        set(&store, *key, &vec![2; 500_000], later(20));
    }
    let written = ticks_added(&store) - before;
    assert!(written >= 5);
    assert_eq!(ticks_for_touches(later(20)), 8 * written);
}

#[test]
fn the_age_of_an_idle_item_does_not_wrap_without_the_crawler() {
    let mut config = testing::config(8);
    config.crawler = false;
    let store = store(&config);
    set(&store, b"idle", b"value", NOW);
    for second in 1..=40 {
        let now = later(second);
        store
            .common
            .clock
            .advance(Use::Write, 1 << 20, now.uptime());
        store.maintain(now);
        assert!(!store.maintenance.lock().is_crawling());
        run_maintenance(&store, now);
        // The longest age is twelve of these steps.
        let idle_s = idle_s(&store, b"idle", now);
        assert!((second.min(11)..=second).contains(&idle_s), "{second}");
    }
}

#[test]
fn a_duration_has_more_ticks_only_while_the_clock_is_fast() {
    let store = store(&testing::config(8));
    let clock = &store.common.clock;
    for second in 0..100 {
        clock.advance(Use::Write, 19, later(second).uptime());
    }
    store.maintain(later(99));
    assert_eq!(clock.ticks_within(60), Age(60 * 16));
    store.maintain(later(200));
    assert_eq!(clock.ticks_within(60), Age(60));
}

#[test]
fn evictions_report_the_idle_time_of_the_last_victim_in_seconds() {
    let store = store(&testing::config(8));
    let mut keys = (0..).map(|number: u32| format!("{number:08}"));
    let mut evicted_time_after = |count, now| {
        for key in keys.by_ref().take(count) {
            set(&store, key.as_bytes(), &[1; 2000], now);
        }
        store.totals().evicted_time_s
    };
    assert_eq!(evicted_time_after(5000, NOW), 0);
    // These few victims have the tick of the previous ones.
    assert_eq!(evicted_time_after(2, later(7)), 7);
    assert_eq!(evicted_time_after(2000, later(30)), 30);
    assert_eq!(evicted_time_after(2500, later(50)), 20);
}
