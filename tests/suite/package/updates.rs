//! What the Helm chart must keep across releases and updates, and how it keeps replicas apart.

use std::fmt::Write;
use std::fs;

use super::{CHART_RULES, manifests, notes, object, packaging, pod_template, render};
use crate::support::third_party::needs;

/// The fields of `spec` that Kubernetes refuses to change.
fn immutable_fields(kind: &str) -> &'static [&'static str] {
    match kind {
        "StatefulSet" => &[
            "podManagementPolicy",
            "selector",
            "serviceName",
            "volumeClaimTemplates",
        ],
        "Deployment" => &["selector"],
        "Service" => &["clusterIP", "clusterIPs", "ipFamilies"],
        _ => &[],
    }
}

/// Returns one line for each object that has immutable fields: its kind, its name and those fields.
fn immutable_parts(all: &str) -> Vec<String> {
    let describe = |manifest: &str| {
        let value = |key: &str| manifest.lines().find_map(|line| line.strip_prefix(key));
        let kind = value("kind: ")?;
        let fields = immutable_fields(kind);
        let mut text = format!("{kind} {}", value("  name: ")?);
        let mut is_immutable = false;
        let spec = manifest.split_once("\nspec:\n")?.1;
        for line in spec.lines().filter(|line| !line.trim().starts_with('#')) {
            if !line.starts_with("   ") {
                is_immutable = line
                    .trim()
                    .split_once(':')
                    .is_some_and(|(name, _)| fields.contains(&name));
            }
            if is_immutable {
                write!(text, " {}", line.trim()).expect("a string");
            }
        }
        (!fields.is_empty()).then_some(text)
    };
    all.split("\n---\n").filter_map(describe).collect()
}

/// Users of `helm template` and Argo CD cannot apply a chart that changes one of these fields.
#[test]
fn unchanged_values_render_the_immutable_fields_of_the_last_release() {
    needs!("helm");
    let path = packaging().join("../tests/suite/package/immutable-fields.txt");
    let record = fs::read_to_string(path).expect("the record");
    let (_comment, cases) = record.split_once("\n\n").expect("cases");
    for case in cases.split("\n\n") {
        let (values, objects) = case.split_once('\n').expect("objects");
        let rendered = immutable_parts(&manifests(&[values]));
        assert_eq!(rendered, objects.lines().collect::<Vec<_>>(), "{values}");
    }
}

#[test]
fn an_installation_that_replicates_pauses_before_a_pod_stops_and_not_before_one_is_created() {
    needs!("helm");
    for (topology, delay) in [(CHART_RULES, 60), ("pair=true", 30)] {
        for (value, pause) in [("null", 90), ("0", 0), ("200", 200)] {
            let all = manifests(&[topology, &format!("minReadySeconds={value}")]);
            for line in [
                "\n  minReadySeconds: 0\n",
                &format!(" || sleep {pause}; sleep {delay}\n"),
                &format!("terminationGracePeriodSeconds: {}\n", delay + pause + 630),
            ] {
                assert!(all.contains(line), "{line} in {all}");
            }
        }
    }
}

#[test]
fn an_upgrade_pauses_after_a_new_pod_and_tells_only_outdated_pods_to_skip_their_pause() {
    needs!("helm");
    let target = |all: &str| {
        let config_map = object(all, "ConfigMap", "cache-larder-update");
        config_map.split('"').nth(1).expect("a hash").to_owned()
    };
    for topology in [CHART_RULES, "pair=true"] {
        let installation = manifests(&[topology]);
        assert_eq!(target(&installation), "");

        let upgrade = manifests(&[topology, "isUpgrade=true"]);
        assert!(upgrade.contains("\n  minReadySeconds: 90\n"), "{upgrade}");
        assert_eq!(pod_template(&upgrade), pod_template(&installation));
        let hook = format!("grep -qsvx {} ", target(&upgrade));
        assert!(pod_template(&upgrade).contains(&hook), "{upgrade}");

        let update = manifests(&[topology, "isUpgrade=true", "image.tag=next"]);
        assert_ne!(target(&update), target(&upgrade));

        let parallel = manifests(&[topology, "isUpgrade=true", "podManagementPolicy=Parallel"]);
        assert_eq!(target(&parallel), target(&upgrade));
    }
    let resized = manifests(&[CHART_RULES, "replicaCount=5", "listedCount=4"]);
    let unchanged = manifests(&[CHART_RULES]);
    assert_eq!(pod_template(&resized), pod_template(&unchanged));
}

#[test]
fn the_chart_requires_different_hosts_for_replication_and_zones_on_request() {
    needs!("helm");
    let required = |values: &[&str]| -> Vec<String> {
        let all = manifests(values);
        let terms = pod_template(&all)
            .split_once("requiredDuringScheduling")
            .unwrap_or_default()
            .1;
        let keys = terms
            .lines()
            .filter_map(|line| line.split_once("topologyKey: "));
        keys.map(|(_, key)| key.to_owned()).collect()
    };
    let host = "kubernetes.io/hostname";
    let own = r#"affinity={"podAntiAffinity":{"requiredDuringSchedulingIgnoredDuringExecution":[{"topologyKey":"rack"}]}}"#;
    for topology in [CHART_RULES, "pair=true"] {
        assert_eq!(required(&[topology]), [host]);
        assert!(required(&[topology, "spreadAcross=none"]).is_empty());
        assert_eq!(
            manifests(&[topology, "spreadAcross=null"]),
            manifests(&[topology])
        );
        assert_eq!(required(&[topology, "spreadAcross=hosts"]), [host]);
        assert!(notes(&[topology]).contains("spreadAcross"));
        assert!(!notes(&[topology, "spreadAcross=hosts"]).contains("spreadAcross"));
    }
    assert_eq!(
        required(&["spreadAcross=zones"]),
        [host, "topology.kubernetes.io/zone"]
    );
    assert_eq!(required(&["spreadAcross=hosts", own]), ["rack", host]);
    assert!(required(&[]).is_empty());
    assert!(!notes(&[]).contains("spreadAcross"));
    assert!(render(&["spreadAcross=racks"]).is_err());
}
