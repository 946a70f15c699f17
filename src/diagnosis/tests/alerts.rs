//! Tests that each Prometheus alert names its check, and matches that check's threshold, severity and text.

use std::path::Path;

use super::find;
use crate::cluster::config_endpoint::NodeHealth;
use crate::diagnosis::metrics::client_certificates::ClientCertificateMetrics;
use crate::diagnosis::metrics::cluster::NodeMetrics;
use crate::diagnosis::metrics::failures::{FailureMetrics, KindMetrics};
use crate::diagnosis::metrics::recent::EventCounts;
use crate::diagnosis::metrics::setup::CertificateValidity;
use crate::diagnosis::metrics::trends::HitRatioDrop;
use crate::diagnosis::{Diagnosis, ServerMetrics, SlabClassMetrics};
use crate::process_facts::ProcessInfo;
use crate::stats::failures::FailureKind;
use crate::stats::recent::RecentCounter::{
    ConnectionsRefused, Evictions, FlashWriteErrors, GetHits, LoginsFailed, SnapshotFailures,
    StoreNoMemory, TlsRefreshFailures,
};

/// Builds metrics for which the alert's expression evaluates to `value`.
fn metrics(alert: &str, value: f64) -> ServerMetrics {
    let count = |scale: f64| -> u64 {
        let text = format!("{:.0}", value * scale);
        text.parse().expect("a count")
    };
    let recent = |scale| EventCounts {
        recent: count(scale),
        ..EventCounts::default()
    };
    let mut metrics = ServerMetrics::default();
    match alert {
        "MemcachedConnectionLimitApproaching" => {
            (metrics.general.connections, metrics.general.connections_max) = (count(1000.0), 1000)
        }
        "MemcachedHitRatioFell" => {
            let before = 99.0;
            let now = 100.0 * value;
            metrics.trends.hit_ratio_drop = Some(HitRatioDrop {
                before,
                now,
                since_s: 300,
                ..HitRatioDrop::default()
            });
        }
        "MemcachedOutOfMemoryErrors" => metrics.events[StoreNoMemory] = recent(1.0),
        "LarderConnectionsRejected" => metrics.events[ConnectionsRefused] = recent(1.0),
        "LarderEvictsFreshItems" => {
            // The cache must have run long enough to get advice about memory.
            (metrics.general.uptime_s, metrics.events[GetHits].total) = (3600, 1_000_000);
            metrics.events[Evictions].recent = 1;
            metrics.classes = vec![SlabClassMetrics {
                evicted: 1,
                evicted_age_s: count(1.0),
                ..SlabClassMetrics::default()
            }];
        }
        "LarderRequestsFail" => {
            let failures = metrics.failures.insert(FailureMetrics::default());
            for share in [&mut failures.long, &mut failures.short] {
                (share.failed, share.requests) = (count(1e6), 1_000_000);
            }
        }
        "LarderSlow" => metrics.get_p99_us = Some(count(1e6)),
        "LarderPaused" => {
            // The alert covers five minutes.
            metrics = super::pressure::minute(|it| {
                it.stalls.elapsed_us *= 5;
                it.stalls.paused_us = count(300e6);
            });
        }
        "LarderThrottled" => {
            metrics = super::pressure::minute(|it| {
                it.stalls.run_queue_us = count(60e6);
                it.stalls.throttled_us = count(60e6);
            });
        }
        "LarderDescriptorsShort" => {
            metrics.process = Some(ProcessInfo {
                files: count(1000.0),
                files_max: Some(1000),
                ..ProcessInfo::default()
            });
        }
        // The alert's threshold is a rate, whereas the check's is a count.
        "LarderLoginFailures" => {
            metrics.events[LoginsFailed].recent = if value > 1.0 { 20 } else { 19 }
        }
        "LarderCertificateEnds" | "LarderClientCertificateEnds" => {
            return certificate_metrics(alert, count(86_400.0));
        }
        "LarderHandshakesFail" => return tls_failure_metrics(count(1.0)),
        "LarderCertificateNotTaken" => metrics.events[TlsRefreshFailures] = recent(1.0),
        "LarderReloadFailed" => {
            let parts = if value > 0.0 { "users" } else { "none" };
            metrics
                .larder
                .setup
                .get_or_insert_default()
                .failed_reload_parts = parts.to_owned();
        }
        "LarderSnapshotFails" => metrics.events[SnapshotFailures] = recent(1.0),
        "LarderFlashFails" => metrics.events[FlashWriteErrors] = recent(1.0),
        "LarderNodeUnreachable" => {
            let node = |_| NodeMetrics {
                state: Some(NodeHealth::Unreachable),
                ..NodeMetrics::default()
            };
            metrics.cluster.node_count = 2;
            metrics.cluster.nodes = (0..count(1.0)).map(node).collect();
        }
        "LarderListsDiffer" => {
            metrics.cluster.node_count = 2;
            metrics.cluster.versions = if value > 1.0 { vec![1, 2] } else { vec![1] };
        }
        other => return replication_metrics(other, count(1.0)),
    }
    metrics
}

/// Like [`metrics`], for a certificate that expires in `left_s`.
fn certificate_metrics(alert: &str, left_s: u64) -> ServerMetrics {
    let validity = CertificateValidity {
        starts: -730 * 86_400,
        ends: left_s.cast_signed(),
    };
    let mut metrics = ServerMetrics::default();
    if alert == "LarderCertificateEnds" {
        metrics.larder.certificate = Some(validity);
    } else {
        metrics.client_certificates = vec![ClientCertificateMetrics {
            validity,
            ..ClientCertificateMetrics::default()
        }];
    }
    metrics
}

fn tls_failure_metrics(count: u64) -> ServerMetrics {
    let mut metrics = ServerMetrics::default();
    metrics.failures.get_or_insert_default().kinds = vec![KindMetrics {
        kind: FailureKind::Tls,
        count,
        ..KindMetrics::default()
    }];
    metrics
}

/// Like [`metrics`], for the alerts of a pair.
fn pair_metrics(alert: &str, value: u64) -> ServerMetrics {
    let line = |name: &str, value: u64| format!("{name} {value}");
    let lag = line("pair_lag_us", value * 1_000_000);
    let (measured, others): (String, &[&str]) = match alert {
        "LarderPairUnchecked" => (line("member:primary:unchecked_s", value), &[]),
        "LarderPairStandbyServes" => (line("member:standby:idle_s", value), &[]),
        "LarderPairStandbyUnreachable" => (lag, &["pair_state apart"]),
        "LarderPairPrimaryUnreachable" => (lag, &["pair_state apart", "pair_role standby"]),
        "LarderPairSettingsDiffer" => (lag, &["pair_state other-settings"]),
        "LarderPairLagging" => (lag, &["pair_state filling"]),
        "LarderPairMemoryDiffers" => (
            line("member:standby:limit_maxbytes", (64 + value) << 20),
            &[],
        ),
        "LarderPairItemSizeDiffers" => {
            (line("member:standby:item_size_max", (1 + value) << 20), &[])
        }
        other => panic!("no metrics for {other}"),
    };
    super::pair::metrics(&[&[measured.as_str()], others].concat())
}

/// Like [`metrics`], for the alerts of replication.
fn replication_metrics(alert: &str, value: u64) -> ServerMetrics {
    let line = match alert {
        "LarderCopiesBehind" => &format!("node:1:copies_behind_us {}", value * 1_000_000),
        "LarderCopiesMisplaced" => "copies_misplaced cart:=dalli",
        "LarderCopiesUnmatched" => "copies_unmatched cart:=dalli",
        "LarderCopiesUnlisted" => "copies_membership not-listed",
        other => return pair_metrics(other, value),
    };
    super::replication::metrics((value > 0).then_some(line).as_slice())
}

/// Why it matters and what to do, as two sentences.
fn description(diagnosis: &Diagnosis) -> String {
    let sentences = [diagnosis.meaning, &diagnosis.fix.text].map(|text| {
        let (first, rest) = text.split_at(1);
        format!("{}{rest}.", first.to_uppercase())
    });
    sentences.join(" ")
}

#[test]
fn generated_alerts_have_the_thresholds_severities_and_texts_of_their_checks() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/prometheus/larder.rules.yml");
    let text = std::fs::read_to_string(&path).expect("a file of this project");
    let mut updated = text.clone();
    let mut compared = 0;
    for alert in text.split("- alert: ").skip(1) {
        let name = alert.lines().next().expect("a name");
        let field = |field: &str| {
            let mut lines = alert.lines().map(str::trim);
            let value = lines.find_map(|line| line.strip_prefix(field));
            value
                .unwrap_or_else(|| panic!("{name} has no {field}"))
                .trim()
        };
        let rule = field("rule:");
        let severity = field("severity:");
        // These alerts have no check, because a daemon cannot report them about itself.
        if rule == "none" {
            continue;
        }
        let expression = alert.split("labels:").next().expect("an expression");
        let words: Vec<&str> = expression.split_whitespace().collect();
        let at = words
            .iter()
            .position(|word| matches!(*word, "<" | ">" | ">="));
        let at = at.expect("a comparison");
        let threshold: f64 = words[at + 1].parse().expect("a threshold");
        let step = if threshold.fract() > 0.0 {
            threshold / 50.0
        } else {
            1.0
        };
        let sign = if words[at] == "<" { -1.0 } else { 1.0 };
        let found = |value| find(&metrics(name, value), rule);
        let is_same = |diagnosis: &Diagnosis| diagnosis.severity.name() == severity;
        let (quiet, firing) = match words[at] {
            ">=" => (threshold - step, threshold),
            _ => (threshold, threshold + sign * step),
        };
        let beyond = found(firing).filter(is_same);
        let beyond = beyond.unwrap_or_else(|| panic!("{name} beyond {threshold}"));
        assert!(
            !found(quiet).is_some_and(|it| is_same(&it)),
            "{name} at {quiet}"
        );
        let described = alert.replace(
            field("description:"),
            &format!("{:?}", description(&beyond)),
        );
        updated = updated.replace(alert, &described);
        compared += 1;
    }
    assert!(compared >= 14, "{compared} alerts were compared");
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        std::fs::write(&path, &updated).expect("a file that can be written");
    }
    let advice = "the texts of alerts are stale: run UPDATE_GENERATED=1 cargo test generated";
    assert_eq!(
        std::fs::read_to_string(&path).expect("a file"),
        updated,
        "{advice}"
    );
}

/// What pages an operator for one of doctor's critical conditions.
enum Paging {
    Alerts(&'static [&'static str]),
    /// The reason why Prometheus cannot, or need not.
    Exempt(&'static str),
}

const EXPOSED: Paging =
    Paging::Exempt("a setting that no metric shows, and that startup warns about");

const FENCED: Paging =
    Paging::Exempt("the metrics do not tell this from a start, so LarderNotReady only warns");

const OWN_ITEMS: Paging =
    Paging::Exempt("the primary serves the clients, so LarderPairSettingsDiffer only warns");

/// One row for each place in `checks` that makes a diagnosis critical.
#[rustfmt::skip]
const CRITICAL_CONDITIONS: [(&str, &str, Paging); 17] = [
    ("background.rs", "the certificate has expired", Paging::Alerts(&["LarderCertificateEnds"])),
    ("background.rs", "it is about to expire", Paging::Alerts(&["LarderCertificateEnds"])),
    ("clients.rs", "file descriptors ran out", Paging::Alerts(&["LarderDescriptorsShort"])),
    ("clients.rs", "they are running out", Paging::Alerts(&["LarderDescriptorsShort"])),
    ("clients.rs", "connections are running out", Paging::Alerts(&["MemcachedConnectionLimitApproaching"])),
    ("cluster.rs", "another process has taken the node's name", FENCED),
    ("cluster.rs", "peers still know another process by its name", FENCED),
    ("cluster.rs", "a standby refuses its new primary", OWN_ITEMS),
    ("cluster.rs", "a rebalance has left keys closed", Paging::Exempt("LarderRequestsFail pages if many writes fail")),
    ("cluster.rs", "a node is unreachable", Paging::Alerts(&["LarderNodeUnreachable"])),
    ("failures/mod.rs", "most requests fail", Paging::Alerts(&["LarderRequestsFail"])),
    ("memory.rs", "writes lack memory", Paging::Alerts(&["MemcachedOutOfMemoryErrors"])),
    ("misses/mod.rs", "the hit ratio has collapsed", Paging::Alerts(&["MemcachedHitRatioFell"])),
    ("settings.rs", "anonymous clients can write on a public address", EXPOSED),
    ("settings.rs", "a public address needs no login", EXPOSED),
    ("settings.rs", "UDP is public", EXPOSED),
    // Contention and swapping have no alert: the metrics lack the length of each wait and the page faults, which tell
    // them from a host that is merely busy.
    ("stalls.rs", "the process is stalled half of the time", Paging::Alerts(&["LarderPaused", "LarderThrottled"])),
];

/// Adds the name of a file once for each use of `Critical` outside its imports, comments and tests.
fn find_critical_conditions(root: &Path, path: &Path, found: &mut Vec<String>) {
    if let Ok(entries) = std::fs::read_dir(path) {
        for entry in entries {
            find_critical_conditions(root, &entry.unwrap().path(), found);
        }
    } else if !path.ends_with("tests.rs") {
        let text = std::fs::read_to_string(path).unwrap();
        let code = text.split("#[test]").next().unwrap().lines();
        let code = code.filter(|line| !line.trim().starts_with("use ") && !line.contains("// "));
        let name = path.strip_prefix(root).unwrap().display().to_string();
        found.extend(
            code.flat_map(|line| line.matches("Critical"))
                .map(|_| name.clone()),
        );
    }
}

#[test]
fn each_critical_condition_has_a_critical_alert_or_an_exemption() {
    let project = Path::new(env!("CARGO_MANIFEST_DIR"));
    let checks = project.join("src/diagnosis/checks");
    let mut found = Vec::new();
    find_critical_conditions(&checks, &checks, &mut found);
    found.sort();
    assert_eq!(found, CRITICAL_CONDITIONS.map(|(file, ..)| file));

    let rules = project.join("packaging/prometheus/larder.rules.yml");
    let rules = std::fs::read_to_string(rules).unwrap();
    let alerts = rules.split("- alert: ");
    let critical = alerts.filter(|alert| alert.contains("severity: critical"));
    let critical: Vec<_> = critical.filter_map(|alert| alert.lines().next()).collect();
    for (_, condition, paging) in CRITICAL_CONDITIONS {
        match paging {
            Paging::Alerts(names) => {
                let has_all = names.iter().all(|name| critical.contains(name));
                assert!(has_all, "{condition}: {names:?} must be critical");
            }
            Paging::Exempt(reason) => println!("no alert if {condition}: {reason}"),
        }
    }
}
