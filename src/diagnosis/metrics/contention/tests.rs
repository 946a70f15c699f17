//! Tests of the measurement of `cas` conflicts and cache stampedes.

use super::*;
use crate::stats::contention::ContentionLog;

/// Runs a minute in which a key is missed 40 times every 15 seconds, along with `failed_adds` each time.
fn minute_of_bursts(failed_adds: u64, is_present: fn(u32) -> bool) -> Contention {
    let mut contention = Contention::default();
    let log = ContentionLog::default();
    let mut count = 0;
    for second in 1..=60 {
        if second % 15 == 1 {
            for _ in 0..40 {
                log.record_miss(count + 1, 7);
                log.record_miss(count + 2, 1000 + count);
                count += 2;
            }
            log.not_stored.add(failed_adds);
        }
        let reading = ContentionReading {
            not_stored: log.not_stored.get(),
            missed_hashes: log.take_misses(count).collect(),
            ..ContentionReading::default()
        };
        contention.record(reading, second);
        if is_present(second) {
            contention.record_present(b"feed", 7);
        }
    }
    contention
}

#[test]
fn repeated_bursts_of_misses_are_a_stampede_until_they_are_old() {
    let mut contention = minute_of_bursts(0, |_| true);
    let expected = Stampede {
        bursts: 4,
        duplicate_misses: 4 * 39,
    };
    assert_eq!(contention.stampede(), Some((expected, &b"feed"[..])));
    contention.record(ContentionReading::default(), 60 + STAMPEDE_WINDOW_S);
    assert!(contention.suspects.is_empty());
}

#[test]
fn absent_keys_a_first_store_and_locks_are_no_stampede() {
    assert_eq!(minute_of_bursts(0, |_| false).stampede(), None);
    assert_eq!(minute_of_bursts(0, |second| second > 50).stampede(), None);
    assert_eq!(minute_of_bursts(39, |_| true).stampede(), None);
}

#[test]
fn conflicts_cover_the_last_minute_and_name_their_key() {
    let mut contention = Contention::default();
    let log = ContentionLog::default();
    for second in 1..=100 {
        for key in ["other", "stock", "stock", "stock"] {
            log.record_conflict(key.as_bytes());
        }
        let reading = ContentionReading {
            cas_stored: second.into(),
            cas_conflicts: 4 * u64::from(second),
            conflict_keys: log.take_conflicts(),
            ..ContentionReading::default()
        };
        contention.record(reading, second);
    }
    let expected = CasConflicts {
        stored: 60,
        conflicts: 240,
        conflict_s: 60,
    };
    assert_eq!(
        contention.cas(),
        Some((expected, Some(KeyName::new("stock"))))
    );
    contention.record(ContentionReading::default(), 160);
    assert_eq!(contention.cas(), None);
}
