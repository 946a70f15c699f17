//! Tests of the groups that the checks read only in part.

use super::classes::{ItemStats, SlabStats};
use super::*;

fn report(words: &[(&str, &str)]) -> Report {
    let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    Report(words.iter().map(pair).collect())
}

#[test]
fn addresses_other_than_loopback_are_public() {
    let public = |words: &[(&str, &str)]| {
        let metrics = ServerSettings::of(&parse(&report(words)), &LarderStats::default());
        (metrics.public_address, metrics.public_udp_port)
    };
    let all = || Some("every address".to_owned());
    assert_eq!(public(&[("inter", "NULL"), ("udpport", "1")]), (all(), 1));
    assert_eq!(
        public(&[("inter", "NULL"), ("domain_socket", "/s")]),
        (None, 0)
    );
    assert_eq!(public(&[("inter", "NULL"), ("tcpport", "0")]), (None, 0));
    assert_eq!(
        public(&[("inter", "127.0.0.1,::1"), ("udpport", "1")]),
        (None, 0)
    );
    assert_eq!(public(&[("inter", "notls:127.0.0.1:7,[::1]:7")]), (None, 0));
    let both = "127.0.0.1,10.0.0.1";
    assert_eq!(public(&[("inter", both)]), (Some(both.to_owned()), 0));
}

#[test]
fn memory_of_classes_comes_from_stats_waste_or_numbers_of_chunks() {
    let slabs = report(&[
        ("3:chunk_size", "100"),
        ("3:used_chunks", "4"),
        ("3:free_chunks", "5"),
        ("active_slabs", "1"),
    ]);
    let items = report(&[("items:3:mem_requested", "380"), ("items:3:evicted", "2")]);
    let of = |waste: &Report| {
        let all = classes(&slabs, &items, waste);
        assert_eq!((all.len(), all[0].id, all[0].evicted), (1, 3, 2));
        (
            all[0].memory_bytes,
            all[0].item_bytes,
            all[0].rounding_bytes,
            all[0].free_bytes,
        )
    };
    assert_eq!(of(&Report::default()), (900, 380, 20, 500));
    let waste = [
        ("3:memory_bytes", "64"),
        ("3:item_bytes", "50"),
        ("3:rounding_bytes", "6"),
        ("3:free_bytes", "7"),
    ];
    assert_eq!(of(&report(&waste)), (64, 50, 6, 7));
}

/// These tables do not generate their writers, so the compiler cannot check their names.
#[test]
fn the_daemon_sends_every_field_that_is_only_read() {
    fn check(group: &str, table: &impl Field) {
        let released = include_str!("../../../tests/public-names.txt");
        table.write(group, &mut |name, _| {
            assert!(released.lines().any(|line| line == name), "{name}");
        });
    }
    let general = GeneralStats {
        tls_refreshed_s: Some(0),
        ..GeneralStats::default()
    };
    check("stats ", &general);
    check("stats larder ", &LarderStats::default());
    check("stats settings ", &SettingStats::default());
    check("stats slabs N:", &SlabStats::default());
    check("stats items items:N:", &ItemStats::default());
}
