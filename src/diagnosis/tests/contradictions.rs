//! Property test: whatever the metrics are, no two diagnoses give opposite advice on memory.

use larder_test_support::random::SeededRandom;
use proptest::prelude::*;

use crate::diagnosis::metrics::hot_keys::PrefixTraffic;
use crate::diagnosis::metrics::recent::EventCounts;
use crate::diagnosis::metrics::sizing::SizingMetrics;
use crate::diagnosis::metrics::table::KeyName;
use crate::diagnosis::metrics::trends::{HitRatioDrop, LoadSurge};
use crate::diagnosis::{ServerMetrics, ServerSettings, SlabClassMetrics, examine};
use crate::process_facts::ProcessInfo;
use crate::stats::recent::RecentCounter::{
    ConnectionsOpened, ConnectionsRefused, Evictions, FlashWriteErrors, Flushes, GetExpired,
    GetFlushed, GetHits, GetMisses, LoginsFailed, Requests, SnapshotFailures, Snapshots,
    StoreNoMemory, StoreTooLarge,
};

/// How many random numbers [`metrics`] consumes.
const NUMBER_COUNT: usize = 120;

const RAISE_LIMIT: &str = "raise -m";
const LOWER_LIMIT: &str = "lower -m";

/// Phrases that advise more memory for items.
const MORE_MEMORY: [&str; 3] = [RAISE_LIMIT, "add nodes", "-o compress"];

/// Phrases that say that the cache needs less memory, or no more.
const LESS_MEMORY: &str = "the memory for something else";
const ENOUGH_MEMORY: &str = "more memory would probably not help";

/// A supply of random numbers. Each one is used to pick a metric's value from a list of candidates.
struct Numbers<'n>(std::slice::Iter<'n, usize>);

const COUNTS: &[u64] = &[0, 1, 50, 1000, 5000, 1_000_000];

impl Numbers<'_> {
    fn one_of(&mut self, values: &[u64]) -> u64 {
        values[self.0.next().expect("a number") % values.len()]
    }

    fn event(&mut self) -> EventCounts {
        let recent = self.one_of(COUNTS);
        EventCounts {
            recent,
            total: recent + self.one_of(COUNTS),
            last_s: Some(self.one_of(&[0, 30, 1000, 1_000_000])),
            client: Some("192.0.2.7:5".to_owned()),
            ..EventCounts::default()
        }
    }
}

/// Builds metrics whose values lie on either side of the checks' thresholds.
fn metrics(numbers: &[usize]) -> ServerMetrics {
    let mut numbers = Numbers(numbers.iter());
    let load = load_metrics(&mut numbers);
    let sizes = [50, 100, 200].map(|percent| SizingMetrics {
        percent,
        memory: 1 << 26,
        hit_percent: numbers.one_of(&[10, 50, 80, 99]) as f64,
        misses_per_s: numbers.one_of(&[0, 10, 1000]) as f64,
    });
    let has_sizes = numbers.one_of(&[0, 1]) == 1;
    let is_falling = numbers.one_of(&[0, 1]) == 1;
    let fall = HitRatioDrop {
        before: 99.0,
        now: numbers.one_of(&[0, 60, 85]) as f64,
        since_s: numbers.one_of(&[5, 180, 7200]),
        gets_before: 100.0,
        gets: numbers.one_of(&[100, 1000]) as f64,
    };
    let prefix = PrefixTraffic {
        prefix: KeyName::new("v2"),
        miss_percent: numbers.one_of(&[10, 90]) as f64,
        hit_percent: numbers.one_of(&[0, 50]) as f64,
    };
    let class = SlabClassMetrics {
        id: 5,
        chunk_size: 200,
        items: numbers.one_of(COUNTS),
        memory_bytes: 64 << 20,
        item_bytes: numbers.one_of(&[0, 10 << 20, 60 << 20]),
        rounding_bytes: numbers.one_of(&[0, 9 << 20]),
        free_bytes: numbers.one_of(&[0, 30 << 20]),
        evicted: numbers.one_of(COUNTS),
        evicted_age_s: numbers.one_of(&[0, 59, 60, 86_400]),
        out_of_memory: 0,
        requested_bytes: numbers.one_of(&[0, 10 << 20]),
    };
    let settings = ServerSettings {
        eviction: numbers.one_of(&[0, 1]) == 1,
        lru_threads: true,
        slab_reassign: numbers.one_of(&[0, 1]) == 1,
        slab_automove: numbers.one_of(&[0, 1]) == 1,
        growth_factor: 1.25,
        idle_timeout_s: numbers.one_of(&[0, 60]),
        tcp_backlog: 1024,
        ..ServerSettings::default()
    };
    let process = ProcessInfo {
        host_cores: numbers.one_of(&[1, 4]),
        host_memory: numbers.one_of(&[0, 64 << 20, 1 << 30]),
        host_available: numbers.one_of(&[0, 32 << 20, 1 << 30]),
        swapped: numbers.one_of(&[0, 0, 1 << 20]),
        files: numbers.one_of(&[10, 1000]),
        files_max: Some(numbers.one_of(&[100, 1024, 65_536])),
        ..ProcessInfo::default()
    };
    load.with(|it| {
        it.general.uptime_s = numbers.one_of(&[5, 599, 600, 86_400]);
        it.period_s = numbers.one_of(&[1, 300]);
        it.general.threads = numbers.one_of(&[1, 4, 64]);
        it.general.connections = numbers.one_of(&[1, 90, 100]);
        it.general.connections_max = 100;
        it.general.memory_limit = 64 << 20;
        it.sizing.compressed_items_percent = Some(numbers.one_of(&[0, 129, 300]));
        it.general.evicted_unfetched = numbers.one_of(COUNTS);
        it.general.slabs_moved = numbers.one_of(COUNTS);
        it.events[ConnectionsRefused] = numbers.event();
        it.events[GetHits] = numbers.event();
        it.events[GetMisses] = numbers.event();
        it.events[GetExpired] = numbers.event();
        it.events[GetFlushed] = numbers.event();
        it.events[Flushes] = numbers.event();
        it.events[Evictions] = numbers.event();
        it.events[StoreNoMemory] = numbers.event();
        it.events[StoreTooLarge] = numbers.event();
        it.get_p99_us = Some(numbers.one_of(&[100, 20_000]));
        it.trends.hit_ratio_drop = is_falling.then_some(fall);
        it.missing_prefix = Some(prefix);
        it.settings = Some(settings);
        it.classes = vec![class];
        it.sizing.sizes = if has_sizes { sizes.into() } else { Vec::new() };
        it.process = Some(process);
        if numbers.one_of(&[0, 1]) == 1 {
            remove_incidents(it);
        }
    })
}

/// Random metrics nearly always show an incident, which suppresses the advice to use less memory.
fn remove_incidents(metrics: &mut ServerMetrics) {
    for counter in [
        ConnectionsOpened,
        ConnectionsRefused,
        FlashWriteErrors,
        Flushes,
        LoginsFailed,
        SnapshotFailures,
        StoreNoMemory,
        StoreTooLarge,
    ] {
        metrics.events[counter] = EventCounts::default();
    }
    metrics.general.connections = 1;
    metrics.get_p99_us = None;
    metrics.stampede = None;
    metrics.process = None;
}

/// Builds the metrics about clients, keys and background work.
fn load_metrics(numbers: &mut Numbers<'_>) -> ServerMetrics {
    let is_rising = numbers.one_of(&[0, 1]) == 1;
    let rise = LoadSurge {
        before: 100.0,
        now: numbers.one_of(&[999, 100_000]) as f64,
        since_s: 60,
    };
    let key = super::hot_key(
        numbers.one_of(&[1, 49, 50, 100]) as f64,
        numbers.one_of(&[0, 1 << 30]) as f64,
    );
    let is_stampede = numbers.one_of(&[0, 1]) == 1;
    ServerMetrics::default().with(|it| {
        it.events[Requests] = numbers.event();
        it.events[ConnectionsOpened] = numbers.event();
        it.events[LoginsFailed] = numbers.event();
        it.events[Snapshots] = numbers.event();
        it.events[SnapshotFailures] = numbers.event();
        it.events[FlashWriteErrors] = numbers.event();
        it.events[Requests].client_percent = Some(numbers.one_of(&[10, 79, 80, 100]) as f64);
        it.trends.load_surge = is_rising.then_some(rise);
        it.stampede = is_stampede.then(|| key.clone());
        it.hottest_key = Some(key);
    })
}

/// The property below would always hold for a phrase that is reworded, or that the metrics never lead to.
#[test]
fn the_random_metrics_lead_to_every_phrase() {
    let mut random = SeededRandom::from_seed(1);
    for phrase in [MORE_MEMORY, [LOWER_LIMIT, LESS_MEMORY, ENOUGH_MEMORY]].concat() {
        let is_advised = (0..5000).any(|_| {
            let numbers = [(); NUMBER_COUNT].map(|()| random.below(1000));
            let diagnoses = examine(&metrics(&numbers));
            diagnoses.iter().any(|it| it.fix.text.contains(phrase))
        });
        assert!(is_advised, "{phrase}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn no_two_diagnoses_advise_the_opposite(
        numbers in proptest::collection::vec(0..1000_usize, NUMBER_COUNT),
    ) {
        let metrics = metrics(&numbers);
        let diagnoses = examine(&metrics);
        let finds = |words: &str| diagnoses.iter().any(|diagnosis| diagnosis.fix.text.contains(words));
        prop_assert!(!(finds(RAISE_LIMIT) && finds(LOWER_LIMIT)), "{:#?}", diagnoses);
        let both = finds(LESS_MEMORY) && MORE_MEMORY.iter().any(|words| finds(words));
        prop_assert!(!both, "{:#?}", diagnoses);
        // If one diagnosis says that more memory would not help, as with misses caused by a web crawler, no other may
        // advise more memory.
        let both = finds(ENOUGH_MEMORY) && MORE_MEMORY.iter().any(|words| finds(words));
        prop_assert!(!both, "{:#?}", diagnoses);
        // A new cache must not get memory advice based on its evictions or hits.
        if metrics.general.uptime_s < 600 && metrics.events[StoreNoMemory].recent == 0 {
            prop_assert!(!finds(RAISE_LIMIT) && !finds(LESS_MEMORY), "{:#?}", diagnoses);
        }
    }
}
