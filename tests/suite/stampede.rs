//! Stampede protection with `--wait`: two clients compute a missing value, and the others wait until it is stored.

use std::io::Write;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use rustix::process::Signal;

use crate::acl::log_in;
use crate::connections::port_of;
use crate::support::packet::Packet;
use crate::support::process::{test_timeout, wait_until};
use crate::support::third_party::{needs, python, root, run};
use crate::support::{Authority, Client, Server, path_text, text_file};

/// No test waits this long.
const LONG: &str = "page:=60000";

/// Two clients get a miss, so that others wait. Returns one of them.
fn compute(server: &Server, key: &str) -> Client {
    let (mut other, mut owner) = (server.connect(), server.connect());
    for client in [&mut other, &mut owner] {
        client.ask(format!("get {key}\r\n"), "END\r\n");
    }
    owner
}

/// A larderd on which clients compute `page:1`.
fn computing(flags: &[&str]) -> (Server, Client) {
    let server = Server::start(&[&["--wait", LONG], flags].concat());
    let owner = compute(&server, "page:1");
    (server, owner)
}

#[track_caller]
fn await_waiting(client: &mut Client, count: &str) {
    let has_count = || {
        client
            .find_stat("stats larder", "waiting_clients")
            .as_deref()
            == Some(count)
    };
    assert!(wait_until(has_count), "not {count} waiting clients");
}

#[test]
fn each_kind_of_get_waits_for_the_value() {
    let packets = |packets: &[Packet]| {
        packets
            .iter()
            .flat_map(|it| it.bytes(7))
            .collect::<Vec<u8>>()
    };
    let get = |opcode: u8| Packet::new(opcode, "page:1");
    for (request, reply) in [
        (
            b"get page:1\r\n".to_vec(),
            "VALUE page:1 0 3\r\nnew\r\nEND\r\n",
        ),
        (
            b"gat 100 page:1\r\n".to_vec(),
            "VALUE page:1 0 3\r\nnew\r\nEND\r\n",
        ),
        (
            b"get other page:1\r\n".to_vec(),
            "VALUE page:1 0 3\r\nnew\r\nEND\r\n",
        ),
        (b"mg page:1 v\r\n".to_vec(), "VA 3\r\nnew\r\n"),
        (b"mg cGFnZTox b v\r\n".to_vec(), "VA 3\r\nnew\r\n"),
        (
            b"mg other v q\r\nmg page:1 v q\r\nmn\r\n".to_vec(),
            "VA 3\r\nnew\r\nMN\r\n",
        ),
        (packets(&[get(0x00)]), "new"),
        (packets(&[get(0x0d), Packet::new(0x0a, "")]), "page:1new"),
    ] {
        let (server, mut owner) = computing(&[]);
        let mut waiter = server.connect();
        waiter.send(&request);
        await_waiting(&mut owner, "1");
        owner.ask("set page:1 0 0 3\r\nnew\r\n", "STORED\r\n");
        if request[0] == 0x80 {
            // A header, four bytes of flags, and the rest.
            assert!(waiter.take(28 + reply.len()).ends_with(reply.as_bytes()));
        } else {
            waiter.expect(reply);
        }
        await_waiting(&mut owner, "0");
        let hits = owner.find_stat("stats larder", "wait_hits");
        assert_eq!(hits.as_deref(), Some("1"));
    }
}

#[test]
fn a_further_request_on_the_connection_ends_the_wait() {
    let (server, mut owner) = computing(&[]);
    let mut waiter = server.connect();
    waiter.send("get page:1\r\n");
    await_waiting(&mut owner, "1");
    waiter.ask("set page:1 0 0 3\r\nnew\r\n", "END\r\nSTORED\r\n");
    // Requests that arrive together never wait.
    owner.ask("delete page:1\r\nget page:1\r\n", "DELETED\r\nEND\r\n");
}

#[test]
fn a_client_that_ends_its_requests_gets_the_value_too() {
    let (server, mut owner) = computing(&["--idle-timeout", "2"]);
    let mut waiter = server.connect();
    waiter.send("get page:1\r\n");
    waiter.finish_sending();
    await_waiting(&mut owner, "1");
    // It is not idle while it waits. The owner is, and so may be disconnected.
    owner.ask("debugtime +5\r\n", "OK\r\n");
    server
        .connect()
        .ask("set page:1 0 0 3\r\nnew\r\n", "STORED\r\n");
    waiter.expect("VALUE page:1 0 3\r\nnew\r\nEND\r\n");
    waiter.expect_close();
}

#[test]
fn a_client_that_gives_up_waiting_counts_as_a_failure() {
    let (server, mut owner) = computing(&[]);
    let waiter = TcpStream::connect(server.address()).expect("a connection");
    (&waiter).write_all(b"get page:1\r\n").expect("a request");
    await_waiting(&mut owner, "1");
    let socket = socket2::SockRef::from(&waiter);
    socket.set_linger(Some(Duration::ZERO)).expect("a reset");
    drop(waiter);
    owner.await_failures("abandoned", 1);
}

#[test]
fn a_value_that_cannot_be_stored_ends_the_wait() {
    for (request, reply) in [
        ("set page:1 0 -1 3\r\nold\r\n".to_owned(), "STORED\r\n"),
        (
            format!("set page:1 0 0 1100000\r\n{}\r\n", "v".repeat(1_100_000)),
            "SERVER_ERROR object too large for cache\r\n",
        ),
    ] {
        let (server, mut owner) = computing(&[]);
        let mut waiter = server.connect();
        waiter.send("get page:1\r\n");
        await_waiting(&mut owner, "1");
        owner.ask(&request, reply);
        waiter.expect("END\r\n");
        // No client waits for the next value of this key.
        waiter.ask("get page:1\r\n", "END\r\n");
    }
}

#[test]
fn a_stop_answers_clients_that_wait() {
    let (server, mut owner) = computing(&[]);
    let mut waiter = server.connect();
    waiter.send("get page:1\r\n");
    await_waiting(&mut owner, "1");
    server.signal(Signal::TERM);
    waiter.expect("END\r\n");
    waiter.expect_close();
}

#[test]
fn requests_that_compute_or_have_a_value_do_not_wait() {
    let users = text_file("app:pw\nuser app +@all\nreader:pw\nuser reader +@read ~*\n");
    let flags = ["--grace", "page:=60", "-Y", path_text(users.path())];
    let server = Server::start(&[&["--wait", LONG][..], &flags].concat());
    let [mut app, mut other, mut copier, mut reader] = [(); 4].map(|()| server.connect());
    log_in(&mut app, "app", "pw");
    log_in(&mut other, "app", "pw");
    log_in(&mut copier, "app", "pw");
    log_in(&mut reader, "reader", "pw");
    // It may only read, so the next clients compute the value.
    for client in [&mut reader, &mut app, &mut other] {
        client.ask("get page:1\r\n", "END\r\n");
    }
    app.ask("get page:1\r\n", "END\r\n");
    // A program that copies items neither waits nor computes.
    copier.ask("mg page:1 v p\r\n", "EN\r\n");
    copier.ask("mg page:2 v p\r\n", "EN\r\n");
    for client in [&mut app, &mut other] {
        client.ask("get page:2\r\n", "END\r\n");
    }
    copier.ask("mg page:1 v N60\r\n", "VA 0 W\r\n\r\n");
    // The client that computes an expired value, and those that get the old one.
    app.ask("set page:5 0 1 3\r\nold\r\n", "STORED\r\n");
    app.ask("debugtime +2\r\n", "OK\r\n");
    for client in [&mut app, &mut other] {
        client.ask("get page:5\r\n", "END\r\n");
    }
    copier.ask("get page:5\r\n", "VALUE page:5 0 3\r\nold\r\nEND\r\n");
}

#[test]
fn datagrams_do_not_wait() {
    let (server, _owner) = computing(&["-U", "-1"]);
    let port = port_of(&server, "UDP INET:");
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
    socket
        .connect(SocketAddr::from(([127, 0, 0, 1], port)))
        .expect("an address");
    socket
        .set_read_timeout(Some(test_timeout()))
        .expect("a socket");
    socket
        .send(b"\0\x01\0\0\0\x01\0\0get page:1\r\n")
        .expect("a server");
    let mut reply = [0; 64];
    let size = socket.recv(&mut reply).expect("a reply");
    assert_eq!(&reply[8..size], b"END\r\n");
}

#[test]
fn grace_protects_requests_that_share_a_connection() {
    let server = Server::start(&["--grace", "page:=300", "--grace-retry", "300"]);
    let mut shared = server.connect();
    shared.ask("set page:1 0 1 3\r\nold\r\n", "STORED\r\n");
    let mut is_hit = || !shared.list("get page:1").is_empty();
    assert!(wait_until(|| !is_hit()));
    let hits: Vec<_> = (0..30).map(|_| is_hit()).collect();
    // A library that reads again after taking its lock must not see the stale value.
    assert_eq!(hits, [&[false; 3][..], &[true; 27]].concat());
}

#[test]
fn a_reload_changes_the_prefixes() {
    let settings = text_file("wait page:=60000\n");
    let server = Server::start(&["--config", path_text(settings.path())]);
    let (mut owner, mut waiter) = (compute(&server, "page:1"), server.connect());
    waiter.send("get page:1\r\n");
    await_waiting(&mut owner, "1");
    std::fs::write(settings.path(), "wait other:=60000\n").expect("a file");
    server.signal(Signal::HUP);
    waiter.expect("END\r\n");
    waiter.ask("get page:1\r\n", "END\r\n");
}

/// Runs 200 clients, and returns how many values they have computed.
fn computations(flags: &[&str], words: &[&str]) -> usize {
    let server = Server::start(&[&["-t", "2"], flags].concat());
    let port = server.address().port().to_string();
    let script = root().join("tests/clients/coalescing.py");
    let (code, text) = run(python().arg(&script).arg(&port).args(words), "");
    assert_eq!(code, Some(0), "{words:?}: {text}");
    let count = text.trim().strip_prefix("computations: ");
    count.and_then(|count| count.parse().ok()).expect(&text)
}

#[test]
fn at_most_two_of_200_clients_compute_a_missing_value() {
    needs!("Python clients");
    let authority = Authority::new();
    let ca = format!("ca={}", authority.path("ca", "pem").display());
    let tls = authority.words();
    // It allows 32 partial requests for each worker. Those that wait are none.
    let few_buffers = &["-o", "read_buf_mem_limit=1"][..];
    let flash = "ext_path=FOLDER/flash:64m,ext_item_size=100,ext_item_age=0";
    for (flags, words, values) in [
        (few_buffers, &[][..], 1),
        (few_buffers, &["binary"], 1),
        (&[], &["flush"], 100),
        (&[], &["flush", "multiget"], 100),
        (&[], &["flush", "multiget", "binary"], 100),
        (&["-Z", "-o", &tls], &[&ca], 1),
        (&["-o", flash], &["flush"], 100),
    ] {
        let count = computations(&[&["--wait", LONG], flags].concat(), words);
        assert!(
            (values..=2 * values).contains(&count),
            "{count} computations: {flags:?} {words:?}"
        );
    }
}

#[test]
fn another_client_computes_the_value_if_the_first_stores_none() {
    needs!("Python clients");
    assert_eq!(computations(&["--wait", "page:=8000"], &["fail"]), 2);
}
