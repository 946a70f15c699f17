//! Settings of listeners and connections.

use super::{INT_MAX, ROW, Reloading, Setting, SettingKind, stat, stat_as};
use crate::config::value::{self, Result, join};
use crate::config::{BindingProtocol, LISTEN_DEFAULT};

/// -1 selects a free port, 0 disables the protocol.
const PORTS: std::ops::RangeInclusive<i32> = -1..=65535;

/// Linux's limit for `TCP_KEEPIDLE`.
const KEEPALIVE_MAX_S: u32 = 32767;

pub(super) const ROWS: &[Setting] = &[
    Setting {
        name: "listen",
        short: Some('l'),
        kind: SettingKind::Value("ADDRESS,..."),
        help: "Addresses to listen on: HOST, HOST:PORT, [IPV6]:PORT, PORT, * for all interfaces, or the path of one \
               Unix socket, which begins with `/` or `./`. Can be repeated. \
               Unlike memcached, larderd listens only on loopback by default, so that a cache without authentication \
               is not exposed by accident. A TCP address can have prefixes that set its protocol (`proto[ascii]:`, \
               `proto[binary]:`, `proto[auto]:`), label its connections (`tag[NAME]:`) or override -Z (`notls:`, \
               `btls:`, `mtls:`).",
        apply: |config, value| {
            let (addresses, paths) = value::listen(value)?;
            config.listen.extend(addresses);
            config.listen_paths.extend(paths);
            Ok(())
        },
        clear: Some(|config| {
            config.listen.clear();
            config.listen_paths.clear();
        }),
        show: |config| {
            let paths = config.listen_paths.iter();
            let mut all: Vec<String> = paths.map(|path| path.display().to_string()).collect();
            all.extend(config.listen.iter().map(ToString::to_string));
            all.join(",")
        },
        default: Some("127.0.0.1,::1"),
        stat: stat_as("inter", |config| {
            let all = join(&config.listen, ",");
            if all.is_empty() {
                LISTEN_DEFAULT.join(",")
            } else {
                all
            }
        }),
        controls_access: true,
        ..ROW
    },
    Setting {
        name: "port",
        short: Some('p'),
        help: "TCP port. 0 disables TCP, and -1 selects a free port. If you give -U without -p, TCP uses the same \
               port number as UDP.",
        stat: stat("tcpport"),
        controls_access: true,
        ..integer!("PORT", tcp_port, PORTS)
    },
    Setting {
        name: "udp-port",
        short: Some('U'),
        help: "UDP port. 0 disables UDP, and -1 selects a free port. Do not enable UDP on public networks, where it \
               can be abused for amplification attacks.",
        stat: stat("udpport"),
        ..field!(
            "PORT",
            udp_port,
            |text| match text {
                "off" | "no" => 0,
                _ => value::integer(text, PORTS)?,
            },
            |port| port.to_string()
        )
    },
    Setting {
        name: "unix-socket",
        short: Some('s'),
        help: "Listen only on this Unix socket, without TCP and UDP. To open a port as well, give the path to -l \
               instead, as in `-l /run/larder/socket,localhost`. Beside -s, the options -p, -l and -U are an error, \
               unless the port is 0. In memcached's own files, such as memcached.conf, and if larderd is started \
               under the name memcached, they are ignored.",
        // A socket of `-l` is shown there.
        show: |config| {
            if config.listen_paths.is_empty() {
                value::show_text(config.unix_socket.as_ref())
            } else {
                String::new()
            }
        },
        stat: stat_as("domain_socket", |config| match &config.unix_socket {
            Some(path) => path.display().to_string(),
            None => "NULL".to_owned(),
        }),
        controls_access: true,
        ..text!("FILE", unix_socket)
    },
    Setting {
        name: "unix-mask",
        short: Some('a'),
        help: "File mode of the Unix socket.",
        stat: stat("umask"),
        ..field!("OCTAL", unix_mask, |value| mode(value)?, |mode| format!(
            "{mode:o}"
        ))
    },
    Setting {
        name: "protocol",
        short: Some('B'),
        help: "Protocols that clients can use: ascii (text and meta commands), binary, or auto, \
               which detects the protocol of each connection by its first byte.",
        stat: stat_as("binding_protocol", |config| {
            config.protocol.stat().to_owned()
        }),
        ..choice!("NAME", protocol, BindingProtocol)
    },
    Setting {
        name: "conn-limit",
        short: Some('c'),
        help: "Maximum number of client connections.",
        reload: Reloading::InOwnStep,
        stat: stat("maxconns"),
        ..integer!("COUNT", conn_limit, 1..=10_000_000)
    },
    Setting {
        name: "maxconns-fast",
        extended: Some("maxconns_fast"),
        help: "At the connection limit, reject new clients with an error instead of leaving them \
               in the accept queue.",
        ..toggle!(maxconns_fast)
    },
    Setting {
        name: "zero-copy",
        help: "Let the network card read replies of at least 64 KiB directly from the cache, which saves CPU time. \
               Does not apply to TLS, compressed values, loopback, `-M`, a memory file or `--keep-memory`.",
        ..toggle!(zero_copy)
    },
    Setting {
        name: "listen-backlog",
        short: Some('b'),
        help: "Maximum number of connections in the kernel's accept queue.",
        stat: stat("tcp_backlog"),
        ..integer!("COUNT", backlog, 0..=INT_MAX)
    },
    Setting {
        name: "idle-timeout",
        extended: Some("idle_timeout"),
        help: "Close connections that have been idle for this many seconds. 0 disables the timeout.",
        ..integer!("SECONDS", idle_timeout_s, 0..=INT_MAX)
    },
    Setting {
        name: "tcp-keepalive",
        help: "Send TCP keepalive probes on client connections that have been idle for this many seconds. If the \
               client does not answer within the same number of seconds, the connection is closed. The probes \
               detect dead clients, and keep connections open in NAT gateways and firewalls. 0 disables them. This \
               option also applies to sockets from systemd.",
        default: Some("the system's keepalive setting (usually 7200 seconds), as in memcached"),
        ..field!(
            "SECONDS",
            tcp_keepalive_s,
            |text| Some(value::seconds(text, 0..=KEEPALIVE_MAX_S)?),
            |seconds| value::show_option(seconds.as_ref())
        )
    },
    Setting {
        name: "max-reqs-per-event",
        short: Some('R'),
        help: "Maximum number of requests that a worker serves for one connection before it turns to other \
               connections.",
        stat: stat("reqs_per_event"),
        ..integer!("COUNT", requests_per_event, 1..=INT_MAX)
    },
    Setting {
        name: "read-buf-mem-limit",
        extended: Some("read_buf_mem_limit"),
        help: "Memory limit for the incomplete requests of all connections. The same limit applies to their unsent \
            replies, and to their queued pipelines and multigets. One pipeline or multiget may take half of the \
            limit. 0 removes the limit.",
        stat: stat_raw!("read_buf_mem_limit", read_buf_mem_limit),
        ..field! { "MEGABYTES", read_buf_mem_limit,
            |text| value::bytes_in(text, 1 << 20, 0..=u64::MAX, "megabytes, such as 16, 16m or 1g")?,
            |limit| (limit >> 20).to_string()
        }
    },
    Setting {
        name: "keep-listeners",
        help: "Keep the listening sockets open across `systemctl restart`, so that new connections wait for the new \
               process instead of being refused. Without replication, idle connections without TLS or a login pass to \
               the new process too. systemd holds the sockets in its file descriptor store, so the unit needs \
               FileDescriptorStoreMax=. The packaged units have it. Implied by --keep-memory.",
        ..switch!(keep_listeners)
    },
    Setting {
        name: "listen-after-load",
        help: "Refuse connections and discard datagrams until the snapshot is loaded, so that clients fail fast \
               instead of waiting for their timeouts. The admin port and activated sockets are not affected. \
               Cannot be combined with --keep-listeners or --keep-memory.",
        ..switch!(listen_after_load)
    },
    Setting {
        name: "port-file",
        kind: SettingKind::Environment("MEMCACHED_PORT_FILENAME"),
        help: "Write the ports in use to this file at startup, one per line. For tests that use \
               free ports. With --listen-after-load, the user of -u writes it once the ports are open.",
        ..text!("FILE", port_file)
    },
];

fn mode(text: &str) -> Result<u32> {
    let mode = u32::from_str_radix(text, 8).ok();
    let what = "an octal mode from 0 to 777";
    value::or_expected(mode.filter(|mode| *mode <= 0o777), what)
}
