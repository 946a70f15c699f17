//! etcd that requires client certificates, or refuses some requests.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::process::Signal;

use super::etcd::on_etcd;
use crate::support::cli::larder_ok;
use crate::support::process::{Running, wait_until};
use crate::support::server::{free_port, run};
use crate::support::third_party::{in_path, needs};
use crate::support::{Authority, Etcd, Server, fresh_address, replace_with_copy};

/// An etcd member that accepts only clients with a certificate.
struct GuardedEtcd {
    _process: Running,
    authority: Authority,
    folder: tempfile::TempDir,
    url: String,
}

impl GuardedEtcd {
    fn start(authority: Authority) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let url = format!("https://127.0.0.1:{}", free_port());
        let peer_url = format!("http://127.0.0.1:{}", free_port());
        let log = File::create(folder.path().join("log")).expect("a log file");
        let mut command = Command::new(in_path("etcd"));
        command.args(["--name=one", "--logger=zap", "--log-level=warn"]);
        command.arg("--data-dir").arg(folder.path().join("data"));
        command.args([
            "--listen-client-urls",
            &url,
            "--advertise-client-urls",
            &url,
        ]);
        command.args(["--listen-peer-urls", &peer_url]);
        command.args(["--initial-advertise-peer-urls", &peer_url]);
        command.args(["--initial-cluster", &format!("one={peer_url}")]);
        command.arg("--client-cert-auth");
        for (option, name, ending) in [
            ("--trusted-ca-file", "ca", "pem"),
            ("--cert-file", "server", "pem"),
            ("--key-file", "server", "key"),
        ] {
            command.arg(option).arg(authority.path(name, ending));
        }
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let process = Running::start(command.stderr(log));
        Self {
            _process: process,
            authority,
            folder,
            url,
        }
    }

    /// Connections that etcd has refused.
    fn refusal_count(&self) -> usize {
        let log = std::fs::read_to_string(self.folder.path().join("log"));
        log.expect("a log").matches("rejected connection").count()
    }

    #[track_caller]
    fn start_larderd(&self, more: &[String]) -> Server {
        let ca = self.authority.path("ca", "pem");
        let flags = [
            format!("-l{}", fresh_address()),
            format!("-p{}", free_port()),
            format!("--cluster-etcd={}", self.url),
            format!("--cluster-etcd-ca={}", ca.display()),
        ];
        let mut flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        flags.extend(["-U0", "-v", "--cluster-etcd-interval=100"]);
        flags.extend(more.iter().map(String::as_str));
        Server::start_unready(&flags)
    }
}

fn certificate_flags(certificate: &Path, key: &Path) -> [String; 2] {
    [
        format!("--cluster-etcd-cert={}", certificate.display()),
        format!("--cluster-etcd-key={}", key.display()),
    ]
}

#[track_caller]
fn await_log(server: &Server, words: &str) {
    let is_logged = wait_until(|| server.log().contains(words));
    assert!(is_logged, "{words}: {}", server.log());
}

#[test]
fn a_missing_client_certificate_is_logged_once_with_a_hint() {
    needs!("etcd");
    let etcd = GuardedEtcd::start(Authority::new());
    let server = etcd.start_larderd(&[]);
    await_log(&server, "--cluster-etcd-cert");
    let refused = etcd.refusal_count();
    assert!(wait_until(|| etcd.refusal_count() > refused + 20));
    let log = server.log();
    assert_eq!(log.matches("--cluster-etcd-cert").count(), 1, "{log}");
    // One more while etcd was starting.
    assert!(log.matches("clients wait").count() <= 2, "{log}");
}

#[test]
fn a_client_certificate_is_sent_to_etcd_and_read_again_on_sighup() {
    needs!("etcd");
    let etcd = GuardedEtcd::start(Authority::new());
    let [certificate, key] = ["cert", "key"].map(|name| etcd.folder.path().join(name));
    let copy = |authority: &Authority| {
        for (file, ending) in [(&certificate, "pem"), (&key, "key")] {
            replace_with_copy(authority.path("client", ending), file);
        }
    };
    let stranger = Authority::new();
    stranger.sign("client");
    etcd.authority.sign("client");
    copy(&etcd.authority);
    let server = etcd.start_larderd(&certificate_flags(&certificate, &key));
    await_log(&server, "new list");
    copy(&stranger);
    server.signal(Signal::HUP);
    await_log(&server, "check that it trusts the client certificate");
    copy(&etcd.authority);
    server.signal(Signal::HUP);
    await_log(&server, "etcd is reachable again");
}

#[test]
fn certificates_of_etcd_that_signed_themselves_are_accepted() {
    needs!("etcd", "openssl");
    let authority = Authority::new();
    authority.trust_self_signed("server");
    let etcd = GuardedEtcd::start(authority);
    let [certificate, key] = ["pem", "key"].map(|ending| etcd.authority.path("server", ending));
    let server = etcd.start_larderd(&certificate_flags(&certificate, &key));
    await_log(&server, "new list");
}

#[test]
fn client_certificates_without_their_key_are_refused_at_start() {
    let (one, other) = (Authority::new(), Authority::new());
    let [certificate, key] = ["pem", "key"].map(|ending| one.path("server", ending));
    let ca = format!("--cluster-etcd-ca={}", one.path("ca", "pem").display());
    let [certificate_flag, key_flag] = certificate_flags(&certificate, &key);
    let [_, wrong_key] = certificate_flags(&certificate, &other.path("server", "key"));
    let [no_certificate, no_key] = certificate_flags(&key, &certificate);
    for (flags, message) in [
        (&[&certificate_flag][..], "needs --cluster-etcd-key"),
        (&[&key_flag], "needs --cluster-etcd-cert"),
        (
            &[&certificate_flag, &wrong_key],
            "does not match the certificate",
        ),
        (
            &[&certificate_flag, &no_key],
            "no private key in PEM format",
        ),
        (
            &[&no_certificate, &key_flag],
            "no certificate in PEM format",
        ),
    ] {
        let mut all = vec!["-uroot", "-p-1", "--cluster-etcd=https://127.0.0.1:1", &ca];
        all.extend(flags.iter().map(|flag| flag.as_str()));
        let ended = run(&all, &[]);
        assert_ne!(ended.code, Some(0), "{flags:?}");
        assert!(
            ended.stderr.contains(message),
            "{flags:?}: {}",
            ended.stderr
        );
    }
}

/// Forwards requests to etcd, except those to the refused path.
struct Proxy {
    address: SocketAddr,
    refused: Arc<Mutex<&'static str>>,
    /// Requests by path.
    counts: Arc<Mutex<BTreeMap<String, usize>>>,
}

impl Proxy {
    /// Runs until the process ends.
    fn start(etcd: SocketAddr, refused: &'static str) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let proxy = Self {
            address: listener.local_addr().expect("an address"),
            refused: Arc::new(Mutex::new(refused)),
            counts: Arc::default(),
        };
        let (refused, counts) = (Arc::clone(&proxy.refused), Arc::clone(&proxy.counts));
        std::thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                let Some((path, request)) = read_request(&client) else {
                    continue;
                };
                *counts.lock().entry(path.clone()).or_default() += 1;
                let reply = match path == *refused.lock() {
                    // As etcd refuses the requests of a stream.
                    true => {
                        let body =
                            r#"{"error":{"code":7,"message":"etcdserver: permission denied"}}"#;
                        let size = body.len();
                        let head = "HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length:";
                        format!("{head} {size}\r\n\r\n{body}").into_bytes()
                    }
                    false => forward(etcd, &request),
                };
                // The client may have given up.
                let _gone = client.write_all(&reply);
            }
        });
        proxy
    }

    fn refuse(&self, path: &'static str) {
        *self.refused.lock() = path;
    }

    #[track_caller]
    fn await_requests(&self, path: &str, count: usize) {
        let asked = || self.counts.lock().get(path).copied().unwrap_or_default();
        let before = asked();
        assert!(wait_until(|| asked() >= before + count), "{path}");
    }
}

/// Path and text of a request, which asks to close the connection.
fn read_request(client: &TcpStream) -> Option<(String, Vec<u8>)> {
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    let mut size = 0;
    while !head.ends_with("\r\n\r\n") {
        let start = head.len();
        if reader.read_line(&mut head).ok()? == 0 {
            return None;
        }
        let line = head[start..].to_ascii_lowercase();
        if let Some(text) = line.strip_prefix("content-length:") {
            size = text.trim().parse().ok()?;
        }
    }
    let mut body = vec![0; size];
    reader.read_exact(&mut body).ok()?;
    let path = head.split(' ').nth(1)?.to_owned();
    let head = head.replacen("\r\n", "\r\nConnection: close\r\n", 1);
    Some((path, [head.as_bytes(), &body].concat()))
}

fn forward(etcd: SocketAddr, request: &[u8]) -> Vec<u8> {
    let mut reply = Vec::new();
    let mut stream = TcpStream::connect(etcd).expect("etcd to answer");
    stream.write_all(request).expect("etcd to read");
    stream.read_to_end(&mut reply).expect("a reply");
    reply
}

#[test]
fn a_node_follows_the_list_while_its_lease_is_not_renewed_and_the_reverse() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 3);
    let url = cluster.etcd().flags()[0].replace("--cluster-etcd=http://", "");
    let renewals = "/v3/lease/keepalive";
    let proxy = Proxy::start(url.parse().expect("an address"), renewals);
    let by_proxy = format!("--cluster-etcd=http://{}", proxy.address);
    cluster[0].start_unready(&[]);
    cluster[1].start_unready(&[&by_proxy]);
    cluster.await_list(&[0, 1]);
    cluster[1].await_log("etcd refused the request: etcdserver: permission denied");
    cluster[2].start_unready(&[]);
    cluster.await_list(&[0, 1, 2]);
    assert_eq!(cluster[1].log().matches("permission denied").count(), 1);

    // On a busy host the lease has expired by now, and the node needs the list to get a new one.
    proxy.refuse("");
    proxy.await_requests(renewals, 3);
    proxy.refuse("/v3/kv/range");
    proxy.await_requests("/v3/kv/range", 3);
    proxy.await_requests(renewals, 3);
    cluster.await_list(&[0, 1, 2]);
}

#[test]
fn a_standby_node_that_is_removed_before_it_has_a_lease_does_not_join_again() {
    needs!("etcd");
    let mut cluster = on_etcd(Etcd::start(fresh_address(), 1), 2);
    let url = cluster.etcd().flags()[0].replace("--cluster-etcd=http://", "");
    let proxy = Proxy::start(url.parse().expect("an address"), "");
    let by_proxy = format!("--cluster-etcd=http://{}", proxy.address);
    cluster[0].start_unready(&[]);
    cluster[1].start_unready(&[&by_proxy, "--standby"]);
    let first = cluster[0].address().to_string();
    larder_ok(&first, &["cluster", "join", &cluster.nodes(&[1])]);
    cluster.await_list(&[0, 1]);

    cluster[1].stop(Signal::KILL);
    proxy.refuse("/v3/lease/grant");
    cluster[1].start_unready(&[&by_proxy, "--standby"]);
    cluster[1].await_log("permission denied");
    larder_ok(&first, &["cluster", "leave", "cache-02.example"]);
    cluster.await_list(&[0]);
    proxy.refuse("");
    proxy.await_requests("/v3/kv/range", 5);
    cluster.await_list(&[0]);
}
