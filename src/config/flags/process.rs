//! Settings of commands, the admin listener, threads and the process.

use super::{ROW, Reloading, Setting, SettingKind, silence, stat, stat_as, stat_or};
use crate::config::admin::AdminListen;
use crate::config::value::{self, format_bool, or_expected};

pub(super) const COMMANDS: &[Setting] = &[
    Setting {
        name: "disable-flush-all",
        short: Some('F'),
        help: "Disable `flush_all` and `flush_prefix`.",
        stat: stat_as("flush_enabled", |config| format_bool(config.flush_enabled)),
        ..off_switch!(flush_enabled)
    },
    Setting {
        name: "disable-dumping",
        short: Some('X'),
        help: "Disable the commands that show keys: `stats cachedump`, `stats detail`, `stats hotkeys`, `stats \
               bigkeys`, `stats prefixes`, `stats traffic`, `lru_crawler metadump` and `lru_crawler mgdump`. Also \
               hides the keys in `stats slow` and on the admin listener. With --pair or --copies, it needs -Y, because \
               any client could otherwise list keys as a peer.",
        stat: stat_as("dump_enabled", |config| format_bool(config.dump_enabled)),
        ..off_switch!(dump_enabled)
    },
    Setting {
        name: "disable-watch",
        short: Some('W'),
        help: "Disable `watch`.",
        ..off_switch!(watch_enabled)
    },
    Setting {
        name: "enable-shutdown",
        short: Some('A'),
        help: "Enable `shutdown`. Any client can then stop the daemon, unless the client's ACL lacks +@admin.",
        stat: stat("shutdown_command"),
        ..switch!(shutdown_command)
    },
    Setting {
        name: "prefix-delimiter",
        short: Some('D'),
        kind: SettingKind::Value("CHARACTER"),
        help: "Character that separates the prefix from the rest of a key in `stats detail`. Setting it also enables \
               `stats detail` at startup.",
        apply: |config, value| {
            // As in memcached, only the first character of the value is used.
            let first = value.bytes().next().filter(u8::is_ascii_graphic);
            config.stat_prefix_delimiter = or_expected(first, "a visible ASCII character")?;
            config.stats_detail = true;
            Ok(())
        },
        // `-D :` differs from no option, because it enables `stats detail`.
        show: |config| match config.stat_prefix_delimiter {
            b':' if !config.stats_detail => String::new(),
            delimiter => char::from(delimiter).to_string(),
        },
        default: Some(":"),
        stat: stat_or("stat_key_prefix", ":"),
        ..ROW
    },
    Setting {
        name: "hot-key-sample",
        extended: Some("hot_key_sample"),
        help: "Sample one in this many requests, at random, for `stats hotkeys` and `stats ttl`. 1 samples every \
               request, and 0 disables sampling. Keys are grouped into prefixes by the delimiter of -D.",
        ..integer!("COUNT", hot_key_sample, 0..=1_000_000)
    },
    Setting {
        name: "slow-log-us",
        extended: Some("slow_log_us"),
        help: "Record requests that take at least this long in the slow log (`stats slow`). 0 disables the log. With a \
               value below 10000, larderd uses a more precise clock, which costs a few nanoseconds per request \
               batch.",
        ..integer!("MICROSECONDS", slow_log_us, 0..=60_000_000)
    },
    Setting {
        name: "watcher-logbuf-size",
        extended: Some("watcher_logbuf_size"),
        help: "Log buffer of each `watch` connection. Lines that do not fit are dropped and \
               counted.",
        stat: stat_raw!("watcher_logbuf_size", watcher_logbuf_size),
        ..kilobytes!(watcher_logbuf_size)
    },
    Setting {
        name: "worker-logbuf-size",
        extended: Some("worker_logbuf_size"),
        help: "Log buffer of each worker thread for `watch` connections.",
        stat: stat_raw!("worker_logbuf_size", worker_logbuf_size),
        ..kilobytes!(worker_logbuf_size)
    },
    Setting {
        name: "debug-commands",
        kind: SettingKind::Environment("LARDER_DEBUG_COMMANDS"),
        help: "Enable `debugtime`, with which clients can move the clock. For tests only.",
        ..switch!(debug_commands)
    },
    Setting {
        name: "debug-zero-copy",
        kind: SettingKind::Environment("LARDER_DEBUG_ZERO_COPY"),
        help: "With 1, use `--zero-copy` even where the kernel reports that it copies. With 2, also \
               beyond the client's window. For tests only.",
        ..integer!("LEVEL", debug_zero_copy, 0..=2)
    },
    Setting {
        name: "auth-file",
        short: Some('Y'),
        help: "Require authentication. FILE is the users file, with one NAME:PASSWORD per line. A password can be a \
               hash from --hash-password. Clients authenticate over the text protocol, and with -S also over the \
               binary protocol. ACLs go into the same file, as larder-users(5) describes. Read again when it changes, and on SIGHUP.",
        stat: stat_or("auth_enabled_ascii", "no"),
        reload: Reloading::NeedsRestartOfPeers,
        controls_access: true,
        ..text!("FILE", auth_file)
    },
    Setting {
        name: "enable-sasl",
        short: Some('S'),
        help: "Require SASL authentication (PLAIN or SCRAM-SHA-256) on the binary protocol. Users are read from the -Y \
               file. Without -Y, they are read from the file named by the environment variable MEMCACHED_SASL_PWDB, \
               and only the binary protocol is enabled, as in memcached.",
        stat: stat("auth_enabled_sasl"),
        reload: Reloading::NeedsRestartOfPeers,
        controls_access: true,
        ..switch!(sasl)
    },
    Setting {
        name: "sasl-users",
        kind: SettingKind::Environment("MEMCACHED_SASL_PWDB"),
        help: "Users file for -S if -Y is not given, with one NAME:PASSWORD per line. Trailing empty fields, as in \
               `NAME:PASSWORD:::::::`, are ignored. Read again when it changes, and on SIGHUP.",
        controls_access: true,
        ..text!("FILE", sasl_users)
    },
];

pub(super) const ADMIN: &[Setting] = &[
    Setting {
        name: "admin",
        help: "Start the admin listener on this address. It serves the dashboard, Prometheus metrics, health checks \
               and the JSON API. A host alone uses port 9150, and a port alone uses 127.0.0.1. A path creates a Unix \
               socket with the file mode of -a. An address other than loopback needs --admin-token-file or \
               --public-metrics.",
        ..field! { "HOST:PORT|PATH|off", admin,
            |value| AdminListen::parse(value)?, |admin| admin.to_string()
        }
    },
    Setting {
        name: "admin-token-file",
        help: "File whose first line is the access token of the admin listener, at least 16 characters long. Programs \
               send the token as `Authorization: Bearer TOKEN`. In a browser, enter it as the password. /healthz and \
               /readyz need no token. Read again when it changes, and on SIGHUP.",
        ..text!("FILE", admin_token_file)
    },
    Setting {
        name: "admin-tls",
        help: "Accept only TLS on the admin listener, also for health checks. It uses --ssl-chain-cert and --ssl-key, \
               and does not need --tls. With --tls, the listener accepts TLS even without this option.",
        controls_access: true,
        ..switch!(admin_tls)
    },
    Setting {
        name: "public-metrics",
        help: "Serve /metrics without the access token, like /healthz and /readyz. If --admin-token-file is not set, \
               these three paths are the only ones that other hosts can reach.",
        ..switch!(public_metrics)
    },
    Setting {
        name: "silence",
        kind: SettingKind::Value("CHECK"),
        help: "Silence a check of `larder doctor`. For example, silence `access` if the server is behind a firewall. \
               The check's problems are still shown, marked as silenced. They are not logged, and affect neither the \
               exit code of `larder doctor` nor the status on the dashboard. Can be repeated. `larder help doctor` \
               lists the checks.",
        apply: |config, text| silence::add_checks(&mut config.silenced_checks, text),
        clear: Some(|config| config.silenced_checks.clear()),
        show: |config| config.silenced_checks.join(","),
        copy: copy!(silenced_checks),
        reload: Reloading::Always,
        ..ROW
    },
];

pub(super) const PROCESS: &[Setting] = &[
    Setting {
        name: "drain-timeout",
        extended: Some("drain_timeout"),
        help: "Maximum time that a graceful shutdown (SIGTERM, SIGUSR1 or `shutdown graceful`) waits for requests in \
               progress and for replies that clients have not received. It does not wait for idle connections. 0 \
               does not wait at all.",
        ..integer!("SECONDS", drain_timeout_s, 0..=3600)
    },
    Setting {
        name: "threads",
        short: Some('t'),
        help: "Number of worker threads. The default is one per CPU core that is available to the process, with a \
               CPU quota rounded up. Above four, it is at most 64, and at most one per 32 MiB of the memory limit at \
               startup. If -m is auto, the container's size counts instead of that limit.",
        default: Some("depends on cores and -m"),
        stat: stat("num_threads"),
        ..integer!("COUNT", store.workers, 1..=1024)
    },
    Setting {
        name: "verbose",
        short: Some('v'),
        kind: SettingKind::Count,
        help: "Log more to standard error. -v logs startup, shutdown and changes, and -vv adds connections. Higher \
               levels add nothing. Unlike memcached, larderd never logs requests; use `larder monitor` to see them. \
               You can also give the level as a number, as in `verbose 1` or LARDER_VERBOSE=1.",
        reload: Reloading::Always,
        stat: stat("verbosity"),
        ..integer!("MODE", verbosity, 0..=u8::MAX)
    },
    Setting {
        name: "daemon",
        short: Some('d'),
        help: "Run in the background. The command returns once clients can connect, or fails if the daemon cannot \
               start. This option is ignored in the environment and in the configuration file.",
        ..switch!(daemonize)
    },
    Setting {
        name: "pidfile",
        short: Some('P'),
        help: "Write the process ID to this file. It is removed at a clean shutdown.",
        ..text!("FILE", pid_file)
    },
    Setting {
        name: "user",
        short: Some('u'),
        help: "Run as this system user. Required when larderd is started as root. To keep running as root, use `-u \
               root`.",
        ..text!("NAME", user)
    },
    Setting {
        name: "lock-memory",
        short: Some('k'),
        help: "Lock all memory, so that it is never swapped out.",
        ..switch!(lock_memory)
    },
    Setting {
        name: "enable-coredumps",
        short: Some('r'),
        help: "Enable core dumps: raise the core file size limit to its maximum.",
        ..switch!(core_dumps)
    },
    Setting {
        name: "drop-privileges",
        extended: Some("drop_privileges"),
        help: "Block system calls that are not needed after startup, such as those that start \
               programs or connect to other hosts.",
        ..toggle!(drop_privileges)
    },
];
