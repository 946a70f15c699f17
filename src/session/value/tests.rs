//! Tests of replies with several pinned values.

use proptest::prelude::*;

use crate::config::Config;
use crate::limits::{COPY_SIZE_MAX, KEY_SIZE_MAX, OUTPUT_SIZE_HIGH, VALUE_TRANSFER_SIZE_HIGH};
use crate::session::Next;
use crate::session::testing::{TestClient, TestServer, packet, replies};

const LARGE: usize = 40_000;

/// Stores a value that differs by key and position, and returns its part of the reply to a `get`.
fn set(client: &mut TestClient<'_>, key: &str, size: usize) -> String {
    let period = format!("<{key}>0123456789abcdefg");
    let value = &period.repeat(size / period.len() + 1)[..size];
    let reply = client.request(&format!("set {key} 0 0 {size}\r\n{value}\r\n"));
    assert_eq!(reply, "STORED\r\n");
    format!("VALUE {key} 0 {size}\r\n{value}\r\n")
}

/// Answers `input`, and returns the bytes of each write. A write with pinned values takes at most `room()` bytes.
fn writes(server: &TestServer, mut input: &[u8], mut room: impl FnMut() -> usize) -> Vec<Vec<u8>> {
    let mut client = server.client(2);
    let context = server.context();
    let mut writes = Vec::new();
    loop {
        let mut output = Vec::new();
        let driven = client.session.drive(&context, None, input, &mut output);
        input = &input[driven.consumed..];
        if driven.next == Next::SendValue {
            client.session.send_value(&context, &mut output, |parts| {
                let parts: Vec<&[u8]> = parts.iter().map(|part| &**part).collect();
                let mut bytes = parts.concat();
                bytes.truncate(room());
                let size = bytes.len();
                writes.push(bytes);
                size
            });
        }
        let held_size = output.len() + client.session.held_output_size();
        assert!(held_size < OUTPUT_SIZE_HIGH + COPY_SIZE_MAX + 100);
        if !output.is_empty() {
            writes.push(output);
        }
        if matches!(driven.next, Next::Read { .. } | Next::Close | Next::Abort) {
            return writes;
        }
    }
}

fn whole_writes(server: &TestServer, input: &[u8]) -> Vec<Vec<u8>> {
    writes(server, input, || usize::MAX)
}

/// A client that has sent a request, and reads nothing.
fn stalled<'s>(server: &'s TestServer, request: &str) -> TestClient<'s> {
    let mut client = server.client(3);
    let session = &mut client.session;
    let driven = session.drive(&server.context(), None, request.as_bytes(), &mut Vec::new());
    assert_eq!(driven.next, Next::SendValue);
    client
}

#[test]
fn a_multiget_of_large_values_takes_one_write_in_every_protocol() {
    let server = TestServer::new(Config::default());
    let [a, b, c] = [("a", LARGE), ("b", 10), ("c", LARGE)]
        .map(|(key, size)| set(&mut server.client(1), key, size));
    let request = format!("get a{} b c\r\n", " missing".repeat(40));
    assert!(whole_writes(&server, request.as_bytes()) == [format!("{a}{b}{c}END\r\n").as_bytes()]);

    let meta = whole_writes(&server, b"mg a v\r\nmg b v\r\nmg c v\r\nmn\r\n");
    assert_eq!(meta.len(), 1);
    assert!(meta[0].len() > 2 * LARGE && meta[0].ends_with(b"\r\nMN\r\n"));

    let getq = |key| packet(0x09, b"", key, b"");
    let noop = packet(0x0a, b"", b"", b"");
    let binary = whole_writes(
        &server,
        &[getq(b"a"), getq(b"b"), getq(b"c"), noop].concat(),
    );
    assert_eq!(binary.len(), 1);
    let sizes: Vec<_> = replies(&binary[0]).iter().map(|it| it.2.len()).collect();
    assert_eq!(sizes, [4 + LARGE, 4 + 10, 4 + LARGE, 0]);
}

#[test]
fn the_end_of_a_multiget_is_sent_with_a_value_that_fills_the_output() {
    let server = TestServer::new(Config::default());
    for (size, request) in [(30_000, "get k k k\r\n"), (500_000, "get missing k\r\n")] {
        set(&mut server.client(1), "k", size);
        assert_eq!(whole_writes(&server, request.as_bytes()).len(), 1);
    }
}

#[test]
fn a_no_op_is_sent_with_the_value_before_it() {
    let server = TestServer::new(Config::default());
    let binary = [packet(0x09, b"", b"k", b""), packet(0x0a, b"", b"", b"")].concat();
    for size in [LARGE, 700_000] {
        let value = set(&mut server.client(1), "k", size);
        let text = whole_writes(&server, b"get k\r\nmn\r\n");
        assert!(
            text == [format!("{value}END\r\nMN\r\n").as_bytes()],
            "{size}"
        );
        let packets = whole_writes(&server, &binary);
        assert_eq!((packets.len(), replies(&packets[0]).len()), (1, 2));
    }
}

#[test]
fn clients_that_do_not_read_share_the_bound_on_further_pins() {
    let server = TestServer::new(Config::default());
    set(&mut server.client(1), "k", LARGE);
    let request = format!("get{}\r\n", " k".repeat(100));
    let pin_count = |client: &TestClient<'_>| client.session.unsent_value_size() / LARGE;
    let full_count = VALUE_TRANSFER_SIZE_HIGH.div_ceil(LARGE);
    let clients: Vec<_> = (0..200).map(|_| stalled(&server, &request)).collect();
    assert!(clients[..2].iter().all(|it| pin_count(it) == full_count));
    assert!(clients[3..].iter().all(|it| pin_count(it) == 1));
    drop(clients);
    assert_eq!(pin_count(&stalled(&server, &request)), full_count);
}

#[test]
fn an_exceeded_rate_limit_follows_the_gathered_values_and_ends_its_line() {
    let server = TestServer::with_users(
        "root:pw\nuser root +@all\napp:pw\nuser app +@all rate=2\n",
        |_| (),
    );
    let mut client = server.client_of("app");
    let k = set(&mut server.client_of("root"), "k", LARGE);
    let reply = client.request("get k k k k\r\nquit\r\n");
    assert!(reply == format!("{k}{k}SERVER_ERROR rate limit exceeded\r\n"));
    assert!(client.is_closed());
}

#[test]
fn gathered_values_are_sent_before_the_connection_closes() {
    let server = TestServer::new(Config::default());
    let k = set(&mut server.client(1), "k", LARGE);
    let reply = whole_writes(&server, b"get k\r\nget k\r\nquit\r\nget k\r\n").concat();
    assert!(reply == format!("{k}END\r\n{k}END\r\n").as_bytes());
    let endless = format!("get k k {}", "x".repeat(10 * KEY_SIZE_MAX));
    let reply = whole_writes(&server, endless.as_bytes()).concat();
    assert!(reply == format!("{k}{k}CLIENT_ERROR bad command line format\r\n").as_bytes());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn a_reply_is_the_same_wherever_the_socket_cuts_it(
        lines in prop::collection::vec((prop::collection::vec(0..5_usize, 1..12), any::<bool>()), 1..5),
        rooms in prop::collection::vec(prop_oneof![0..40_usize, LARGE..LARGE + 60, 0..900_000_usize], 1..9),
    ) {
        let server = TestServer::new(Config::default());
        let sizes = [10, 30_000, LARGE, LARGE + 1, 300_000].into_iter().enumerate();
        let mut hits: Vec<_> = sizes.map(|(key, size)| set(&mut server.client(1), &key.to_string(), size)).collect();
        let mut request = String::new();
        let mut expected = String::new();
        for (keys, deletes) in lines {
            request += "get";
            for &key in &keys {
                request += &format!(" {key}");
                expected += &hits[key];
            }
            request += "\r\n";
            expected += "END\r\n";
            if deletes {
                request += &format!("delete {} noreply\r\n", keys[0]);
                hits[keys[0]].clear();
            }
        }
        let mut rooms = rooms.into_iter().chain([100_000]).cycle();
        let reply = writes(&server, request.as_bytes(), || rooms.next().unwrap()).concat();
        prop_assert!(reply == expected.as_bytes());
    }
}
