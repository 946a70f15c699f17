//! Sends failing requests through real sessions, and checks the counts and the diagnosis.

use std::path::Path;
use std::task::Waker;

use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use crate::config::Config;
use crate::diagnosis::{self, Diagnosis, Severity};
use crate::session::stats::diagnosis::health;
use crate::session::testing::{TestClient, TestServer, packet, replies};
use crate::session::{ServerControl, ServerStats};
use crate::stats::failures::FailureKind;
use crate::stats::recent::PERIOD_S;

const USERS: &str = "op:secret\nshop:secret\nslow:secret\nadmin:secret\nuser op +@all\n\
    user shop +@read +@write ~shop:*\nuser slow +@read +@write rate=2\nuser admin +@admin\n";

const ITEM_SIZE_MAX: u32 = 1 << 20;

/// A server whose client with the ID N has the address 10.0.0.N. Client 1 is busy, and all others send little.
struct Hosts;

impl ServerControl for Hosts {
    fn shutdown(&self, _graceful: bool) {}
    fn set_verbosity(&self, _level: u8) {}
    fn waker(&self, _worker: usize, _connection: usize) -> Waker {
        Waker::noop().clone()
    }
    fn stats(&self) -> ServerStats {
        ServerStats::default()
    }
    fn client_address(&self, descriptor: u64) -> String {
        format!("10.0.0.{descriptor}")
    }
    fn client_requests(&self, descriptor: u64) -> u64 {
        static BUSY: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        match descriptor {
            1 => BUSY.fetch_add(1000, std::sync::atomic::Ordering::Relaxed),
            _ => 0,
        }
    }
}

fn with_hosts(mut server: TestServer) -> TestServer {
    server.shared.server = Box::new(Hosts);
    pass(&server, 0);
    server
}

fn open_server() -> TestServer {
    with_hosts(TestServer::new(Config::default()))
}

fn locked_server() -> TestServer {
    with_hosts(TestServer::with_users(USERS, |_| {}))
}

/// Lets time pass, and takes the reading that maintenance would take.
fn pass(server: &TestServer, seconds: u32) {
    server.advance(seconds);
    server.shared.record_at(server.context().now);
}

/// Counts successful requests without the time that it takes to send them.
fn succeed(server: &TestServer, requests: u64) {
    server.context().counters.requests.add(requests);
}

fn diagnoses(server: &TestServer) -> Vec<Diagnosis> {
    diagnosis::examine(&health::metrics(&server.shared, server.context().now))
}

fn diagnosis(server: &TestServer) -> Diagnosis {
    let mut all = diagnoses(server).into_iter();
    all.find(|it| it.subject == "failures").unwrap()
}

fn counted(server: &TestServer) -> Vec<(FailureKind, u64)> {
    let counts = server.shared.registry.totals().failures;
    let kinds = FailureKind::ALL.into_iter().zip(counts);
    kinds.filter(|(_, count)| *count > 0).collect()
}

fn oversized_set(key: &str, option: &str) -> Vec<u8> {
    let size = ITEM_SIZE_MAX as usize + 1;
    let line = format!("set {key} 0 0 {size}{option}\r\n");
    [line.as_bytes(), &vec![b'x'; size], b"\r\n"].concat()
}

#[test]
fn each_failure_is_counted_once_under_its_kind() {
    use FailureKind::*;
    let long_key = format!("get a {}\r\n", "k".repeat(300));
    let cases: [(Vec<u8>, FailureKind); 16] = [
        (b"nonsense\r\n".into(), UnknownCommand),
        (b"incr n x noreply\r\n".into(), Malformed),
        (b"set k 0 0 1\r\nabc".into(), Malformed),
        (b"set k 0 0 x\r\nvalue\r\n".into(), Malformed),
        (b"mg k q v v\r\n".into(), Malformed),
        (long_key.into(), Malformed),
        (
            b"set k 0 0 1\r\nx\r\nincr k 1 noreply\r\n".into(),
            NonNumeric,
        ),
        (b"set k 0 0 1\r\nx\r\nma k q\r\n".into(), NonNumeric),
        (oversized_set("k", ""), TooLarge),
        (oversized_set("k", " noreply"), TooLarge),
        (packet(0x11, &[0; 8], b"k", &vec![0; 2 << 20]), TooLarge),
        (packet(0x7f, b"", b"", b""), UnknownCommand),
        (packet(0x00, b"", b"", b""), Malformed),
        (b"GET / HTTP/1.1\r\n".into(), ProtocolError),
        (b"shutdown\r\n".into(), Disabled),
        (b"cache_memlimit 1 noreply\r\n".into(), Rejected),
    ];
    for (request, kind) in cases {
        let server = open_server();
        server.client(1).send(&request);
        let shown = request[..request.len().min(40)].escape_ascii();
        assert_eq!(counted(&server), [(kind, 1)], "{shown}");
    }
}

#[test]
fn denied_limited_and_unauthenticated_requests_are_counted() {
    let server = locked_server();
    let mut shop = server.client_of("shop");
    shop.request("get a\r\nget shop:a b c\r\ndelete a noreply\r\nflush_prefix a noreply\r\n");
    shop.send(&oversized_set("a", " noreply"));
    server
        .client_of("slow")
        .request("get a\r\nget a\r\nget a\r\nget a b\r\n");
    server.client(2).request("get a\r\nset a 0 0 1\r\nx\r\n");
    server.client(3).request("set a 0 0 6\r\nop bad\r\n");
    server.client(0).datagram(b"get a\r\n");
    let expected = [
        (FailureKind::Denied, 5),
        (FailureKind::RateLimited, 2),
        (FailureKind::Unauthenticated, 2),
        (FailureKind::LoginFailed, 1),
        (FailureKind::Datagram, 1),
    ];
    assert_eq!(counted(&server), expected);
}

#[test]
fn misses_unmet_conditions_and_probes_are_not_failures() {
    let server = locked_server();
    let mut shop = server.client_of("shop");
    shop.request("get shop:a\r\ndelete shop:a\r\nincr shop:a 1\r\nreplace shop:a 0 0 1\r\nx\r\n");
    shop.request("set shop:a 0 0 1\r\nx\r\nadd shop:a 0 0 1\r\nx\r\ncas shop:a 0 0 1 999\r\nx\r\n");
    shop.request("stats recent\r\nstats hotkeys\r\nstats newer\r\nconfig get cluster\r\n");
    server.client_of("shop").send(&packet(0x20, b"", b"", b""));
    server.client(2).request("version\r\nstats\r\n");
    assert_eq!(counted(&server), []);
    assert_eq!(diagnosis(&server).severity, Severity::Fine);
}

#[test]
fn an_outage_is_critical_within_a_minute_and_ends_after_a_few() {
    let server = locked_server();
    for _ in 0..100 {
        succeed(&server, 1000);
        pass(&server, 10);
    }
    let mut shop = server.client_of("shop");
    for _ in 0..5 {
        shop.request(&"get shop2:page\r\n".repeat(1000));
        pass(&server, 10);
    }
    let first = diagnoses(&server).remove(0);
    assert_eq!(
        (first.subject, first.severity),
        ("failures", Severity::Critical)
    );
    assert_eq!(
        first.seen,
        "permission denied by an ACL: 5,000 of 6,000 requests (83.3 %) in the last 60 seconds; \
         user shop, client 10.0.0.1"
    );
    pass(&server, PERIOD_S);
    assert_eq!(diagnosis(&server).severity, Severity::Fine);
}

/// Sends `request` from this client every two seconds for a minute, on a server with a million other requests.
fn among_a_million(client: u64, request: &[u8]) -> Diagnosis {
    let server = open_server();
    let mut client = server.client(client);
    for _ in 0..30 {
        succeed(&server, 33_333);
        client.send(request);
        pass(&server, 2);
    }
    diagnosis(&server)
}

#[test]
fn a_small_share_is_a_warning_only_if_one_client_or_key_keeps_failing() {
    assert_eq!(among_a_million(1, b"nonsense\r\n").severity, Severity::Note);
    let broken = among_a_million(2, b"nonsense\r\n");
    assert_eq!(broken.severity, Severity::Warning);
    assert!(broken.seen.ends_with("client 10.0.0.2"), "{broken:?}");
    let large = among_a_million(1, &oversized_set("catalog", ""));
    assert_eq!(large.severity, Severity::Warning);
    let culprits = "client 10.0.0.1, key catalog, a value of 1,048,577 bytes";
    assert!(large.seen.ends_with(culprits), "{large:?}");
    assert!(large.fix.text.starts_with("raise -I"), "{large:?}");
}

#[test]
fn oversized_values_are_reported_under_both_subjects() {
    let server = open_server();
    server.client(1).send(&oversized_set("catalog", ""));
    pass(&server, 2);
    let mut found = diagnoses(&server);
    found.retain(|it| it.seen.contains("larger than -I"));
    let subjects: Vec<_> = found.iter().map(|it| it.subject).collect();
    assert_eq!(subjects, ["failures", "stores"]);
}

#[test]
fn clients_and_keys_are_shown_only_to_users_who_may_list_them() {
    let server = locked_server();
    server
        .client_of("shop")
        .send(&oversized_set("shop:secret", ""));
    for (user, sees_client, sees_key) in [
        ("op", true, true),
        ("admin", true, false),
        ("shop", false, false),
    ] {
        let report = server.client_of(user).request("stats failures\r\n");
        assert!(
            report.contains("STAT kind:too_large:count 1\r\n"),
            "{report}"
        );
        assert_eq!(report.contains("10.0.0.1"), sees_client, "{user}");
        assert_eq!(report.contains(":user shop"), sees_client, "{user}");
        assert_eq!(report.contains("secret"), sees_key, "{user}");
    }
}

#[test]
fn sessions_write_errors_only_through_functions_that_count_them() {
    /// Files that count the errors which they write themselves, or that write only answers to probes.
    const EXCEPTIONS: [(&str, usize); 4] = [
        ("datagram.rs", 3),
        ("value/data_block.rs", 1),
        ("command/legacy_cluster_item.rs", 1),
        ("command/config.rs", 2),
    ];
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/session");
    let mut paths = vec![root.clone()];
    while let Some(path) = paths.pop() {
        let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
        if name == "failures" || name.contains("test") {
            continue;
        }
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let code = text.split("mod tests {").next().unwrap();
        let writers = [
            ".reply()",
            "ProtocolError::reply",
            ".error(out",
            ".error(ctx",
            "reply::error(",
        ];
        let uses: usize = writers
            .iter()
            .map(|writer| code.matches(writer).count())
            .sum();
        let allowed = EXCEPTIONS.iter().find(|(file, _)| *file == name);
        assert_eq!(uses, allowed.map_or(0, |(_, uses)| *uses), "{name}");
    }
}

/// Who sends a request of the random mixes.
#[derive(Clone, Copy, Debug)]
enum Sender {
    Text,
    Binary,
    RateLimited,
    Unauthenticated,
}

/// Requests with exactly one reply each. The first seven succeed.
fn catalog() -> Vec<(Sender, Vec<u8>)> {
    let text = |request: &str| (Sender::Text, request.as_bytes().to_vec());
    let binary =
        |opcode, extras: &[u8], key: &[u8]| (Sender::Binary, packet(opcode, extras, key, b""));
    vec![
        text("get shop:text shop:absent shop:other\r\n"),
        text("add shop:text 0 0 1\r\nx\r\n"),
        text("cas shop:text 0 0 1 99999999\r\nx\r\n"),
        text("mg shop:absent v\r\n"),
        text("ms shop:new 1\r\nx\r\n"),
        binary(0x00, b"", b"shop:text"),
        binary(0x04, b"", b"shop:absent"),
        text("get other\r\n"),
        text("get shop:text other\r\n"),
        text("ms other 1\r\nx\r\n"),
        text("incr shop:text 1\r\n"),
        text("ma shop:text\r\n"),
        text("touch shop:text soon\r\n"),
        text("mg shop:text v v\r\n"),
        text("set shop:k 0 0 1\r\nabc"),
        text("verbosity 0\r\n"),
        text("nonsense\r\n"),
        binary(0x00, b"", b"other"),
        binary(0x05, &[0; 20], b"shop:text"),
        binary(0x7f, b"", b""),
        (Sender::RateLimited, b"get a\r\n".to_vec()),
        (Sender::Unauthenticated, b"get a\r\n".to_vec()),
    ]
}

/// Judges a reply as a client would.
fn is_error(reply: &[u8]) -> bool {
    match reply.first() {
        Some(0x81) => ![0, 1, 2, 5].contains(&replies(reply)[0].1),
        _ => String::from_utf8_lossy(reply).contains("ERROR"),
    }
}

/// Sends the requests at these positions of the catalog within a minute. Returns how many got an error.
fn send_mix(server: &TestServer, mix: &[usize]) -> usize {
    let catalog = catalog();
    let mut clients: [TestClient<'_>; 3] =
        ["shop", "shop", "slow"].map(|user| server.client_of(user));
    clients[0].expect_reply("set shop:text 0 0 1\r\nx\r\n", "STORED\r\n");
    let mut errors = 0;
    for part in mix.chunks(mix.len().div_ceil(5)) {
        for (sender, request) in part.iter().map(|index| &catalog[*index]) {
            let reply = match sender {
                Sender::Unauthenticated => server.client(2).send(request),
                Sender::Text | Sender::Binary | Sender::RateLimited => {
                    clients[*sender as usize].send(request)
                }
            };
            errors += usize::from(is_error(&reply));
        }
        pass(server, 10);
    }
    errors
}

#[test]
fn doctor_warns_whenever_more_than_five_percent_of_the_requests_fail() {
    let failing = prop::sample::subsequence((7..catalog().len()).collect::<Vec<_>>(), 1..8);
    let share = prop_oneof![Just(0), 3..12_u8, 0..=100_u8];
    let draws = prop::collection::vec((0..100_u8, 0..1000_usize), 100..300);
    let config = ProptestConfig {
        cases: 100,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let mixes = (failing, share, draws, 0..1_000_000_u64);
    let result = runner.run(&mixes, |(failing, percent, draws, earlier_requests)| {
        let choose = |(draw, pick): &(u8, usize)| {
            if *draw < percent {
                failing[pick % failing.len()]
            } else {
                pick % 7
            }
        };
        let mix: Vec<usize> = draws.iter().map(choose).collect();
        let server = locked_server();
        succeed(&server, earlier_requests);
        pass(&server, 10);
        pass(&server, 60);
        let errors = send_mix(&server, &mix);
        let counted: u64 = counted(&server).iter().map(|(_, count)| count).sum();
        prop_assert_eq!(counted, errors as u64);
        let severity = diagnosis(&server).severity;
        if errors * 100 > mix.len() * 5 {
            prop_assert!(severity >= Severity::Warning, "{errors} of {}", mix.len());
        } else if errors == 0 {
            prop_assert_eq!(severity, Severity::Fine);
        }
        Ok(())
    });
    result.unwrap();
}
