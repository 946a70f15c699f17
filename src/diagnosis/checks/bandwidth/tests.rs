//! Tests of the check for replies that have become much larger.

use super::*;
use crate::diagnosis::metrics::table::KeyName;
use crate::diagnosis::tests::find;
use crate::diagnosis::{Diagnosis, Severity};

/// A server on which one key has grown from 4 KiB to 900 KiB.
fn grown() -> ServerMetrics {
    let growth = ReplyGrowth {
        since_s: 50,
        sent: 48e6,
        sent_before: 400e3,
        gets: 220.0,
        gets_before: 240.0,
        value_bytes: 40e6,
        large_percent: 99.0,
        prefix_percent: 99.0,
        value_size: 921_600.0,
        value_size_before: 4096.0,
        key_percent: Some(98.0),
        key_value_size: Some(921_600),
    };
    ServerMetrics::default().with(|it| {
        it.reply_growth = Some(growth);
        it.reply_keys.prefix = Some(KeyName::new("site"));
        it.reply_keys.key = Some(KeyName::new("site:options"));
    })
}

fn diagnose(change: impl FnOnce(&mut ReplyGrowth)) -> Option<Diagnosis> {
    let metrics = grown().with(|it| change(it.reply_growth.as_mut().unwrap()));
    find(&metrics, "bandwidth")
}

fn severity(change: impl FnOnce(&mut ReplyGrowth)) -> Option<Severity> {
    diagnose(change).map(|diagnosis| diagnosis.severity)
}

#[track_caller]
fn warning(change: impl FnOnce(&mut ReplyGrowth)) -> String {
    let diagnosis = diagnose(change).expect("a diagnosis");
    assert_eq!(diagnosis.severity, Warning);
    diagnosis.seen
}

#[test]
fn the_warning_names_the_key_or_the_prefix_unless_they_are_hidden() {
    let seen = warning(|_| {});
    assert!(
        seen.contains("98 % of the bytes are for the key `site:options`"),
        "{seen}"
    );
    assert!(seen.contains("grew from 4"), "{seen}");
    let seen = warning(|it| it.key_percent = None);
    assert!(
        seen.contains("99 % of the bytes are for the prefix `site`"),
        "{seen}"
    );
    let mut hidden = grown();
    hidden.reply_keys = ReplyKeys::default();
    let seen = find(&hidden, "bandwidth").unwrap().seen;
    assert!(seen.contains("one key") && !seen.contains("site"), "{seen}");
}

#[test]
fn more_traffic_without_evidence_of_harm_is_no_warning() {
    assert_eq!(severity(|it| it.sent = 9e6), None);
    // A new feature reads large values.
    assert_eq!(severity(|it| it.value_size_before = 0.0), Some(Note));
    // Values that were always large are read more often.
    assert_eq!(severity(|it| it.value_size_before = 900e3), Some(Note));
    assert_eq!(severity(|it| it.gets = 1000.0), Some(Note));
    assert_eq!(severity(|it| it.large_percent = 0.0), Some(Note));
    assert_eq!(severity(|it| it.value_bytes = 1e6), Some(Note));
}

#[test]
fn a_fall_in_throughput_or_a_full_gigabit_is_evidence_of_harm() {
    let seen = warning(|it| (it.gets, it.value_size_before) = (100.0, 0.0));
    assert!(
        seen.contains("from 240 to 100") && !seen.contains("grew"),
        "{seen}"
    );
    let seen = warning(|it| (it.gets, it.value_bytes) = (100.0, 0.0));
    assert!(seen.ends_with("unexplained"), "{seen}");
    assert_eq!(
        severity(|it| (it.sent, it.large_percent) = (110e6, 0.0)),
        Some(Warning)
    );
}
