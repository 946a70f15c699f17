//! Tests of the checks for `cas` conflicts and cache stampedes.

use super::*;
use crate::diagnosis::examine;
use crate::diagnosis::metrics::table::KeyName;

fn warning(change: impl FnOnce(&mut ServerMetrics)) -> Option<String> {
    let metrics = ServerMetrics::default().with(change);
    let mut diagnoses = examine(&metrics).into_iter();
    let found = diagnoses.find(|it| it.subject == "contention")?;
    assert_eq!(found.severity, Warning);
    Some(found.seen)
}

#[test]
fn only_frequent_and_sustained_conflicts_are_a_warning() {
    let cas = |stored, conflicts, conflict_s| {
        warning(|it| {
            it.contention.cas = Some(CasConflicts {
                stored,
                conflicts,
                conflict_s,
            });
            it.contended_keys.cas = Some(KeyName::new("stock"));
        })
    };
    let seen = cas(100, 900, 30).unwrap();
    assert!(seen.contains("90 %") && seen.contains("`stock`"), "{seen}");
    assert_eq!(cas(9000, 900, 60), None);
    assert_eq!(cas(10, 60, 60), None);
    assert_eq!(cas(100, 900, 3), None);
}

#[test]
fn a_stampede_is_reported_with_or_without_its_key() {
    let stampede = |duplicate_misses, key: Option<&str>| {
        warning(|it| {
            it.contention.stampede = Some(Stampede {
                bursts: 4,
                duplicate_misses,
            });
            it.contended_keys.stampede = key.map(KeyName::new);
        })
    };
    assert!(stampede(156, Some("feed")).unwrap().contains("`feed`: 156"));
    assert!(stampede(156, None).unwrap().contains("one key: 156"));
    assert_eq!(stampede(30, None), None);
}

#[test]
fn conflicts_without_cas_values_are_blamed_on_the_setting() {
    let seen = warning(|it| {
        it.contention.cas = Some(CasConflicts {
            stored: 0,
            conflicts: 900,
            conflict_s: 30,
        });
        it.settings.get_or_insert_default().is_cas_disabled = true;
    });
    assert!(seen.unwrap().ends_with("CAS is disabled (-C)"));
}

#[test]
fn a_key_is_part_of_a_command_only_if_a_shell_leaves_it_alone() {
    assert!(is_plain_word("lock:report-7"));
    for key in ["a;b", "$(a)", "a*", "--cluster", "a\\x20b"] {
        assert!(!is_plain_word(key), "{key}");
    }
}
