//! A setting that a command has changed keeps its value in a reload, unless the file changes the same setting.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::admin::{admin_address, request};
use crate::support::process::wait_until;
use crate::support::{Server, path_text, text_file};

const TOKEN: &str = "0123456789abcdef";

/// The end of a reload is only logged with `verbose`.
const BASE_FILE: &str = "verbose 1\n";

/// Every command that changes a setting, with a setting that it changes and its value afterwards.
const COMMANDS: [(&str, &str, &str); 23] = [
    ("cache_memlimit 48", "memory-limit", "48"),
    ("verbosity 2", "verbose", "2"),
    ("slabs automove 0", "slab-automove", "0"),
    ("slabs automove ratio 0.5", "slab-automove-ratio", "0.5"),
    ("slabs automove window 20", "slab-automove-window", "20"),
    (
        "slabs automove freeratio 0.5",
        "slab-automove-freeratio",
        "0.5",
    ),
    ("lru tune 10 30 0.5 3", "hot-lru-pct", "10"),
    ("lru mode flat", "lru_segmented", "no"),
    ("lru temp_ttl 30", "temporary-ttl", "30"),
    ("lru grace page: 30", "grace", "page:=30"),
    ("lru_crawler disable", "lru-crawler", "no"),
    ("lru_crawler sleep 7", "lru-crawler-sleep", "7"),
    ("lru_crawler tocrawl 7", "lru-crawler-tocrawl", "7"),
    ("stats detail on", "detail_enabled", "yes"),
    ("extstore compact_under 7", "ext-compact-under", "7"),
    ("extstore drop_under 7", "ext-drop-under", "7"),
    ("extstore drop_unread 1", "ext-drop-unread", "yes"),
    ("extstore item_age 7", "ext-item-age", "7"),
    ("extstore item_size 700", "ext-item-size", "700"),
    ("extstore low_ttl 7", "ext-low-ttl", "7"),
    ("extstore max_frag 0.5", "ext-max-frag", "0.5"),
    ("extstore max_sleep 7000", "ext-max-sleep", "7000"),
    ("extstore recache_rate 7", "ext-recache-rate", "7"),
];

/// A new value for the reloadable settings, except `lru-maintainer`, which has its own test, and those of replication.
const EDITS: [(&str, &str); 22] = [
    ("conn-limit", "100"),
    ("memory-limit", "32"),
    ("max-item-size", "2m"),
    ("slab-reassign", "no"),
    ("slab-automove", "2"),
    ("slab-automove-ratio", "0.25"),
    ("slab-automove-bias", "0"),
    ("slab-automove-window", "40"),
    ("slab-automove-freeratio", "0.25"),
    ("lru-policy", "s3fifo"),
    ("retention", "quarter"),
    ("hot-lru-pct", "15"),
    ("warm-lru-pct", "35"),
    ("hot-max-factor", "0.25"),
    ("warm-max-factor", "4"),
    ("temporary-ttl", "40"),
    ("grace", "user:=40"),
    ("grace-retry", "40"),
    ("wait", "user:=40"),
    ("lru-crawler", "no"),
    ("silence", "access"),
    ("verbose", "3"),
];

struct Daemon {
    server: Server,
    admin: SocketAddr,
    file: NamedTempFile,
    /// Each reload reads this file again.
    _token: NamedTempFile,
}

impl Daemon {
    fn start() -> Self {
        let file = text_file(BASE_FILE);
        let token = text_file(TOKEN);
        let server = Server::start(&[
            "--config",
            path_text(file.path()),
            "--admin=127.0.0.1:0",
            "--admin-token-file",
            path_text(token.path()),
            "-o",
            "ext_page_size=4,ext_path=FOLDER/flash:16m",
        ]);
        let admin = admin_address(&server);
        Self {
            server,
            admin,
            file,
            _token: token,
        }
    }

    fn command(&self, line: &str) {
        assert_eq!(self.server.connect().command(line), "OK", "{line}");
    }

    fn api(&self, method: &str, path: &str) -> String {
        let headers = format!("Authorization: Bearer {TOKEN}\r\n");
        let response = request(self.admin, method, &format!("/api/v1/{path}"), &headers);
        assert_eq!(response.status, 200, "{}", response.body);
        response.body
    }

    /// Reloads a file with these lines.
    fn reload(&self, lines: &str) {
        fs::write(self.file.path(), format!("{BASE_FILE}{lines}\n")).expect("a file");
        let count = || self.server.log().matches("settings reloaded").count();
        let before = count();
        self.server.signal(Signal::HUP);
        assert!(wait_until(|| count() > before), "{}", self.server.log());
    }

    /// The settings in effect, including the two that have no option of their own.
    fn settings(&self) -> BTreeMap<String, String> {
        let report: Value = serde_json::from_str(&self.api("GET", "settings")).expect("JSON");
        let mut settings = BTreeMap::new();
        for row in report["settings"].as_array().expect("a list") {
            let text = |key: &str| row[key].as_str().expect("text").to_owned();
            settings.insert(text("name"), text("value"));
        }
        for name in ["lru_segmented", "detail_enabled"] {
            let value = self.server.connect().find_stat("stats settings", name);
            settings.insert(name.to_owned(), value.expect("a setting"));
        }
        settings
    }

    /// Asserts that a reload of these lines changes the settings in effect in these ways, and in no other.
    #[track_caller]
    fn expect_changes(&self, lines: &str, changes: &[(&str, &str)]) {
        let mut expected = self.settings();
        for (name, value) in changes {
            expected.insert((*name).to_owned(), (*value).to_owned());
        }
        self.reload(lines);
        for (name, value) in self.settings() {
            assert_eq!(value, expected[&name], "{name} after a reload of {lines:?}");
        }
    }

    /// Reloads nothing, and then each edit, while the changes of `send_commands` are in effect.
    fn expect_only_edits_to_apply(&self, send_commands: impl Fn()) {
        send_commands();
        self.expect_changes("", &[]);
        for (name, value) in EDITS {
            // `-I` cannot be lowered again.
            let item_size = format!("max-item-size {}", self.settings()["max-item-size"]);
            self.reload(&item_size);
            send_commands();
            self.expect_changes(&format!("{item_size}\n{name} {value}"), &[(name, value)]);
        }
    }
}

#[test]
fn a_reload_undoes_only_the_commands_whose_setting_it_changes() {
    let daemon = Daemon::start();
    daemon.expect_only_edits_to_apply(|| {
        for (command, ..) in COMMANDS {
            daemon.command(command);
        }
        let settings = daemon.settings();
        for (command, name, value) in COMMANDS {
            assert_eq!(settings[name], value, "{command}");
        }
    });
    let log = daemon.server.log();
    let kept = "a reload keeps what a command has changed  name=slab-automove value=0 configured=1";
    assert!(log.contains(kept), "{log}");
}

#[test]
fn a_reload_undoes_only_the_api_calls_whose_setting_it_changes() {
    let daemon = Daemon::start();
    daemon.expect_only_edits_to_apply(|| {
        daemon.api("POST", "cache_memlimit?megabytes=48");
        daemon.api("POST", "verbosity?level=2");
        let settings = daemon.settings();
        assert_eq!(settings["memory-limit"], "48");
        assert_eq!(settings["verbose"], "2");
    });
}

#[test]
fn a_command_is_forgotten_once_the_file_has_changed_its_setting() {
    let daemon = Daemon::start();
    daemon.command("lru_crawler disable");
    daemon.expect_changes("lru-crawler no", &[]);
    daemon.expect_changes("", &[("lru-crawler", "yes")]);

    daemon.command("lru mode flat");
    daemon.expect_changes("lru-maintainer no", &[("lru-maintainer", "no")]);
    daemon.expect_changes("", &[("lru-maintainer", "yes"), ("lru_segmented", "yes")]);
}

#[test]
fn an_edit_that_needs_a_restart_undoes_no_command() {
    let daemon = Daemon::start();
    daemon.command("extstore item_size 700");
    daemon.command("extstore low_ttl 7");
    daemon.expect_changes("ext-item-size 800\next-low-ttl 8", &[]);
}

#[test]
fn a_command_gives_way_to_an_edit_that_contradicts_it() {
    let daemon = Daemon::start();
    daemon.command("lru tune 70 10 0.5 3");
    daemon.expect_changes(
        "warm-lru-pct 60",
        &[("hot-lru-pct", "20"), ("warm-lru-pct", "60")],
    );
    daemon.command("lru temp_ttl 30");
    daemon.expect_changes(
        "warm-lru-pct 60\nlru-maintainer no",
        &[
            ("lru-maintainer", "no"),
            ("lru_segmented", "no"),
            ("temporary-ttl", ""),
        ],
    );
}
