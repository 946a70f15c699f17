//! Property test: whatever the metrics are, no two diagnoses give opposite advice.

use proptest::prelude::*;

use crate::advice::metrics::{
    EventCounts, HitRatioDrop, KeyTraffic, LoadSurge, PrefixTraffic, SizingMetrics,
};
use crate::advice::{ServerMetrics, ServerSettings, SlabClassMetrics, examine};
use crate::process_facts::ProcessInfo;

/// How many random numbers [`metrics`] consumes.
const NUMBER_COUNT: usize = 120;

/// Settings that advice can raise or lower.
const SETTINGS: [&str; 6] = ["-m", "-c", "-I", "-t", "-R", "-b"];

/// Phrases that advise more memory for items, and the phrase that advises less because the cache does not need it.
const MORE_MEMORY: [&str; 3] = ["raise -m", "add nodes", "-o compress"];
const LESS_MEMORY: &str = "use the memory for something else";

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
        }
    }
}

/// Builds metrics whose values lie on either side of the checks' thresholds.
fn metrics(numbers: &[usize]) -> ServerMetrics {
    let mut numbers = Numbers(numbers.iter());
    let load = load_metrics(&mut numbers);
    let sizes = [50, 100, 200].map(|percent| SizingMetrics {
        percent,
        memory: f64::from(1 << 26),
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
        prefix: "v2".to_owned(),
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
    ServerMetrics {
        uptime_s: numbers.one_of(&[5, 599, 600, 86_400]),
        period_s: numbers.one_of(&[1, 300]),
        threads: numbers.one_of(&[1, 4, 64]),
        connections: numbers.one_of(&[1, 90, 100]),
        connections_max: 100,
        memory_limit: 64 << 20,
        compressed_items_percent: numbers.one_of(&[0, 129, 300]),
        evicted_unfetched: numbers.one_of(COUNTS),
        slabs_moved: numbers.one_of(COUNTS),
        connections_refused: numbers.event(),
        get_hits: numbers.event(),
        get_misses: numbers.event(),
        get_expired: numbers.event(),
        get_flushed: numbers.event(),
        flushes: numbers.event(),
        evictions: numbers.event(),
        store_no_memory: numbers.event(),
        store_too_large: numbers.event(),
        get_p99_us: Some(numbers.one_of(&[100, 20_000])),
        hit_ratio_drop: is_falling.then_some(fall),
        missing_prefix: Some(prefix),
        settings: Some(settings),
        classes: vec![class],
        sizes: if has_sizes { sizes.into() } else { Vec::new() },
        process: Some(process),
        ..load
    }
}

/// Builds the metrics about clients, keys and background work.
fn load_metrics(numbers: &mut Numbers<'_>) -> ServerMetrics {
    let is_rising = numbers.one_of(&[0, 1]) == 1;
    let rise = LoadSurge {
        before: 100.0,
        now: numbers.one_of(&[999, 100_000]) as f64,
        since_s: 60,
    };
    let key = KeyTraffic {
        key: "page:1".to_owned(),
        percent: numbers.one_of(&[1, 49, 50, 100]) as f64,
        bytes_per_s: numbers.one_of(&[0, 1 << 30]) as f64,
        misses_per_s: 10.0,
        writes_per_s: 10.0,
    };
    let is_stampede = numbers.one_of(&[0, 1]) == 1;
    ServerMetrics {
        requests: numbers.event(),
        connections_opened: numbers.event(),
        auth_failures: numbers.event(),
        snapshots: numbers.event(),
        snapshot_failures: numbers.event(),
        flash_write_errors: numbers.event(),
        busiest_percent: numbers.one_of(&[10, 79, 80, 100]) as f64,
        load_surge: is_rising.then_some(rise),
        stampede: is_stampede.then(|| key.clone()),
        hottest_key: Some(key),
        ..ServerMetrics::default()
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
        let finds = |words: &str| diagnoses.iter().any(|diagnosis| diagnosis.advice.contains(words));
        for setting in SETTINGS {
            let both = finds(&format!("raise {setting}")) && finds(&format!("lower {setting}"));
            prop_assert!(!both, "{}: {:#?}", setting, diagnoses);
        }
        let both = finds(LESS_MEMORY) && MORE_MEMORY.iter().any(|words| finds(words));
        prop_assert!(!both, "{:#?}", diagnoses);
        // If one diagnosis says that more memory would not help, as with misses caused by a web crawler, no other may
        // advise more memory.
        let both = finds("more memory would not help") && MORE_MEMORY.iter().any(|words| finds(words));
        prop_assert!(!both, "{:#?}", diagnoses);
        // A new cache must not get memory advice based on its evictions or hits.
        if metrics.uptime_s < 600 && metrics.store_no_memory.recent == 0 {
            prop_assert!(!finds("raise -m") && !finds(LESS_MEMORY), "{:#?}", diagnoses);
        }
    }
}
