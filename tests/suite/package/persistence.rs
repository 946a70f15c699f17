//! The values of the Helm chart that keep the items of a replaced pod.

use super::{CHART_RULES, manifest, manifests, notes, pod_template, render};
use crate::support::third_party::needs;
use crate::support::{path_text, server};

const VOLUME: &str = "persistence.size=20Gi";

#[test]
fn larderd_accepts_the_arguments_for_a_volume() {
    needs!("helm");
    let volume = tempfile::tempdir().expect("a directory");
    for (value, expected) in [
        ("persistence.flashSize=10Gi", "flash:10240m"),
        ("persistence.maxAge=30m", "--snapshot-once=30m"),
        ("persistence.maxAge=\"1200000\"", "--snapshot-once=1200000"),
        ("persistence.maxAge=null", "--snapshot-once=1h"),
    ] {
        let all = manifests(&[VOLUME, value]);
        let arguments = all
            .lines()
            .filter_map(|line| line.trim().strip_prefix("- \"")?.strip_suffix('"'));
        let arguments: Vec<_> = arguments
            .filter(|word| !word.starts_with("--cluster-"))
            .map(|word| word.replace("/var/cache/larder", path_text(volume.path())))
            .collect();
        assert!(
            arguments.iter().any(|word| word.ends_with(expected)),
            "{arguments:?}"
        );
        let mut flags = vec!["--check-config"];
        flags.extend(arguments.iter().map(String::as_str));
        let ended = server::run(&flags, &[]);
        assert_eq!(ended.code, Some(0), "{value}: {}", ended.stderr);
    }
    assert!(notes(&[VOLUME]).contains("stale values"));
}

#[test]
fn the_memory_limit_changes_the_grace_period_but_not_the_claims() {
    needs!("helm");
    let claims = |memory: &str, grace_s: u32| {
        let all = manifests(&[VOLUME, memory]);
        let pods = pod_template(&all);
        assert!(
            pods.contains(&format!("terminationGracePeriodSeconds: {grace_s}\n")),
            "{pods}"
        );
        assert!(
            pods.contains("- name: state\n          emptyDir: {}"),
            "{pods}"
        );
        manifest(&all, "StatefulSet").replace(pods, "")
    };
    let small = claims("memoryLimit=1000", 160);
    assert_eq!(small, claims("memoryLimit=16000", 1660));
    for line in ["whenDeleted: Delete", "whenScaled: Delete", "storage: 20Gi"] {
        assert!(small.contains(line), "{small}");
    }
}

#[test]
fn the_chart_refuses_a_volume_that_cannot_work() {
    needs!("helm");
    for (values, cause) in [
        (&[VOLUME, "pair=true"][..], "cannot be combined"),
        (&[VOLUME, CHART_RULES], "cannot be combined"),
        (&[VOLUME, "memoryLimit=20000"], "at least 22000Mi"),
        (&[VOLUME, "persistence.flashSize=18Gi"], "too small"),
        (&[VOLUME, "persistence.flashSize=1Mi"], "at least 128Mi"),
        (&["persistence.flashSize=1Gi"], "set persistence.size"),
        (&["persistence.size=20"], "size"),
        (&[VOLUME, "persistence.maxAge=0"], "maxAge"),
    ] {
        let error = render(values).expect_err(cause);
        assert!(error.contains(cause), "{values:?}: {error}");
    }
}

#[test]
fn a_release_without_a_volume_has_no_trace_of_one() {
    needs!("helm");
    let plain = manifests(&[]);
    // `--reuse-values` knows no values that are newer than the release.
    assert_eq!(plain, manifests(&["persistence=null"]));
    assert!(
        !plain.contains("snapshot") && !plain.contains("Claim"),
        "{plain}"
    );
}

#[test]
fn a_pod_with_a_volume_refuses_clients_while_it_loads() {
    needs!("helm");
    let refuses = |values: &[&str]| manifests(values).contains("LARDER_LISTEN_AFTER_LOAD");
    assert!(refuses(&[VOLUME]));
    assert!(!refuses(&[]));
    assert!(!refuses(&[VOLUME, "extraArgs={--keep-listeners}"]));
}
