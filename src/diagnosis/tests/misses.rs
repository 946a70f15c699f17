//! Incidents and healthy workloads for the checks of misses and evictions, from sampled traffic.

use super::{find, recent, settled, sizes};
use crate::diagnosis::Severity::{Critical, Fine, Note, Warning};
use crate::diagnosis::metrics::failures::{FailedShare, FailureMetrics, KindMetrics};
use crate::diagnosis::metrics::table::KeyName;
use crate::diagnosis::metrics::traffic::flushes::PrefixFlushes;
use crate::diagnosis::metrics::traffic::{KeyGroup, Rates, TrafficMetrics};
use crate::diagnosis::metrics::trends::{HitLevels, HitRatioDrop};
use crate::diagnosis::{ServerMetrics, ServerSettings, Severity, SlabClassMetrics};
use crate::stats::failures::FailureKind;
use crate::stats::recent::RecentCounter::{
    ConnectionsOpened, Evictions, GetHits, GetMisses, Requests, StoreExpired, StoreNoMemory,
};
use crate::store::miss_cause::MissCause;

/// The rates of a cache-aside application with 1,000 gets per second.
fn rates(hit_percent: u32) -> Rates {
    let hits = f64::from(10 * hit_percent);
    Rates {
        get_samples: 500,
        hits,
        misses: 1000.0 - hits,
        sets: 1000.0 - hits,
        value_size: 500.0,
        ttl_s: 3600.0,
        ..Rates::default()
    }
}

/// A server whose only prefix is `shop`, with its earlier and its current hit ratio.
fn server(before: u32, now: u32, cause: MissCause) -> ServerMetrics {
    let mut total = KeyGroup {
        now: rates(now),
        before: Some(rates(before)),
        ..KeyGroup::default()
    };
    total.causes[cause as usize] = 50;
    total.refilled = total.causes[MissCause::Evicted as usize];
    let shop = KeyGroup {
        prefix: Some(KeyName::new("shop")),
        ..total.clone()
    };
    settled().with(|it| {
        it.events[GetHits] = recent(u64::from(now) * 3000);
        it.events[GetMisses] = recent(u64::from(100 - now) * 3000);
        it.trends.hit_ratio_drop = (before >= now + 10).then_some(HitRatioDrop {
            before: before.into(),
            now: now.into(),
            since_s: 40,
            gets_before: 1000.0,
            gets: 1000.0,
        });
        it.traffic = Some(TrafficMetrics {
            total,
            prefixes: vec![shop],
            ..TrafficMetrics::default()
        });
        it.trends.hit_levels = Some(HitLevels {
            usual: before.into(),
            now: now.into(),
        });
        it.trends.minute_hit_percent = Some(now.into());
        it.trends.misses_before_drop = Some(rates(before).misses);
    })
}

fn traffic(metrics: &mut ServerMetrics) -> &mut TrafficMetrics {
    metrics.traffic.as_mut().unwrap()
}

fn hide_keys(metrics: &mut ServerMetrics) {
    traffic(metrics).prefixes.clear();
    traffic(metrics).flushes.clear();
}

#[track_caller]
fn expect(metrics: &ServerMetrics, check: &str, severity: Severity, words: &[&str]) {
    let found = find(metrics, check).expect("a diagnosis");
    let text = format!("{}: {}", found.seen, found.fix.text);
    assert_eq!(found.severity, severity, "{text}");
    assert!(words.iter().all(|word| text.contains(word)), "{text}");
}

#[test]
fn repeated_prefix_flushes_are_an_incident_and_a_single_one_is_not() {
    for (count, severity, words) in [
        (41, Critical, "for `shop:` has been sent 60 times a minute"),
        (1, Note, "the hit ratio may recover"),
    ] {
        let mut metrics = server(99, 30, MissCause::FlushPrefix);
        let flushes = PrefixFlushes {
            prefix: Some(KeyName::new("shop:")),
            count,
            first_s: 40,
            last_s: 0,
            client: "192.0.2.7:5".to_owned(),
        };
        traffic(&mut metrics).flush_total = Some(flushes.clone());
        traffic(&mut metrics).flushes = vec![flushes];
        expect(&metrics, "hits", severity, &[words, "from 192.0.2.7:5"]);
        hide_keys(&mut metrics);
        assert!(!find(&metrics, "hits").unwrap().seen.contains("shop"));
    }
}

fn flush(metrics: &mut ServerMetrics, prefix: &str, age_s: u64) {
    let flushes = PrefixFlushes {
        prefix: Some(KeyName::new(prefix)),
        count: 1,
        first_s: age_s,
        last_s: age_s,
        client: String::new(),
    };
    traffic(metrics).flush_total = Some(flushes.clone());
    traffic(metrics).flushes = vec![flushes];
}

#[test]
fn a_flush_explains_misses_whose_keys_the_sample_lacks() {
    let seen = |metrics: &ServerMetrics| find(metrics, "hits").unwrap().seen;
    for (own, flushed, cause, is_named) in [
        ("big one:", "big one:", None, true),
        ("\u{1}a:", "\u{1}", None, true),
        ("user:", "user:", Some(MissCause::NewKey), false),
        ("user:", "user:", Some(MissCause::Unwritten), true),
        ("user:", "user:42:", None, true),
        ("user:", "user:42:", Some(MissCause::NewKey), false),
        ("user:", "users:", None, false),
    ] {
        let mut metrics = server(99, 30, cause.unwrap_or(MissCause::NewKey));
        let all = traffic(&mut metrics);
        if cause.is_none() {
            all.total.causes = Default::default();
        }
        all.prefixes[0] = KeyGroup {
            prefix: Some(KeyName::new(own)),
            ..all.total.clone()
        };
        flush(&mut metrics, flushed, 45);
        assert_eq!(
            seen(&metrics).contains("flush_prefix"),
            is_named,
            "{own} {flushed} {cause:?}"
        );
        // The hit ratio fell long before this flush.
        metrics.trends.hit_ratio_drop.as_mut().unwrap().since_s = 200;
        assert!(
            !seen(&metrics).contains("flush_prefix"),
            "{own} {flushed} {cause:?}"
        );
    }
}

#[test]
fn a_flush_does_not_hide_a_deploy_that_has_changed_the_keys() {
    for (cause, age_s, is_blamed) in [
        (MissCause::NewKey, 45, false),
        (MissCause::Unwritten, 45, true),
        (MissCause::Unwritten, 250, false),
    ] {
        let mut metrics = server(99, 30, cause);
        let expected = find(&metrics, "hits").unwrap();
        let prefix = traffic(&mut metrics).prefixes[0].prefix.clone().unwrap();
        flush(&mut metrics, &prefix, age_s);
        let found = find(&metrics, "hits").unwrap();
        assert_eq!(found.seen != expected.seen, is_blamed, "{}", found.seen);
        assert!(found.severity >= expected.severity, "{}", found.seen);
    }
}

#[test]
fn misses_that_have_ended_are_a_note_without_a_cause() {
    let mut metrics = server(5, 5, MissCause::Expired);
    traffic(&mut metrics).prefixes.clear();
    expect(&metrics, "hits", Warning, &["expired"]);
    metrics.trends.minute_hit_percent = None;
    metrics.trends.minute_misses = Some(0.0);
    expect(&metrics, "hits", Note, &["hardly any gets"]);
}

#[test]
fn evictions_name_the_writer_as_soon_as_they_do_harm() {
    for (now, check) in [(94, "evictions"), (85, "hits")] {
        let mut metrics = server(99, now, MissCause::Evicted);
        metrics.events[Evictions] = recent(5000);
        let export = KeyGroup {
            prefix: Some(KeyName::new("export")),
            now: Rates {
                sets: 150.0,
                value_size: 20_000.0,
                no_ttl_percent: 100.0,
                ..Rates::default()
            },
            before: Some(Rates::default()),
            set_client: Some("192.0.2.7".to_owned()),
            ..KeyGroup::default()
        };
        traffic(&mut metrics).prefixes.push(export);
        let words = [
            "`export`",
            "192.0.2.7",
            "ten times as many sets as gets",
            "is new",
            "no TTL",
            "stop storing",
        ];
        expect(&metrics, check, Warning, &words);
    }
    let mut metrics = server(99, 60, MissCause::Evicted);
    traffic(&mut metrics).prefixes[0].now.value_size = 5000.0;
    expect(
        &metrics,
        "hits",
        Warning,
        &["`shop`", "grew from 500 B", "shrink"],
    );
}

#[test]
fn evictions_with_a_steady_hit_ratio_are_no_warning() {
    let mut metrics = server(85, 85, MissCause::Evicted);
    metrics.events[Evictions] = recent(45_000);
    metrics.events[GetHits].total = 1_000_000;
    metrics.sizing.sizes = sizes([70.0, 85.0, 95.0]);
    metrics.classes = vec![SlabClassMetrics {
        evicted: 45_000,
        evicted_age_s: 10,
        ..SlabClassMetrics::default()
    }];
    expect(&metrics, "evictions", Note, &["`shop`", "raise -m"]);
    expect(&metrics, "hits", Fine, &[]);
}

#[test]
fn evicted_items_that_nobody_stores_again_are_a_warning_at_any_hit_ratio() {
    for (percent, refilled, evictions, severity) in [
        (62, 0, 5000, Warning),
        (95, 12, 5000, Warning),
        (95, 0, 0, Warning),
        (95, 13, 5000, Note),
        (100, 0, 5000, Note),
    ] {
        let mut metrics = server(percent, percent, MissCause::Evicted);
        metrics.events[Evictions] = recent(5000);
        metrics.events[Evictions].recent = evictions;
        traffic(&mut metrics).total.refilled = refilled;
        traffic(&mut metrics).prefixes[0].refilled = refilled;
        let words: &[&str] = match severity {
            Warning => &["`shop` that were evicted", "raise -m"],
            _ => &[],
        };
        expect(&metrics, "evictions", severity, words);
    }
}

#[test]
fn a_cache_that_would_gain_much_from_twice_the_memory_is_a_warning() {
    for (now, twice, severity) in [(62, 100.0, Warning), (62, 85.0, Note), (90, 100.0, Note)] {
        let mut metrics = server(now, now, MissCause::Evicted);
        metrics.events[Evictions] = recent(5000);
        metrics.sizing.sizes = sizes([30.0, 62.0, twice]);
        expect(&metrics, "evictions", severity, &["raise -m"]);
    }
}

#[test]
fn what_happened_before_the_limit_was_raised_is_not_blamed_on_the_new_one() {
    for (last_s, is_short) in [(45, false), (44, true)] {
        let mut metrics = server(99, 40, MissCause::Evicted);
        metrics.limit_raised_s = Some(45);
        for event in [Evictions, StoreNoMemory] {
            metrics.events[event] = recent(500);
            metrics.events[event].last_s = Some(last_s);
        }
        metrics.sizing.sizes = sizes([40.0; 3]);
        let diagnoses = crate::diagnosis::examine(&metrics);
        let has_advice = diagnoses.iter().any(|it| it.fix.text.contains(" -m"));
        let has_problem = diagnoses.iter().any(|it| it.severity > Note);
        assert_eq!([has_advice, has_problem], [is_short; 2], "{diagnoses:?}");
    }
}

#[test]
fn keys_without_a_ttl_get_no_advice_about_expiry() {
    let mut metrics = server(99, 60, MissCause::Unwritten);
    let shop = &mut traffic(&mut metrics).prefixes[0];
    shop.now.sets = 0.0;
    shop.before.as_mut().unwrap().no_ttl_percent = 100.0;
    expect(
        &metrics,
        "hits",
        Warning,
        &["without a TTL", "is still running"],
    );
    assert!(!super::advice(&metrics, "hits").contains("expire"));
}

#[test]
fn a_drop_of_one_prefix_names_its_shorter_ttl() {
    let mut metrics = server(99, 95, MissCause::Expired);
    let shop = &mut traffic(&mut metrics).prefixes[0];
    shop.now = Rates {
        get_samples: 25,
        hits: 10.0,
        misses: 40.0,
        sets: 40.0,
        ttl_s: 2.0,
        ..Rates::default()
    };
    expect(
        &metrics,
        "hits",
        Warning,
        &[
            "of `shop` fell",
            "mean TTL of 2 s, which is shorter than before",
        ],
    );
    traffic(&mut metrics).prefixes[0].causes = Default::default();
    expect(
        &metrics,
        "hits",
        Warning,
        &["of `shop` fell", "%; the misses are unexplained: check"],
    );
}

#[test]
fn a_ttl_is_called_new_only_if_most_values_have_one() {
    for (no_ttl_percent, is_new) in [(10.0, true), (88.0, false)] {
        let mut metrics = server(99, 60, MissCause::Expired);
        let shop = &mut traffic(&mut metrics).prefixes[0];
        shop.now.no_ttl_percent = no_ttl_percent;
        shop.before.as_mut().unwrap().no_ttl_percent = 90.0;
        let seen = find(&metrics, "hits").unwrap().seen;
        assert!(
            seen.contains("values that expire were stored with a mean TTL of 3,600 s"),
            "{seen}"
        );
        assert_eq!(seen.contains("earlier values had none"), is_new, "{seen}");
    }
}

#[test]
fn a_small_drop_of_one_prefix_needs_a_shorter_ttl_as_evidence() {
    for (ttl_s, severity) in [(3600.0, Fine), (2.0, Warning)] {
        let mut metrics = server(99, 97, MissCause::Expired);
        traffic(&mut metrics).prefixes[0].now = Rates {
            get_samples: 50,
            hits: 80.0,
            misses: 20.0,
            sets: 20.0,
            ttl_s,
            ..Rates::default()
        };
        expect(&metrics, "hits", severity, &[]);
    }
}

#[test]
fn a_steady_low_hit_ratio_is_judged_by_its_cause() {
    for (percent, cause, severity) in [
        (40, MissCause::Expired, Note),
        (5, MissCause::Expired, Warning),
        (40, MissCause::Deleted, Note),
        (5, MissCause::Deleted, Warning),
        (60, MissCause::Evicted, Note),
        (20, MissCause::Evicted, Warning),
        (40, MissCause::NewKey, Note),
        (0, MissCause::NewKey, Warning),
    ] {
        expect(
            &server(percent, percent, cause),
            "hits",
            severity,
            &["`shop`"],
        );
    }
    let mut absent = server(0, 0, MissCause::Unwritten);
    traffic(&mut absent).prefixes[0].now.sets = 0.0;
    expect(&absent, "hits", Note, &["`shop`", "that may not exist"]);
    let mut cold = server(5, 5, MissCause::NewKey);
    cold.general.uptime_s = 60;
    expect(&cold, "hits", Note, &["the server started"]);
    let mut stuck = server(0, 0, MissCause::NewKey);
    stuck.general.uptime_s = 120;
    expect(&stuck, "hits", Warning, &["are new to the cache"]);
}

#[test]
fn fewer_hits_beside_the_same_misses_are_no_warning() {
    let mut metrics = server(90, 40, MissCause::Expired);
    metrics.trends.hit_ratio_drop.as_mut().unwrap().gets = 150.0;
    traffic(&mut metrics).prefixes.clear();
    expect(&metrics, "hits", Fine, &["have not risen"]);
}

#[test]
fn evictions_are_blamed_on_an_acl_that_has_ended_compression() {
    let mut metrics = server(99, 60, MissCause::Evicted);
    metrics.sizing.block = Some(crate::diagnosis::metrics::sizing::CompressionBlock {
        users: 1,
        user: Some("reports".to_owned()),
        items: 1000,
        compressed_items: Some(2000),
    });
    expect(
        &metrics,
        "hits",
        Warning,
        &["user `reports` is limited to key prefixes"],
    );
}

/// `shop` hits as before, and a new prefix adds 800 misses per second.
fn with_new_prefix(sets: f64) -> ServerMetrics {
    let mut metrics = server(99, 55, MissCause::NewKey);
    metrics.trends.hit_ratio_drop.as_mut().unwrap().gets = 1800.0;
    let traffic = traffic(&mut metrics);
    traffic.prefixes[0].now = rates(99);
    traffic.total.now = Rates {
        misses: 810.0,
        sets: 10.0 + sets,
        ..rates(99)
    };
    traffic.prefixes.push(KeyGroup {
        prefix: Some(KeyName::new("revoked")),
        now: Rates {
            misses: 800.0,
            sets,
            ..rates(0)
        },
        before: Some(Rates::default()),
        ..traffic.total.clone()
    });
    metrics
}

#[test]
fn lookups_of_absent_keys_are_a_note_unless_other_keys_suffer() {
    let mut hidden = with_new_prefix(0.0);
    expect(
        &hidden,
        "hits",
        Note,
        &["`revoked` keys that may not exist"],
    );
    hide_keys(&mut hidden);
    expect(&hidden, "hits", Note, &["keys that may not exist"]);
    let changes: [fn(&mut TrafficMetrics); 3] = [
        |used_to_hit| used_to_hit.prefixes[1].before = Some(rates(99)),
        |replaced| replaced.prefixes[0].now.hits = 100.0,
        |others_miss| others_miss.total.now.misses += 200.0,
    ];
    for change in changes {
        let mut metrics = with_new_prefix(0.0);
        change(traffic(&mut metrics));
        expect(&metrics, "hits", Warning, &[]);
    }
}

#[test]
fn new_keys_that_are_stored_after_a_miss_are_a_note_while_the_other_keys_hit_as_before() {
    let added = || with_new_prefix(800.0);
    let words = ["additional gets for `revoked` keys", "hit as before"];
    expect(&added(), "hits", Note, &words);

    let mut full = added();
    full.events[Evictions] = recent(5000);
    expect(&full, "hits", Note, &words);

    let mut short_lived = added();
    traffic(&mut short_lived).prefixes[1].causes[MissCause::Expired as usize] = 500;
    expect(&short_lived, "hits", Note, &words);

    let mut hidden = added();
    hide_keys(&mut hidden);
    expect(&hidden, "hits", Note, &["additional gets for keys"]);

    let mut nested = added();
    let all = traffic(&mut nested);
    all.prefixes[0].now = all.total.now;
    all.prefixes[1].prefix = Some(KeyName::new("shop:nonce"));
    expect(&nested, "hits", Note, &["`shop:nonce` keys"]);
    nested.trends.hit_ratio_drop = None;
    assert!(find(&nested, "hits").unwrap().severity <= Note);
}

#[test]
fn new_keys_within_an_existing_prefix_are_a_note_unless_they_evict() {
    let mut metrics = with_new_prefix(800.0);
    let all = traffic(&mut metrics);
    all.prefixes.truncate(1);
    all.prefixes[0].now = all.total.now;
    expect(&metrics, "hits", Note, &["`shop` keys", "crawler"]);
    metrics.events[Evictions] = recent(5000);
    expect(&metrics, "hits", Warning, &["crawler"]);
}

#[test]
fn new_keys_that_take_the_place_of_hits_are_a_warning() {
    let changes: [fn(&mut TrafficMetrics); 4] = [
        |replaced| replaced.prefixes[0].now.hits = 100.0,
        |timestamp| timestamp.prefixes[1].before = Some(rates(99)),
        |evicted| evicted.prefixes[1].causes[MissCause::Evicted as usize] = 500,
        |others_evicted| {
            others_evicted.total.now.misses += 900.0;
            others_evicted.prefixes[0].now.misses += 900.0;
            others_evicted.prefixes[0].causes[MissCause::Evicted as usize] = 500;
        },
    ];
    for change in changes {
        let mut metrics = with_new_prefix(800.0);
        change(traffic(&mut metrics));
        expect(&metrics, "hits", Warning, &[]);
    }
}

#[test]
fn the_exact_get_rate_tells_a_partial_deploy_from_added_traffic() {
    // The samples show no loss, and the last ten seconds had no more gets than before the drop.
    for (minute_gets, severity) in [(1000.0, Warning), (1800.0, Note)] {
        let mut metrics = with_new_prefix(800.0);
        metrics.trends.hit_ratio_drop.as_mut().unwrap().gets = 1000.0;
        metrics.trends.minute_gets = Some(minute_gets);
        expect(&metrics, "hits", severity, &["`revoked`"]);
    }
}

#[test]
fn a_loss_of_hits_within_the_sampling_error_is_no_replacement() {
    for (get_samples, severity) in [(30, Note), (3000, Warning)] {
        let mut metrics = with_new_prefix(800.0);
        traffic(&mut metrics).total.now.get_samples = get_samples;
        traffic(&mut metrics).prefixes[0].now.hits = 550.0;
        expect(&metrics, "hits", severity, &["`revoked`"]);
    }
}

#[test]
fn a_cache_that_evicts_is_not_warming_up() {
    for sets in [0.0, 20.0, 1000.0] {
        let mut metrics = server(0, 0, MissCause::NewKey);
        metrics.general.uptime_s = 5;
        traffic(&mut metrics).prefixes[0].now.sets = sets;
        expect(&metrics, "hits", Note, &["the server started"]);
        metrics.events[Evictions] = recent(100);
        expect(&metrics, "hits", Warning, &[]);
        assert!(
            !find(&metrics, "hits")
                .unwrap()
                .fix
                .text
                .contains("node list")
        );
    }
}

#[test]
fn an_outgrown_cache_is_told_how_much_memory_it_needs() {
    let mut metrics = server(99, 60, MissCause::Evicted);
    metrics.sizing.sizes = sizes([40.0, 60.0, 99.0]);
    metrics.sizing.sizes[2].memory = 128 << 20;
    expect(
        &metrics,
        "hits",
        Warning,
        &[
            "working set may not fit",
            "raise -m",
            "128 MiB would raise the hit ratio to",
        ],
    );
}

#[test]
fn writes_that_fail_or_expire_at_once_give_one_warning() {
    let mut expired = server(99, 60, MissCause::Expired);
    expired.events[StoreExpired] = recent(1000);
    traffic(&mut expired).prefixes[0].now.ttl_s = 0.0;
    expect(&expired, "hits", Warning, &["`shop`", "Unix time"]);
    expect(&expired, "stores", Note, &[]);

    let mut malformed = with_new_prefix(0.0);
    malformed.failures = Some(failing(FailureKind::Malformed));
    expect(&malformed, "failures", Warning, &[]);
    expect(&malformed, "hits", Note, &["writes are rejected"]);
}

#[test]
fn less_memory_is_advised_only_after_an_hour_and_without_growth() {
    for (uptime_s, sets, severity) in [(3599, 1.0, Fine), (3600, 1.0, Note), (3600, 100.0, Fine)] {
        let mut metrics = server(99, 99, MissCause::NewKey);
        metrics.general.uptime_s = uptime_s;
        metrics.general.memory_limit = 64 << 20;
        metrics.sizing.sizes = sizes([99.0, 99.0, 99.0]);
        traffic(&mut metrics).total.now.sets = sets;
        expect(&metrics, "size", severity, &[]);
    }
}

#[test]
fn evictions_are_blamed_on_disabled_page_moves_if_another_class_holds_the_memory() {
    let mut metrics = server(99, 10, MissCause::Evicted);
    metrics.events[Evictions] = recent(5000);
    let class = |id, memory_bytes, evicted| SlabClassMetrics {
        id,
        memory_bytes,
        item_bytes: memory_bytes,
        evicted,
        ..SlabClassMetrics::default()
    };
    metrics.classes = vec![class(9, 60 << 20, 0), class(17, 1 << 20, 5000)];
    for slab_automove in [false, true] {
        metrics.settings = Some(ServerSettings {
            eviction: true,
            slab_reassign: true,
            slab_automove,
            ..ServerSettings::default()
        });
        if !slab_automove {
            let words = ["MiB are stuck in slab class 9", "while slab class 17"];
            expect(&metrics, "hits", Critical, &words);
        }
        let advice = find(&metrics, "hits").unwrap().fix.text;
        assert_eq!(
            advice.contains("slabs automove 1"),
            !slab_automove,
            "{advice}"
        );
    }
}

#[test]
fn a_prefix_without_sampled_misses_is_not_given_the_cause_of_other_keys() {
    for (cause, verb) in [
        (MissCause::Deleted, "are deleted"),
        (MissCause::Expired, "have expired"),
    ] {
        let mut metrics = server(99, 60, cause);
        let words = format!("; possible cause: many keys with the prefix `shop` {verb}");
        expect(&metrics, "hits", Warning, &[&words]);
        traffic(&mut metrics).prefixes[0].causes = [0; MissCause::ALL.len()];
        let words = format!("; possible cause: many keys {verb}");
        expect(&metrics, "hits", Warning, &[&words]);
    }
}

#[test]
fn expired_keys_that_nobody_stores_any_more_point_to_their_writer() {
    let mut metrics = server(99, 60, MissCause::Expired);
    expect(&metrics, "hits", Warning, &["use longer TTLs"]);
    traffic(&mut metrics).prefixes[0].now.sets = 0.0;
    expect(&metrics, "hits", Warning, &["`shop`", "is still running"]);

    // The misses count as unwritten after 30 seconds, and a small prefix may have no attributed misses at all.
    for unwritten in [50, 0] {
        let mut causes = [0; MissCause::ALL.len()];
        causes[MissCause::Unwritten as usize] = unwritten;
        let all = traffic(&mut metrics);
        all.total.causes = causes;
        all.prefixes[0].causes = causes;
        all.prefixes[0].before_set_client = Some("192.0.2.7".to_owned());
        let words = [
            "`shop` miss;",
            "TTL of 3,600 s",
            "192.0.2.7",
            "is still running",
        ];
        expect(&metrics, "hits", Warning, &words);
    }
}

#[test]
fn out_of_memory_errors_name_the_values_that_never_expire() {
    let mut metrics = server(99, 99, MissCause::NewKey);
    metrics.events[StoreNoMemory] = recent(500);
    metrics.settings = Some(ServerSettings {
        eviction: false,
        ..ServerSettings::default()
    });
    assert!(!find(&metrics, "stores").unwrap().seen.contains("TTL"));
    traffic(&mut metrics).prefixes[0].now.no_ttl_percent = 100.0;
    expect(
        &metrics,
        "stores",
        Critical,
        &["`shop` values", "without a TTL"],
    );

    // Once the cache is full, no write succeeds.
    let all = traffic(&mut metrics);
    all.prefixes[0].before = Some(all.prefixes[0].now);
    all.prefixes[0].now = Rates::default();
    all.total.now = Rates::default();
    let words = [
        "evictions are disabled",
        "without a TTL",
        "give the `shop` values a TTL",
    ];
    expect(&metrics, "stores", Critical, &words);
}

/// 300 failures per second.
fn failing(kind: FailureKind) -> FailureMetrics {
    let share = FailedShare {
        period_s: 60,
        requests: 120_000,
        failed: 18_000,
    };
    let kind = KindMetrics {
        kind,
        count: share.failed,
        short_count: share.failed,
        ..KindMetrics::default()
    };
    FailureMetrics {
        long: share,
        short: share,
        kinds: vec![kind],
    }
}

#[test]
fn failing_writes_explain_misses_however_the_items_have_left() {
    for cause in MissCause::ALL {
        // The second hit ratio hides the drop of the prefix.
        for overall in [30, 95] {
            let mut metrics = server(99, overall, cause);
            traffic(&mut metrics).prefixes[0].now = Rates {
                sets: 0.0,
                ..rates(30)
            };
            metrics.failures = Some(failing(FailureKind::Denied));
            expect(&metrics, "hits", Note, &["writes are rejected"]);
        }
    }
    let mut memcached = server(99, 30, MissCause::Expired);
    memcached.traffic = None;
    memcached.events[StoreNoMemory] = recent(200_000);
    expect(&memcached, "hits", Note, &["writes are rejected"]);
}

#[test]
fn the_settings_of_the_server_are_blamed_before_its_clients() {
    let mut lowered = server(99, 60, MissCause::Evicted);
    traffic(&mut lowered).prefixes[0].now.value_size = 5000.0;
    lowered
        .larder
        .setup
        .get_or_insert_default()
        .configured_maxbytes = 2 << 30;
    let words = ["from 2,048 to 1,024 MiB: run `larder tune cache_memlimit 2048`"];
    expect(&lowered, "hits", Warning, &words);

    let mut reconnecting = settled();
    reconnecting.events[ConnectionsOpened] = recent(20_000);
    reconnecting.events[Requests] = recent(20_000);
    expect(&reconnecting, "reuse", Note, &["persistent connections"]);
    reconnecting.failures = Some(failing(FailureKind::Idle));
    expect(&reconnecting, "reuse", Note, &["raise -o idle_timeout"]);
}

#[test]
fn grace_is_advised_only_for_a_stampede_and_with_its_condition() {
    let mut metrics = server(99, 60, MissCause::Expired);
    assert!(!super::advice(&metrics, "hits").contains("--grace"));
    metrics.stampede = Some(super::hot_key(50.0, 0.0));
    expect(
        &metrics,
        "hits",
        Warning,
        &["--grace", "without sessions, locks"],
    );
}

#[test]
fn additional_gets_are_not_blamed_on_a_crawler_while_a_node_is_unreachable() {
    let mut metrics = with_new_prefix(800.0);
    let all = traffic(&mut metrics);
    all.prefixes.truncate(1);
    all.prefixes[0].now = all.total.now;
    metrics.cluster.silent = vec!["192.0.2.2:11211".to_owned()];
    for (evictions, severity) in [(0, Note), (5000, Warning)] {
        metrics.events[Evictions] = recent(evictions);
        expect(&metrics, "hits", severity, &["unreachable node"]);
        let text = format!("{:?}", find(&metrics, "hits"));
        assert!(!text.contains("crawler") && !text.contains("new feature"));
    }
}

#[test]
fn a_few_missing_gets_beside_many_touches_are_a_note_unless_items_are_lost() {
    for (cause, touch_hits, severity) in [
        (MissCause::NewKey, 300_000, Warning),
        (MissCause::NewKey, 3_000_000, Note),
        (MissCause::Evicted, 3_000_000, Warning),
    ] {
        let mut metrics = server(0, 0, cause);
        metrics.recent_touch_hits = touch_hits;
        expect(&metrics, "hits", severity, &[]);
    }
}
