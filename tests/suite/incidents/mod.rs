//! Incidents on a server with a long healthy history: the first diagnosis must name the cause and the fix.
//! `debugtime` moves the clock of the server.

mod background;
mod bandwidth;
mod clients;
mod cluster;
mod failures;
mod fixes;
mod hosts;
mod key_migration;
mod misses;
mod mistakes;
mod page;
mod verdict;

use std::net::SocketAddr;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;

use crate::admin::{admin_address, get, table};
use crate::support::cli::larder_with;
use crate::support::process::{run_queue_time, wait_until};
use crate::support::{Client, Server};

/// Pages of the application, each requested ten times in ten seconds.
const PAGE_COUNT: usize = 100;

/// Rounds of ten seconds before the incident, more than a quarter of an hour.
const PAST_ROUNDS: usize = 100;

/// An incident lasts less than a minute before its cause is named.
const INCIDENT_ROUNDS: usize = 5;

/// The check `latency` needs three delays of 10 ms, so less waiting for a CPU cannot explain its warning.
const OVERLOAD_MIN: Duration = Duration::from_millis(30);

/// The part of the web page with the findings.
const PAGE: &str = "/api/v1/page?part=insight";

/// A server with an application.
struct Site {
    server: Server,
    admin: SocketAddr,
    client: Client,
    /// Variables with the login of `larder`.
    login: &'static [(&'static str, &'static str)],
}

impl Site {
    /// Starts a server with additional flags. It listens without TLS.
    fn start(flags: &[&str]) -> Self {
        let all = ["-l", "notls:127.0.0.1", "-p", "-1", "-U", "0", "-v"];
        let more = ["--admin", "127.0.0.1:0", "-o", "hot_key_sample=1"];
        let server = Server::start_bare(&[&all[..], &more, flags].concat());
        Self {
            admin: admin_address(&server),
            client: server.connect(),
            server,
            login: &[],
        }
    }

    /// Starts a server that has found all pages for a quarter of an hour.
    #[track_caller]
    fn start_with_good_past(flags: &[&str]) -> Self {
        let mut site = Self::start(flags);
        site.pass_good_time();
        site
    }

    #[track_caller]
    fn pass_good_time(&mut self) {
        self.store_pages();
        for _ in 0..PAST_ROUNDS {
            self.request_pages("page");
        }
        let mut warnings = rows(&get(self.admin, PAGE).body, "warnings");
        warnings.retain(|warning| !self.is_due_to_overload(warning));
        assert_eq!(warnings, Vec::<String>::new());
    }

    fn store_pages(&mut self) {
        let pages = 0..PAGE_COUNT;
        let lines: String = pages
            .map(|page| format!("set page:{page} 0 0 1\r\nx\r\n"))
            .collect();
        self.client.ask(lines, "STORED\r\n".repeat(PAGE_COUNT));
    }

    /// Ten seconds of an application that stores nothing.
    fn request_pages(&mut self, prefix: &str) {
        let keys: Vec<String> = (0..PAGE_COUNT)
            .map(|page| format!(" {prefix}:{page}"))
            .collect();
        for _ in 0..10 {
            self.client.list(&format!("get{}", keys.concat()));
        }
        self.pass_ten_seconds();
    }

    fn pass_ten_seconds(&mut self) {
        // Only the test moves the clock, however slow the machine is.
        self.client
            .ask("debugtime p\r\ndebugtime +10\r\n", "OK\r\nOK\r\n");
    }

    /// Waits until the maintenance thread has counted the connections. It starts measuring shortly after startup.
    #[track_caller]
    fn await_census(&mut self) {
        assert!(wait_until(|| {
            self.pass_ten_seconds();
            let recent = self.client.list("stats recent");
            format!("{recent:?}").contains("connections:client")
        }));
    }

    fn doctor(&self, flags: &[&str]) -> Output {
        let address = self.server.address().to_string();
        larder_with(&address, &[&["doctor"], flags].concat(), b"", self.login)
    }

    /// Fails unless `larder doctor` succeeds with this verdict.
    #[track_caller]
    fn expect_verdict(&self, verdict: &str) {
        let output = self.doctor(&[]);
        let text = String::from_utf8_lossy(&output.stdout).replace("\n ", " ");
        let (excused, problems): (Vec<_>, Vec<_>) = text
            .lines()
            .filter(|line| line.starts_with("warning") || line.starts_with("critical"))
            .partition(|line| self.is_due_to_overload(line));
        assert!(problems.is_empty(), "{text}");
        if excused.is_empty() {
            assert!(
                output.status.success() && text.starts_with(verdict),
                "{text}"
            );
        }
    }

    /// Whether a finding is about latency, on a machine that has measurably kept the server from running.
    fn is_due_to_overload(&self, finding: &str) -> bool {
        let symptoms = [
            "p99 latency is",
            "had a mean latency of",
            "CPU contention on the host",
        ];
        symptoms.iter().any(|words| finding.contains(words))
            && run_queue_time(self.server.pid()) >= OVERLOAD_MIN
    }

    /// The first finding of `larder doctor`, of its JSON, and of the web page.
    fn first_findings(&self) -> [String; 3] {
        let text = String::from_utf8(self.doctor(&[]).stdout).expect("text");
        // The first line of a finding is not indented.
        let text = text.replace("\n ", " ");
        let json: Value = serde_json::from_slice(&self.doctor(&["--json"]).stdout).expect("JSON");
        let json = json["findings"].as_array().expect("a list");
        let page = get(self.admin, PAGE).body;
        [
            // The verdict and an empty line come first.
            text.lines().skip(2).map(str::to_owned).collect(),
            json.iter().map(Value::to_string).collect(),
            [rows(&page, "warnings"), rows(&page, "advice")].concat(),
        ]
        .map(|findings: Vec<String>| {
            let mut findings = findings
                .into_iter()
                .filter(|finding| !self.is_due_to_overload(finding));
            findings.next().unwrap_or_default()
        })
    }

    /// Fails unless the incident is in each first finding, with all these words, after 50 seconds. `incident` runs for
    /// ten seconds of the server.
    #[track_caller]
    fn expect_cause(&mut self, words: &[&str], mut incident: impl FnMut(&mut Self)) -> String {
        for _ in 0..INCIDENT_ROUNDS {
            incident(self);
        }
        let mut seen = Vec::new();
        let is_found = wait_until(|| {
            let findings = self.first_findings();
            let has_all = |finding: &String| words.iter().all(|word| finding.contains(word));
            let is_found = findings.iter().all(has_all);
            seen.push(findings);
            is_found
        });
        assert!(is_found, "{words:?}: {:#?}", [seen.first(), seen.last()]);
        let [text, ..] = seen.pop().expect("findings");
        text
    }
}

/// Rows of a table of the page, each as one text.
fn rows(page: &str, section: &str) -> Vec<String> {
    let rows = table(page, section).into_iter();
    rows.map(|row| row.join(" ")).collect()
}

#[test]
fn without_an_incident_there_is_no_warning() {
    let site = Site::start_with_good_past(&[]);
    for finding in site.first_findings() {
        // The page omits the checks that are fine.
        let is_harmless =
            finding.is_empty() || finding.contains("note") || finding.contains("fine");
        assert!(is_harmless, "{finding}");
    }
}
