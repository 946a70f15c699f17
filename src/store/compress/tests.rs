//! Tests of compression (`-o compress`) that the model test does not cover.

use larder_base::time::{Expiry, Now};

use super::codec::lz4::Effort;
use super::state::{DICTIONARY_COUNT, compressed_size};
use crate::item::{Queue, State};
use crate::slot::Exempt;
use crate::testing;
use crate::testing::NOW;
use crate::tests::{SET, later, run_maintenance, set, store, value};
use crate::{Delete, Fetch, Fetched, SharedDictionaries, Store, StoreConfig};

/// Exact number of bytes saved by compression. Clients only see a rounded number.
fn exact_saves(store: &Store) -> u64 {
    let slots = store.slots.iter();
    slots
        .map(|slot| {
            slot.lock_without_flush(Exempt::Test)
                .compression
                .dictionaries
                .saves
        })
        .sum()
}

/// 32 random hexadecimal digits.
fn token(store: &Store, user: u32) -> String {
    let half = |part: u32| store.common.hash(&(user << 1 | part).to_le_bytes());
    format!("{:016x}{:016x}", half(0), half(1))
}

/// Runs maintenance until there is a dictionary.
fn await_dictionary(store: &Store) -> Now {
    let mut seconds = 1..100;
    let now = seconds.find_map(|second| {
        run_maintenance(store, later(second));
        let is_there = store.compression.current.load().is_some();
        is_there.then_some(later(second))
    });
    now.expect("a dictionary is made")
}

#[test]
fn no_size_shows_if_a_guess_is_the_text_of_another_value() {
    let store = compressing(64);
    for user in 0..250 {
        let token = token(&store, user);
        let value = format!(
            r#"{{"user":"user{user:04}","roles":["reader"],"api_token":"{token}","last":"none"}}"#
        );
        set(
            &store,
            format!("session:{user}").as_bytes(),
            value.as_bytes(),
            NOW,
        );
    }
    let now = await_dictionary(&store);
    let probe = store.key(b"probe");
    let filler = format!("HIJKLMNOPQRSTUVWXYZ{:-<80}", "");
    for user in 0..50 {
        let token = token(&store, user);
        for known in [4, 8, 16] {
            let saves = b"0123456789abcdef".map(|digit| {
                let guess = &token[..known];
                let digit = char::from(digit);
                let value = format!(r#"{{"x":"-","api_token":"{guess}{digit}{filler}"}}"#);
                let before = exact_saves(&store);
                store.put_compressed(&probe, &SET, value.as_bytes(), now);
                let saves = exact_saves(&store) - before;
                store.delete(&probe, &Delete::default(), now);
                saves
            });
            assert!(saves[0] > 0, "the guesses are compressed");
            assert_eq!(
                saves,
                [saves[0]; 16],
                "guesses after {guess}",
                guess = &token[..known]
            );
        }
    }
    assert_eq!(store.totals().compression_saves % (1 << 20), 0);
}

pub(crate) fn compressing(megabytes: u64) -> Store {
    store(&testing::config(megabytes))
}

/// An HTML fragment to use as a value. Each one is unique, but has much in common with the others.
pub(crate) fn page(number: usize) -> Vec<u8> {
    let link = number * number % 9973;
    let page = format!(
        r#"<article class="card" id="card-{number}"><a href="/articles/{link}/"><h3>Article {link}</h3></a>
        <p class="summary">{}</p><time datetime="2026-12-22">{number} minutes ago</time></article>"#,
        "words and ".repeat(number % 30)
    );
    page.into_bytes()
}

/// Random letters, which do not shrink.
fn noise(store: &Store, number: usize, size: usize) -> Vec<u8> {
    let words = (0..).map(|part| store.common.hash(&(number << 16 | part).to_le_bytes()));
    let bytes = words.flat_map(u64::to_le_bytes);
    bytes.map(|byte| b'a' + byte % 16).take(size).collect()
}

/// Stores the HTML fragments with these numbers, and runs maintenance in between.
pub(crate) fn fill(store: &Store, numbers: std::ops::Range<usize>) {
    for number in numbers {
        let now = later(u32::try_from(number / 1000).unwrap());
        set(
            store,
            format!("page:{number}").as_bytes(),
            &page(number),
            now,
        );
        if number % 100 == 0 {
            store.maintenance(now);
        }
    }
}

#[test]
fn the_estimate_does_not_favor_the_newest_items() {
    let store = compressing(64);
    for number in 0..10_000 {
        let value = noise(&store, number, page(number).len());
        set(&store, format!("blob:{number}").as_bytes(), &value, NOW);
    }
    fill(&store, 0..10_000);
    let percent = (10..600).map(later).find_map(|now| {
        run_maintenance(&store, now);
        store.compression_potential(now).filter(|it| *it > 110)
    });
    // Half of the items do not shrink, so at most twice as many fit.
    assert!(percent.is_some_and(|it| it < 200), "{percent:?}");
}

#[test]
fn cold_values_are_compressed_once_free_memory_is_short() {
    let compressing = compressing(8);
    fill(&compressing, 0..10_000);
    let totals = compressing.totals();
    assert!(totals.malloced_bytes < totals.memory_limit / 4 * 3);
    assert_eq!(totals.compressed_items, 0, "memory is free");
    assert!(
        compressing.compression_gain() > Some(200),
        "the estimate is there"
    );

    let plain = store(&testing::config(8));
    plain.set_compression(0, SharedDictionaries::Allowed);
    fill(&plain, 0..100_000);
    fill(&compressing, 10_000..100_000);
    let items = compressing.totals().curr_items;
    let plain_items = plain.totals().curr_items;
    assert!(
        items > plain_items * 2,
        "{items} items instead of {plain_items}"
    );
    assert_eq!(compressing.compression_gain(), None);
    let is_right = |number: &usize| {
        let key = format!("page:{number}");
        value(&compressing, key.as_bytes(), later(100)) == Ok(page(*number))
    };
    let hits = (0..100_000).filter(is_right).count();
    assert_eq!(hits as u64, items);
    compressing.check();
}

/// Fills a cache with `filled` values, then sends bursts of `count` new ones with no maintenance during a burst. Every
/// value of a burst must be found afterwards.
fn check_bursts(filled: usize, count: usize, value_of: fn(usize) -> Vec<u8>) {
    let store = compressing(8);
    let key = |number| format!("page:{number}").into_bytes();
    for number in 0..filled {
        let now = later(u32::try_from(100 * number / filled).unwrap());
        set(&store, &key(number), &value_of(number), now);
        if number % 50 == 0 {
            store.maintenance(now);
        }
    }
    let totals = store.totals();
    assert!(totals.evicted > 0 && totals.compressed_items > totals.curr_items / 2);
    for burst in 1..=4 {
        let numbers = filled * burst..filled * burst + count;
        let now = later(100 + 20 * u32::try_from(burst).unwrap());
        for number in numbers.clone() {
            set(&store, &key(number), &value_of(number), now);
        }
        let lost =
            numbers.filter(|number| value(&store, &key(*number), now) != Ok(value_of(*number)));
        assert_eq!(lost.count(), 0, "burst {burst}");
        run_maintenance(&store, now);
    }
    store.check();
}

#[test]
fn a_burst_of_sets_evicts_no_new_item() {
    // Each burst is half of the number of items that fit without compression.
    check_bursts(96_000, 8000, page);
}

#[test]
fn a_burst_of_values_too_large_to_compress_in_a_set_evicts_no_new_item() {
    check_bursts(40_000, 2000, |number| {
        let parts = (0..=number % 7).map(|part| page(number * 7 + part));
        parts.flatten().collect()
    });
}

#[test]
fn a_value_that_would_need_several_chunks_even_when_compressed_is_stored_plain() {
    // With this growth factor, values above 1 KiB are chains.
    let store = store(&StoreConfig {
        growth_factor: 10.0,
        ..testing::config(4)
    });
    store.compress_with(b"text".to_vec());
    let touch = Fetch {
        touch: Some(Expiry::at(NOW.uptime_s + 100)),
        assign_cas: Some(7),
        ..Fetch::default()
    };
    let classes = &store.common.classes;
    let chains = classes.chunk_classes_of(classes.class_of(2000)).start;
    let chunk_size = classes.chunk_class(chains).chunk_size;
    for size in chunk_size - 140..chunk_size + 260 {
        let stored = [noise(&store, size, size), vec![b' '; 700]].concat();
        let effort = Some(Effort::Thorough);
        store.compress_and_put(&store.key(b"key"), &SET, &stored, effort, NOW, |_, _| ());
        // This fetch grows the item header by two fields: an expiry time and a CAS value.
        store.fetch(&store.key(b"key"), NOW, &touch, |_| ());
        assert!(value(&store, b"key", NOW) == Ok(stored), "{size}");
        let is_compressed = store.totals().compressed_items == 1;
        assert!(is_compressed || size > chunk_size - 90, "{size}");
    }
}

#[test]
fn maintenance_rests_when_all_cold_values_were_tried() {
    let store = compressing(4);
    for number in 0..20_000_usize {
        let value = match number % 2 {
            0 => noise(&store, number, 320),
            _ => page(number),
        };
        set(&store, &number.to_le_bytes(), &value, NOW);
    }
    await_dictionary(&store);
    run_maintenance(&store, later(100));
    assert!(store.totals().compressed_items > 1000);
    for _ in 0..10 {
        assert!(!store.maintenance(later(100)));
    }
    assert!(store.force_compress_step(later(100)).is_done());
}

#[test]
fn a_page_can_get_another_use_between_two_steps() {
    let store = compressing(4);
    // Fill the memory with a byte that, in a stale chunk, looks like the header of an item in the COLD queue.
    for number in 0..5000_u32 {
        set(&store, &number.to_le_bytes(), &[b'i'; 1000], NOW);
    }
    store.flush(None, NOW);
    run_maintenance(&store, later(1));
    store.compress_with(b"text".to_vec());
    let key = store.key(b"key");
    set(&store, b"key", &[b'v'; 100], later(1));
    {
        let shard = store.slots[0].inspect();
        let item = shard.items.find(b"key", key.hash.0).unwrap().handle;
        let chunk_class = shard.items.chunk_class_of(item);
        let chunk_size = store.common.classes.chunk_class(chunk_class).chunk_size;
        let arena = shard.items.memory().arena();
        // A batch may have collected the following chunk, which now holds bytes of a flushed value.
        let next = arena.handle_at(arena.page_of(item), arena.offset_of(item) + chunk_size);
        assert!(
            shard.items.is_linked_item(item, chunk_class)
                && !shard.items.is_linked_item(next, chunk_class)
        );
    }
    store.force_compress_step(later(1));
}

#[test]
fn new_values_are_compressed_after_any_number_of_changes() {
    let store = compressing(4);
    let mut now_s = 0;
    for change in 0..DICTIONARY_COUNT + 4 {
        // The application changes the text of all its values.
        let text = noise(&store, change, 500);
        for number in 0..6500_usize {
            let value = [&text[..], &number.to_le_bytes()].concat();
            set(&store, &number.to_le_bytes(), &value, later(now_s));
        }
        let is_compressed = (0..20).any(|_| {
            now_s += 100;
            run_maintenance(&store, later(now_s));
            store.totals().compressed_items > 1000
        });
        assert!(is_compressed, "change {change}: {:?}", store.totals());
        // Keep one compressed value from each round, so that its dictionary stays in use.
        let value = [&text[..], &change.to_le_bytes()].concat();
        let key = format!("kept {change}");
        store.put_compressed(&store.key(key.as_bytes()), &SET, &value, later(now_s));
    }
    assert_eq!(store.totals().evicted, 0, "all are still there");
    store.check();
}

#[test]
fn a_value_that_becomes_popular_is_stored_uncompressed() {
    let store = compressing(4);
    let fill = |numbers: std::ops::Range<usize>, now| {
        for number in numbers {
            set(&store, &number.to_le_bytes(), &page(number), now);
            if number % 100 == 0 {
                run_maintenance(&store, now);
            }
        }
    };
    let is_compressed = |number: usize| {
        let key = number.to_le_bytes();
        let shard = store.slots[0].inspect();
        let found = shard.items.find(&key, store.common.hash(&key));
        found.unwrap().header.has(State::COMPRESSED)
    };
    fill(0..9000, NOW);
    let now = await_dictionary(&store);
    fill(9000..12_000, now);
    let mut compressed = (4000..9000).filter(|number| is_compressed(*number));
    let [popular, occasional, unbumped] = [(); 3].map(|()| compressed.next().unwrap());
    let cas = || testing::fetch(&store, &popular.to_le_bytes(), now, |hit| hit.cas());
    let cas_before = cas();

    // Both are read equally often, but only one of them within a second.
    for _ in 0..30 {
        assert_eq!(
            value(&store, &popular.to_le_bytes(), now),
            Ok(page(popular))
        );
    }
    let no_bump = Fetch {
        no_bump: true,
        ..Fetch::default()
    };
    let unbumped_key = unbumped.to_le_bytes();
    let handle_of_unbumped = || {
        let hash = store.common.hash(&unbumped_key);
        store.slots[0]
            .inspect()
            .items
            .find(&unbumped_key, hash)
            .unwrap()
            .handle
    };
    let handle_before = handle_of_unbumped();
    for _ in 0..30 {
        store.fetch(&store.key(&unbumped_key), now, &no_bump, |fetched| {
            let Fetched::Hit(hit) = fetched else {
                panic!("the item is gone");
            };
            testing::value_of(hit)
        });
    }
    store.maintenance(now);
    assert!(is_compressed(unbumped) && handle_of_unbumped() == handle_before);
    for second in 100..130 {
        run_maintenance(&store, later(second));
        value(&store, &occasional.to_le_bytes(), later(second)).unwrap();
    }
    assert!(!is_compressed(popular) && is_compressed(occasional));
    {
        // Whatever moves the item to COLD, it is not compressed again.
        let key = popular.to_le_bytes();
        let mut shard = store.lock(0, now);
        let found = shard.items.find(&key, store.common.hash(&key)).unwrap();
        shard.move_to_queue(found.handle, Queue::Cold);
    }
    while store.force_compress_step(later(130)).has_more() {}
    assert!(!is_compressed(popular));
    assert_eq!(
        value(&store, &popular.to_le_bytes(), now),
        Ok(page(popular))
    );
    assert_eq!(cas(), cas_before);
    store.check();
}

/// A small cache that receives 1,000 new keys a second.
struct WriteLoad {
    store: Store,
    second: u32,
    written: usize,
}

impl WriteLoad {
    fn new() -> Self {
        Self {
            store: compressing(2),
            second: 0,
            written: 0,
        }
    }

    fn run(&mut self, seconds: u32, value_of: impl Fn(&Store, usize) -> Vec<u8>) {
        for _ in 0..seconds {
            self.second += 1;
            let now = later(self.second);
            for number in self.written..self.written + 1000 {
                set(
                    &self.store,
                    &number.to_le_bytes(),
                    &value_of(&self.store, number),
                    now,
                );
            }
            self.written += 1000;
            run_maintenance(&self.store, now);
        }
    }

    fn trainings(&self) -> u32 {
        self.store.compression.renewal.lock().trainings
    }

    /// Whether the current dictionary shrinks a new record of this kind to less than half.
    fn suits(&self, kind: usize) -> bool {
        let value = record(&self.store, kind, self.written);
        let current = self.store.compression.dictionary();
        current.is_some_and(|it| compressed_size(&it.dictionary, &value) < value.len() / 2)
    }
}

/// A value of 400 bytes, of which 320 are shared by all values of its kind.
fn record(store: &Store, kind: usize, number: usize) -> Vec<u8> {
    [
        noise(store, kind, 320),
        incompressible(store, number)[..80].to_vec(),
    ]
    .concat()
}

fn incompressible(store: &Store, number: usize) -> Vec<u8> {
    let words = (0..50).map(|part| store.common.hash(&(!(number << 8 | part)).to_le_bytes()));
    words.flat_map(u64::to_le_bytes).collect()
}

#[test]
fn the_dictionary_follows_new_values_within_seconds() {
    let mut load = WriteLoad::new();
    load.run(12, |store, number| record(store, 0, number));
    assert!(load.suits(0) && !load.suits(1));
    assert_eq!(load.trainings(), 1, "steady values need one training");

    load.run(3, |store, number| record(store, 1, number));
    assert!(load.suits(1));
    assert!(load.suits(0), "the older values are still served");

    let trainings = load.trainings();
    load.run(10, incompressible);
    assert_eq!(load.trainings(), trainings, "no dictionary would help");

    load.run(3, |store, number| record(store, 2, number));
    assert!(load.suits(2));
    load.store.check();
}

#[test]
fn values_that_keep_changing_cause_ever_fewer_trainings() {
    let mut load = WriteLoad::new();
    load.run(6, |store, number| record(store, 0, number));
    // Each text is obsolete a second later, so every probe finds drift.
    load.run(14, |store, number| record(store, number / 1000, number));
    assert!((3..=5).contains(&load.trainings()), "{}", load.trainings());
}

#[test]
fn a_store_without_writes_is_not_probed() {
    let mut load = WriteLoad::new();
    load.run(8, |store, number| record(store, 0, number));
    run_maintenance(&load.store, later(20));
    let samples_drawn = || load.store.compression.renewal.lock().random;
    let before = samples_drawn();
    for second in 21..200 {
        run_maintenance(&load.store, later(second));
    }
    assert_eq!(samples_drawn(), before);
}

#[test]
fn a_minority_of_compressible_values_is_compressed() {
    let mut load = WriteLoad::new();
    load.run(10, |store, number| match number % 5 {
        0 => record(store, 0, number),
        _ => incompressible(store, number),
    });
    assert!(load.suits(0));
    assert!(load.store.totals().compressed_items > 300);
}

#[test]
fn a_set_compresses_while_memory_is_short_unless_the_key_is_popular() {
    let store = compressing(8);
    store.compress_with((0..20).flat_map(page).collect());
    for key in [b"often", b"never"] {
        set(&store, key, &page(0), NOW);
    }
    assert_eq!(store.totals().compressed_items, 0);
    store.compression.set_memory_short(true);
    for _ in 0..2 {
        value(&store, b"often", NOW).unwrap();
    }
    for (key, compressed_items) in [(b"often", 0), (b"never", 1), (b"fresh", 2)] {
        set(&store, key, &page(1), NOW);
        assert_eq!(store.totals().compressed_items, compressed_items);
        assert_eq!(value(&store, key, NOW), Ok(page(1)));
    }
}
