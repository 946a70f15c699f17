//! Denial of service: slow clients, many clients, and clients that never read.
//!
//! After each attack another client is served, no item or connection remains, and memory growth is
//! bounded.

use std::path::Path;

use rustix::process::Signal;

use crate::support::packet::{Packet, Reply, header};
use crate::support::process::{
    reserve_descriptors, resident_growth, settled_size, test_timeout, wait_until,
};
use crate::support::values::incompressible;
use crate::support::{Client, NO_EVICTION, Server, path_text, text_file};

const MIB: u64 = 1 << 20;

/// A server under attack, a client that observes it, and its state before the attack.
struct AttackTarget {
    server: Server,
    witness: Client,
    connections: u64,
    size: u64,
}

impl AttackTarget {
    fn start(flags: &[&str]) -> Self {
        let server = Server::start(flags);
        let mut witness = server.connect();
        let connections = witness.stat("curr_connections");
        let size = settled_size(server.pid());
        Self {
            server,
            witness,
            connections,
            size,
        }
    }

    /// Waits until only the witness is connected, then checks memory and the number of items.
    #[track_caller]
    fn assert_recovered(&mut self, growth_max: u64, items: u64) {
        let connections = self.connections;
        self.witness
            .await_stat("curr_connections", |now| now <= connections);
        self.witness
            .ask("set sentinel 0 0 1\r\ns\r\n", "STORED\r\n");
        self.server
            .connect()
            .ask("get sentinel\r\n", "VALUE sentinel 0 1\r\ns\r\nEND\r\n");
        assert_eq!(self.witness.stat("curr_items"), items + 1);
        let growth = resident_growth(self.server.pid(), self.size);
        assert!(growth <= growth_max, "grew by {growth} bytes");
    }
}

#[test]
fn pending_replies_are_complete_while_their_key_changes() {
    const COUNT: usize = 70_000;
    const SIZE: usize = 2_000;
    let mut target = AttackTarget::start(&[]);
    let mut client = target.server.connect();
    client.send(Packet::store(0x01, "k", vec![b'a'; SIZE]).bytes(0));
    assert_eq!(Reply::take(&mut client).expect("a reply").status, 0);
    // All requests are sent from another thread, because the daemon pauses reading.
    let request = Packet::new(0x0c, "k").bytes(4);
    let mut sender = client.second();
    let sending = std::thread::spawn(move || sender.try_send(request.repeat(COUNT)));
    // The key is overwritten and deleted while replies are pending.
    let mut replies = vec![Reply::take(&mut client).expect("a reply")];
    for value in ["b", "c"] {
        let text = value.repeat(SIZE);
        target
            .witness
            .ask(format!("set k 0 0 {SIZE}\r\n{text}\r\n"), "STORED\r\n");
        target.witness.ask("delete k\r\n", "DELETED\r\n");
        target
            .witness
            .ask(format!("set k 0 0 {SIZE}\r\n{text}\r\n"), "STORED\r\n");
    }
    let growth = resident_growth(target.server.pid(), target.size);
    assert!(growth < 16 * MIB, "grew by {growth} bytes");
    // Each reply is one complete value, old or new.
    let mut seen = [0; 3];
    for _ in 0..COUNT {
        let next = replies.pop().or_else(|| Reply::take(&mut client));
        let reply = next.expect("a reply");
        if reply.status == 1 {
            // The key was deleted at that moment.
            continue;
        }
        let first = reply.value.first().copied().unwrap_or(b'?');
        assert!(
            reply.status == 0 && reply.value.len() == SIZE,
            "{}",
            reply.status
        );
        assert!(reply.value.iter().all(|&byte| byte == first));
        seen[usize::from(first - b'a')] += 1;
    }
    assert!(seen[0] > 0 && seen[2] > 0, "{seen:?}");
    assert!(sending.join().expect("a thread"));
    drop(client);
    target.assert_recovered(16 * MIB, 1);
}

#[test]
fn binary_clients_get_an_error_when_memory_is_full() {
    for option in NO_EVICTION {
        let mut target = AttackTarget::start(&[option, "-m", "8"]);
        let mut client = target.server.connect();
        let value = incompressible(10_000);
        let mut refused = 0;
        for number in 0..1500 {
            let key = format!("key{number}");
            client.send(Packet::store(0x01, &key, value.as_str()).bytes(number));
            let reply = Reply::take(&mut client).expect("a reply");
            assert_eq!(reply.opaque, number);
            match reply.status {
                0 => {}
                0x82 => refused += 1,
                other => panic!("{other:#x}"),
            }
        }
        assert!(refused > 500, "{refused}");
        // A quiet command reports the error too, and the next request is answered.
        client.send(Packet::store(0x11, "quiet", value).bytes(1));
        client.send(Packet::new(0x0a, "").bytes(2));
        let statuses = [(); 2].map(|()| Reply::take(&mut client).expect("a reply").status);
        assert_eq!(statuses, [0x82, 0]);
        client.send(Packet::new(0x08, "").bytes(3));
        assert_eq!(Reply::take(&mut client).expect("a reply").status, 0);
        drop(client);
        // Memory for another chunk class is available after the next maintenance step.
        target.witness.await_stat("curr_items", |items| items == 0);
        target.assert_recovered(16 * MIB, 0);
    }
}

#[test]
fn unfinished_uploads_use_little_memory() {
    let Some(_descriptors) = reserve_descriptors(300) else {
        return;
    };
    let mut target = AttackTarget::start(&["-m", "64"]);
    let mut clients = Vec::new();
    for number in 0..300 {
        let mut client = target.server.connect();
        if number % 2 == 0 {
            client.send(header(0x01, 3, 8, 1_000_011, 0));
            client.send(b"\0\0\0\0\0\0\0\0keyvalue");
        } else {
            client.send(format!("set key{number} 0 0 1000000\r\nvalue"));
        }
        clients.push(client);
    }
    target
        .witness
        .await_stat("curr_connections", |now| now > 300);
    target.witness.sync();
    let growth = resident_growth(target.server.pid(), target.size);
    // 300 MB were announced; an upload starts with about one page.
    assert!(growth < 40 * MIB, "grew by {growth} bytes");
    drop(clients);
    target.assert_recovered(40 * MIB, 0);
}

#[test]
fn the_client_of_a_dropped_upload_gets_an_error() {
    let server = Server::start(&["-m", "8", "-t", "1"]);
    let mut witness = server.connect();
    let mut slow = server.connect();
    // The request and its value arrive separately.
    slow.send("set slow 0 0 100000\r\n");
    witness.await_stat("bytes_read", |size| size > 20);
    slow.send("v".repeat(99_000));
    witness.await_stat("bytes_read", |size| size > 99_000);
    witness.ask("debugtime +3\r\n", "OK\r\n");
    let mut others = Vec::new();
    while witness.stat("store_no_memory") == 0 {
        let mut other = server.connect();
        other.send(format!("set other 0 0 1000000\r\n{}", "v".repeat(900_000)));
        others.push(other);
    }
    slow.ask(
        format!("{}\r\nmn\r\n", "v".repeat(1_000)),
        "SERVER_ERROR out of memory storing object\r\nMN\r\n",
    );
}

#[test]
fn unauthenticated_clients_that_never_read_are_closed() {
    let file = text_file("foo:bar\n");
    let server = Server::start(&["-Y", path_text(file.path())]);
    let size = settled_size(server.pid());
    for request in [&b"get a\r\n"[..], b"set a 0 0 2147483646\r\n", b"mn\r\n"] {
        let mut client = server.connect();
        for _ in 0..100 {
            if !client.try_send(request.repeat(10_000)) {
                break;
            }
        }
        let reply = client.drain(test_timeout());
        assert!(
            client.ended(),
            "{} is read without a limit",
            request.escape_ascii()
        );
        assert!(reply.len() <= 4200, "{} bytes", reply.len());
    }
    let mut client = server.connect();
    client.ask("set _ _ _ 7\r\nfoo bar\r\n", "STORED\r\n");
    assert_eq!(client.stat("curr_items"), 0);
    let growth = resident_growth(server.pid(), size);
    assert!(growth < 8 * MIB, "grew by {growth} bytes");
}

#[test]
fn invalid_logins_are_never_served() {
    let file = text_file("foo:bar\n");
    let server = Server::start(&["-Y", path_text(file.path())]);
    let long = format!("set {} 0 0 7\r\nfoo bar\r\n", "k".repeat(2000));
    let whole = format!("set _ 0 0 16385\r\n{}\r\n", "x".repeat(16_385));
    let invalid: Vec<&[u8]> = vec![
        &[b'\n'; 64],
        b"\r\n\r\n\r\n\r\n\r\n\r\n\r\n\r\n\r\n\r\n\r\n\r\n",
        b"a\n",
        b"set\n",
        b"set \n",
        b"set k 0 0 7\nfoo bar\n",
        b"set k 0 0 -1\r\nfoo bar\r\n",
        b"set k 0 0 2147483646\r\nfoo bar\r\n",
        b"set k 0 0 6\r\nfoobar\r\n",
        b"set k 0 0 7\r\nfoo\0bar\r\n",
        b"set k 0 0 6\r\nfoo ba\r\n",
        b"set k 0 0 8\r\nfoo barx\r\n",
        b"set k 0 0 0\r\n\r\n",
        b"set k 0 0 7 noreply\r\nfoo baz\r\n",
        b"get foo bar\r\n",
        b"\x80\x00",
        long.as_bytes(),
        whole.as_bytes(),
    ];
    for request in invalid {
        let mut client = server.connect();
        client.try_send(request);
        client.try_send("get sentinel\r\nquit\r\n");
        let reply = client.rest();
        let text = String::from_utf8_lossy(&reply);
        let request = &request[..request.len().min(40)];
        let served = text.contains("END") || text.contains("STORED") || text.contains("HD");
        assert!(!served, "{}: {text}", request.escape_ascii());
        // A client that logs in is served.
        let mut client = server.connect();
        client.ask("set _ _ _ 7\r\nfoo bar\r\n", "STORED\r\n");
        client.ask("get sentinel\r\n", "END\r\n");
    }
}

#[test]
fn watchers_that_disconnect_unread_do_not_affect_writers() {
    let mut target = AttackTarget::start(&[]);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut client = target.server.connect();
            for round in 0..300 {
                let set = format!("set k{round} 0 0 1 noreply\r\nv\r\ndelete k{round} noreply\r\n");
                client.send(set.repeat(20));
                client.sync();
            }
        });
        while !writer.is_finished() {
            let mut watchers: Vec<Client> = (0..10).map(|_| target.server.connect()).collect();
            for watcher in &mut watchers {
                watcher.send("watch fetchers mutations evictions connevents deletions\r\n");
            }
            // Half of them wait for the first line, the others disconnect immediately.
            for watcher in &mut watchers[..5] {
                assert_eq!(watcher.line(), "OK");
            }
            // The server admits only so many watchers, and must first notice that these have gone.
            drop(watchers);
            let mut observer = target.server.connect();
            observer.await_stat("log_watchers", |count| count == 0);
        }
    });
    target.assert_recovered(16 * MIB, 0);
}

#[test]
fn binary_keys_cannot_inject_lines_into_listings() {
    let server = Server::start(&["-vvv"]);
    // `stats cachedump` lists one LRU queue only.
    server.connect().ask("lru mode flat\r\n", "OK\r\n");
    let mut client = server.connect();
    let keys = [
        "a\r\nset evil 0 0 1\r\nx",
        "%n%s%n%s",
        "\x1b[2J\x07",
        "space and tab\t",
        "nul\0nul",
    ];
    for key in keys {
        client.send(Packet::store(0x01, key, "v").bytes(0));
        assert_eq!(Reply::take(&mut client).expect("a reply").status, 0);
    }
    let mut text = server.connect();
    let class = text
        .list("stats items")
        .iter()
        .find_map(|line| {
            Some(
                line.strip_prefix("STAT items:")?
                    .split(':')
                    .next()?
                    .to_owned(),
            )
        })
        .expect("a class");
    for (request, begins) in [
        (format!("stats cachedump {class} 0"), "ITEM "),
        ("lru_crawler metadump all".to_owned(), "key="),
        ("lru_crawler mgdump all".to_owned(), "mg "),
    ] {
        text.send(format!("{request}\r\n"));
        let mut count = 0;
        loop {
            let line = text.line();
            match line.as_str() {
                "END" | "EN" => break,
                "OK" => continue,
                _ => {}
            }
            assert!(line.starts_with(begins), "{request}: {line:?}");
            assert!(line.bytes().all(|byte| byte >= b' '), "{request}: {line:?}");
            count += 1;
        }
        assert_eq!(count, keys.len(), "{request}");
    }
    text.ask("get evil\r\n", "END\r\n");
    text.send("get \x1b[2J\x07 %n%s\r\n");
    assert_eq!(text.line(), "VALUE \x1b[2J\x07 5 1");
    let quiet = |byte: u8| byte == b'\n' || byte >= b' ';
    assert!(server.log().bytes().all(quiet), "{:?}", server.log());
}

#[test]
fn invalid_datagrams_are_dropped() {
    let target = AttackTarget::start(&["-U", "-1"]);
    let ports = target.server.ports();
    let line = ports.lines().find(|line| line.starts_with("UDP"));
    let port: u16 = line
        .and_then(|line| line.rsplit(' ').next()?.parse().ok())
        .expect("a port for datagrams");
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
    socket.connect(("127.0.0.1", port)).expect("an address");
    socket
        .set_read_timeout(Some(test_timeout()))
        .expect("a socket");
    let datagram = |id: u8, count: u8, rest: &[u8]| [&[0, id, 0, 0, 0, count, 0, 0], rest].concat();
    let invalid: [&[u8]; 9] = [
        b"",
        b"\0\x01\0\0",
        b"\0\x01\0\0\0\0\0\0\0",
        &datagram(1, 2, b"get a\r\n"),
        &datagram(1, 1, b""),
        &datagram(1, 1, b"get a"),
        &datagram(1, 1, b"set a 0 0 2000000000\r\n"),
        &datagram(1, 1, &header(0x01, 1, 8, u32::MAX, 0)),
        &datagram(1, 1, &[0x16, 3, 1, 2, 0]),
    ];
    for bytes in invalid {
        socket.send(bytes).expect("a datagram");
    }
    // Any error replies to the invalid datagrams arrive before the reply to this request.
    socket
        .send(&datagram(77, 1, b"get sentinel\r\n"))
        .expect("a datagram");
    let mut answers = Vec::new();
    loop {
        let mut reply = [0; 1400];
        let size = socket.recv(&mut reply).expect("a reply");
        if reply[1] == 77 {
            assert_eq!(&reply[8..size], b"END\r\n");
            break;
        }
        answers.push(reply[8..size].escape_ascii().to_string());
    }
    let served = |answer: &String| answer.contains("VALUE") || answer.contains("STORED");
    assert!(!answers.iter().any(served), "{answers:?}");
    assert_eq!(target.server.connect().stat("curr_items"), 0);
}

#[test]
fn a_unix_socket_path_of_maximum_length_is_shown_in_full() {
    let folder = tempfile::tempdir_in("/tmp").expect("a folder");
    let start = folder.path().display().to_string();
    // The limit of Linux is 108 bytes with the NUL.
    let path = format!("{start}/{}", "s".repeat(107 - start.len() - 1));
    let server = Server::start_bare(&["-l", &path, "-p", "-1", "-l", "127.0.0.1"]);
    let path = Path::new(&path);
    assert!(wait_until(|| path.exists()));
    let mut client = Client::unix(path);
    let lines = client.list("stats conns");
    let shown = format!("unix:{}", path.display());
    assert!(lines.iter().any(|line| line.ends_with(&shown)), "{lines:?}");
    server.connect().sync();
}

#[test]
fn repeated_signals_do_not_disturb_clients() {
    let mut server = Server::start(&[]);
    let mut client = server.connect();
    client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    for _ in 0..300 {
        for signal in [Signal::HUP, Signal::PIPE] {
            server.signal(signal);
        }
        client.ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
    }
    for signal in [Signal::HUP, Signal::TERM, Signal::HUP] {
        server.signal(signal);
    }
    assert!(wait_until(|| server.exited().is_some()));
    assert_eq!(server.await_exit().code(), Some(0), "{}", server.log());
}
