//! `tls off`, `preferred` and `required`, and the reloads between them.
#![allow(
    clippy::unwrap_used,
    reason = "a test that cannot be set up has failed"
)]

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use rustix::process::Signal;

use crate::admin::{admin_address, get, scrape};
use crate::support::process::wait_until;
use crate::support::server::{free_port, run};
use crate::support::third_party;
use crate::support::tier::skip;
use crate::support::{Authority, Host, Server, path_text, text_file};
use crate::tls::{ask, connect, is_served};

const TOKEN: &str = "0123456789abcdef";

/// A server with a configuration file, whose TLS files are named there once `reload` has been called.
struct Node {
    host: Host,
    authority: Authority,
}

impl Node {
    fn start(flags: &[&str]) -> Self {
        let mut host = Host::new(&["-U0", "-v", "--config", "FILES.conf"]);
        host.write("conf", "");
        host.start(flags);
        let authority = Authority::new();
        Self { host, authority }
    }

    /// Returns whether the reload has succeeded.
    fn try_reload(&self, settings: &str) -> bool {
        let text = format!("-o {}\n{settings}\n", self.authority.words());
        self.host.write("conf", text);
        let before = self.host.log().len();
        self.host.signal(Signal::HUP);
        let has_logged = |words| self.host.log()[before..].contains(words);
        assert!(wait_until(
            || has_logged("settings reloaded") || has_logged("reload failed")
        ));
        has_logged("settings reloaded")
    }

    #[track_caller]
    fn reload(&self, settings: &str) {
        assert!(self.try_reload(settings), "{}", self.host.log());
    }

    /// Whether a plain client is served, and one with TLS but without a certificate.
    fn serves(&self) -> (bool, bool) {
        let mut plain = self.host.connect();
        plain.send("mn\r\nquit\r\n");
        let anonymous = self.authority.client(None);
        (
            plain.rest() == b"MN\r\n",
            is_served(&anonymous, self.host.address()),
        )
    }
}

#[test]
fn reloads_change_the_mode_in_both_directions() {
    let node = Node::start(&[]);
    for (settings, expected) in [
        ("tls preferred", (true, true)),
        ("tls required", (false, true)),
        ("tls preferred", (true, true)),
        ("", (true, false)),
        ("enable-ssl", (false, true)),
        ("tls off", (true, false)),
    ] {
        node.reload(settings);
        assert_eq!(node.serves(), expected, "{settings}");
    }
}

#[test]
fn a_stricter_mode_closes_only_the_connections_that_it_would_not_admit() {
    let node = Node::start(&[]);
    node.authority.sign("shop");
    let address = node.host.address();
    let mut plain = node.host.connect();
    node.reload("tls preferred\nssl-verify-mode 1");
    let [mut anonymous, mut known, mut late] = [None, Some("shop"), Some("shop")]
        .map(|name| connect(&node.authority.client(name), address));
    ask(&mut anonymous, b"mn\r\n", b"MN\r\n");
    ask(&mut known, b"mn\r\n", b"MN\r\n");
    plain.await_stat("curr_connections", |count| count == 4);
    assert_eq!(plain.stat("total_connections"), 4);

    node.reload("tls required\nssl-verify-mode 1");
    plain.expect_close();
    // This client had connected, but not yet begun its handshake.
    ask(&mut late, b"mn\r\n", b"MN\r\n");
    ask(&mut anonymous, b"mn\r\n", b"MN\r\n");

    node.reload("tls required\nssl-verify-mode 2");
    assert_eq!(anonymous.read(&mut [0]).unwrap(), 0);
    ask(&mut known, b"mn\r\n", b"MN\r\n");
}

#[test]
fn a_handshake_may_arrive_in_pieces_of_any_size() {
    let node = Node::start(&[]);
    node.reload("tls preferred");
    let mut observer = node.host.connect();
    for size in [1, 4, 5, 100] {
        let mut stream = connect(&node.authority.client(None), node.host.address());
        let mut hello = Vec::new();
        stream.conn.write_tls(&mut hello).unwrap();
        stream.sock.write_all(&hello[..size]).unwrap();
        observer.sync();
        stream.sock.write_all(&hello[size..]).unwrap();
        ask(&mut stream, b"mn\r\n", b"MN\r\n");
    }
}

#[test]
fn both_kinds_of_client_can_read_the_error_at_the_connection_limit() {
    const REFUSAL: &[u8] = b"ERROR Too many open connections\r\n";
    let node = Node::start(&["-c", "1"]);
    node.reload("tls preferred");
    let mut admitted = node.host.connect();
    admitted.sync();
    node.host.connect().ask("mg key\r\n", REFUSAL);
    let mut stream = connect(&node.authority.client(None), node.host.address());
    ask(&mut stream, b"mg key\r\n", REFUSAL);
}

#[test]
fn a_reload_that_cannot_apply_the_tls_settings_fails_and_keeps_the_old_ones() {
    let node = Node::start(&[]);
    node.reload("tls required\nssl-verify-mode 2");
    let users = text_file("shop:secret\n");
    for settings in [
        // Neither certificates nor passwords would be required until the restart.
        &format!("tls required\nauth-file {}", path_text(users.path())),
        "tls preferred\nssl-verify-mode 2",
        "tls preferred\nssl-key /missing",
    ] {
        assert!(!node.try_reload(settings), "{settings}");
        assert_eq!(node.serves(), (false, false), "{settings}");
    }
}

#[test]
fn the_dashboard_hides_keys_once_a_reload_requires_certificates() {
    let node = Node::start(&["--admin=127.0.0.1:0"]);
    let status = || get(admin_address(&node.host), "/api/v1/bigkeys").status;
    node.reload("tls required");
    assert_eq!(status(), 200);
    node.reload("tls required\nssl-verify-mode 2");
    assert_eq!(status(), 403);
}

#[test]
fn required_certificates_need_required_tls() {
    let authority = Authority::new();
    for (mode, verify_mode) in [("off", "2"), ("off", "3"), ("preferred", "2")] {
        let flags = [
            "--check-config",
            "-o",
            &authority.words(),
            "--tls",
            mode,
            "--ssl-verify-mode",
            verify_mode,
        ];
        let check = run(&flags, &[]);
        assert_eq!(check.code, Some(64), "{flags:?}");
        assert!(
            check.stderr.contains("write `tls required`"),
            "{}",
            check.stderr
        );
    }
}

#[test]
fn the_variable_of_the_client_does_not_set_the_mode() {
    let printed = |variable, value| run(&["--print-config"], &[(variable, value)]);
    assert_eq!(printed("LARDER_TLS", "1").code, Some(0));
    let stderr = printed("LARDER_TLS_MODE", "required").stderr;
    assert!(stderr.contains("needs a certificate"), "{stderr}");
}

/// The status of a request with the admin token.
fn http_status(mut stream: impl Read + Write, path: &str) -> String {
    write!(
        stream,
        "GET {path} HTTP/1.0\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
    )
    .unwrap();
    let mut start = [0; 12];
    stream.read_exact(&mut start).unwrap();
    String::from_utf8_lossy(&start[9..]).into_owned()
}

#[test]
fn with_required_tls_the_admin_listener_takes_no_token_in_plain_text_from_another_host() {
    // Only this thread and its children enter the new network.
    let test =
        std::thread::spawn(|| unshare(CloneFlags::CLONE_NEWNET).map(|()| check_admin_listener()));
    if test.join().unwrap().is_err() {
        skip("a network namespace needs root");
    }
}

fn check_admin_listener() {
    let setup = "ip link set lo up && ip address add 192.0.2.1/32 dev lo";
    assert_eq!(
        third_party::run(Command::new("sh").args(["-c", setup]), "").0,
        Some(0)
    );
    let token = text_file(TOKEN);
    let node = Node::start(&[
        "--admin=0.0.0.0:9150",
        "--public-metrics",
        "--admin-token-file",
        path_text(token.path()),
    ]);
    let [local, remote]: [SocketAddr; 2] =
        ["127.0.0.1:9150", "192.0.2.1:9150"].map(|it| it.parse().unwrap());
    let plain = |address, path| http_status(TcpStream::connect(address).unwrap(), path);
    let secured = |path| http_status(connect(&node.authority.client(None), remote), path);
    node.reload("tls preferred");
    assert_eq!(
        [plain(remote, "/api/v1/bigkeys"), secured("/api/v1/bigkeys")],
        ["200"; 2]
    );

    node.reload("tls required");
    for (path, expected) in [
        ("/", "403"),
        ("/api/v1/bigkeys", "403"),
        ("/healthz", "200"),
        ("/metrics", "200"),
    ] {
        assert_eq!(plain(remote, path), expected, "{path}");
        assert_eq!([plain(local, path), secured(path)], ["200"; 2], "{path}");
    }
}

pub(crate) fn start_pair_with_preferred_tls(authority: &Authority, flags: &[&str]) -> [Server; 2] {
    let ports = [free_port(), free_port()];
    let pair = format!("--pair=127.0.0.1:{},127.0.0.1:{}", ports[0], ports[1]);
    let words = authority.words();
    ports.map(|port| {
        let port = format!("-p{port}");
        let own = ["-l127.0.0.1", &port, &pair, "-v", "--admin=127.0.0.1:0"];
        let tls = ["--tls=preferred", "-o", &words];
        Server::start_unready(&[&own[..], &tls, flags].concat())
    })
}

#[test]
fn a_peer_without_tls_counts_as_a_plaintext_host() {
    let authority = Authority::new();
    let pair = start_pair_with_preferred_tls(&authority, &[]);
    let admin = admin_address(&pair[1]);
    let count = || scrape(admin).value("larder_plaintext_hosts");
    assert!(wait_until(|| count() > 0.0), "{}", pair[1].log());
}
