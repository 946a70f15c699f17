//! TLS: certificates, client authentication, reloads, and clients that mix up TLS and plain ports.
#![allow(
    clippy::unwrap_used,
    reason = "a test that cannot be set up has failed"
)]

use std::ffi::OsStr;
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use rustls::pki_types::ServerName;
use rustls::{
    ClientConfig, ClientConnection, HandshakeKind, NamedGroup, RootCertStore, StreamOwned,
};

use crate::admin::admin_address;
use crate::support::cli::{larder_fails, larder_ok};
use crate::support::process::{
    reserve_descriptors, resident_growth, settled_size, test_timeout, wait_until,
};
use crate::support::server::{Server, free_port, run};
use crate::support::third_party::{Tunnel, in_path, needs};
use crate::support::{Authority, Client, path_text, replace_file};

type Stream = StreamOwned<ClientConnection, TcpStream>;

fn tcp(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(test_timeout())).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

pub(crate) fn connect(config: &Arc<ClientConfig>, address: SocketAddr) -> Stream {
    let name = ServerName::try_from("localhost").unwrap();
    let client = ClientConnection::new(Arc::clone(config), name).unwrap();
    Stream::new(client, tcp(address))
}

/// Sends a request and expects this reply.
pub(crate) fn ask(stream: &mut Stream, request: &[u8], reply: &[u8]) {
    stream.write_all(request).unwrap();
    expect(stream, reply);
}

fn expect(stream: &mut Stream, reply: &[u8]) {
    let mut got = vec![0; reply.len()];
    stream.read_exact(&mut got).unwrap();
    assert!(got == reply, "{}", String::from_utf8_lossy(&got));
}

pub(crate) fn is_served(config: &Arc<ClientConfig>, address: SocketAddr) -> bool {
    let mut stream = connect(config, address);
    let mut reply = [0; 4];
    stream.write_all(b"mn\r\n").is_ok()
        && stream.read_exact(&mut reply).is_ok()
        && reply == *b"MN\r\n"
}

/// One value of `stats`.
fn stat(stream: &mut Stream, group: &str, name: &str) -> Option<String> {
    stream
        .write_all(format!("stats{group}\r\n").as_bytes())
        .unwrap();
    let mut text = Vec::new();
    let mut byte = [0; 1];
    while !text.ends_with(b"END\r\n") {
        stream.read_exact(&mut byte).unwrap();
        text.push(byte[0]);
    }
    let text = String::from_utf8(text).unwrap();
    let prefix = format!("STAT {name} ");
    text.lines()
        .find_map(|line| line.strip_prefix(&prefix).map(str::to_owned))
}

#[test]
fn values_of_all_sizes_work_over_tls() {
    let authority = Authority::new();
    let server = Server::start(&["-Z", "-o", &authority.words()]);
    let mut stream = connect(&authority.client(None), server.address());
    for size in [0, 1, 1000, 16_384, 70_000, 1_000_000] {
        let value = vec![b'v'; size];
        let mut request = format!("set k 0 0 {size}\r\n").into_bytes();
        request.extend_from_slice(&value);
        request.extend_from_slice(b"\r\n");
        ask(&mut stream, &request, b"STORED\r\n");
        let mut reply = format!("VALUE k 0 {size}\r\n").into_bytes();
        reply.extend_from_slice(&value);
        reply.extend_from_slice(b"\r\nEND\r\n");
        ask(&mut stream, b"get k\r\n", &reply);
    }
    let days = stat(&mut stream, " larder", "tls_certificate_days_left").unwrap();
    assert!(days.parse::<i64>().unwrap() > 0, "{days}");
}

#[test]
fn requests_split_by_tls_records_are_answered() {
    let authority = Authority::new();
    let server = Server::start(&["-Z", "-o", &authority.words()]);
    let mut stream = connect(&authority.client(None), server.address());
    ask(&mut stream, b"mn\r\n", b"MN\r\n");
    let requests = b"set a 0 0 10\r\n0123456789\r\nset b 0 0 3\r\nabc\r\n";
    for split in 1..requests.len() {
        // Two TLS records in one write.
        let client = &mut stream.conn;
        client.writer().write_all(&requests[..split]).unwrap();
        client.writer().write_all(&requests[split..]).unwrap();
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        stream.sock.write_all(&bytes).unwrap();
        expect(&mut stream, b"STORED\r\nSTORED\r\n");
    }
}

#[test]
fn a_slow_reader_gets_all_replies_over_tls() {
    let authority = Authority::new();
    let server = Server::start(&["-Z", "-o", &authority.words()]);
    let mut stream = connect(&authority.client(None), server.address());
    let size = 500_000;
    let mut request = format!("set k 0 0 {size}\r\n").into_bytes();
    request.resize(request.len() + size, b'v');
    request.extend_from_slice(b"\r\n");
    ask(&mut stream, &request, b"STORED\r\n");
    let count = 40;
    stream.write_all(&b"get k\r\n".repeat(count)).unwrap();
    // Other clients are served while these replies wait.
    assert!(is_served(&authority.client(None), server.address()));
    let mut reply = format!("VALUE k 0 {size}\r\n").into_bytes();
    reply.resize(reply.len() + size, b'v');
    reply.extend_from_slice(b"\r\nEND\r\n");
    for _ in 0..count {
        expect(&mut stream, &reply);
    }
}

#[test]
fn the_key_exchange_is_post_quantum_also_with_the_system_call_filter() {
    let authority = Authority::new();
    let words = format!("{},drop_privileges", authority.words());
    let server = Server::start(&["-Z", "-o", &words]);
    let mut stream = connect(&authority.client(None), server.address());
    ask(&mut stream, b"mn\r\n", b"MN\r\n");
    let group = stream.conn.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), NamedGroup::X25519MLKEM768);
}

#[test]
fn the_cause_of_failed_handshakes_is_reported() {
    let authority = Authority::new();
    let other_authority = Authority::new();
    authority.sign("app");
    other_authority.sign("app");
    for ending in ["pem", "key"] {
        let foreign = other_authority.path("app", ending);
        fs::copy(foreign, authority.path("foreign", ending)).unwrap();
    }
    let trusts_nobody =
        ClientConfig::builder_with_provider(Arc::new(larder::net::crypto::provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
    let words = format!("{},ssl_verify_mode=2", authority.words());
    for (client, cause) in [
        (authority.client(None), "no_certificate"),
        // The two authorities have the same name, so it is the signature that fails.
        (authority.client(Some("foreign")), "invalid_certificate"),
        (Arc::new(trusts_nobody), "distrusted_server"),
    ] {
        let server = Server::start(&["-Z", "-o", &words]);
        for _ in 0..5 {
            assert!(!is_served(&client, server.address()));
        }
        let mut operator = connect(&authority.client(Some("app")), server.address());
        let is_reported =
            || stat(&mut operator, " failures", "kind:tls:cause").is_some_and(|it| it == cause);
        assert!(wait_until(is_reported), "{cause}");
    }
}

#[test]
fn ssl_verify_mode_controls_client_certificates() {
    let authority = Authority::new();
    let other_authority = Authority::new();
    authority.sign("app");
    other_authority.sign("app");
    // Trusts the server, but has a certificate of another authority.
    let foreign = {
        fs::copy(
            other_authority.path("app", "pem"),
            authority.path("foreign", "pem"),
        )
        .unwrap();
        fs::copy(
            other_authority.path("app", "key"),
            authority.path("foreign", "key"),
        )
        .unwrap();
        authority.client(Some("foreign"))
    };
    let (no_certificate, app) = (authority.client(None), authority.client(Some("app")));
    for (mode, expected) in [
        (0, [true, true, true]),
        (1, [true, true, false]),
        (2, [false, true, false]),
        (3, [false, true, false]),
    ] {
        let words = format!("{},ssl_verify_mode={mode}", authority.words());
        let server = Server::start(&["-Z", "-o", &words]);
        let served =
            [&no_certificate, &app, &foreign].map(|client| is_served(client, server.address()));
        assert_eq!(served, expected, "mode {mode}");
        assert!(is_served(&app, server.address()));
    }
}

#[test]
fn doctor_names_an_expired_client_certificate() {
    let authority = Authority::new();
    authority.sign_for("app", Duration::ZERO);
    let words = format!("{},ssl_verify_mode=1", authority.words());
    let server = Server::start(&["-Z", "-o", &words]);
    assert!(wait_until(|| !is_served(
        &authority.client(Some("app")),
        server.address()
    )));
    let ca = authority.path("ca", "pem");
    let is_named = || {
        let words = ["--tls-ca", path_text(&ca), "--json", "doctor"];
        let output = crate::support::cli::larder(&server.address().to_string(), &words, b"");
        String::from_utf8_lossy(&output.stdout).contains("the certificate of a client has expired")
    };
    assert!(wait_until(is_named), "{}", server.log());
}

#[test]
fn a_refused_client_certificate_is_logged() {
    let authority = Authority::new();
    let other_authority = Authority::new();
    other_authority.sign("app");
    for ending in ["pem", "key"] {
        let (from, to) = (
            other_authority.path("app", ending),
            authority.path("app", ending),
        );
        fs::copy(from, to).unwrap();
    }
    let words = format!("{},ssl_verify_mode=2", authority.words());
    for (name, cause) in [(None, "no certificates"), (Some("app"), "BadSignature")] {
        let server = Server::start(&["-Z", "-o", &words]);
        assert!(!is_served(&authority.client(name), server.address()));
        let is_logged = || {
            let log = server.log();
            log.contains("client certificate refused: ") && log.contains(cause)
        };
        assert!(wait_until(is_logged), "{}", server.log());
    }
}

#[test]
fn certificates_are_reloaded_without_closing_connections() {
    let authority = Authority::new();
    let server = Server::start(&["-v", "-Z", "-o", &authority.words()]);
    let config = authority.client(None);
    let shown = |stream: &Stream| stream.conn.peer_certificates().unwrap()[0].to_vec();
    let mut old = connect(&config, server.address());
    ask(&mut old, b"mn\r\n", b"MN\r\n");
    let first = shown(&old);

    authority.renew("server");
    ask(&mut old, b"refresh_certs\r\n", b"OK\r\n");
    let mut new = connect(&config, server.address());
    ask(&mut new, b"mn\r\n", b"MN\r\n");
    let second = shown(&new);
    assert_ne!(first, second);
    ask(&mut old, b"mn\r\n", b"MN\r\n");

    let good = fs::read(authority.path("server", "key")).unwrap();
    replace_file(authority.path("server", "key"), "no key");
    ask(
        &mut old,
        b"refresh_certs\r\n",
        b"SERVER_ERROR certificates not refreshed: -o ssl_key=",
    );
    let mut new = connect(&config, server.address());
    ask(&mut new, b"mn\r\n", b"MN\r\n");
    assert_eq!(shown(&new), second);
    let failures = stat(&mut new, " larder", "tls_refresh_failures");
    assert_eq!(failures.as_deref(), Some("1"));

    replace_file(authority.path("server", "key"), good);
    authority.renew("server");
    server.signal(Signal::HUP);
    assert!(wait_until(|| {
        let mut new = connect(&config, server.address());
        ask(&mut new, b"mn\r\n", b"MN\r\n");
        shown(&new) != second
    }));
}

#[test]
fn sessions_are_resumed_only_with_ssl_session_cache() {
    let authority = Authority::new();
    for (word, kind, sessions) in [
        (",ssl_session_cache", HandshakeKind::Resumed, Some("1")),
        ("", HandshakeKind::Full, None),
    ] {
        let words = authority.words() + word;
        let server = Server::start(&["-Z", "-o", &words]);
        let config = authority.client(None);
        let mut stream = connect(&config, server.address());
        ask(&mut stream, b"mn\r\n", b"MN\r\n");
        let mut stream = connect(&config, server.address());
        ask(&mut stream, b"mn\r\n", b"MN\r\n");
        assert_eq!(stream.conn.handshake_kind(), Some(kind));
        let begun = stat(&mut stream, "", "ssl_new_sessions");
        assert_eq!(begun.as_deref(), sessions);
    }
}

fn has_succeeded(folder: &Path, arguments: &str) -> bool {
    let mut command = Command::new(in_path("openssl"));
    command.args(arguments.split(' ')).current_dir(folder);
    command.output().unwrap().status.success()
}

/// Runs openssl in a folder, and returns its output.
fn openssl(folder: &Path, arguments: &str) -> String {
    openssl_with(folder, &arguments.split(' ').collect::<Vec<_>>())
}

fn openssl_with(folder: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new(in_path("openssl"));
    let output = command.args(arguments).current_dir(folder).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn certificate_and_key_formats_of_memcached_work() {
    needs!("openssl");
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path();
    openssl(
        here,
        "req -new -newkey rsa:2048 -nodes -keyout key -subj /CN=localhost -out request",
    );
    // New versions of OpenSSL create certificates of version 3 without this option, old ones do not know it.
    let no_extensions = "[req]\ndistinguished_name=name\n[name]\n";
    fs::write(here.join("settings"), no_extensions).unwrap();
    let version_1 = "req -x509 -x509v1 -config settings -in request -key key -out certificate";
    if !has_succeeded(here, version_1) {
        openssl(here, "x509 -req -in request -signkey key -out certificate");
    }
    let [key, certificate] = ["key", "certificate"].map(|name| here.join(name));
    openssl(here, "x509 -in certificate -noout -text -out text");
    let text = fs::read_to_string(here.join("text")).unwrap();
    assert!(text.contains("Version: 1 "), "{text}");
    let text = fs::read_to_string(&key).unwrap();
    assert!(text.contains("BEGIN PRIVATE KEY"));
    fs::write(&key, text.replace("PRIVATE", "RSA PRIVATE")).unwrap();
    let (chain, key) = (certificate.display(), key.display());
    let words = format!("ssl_chain_cert={chain},ssl_key={key},ssl_verify_mode=1");
    let server = Server::start(&["-Z", "-o", &words]);
    let tunnel = |arguments: &[&str]| {
        let arguments: Vec<&OsStr> = arguments.iter().map(OsStr::new).collect();
        let tunnel = Tunnel::open(server.address(), &arguments);
        Client::tcp((Ipv4Addr::LOCALHOST, tunnel.port()).into())
    };
    let trust = ["-CAfile", &chain.to_string()];
    tunnel(&trust).sync();
    // Without `ssl_ca_cert` no client certificate is requested.
    let shown = ["-cert", &chain.to_string(), "-key", &key.to_string()];
    tunnel(&[&trust[..], &shown].concat()).sync();
    // Certificates of version 1 have no names.
    let address = format!("localhost:{}", server.address().port());
    let words = ["--tls-ca", &chain.to_string(), "version"];
    larder_fails(&address, &words, 3, "subjectAltName");
}

#[test]
fn client_certificates_that_only_openssl_accepts_are_explained() {
    needs!("openssl");
    let authority = Authority::new();
    let here = authority.path("ca", "pem").parent().unwrap().to_owned();
    let new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-384 -nodes";
    openssl(
        &here,
        &format!("req -x509 {new_key} -subj /CN=ca -keyout ca.key -out ca.pem"),
    );
    openssl(
        &here,
        &format!("req {new_key} -subj /CN=app -keyout app.key -out request"),
    );
    let sign = |digest: &str, extension: &str| {
        fs::write(here.join("extension"), extension).unwrap();
        let files = "-in request -CA ca.pem -CAkey ca.key -extfile extension -out app.pem";
        openssl(&here, &format!("x509 -req {files} -{digest}"));
    };
    let words = format!("{},ssl_verify_mode=2", authority.words());
    for (digest, extension, cause) in [
        ("sha1", "extendedKeyUsage=clientAuth", "such as SHA-1"),
        ("sha256", "basicConstraints=CA:TRUE", "CA:TRUE"),
    ] {
        sign(digest, extension);
        let server = Server::start(&["-Z", "-o", &words]);
        assert!(!is_served(&authority.client(Some("app")), server.address()));
        let is_logged = || server.log().contains("client certificate refused");
        assert!(wait_until(is_logged), "{}", server.log());
        assert!(server.log().contains(cause), "{}", server.log());
    }
    // The messages offer these fixes.
    let both = ["ca.pem", "app.pem"].map(|name| fs::read(here.join(name)).unwrap());
    fs::write(here.join("ca.pem"), both.concat()).unwrap();
    let server = Server::start(&["-Z", "-o", &words]);
    assert!(is_served(&authority.client(Some("app")), server.address()));
    sign("sha512", "extendedKeyUsage=clientAuth");
    assert!(is_served(&authority.client(Some("app")), server.address()));
}

#[test]
fn the_trusted_certificate_format_is_named_with_its_conversion() {
    needs!("openssl");
    let authority = Authority::new();
    let file = authority.path("ca", "pem");
    let here = file.parent().unwrap();
    let plain = fs::read_to_string(&file).unwrap();
    let trusted = openssl(here, "x509 -in ca.pem -addtrust clientAuth -trustout");
    let check = |text: &str| {
        fs::write(&file, text).unwrap();
        let checked = run(&["--check-config", "-Z", "-o", &authority.words()], &[]);
        let is_named = checked.stderr.contains("TRUSTED CERTIFICATE");
        (checked.code, is_named)
    };
    assert_eq!(check(&format!("{trusted}{plain}")), (Some(0), true));
    assert_eq!(check(&trusted), (Some(1), true));
    assert_eq!(check(&openssl(here, "x509 -in ca.pem")), (Some(0), false));
}

#[test]
fn users_files_accept_subjects_as_openssl_prints_them() {
    needs!("openssl");
    let authority = Authority::new();
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path();
    fs::write(here.join("extensions"), "basicConstraints=CA:FALSE\n").unwrap();
    openssl(here, "ecparam -name prime256v1 -genkey -noout -out key");
    openssl(here, "req -x509 -new -key key -subj /CN=clients -out ca");
    let subjects = [
        "/C=DE/O=M\u{fc}ller GmbH/CN=app",
        "/CN=app+UID=7",
        "/street=Main Street 1/CN=app",
        "/GN=Ann/SN=Lee/CN=app",
        "/dnQualifier=x/CN=app",
        "/organizationIdentifier=VATDE-1/CN=app",
        "/postalCode=10115/CN=app",
        "/O=A;B/CN=app",
        "/O=A\\+B Inc/CN=app",
        "/O=#1/CN=app",
        "/O=Example, Inc./CN=app",
        "/O=\"Example\"/CN=app",
        "/O=a\\\\b=c/emailAddress=app@example/CN=app",
        "/CN=unknown",
    ];
    let mut users = String::new();
    for (number, subject) in subjects.iter().enumerate() {
        let request = ["req", "-new", "-utf8", "-multivalue-rdn", "-key", "key"];
        let subject = ["-out", "request", "-subj", subject];
        openssl_with(here, &[&request[..], &subject].concat());
        let sign = "x509 -req -in request -CA ca -CAkey key -CAcreateserial -extfile extensions";
        openssl(here, &format!("{sign} -out certificate"));
        let name = format!("app{number}");
        fs::copy(here.join("certificate"), authority.path(&name, "pem")).unwrap();
        fs::copy(here.join("key"), authority.path(&name, "key")).unwrap();
        let printed = openssl(here, "x509 -noout -subject -in certificate");
        if !printed.contains("unknown") {
            users += &format!("user {name} +@read ~{name}:*\ncert {name} {printed}");
        }
    }
    fs::write(here.join("users"), users).unwrap();
    let (words, ca) = (authority.words(), here.join("ca"));
    let words = format!("{words},ssl_ca_cert={},ssl_verify_mode=2", ca.display());
    let users = here.join("users").display().to_string();
    let server = Server::start(&["-Z", "-o", &words, "-Y", &users]);
    for (number, subject) in subjects.iter().enumerate() {
        let client = authority.client(Some(&format!("app{number}")));
        let mut stream = connect(&client, server.address());
        let request = format!("get app{number}:k\r\n");
        let reply: &[u8] = match *subject {
            "/CN=unknown" => b"CLIENT_ERROR unauthenticated\r\n",
            _ => b"END\r\n",
        };
        ask(&mut stream, request.as_bytes(), reply);
    }
    let log = server.log();
    assert!(log.contains("cert NAME CN=unknown"), "{log}");
}

#[test]
fn unsupported_and_encrypted_keys_are_explained() {
    needs!("openssl");
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path();
    let supported = "RSA with 2048 to 8192 bits, ECDSA with P-256, P-384 or P-521, or Ed25519";
    for (key, message) in [
        ("ec -pkeyopt ec_paramgen_curve:secp256k1 -nodes", supported),
        ("rsa:1024 -nodes", supported),
        ("rsa-pss -nodes", supported),
        ("ed448 -nodes", supported),
        ("rsa:2048 -passout pass:secret", "the key is encrypted"),
        ("ec -pkeyopt ec_paramgen_curve:P-384 -nodes", ""),
        ("ec -pkeyopt ec_paramgen_curve:P-521 -nodes", ""),
        ("ed25519 -nodes", ""),
        ("rsa:4096 -nodes", ""),
    ] {
        openssl(
            here,
            &format!("req -x509 -newkey {key} -keyout key -subj /CN=localhost -out certificate"),
        );
        let is_refused = |key: &str| {
            let [chain, key] = ["certificate", key].map(|name| here.join(name));
            let words = format!(
                "ssl_chain_cert={},ssl_key={}",
                chain.display(),
                key.display()
            );
            let ended = run(&["--check-config", "-Z", "-o", &words], &[]);
            assert_eq!(
                ended.code == Some(0),
                message.is_empty(),
                "{}",
                ended.stderr
            );
            assert!(ended.stderr.contains(message), "{key:?}: {}", ended.stderr);
        };
        is_refused("key");
        if message == "the key is encrypted" {
            let old = "rsa -in key -passin pass:secret -aes128 -passout pass:secret -traditional -out old";
            openssl(here, old);
            is_refused("old");
        }
    }
}

#[test]
fn stalled_handshakes_do_not_delay_others_or_leak_memory() {
    let Some(_descriptors) = reserve_descriptors(300) else {
        return;
    };
    let authority = Authority::new();
    let server = Server::start(&["-t", "1", "-Z", "-o", &authority.words()]);
    let size = settled_size(server.pid());
    let slow: Vec<TcpStream> = (0..300)
        .map(|index| {
            let mut stream = tcp(server.address());
            // Half of them send an incomplete ClientHello.
            if index % 2 == 0 {
                stream.write_all(&[22, 3, 1, 2, 0, 1]).unwrap();
            }
            stream
        })
        .collect();
    let config = authority.client(None);
    let mut stream = connect(&config, server.address());
    ask(&mut stream, b"mn\r\n", b"MN\r\n");
    assert!(wait_until(|| {
        stat(&mut stream, "", "curr_connections").as_deref() == Some("301")
    }));
    let growth = resident_growth(server.pid(), size);
    assert!(growth < 300 * (32 << 10), "grew by {growth} bytes");
    drop(slow);
    assert!(wait_until(|| {
        stat(&mut stream, "", "curr_connections").as_deref() == Some("1")
    }));
}

#[test]
fn a_handshake_has_a_timeout() {
    let authority = Authority::new();
    let server = Server::start(&["-t", "1", "-Z", "-o", &authority.words()]);
    let mut slow = tcp(server.address());
    slow.write_all(&[22, 3, 1]).unwrap();
    let mut stream = connect(&authority.client(None), server.address());
    ask(&mut stream, b"mn\r\n", b"MN\r\n");
    assert!(wait_until(|| {
        stat(&mut stream, "", "curr_connections").as_deref() == Some("2")
    }));
    ask(&mut stream, b"debugtime 11\r\n", b"OK\r\n");
    let mut rest = Vec::new();
    slow.read_to_end(&mut rest).unwrap();
    assert_eq!(rest, b"");
    ask(&mut stream, b"mn\r\n", b"MN\r\n");
    let errors = stat(&mut stream, "", "ssl_handshake_errors");
    assert_eq!(errors.as_deref(), Some("1"));
}

#[test]
fn mixing_up_tls_and_plain_ports_logs_a_hint() {
    needs!("openssl");
    let authority = Authority::new();
    let server = Server::start(&["-Z", "-o", &authority.words()]);
    let mut plain = tcp(server.address());
    plain.write_all(b"get k\r\n").unwrap();
    let mut rest = Vec::new();
    // The connection is closed or reset.
    let _ = plain.read_to_end(&mut rest);
    assert!(!rest.starts_with(b"END"), "{rest:?}");
    assert!(wait_until(|| server
        .log()
        .contains("does not speak TLS on a TLS port")));
    let mut stream = connect(&authority.client(None), server.address());
    let errors = stat(&mut stream, "", "ssl_handshake_errors");
    assert_eq!(errors.as_deref(), Some("1"));
    assert!(wait_until(|| {
        stat(&mut stream, " failures", "kind:tls:count").as_deref() == Some("1")
    }));

    let server = Server::start(&[]);
    assert!(!is_served(&authority.client(None), server.address()));
    assert!(wait_until(|| server
        .log()
        .contains("attempted TLS on a plaintext port")));
    let mut command = Command::new(in_path("openssl"));
    command.args(["s_client", "-connect", &server.address().to_string()]);
    let output = command.stdin(Stdio::null()).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("wrong version number"), "{error}");
}

#[test]
fn a_tls_client_above_the_connection_limit_is_closed_without_text() {
    let authority = Authority::new();
    let flags = ["-c", "2", "-o", "maxconns_fast", "-Z", "-o"];
    let server = Server::start(&[&flags[..], &[&authority.words()]].concat());
    let config = authority.client(None);
    let mut one = connect(&config, server.address());
    let mut two = connect(&config, server.address());
    ask(&mut one, b"mn\r\n", b"MN\r\n");
    ask(&mut two, b"mn\r\n", b"MN\r\n");
    let mut third = tcp(server.address());
    let mut reply = Vec::new();
    third.read_to_end(&mut reply).unwrap();
    assert_eq!(reply, b"");
    let rejected = stat(&mut one, "", "rejected_connections");
    assert_eq!(rejected.as_deref(), Some("1"));
    // An operator gets in.
    let (address, ca) = (server.address().to_string(), authority.path("ca", "pem"));
    larder_ok(&address, &["--tls-ca", path_text(&ca), "info"]);
    drop(two);
    assert!(wait_until(|| is_served(&config, server.address())));
}

#[test]
fn certificates_are_reloaded_while_clients_connect() {
    let authority = Authority::new();
    let server = Server::start(&["-Z", "-o", &authority.words()]);
    let config = authority.client(None);
    let mut old = connect(&config, server.address());
    let key = fs::read(authority.path("server", "key")).unwrap();
    std::thread::scope(|scope| {
        let clients = scope.spawn(|| (0..60).all(|_| is_served(&config, server.address())));
        let mut round = 0;
        while !clients.is_finished() {
            // Every third time the key is invalid, and the old certificate stays.
            if round % 3 == 0 {
                replace_file(authority.path("server", "key"), "no key");
            } else {
                replace_file(authority.path("server", "key"), &key);
            }
            server.signal(Signal::HUP);
            ask(&mut old, b"mn\r\n", b"MN\r\n");
            round += 1;
        }
        assert!(clients.join().unwrap());
    });
}

/// The ports of all addresses, in the order of `-l`.
fn ports_of(server: &Server) -> Vec<u16> {
    let ports = server.ports();
    let ports = ports.lines().filter_map(|line| line.rsplit(' ').next());
    ports.filter_map(|port| port.parse().ok()).collect()
}

#[test]
fn each_address_can_have_its_own_tls_mode() {
    let authority = Authority::new();
    let server = Server::start_bare(&[
        "-p",
        "-1",
        "-l",
        "notls:127.0.0.1,btls:127.0.0.2,mtls:127.0.0.3",
        "-Z",
        "-o",
        &(authority.words() + ",ssl_session_cache"),
    ]);
    authority.sign("app");
    let ports = ports_of(&server);
    let address = |index: u8| SocketAddr::from(([127, 0, 0, index + 1], ports[usize::from(index)]));
    let (no_certificate, app) = (authority.client(None), authority.client(Some("app")));
    let mut plain = tcp(address(0));
    plain.write_all(b"mn\r\n").unwrap();
    let mut reply = [0; 4];
    plain.read_exact(&mut reply).unwrap();
    assert_eq!(reply, *b"MN\r\n");
    assert!(!is_served(&no_certificate, address(0)));
    assert!(is_served(&no_certificate, address(1)));
    // The session of the other address does not replace a certificate.
    assert!(!is_served(&no_certificate, address(2)));
    assert!(is_served(&app, address(2)));
}

#[test]
fn a_listener_that_requires_certificates_accepts_none_without_a_ca() {
    let authority = Authority::new();
    let words = authority.words();
    let without_ca: Vec<&str> = words
        .split(',')
        .filter(|word| !word.starts_with("ssl_ca_cert"))
        .collect();
    let server = Server::start_bare(&[
        "-p",
        "-1",
        "-l",
        "btls:127.0.0.1,mtls:127.0.0.2",
        "-Z",
        "-o",
        &without_ca.join(","),
    ]);
    authority.sign("app");
    let ports = ports_of(&server);
    let (no_certificate, app) = (authority.client(None), authority.client(Some("app")));
    for client in [&no_certificate, &app] {
        assert!(is_served(client, ([127, 0, 0, 1], ports[0]).into()));
        assert!(!is_served(client, ([127, 0, 0, 2], ports[1]).into()));
    }
}

#[test]
fn missing_tls_files_are_named_at_start() {
    let authority = Authority::new();
    let chain = format!(
        "ssl_chain_cert={}",
        authority.path("server", "pem").display()
    );
    let absent = format!("{chain},ssl_key=/no/such/key");
    authority.sign("other");
    let foreign = format!(
        "{chain},ssl_key={}",
        authority.path("other", "key").display()
    );
    let none = format!("{},ssl_ciphers=RC4-MD5", authority.words());
    for (words, message) in [
        (chain.as_str(), "-o ssl_key=FILE"),
        (absent.as_str(), "-o ssl_key=/no/such/key"),
        (foreign.as_str(), "-o ssl_chain_cert="),
        (none.as_str(), "-o ssl_ciphers=RC4-MD5"),
    ] {
        let ended = run(&["-u", "root", "-p", "-1", "-Z", "-o", words], &[]);
        assert_ne!(ended.code, Some(0), "{words}");
        assert!(ended.stderr.contains(message), "{}", ended.stderr);
    }
}

#[test]
fn the_admin_listener_supports_tls_and_reloads_certificates() {
    let authority = Authority::new();
    let words = authority.words();
    let words = words.split(",ssl_ca_cert").next().unwrap();
    let flags = ["-v", "--admin", "127.0.0.1:0", "--admin-tls", "-o", words];
    let server = Server::start(&flags);
    let address = admin_address(&server);
    assert!(server.log().contains("admin=https://"), "{}", server.log());
    let client = authority.client(None);
    let get = |path: &str, more: &str| {
        format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n{more}\r\n").into_bytes()
    };

    // A small and a large reply on the same connection.
    let mut stream = connect(&client, address);
    stream.write_all(&get("/healthz", "")).unwrap();
    let mut reply = vec![0; 15];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(reply, b"HTTP/1.1 200 OK");
    stream
        .write_all(&get("/", "Connection: close\r\n"))
        .unwrap();
    let mut rest = String::new();
    // Fails without a close_notify.
    stream.read_to_string(&mut rest).unwrap();
    assert!(rest.ends_with("</html>\n"), "{} bytes", rest.len());

    // Plain HTTP gets no reply. The cache port stays plain.
    let mut plain = tcp(address);
    plain.write_all(&get("/metrics", "")).unwrap();
    let mut reply = Vec::new();
    let _reset = plain.read_to_end(&mut reply);
    assert!(!reply.starts_with(b"HTTP"), "{reply:?}");
    server.connect().sync();

    let serial = || {
        let mut stream = connect(&client, address);
        stream.write_all(&get("/healthz", "")).unwrap();
        stream.read_exact(&mut [0; 15]).unwrap();
        let shown = stream.conn.peer_certificates().unwrap();
        shown[0].to_vec()
    };
    let before = serial();
    assert_eq!(serial(), before);
    authority.renew("server");
    server.signal(Signal::HUP);
    assert!(wait_until(|| serial() != before));
    let before = serial();
    authority.renew("server");
    server.connect().ask("refresh_certs\r\n", "OK\r\n");
    assert_ne!(serial(), before);

    // If the cache port uses TLS too, both certificates change or none.
    let both = Server::start(&[&flags[..], &["-Z"]].concat());
    let admin = admin_address(&both);
    let shown = || {
        [admin, both.address()].map(|address| {
            let mut stream = connect(&client, address);
            let _the_admin_listener_waits = stream.conn.complete_io(&mut stream.sock);
            stream.conn.peer_certificates().unwrap()[0].to_vec()
        })
    };
    let before = shown();
    let mut operator = connect(&client, both.address());
    replace_file(authority.path("server", "key"), "no key");
    ask(&mut operator, b"refresh_certs\r\n", b"SERVER_ERROR ");
    assert_eq!(shown(), before);
    authority.renew("server");
    let mut operator = connect(&client, both.address());
    ask(&mut operator, b"refresh_certs\r\n", b"OK\r\n");
    let after = shown();
    assert!(after[0] != before[0] && after[0] == after[1]);

    let port = free_port().to_string();
    let ended = run(
        &[
            "-u",
            "root",
            "-l",
            "127.0.0.1",
            "-p",
            &port,
            "--admin",
            "127.0.0.1:0",
            "--admin-tls",
        ],
        &[],
    );
    assert!(
        ended.stderr.contains("--admin-tls: TLS needs"),
        "{}",
        ended.stderr
    );
}
