//! Grafana dashboard, Prometheus alerts and `docs/reference/metrics.md`: every metric that they use exists.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use rustix::process::Signal;
use serde_json::Value;

use crate::admin::{admin_address, get, json, request, scrape, table};
use crate::cluster::pair::{Pair, Role};
use crate::support::process::{Running, wait_until};
use crate::support::server::{Server, free_port};
use crate::support::third_party::{in_path, needs, run};
use crate::support::values::incompressible;
use crate::support::{Authority, Client, text_file};

const RULES: &str = "packaging/prometheus/larder.rules.yml";
const DASHBOARD: &str = "packaging/grafana/larder.json";

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn text(name: &str) -> String {
    fs::read_to_string(file(name)).expect("a file of this project")
}

/// Expressions of the dashboard with values for its variables.
fn dashboard() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&text(DASHBOARD)).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("a list");
    let mut all = Vec::new();
    for panel in panels.iter().filter(|panel| panel["type"] != "row") {
        let targets = panel["targets"].as_array().expect("a list");
        assert!(!targets.is_empty(), "{}", panel["title"]);
        for target in targets {
            let expression = target["expr"].as_str().expect("an expression");
            assert!(expression.contains("job=~\"$job\",instance=~\"$instance\""));
            all.push(
                expression
                    .replace("$__rate_interval", "1m")
                    .replace("$job", ".+")
                    .replace("$instance", ".+"),
            );
        }
    }
    all
}

/// Metric names in a text.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let ours = |word: &&str| word.starts_with("memcached_") || word.starts_with("larder_");
    words
        .filter(ours)
        .filter(|word| *word != "memcached_exporter")
        .collect()
}

/// A server with all features that have metrics, and with evictions.
fn start() -> (Server, SocketAddr) {
    let authority = Authority::new();
    let words = authority.words();
    let server = Server::start_bare(&[
        "-v",
        "-U",
        "0",
        "-p",
        "-1",
        "-l",
        "notls:127.0.0.1",
        "-m",
        "8",
        "-I",
        "512k",
        "-c",
        "20",
        "-Z",
        "-o",
        &words,
        "--copies=s:=dalli",
        "--cluster-state=FOLDER/nodes",
        "--admin",
        "127.0.0.1:0",
        "--snapshot",
        "FOLDER/snapshot",
        // Items of this size do not exist, so that memory becomes full.
        "-o",
        "ext_path=FOLDER/flash:64m,ext_item_size=1000000",
    ]);
    let address = admin_address(&server);
    let mut client = server.connect();
    let value = incompressible(100_000);
    for index in 0..200 {
        let line = format!("set k{index} 0 0 100000\r\n{value}\r\nget k{index}\r\n");
        client.send(line);
        client.expect(format!(
            "STORED\r\nVALUE k{index} 0 100000\r\n{value}\r\nEND\r\n"
        ));
    }
    // Enough for the estimates.
    for _ in 0..1000 {
        client.ask("get none\r\n", "END\r\n");
    }
    let has_estimates = || {
        scrape(address)
            .types
            .contains_key("larder_estimated_hit_ratio")
    };
    assert!(wait_until(has_estimates));
    (server, address)
}

/// A pair whose primary has served a request.
fn start_pair() -> Pair {
    let pair = Pair::start(&[]);
    pair.connect(Role::Primary)
        .ask("set a 0 0 1\r\n1\r\n", "STORED\r\n");
    for role in Role::BOTH {
        pair.await_stat(role, "pair_serving", "primary");
    }
    pair
}

/// The names of all metrics. No single server has them all, because a pair excludes other features.
fn served_names() -> &'static BTreeSet<String> {
    static NAMES: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        let (_server, address) = start();
        let pair = start_pair();
        let scrapes = [address, pair.admin_address(Role::Primary)].map(scrape);
        scrapes
            .into_iter()
            .flat_map(|it| it.types.into_keys())
            .collect()
    });
    &NAMES
}

#[test]
fn metrics_of_dashboard_and_alerts_exist() {
    let mut used = 0;
    for text in [text(RULES), dashboard().join("\n")] {
        for name in names(&text) {
            let family = name.strip_suffix("_bucket").unwrap_or(name);
            assert!(served_names().contains(family), "there is no {name}");
            used += 1;
        }
    }
    assert!(used > 30, "{used} names were found");
}

#[test]
fn the_documented_metrics_are_those_that_are_served() {
    let page = text("docs/reference/metrics.md");
    let named = names(&page);
    for name in served_names()
        .iter()
        .filter(|name| name.starts_with("larder_"))
    {
        assert!(
            named.contains(name.as_str()),
            "the page does not name {name}"
        );
    }
    for name in named.iter().filter(|name| !name.ends_with('_')) {
        let served = served_names().contains(*name);
        // Exists only with a setting that is off here.
        assert!(
            served || *name == "memcached_slab_temporary_items",
            "no {name}"
        );
    }
}

#[test]
fn metrics_api_and_page_follow_a_pair_through_the_loss_of_its_primary() {
    let mut pair = start_pair();
    let address = pair.admin_address(Role::Standby);
    pair.await_stat(Role::Standby, "pair_replicas", "1");
    pair.await_current();
    let metrics = scrape(address);
    for (series, value) in [
        ("larder_pair_role{role=\"primary\"}", 0.0),
        ("larder_pair_role{role=\"standby\"}", 1.0),
        ("larder_pair_serving{role=\"primary\"}", 1.0),
        ("larder_pair_serving{role=\"standby\"}", 0.0),
        ("larder_pair_state{state=\"other-settings\"}", 0.0),
        ("larder_pair_limit_differs{limit=\"memory\"}", 0.0),
        ("larder_pair_replicas", 1.0),
    ] {
        assert_eq!(metrics.value(series), value, "{series}");
    }
    // The alerts for `--copies` must not fire on a pair.
    assert!(!metrics.types.contains_key("larder_copies_behind_seconds"));
    let api = &json(address, "/api/v1/cluster")["pair"];
    assert_eq!(api["pair_role"], "standby");
    assert_eq!(api["members"][0]["role"], "primary");
    assert_eq!(api["members"][1]["state"], "self");
    let page = get(address, "/").body;
    assert!(page.contains("Role <b>standby</b>"), "{page}");
    assert!(
        page.contains("Serving <b class=\"good\">primary</b>"),
        "{page}"
    );
    assert_eq!(table(&page, "cluster").len(), 2);

    pair.stop(Role::Primary, Signal::KILL);
    pair.connect(Role::Standby)
        .ask("delete a\r\n", "DELETED\r\n");
    for series in [
        "larder_pair_state{state=\"apart\"}",
        "larder_pair_serving{role=\"standby\"}",
        "larder_pair_waiting_changes",
    ] {
        assert!(
            wait_until(|| scrape(address).value(series) == 1.0),
            "{series}"
        );
    }
    let page = get(address, "/api/v1/page").body;
    assert!(
        page.contains("<b class=\"bad\">peer unreachable</b>"),
        "{page}"
    );
}

#[test]
fn only_readyz_counts_as_a_health_check_and_not_from_kubernetes() {
    let pair = Pair::start(&[]);
    let address = pair.admin_address(Role::Primary);
    let age = || scrape(address).value("larder_pair_health_check_age_seconds");
    // If these requests counted, the age would never get this high.
    assert!(wait_until(|| {
        request(address, "GET", "/readyz", "User-Agent: kube-probe/1.31\r\n");
        get(address, "/healthz");
        age() > 1.0
    }));
    assert!(wait_until(|| {
        get(address, "/readyz");
        age() < 1.0
    }));
}

#[test]
fn promtool_accepts_the_alert_rules() {
    needs!("promtool");
    let promtool = in_path("promtool");
    let (code, output) = run(
        Command::new(promtool)
            .args(["check", "rules"])
            .arg(file(RULES)),
        "",
    );
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn each_cluster_of_a_job_has_its_own_node_change() {
    needs!("promtool");
    let series = |cluster: &str, misses: [u32; 3]| {
        let labels = format!("job=\"pods\", instance=\"{cluster}\", namespace=\"{cluster}\"");
        let estimates = ["0.5", "1", "2"].iter().zip(misses).map(|(memory, misses)| {
            format!(
                "      - series: 'larder_estimated_misses_per_second{{{labels}, memory=\"{memory}\"}}'\n        values: '{misses}x60'\n"
            )
        });
        let gets = format!(
            "      - series: 'memcached_commands_total{{{labels}, command=\"get\"}}'\n        values: '0+60000x60'\n"
        );
        estimates.collect::<String>() + &gets
    };
    // 1000 gets per second each.
    let (small, large) = (
        series("small", [200, 100, 10]),
        series("large", [101, 100, 99]),
    );
    let text = format!(
        "rule_files: ['{}']\ntests:\n  - interval: 1m\n    input_series:\n{small}{large}    promql_expr_test:\n      \
         - expr: larder:node_change\n        eval_time: 1h\n        exp_samples:\n          \
         - {{labels: 'larder:node_change{{job=\"pods\", namespace=\"small\"}}', value: 1}}\n          \
         - {{labels: 'larder:node_change{{job=\"pods\", namespace=\"large\"}}', value: -1}}\n",
        file(RULES).display()
    );
    let test = text_file(&text);
    let mut promtool = Command::new(in_path("promtool"));
    let (code, output) = run(promtool.args(["test", "rules"]).arg(test.path()), "");
    assert_eq!(code, Some(0), "{output}");
}

/// Series of one value for each minute, in the notation of promtool.
fn series(name: &str, values: &str) -> String {
    format!("      - series: '{name}'\n        values: '{values}'\n")
}

#[test]
fn an_alert_fires_for_a_notable_share_of_failed_requests_only() {
    needs!("promtool");
    let per_minute = |instance: &str, requests: u32, failed_of_each_kind: u32| {
        let name = format!("larder_requests_total{{instance=\"{instance}\"}}");
        let mut all = series(&name, &format!("0+{requests}x10"));
        for kind in ["denied", "too_large"] {
            let name =
                format!("larder_failed_requests_total{{instance=\"{instance}\", kind=\"{kind}\"}}");
            all += &series(&name, &format!("0+{failed_of_each_kind}x10"));
        }
        all
    };
    let input = [
        per_minute("failing", 10_000, 80),
        per_minute("stray", 10_000, 10),
        per_minute("idle", 10, 1),
    ];
    let alert = "alertname=\"LarderRequestsFail\", alertstate=\"firing\"";
    let labels = "instance=\"failing\", rule=\"failures\", severity=\"warning\"";
    let test = text_file(&format!(
        "rule_files: ['{}']\ntests:\n  - interval: 1m\n    input_series:\n{}    promql_expr_test:\n      \
         - expr: 'ALERTS{{{alert}}}'\n        eval_time: 10m\n        exp_samples:\n          \
         - {{labels: 'ALERTS{{{alert}, {labels}}}', value: 1}}\n",
        file(RULES).display(),
        input.concat(),
    ));
    let mut promtool = Command::new(in_path("promtool"));
    let (code, output) = run(promtool.args(["test", "rules"]).arg(test.path()), "");
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn alerts_fire_for_an_overdue_client_certificate_and_lasting_tls_failures_only() {
    needs!("promtool");
    let failures = |instance: &str, kind: &str, values| {
        let labels = format!("instance=\"{instance}\", kind=\"{kind}\"");
        series(
            &format!("larder_dropped_connections_total{{{labels}}}"),
            values,
        )
    };
    let certificate = |subject: &str, left_days: i64, lifetime_days: i64| {
        let bounds = [("after", left_days), ("before", left_days - lifetime_days)];
        let lines = bounds.map(|(bound, days)| {
            let name = format!("larder_tls_client_certificate_not_{bound}_timestamp_seconds");
            let name = format!("{name}{{subject=\"{subject}\"}}");
            series(&name, &format!("{}x20", days * 86_400))
        });
        lines.concat()
    };
    let input = [
        failures("failing", "tls", "0+5x20"),
        failures("scanned", "tls", "0 0+200x3 600x20"),
        failures("checked", "unused", "0+30x20"),
        certificate("overdue", 20, 365),
        certificate("fresh", 300, 365),
        certificate("short-lived", 1, 1),
    ];
    let alerts = [
        (
            "HandshakesFail",
            "instance=\"failing\", kind=\"tls\", rule=\"failures\"",
        ),
        (
            "ClientCertificateEnds",
            "subject=\"overdue\", rule=\"certificate\"",
        ),
    ];
    let expectations = alerts.map(|(name, labels)| {
        let alert = format!("alertname=\"Larder{name}\", alertstate=\"firing\"");
        format!(
            "      - expr: 'max_over_time(ALERTS{{{alert}}}[20m])'\n        eval_time: 20m\n        exp_samples:\n          \
             - {{labels: '{{{alert}, {labels}, severity=\"warning\"}}', value: 1}}\n"
        )
    });
    let test = text_file(&format!(
        "rule_files: ['{}']\ntests:\n  - interval: 1m\n    input_series:\n{}    promql_expr_test:\n{}",
        file(RULES).display(),
        input.concat(),
        expectations.concat(),
    ));
    let mut promtool = Command::new(in_path("promtool"));
    let (code, output) = run(promtool.args(["test", "rules"]).arg(test.path()), "");
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn alerts_fire_for_a_fallen_hit_ratio_and_a_busy_worker_only() {
    needs!("promtool");
    let gets = |instance: &str, hits: &str, misses: &str| {
        let name = |status| {
            format!(
                "memcached_commands_total{{instance=\"{instance}\", command=\"get\", status=\"{status}\"}}"
            )
        };
        series(&name("hit"), hits) + &series(&name("miss"), misses)
    };
    let worker = |worker: u32, seconds: u32| {
        let labels = format!("instance=\"a\", worker=\"{worker}\"");
        let name = format!("larder_worker_cpu_seconds_total{{{labels}}}");
        series(&name, &format!("0+{seconds}x120"))
    };
    // After 90 minutes, hits fall from 98 % to 20 %, or to 90 %. Others were always few.
    let input = [
        gets(
            "fallen",
            "0+5880x90 529200+1200x30",
            "0+120x90 10800+4800x30",
        ),
        gets("lower", "0+5880x90 529200+5400x30", "0+120x90 10800+600x30"),
        gets("low", "0+1200x120", "0+4800x120"),
        gets("idle", "0+10x90 900+0x30", "0+0x90 0+10x30"),
        worker(0, 57),
        worker(1, 50),
    ];
    let expected = |alert: &str, labels: &[&str]| {
        let expression = format!("ALERTS{{alertname=\"{alert}\", alertstate=\"firing\"}}");
        let samples = labels.iter().map(|labels| {
            format!("\n          - {{labels: 'ALERTS{{alertname=\"{alert}\", alertstate=\"firing\", {labels}}}', value: 1}}")
        });
        let samples: String = samples.collect();
        format!(
            "      - expr: '{expression}'\n        eval_time: 2h\n        exp_samples:{samples}\n"
        )
    };
    let fallen = |severity| {
        format!("command=\"get\", instance=\"fallen\", rule=\"hits\", severity=\"{severity}\"")
    };
    let busy = "instance=\"a\", worker=\"0\", rule=\"none\", severity=\"warning\"";
    let text = format!(
        "rule_files: ['{}']\ntests:\n  - interval: 1m\n    input_series:\n{}    promql_expr_test:\n{}{}",
        file(RULES).display(),
        input.concat(),
        expected(
            "MemcachedHitRatioFell",
            &[&fallen("critical"), &fallen("warning")]
        ),
        expected("LarderWorkerBusy", &[busy]),
    );
    let test = text_file(&text);
    let mut promtool = Command::new(in_path("promtool"));
    let (code, output) = run(promtool.args(["test", "rules"]).arg(test.path()), "");
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn each_fault_of_a_pair_fires_its_own_alert() {
    needs!("promtool");
    // The columns: role, state, lag, age of the last health check, idle time, readiness of the primary, and the alert.
    let nodes = [
        ("primary", "current", 0, 0, 0, 900, None),
        ("standby", "current", 0, 900, 600, 900, None),
        ("standby", "current", 0, 900, 0, 2, None),
        ("primary", "current", 0, 61, 0, 900, Some("Unchecked")),
        ("standby", "current", 0, 900, 0, 900, Some("StandbyServes")),
        ("primary", "apart", 61, 0, 0, 0, Some("StandbyUnreachable")),
        (
            "standby",
            "apart",
            61,
            900,
            0,
            0,
            Some("PrimaryUnreachable"),
        ),
        (
            "primary",
            "other-settings",
            61,
            0,
            0,
            0,
            Some("SettingsDiffer"),
        ),
        ("primary", "filling", 61, 0, 0, 900, Some("Lagging")),
    ];
    let mut input = String::new();
    let mut expected = String::new();
    for (index, (role, state, lag, age, idle, ready, alert)) in nodes.into_iter().enumerate() {
        let instance = format!("instance=\"{index}\"");
        let mut add = |name: &str, labels: &str, value: u32| {
            let name = format!("larder_pair_{name}{{{instance}{labels}}}");
            input += &series(&name, &format!("{value}x10"));
        };
        for it in ["primary", "standby"] {
            add("role", &format!(", role=\"{it}\""), (it == role).into());
        }
        for it in ["current", "filling", "other-settings", "apart"] {
            add("state", &format!(", state=\"{it}\""), (it == state).into());
        }
        add("lag_seconds", "", lag);
        add("health_check_age_seconds", "", age);
        add("idle_seconds", "", idle);
        add("primary_ready_seconds", "", ready);
        if let Some(alert) = alert {
            let labels = format!("alertname=\"LarderPair{alert}\", {instance}");
            expected += &format!("          - {{labels: '{{{labels}}}', value: 1}}\n");
        }
    }
    let test = text_file(&format!(
        "rule_files: ['{}']\ntests:\n  - interval: 1m\n    input_series:\n{input}    promql_expr_test:\n      \
         - expr: 'count by (alertname, instance) (ALERTS{{alertstate=\"firing\"}})'\n        \
         eval_time: 10m\n        exp_samples:\n{expected}",
        file(RULES).display()
    ));
    let mut promtool = Command::new(in_path("promtool"));
    let (code, output) = run(promtool.args(["test", "rules"]).arg(test.path()), "");
    assert_eq!(code, Some(0), "{output}");
}

struct Prometheus {
    _process: Running,
    address: SocketAddr,
}

impl Prometheus {
    fn start(program: &Path, folder: &Path, target: SocketAddr, rules: &str) -> Self {
        fs::write(folder.join("rules.yml"), rules).expect("a file");
        let config = format!(
            "global: {{scrape_interval: 500ms, scrape_timeout: 500ms, evaluation_interval: 500ms}}\n\
             rule_files: [rules.yml]\n\
             scrape_configs: [{{job_name: memcached, static_configs: [{{targets: ['{target}']}}]}}]\n"
        );
        fs::write(folder.join("prometheus.yml"), config).expect("a file");
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let mut command = Command::new(program);
        command
            .arg(format!(
                "--config.file={}",
                folder.join("prometheus.yml").display()
            ))
            .arg(format!(
                "--storage.tsdb.path={}",
                folder.join("data").display()
            ))
            .arg(format!("--web.listen-address={address}"))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let prometheus = Self {
            _process: Running::start(&mut command),
            address,
        };
        let listens = wait_until(|| TcpStream::connect(address).is_ok());
        let ready = listens && wait_until(|| prometheus.ask("/-/ready").0 == 200);
        assert!(ready, "Prometheus is not ready");
        prometheus
    }

    fn ask(&self, path: &str) -> (u16, String) {
        let mut client = Client::tcp(self.address);
        // HTTP/1.0: the body ends with the connection and is not chunked.
        client.send(format!("GET {path} HTTP/1.0\r\n\r\n"));
        let answer = String::from_utf8(client.rest()).expect("text");
        let (head, body) = answer.split_once("\r\n\r\n").expect("an answer");
        let status = head.split(' ').nth(1).and_then(|word| word.parse().ok());
        (status.expect("a status"), body.to_owned())
    }

    fn alerts(&self) -> Value {
        let (_, body) = self.ask("/api/v1/alerts");
        serde_json::from_str(&body).unwrap_or_default()
    }

    fn query(&self, expression: &str) -> Value {
        let encoded: String = expression
            .bytes()
            .map(|byte| format!("%{byte:02X}"))
            .collect();
        let (status, body) = self.ask(&format!("/api/v1/query?query={encoded}"));
        assert_eq!(status, 200, "{expression}: {body}");
        let answer: Value = serde_json::from_str(&body).expect("JSON");
        answer["data"]["result"].clone()
    }
}

#[test]
fn prometheus_evaluates_alerts_and_dashboard() {
    needs!("prometheus");
    let program = in_path("prometheus");
    let (server, address) = start();
    // Alerts fire without their delay.
    let rules = text(RULES);
    let without_delay: Vec<&str> = rules
        .lines()
        .filter(|line| !line.trim_start().starts_with("for: "))
        .collect();
    let folder = tempfile::tempdir().expect("a folder");
    let prometheus = Prometheus::start(&program, folder.path(), address, &without_delay.join("\n"));
    let fires = |name: &str| {
        let alerts = prometheus.alerts();
        let mut all = alerts["data"]["alerts"].as_array().into_iter().flatten();
        all.any(|alert| alert["labels"]["alertname"] == name && alert["state"] == "firing")
    };
    let is_up = || prometheus.query("memcached_up == 1 and on (instance) up == 1");
    assert!(wait_until(|| is_up()
        .as_array()
        .is_some_and(|all| all.len() == 1)));
    assert!(!fires("MemcachedConnectionLimitApproaching"));
    let clients: Vec<Client> = (0..19).map(|_| server.connect()).collect();
    assert!(wait_until(|| fires("MemcachedConnectionLimitApproaching")));
    drop(clients);
    assert!(wait_until(|| !fires("MemcachedConnectionLimitApproaching")));
    assert!(!fires("MemcachedDown"));
    let mut answered = 0;
    for expression in dashboard() {
        let series = prometheus.query(&expression);
        answered += usize::from(series.as_array().is_some_and(|all| !all.is_empty()));
    }
    // Some panels show events that did not happen here.
    assert!(answered > 30, "only {answered} expressions have data");
    drop(server);
    assert!(wait_until(|| fires("MemcachedDown")));
}
