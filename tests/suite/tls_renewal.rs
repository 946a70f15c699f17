//! Renewed certificates are loaded without a reload.
#![allow(
    clippy::unwrap_used,
    reason = "a test that cannot be set up has failed"
)]

use std::fs;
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
