//! Small items that nobody reads, beside pages that need their memory.

use larder_base::time::{Expiry, Now};

use crate::tests::{SET, later, noise, run_maintenance, set, store, value};
use crate::{AuditedHits, BalanceConfig, Delete, LruPolicy, Put, Store, StoreConfig, testing};

/// Each of these takes 80% of the memory.
const ROW_COUNT: usize = 36_000;
const PAGE_COUNT: usize = 850;

const PAGE_SIZE: usize = 15_000;

struct Site {
    store: Store,
    second: u32,
}

impl Site {
    /// A store of 16 MiB that holds rows. A larger limit in the configuration only sets its shards and arenas.
    fn new(change: impl Fn(&mut StoreConfig)) -> Self {
        let mut config = testing::config(16);
        config.compress = false;
        change(&mut config);
        let store = store(&config);
        assert!(store.set_memory_limit(16 << 20));
        let mut site = Self { store, second: 0 };
        site.write("row", ROW_COUNT, 300);
        site
    }

    fn now(&self) -> Now {
        later(self.second)
    }

    /// Visits a family of keys within about 20 seconds.
    fn each(&mut self, name: &str, count: usize, mut visit: impl FnMut(&Store, &[u8], Now)) {
        for number in 0..count {
            visit(
                &self.store,
                format!("{name}:{number}").as_bytes(),
                self.now(),
            );
            if number % count.div_ceil(20) == 0 {
                self.second += 1;
                run_maintenance(&self.store, self.now());
            }
        }
    }

    fn write(&mut self, name: &str, count: usize, size: usize) {
        let value = noise(size);
        self.each(name, count, |store, key, now| {
            set(store, key, &value, now);
        });
    }

    /// Goes round the pages, and stores those that `read` does not find. Returns the hits of the last pass in percent.
    fn run_job_with(
        &mut self,
        passes: usize,
        mut read: impl FnMut(&Store, &[u8], Now) -> bool,
    ) -> usize {
        let page = noise(PAGE_SIZE);
        let mut hits = 0;
        for _ in 0..passes {
            hits = 0;
            self.each("page", PAGE_COUNT, |store, key, now| {
                if read(store, key, now) {
                    hits += 1;
                } else {
                    set(store, key, &page, now);
                }
            });
        }
        self.store.check();
        hits * 100 / PAGE_COUNT
    }

    fn run_job(&mut self, passes: usize) -> usize {
        self.run_job_with(passes, |store, key, now| value(store, key, now).is_ok())
    }

    fn count(&self, name: &str, count: usize) -> usize {
        let has = |key: &String| {
            self.store
                .idle_s(&self.store.key(key.as_bytes()), self.now())
                .is_some()
        };
        (0..count)
            .map(|number| format!("{name}:{number}"))
            .filter(has)
            .count()
    }

    /// The size weights alone leave the rows a quarter of the memory or more.
    fn has_many_rows(&self) -> bool {
        self.count("row", ROW_COUNT) > ROW_COUNT / 4
    }
}

#[test]
fn a_job_gets_the_memory_of_abandoned_rows() {
    let changes: [fn(&mut StoreConfig); 5] = [
        |_| (),
        |config| config.lru.segmented = false,
        |config| config.lru.policy = LruPolicy::S3Fifo,
        |config| config.lru.policy = LruPolicy::VolatileTtl,
        |config| config.memory_limit = 128 << 20,
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut site = Site::new(change);
        let hits = site.run_job(8);
        assert!(hits >= 98, "configuration {number}: {hits}%");
        assert!(site.store.audited_hits().lost > 100);
        site.store.reset_stats();
        assert_eq!(site.store.audited_hits(), AuditedHits::default());
    }
}

#[test]
fn a_standby_takes_reported_reads_as_evidence() {
    let mut site = Site::new(|_| ());
    let hits = site.run_job_with(8, |store, key, now| store.refresh(&store.key(key), now));
    assert!(hits >= 98, "{hits}%");
}

#[test]
fn seldom_read_rows_keep_their_memory_although_they_cost_more_hits_than_they_win() {
    let mut site = Site::new(|_| ());
    let mut count = 0;
    site.run_job_with(6, |store, key, now| {
        count += 1;
        if count % 4 == 0 {
            let row = format!("row:{}", count * 7919 % ROW_COUNT);
            let _ = value(store, row.as_bytes(), now);
        }
        value(store, key, now).is_ok()
    });
    assert!(site.has_many_rows());
    let AuditedHits { won, lost } = site.store.audited_hits();
    assert!(won > 100 && lost > 2 * won, "{won} {lost}");
}

#[test]
fn even_a_small_cache_keeps_as_many_unread_sessions_as_memcached() {
    let mut site = Site::new(|_| ());
    site.store.flush(None, site.now());
    site.write("ses", 9000, 150);
    site.write("row", 30_000, 300);
    site.run_job(5);
    assert!(!site.has_many_rows());
    assert_eq!(site.count("ses", 9000), 9000);
}

#[test]
fn misses_that_an_lru_cache_has_too_cost_no_rows() {
    let mut deleting = Site::new(|_| ());
    deleting.run_job_with(6, |store, key, now| {
        store.delete(&store.key(key), &Delete::default(), now);
        value(store, key, now).is_ok()
    });
    let mut scanning = Site::new(|_| ());
    scanning.run_job_with(6, |store, key, now| value(store, &key[1..], now).is_ok());
    let mut expiring = Site::new(|_| ());
    expiring.run_job_with(6, |store, key, now| {
        assert!(value(store, key, now).is_err());
        let put = Put {
            expiry: Expiry::from_wire(19, now),
            ..SET
        };
        store.put(&store.key(key), &put, &noise(PAGE_SIZE), now);
        true
    });
    for site in [deleting, scanning, expiring] {
        assert_eq!(site.store.audited_hits().lost, 0);
        assert!(site.has_many_rows());
    }
}

#[test]
fn misses_after_a_flush_are_not_lost_hits() {
    let mut site = Site::new(|_| ());
    site.run_job(1);
    site.store.flush(None, site.now());
    assert_eq!(site.run_job(1), 0);
    assert_eq!(site.store.audited_hits().lost, 0);
}

#[test]
fn lost_hits_evict_no_recent_item_of_an_oversized_class() {
    let mut site = Site::new(|_| ());
    for _ in 0..6 {
        site.write("new", 2000, 300);
        let mut budget = 0..PAGE_COUNT / 2;
        site.run_job_with(1, |store, key, now| {
            if budget.next().is_some() {
                assert!(store.idle_s(&store.key(b"new:0"), now).is_some());
            }
            value(store, key, now).is_ok()
        });
    }
    assert!(!site.has_many_rows());
}

#[test]
fn sessions_do_not_inherit_the_debt_of_abandoned_rows() {
    let mut site = Site::new(|_| ());
    site.run_job(6);
    for (name, count) in [("page", PAGE_COUNT), ("row", ROW_COUNT)] {
        site.each(name, count, |store, key, now| {
            store.delete(&store.key(key), &Delete::default(), now);
        });
    }
    site.write("ses", 8000, 300);
    site.write("scan", 3 * PAGE_COUNT, PAGE_SIZE);
    assert_eq!(site.count("ses", 8000), 8000);
}

#[test]
fn without_size_weights_or_page_moves_there_is_no_audit() {
    let changes: [fn(&mut BalanceConfig); 2] = [|it| it.size_bias = 0.0, |it| it.automove = 0];
    for change in changes {
        let mut site = Site::new(|config| change(&mut config.balance));
        site.run_job(3);
        assert_eq!(site.store.audited_hits(), AuditedHits::default());
    }
}
