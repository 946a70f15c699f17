//! Changed certificates, users and tokens are loaded without a reload.
#![allow(
    clippy::unwrap_used,
    reason = "a test that cannot be set up has failed"
)]

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection};

use crate::acl::log_in;
use crate::admin::{admin_address, get_with};
use crate::support::cli::{larder_json, larder_ok};
use crate::support::process::{is_root, test_timeout, wait_until};
use crate::support::server::free_port;
use crate::support::tier::skip;
use crate::support::{Authority, Server, path_text, replace_file, replace_with_copy, text_file};
use crate::tls::connect;
use crate::tls_modes::start_pair_with_preferred_tls;

const DAY: Duration = Duration::from_secs(86_400);
const FAILURE: &str = "cannot load the changed certificates";

fn expiring_in(days: u32) -> Authority {
    let authority = Authority::new();
    authority.renew_for("server", DAY * days);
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
    authority.renew("server");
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
fn without_auto_reload_changed_files_wait_for_a_reload() {
    let authority = expiring_in(1);
    let old = on_disk(&authority, "server");
    let server = Server::start(&["-Z", "-o", &authority.words(), "--ssl-auto-reload=no"]);
    authority.renew("server");
    await_polls();
    assert_eq!(presented(&authority, server.address()), old);
    server.signal(Signal::HUP);
    await_renewal(&authority, server.address());
}

/// Replaces files of `to` with those of `from`.
fn install(from: &Authority, to: &Authority, files: &[(&str, &str)]) {
    for (name, ending) in files {
        replace_with_copy(from.path(name, ending), to.path(name, ending));
    }
}

const CA_FILE: [(&str, &str); 1] = [("ca", "pem")];

fn accepts(authority: &Authority, client: Option<&str>, address: SocketAddr) -> bool {
    let mut stream = connect(&authority.client(client), address);
    stream.write_all(b"mn\r\n").is_ok() && stream.read_exact(&mut [0; 4]).is_ok()
}

#[test]
fn any_valid_change_is_loaded() {
    let authority = Authority::new();
    let words = authority.words();
    let server = Server::start(&["-Z", "-o", &words, "--ssl-verify-mode=1"]);
    authority.renew_for("server", DAY * 90);
    await_renewal(&authority, server.address());

    let valid = on_disk(&authority, "server");
    authority.renew_for("server", Duration::ZERO);
    await_polls();
    assert_eq!(presented(&authority, server.address()), valid);
    assert!(wait_until(|| server
        .log()
        .contains("the new certificate has expired")));
}

#[test]
fn a_chain_with_an_expired_intermediate_waits() {
    let authority = Authority::new();
    let server = Server::start(&["-Z", "-o", &authority.words()]);
    authority.sign_for("intermediate", Duration::ZERO);
    await_polls();
    let chain =
        ["server", "intermediate"].map(|name| fs::read(authority.path(name, "pem")).unwrap());
    replace_file(authority.path("server", "pem"), chain.concat());
    await_polls();
    let mut stream = connect(&authority.client(None), server.address());
    stream.conn.complete_io(&mut stream.sock).unwrap();
    assert_eq!(stream.conn.peer_certificates().unwrap().len(), 1);
}

#[test]
fn a_new_ca_alone_is_loaded() {
    let authority = Authority::new();
    authority.sign("shop");
    let words = authority.words();
    let server = Server::start(&["-Z", "-o", &words, "--ssl-verify-mode=2"]);
    assert!(accepts(&authority, Some("shop"), server.address()));
    install(&Authority::new(), &authority, &CA_FILE);
    assert!(wait_until(|| !accepts(
        &authority,
        Some("shop"),
        server.address()
    )));
}

#[test]
fn a_replaced_password_stops_working_and_a_broken_file_changes_nothing() {
    let users = text_file("shop:leaked\nops:secret\n");
    let server = Server::start(&["-Y", path_text(users.path())]);
    let logs_in = |password: &str| {
        let request = format!("set _ 0 0 {}\r\nshop {password}", 5 + password.len());
        server.connect().command(&request) == "STORED"
    };
    let mut operator = server.connect();
    log_in(&mut operator, "ops", "secret");
    let mut await_failed_parts = |parts| {
        let is_reported = wait_until(|| {
            operator
                .find_stat("stats larder", "failed_reload_parts")
                .as_deref()
                == Some(parts)
        });
        assert!(is_reported, "{}", server.log());
    };
    fs::write(users.path(), "shop:fresh\nops:secret\nuser nobody +@none\n").unwrap();
    await_failed_parts("users");
    assert!(logs_in("leaked") && !logs_in("fresh"));
    fs::write(users.path(), "shop:fresh\nops:secret\n").unwrap();
    await_failed_parts("none");
    assert!(logs_in("fresh") && !logs_in("leaked"));
}

#[test]
fn a_users_file_that_was_cut_short_waits_for_a_reload() {
    let text = "shop:secret\nuser shop +@read ~public:*\n";
    for end in ["user shop", " ~public"] {
        let users = text_file(text);
        let server = Server::start(&["-Y", path_text(users.path())]);
        let mut shop = server.connect();
        log_in(&mut shop, "shop", "secret");
        fs::write(users.path(), text.split(end).next().unwrap()).unwrap();
        assert!(wait_until(|| server.log().contains("may be incomplete")));
        assert!(shop.command("mg key").starts_with("CLIENT_ERROR"));
        server.signal(Signal::HUP);
        assert!(wait_until(|| shop.command("mg key") == "EN"));
    }
}

#[test]
fn a_new_password_is_followed_in_a_file_without_a_final_line_break() {
    let text = |password: &str| format!("shop:{password}\nuser shop +@read");
    let users = text_file(&text("leaked"));
    let server = Server::start(&["-v", "-Y", path_text(users.path())]);
    fs::write(users.path(), text("fresh")).unwrap();
    assert!(wait_until(|| server.log().contains("users file loaded")));
    log_in(&mut server.connect(), "shop", "fresh");
}

#[test]
fn a_replaced_admin_token_stops_working() {
    let [old, new] = ["0123456789abcdef", "fedcba9876543210"];
    let file = text_file(old);
    let (_server, admin) = crate::admin::start(&["--admin-token-file", path_text(file.path())]);
    let status =
        |token| get_with(admin, "/api", &format!("Authorization: Bearer {token}\r\n")).status;
    fs::write(file.path(), new).unwrap();
    assert!(wait_until(|| status(new) == 200));
    assert_eq!(status(old), 401);
}

#[test]
fn files_that_only_root_can_see_do_not_count_as_changed() {
    if !is_root() {
        return skip("this test needs root");
    }
    let authority = Authority::new();
    let directory = authority.path("ca", "pem").with_file_name("");
    fs::set_permissions(directory, fs::Permissions::from_mode(0o700)).unwrap();
    let (server, _) = Server::start_with_tls_port(&authority, &["-u", "nobody"]);
    await_polls();
    await_polls();
    assert!(!server.log().contains(FAILURE), "{}", server.log());
}

#[test]
fn an_intermediate_that_expires_first_is_reported_and_renewed() {
    let authority = Authority::new();
    authority.sign_for("intermediate", DAY * 2);
    let chain =
        ["server", "intermediate"].map(|name| fs::read(authority.path(name, "pem")).unwrap());
    replace_file(authority.path("server", "pem"), chain.concat());
    let (server, address) = Server::start_with_tls_port(&authority, &[]);
    let days_left = server
        .connect()
        .find_stat("stats larder", "tls_certificate_days_left");
    assert!(
        matches!(days_left.as_deref(), Some("1" | "2")),
        "{days_left:?}"
    );
    authority.renew_for("server", DAY * 90);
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
    let provider = Arc::new(larder::net::crypto::provider());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build();
    let key = PrivateKeyDer::from_pem_file(authority.path("server", "key")).unwrap();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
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

    authority.sign("node");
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
    authority.renew("node");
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

#[test]
fn an_open_link_moves_to_a_renewed_client_certificate() {
    let authority = Authority::new();
    authority.sign("node");
    let credentials = [
        ("ca", "ca", "pem"),
        ("cert", "node", "pem"),
        ("key", "node", "key"),
    ]
    .map(|(suffix, name, ending)| {
        let path = authority.path(name, ending);
        format!("--replication-{suffix}={}", path.display())
    });
    let flags = credentials.each_ref().map(String::as_str);
    let pair = start_pair_with_preferred_tls(&authority, &flags);
    let link = || {
        let clients = larder_json(&pair[0].address().to_string(), &["clients"]);
        let mut clients = clients.as_array().unwrap().iter();
        let link = clients.find(|it| it["last_command"] == "replicate" && it["tls"] == "yes");
        link.map(|it| it["id"].clone())
    };
    assert!(wait_until(|| link().is_some()), "{}", pair[1].log());
    await_polls();
    let before = link();
    authority.renew("node");
    assert!(wait_until(|| link().is_some_and(|id| Some(id) != before)));
}
