//! The situations in which answers are recorded. Each one works with all recorded releases.
//!
//! Servers have one worker and a paused clock, and sample every request, so that their answers do not depend on the
//! speed of the machine.

use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use super::answers::Answers;
use crate::admin::{get, json, request, scrape, start};
use crate::stored_files::compressible_value;
use crate::support::cli::LARDER;
use crate::support::process::{is_root, test_timeout_s, wait_until};
use crate::support::server::{larderd, run};
use crate::support::{Client, Server, path_text, text_file};

const ADMIN_TOKEN: &str = "token-of-the-recorded-answers";

pub(super) fn run_all() -> Answers {
    let mut answers = Answers::default();
    for (name, scenario) in [
        ("mixed", mixed_cache as fn(&str, &mut Answers)),
        ("one-prefix", one_dominant_prefix),
        ("full", full_cache),
        ("actions", admin_actions),
        ("limit", connection_limit),
        ("startup", failed_startup),
        ("grace", expired_item_in_grace_period),
        ("acl", users_with_key_prefixes),
    ] {
        scenario(name, &mut answers);
    }
    answers
}

/// A server whose answers are recorded under the name of a scenario.
struct Recorder<'a> {
    scenario: &'a str,
    answers: &'a mut Answers,
    server: Server,
    admin: SocketAddr,
    client: Client,
}

impl<'a> Recorder<'a> {
    /// Starts a server, and sends it these requests, each of which has one key.
    fn start(
        scenario: &'a str,
        answers: &'a mut Answers,
        flags: &[&str],
        requests: &[String],
    ) -> Self {
        let mut started = None;
        // A worker drops its sample if a background check reads the samples at that moment. Start again then.
        let has_all_samples = wait_until(|| {
            let (server, admin) = start(&[&["-t", "1", "-o", "hot_key_sample=1"], flags].concat());
            let mut client = server.connect();
            client.ask("debugtime p\r\n", "OK\r\n");
            replies(&mut client, &requests.concat());
            let samples = json(admin, "/api/v1/hotkeys")["samples"].clone();
            started = Some((server, admin, client));
            samples == requests.len()
        });
        assert!(has_all_samples, "{scenario}");
        let (server, admin, client) = started.expect("a server");
        Self {
            scenario,
            answers,
            server,
            admin,
            client,
        }
    }

    fn source(&self, request: &str) -> String {
        format!("{}: {request}", self.scenario)
    }

    fn stats(&mut self, command: &str) {
        let lines = self.client.list(command);
        self.answers.add_stats(&self.source(command), &lines);
    }

    /// Records the status of a route, and its body if that is JSON.
    fn route(&mut self, path: &str) {
        let response = get(self.admin, path);
        let source = self.source(path);
        self.answers.add(&source, "status", response.status);
        if let Ok(body) = serde_json::from_str(&response.body) {
            self.answers.add_json(&source, "", &body);
        }
    }

    /// Records the series whose name starts with this text.
    fn metrics(&mut self, name_prefix: &str) {
        for (series, value) in scrape(self.admin).series {
            if series.starts_with(name_prefix) {
                self.answers.add(&self.source("/metrics"), &series, value);
            }
        }
    }

    /// Records the exit code and the output of `larder --json`.
    fn larder(&mut self, command: &str) {
        let output = run_larder(&self.server, command);
        let source = self.source(&format!("larder {command}"));
        self.answers.add(&source, "exit", exit_code(&output));
        let values = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
        let values: Vec<Value> = values.map(|value| value.expect(command)).collect();
        match &values[..] {
            [value] => self.answers.add_json(&source, "", value),
            _ => self.answers.add_json(&source, "", &values.into()),
        }
    }
}

/// Runs the `larder` that belongs to the larderd under test.
fn run_larder(server: &Server, command: &str) -> Output {
    let beside_daemon = larderd().with_file_name("larder");
    let mut larder = match beside_daemon.exists() {
        true => Command::new(beside_daemon),
        false => Command::new(LARDER),
    };
    larder.args(["--json", "--timeout", &test_timeout_s()]);
    larder.args(command.split(' ')).stdin(Stdio::null());
    larder.env("LARDER_SERVER", server.address().to_string());
    larder.output().expect("larder to run")
}

fn exit_code(output: &Output) -> i32 {
    output.status.code().expect("an exit code")
}

/// Sends requests, and returns all lines of their replies.
fn replies(client: &mut Client, requests: &str) -> Vec<String> {
    client.send(format!("{requests}mn\r\n"));
    let mut lines = Vec::new();
    loop {
        let line = client.line();
        if line == "MN" {
            return lines;
        }
        assert!(!line.is_empty(), "no reply after {lines:?}");
        lines.push(line);
    }
}

fn set(key: &str, ttl_s: u32, size: usize) -> String {
    format!("set {key} 7 {ttl_s} {size}\r\n{}\r\n", "1".repeat(size))
}

fn lines(requests: &[&str]) -> impl Iterator<Item = String> {
    requests.iter().map(|request| format!("{request}\r\n"))
}

/// A few applications, none of which dominates. This scenario covers all reports that do not measure time.
fn mixed_cache(scenario: &str, answers: &mut Answers) {
    let mut requests = vec![
        set("user:1", 0, 300),
        set("user:2", 7200, 310),
        set("page:home", 300, 900),
        set("visits", 0, 2),
        set("lock:gone", 0, 300),
    ];
    requests.extend(lines(&[
        "get user:1",
        "get user:1",
        "gets user:2",
        "mg page:home v",
        "get page:none",
        "touch user:2 7200",
        "incr visits 5",
        "decr visits 1",
        "delete lock:gone",
        "delete lock:gone",
    ]));
    let mut recorder = Recorder::start(scenario, answers, &["-m", "4", "-c", "100"], &requests);
    // These come first, because they add nothing to the counters of connections and bytes.
    recorder.metrics("");
    for route in "stats slabs hotkeys bigkeys sizing prefixes ttl waste none".split(' ') {
        recorder.route(&format!("/api/v1/{route}"));
    }
    recorder.route("/healthz");
    recorder.route("/readyz");
    recorder.stats("stats");
    for group in
        "larder settings items slabs hotkeys bigkeys sizing prefixes ttl waste cluster".split(' ')
    {
        recorder.stats(&format!("stats {group}"));
    }
    for command in [
        "info",
        "size",
        "size --by-prefix",
        "hotkeys",
        "bigkeys",
        "keys --prefix page:",
        "inspect user:1",
        "ping",
        "version",
        "get visits",
        "get none",
        "add visits 1",
        "incr visits",
        "touch none 10",
        "delete visits",
        "stats none",
        "snapshot",
        "no-such-command",
    ] {
        recorder.larder(command);
    }
}

/// One application has all the items and requests.
fn one_dominant_prefix(scenario: &str, answers: &mut Answers) {
    let mut requests = vec![
        set("shop:page:1", 0, 900),
        set("shop:page:2", 0, 800),
        set("shop:cart:1", 0, 400),
        set("shop:version", 0, 100),
    ];
    requests.extend(lines(&[
        "get shop:page:1",
        "get shop:page:2",
        "get shop:page:3",
        "get shop:cart:1",
    ]));
    let mut recorder = Recorder::start(scenario, answers, &["-m", "4"], &requests);
    recorder.metrics("larder_hottest");
    for report in ["hotkeys", "prefixes"] {
        recorder.stats(&format!("stats {report}"));
        recorder.route(&format!("/api/v1/{report}"));
    }
    recorder.larder("size --by-prefix");
    recorder.larder("hotkeys");
}

/// A cache with default options that is full of JSON. Its estimates come from random samples, so only their range is
/// recorded.
fn full_cache(scenario: &str, answers: &mut Answers) {
    let (server, admin) = start(&["-t", "1", "-m", "2"]);
    let mut client = server.connect();
    for number in 0..6000 {
        let value = compressible_value(number);
        let size = value.len();
        client.send(format!(
            "set user:{number} 0 0 {size} noreply\r\n{value}\r\n"
        ));
    }
    let field = "compressed_items_percent";
    let is_settled = wait_until(|| {
        let sizing = json(admin, "/api/v1/sizing");
        match sizing["compresses"] == "yes" {
            true => json(admin, "/api/v1/stats")["larder"]["compressed_items"] != 0,
            false => sizing[field].is_number(),
        }
    });
    assert!(is_settled, "{}", server.log());
    let stat = client.find_stat("stats sizing", field);
    let size: Value = serde_json::from_slice(&run_larder(&server, "size").stdout).expect("JSON");
    for (source, percent) in [
        ("stats sizing", stat.and_then(|text| text.parse().ok())),
        (
            "/api/v1/sizing",
            json(admin, "/api/v1/sizing")[field].as_u64(),
        ),
        ("larder size", size[field].as_u64()),
    ] {
        if let Some(percent) = percent {
            let range = if percent >= 100 {
                "100 or more"
            } else {
                "below 100"
            };
            answers.add(&format!("{scenario}: {source}"), field, range);
        }
    }
}

/// The status of each action of the admin API.
fn admin_actions(scenario: &str, answers: &mut Answers) {
    let token = text_file(ADMIN_TOKEN);
    let (_server, admin) = start(&["-t", "1", "--admin-token-file", path_text(token.path())]);
    let header = format!("Authorization: Bearer {ADMIN_TOKEN}\r\n");
    for action in [
        "cache_memlimit?megabytes=32",
        "cache_memlimit?megabytes=x",
        "flush_all",
        "flush_prefix?prefix=user:",
        "flush_prefix?prefix=a*",
        "flush_prefix",
        "snapshot",
        "verbosity?level=1",
    ] {
        let status = request(admin, "POST", &format!("/api/v1/{action}"), &header).status;
        answers.add(&format!("{scenario}: {action}"), "status", status);
    }
    let status = request(admin, "POST", "/api/v1/flush_all", "").status;
    answers.add(&format!("{scenario}: without the token"), "status", status);
}

/// Applications are being refused.
fn connection_limit(scenario: &str, answers: &mut Answers) {
    let server = Server::start(&["-t", "1", "-c", "2"]);
    let mut applications = [server.connect(), server.connect()];
    applications.iter_mut().for_each(Client::sync);
    answers.add(
        &format!("{scenario}: connect"),
        "reply",
        server.connect().line(),
    );
    for command in ["ping", "get k", "version", "stats"] {
        let code = exit_code(&run_larder(&server, command));
        answers.add(&format!("{scenario}: larder {command}"), "exit", code);
    }
}

fn failed_startup(scenario: &str, answers: &mut Answers) {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let taken_address = taken.local_addr().expect("an address").to_string();
    let user: &[&str] = if is_root() { &["-u", "root"] } else { &[] };
    for (problem, flags) in [
        ("address in use", &["-l", &taken_address][..]),
        (
            "missing users file",
            &["--check-config", "-Y", "/no/such/file"],
        ),
        ("invalid value", &["--check-config", "-c", "0"]),
        ("unknown option", &["--check-config", "--no-such-option"]),
    ] {
        let code = run(&[user, flags].concat(), &[])
            .code
            .expect("an exit code");
        answers.add(&format!("{scenario}: {problem}"), "exit", code);
    }
}

/// Which of four gets for an expired item are misses, on one connection and on four.
fn expired_item_in_grace_period(scenario: &str, answers: &mut Answers) {
    let server = Server::start(&["-t", "1", "--grace", "page:=600"]);
    let mut clients: Vec<Client> = (0..4).map(|_| server.connect()).collect();
    let (first, second) = (set("page:1", 5, 1), set("page:2", 5, 1));
    replies(
        &mut clients[0],
        &format!("debugtime p\r\n{first}{second}debugtime +10\r\n"),
    );
    for (source, key, getters) in [
        ("one client", "page:1", [0, 0, 0, 0]),
        ("four clients", "page:2", [0, 1, 2, 3]),
    ] {
        let results = getters.map(|getter| {
            let is_miss = clients[getter].list(&format!("get {key}")).is_empty();
            if is_miss { "miss" } else { "stale" }
        });
        answers.add(&format!("{scenario}: {source}"), "gets", results.join(" "));
    }
}

/// `flush_all` of users that are limited to a key prefix.
fn users_with_key_prefixes(scenario: &str, answers: &mut Answers) {
    let users = text_file(
        "root:secret\nuser root +@all\nadmin:secret\napp:secret\n\
         user admin +@admin ~app:*\nuser app +@all ~app:*\n",
    );
    let server = Server::start(&["-t", "1", "-Y", path_text(users.path())]);
    let log_in = |user: &str| {
        let mut client = server.connect();
        let login = format!("{user} secret");
        client.ask(
            format!("set login 0 0 {}\r\n{login}\r\n", login.len()),
            "STORED\r\n",
        );
        client
    };
    let mut root = log_in("root");
    for user in ["admin", "app"] {
        let keys = ["app:1", "other:1"];
        replies(&mut root, &keys.map(|key| set(key, 0, 1)).concat());
        let source = format!("{scenario}: flush_all as {user}");
        answers.add(&source, "reply", log_in(user).command("flush_all"));
        for key in keys {
            answers.add(&source, key, root.command(&format!("mg {key}")));
        }
    }
}
