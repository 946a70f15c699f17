//! The files that deploy a pair: HAProxy's configuration, the Compose file, and the Helm chart with `pair=true`.

use std::path::Path;
use std::process::Command;

use super::{CHART_RULES, manifests, notes, object, packaging, pod_template, render, text};
use crate::support::server;
use crate::support::third_party::{in_path, needs, run};
use crate::support::{path_text, text_file};

const PAIR: &str = "pair=true";
const DOMAIN: &str = "cache-larder-nodes.web.svc.cluster.local";

/// Asserts that HAProxy accepts these files without a warning.
#[track_caller]
fn check_haproxy(configs: &[&str]) {
    // The names exist only in a deployment, so they are not looked up.
    let without_lookup = |config: &&str| text_file(&config.replace("libc,none", "none"));
    let files: Vec<_> = configs.iter().map(without_lookup).collect();
    let mut command = Command::new(in_path("haproxy"));
    command.arg("-c").env("POD_IP", "fd00::1");
    for file in &files {
        command.arg("-f").arg(file.path());
    }
    let (code, output) = run(&mut command, "");
    assert_eq!(code, Some(0), "{output}");
    // The host of the test may have no name server.
    let mut warnings = output.lines().filter(|line| line.starts_with("[WARNING]"));
    let is_about_host = |line: &str| line.contains("nameserver") || line.contains("resolv.conf");
    assert!(warnings.all(is_about_host), "{output}");
}

/// Asserts that the image's larderd accepts the arguments in a manifest or Compose file, and `more`.
#[track_caller]
fn check_larderd(yaml: &str, more: &[&str]) {
    let arguments: Vec<String> = yaml
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- \"--")?.strip_suffix('"'))
        .map(|word| format!("--{word}"))
        .collect();
    assert!(arguments.iter().any(|word| word.starts_with("--pair=")));
    let config = packaging().join("docker/larderd.conf");
    let mut flags = vec!["--config", path_text(&config), "--check-config"];
    flags.extend(arguments.iter().map(String::as_str));
    flags.extend(more);
    let ended = server::run(&flags, &[]);
    assert_eq!(ended.code, Some(0), "{flags:?}: {}", ended.stderr);
}

#[test]
fn haproxy_accepts_the_configuration_alone_and_after_that_of_the_distribution() {
    needs!("haproxy");
    let ours = text("haproxy/larder.cfg");
    let discovery = text("haproxy/larder-discovery.cfg");
    check_haproxy(&[&ours]);
    check_haproxy(&[&discovery]);
    let path = Path::new("/etc/haproxy/haproxy.cfg");
    if let Ok(theirs) = std::fs::read_to_string(path) {
        check_haproxy(&[&theirs, &ours]);
        check_haproxy(&[&format!("{theirs}{ours}")]);
        check_haproxy(&[&theirs, &discovery]);
        check_haproxy(&[&theirs, &ours, &discovery]);
    }
}

#[test]
fn the_chart_has_the_packaged_haproxy_configuration() {
    assert!(
        text("kubernetes/larder/files/haproxy.cfg") == text("haproxy/larder.cfg"),
        "run: cp packaging/haproxy/larder.cfg packaging/kubernetes/larder/files/haproxy.cfg"
    );
}

#[test]
fn the_nodes_of_the_compose_file_have_the_names_that_haproxy_uses() {
    let compose = text("docker/compose-pair.yaml");
    for name in ["cache-1.example", "cache-2.example"] {
        assert!(text("haproxy/larder.cfg").contains(&format!(" {name}:11211\n")));
        assert!(compose.contains(&format!("aliases: [{name}]\n")));
        assert!(compose.contains(&format!("LARDER_ADVERTISE: {name}\n")));
        check_larderd(&compose, &["--advertise", name]);
    }
}

#[test]
fn haproxy_and_larderd_accept_what_the_chart_renders() {
    needs!("helm", "haproxy");
    let all = manifests(&[PAIR, "connLimit=2k"]);
    let config_map = object(&all, "ConfigMap", "cache-larder-haproxy");
    let (_, config) = config_map.split_once("haproxy.cfg: |\n").expect("a file");
    check_haproxy(&[&format!("{config}\n")]);
    for line in [
        "maxconn 2000\n",
        "bind \"${POD_IP}:11211,",
        &format!("setenv LARDER_PRIMARY cache-larder-0.{DOMAIN}:11211\n"),
        &format!("setenv LARDER_STANDBY cache-larder-1.{DOMAIN}:11211\n"),
    ] {
        assert!(config.contains(line), "{line} in {config}");
    }
    assert!(text("haproxy/larder.cfg").contains("hold nx"));
    assert!(!config.contains("hold nx"), "{config}");

    let password = text_file("secret\n");
    let password = format!("replication.passwordFile={}", path_text(password.path()));
    let with_user = manifests(&[PAIR, "replication.user=node", &password]);
    assert!(with_user.contains("- \"--copies-user=node\"\n"));
    check_larderd(&all.replace("$(POD_NAME)", "cache-larder-0"), &[]);
    check_larderd(&with_user.replace("$(POD_NAME)", "cache-larder-1"), &[]);
}

#[test]
fn clients_of_the_chart_reach_a_pair_only_through_haproxy() {
    needs!("helm");
    let all = manifests(&[PAIR]);
    let service = object(&all, "Service", "cache-larder");
    assert!(service.contains("selector:\n    app.kubernetes.io/name: larder-haproxy\n"));
    assert!(!service.contains("clusterIP"), "{service}");
    let client_label = "cache-larder-client: \"true\"";
    assert!(object(&all, "NetworkPolicy", "cache-larder-haproxy").contains(client_label));
    let policy = object(&all, "NetworkPolicy", "cache-larder");
    assert!(policy.contains("name: larder-haproxy\n") && !policy.contains(client_label));

    // HAProxy and the other node must find a pod that is still recovering its items.
    let headless = object(&all, "Service", "cache-larder-nodes");
    assert!(headless.contains("publishNotReadyAddresses: true\n"));
    assert!(all.contains("\n  serviceName: cache-larder-nodes\n"));
    // A pair has no node list.
    assert_eq!(pod_template(&all).matches("configMap").count(), 1);
    assert!(pod_template(&all).contains("configMap:\n            name: cache-larder-update\n"));
    for (kind, name) in [
        ("StatefulSet", "cache-larder"),
        ("Deployment", "cache-larder-haproxy"),
    ] {
        let pods = object(&all, kind, name);
        for line in ["\n  replicas: 2\n", "/zone\n", "/hostname\n"] {
            assert!(pods.contains(line), "{line} in {pods}");
        }
        assert!(object(&all, "PodDisruptionBudget", name).contains("maxUnavailable: 1\n"));
    }

    let notes = notes(&[PAIR]);
    assert!(
        notes.contains("    cache-larder.web.svc.cluster.local:11211\n"),
        "{notes}"
    );
    assert!(!notes.contains(DOMAIN), "{notes}");
}

#[test]
fn the_sidecar_of_the_example_gets_a_configuration_and_may_reach_the_nodes() {
    needs!("helm", "haproxy");
    let values = [PAIR, "haproxy.sidecar=true", "haproxy.replicas=0"];
    let all = manifests(&values);
    let config_map = object(&all, "ConfigMap", "cache-larder-sidecar");
    let (_, config) = config_map.split_once("haproxy.cfg: |\n").expect("a file");
    check_haproxy(&[&format!("{config}\n")]);
    assert!(config.contains("bind 127.0.0.1:11211\n"), "{config}");
    assert!(notes(&values).contains("    127.0.0.1:11211\n"));

    let example = text("../docs/examples/kubernetes-sidecar.yaml");
    let shared = object(&all, "Deployment", "cache-larder-haproxy");
    assert!(shared.contains("\n  replicas: 0\n"), "{shared}");
    let image = shared.lines().find_map(|line| line.split_once("image: "));
    let image = image.expect("an image").1.trim_matches('"');
    assert!(example.contains(&format!("image: {image}\n")), "{image}");
    assert!(example.contains("name: cache-larder-sidecar\n"));
    let label = "cache-larder-client: \"true\"\n";
    assert!(example.contains(label));
    assert!(object(&all, "NetworkPolicy", "cache-larder").contains(label));
}

/// For each rule of the nodes' NetworkPolicy that opens port 9150, the labels that it admits. None admits every pod.
fn admitted_to_admin_port(values: &[&str]) -> Vec<Vec<String>> {
    let all = manifests(values);
    let policy = object(&all, "NetworkPolicy", "cache-larder");
    let rules = policy.split("\n    - ").skip(1);
    let labels = |rule: &str| {
        let lines = rule.lines().map(str::trim);
        let labels = lines.filter(|line| line.contains("name: ") || line.contains("-client: "));
        labels
            .map(|line| line.replace("app.kubernetes.io/", ""))
            .collect()
    };
    rules
        .filter(|rule| rule.contains("port: 9150"))
        .map(labels)
        .collect()
}

#[test]
fn only_haproxy_the_nodes_and_a_named_prometheus_reach_the_admin_port_of_a_pair() {
    needs!("helm");
    let (haproxy, nodes) = ("name: larder-haproxy", "name: larder");
    assert_eq!(admitted_to_admin_port(&[PAIR]), [[haproxy, nodes]]);
    assert!(notes(&[PAIR]).contains("networkPolicy.metricsFrom"));
    assert_eq!(
        admitted_to_admin_port(&[PAIR, "haproxy.sidecar=true"]),
        [[haproxy, "cache-larder-client: \"true\"", nodes]]
    );
    let prometheus = "networkPolicy.metricsFrom[0].podSelector.matchLabels.name=prometheus";
    assert_eq!(
        admitted_to_admin_port(&[PAIR, prometheus]),
        [&[haproxy, nodes][..], &["name: prometheus"]]
    );
    // A sharded cluster takes no reports.
    assert_eq!(admitted_to_admin_port(&[])[1], [""; 0]);
    assert_eq!(
        admitted_to_admin_port(&[prometheus])[1],
        ["name: prometheus"]
    );
}

#[test]
fn the_chart_refuses_a_pair_with_the_values_of_a_cluster() {
    needs!("helm");
    for (value, wanted) in [
        (CHART_RULES, "remove replication.rules"),
        ("extraArgs={--copies=s:=dalli}", "--copies from extraArgs"),
        ("extraArgs={--cluster-dns=a.lan}", "remove --cluster-dns "),
        ("replicaCount=5", "remove replicaCount"),
        ("listedCount=2", "listedCount"),
        ("haproxy.cpu=lots", "haproxy.cpu"),
    ] {
        let error = render(&[PAIR, value]).expect_err(value);
        assert!(error.contains(wanted), "{value}: {error}");
    }
    // `helm upgrade --reuse-values` from a release without these values.
    assert_eq!(manifests(&["pair=null", "haproxy=null"]), manifests(&[]));
    let old = [PAIR, "haproxy.replicas=null", "haproxy.sidecar=null"];
    assert_eq!(manifests(&old), manifests(&[PAIR]));
}
