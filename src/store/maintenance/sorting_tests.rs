//! Items that arrive with an idle time, in any order.

use larder_base::time::Now;
use larder_base::util::random::Random;
use larder_test_support::scale::everyday_or;

use crate::item::Queue;
use crate::slot::ShardSlot;
use crate::snapshot::in_memory;
use crate::testing::NOW;
use crate::tests::{SET, later, noise, run_maintenance, set, store, value};
use crate::{Arrival, Delete, LruPolicy, Store, StoreConfig, testing};

const SESSION_COUNT: u32 = 2500;

fn arrive(store: &Store, key: &str, value: &[u8], idle_s: u32, now: Now) {
    set(store, key.as_bytes(), value, now);
    assert!(store.backdate(&store.key(key.as_bytes()), idle_s, now));
}

fn has(store: &Store, key: &str, now: Now) -> bool {
    store.idle_s(&store.key(key.as_bytes()), now).is_some()
}

fn lost_sessions(store: &Store, now: Now) -> usize {
    let is_lost = |number: &u32| !has(store, &format!("session:{number}"), now);
    (0..SESSION_COUNT).filter(is_lost).count()
}

fn page(number: u32) -> Vec<u8> {
    noise(8000 + number as usize * 7919 % 16_000)
}

/// Writes 20 pages in each of these seconds, which is a 50th of the memory.
fn write_pages(store: &Store, seconds: std::ops::Range<u32>) {
    for second in seconds {
        run_maintenance(store, later(second));
        for number in second * 20..(second + 1) * 20 {
            set(
                store,
                format!("page:{number}").as_bytes(),
                &page(number),
                later(second),
            );
        }
    }
}

fn configs() -> [StoreConfig; 3] {
    let mut configs = [16; 3].map(testing::config);
    configs[1].lru.segmented = false;
    configs[2].lru.policy = LruPolicy::S3Fifo;
    configs
}

/// A full store at second 80, whose oldest items are sessions.
fn store_with_idle_sessions(config: &StoreConfig) -> Store {
    let store = store(config);
    for number in 0..SESSION_COUNT {
        let value = &noise(60_000)[number as usize * 20..][..400];
        set(
            &store,
            format!("session:{number}").as_bytes(),
            value,
            later(0),
        );
    }
    write_pages(&store, 0..80);
    assert_eq!(lost_sessions(&store, later(80)), 0);
    store
}

#[test]
fn idle_sessions_outlast_old_pages_after_a_snapshot() {
    for config in configs() {
        let old = store_with_idle_sessions(&config);
        // The snapshot is read at the Unix time of `later(0)`.
        let end = Now {
            unix_s: later(0).unix_s,
            ..later(80)
        };
        let store = store(&config);
        in_memory::read(&store, &in_memory::write(&old, end), NOW).unwrap();
        // Clients can be faster than the first maintenance.
        for number in 0..100 {
            set(
                &store,
                format!("first:{number}").as_bytes(),
                &page(number),
                later(0),
            );
        }
        write_pages(&store, 80..140);
        assert_eq!(lost_sessions(&store, later(140)), 0);
    }
}

#[test]
fn idle_sessions_outlast_a_burst_that_is_faster_than_maintenance() {
    let config = StoreConfig {
        compress: false,
        ..testing::config(16)
    };
    let old = store(&config);
    let write = |store: &Store, prefix: &str, count: u32, size: usize, now: Now| {
        for number in 0..count {
            set(
                store,
                format!("{prefix}:{number}").as_bytes(),
                &noise(size),
                now,
            );
        }
    };
    write(&old, "session", SESSION_COUNT, 300, later(0));
    for second in 0..80 {
        run_maintenance(&old, later(second));
        write(&old, &format!("page{second}"), 300, 1000, later(second));
    }
    assert_eq!(lost_sessions(&old, later(80)), 0);
    let end = Now {
        unix_s: later(0).unix_s,
        ..later(80)
    };
    let file = in_memory::write(&old, end);
    // The first size evicts within its class, and the second takes the pages of that class.
    for size in [1000, 3000] {
        let new = store(&config);
        in_memory::read(&new, &file, NOW).unwrap();
        write(&new, "burst", 3_000_000 / size, size as usize, later(0));
        assert_eq!(lost_sessions(&new, later(0)), 0, "{size}");
        assert!(new.totals().evicted > 2000);
    }
}

/// Stores an item as a resync does.
fn arrive_from_peer(store: &Store, key: &str, value: &[u8], idle_s: u32) {
    let arrival = Arrival {
        is_replica: true,
        idle_s,
    };
    if !store.try_add_from_peer(&store.key(key.as_bytes()), &SET, value, arrival, later(0)) {
        arrive(store, key, value, idle_s, later(0));
    }
}

fn unsorted_queue_count(store: &Store, queue: Queue) -> usize {
    let count = |slot: &ShardSlot| {
        let items = &slot.inspect().items;
        let next = |id| items.queues(id).next_unsorted(items.memory(), queue);
        items.chunk_class_ids().filter_map(next).count()
    };
    store.slots.iter().map(count).sum()
}

/// Sessions and newer pages arrive in this share of the memory, with maintenance in between.
fn store_with_waiting_sort(percent: u32) -> Store {
    let store = store(&StoreConfig {
        compress: false,
        ..testing::config(16)
    });
    let page_count = percent * 140;
    for number in 0..page_count {
        if number < SESSION_COUNT {
            arrive_from_peer(&store, &format!("session:{number}"), &noise(300), 80);
        }
        arrive_from_peer(
            &store,
            &format!("page:{number}"),
            &noise(1000),
            2 + number * 37 % 78,
        );
        if number % 500 == 499 || number + 1 == page_count {
            store.maintenance(later(0));
        }
    }
    store
}

#[test]
fn a_sort_waits_for_the_last_arrival_while_memory_is_free() {
    let store = store_with_waiting_sort(50);
    store.check();
    run_maintenance(&store, later(1));
    assert_eq!(unsorted_queue_count(&store, Queue::Cold), 0);
    for number in 0..1000 {
        arrive_from_peer(
            &store,
            &format!("late:{number}"),
            &noise(1000),
            2 + number % 50,
        );
    }
    let mut shard = store.lock(0, later(1));
    assert!(shard.sort_queues(later(1)).is_done());
    let items = &shard.items;
    let next = |id| items.queues(id).next_unsorted(items.memory(), Queue::Cold);
    assert!(items.chunk_class_ids().any(|id| next(id).is_some()));
    drop(shard);
    // No client marks the shards, so maintenance must return by itself.
    run_maintenance(&store, later(1));
    run_maintenance(&store, later(2));
    assert_eq!(unsorted_queue_count(&store, Queue::Cold), 0);
}

#[test]
fn a_burst_evicts_the_oldest_arrivals_although_their_sort_has_waited() {
    for size in [1000, 3000] {
        let store = store_with_waiting_sort(85);
        for number in (0..).take_while(|_| store.totals().evicted < 2000) {
            set(
                &store,
                format!("burst:{number}").as_bytes(),
                &noise(size),
                later(0),
            );
        }
        assert_eq!(lost_sessions(&store, later(0)), 0, "{size}");
        let is_recent = |number: &u32| number * 37 % 78 < 20;
        let is_lost = |number: &u32| !has(&store, &format!("page:{number}"), later(0));
        let lost_count = (0..85 * 140).filter(is_recent).filter(is_lost).count();
        assert_eq!(lost_count, 0, "{size}");
    }
}

/// The share of the items in COLD that are nearer to the tail than an older one.
fn misplaced_share(store: &Store, now: Now) -> f64 {
    let (mut count, mut misplaced_count) = (0, 0);
    for slot in &store.slots {
        let items = &slot.inspect().items;
        for id in items.chunk_class_ids() {
            let mut handle = items.queues(id).head(Queue::Cold);
            let mut oldest_s = 0;
            while !handle.is_none() {
                let header = items.header(handle);
                let idle_s = items.idle_s(&header, now.uptime());
                count += 1;
                misplaced_count += u32::from(idle_s < oldest_s);
                oldest_s = oldest_s.max(idle_s);
                handle = header.next;
            }
        }
    }
    f64::from(misplaced_count) / f64::from(count)
}

#[test]
fn queues_end_up_sorted_although_pages_move_and_items_are_deleted() {
    for deletes in [false, true] {
        let store = store(&StoreConfig {
            compress: false,
            ..testing::config(16)
        });
        let mut random = Random::new(1);
        for number in 0..30_000_u32 {
            // Sessions are newer than most pages, so their class takes memory from that of the pages.
            let (size, idle_s) = match random.below(3) {
                0 => (200, 2 + random.below(2)),
                _ => (900 + random.below(100), 2 + random.below(6)),
            };
            let value = noise(usize::try_from(size).unwrap());
            arrive_from_peer(
                &store,
                &number.to_string(),
                &value,
                idle_s.try_into().unwrap(),
            );
            if number % 200 == 0 {
                store.maintenance(later(0));
                for earlier in (number.saturating_sub(60)..number).filter(|_| deletes) {
                    let key = earlier.to_string();
                    store.delete(&store.key(key.as_bytes()), &Delete::default(), later(0));
                }
            }
            if !deletes && number == 26_000 {
                break;
            }
        }
        run_maintenance(&store, later(1));
        run_maintenance(&store, later(2));
        store.check();
        assert!(deletes || store.totals().general.reassign_rescues > 0);
        let share = misplaced_share(&store, later(2));
        assert!(share < 0.001, "{deletes}: {share}");
    }
}

#[test]
fn recent_sessions_outlast_older_pages_after_more_have_arrived_than_fit() {
    let store = store(&StoreConfig {
        workers: 2,
        compress: false,
        ..testing::config(24)
    });
    // The prefix, the number, the smallest and the largest size, and the idle time.
    let groups = [
        ("page0", 5200, 900, 1000, 7),
        ("page1", 5200, 900, 1000, 6),
        ("page2", 5200, 900, 1000, 5),
        ("page3", 5200, 900, 1000, 4),
        ("page4", 5200, 900, 1000, 3),
        ("old", 5800, 200, 220, 6),
        ("session", 5800, 200, 220, 4),
        ("large0", 250, 3000, 9000, 7),
        ("large4", 250, 3000, 9000, 3),
    ];
    let mut random = Random::new(1);
    let mut arrivals = Vec::new();
    for (prefix, count, size_min, size_max, idle_s) in groups {
        for number in 0..count {
            let size = usize::try_from(size_min + random.below(size_max - size_min)).unwrap();
            arrivals.push((random.draw(), format!("{prefix}:{number}"), size, idle_s));
        }
    }
    arrivals.sort_unstable();
    let values = noise(9000);
    for batch in arrivals.chunks(300) {
        for (_, key, size, idle_s) in batch {
            arrive_from_peer(&store, key, &values[..*size], *idle_s);
        }
        store.maintenance(later(0));
    }
    run_maintenance(&store, later(1));
    assert!(misplaced_share(&store, later(1)) < 0.001);
    for number in 0..8400 {
        let size = if number < 7200 {
            950
        } else {
            3000 + number * 7919 % 6000
        };
        set(
            &store,
            format!("new:{number}").as_bytes(),
            &values[..size],
            later(1),
        );
        if number % 300 == 0 {
            store.maintenance(later(1));
        }
    }
    assert_eq!(lost_sessions(&store, later(1)), 0);
}

#[test]
fn a_load_leaves_most_of_the_sorting_to_maintenance() {
    let old = store(&testing::config(16));
    for number in 0..20_000 {
        set(&old, format!("{number:05}").as_bytes(), b"value", later(0));
    }
    let new = store(&testing::config(16));
    in_memory::read(&new, &in_memory::write(&old, later(0)), NOW).unwrap();
    let has_unsorted_items = |slot: &ShardSlot| {
        let items = &slot.inspect().items;
        let next = |id| items.queues(id).next_unsorted(items.memory(), Queue::Hot);
        items.chunk_class_ids().any(|id| next(id).is_some())
    };
    assert!(new.slots.iter().all(has_unsorted_items));
}

#[test]
fn idle_sessions_outlast_old_pages_that_move_to_a_full_store() {
    for config in configs() {
        let store = store_with_idle_sessions(&config);
        let now = later(80);
        for batch in 0..50 {
            let numbers = batch * 20..(batch + 1) * 20;
            let key = |number| format!("moved:{number}").into_bytes();
            for number in numbers.clone() {
                set(&store, &key(number), &page(number), now);
            }
            // A migration sends the idle times in a later request.
            run_maintenance(&store, now);
            for number in numbers {
                store.backdate(&store.key(&key(number)), number * 37 % 45, now);
            }
        }
        write_pages(&store, 80..120);
        assert_eq!(lost_sessions(&store, later(120)), 0);
    }
}

#[test]
fn arrivals_are_evicted_in_the_order_of_their_idle_times() {
    // Ages of all magnitudes, and ages that differ little after a quiet night.
    let idle_times: [fn(u32) -> u32; 2] = [|rank| 2 + rank * rank / 10, |rank| 30_000 + rank / 10];
    for idle_s in idle_times {
        let store = store(&StoreConfig {
            compress: false,
            ..testing::config(8)
        });
        for rank in (0..7000).map(|number| number * 4001 % 7000) {
            arrive(
                &store,
                &format!("{rank:04}"),
                &noise(1000),
                idle_s(rank),
                later(0),
            );
        }
        run_maintenance(&store, later(0));
        for number in (0..).take_while(|_| store.totals().evicted < 1000) {
            set(
                &store,
                format!("n{number}").as_bytes(),
                &noise(1000),
                later(1),
            );
        }
        let first_lost = (0..7000).find(|rank| !has(&store, &format!("{rank:04}"), later(1)));
        assert!(first_lost > Some(5300), "{first_lost:?}");
    }
}

#[test]
fn sorting_hides_no_arrival_from_compression() {
    let store = store(&testing::config(8));
    let page = noise(2000).repeat(8);
    for number in 0..1500 {
        // Values that do not shrink stay in the queue, and so keep the position of compression.
        let value = if number % 50 == 0 {
            &noise(16_000)
        } else {
            &page
        };
        arrive(
            &store,
            &number.to_string(),
            value,
            2 + number * 37 % 500,
            later(0),
        );
        run_maintenance(&store, later(0));
    }
    assert_eq!(store.totals().evicted, 0);
}

#[test]
fn clients_may_change_the_queues_during_a_sort() {
    for (seed, config) in (0..everyday_or(3, 30)).zip(configs().into_iter().cycle()) {
        let store = store(&StoreConfig {
            memory_limit: 4 << 20,
            ..config
        });
        let mut random = Random::new(seed);
        for step in 0..40_000 {
            let now = later(step / 1000);
            let key = random.below(8000).to_string();
            let content = noise([30, 700, 700, 5000][random.between(0, 3) as usize]);
            match random.below(200) {
                0 => _ = store.maintenance(now),
                1..80 => arrive(&store, &key, &content, random.between(0, 3000), now),
                80..100 => _ = set(&store, key.as_bytes(), &content, now),
                100..110 => _ = store.delete(&store.key(key.as_bytes()), &Delete::default(), now),
                _ => _ = value(&store, key.as_bytes(), now),
            }
        }
        run_maintenance(&store, later(40));
        run_maintenance(&store, later(200));
        store.check();
    }
}
