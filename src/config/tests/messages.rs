//! Tests: errors, warnings and help for users of other servers.

use super::{load, load_file, load_with, printed};
use crate::config::flags;
use crate::config::flags::SettingKind;
use crate::config::parse::{StartAction, parse};
use crate::config::{Config, render};
use crate::diagnosis::{self, ServerMetrics};
use crate::process_facts::ProcessInfo;

#[test]
fn options_of_other_servers_lead_to_those_of_larderd() {
    let maxmemory = "unknown option; did you mean --memory-limit?";
    assert_eq!(
        load("--maxmemory 64").unwrap_err(),
        format!("--maxmemory (command line): {maxmemory}")
    );
    assert_eq!(
        load_file("--maxmemory 64", "", &[]).unwrap_err(),
        format!("--maxmemory (FILE:1): {maxmemory}")
    );
    for (line, own) in [
        ("--memory 64", "--memory-limit"),
        ("--bind 127.0.0.1", "--listen"),
        ("--requirepass x", "--auth-file"),
        ("--daemonize yes", "--daemon"),
        ("--test", "--check-config"),
    ] {
        let error = load(line).unwrap_err();
        assert!(error.ends_with(&format!("did you mean {own}?")), "{error}");
    }
    let error = load_file("bind 127.0.0.1", "", &[]).unwrap_err();
    assert_eq!(error, "bind (FILE:1): unknown option; did you mean listen?");
    // This line is only ignored, because it does not restrict access.
    let loaded = load_file("maxmemory 64mb", "", &[]).unwrap();
    let warning = "ignored, it is not an option; larderd has memory-limit";
    assert!(
        loaded.warnings[0].ends_with(warning),
        "{:?}",
        loaded.warnings
    );
    let loaded = load_with("", &[("LARDER_MAXMEMORY", "64")]).unwrap();
    let warning = &loaded.warnings[0];
    assert!(
        warning.ends_with("did you mean LARDER_MEMORY_LIMIT?"),
        "{warning}"
    );
    let loaded = load_file("dir /a\npath /b", "", &[]).unwrap();
    assert_eq!(loaded.ignored.len(), 2, "{:?}", loaded.warnings);
    let error = load_file("piar a,b", "", &[]).unwrap_err();
    assert!(error.ends_with("did you mean pair?"), "{error}");
    // These options have no equivalent in larderd.
    for name in "active-expire-effort activedefrag activerehashing always-show-logo appenddirname appendfilename \
                 appendfsync appendonly auto-aof-rewrite-percentage client-output-buffer-limit crash-log-enabled \
                 databases dbfilename dir dynamic-hz hz include lazyfree-lazy-eviction lfu-decay-time loadmodule \
                 locale-collate lua-time-limit masterauth maxmemory-samples min-replicas-to-write \
                 notify-keyspace-events oom-score-adj proc-title-template protected-mode rdbcompression \
                 repl-backlog-size replica-priority set-proc-title \
                 stop-writes-on-bgsave-error supervised tracking-table-max-keys"
        .split_whitespace()
    {
        let error = load(&format!("--{name} 1")).unwrap_err();
        assert_eq!(error, format!("--{name} (command line): unknown option"));
    }
}

#[test]
fn names_for_replication_lead_to_pair_and_copies() {
    let assert_hint = |message: &str, start: &str| {
        assert!(message.starts_with(start), "{message}");
        assert!(message.contains("--pair PRIMARY,STANDBY"), "{message}");
        assert!(message.contains("--copies PREFIX=CLIENT"), "{message}");
    };
    let names = "replicas replication replica replicate standby-of standby_of ha replicaof slaveof";
    for name in names.split_whitespace() {
        for (arguments, written) in [
            (format!("--{name}"), format!("--{name}")),
            (format!("--{name} 2"), format!("--{name}")),
            (format!("--{name}=2"), format!("--{name}")),
            (format!("-o {name}=2"), format!("-o {name}")),
        ] {
            let error = load(&arguments).unwrap_err();
            assert_hint(&error, &format!("{written} (command line): unknown option"));
        }
        let error = load_file(&format!("--{name} 2"), "", &[]).unwrap_err();
        assert_hint(&error, &format!("--{name} (FILE:1): unknown option"));
        // The line may be meant for another program, so it is only a warning.
        let loaded = load_file(&format!("{name} 2"), "", &[]).expect(name);
        assert_hint(&loaded.warnings[0], name);
        assert_eq!(loaded.ignored.len(), 1);
    }
    // An unknown variable never prevents startup, because the environment is shared with other programs.
    let loaded = load_with("", &[("LARDER_REPLICAS", "2")]).unwrap();
    assert_hint(&loaded.warnings[0], "environment variable LARDER_REPLICAS");
    assert_eq!(loaded.ignored.len(), 1);
}

#[test]
fn the_short_help_fits_one_screen_and_points_to_the_full_help() {
    let help = printed("-h", &[]);
    assert!(help.lines().count() <= 24, "{help}");
    assert!(help.lines().all(|line| line.len() <= 80), "{help}");
    assert!(help.contains("\n  --config FILE "), "{help}");
    assert!(help.ends_with("`larderd --help`.\n"), "{help}");
    // memcached's test suite detects features by these words.
    for word in ["sasl", "ext_path", "enable-ssl", "unix-socket"] {
        assert!(help.contains(word), "{word} in {help}");
    }
    for word in ["proxy_config", "no_drop_privileges"] {
        assert!(!help.contains(word), "{word} in {help}");
    }
    assert_eq!(printed("-m 64 -vh", &[]), help);
}

#[test]
fn the_short_option_prints_the_full_help_under_the_names_of_memcached() {
    let full = printed("--help", &[]);
    let help = |program: &str| match parse([program.into(), "-h".into()], &[]) {
        Ok(StartAction::Print(text)) => text,
        other => panic!("{program}: {other:?}"),
    };
    assert!(help("/usr/bin/memcached").ends_with(&full));
    assert_eq!(help("./memcached-debug"), full);
    assert_eq!(help("/opt/memcached/larderd"), printed("-h", &[]));
}

#[test]
fn a_limit_above_the_memory_of_the_host_is_warned_of_as_by_larder_doctor() {
    let memory_warning = |limit, size| {
        let mut config = Config::default();
        config.store.memory_limit = limit;
        let usable = crate::util::host_memory::UsableMemory {
            size,
            is_container: false,
        };
        crate::config::validate::memory_warning(&config, usable)
    };
    let warned = |limit_mib: u64| memory_warning(limit_mib << 20, 1000 << 20);
    let facts = ServerMetrics::default().with(|it| {
        it.general.memory_limit = 901 << 20;
        it.process = Some(ProcessInfo {
            host_memory: 1000 << 20,
            ..ProcessInfo::default()
        });
    });
    let findings = diagnosis::examine(&facts);
    let finding = findings.iter().find(|finding| finding.subject == "memory");
    let finding = finding.unwrap();
    let expected = format!(
        "{}: {}; {}",
        finding.seen, finding.meaning, finding.fix.text
    );
    assert_eq!(warned(901), Some(expected));
    assert_eq!(warned(900), None);
    assert_eq!(memory_warning(1 << 40, 0), None);
    let loaded = load_with("-m 16777216", &[]).unwrap();
    assert!(loaded.warnings[0].starts_with("-m is 16777216 MiB, and this host or container has "));
}

#[test]
fn examples_of_common_settings_are_accepted() {
    for (name, _, example) in render::COMMON {
        for loaded in [load_with(example, &[]), load_file(example, "", &[])] {
            let loaded = loaded.unwrap_or_else(|error| panic!("{example}: {error}"));
            let (index, _) = flags::by_name(name).unwrap();
            assert_ne!(loaded.source(index).to_string(), "default", "{example}");
        }
    }
}

#[test]
fn all_sizes_and_times_can_have_a_unit() {
    for setting in flags::all() {
        let unit = match setting.kind {
            SettingKind::Value("MEGABYTES") => "m",
            SettingKind::Value("KILOBYTES") => "kb",
            SettingKind::Value("SECONDS") => "s",
            _ => continue,
        };
        let apply = |text: &str| {
            let mut config = Config::default();
            let applied = (setting.apply)(&mut config, text);
            applied.unwrap_or_else(|error| panic!("{} {text}: {error:?}", setting.name));
            config
        };
        assert_eq!(apply("16"), apply(&format!("16{unit}")), "{}", setting.name);
    }
}

#[test]
fn common_options_of_the_help_are_in_two_columns() {
    let help = printed("--help", &[]);
    let (_, common) = help.split_once("Common options:\n").unwrap();
    let (common, _) = common.split_once("\n\n").unwrap();
    let column = |line: &str| {
        line[2..]
            .find("  ")
            .map(|at| line[2 + at..].trim_start().len())
    };
    let begins = common
        .lines()
        .map(|line| line.len() - column(line).unwrap_or(0));
    let begins: Vec<usize> = begins.collect();
    assert_eq!(begins.len(), 11, "{common}");
    assert!(begins.iter().all(|at| *at == begins[0]), "{common}");
    assert!(common.contains("-m MEGABYTES") && common.contains("such as 512m or 2g"));
}
