//! The server in process, over real sockets: tests that move its clock or read its counters.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use larder::config::{Config, Listen};
use larder::net::fd_store::FdStore;
use larder::server::Server;
use larder::store::StoreConfig;
use larder::time::unix_us;

use crate::support::Client;
use crate::support::process::{test_timeout, wait_until};

const VERSION: &str = "VERSION 1.6.47\r\n";

fn workers(workers: usize) -> StoreConfig {
    StoreConfig {
        workers,
        ..Config::default().store
    }
}

fn config() -> Config {
    Config {
        listen: vec![Listen::host("127.0.0.1")],
        tcp_port: -1,
        store: workers(2),
        ..Config::default()
    }
}

fn start(config: Config) -> (Server, SocketAddr) {
    let server = Server::start(config).expect("a free port");
    let address = server.tcp_addresses[0];
    (server, address)
}

fn value(size: usize) -> Vec<u8> {
    let mut request = format!("set big 0 0 {size}\r\n").into_bytes();
    request.extend(std::iter::repeat_n(b'x', size));
    request.extend_from_slice(b"\r\n");
    request
}

#[test]
fn a_pipeline_longer_than_one_read_is_answered_in_order() {
    let (server, address) = start(config());
    let mut client = Client::tcp(address);
    let count = 20_000;
    let request = "version\r\nget absent\r\n".repeat(count);
    let answer = format!("{VERSION}END\r\n").repeat(count);
    let sender = {
        let mut stream = TcpStream::connect(address).unwrap();
        let expected = answer.len();
        let mut reader = stream.try_clone().unwrap();
        let sender = std::thread::spawn(move || stream.write_all(request.as_bytes()));
        let mut received = vec![0; expected];
        reader.read_exact(&mut received).unwrap();
        assert!(received == answer.as_bytes());
        sender
    };
    sender.join().unwrap().unwrap();
    // Another client is served, and yields are counted.
    client.ask("version\r\n", VERSION);
    assert!(server.shared.registry.totals().conn_yields > 0);
}

#[test]
fn a_request_can_arrive_byte_by_byte() {
    let (server, address) = start(config());
    let mut client = Client::tcp(address);
    for byte in b"set k 0 0 5\r\nvalue\r\nversion\r\n" {
        client.send([*byte]);
    }
    client.expect(format!("STORED\r\n{VERSION}"));
    // An idle connection has no buffer.
    assert!(wait_until(|| server.shared.registry.totals().buffers == 0));
}

#[test]
fn a_client_that_does_not_read_is_paused() {
    let (server, address) = start(Config {
        store: workers(1),
        ..config()
    });
    let mut other = Client::tcp(address);
    other.ask(value(500_000), "STORED\r\n");
    let mut slow = Client::tcp(address);
    let count = 100;
    slow.send("get big\r\n".repeat(count));
    // Paused when the socket buffer is full, with bounded output in the server.
    assert!(wait_until(|| server.shared.registry.totals().buffers > 0));
    for _ in 0..100 {
        other.ask("version\r\n", VERSION);
    }
    assert!(server.shared.registry.totals().buffer_bytes < 512 << 10);
    for _ in 0..count {
        assert_eq!(slow.line(), "VALUE big 0 500000");
        assert_eq!(slow.take(500_002).len(), 500_002);
        assert_eq!(slow.line(), "END");
    }
    slow.ask("version\r\n", VERSION);
}

#[test]
fn a_client_that_never_reads_is_closed_after_a_timeout() {
    let (server, address) = start(config());
    let mut other = Client::tcp(address);
    other.ask(value(500_000), "STORED\r\n");
    let mut slow = Client::tcp(address);
    slow.send("get big\r\n".repeat(100));
    assert!(wait_until(|| {
        server.shared.clock.shift(61);
        server.shared.registry.totals().slow_client_closed == 1
    }));
    other.ask("version\r\n", VERSION);
    assert!(wait_until(|| other.stat("curr_connections") == 1));
    other.await_failures("slow_reader", 1);
}

#[test]
fn a_client_above_the_connection_limit_gets_an_error() {
    let (_server, address) = start(Config {
        conn_limit: 2,
        ..config()
    });
    let mut first = Client::tcp(address);
    first.ask("version\r\n", VERSION);
    let mut second = Client::tcp(address);
    second.ask("version\r\n", VERSION);
    let mut third = Client::tcp(address);
    assert_eq!(third.rest(), b"ERROR Too many open connections\r\n");
    assert_eq!(first.stat("rejected_connections"), 1);
    second.send("quit\r\n");
    second.expect_close();
    assert!(wait_until(|| first.stat("curr_connections") == 1));
    Client::tcp(address).ask("version\r\n", VERSION);
}

#[test]
fn without_maxconns_fast_a_client_waits_for_room() {
    let (_server, address) = start(Config {
        conn_limit: 1,
        maxconns_fast: false,
        ..config()
    });
    let mut first = Client::tcp(address);
    first.ask("version\r\n", VERSION);
    let mut second = Client::tcp(address);
    second.send("version\r\n");
    assert!(wait_until(|| first.stat("listen_disabled_num") > 0));
    first.send("quit\r\n");
    first.expect_close();
    second.expect(VERSION);
}

#[test]
fn a_unix_socket_and_tcp_serve_the_same_items() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("socket");
    let (server, address) = start(Config {
        unix_socket: Some(path.clone()),
        ..config()
    });
    Client::unix(&path).ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    Client::tcp(address).ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
    server.stop(true);
    assert!(!path.exists());
}

#[test]
fn large_values_work_over_a_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("socket");
    let _server = Server::start(Config {
        tcp_port: 0,
        unix_socket: Some(path.clone()),
        ..config()
    })
    .unwrap();
    let mut client = Client::unix(&path);
    client.ask(value(500_000), "STORED\r\n");
    for _ in 0..20 {
        client.send("get big\r\n");
        assert_eq!(client.line(), "VALUE big 0 500000");
        assert_eq!(client.take(500_002).len(), 500_002);
        assert_eq!(client.line(), "END");
    }
}

#[test]
fn idle_timeout_closes_only_idle_clients() {
    let (server, address) = start(Config {
        idle_timeout_s: 30,
        ..config()
    });
    let mut idle = Client::tcp(address);
    idle.ask("version\r\n", VERSION);
    let mut active = Client::tcp(address);
    for _ in 0..2 {
        server.shared.clock.shift(20);
        active.ask("version\r\n", VERSION);
    }
    idle.expect_close();
    active.ask("version\r\n", VERSION);
    assert_eq!(server.shared.registry.totals().idle_kicks, 1);
    active.await_failures("idle", 1);
}

#[test]
fn closed_connections_leave_no_buffers() {
    let (server, address) = start(config());
    let mut witness = Client::tcp(address);
    for round in 0..1000 {
        let mut client = Client::tcp(address);
        match round % 3 {
            0 => client.ask("version\r\n", VERSION),
            1 => client.send("set k 0 0 10\r\nhal"),
            _ => {}
        }
    }
    assert!(wait_until(|| witness.stat("curr_connections") == 1));
    assert_eq!(witness.stat("total_connections"), 1001);
    let totals = server.shared.registry.totals();
    assert_eq!(
        (totals.curr_connections, totals.buffers, totals.buffer_bytes),
        (1, 0, 0)
    );
    let lines = witness.list("stats conns");
    let clients = lines.iter().filter(|line| line.contains(":listen_addr "));
    assert_eq!(clients.count(), 1, "{lines:?}");
}

#[test]
fn a_half_closed_client_gets_all_replies() {
    let (_server, address) = start(config());
    Client::tcp(address).ask(value(500_000), "STORED\r\n");
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(test_timeout())).unwrap();
    let request = "get big\r\n".repeat(30) + &"version\r\n".repeat(100);
    stream.write_all(request.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut received = Vec::new();
    stream.read_to_end(&mut received).unwrap();
    let one = "VALUE big 0 500000\r\n".len() + 500_002 + "END\r\n".len();
    assert_eq!(received.len(), 30 * one + 100 * VERSION.len());
    assert!(received.ends_with(VERSION.as_bytes()));
}

#[test]
fn quit_closes_between_earlier_and_later_requests() {
    let (_server, address) = start(config());
    let mut client = Client::tcp(address);
    client.send("version\r\nquit\r\nversion\r\n");
    client.expect(VERSION);
    client.expect_close();
}

#[test]
fn read_buf_mem_limit_closes_clients_with_partial_requests() {
    let (server, address) = start(Config {
        store: workers(1),
        // Two buffers as memcached counts them.
        read_buf_mem_limit: 32 << 10,
        ..config()
    });
    let mut clients: Vec<Client> = (0..3).map(|_| Client::tcp(address)).collect();
    for client in &mut clients {
        client.send("get half-a-li");
    }
    let totals = || server.shared.registry.totals();
    assert!(wait_until(|| totals().read_buf_oom == 1));
    assert!(wait_until(|| totals().curr_connections == 2));
    assert_eq!(totals().buffers, 2);
    drop(clients);
    assert!(wait_until(|| totals().curr_connections == 0));
    Client::tcp(address).await_failures("buffer_limit", 1);
}

#[test]
fn stats_conns_shows_the_state_of_each_socket() {
    let (_server, address) = start(config());
    let mut asker = Client::tcp(address);
    let mut writer = Client::tcp(address);
    writer.ask("version\r\n", VERSION);
    writer.send("set k 0 0 10\r\nhal");
    let shows = |lines: &[String], text: &str| lines.iter().any(|line| line.ends_with(text));
    let mut lines = Vec::new();
    assert!(wait_until(|| {
        lines = asker.list("stats conns");
        shows(&lines, ":state conn_nread")
    }));
    assert!(shows(&lines, ":state conn_parse_cmd"), "{lines:?}");
    assert!(shows(&lines, ":state conn_listening"), "{lines:?}");
    assert!(shows(&lines, &format!(":addr tcp:{address}")), "{lines:?}");
    let descriptors: Vec<u32> = lines
        .iter()
        .filter_map(|line| line.strip_prefix("STAT ")?.split(':').next()?.parse().ok())
        .collect();
    assert!(descriptors.is_sorted());
}

/// Writes a snapshot with one item, and returns settings that load it.
fn with_snapshot(folder: &std::path::Path) -> Config {
    let config = Config {
        snapshot_file: Some(folder.join("snapshot")),
        ..config()
    };
    let (server, address) = start(config.clone());
    Client::tcp(address).ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.stop(true).keep(&|| ());
    config
}

#[test]
fn a_stop_while_loading_a_newer_snapshot_keeps_it() {
    let folder = tempfile::tempdir().unwrap();
    let memory_file = Some(folder.path().join("memory"));
    let (server, _) = start(Config {
        memory_file: memory_file.clone(),
        ..config()
    });
    server.stop(true).keep(&|| ());
    let unix_s = || unix_us() / 1_000_000;
    let saved_s = unix_s();
    assert!(wait_until(|| unix_s() > saved_s));
    let both = Config {
        memory_file,
        ..with_snapshot(folder.path())
    };
    let mut starting = Server::bind(both.clone(), Vec::new(), &mut FdStore::default())
        .unwrap()
        .prepare()
        .unwrap();
    starting.server().shared.server.shutdown(true);
    assert!(!starting.load(&|| ()));
    drop(starting);
    let (_server, address) = start(both);
    Client::tcp(address).ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
}

#[test]
fn clients_are_served_after_the_snapshot_was_loaded() {
    let folder = tempfile::tempdir().unwrap();
    let config = with_snapshot(folder.path());
    let bound = Server::bind(config, Vec::new(), &mut FdStore::default()).unwrap();
    let mut early = Client::tcp(bound.local_addrs()[0]);
    early.send("get k\r\n");
    let mut starting = bound.prepare().unwrap();
    let shared = std::sync::Arc::clone(&starting.server().shared);
    let progress = std::cell::Cell::new(0);
    assert!(starting.load(&|| progress.set(progress.get() + 1)));
    assert_eq!(shared.store.totals().curr_items, 1);
    assert_eq!(shared.registry.totals().total_connections, 0);
    assert!(progress.get() > 0, "no progress was reported");
    let _server = starting.open().unwrap();
    early.expect("VALUE k 0 1\r\nv\r\nEND\r\n");
}

#[test]
fn a_stop_while_loading_keeps_the_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let config = with_snapshot(folder.path());
    let before = std::fs::read(folder.path().join("snapshot")).unwrap();
    let mut starting = Server::bind(config, Vec::new(), &mut FdStore::default())
        .unwrap()
        .prepare()
        .unwrap();
    starting.server().shared.server.shutdown(true);
    assert!(!starting.load(&|| ()));
    drop(starting);
    assert_eq!(
        std::fs::read(folder.path().join("snapshot")).unwrap(),
        before
    );
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
}
