//! A failed reload fails, and is reported until a reload succeeds. The tests run the commands of the packaged units.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::acl::log_in;
use crate::admin::{admin_address, get, scrape};
use crate::support::cli::larder;
use crate::support::process::{is_root, wait_until};
use crate::support::server::{free_port, remove_test_variables, run as run_larderd};
use crate::support::supervisor::Supervisor;
use crate::support::third_party::{root, run};
use crate::support::tier::skip;
use crate::support::{Authority, Server, path_text, replace_file, text_file};

fn reload_scripts(unit: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join("packaging").join(unit)).expect("a unit");
    let text = text.replace("\\\n", " ");
    let commands = text
        .lines()
        .filter_map(|line| line.strip_prefix("ExecReload=/bin/sh -c "));
    commands
        .map(|it| it.trim_matches('\'').to_owned())
        .collect()
}

/// The runtime directory and the environment that systemd gives a unit.
struct Unit(TempDir);

impl Unit {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    fn environment(&self) -> [(&str, &str); 2] {
        let directory = path_text(self.0.path());
        [("RUNTIME_DIRECTORY", directory), ("INVOCATION_ID", "1")]
    }

    fn start(&self, flags: &[&str]) -> Server {
        let flags = [&["-v", "--admin=127.0.0.1:0"], flags].concat();
        Server::start_with(&flags, &self.environment())
    }

    fn try_reload(&self, server: &Server) -> bool {
        try_reload(server, &self.environment())
    }

    /// Returns what the daemon has logged during a reload that must fail.
    #[track_caller]
    fn fail_reload(&self, server: &Server) -> String {
        let before = server.log().len();
        assert!(!self.try_reload(server), "{}", server.log());
        server.log().split_off(before)
    }
}

/// Does what `systemctl reload` does, and waits for the daemon. Returns whether the unit's commands have succeeded.
fn try_reload(server: &Server, environment: &[(&str, &str)]) -> bool {
    let finished = || {
        let log = server.log();
        log.matches("settings reloaded").count() + log.matches("reload failed").count()
    };
    let before = finished();
    let scripts = reload_scripts("larderd.service");
    assert_eq!(scripts, reload_scripts("larderd@.service"));
    let has_succeeded = scripts.iter().all(|script| {
        let mut shell = Command::new("sh");
        remove_test_variables(&mut shell);
        shell
            .args(["-c", script])
            .envs(environment.iter().copied())
            .env("MAINPID", server.pid().to_string());
        run(&mut shell, "").0 == Some(0)
    });
    assert!(wait_until(|| finished() > before), "{}", server.log());
    has_succeeded
}

fn metric(server: &Server) -> String {
    scrape(admin_address(server))
        .value("larder_reload_failed")
        .to_string()
}

#[track_caller]
fn damage_and_repair(options: &str, file: &Path, part: &str) {
    let options = format!("--public-metrics {options}").replace("FILE", path_text(file));
    let unit = Unit::new();
    let server = unit.start(&options.split(' ').collect::<Vec<_>>());
    let valid = fs::read(file).expect("a file");
    fs::remove_file(file).expect("a file");
    let reason = unit.fail_reload(&server);
    assert!(reason.contains(path_text(file)), "{reason}");
    let log = server.log();
    assert!(
        log.contains(&format!("reload failed  parts={part} ")),
        "{log}"
    );
    assert!(!log.contains("settings reloaded"), "{log}");
    assert_eq!(metric(&server), "1", "{options}");

    fs::write(file, valid).expect("a file");
    assert!(unit.try_reload(&server), "{options}");
    assert_eq!(metric(&server), "0", "{options}");
}

#[test]
fn every_file_can_fail_a_reload() {
    let port = free_port();
    let node = format!("127.0.0.1:{port}");
    let replication = "--copies a=dalli --cluster-state FILE.state --replication-user peer --replication-password-file FILE";
    for (options, text, part) in [
        ("--config FILE", "-m 32", "settings"),
        ("-Y FILE", "app:secret", "users"),
        ("--admin-token-file FILE", "0123456789abcdef", "admin-token"),
        ("--cluster-file FILE", &node, "cluster"),
        ("--cluster-dns-names FILE", &node, "cluster"),
        (replication, "secret", "settings"),
    ] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("file");
        fs::write(&file, format!("{text}\n")).expect("a file");
        damage_and_repair(options, &file, part);
    }
    let authority = Authority::new();
    let options = format!("-Z -o {}", authority.words());
    damage_and_repair(&options, &authority.path("server", "key"), "certificates");
}

/// These are in the file, because on the command line they would contradict a `unix-socket` that a test adds later.
const ANY_PORT: &str = "port -1\nudp-port 0\n";

#[test]
fn a_change_that_needs_a_restart_fails_every_reload_until_it_is_undone() {
    let config = text_file(ANY_PORT);
    let unit = Unit::new();
    let state = tempfile::tempdir().expect("a directory");
    let supervisor = Supervisor::new();
    let notify = supervisor.path("notify");
    let service = [
        ("NOTIFY_SOCKET", &*notify),
        ("STATE_DIRECTORY", path_text(state.path())),
    ];
    let environment = [unit.environment(), service].concat();
    let flags = ["-v", "-l127.0.0.1", "--config", path_text(config.path())];
    let server = Server::start_bare_with(&flags, &environment);
    while !supervisor.notification().starts_with("READY=1") {}
    let mut client = server.connect();
    client.ask("stats detail on\r\n", "OK\r\n");
    let changes = [
        ("port 0\nudp-port -1", "port,udp-port"),
        ("unix-mask 777", "unix-mask"),
        ("-X", "disable-dumping"),
        ("admin 127.0.0.1:0", "admin"),
        ("-f 2", "slab-growth-factor"),
        ("-D :", "prefix-delimiter"),
        ("-D /", "prefix-delimiter"),
    ];
    for (limit, (change, names)) in (100..).zip(changes) {
        let edit = |lines| fs::write(config.path(), format!("{ANY_PORT}-c {limit}\n{lines}\n"));
        edit(change).expect("a file");
        for _ in 0..2 {
            let log = unit.fail_reload(&server);
            for name in names.split(',') {
                let line = format!("error changed setting needs a restart  name={name}\n");
                assert!(log.contains(&line), "{log}");
            }
            assert_eq!(client.stat("max_connections"), limit, "{change}");
            let pending = client.find_stat("stats larder", "pending_settings");
            assert_eq!(pending.as_deref(), Some(names));
        }
        edit("").expect("a file");
        assert!(unit.try_reload(&server), "{}", server.log());
        assert_eq!(client.find_stat("stats larder", "pending_settings"), None);
    }
}

#[test]
fn a_change_that_is_overridden_or_has_no_effect_does_not_fail_a_reload() {
    let config = text_file("");
    let unit = Unit::new();
    let flash = "-oext_page_size=4,ext_path=FOLDER/flash:16m";
    let server = unit.start(&["--config", path_text(config.path()), "-b100", flash]);
    server.connect().ask("extstore item_age 7\r\n", "OK\r\n");
    for (text, succeeds) in [
        ("", true),
        ("ext-item-age 8", true),
        ("ext-item-age 8\next-item-size 700", false),
        // The flash tier has chosen this one's value, and no command.
        ("ext-compact-under 3", false),
        // The command line overrides this one.
        ("listen-backlog 200", true),
        // This one has no effect.
        ("hashpower 20", true),
    ] {
        fs::write(config.path(), text).expect("a file");
        assert_eq!(unit.try_reload(&server), succeeds, "{text}");
    }
}

#[test]
fn a_reload_says_if_the_next_start_could_not_use_a_new_file() {
    let config = text_file(ANY_PORT);
    let directories = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [first, second] = directories.each_ref().map(|it| path_text(it.path()));
    let list = format!("{first}:{second}");
    let environment = [
        ("RUNTIME_DIRECTORY", &*list),
        ("INVOCATION_ID", "1"),
        ("CREDENTIALS_DIRECTORY", second),
    ];
    let flags = ["-v", "--config", path_text(config.path())];
    let server = Server::start_bare_with(&flags, &environment);
    let [valid, invalid] = ["app:secret\n", "user nobody +@none\n"].map(text_file);
    let [valid, invalid] = [&valid, &invalid].map(|file| path_text(file.path()));
    for (settings, is_usable) in [
        (format!("auth-file {first}/missing"), false),
        (format!("auth-file {invalid}"), false),
        (format!("auth-file {valid}"), true),
        // systemd provides a new credential only at the next start.
        (format!("auth-file {second}/users"), true),
        (
            format!("enable-ssl\nssl-chain-cert {valid}\nauth-file {valid}"),
            false,
        ),
        (
            format!("admin-token-file {first}/missing\nadmin 127.0.0.1:0"),
            false,
        ),
        (format!("cluster-file {first}/missing"), false),
        (format!("snapshot {first}/missing/snapshot"), false),
        (format!("snapshot {first}/snapshot"), true),
        (format!("unix-socket {first}/missing/socket"), false),
    ] {
        fs::write(config.path(), format!("{settings}\n")).expect("a file");
        let before = server.log().len();
        assert!(!try_reload(&server, &environment), "{settings}");
        let log = server.log().split_off(before);
        assert_eq!(
            log.contains("the next start would fail"),
            !is_usable,
            "{settings}: {log}"
        );
    }
}

#[test]
fn a_reload_knows_which_files_the_next_start_opens_as_root() {
    if !is_root() {
        return skip("this test needs root");
    }
    let config = text_file(ANY_PORT);
    fs::set_permissions(config.path(), fs::Permissions::from_mode(0o644)).expect("a file");
    let unit = Unit::new();
    let path = path_text(config.path());
    let flags = ["-v", "--admin=127.0.0.1:0", "-unobody", "--config", path];
    let server = Server::start_bare_with(&flags, &unit.environment());
    let only_for_root = text_file("app:0123456789abcdef\n");
    let file = path_text(only_for_root.path());
    for (settings, is_usable) in [
        (format!("admin-token-file {file}\nadmin 127.0.0.1:0"), true),
        (
            format!("admin-token-file {file}.missing\nadmin 127.0.0.1:0"),
            false,
        ),
        (
            format!("enable-ssl\nssl-chain-cert {file}\nssl-key {file}\nadmin-tls"),
            true,
        ),
        (
            format!("enable-ssl\nssl-chain-cert {file}.missing\nssl-key {file}\nadmin-tls"),
            false,
        ),
        // This file is opened after the switch of the user.
        (format!("auth-file {file}"), false),
        ("unix-socket /run/larder-test.socket".to_owned(), true),
        ("unix-socket /run/missing/larder.socket".to_owned(), false),
    ] {
        fs::write(config.path(), format!("{settings}\n")).expect("a file");
        let log = unit.fail_reload(&server);
        let has_failed = log.contains("the next start would fail");
        assert_eq!(has_failed, !is_usable, "{settings}: {log}");
    }
}

#[test]
fn check_config_accepts_a_missing_node_list_if_the_node_can_start_from_its_state() {
    for option in ["--cluster-file", "--cluster-dns-names"] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("nodes");
        let state = directory.path().join("state");
        fs::write(&file, format!("127.0.0.1:{}\n", free_port())).expect("a file");
        let flags = [
            option,
            path_text(&file),
            "--cluster-state",
            path_text(&state),
        ];
        let unit = Unit::new();
        let server = unit.start(&flags);
        fs::remove_file(&file).expect("a file");
        unit.fail_reload(&server);
        assert_eq!(metric(&server), "1");
        let check = run_larderd(&[&flags[..], &["-uroot", "--check-config"]].concat(), &[]);
        assert_eq!(check.code, Some(0), "{}", check.stderr);
    }
}

#[test]
fn credentials_are_reloaded_despite_a_mistake_in_the_settings() {
    let config = text_file("-m 32\n");
    let users = text_file("old:secret\n");
    let flags = [
        "-v",
        "--config",
        path_text(config.path()),
        "-Y",
        path_text(users.path()),
    ];
    let authority = Authority::new();
    let (server, _) = Server::start_with_tls_port(&authority, &flags);
    fs::write(config.path(), "-m many\n").expect("a file");
    replace_file(users.path(), "new:secret\n");
    // Without a runtime directory, the unit only sends the signal.
    assert!(try_reload(&server, &[]));
    assert!(server.log().contains("reload failed  parts=settings "));
    log_in(&mut server.connect(), "new", "secret");
    assert_ne!(
        server.connect().command("set _ 0 0 10\r\nold secret"),
        "STORED"
    );
    assert!(server.log().contains("certificates refreshed"));
}

#[test]
fn doctor_and_the_dashboard_report_a_refused_value_until_it_is_corrected() {
    let config = text_file("-c 100\n");
    let unit = Unit::new();
    let server = unit.start(&["--config", path_text(config.path())]);
    let files_max = fs::read_to_string("/proc/sys/fs/nr_open").expect("a limit");
    let lacks_files = files_max.trim().parse::<u64>().expect("a number") < 5_000_000;
    // A second reload must not take a refused value for applied.
    for (setting, is_refused) in [
        ("-I 512k", true),
        ("-c 10000000", lacks_files),
        ("-c 10000000", lacks_files),
        ("-c 200", false),
    ] {
        fs::write(config.path(), format!("{setting}\n")).expect("a file");
        assert_eq!(unit.try_reload(&server), !is_refused, "{setting}");
        let doctor = larder(&server.address().to_string(), &["doctor"], b"");
        let doctor = String::from_utf8(doctor.stdout).expect("text");
        for text in [doctor, get(admin_address(&server), "/").body] {
            assert_eq!(
                text.contains("the last reload failed for: settings"),
                is_refused,
                "{text}"
            );
        }
    }
}

#[test]
fn a_reload_reports_the_result_of_the_running_daemon() {
    let directory = tempfile::tempdir().expect("a directory");
    let [settings, earlier] =
        ["larderd.conf", &format!("reload.{:032}", 1)].map(|it| directory.path().join(it));
    fs::write(&earlier, "").expect("a file");
    fs::write(&settings, "-I 2m\n").expect("a file");
    let unit = [
        ("RUNTIME_DIRECTORY", path_text(directory.path())),
        ("INVOCATION_ID", &format!("{:032}", 2)),
    ];
    let port = format!("-p{}", free_port());
    let flags = [
        "--config",
        path_text(&settings),
        "-l127.0.0.1",
        &port,
        "-v",
        "-odrop_privileges",
    ];
    let server = Server::start_bare_with(&flags, &unit);
    assert!(!earlier.exists());
    // Only the running daemon knows that it cannot lower `-I`.
    for (text, is_applied) in [
        ("-I 4m", true),
        ("-I 1m", false),
        ("-I many", false),
        ("-I 4m", true),
    ] {
        fs::write(&settings, text).expect("a file");
        assert_eq!(try_reload(&server, &unit), is_applied, "{text}");
    }
}

#[test]
fn a_reload_logs_an_edit_that_another_source_overrides() {
    let unedited = "memory-limit 8\nconn-limit 50\n";
    let config = text_file(unedited);
    let path = path_text(config.path());
    let flags = ["--config", path, "-v", "-m", "16"];
    let unit = Unit::new();
    let environment = [&unit.environment()[..], &[("LARDER_CONN_LIMIT", "100")]].concat();
    let server = Server::start_with(&flags, &environment);
    let memory = format!("name=memory-limit line={path}:1 by=command line");
    let connections = format!("name=conn-limit line={path}:2 by=environment LARDER_CONN_LIMIT");
    for (text, expected) in [
        (unedited, &[][..]),
        ("# moved\nmemory-limit 8m\nmax-item-size 2m\n", &[]),
        (
            "memory-limit 32\nconn-limit 50\nmax-item-size 2m\n",
            &[&*memory],
        ),
        (
            "memory-limit 16\nconn-limit 60\nmax-item-size 2m\n",
            &[&*connections],
        ),
    ] {
        let before = server.log().len();
        fs::write(path, text).expect("a file");
        assert!(unit.try_reload(&server), "{text}");
        let log = server.log();
        let lines = log[before..].lines();
        let logged = lines.filter_map(|line| Some(line.split_once("is overridden  ")?.1));
        assert_eq!(logged.collect::<Vec<_>>(), expected, "{log}");
    }
}
