//! `/etc/sysconfig/memcached` means to larderd what it means to memcached's systemd unit.

use std::fs;

use super::settings;
use crate::support::path_text;
use crate::support::server::run;

#[track_caller]
fn assert_settings(text: &str, wanted: &[&str]) {
    let (values, log) = settings("memcached", text, &[]);
    for wanted in wanted {
        let is_set = values.iter().any(|value| value == wanted);
        assert!(is_set, "{wanted} is not set by:\n{text}\n{log}");
    }
}

#[test]
fn the_variables_of_suse_apply() {
    assert_settings(
        "MEMCACHED_PARAMS=\"-l 127.0.0.2 -m 4096\"\nMEMCACHED_USER=\"daemon\"\nMEMCACHED_GROUP=\"daemon\"\n",
        &["listen 127.0.0.2", "memory-limit 4096", "user daemon"],
    );
    assert_settings(
        "MEMCACHED_PARAMS=\"-s /run/memcached/socket\"\n",
        &["unix-socket /run/memcached/socket", "port 0"],
    );
}

#[test]
fn only_the_last_assignment_of_a_variable_counts() {
    assert_settings(
        "OPTIONS=\"-l 127.0.0.2 -v\"\nCACHESIZE=$SIZE\nOPTIONS=\"-l 127.0.0.3\"\nCACHESIZE=\n",
        &["listen 127.0.0.3", "verbose 0", "memory-limit 64"],
    );
}

/// Returns the exit code and the standard error of `--check-config` for a file named `memcached`.
fn check(text: &str, options: &[&str]) -> (Option<i32>, String) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("memcached");
    fs::write(&path, text).expect("a file");
    let arguments = ["--config", path_text(&path), "--check-config"];
    let checked = run(&[&arguments, options].concat(), &[]);
    (checked.code, checked.stderr)
}

#[test]
fn discarded_options_cause_a_warning_with_both_line_numbers() {
    for (first, is_lost) in [
        ("-c 77", true),
        ("--nonsense", true),
        ("", false),
        ("-t 2", false),
    ] {
        let text = format!("OPTIONS=\"{first}\"\nCACHESIZE=64\nOPTIONS=\"-t 2\"\n");
        let (code, log) = check(&text, &[]);
        assert_eq!(code, Some(0), "{first}: {log}");
        let has_warned = log.contains("memcached:1): ignored, because line 3 sets OPTIONS again");
        assert_eq!(has_warned, is_lost, "{first}: {log}");
    }
}

#[test]
fn discarded_options_cannot_turn_off_authentication_or_tls() {
    for (first, second, lost) in [
        ("-Y /etc/users", "-t 2", "authentication"),
        ("-m $SIZE --auth-file=$USERS", "", "authentication"),
        ("--nonsense -Y /etc/users -c many", "", "authentication"),
        (
            "-Z -l mtls:127.0.0.1 -l 127.0.0.2",
            "-Z",
            "client certificates",
        ),
        ("-vS", "-t 2", "authentication"),
        ("-Z -Y /etc/users", "-Y /etc/users", "TLS"),
        ("-Z -o ssl_verify_mode=2", "-Z", "client certificates"),
        ("-Z -l mtls:127.0.0.1", "-Z", "client certificates"),
        ("--admin-token-file /etc/token", "", "the admin token"),
        ("--admin-tls", "", "TLS for the admin listener"),
    ] {
        for name in ["OPTIONS", "MEMCACHED_PARAMS"] {
            let (code, log) = check(&format!("{name}=\"{first}\"\n{name}=\"{second}\"\n"), &[]);
            assert_eq!(code, Some(64), "{first}: {log}");
            let reason = format!("line 2 sets {name} again, which would turn off {lost};");
            assert!(log.contains(&reason), "{first}: {log}");
        }
    }
}

#[test]
fn any_source_can_replace_the_authentication_of_discarded_options() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, "shop:secret\n").expect("a users file");
    let users = path_text(file.path());
    for (rest, options) in [
        (format!("OPTIONS=\"-Y {users}\""), &[][..]),
        (format!("OPTIONS=\nauth-file {users}"), &[]),
        ("OPTIONS=".to_owned(), &["-Y", users]),
    ] {
        let (code, log) = check(&format!("OPTIONS=-S\n{rest}\n"), options);
        assert_eq!(code, Some(0), "{rest}: {log}");
    }
}

#[test]
fn options_override_variables_that_follow_them() {
    assert_settings(
        "OPTIONS=\"-m 256\"\nCACHESIZE=\"128\"\nMAXCONN=77\n",
        &["memory-limit 256", "conn-limit 77"],
    );
}

#[test]
fn values_can_be_quoted_and_span_lines() {
    assert_settings(
        "; comment\n PORT = '11311'\nOPTIONS=\"-t 3 -D # \\\n  -c 77\n  -P '/run/a b'\"\nMEMCACHED_SASL_PWDB=/etc/users\n",
        &[
            "port 11311",
            "threads 3",
            "conn-limit 77",
            "pidfile /run/a b",
        ],
    );
    let (_, log) = settings(
        "memcached",
        "OPTIONS=-S\nMEMCACHED_SASL_PWDB=/no/users",
        &[],
    );
    assert!(log.contains("/no/users"), "{log}");
}

#[test]
fn comments_redirections_and_lines_of_larderd_can_accompany_variables() {
    assert_settings(
        "PORT=\"11311\" # ours\nCACHESIZE=128 # MB\nLOGFILE=/var/log/memcached\nCOLOUR=blue\n\
         OPTIONS=\"-c 77 -t 3 >> $LOGFILE 2>&1\"\nthreads 2\nidle-timeout=5\n",
        &[
            "port 11311",
            "memory-limit 128",
            "conn-limit 77",
            "threads 2",
            "idle-timeout 5",
        ],
    );
}

#[test]
fn what_larderd_cannot_honour_is_refused_by_name() {
    let folder = tempfile::tempdir().expect("a directory");
    let path = folder.path().join("memcached");
    for (text, variable, reason) in [
        ("OPTIONS=\"-l $LISTEN\"", "OPTIONS", "$LISTEN is not"),
        ("OPTIONS=\"${OPTIONS} -t 2\"", "OPTIONS", "${OPTIONS} is"),
        ("USER=$(whoami)", "USER", "$(whoami) is not"),
        ("OPTIONS=\"-t 2\nPORT=1", "OPTIONS", "closing quote"),
        ("export PORT=11311", "PORT", "`export`"),
        ("THREADS=2", "THREADS", "--threads"),
        ("LISTEN_IP=127.0.0.2", "LISTEN_IP", "does not read"),
        ("EXTRA=\"-t 2\"", "EXTRA", "does not read"),
        (
            "OPTIONS=-v\nMEMCACHED_PARAMS=-M",
            "MEMCACHED_PARAMS",
            "OPTIONS",
        ),
    ] {
        fs::write(&path, text).expect("a file");
        let checked = run(&["--config", path_text(&path), "--check-config"], &[]);
        let errors = checked.stderr;
        assert_eq!(checked.code, Some(64), "{text}: {errors}");
        let named = format!("larderd: {variable} ({}:", path.display());
        assert!(errors.starts_with(&named), "{text}: {errors}");
        assert!(errors.contains(reason), "{text}: {errors}");
    }
}
