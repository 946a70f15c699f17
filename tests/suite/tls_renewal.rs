//! Renewed certificates are loaded without a reload.
#![allow(
    clippy::unwrap_used,
    reason = "a test that cannot be set up has failed"
)]

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection};

use crate::admin::admin_address;
use crate::support::cli::larder_ok;
use crate::support::process::{test_timeout, wait_until};
use crate::support::server::free_port;
use crate::support::{Authority, Server};
use crate::tls::connect;

const DAY: Duration = Duration::from_secs(86_400);
const FAILURE: &str = "cannot load a renewed certificate";

fn expiring_in(days: u32) -> Authority {
    let authority = Authority::new();
    authority.sign_for("server", DAY * days);
    authority
}

fn on_disk(authority: &Authority, name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(authority.path(name, "pem")).unwrap()
}

fn presented(authority: &Authority, address: SocketAddr) -> CertificateDer<'static> {
    let mut stream = connect(&authority.client(None), address);
    stream.conn.complete_io(&mut stream.sock).unwrap();
    stream.conn.peer_certificates().unwrap()[0].clone()
}

#[track_caller]
fn await_renewal(authority: &Authority, address: SocketAddr) {
    let renewed = on_disk(authority, "server");
    assert!(wait_until(|| presented(authority, address) == renewed));
}

/// Waits until another server has loaded a renewal, which gives running servers the time for two polls.
fn await_polls() {
    let authority = expiring_in(1);
    let server = Server::start(&["-Z", "-o", &authority.words()]);
    authority.sign("server");
    await_renewal(&authority, server.address());
}

#[test]
fn all_listeners_follow_swapped_symlinks() {
    let authority = Authority::new();
    let issue = |name, days: u32| {
        authority.sign_for(name, DAY * days);
        for ending in ["pem", "key"] {
            let link = authority.path("link", ending);
            symlink(authority.path(name, ending), &link).unwrap();
            fs::rename(link, authority.path("server", ending)).unwrap();
        }
    };
    issue("first", 1);
    let flags = [
        "-v",
        "--admin=127.0.0.1:0",
        "--admin-tls",
        "-Z",
        "-o",
        &authority.words(),
    ];
    let server = Server::start(&flags);
    for (name, days) in [("second", 2), ("third", 90)] {
        issue(name, days);
        await_renewal(&authority, server.address());
        await_renewal(&authority, admin_address(&server));
    }
}

#[test]
fn staged_files_wait_for_a_reload() {
    let authority = expiring_in(31);
    let old = on_disk(&authority, "server");
    let server = Server::start(&["-Z", "-o", &authority.words()]);
    authority.sign("server");
    await_polls();
    assert_eq!(presented(&authority, server.address()), old);
}

/// Replaces files of `to` with those of `from`.
fn install(from: &Authority, to: &Authority, files: &[(&str, &str)]) {
    for (name, ending) in files {
        fs::copy(from.path(name, ending), to.path(name, ending)).unwrap();
    }
}

const SERVER_FILES: [(&str, &str); 2] = [("server", "pem"), ("server", "key")];
const CA_FILE: [(&str, &str); 1] = [("ca", "pem")];

fn accepts(authority: &Authority, client: Option<&str>, address: SocketAddr) -> bool {
    let mut stream = connect(&authority.client(client), address);
    stream.write_all(b"mn\r\n").is_ok() && stream.read_exact(&mut [0; 4]).is_ok()
}

#[test]
fn with_auto_reload_any_valid_change_is_loaded() {
    let authority = Authority::new();
    let words = authority.words();
    let server = Server::start(&[
        "-Z",
        "-o",
        &words,
        "--ssl-verify-mode=1",
        "--ssl-auto-reload",
    ]);
    authority.sign_for("server", DAY * 90);
    await_renewal(&authority, server.address());

    let valid = on_disk(&authority, "server");
    authority.sign_for("server", Duration::ZERO);
    await_polls();
    assert_eq!(presented(&authority, server.address()), valid);
}

#[test]
fn with_auto_reload_a_chain_with_an_expired_intermediate_waits() {
    let authority = Authority::new();
    let server = Server::start(&["-Z", "-o", &authority.words(), "--ssl-auto-reload"]);
    authority.sign_for("intermediate", Duration::ZERO);
    await_polls();
    let chain =
        ["server", "intermediate"].map(|name| fs::read(authority.path(name, "pem")).unwrap());
    fs::write(authority.path("server", "pem"), chain.concat()).unwrap();
    await_polls();
    let mut stream = connect(&authority.client(None), server.address());
    stream.conn.complete_io(&mut stream.sock).unwrap();
    assert_eq!(stream.conn.peer_certificates().unwrap().len(), 1);
}

#[test]
fn with_auto_reload_a_new_ca_alone_is_loaded() {
    let authority = Authority::new();
    authority.sign("shop");
    let words = authority.words();
    let server = Server::start(&[
        "-Z",
        "-o",
        &words,
        "--ssl-verify-mode=2",
        "--ssl-auto-reload",
    ]);
    assert!(accepts(&authority, Some("shop"), server.address()));
    install(&Authority::new(), &authority, &CA_FILE);
    assert!(wait_until(|| !accepts(
        &authority,
        Some("shop"),
        server.address()
    )));
}

/// Starts a node that would replicate with the CA file of `peers`.
fn start_replicating(own: &Authority, peers: &Authority) -> Server {
    let ca = format!("--replication-ca={}", peers.path("ca", "pem").display());
    let replication = ["--copies=s:=dalli", "--cluster-state=FOLDER/nodes", &ca];
    Server::start(&[&["-Z", "-o", &own.words()], &replication[..]].concat())
}

#[test]
fn a_certificate_follows_the_ca_of_replication() {
    let authority = Authority::new();
    let server = start_replicating(&authority, &authority);
    let renewed = Authority::new();
    install(&renewed, &authority, &SERVER_FILES);
    await_polls();
    assert!(accepts(&authority, None, server.address()));
    install(&renewed, &authority, &CA_FILE);
    assert!(wait_until(|| accepts(&renewed, None, server.address())));
}

#[test]
fn staged_files_wait_although_the_ca_of_replication_verifies_only_them() {
    let authority = Authority::new();
    let staged = Authority::new();
    let server = start_replicating(&authority, &staged);
    install(&staged, &authority, &SERVER_FILES);
    await_polls();
    assert!(accepts(&authority, None, server.address()));
}

#[test]
fn an_intermediate_that_expires_first_is_reported_and_renewed() {
    let authority = Authority::new();
    authority.sign_for("intermediate", DAY * 2);
    let chain =
        ["server", "intermediate"].map(|name| fs::read(authority.path(name, "pem")).unwrap());
    fs::write(authority.path("server", "pem"), chain.concat()).unwrap();
    let (server, address) = Server::start_with_tls_port(&authority, &[]);
    let days_left = server
        .connect()
        .find_stat("stats larder", "tls_certificate_days_left");
    assert!(
        matches!(days_left.as_deref(), Some("1" | "2")),
        "{days_left:?}"
    );
    authority.sign_for("server", DAY * 90);
    await_renewal(&authority, address);
}

#[test]
fn an_incomplete_renewal_is_logged_once_and_leaves_no_warning() {
    let authority = expiring_in(1);
    let old = on_disk(&authority, "server");
    let (server, address) = Server::start_with_tls_port(&authority, &[]);
    let has_stat = |name, value| {
        let stats = larder_ok(&server.address().to_string(), &["stats", "larder"]);
        stats
            .lines()
            .any(|line| line.split_whitespace().eq([name, value]))
    };
    let install = |ending| {
        fs::rename(
            authority.path("new", ending),
            authority.path("server", ending),
        )
        .unwrap();
    };
    authority.sign("new");
    install("key");
    assert!(wait_until(|| server.log().contains(FAILURE)));
    await_polls();
    let log = server.log();
    assert_eq!(log.matches(FAILURE).count(), 1, "{log}");
    assert!(
        log.matches("can read the private key").count() <= 1,
        "{log}"
    );
    assert_eq!(presented(&authority, address), old);
    assert!(has_stat("tls_refresh_failures", "0"));

    server.signal(Signal::HUP);
    assert!(wait_until(|| has_stat(
        "failed_reload_parts",
        "certificates"
    )));
    install("pem");
    await_renewal(&authority, address);
    assert!(wait_until(|| has_stat("failed_reload_parts", "none")));
}

/// Plays the server that the daemon connects to with the credentials of `option`, and renews them.
fn expect_renewed_client_certificate(option: &str, flags: impl FnOnce(SocketAddr) -> Vec<String>) {
    let authority = Authority::new();
    let mut roots = RootCertStore::empty();
    roots.add(on_disk(&authority, "ca")).unwrap();
    let verifier = WebPkiClientVerifier::builder(Arc::new(roots)).build();
    let key = PrivateKeyDer::from_pem_file(authority.path("server", "key")).unwrap();
    let config = ServerConfig::builder()
        .with_client_cert_verifier(verifier.unwrap())
        .with_single_cert(vec![on_disk(&authority, "server")], key);
    let config = Arc::new(config.unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let received = || {
        let (mut socket, _) = listener.accept().ok()?;
        socket.set_read_timeout(Some(test_timeout())).unwrap();
        let mut connection = ServerConnection::new(Arc::clone(&config)).unwrap();
        connection.complete_io(&mut socket).ok()?;
        connection.peer_certificates()?.first().cloned()
    };

    authority.sign_for("node", DAY);
    let mut flags = flags(listener.local_addr().unwrap());
    for (suffix, name, ending) in [
        ("ca", "ca", "pem"),
        ("cert", "node", "pem"),
        ("key", "node", "key"),
    ] {
        let path = authority.path(name, ending);
        flags.push(format!("{option}-{suffix}={}", path.display()));
    }
    let mut flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    flags.extend(["-l127.0.0.1", "-U0"]);
    let server = Server::start_unready(&flags);
    let is_current = || received() == Some(on_disk(&authority, "node"));
    assert!(wait_until(is_current), "{}", server.log());
    authority.sign("node");
    assert!(wait_until(is_current), "{}", server.log());
}

#[test]
fn etcd_gets_a_renewed_client_certificate() {
    expect_renewed_client_certificate("--cluster-etcd", |etcd| {
        vec![
            format!("-p{}", free_port()),
            format!("--cluster-etcd=https://{etcd}"),
        ]
    });
}

#[test]
fn a_peer_gets_a_renewed_client_certificate() {
    let port = free_port();
    expect_renewed_client_certificate("--replication", |peer| {
        vec![
            format!("-p{port}"),
            format!("--pair=127.0.0.1:{port},{peer}"),
            "--admin=127.0.0.1:0".to_owned(),
        ]
    });
}
