//! The table of client hosts: their share of the requests, their use of TLS, and their certificates.
#![allow(
    clippy::unwrap_used,
    reason = "a test that cannot be set up has failed"
)]

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use socket2::{Domain, Socket, Type};

use super::Site;
use crate::admin::{admin_address, get, scrape};
use crate::support::cli::{larder, larder_json};
use crate::support::process::{test_timeout, wait_until};
use crate::support::{Authority, Client, Server, path_text};

/// Connects from 127.0.0.`host`.
fn connect(host: u8, server: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    let local = SocketAddr::from(([127, 0, 0, host], 0));
    socket.bind(&local.into()).unwrap();
    socket.connect(&server.into()).unwrap();
    socket.set_read_timeout(Some(test_timeout())).unwrap();
    socket.into()
}

fn secure(stream: TcpStream, config: Arc<ClientConfig>) -> impl Read + Write + use<> {
    let name = ServerName::try_from("localhost").unwrap();
    StreamOwned::new(ClientConnection::new(config, name).unwrap(), stream)
}

fn send_requests<S: Read + Write>(mut stream: S, count: usize) -> S {
    stream.write_all(&b"mn\r\n".repeat(count)).unwrap();
    stream.read_exact(&mut vec![0; 4 * count]).unwrap();
    stream
}

/// A server with a plain and a TLS port. The operator uses TLS, from 127.0.0.1.
struct MixedServer {
    authority: Authority,
    server: Server,
    tls: SocketAddr,
}

impl MixedServer {
    fn start(flags: &[&str]) -> Self {
        let authority = Authority::new();
        let more = ["-v", "--admin", "127.0.0.1:0", "-o", "ssl_verify_mode=1"];
        let (server, tls) = Server::start_with_tls_port(&authority, &[flags, &more].concat());
        Self {
            authority,
            server,
            tls,
        }
    }

    fn larder(&self, words: &[&str]) -> String {
        let ca = self.authority.path("ca", "pem");
        let words = [&["--tls-ca", path_text(&ca)], words].concat();
        let output = larder(&self.tls.to_string(), &words, b"");
        let text = String::from_utf8(output.stdout).unwrap();
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    fn await_doctor(&self, is_expected: impl Fn(&str) -> bool) -> String {
        let mut text = String::new();
        let has_come = wait_until(|| {
            text = self.larder(&["doctor"]);
            is_expected(&text)
        });
        assert!(has_come, "{text}");
        text
    }

    fn use_certificate(&self, host: u8, name: &str) -> impl Read + Write + use<> {
        let config = self.authority.client(Some(name));
        send_requests(secure(connect(host, self.tls), config), 1)
    }

    /// Waits until the server has closed all connections but `open`, and then moves its clock.
    fn pass_time(&self, open: u64, seconds: u32) {
        let mut client = self.server.connect();
        client.await_stat("curr_connections", |count| count == open + 1);
        client.ask(format!("debugtime +{seconds}\r\n"), "OK\r\n");
    }
}

#[test]
fn a_flood_on_short_connections_is_not_blamed_on_a_lasting_one() {
    let mut site = Site::start(&[]);
    let address = site.server.address();
    site.pass_ten_seconds();
    let steady = connect(2, address);
    for _ in 0..20 {
        send_requests(connect(66, address), 1900);
        send_requests(&steady, 100);
    }
    site.pass_ten_seconds();
    let text = String::from_utf8(site.doctor(&[]).stdout).unwrap();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(text.contains("95 % are from 127.0.0.66"), "{text}");
    let hosts = larder_json(&address.to_string(), &["stats", "hosts"]);
    assert_eq!(hosts["host:1:addr"], "127.0.0.66", "{hosts}");
    assert_eq!(hosts["host:1:requests"], 38_000, "{hosts}");
    assert_eq!(hosts["host:2:requests"], 2000, "{hosts}");
}

#[test]
fn only_hosts_that_have_sent_a_request_over_tcp_count_as_plaintext() {
    let site = MixedServer::start(&[]);
    let plain = site.server.address();
    let _silent = connect(4, plain);
    drop(connect(5, plain));
    let secured = || secure(connect(6, site.tls), site.authority.client(None));
    send_requests(secured(), 1);
    let _secured = send_requests(secured(), 1);
    let _lasting = send_requests(connect(2, plain), 1);
    send_requests(connect(3, plain), 1);

    let has_closed = |text: &str| {
        text.split("127.0.0.3 (")
            .nth(1)
            .is_some_and(|rest| rest.split_once(')').unwrap().0.ends_with("ago"))
    };
    let text = site.await_doctor(has_closed);
    assert!(text.contains("came from 127.0.0.2 ("), "{text}");
    assert!(text.contains("still connected), 127.0.0.3 ("), "{text}");
    let admin = admin_address(&site.server);
    let metrics = scrape(admin);
    assert_eq!(metrics.value("larder_plaintext_hosts"), 2.0);
    assert!(metrics.value("larder_plaintext_host_idle_seconds{host=\"127.0.0.3\"}") < 300.0);
    let clients = site.larder(&["clients"]);
    let (_, hosts) = clients.split_once("LAST WITHOUT TLS").expect(&clients);
    assert!(hosts.contains(" 127.0.0.3 "), "{clients}");

    let listed: serde_json::Value =
        serde_json::from_str(&site.larder(&["clients", "--json"])).unwrap();
    for (host, tls) in [("127.0.0.2:", "no"), ("127.0.0.6:", "yes")] {
        let mut all = listed.as_array().unwrap().iter();
        let client = all.find(|it| it["addr"].as_str().unwrap().contains(host));
        assert_eq!(client.unwrap()["tls"], tls);
    }
}

#[test]
fn a_client_of_a_unix_socket_is_not_plaintext() {
    let server = Server::start_bare(&["-s", "FOLDER/socket"]);
    let mut client = Client::unix(&server.socket());
    client.ask("mn\r\ndebugtime +10\r\nmn\r\n", "MN\r\nOK\r\nMN\r\n");
    assert!(wait_until(|| client
        .find_stat("stats hosts", "host:1:idle_s")
        .is_some()));
    let hosts = client.list("stats hosts").join("\n");
    assert!(hosts.contains("host:1:addr unix"), "{hosts}");
    assert!(!hosts.contains("plaintext_idle_s"), "{hosts}");
}

#[test]
fn a_client_certificate_is_announced_until_every_host_has_renewed_it() {
    const WARNING: &str = "the client certificate `CN=shop` expires in";
    let site = MixedServer::start(&[]);
    site.authority.sign_for("shop", Duration::from_secs(86_400));
    site.use_certificate(2, "shop");
    let pool = site.use_certificate(3, "shop");
    site.await_doctor(|text| text.contains(WARNING) && text.contains("one of 2 hosts"));
    let metrics = scrape(admin_address(&site.server));
    let series = "larder_tls_client_certificate_not_after_timestamp_seconds{subject=\"CN=shop\"}";
    assert!(metrics.value(series) > 0.0);

    site.authority.renew("shop");
    site.use_certificate(2, "shop");
    site.pass_time(1, 700);
    let text = site.await_doctor(|text| !text.contains("one of 2 hosts"));
    assert!(text.contains(WARNING), "{text}");
    assert!(text.contains("ago by 127.0.0.3"), "{text}");

    drop(pool);
    site.use_certificate(3, "shop");
    site.pass_time(0, 700);
    site.await_doctor(|text| text.contains("TLS certificate") && !text.contains(WARNING));
}

#[test]
fn public_metrics_name_no_host_and_no_subject() {
    let site = MixedServer::start(&["--public-metrics"]);
    site.use_certificate(2, "server");
    send_requests(connect(3, site.server.address()), 1);
    site.pass_time(0, 10);
    let page = get(admin_address(&site.server), "/metrics").body;
    assert!(page.contains("idle_seconds{host=\"hidden\"}"), "{page}");
    assert!(page.contains("seconds{subject=\"hidden\"}"), "{page}");
    assert!(
        !page.contains("127.0.0.3") && !page.contains("CN="),
        "{page}"
    );
}
