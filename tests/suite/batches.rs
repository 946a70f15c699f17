//! Clients that send a whole batch before they read a reply, as most libraries do.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::thread;
use std::time::Duration;

use rustls::{ClientConnection, StreamOwned};
use socket2::{Domain, SockRef, Socket, Type};

use crate::support::cli::larder;
use crate::support::packet::{Packet, opcode as op};
use crate::support::process::{data_size, resident_growth, test_timeout, wait_until};
use crate::support::third_party::{in_path, needs, python, root, run};
use crate::support::{Authority, Client, Container, Server};

/// The requests in a batch. Keys and values are long, so that few requests exceed the socket buffers.
const COUNTS: [usize; 2] = [1000, 10_000];
const KEY_SIZE: usize = 240;
const VALUE_SIZE: usize = 300;

/// Cas values would differ between the servers.
const FLAGS: [&str; 3] = ["-m1024", "-t2", "-C"];

/// The container of the chart's default `-m 1024`, and one with ample memory, in MiB.
const CHART_MIB: u64 = 1120;
const ROOMY_MIB: u64 = 2200;

/// What the queues of one client may hold in the chart's container, in bytes.
const CHART_SHARE: u64 = 20 << 20;

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Text,
    Meta,
    Binary,
}

impl Protocol {
    fn set(self, key: &str, value: &str) -> Vec<u8> {
        let size = value.len();
        match self {
            Self::Text => format!("set {key} 0 0 {size}\r\n{value}\r\n").into(),
            Self::Meta => format!("ms {key} {size} k\r\n{value}\r\n").into(),
            Self::Binary => Packet::store(op::SET, key, value).bytes(1),
        }
    }

    fn get(self, keys: &[String]) -> Vec<u8> {
        let each =
            |request: fn(&String) -> Vec<u8>| Vec::from_iter(keys.iter().map(request)).concat();
        match self {
            Self::Text => format!("get {}\r\n", keys.join(" ")).into(),
            Self::Meta => each(|key| format!("mg {key} k v q\r\n").into()),
            Self::Binary => each(|key| Packet::new(op::GETKQ, key).bytes(2)),
        }
    }

    fn quit(self) -> Vec<u8> {
        match self {
            Self::Text | Self::Meta => b"quit\r\n".into(),
            Self::Binary => Packet::new(op::QUIT, "").bytes(3),
        }
    }
}

struct Batch {
    name: String,
    requests: Vec<u8>,
    replies: Vec<u8>,
}

/// The batches in the order in which they must run, with the replies of memcached.
fn batches() -> Vec<Batch> {
    let memcached = Server::memcached(&FLAGS);
    let mut batches = Vec::new();
    for protocol in [Protocol::Text, Protocol::Meta, Protocol::Binary] {
        for count in COUNTS {
            let keys: Vec<String> = (0..count).map(|key| format!("{key:0KEY_SIZE$}")).collect();
            let set = |key: &String| protocol.set(key, &key.repeat(2)[2 * KEY_SIZE - VALUE_SIZE..]);
            let sets = Vec::from_iter(keys.iter().map(set)).concat();
            let large = [
                protocol.set("large", &"0123456789".repeat(50_000)),
                protocol.get(&vec!["large".to_owned(); count / 1000]),
            ];
            for (kind, requests, size_min) in [
                ("sets", vec![sets.clone()], count),
                ("multiget", vec![protocol.get(&keys)], count * VALUE_SIZE),
                (
                    "large gets, then sets",
                    vec![large.concat(), sets],
                    count * 500,
                ),
            ] {
                let name = format!("{protocol:?}, {count} keys, {kind}");
                let requests = [requests.concat(), protocol.quit()].concat();
                let replies = exchange_in_parallel(&memcached, &requests);
                assert!(replies.len() > size_min, "{name}");
                batches.push(Batch {
                    name,
                    requests,
                    replies,
                });
            }
        }
    }
    batches
}

/// Reads while it writes, so that every server completes the batch.
fn exchange_in_parallel(server: &Server, requests: &[u8]) -> Vec<u8> {
    let mut reader = server.connect();
    let mut writer = reader.second();
    thread::scope(|scope| {
        scope.spawn(move || writer.send(requests));
        reader.rest()
    })
}

/// Gives the client small buffers and timeouts. The buffers of loopback would otherwise hold most of a batch.
fn narrow<S: std::os::fd::AsFd>(socket: S) -> S {
    let options = SockRef::from(&socket);
    options.set_send_buffer_size(128 << 10).expect("an option");
    options.set_recv_buffer_size(128 << 10).expect("an option");
    options
        .set_read_timeout(Some(test_timeout()))
        .expect("an option");
    options
        .set_write_timeout(Some(test_timeout()))
        .expect("an option");
    socket
}

fn connect(server: &Server) -> TcpStream {
    let address = server.address();
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None);
    // A buffer that is fixed after the handshake can drop packets, whose retransmission then backs off for minutes.
    let socket = narrow(socket.expect("a socket"));
    socket.connect(&address.into()).expect("a listener");
    socket.into()
}

fn exchange(mut stream: impl Read + Write, requests: &[u8]) -> std::io::Result<Vec<u8>> {
    stream.write_all(requests)?;
    stream.flush()?;
    let mut replies = Vec::new();
    stream.read_to_end(&mut replies)?;
    Ok(replies)
}

#[derive(Clone, Copy, Debug)]
enum Transport {
    Tcp,
    Unix,
    Tls,
}

impl Transport {
    fn flags(self, authority: &Authority) -> Vec<String> {
        let flags = match self {
            Self::Tcp => "-l127.0.0.1 -p-1".to_owned(),
            Self::Unix => "-sFOLDER/socket".to_owned(),
            Self::Tls => format!("-l127.0.0.1 -p-1 -Z -o{}", authority.words()),
        };
        flags.split(' ').map(str::to_owned).collect()
    }

    fn exchange(
        self,
        server: &Server,
        authority: &Authority,
        requests: &[u8],
    ) -> std::io::Result<Vec<u8>> {
        match self {
            Self::Tcp => exchange(connect(server), requests),
            Self::Unix => {
                Client::unix(&server.socket()).sync();
                exchange(narrow(UnixStream::connect(server.socket())?), requests)
            }
            Self::Tls => {
                let session =
                    ClientConnection::new(authority.client(None), server.address().ip().into());
                exchange(
                    StreamOwned::new(session.expect("a session"), connect(server)),
                    requests,
                )
            }
        }
    }
}

/// A client that requests the same item without end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Neighbour {
    /// It reads more slowly than it writes.
    Streaming,
    Paused,
}

impl Neighbour {
    /// Runs `work` once this client holds nearly `share` bytes of the server's memory.
    fn beside<R>(self, server: &Server, share: u64, work: impl FnOnce() -> R) -> R {
        let key = "n".repeat(KEY_SIZE);
        let mut witness = server.connect();
        witness.ask(
            Protocol::Text.set(&key, &"v".repeat(VALUE_SIZE)),
            "STORED\r\n",
        );
        let requests = format!("get {key}\r\n").repeat(100);
        let before = witness.stat("read_buf_bytes");
        let socket = connect(server);
        thread::scope(|scope| {
            scope.spawn(|| while (&socket).write_all(requests.as_bytes()).is_ok() {});
            scope.spawn(|| {
                let mut replies = [0; 16 << 10];
                while self == Self::Streaming
                    && (&socket).read(&mut replies).is_ok_and(|size| size > 0)
                {
                    thread::sleep(Duration::from_millis(10));
                }
            });
            let _closer = Closer(&socket);
            witness.await_stat("read_buf_bytes", |size| size >= before + share * 9 / 10);
            work()
        })
    }
}

fn slow_clients_closed(client: &mut Client) -> String {
    let count = client.find_stat("stats larder", "slow_client_closed");
    count.expect("a counter")
}

/// Ends the threads that use a socket, also if the test fails.
struct Closer<'a>(&'a TcpStream);

impl Drop for Closer<'_> {
    fn drop(&mut self) {
        let _closed = self.0.shutdown(Shutdown::Both);
    }
}

#[test]
fn every_batch_gets_the_replies_of_memcached() {
    needs!("memcached");
    let batches = batches();
    let authority = Authority::new();
    for container_mib in [None, Some(ROOMY_MIB), Some(CHART_MIB)] {
        let container = match container_mib.map(Container::with_mib) {
            Some(None) => return,
            container => container.flatten(),
        };
        for transport in [Transport::Unix, Transport::Tcp, Transport::Tls] {
            let listen = transport.flags(&authority);
            let flags = Vec::from_iter(listen.iter().map(String::as_str).chain(FLAGS));
            let server = match &container {
                None => Server::start_bare(&flags),
                Some(container) => container.start_bare(&flags),
            };
            let check = |neighbour: Option<Neighbour>| {
                for batch in &batches {
                    let replies = transport.exchange(&server, &authority, &batch.requests);
                    let outcome = replies.map(|replies| replies == batch.replies);
                    assert!(
                        matches!(outcome, Ok(true)),
                        "{}, over {transport:?}, in {container_mib:?} MiB, beside {neighbour:?}: {outcome:?}\n{}",
                        batch.name,
                        server.log()
                    );
                }
            };
            check(None);
            if container_mib == Some(CHART_MIB) && matches!(transport, Transport::Tcp) {
                for neighbour in [Neighbour::Streaming, Neighbour::Paused] {
                    neighbour.beside(&server, CHART_SHARE, || check(Some(neighbour)));
                    server
                        .connect()
                        .await_stat("read_buf_bytes", |size| size < CHART_SHARE / 10);
                }
            }
        }
    }
}

#[test]
fn the_promised_multiget_completes_beside_a_client_that_fills_its_share() {
    const COUNT: usize = 250_000;
    let Some(container) = Container::with_mib(CHART_MIB) else {
        return;
    };
    let (key, value) = ("k".repeat(40), "v".repeat(100));
    let request = format!("get{}\r\nquit\r\n", format!(" {key}").repeat(COUNT));
    let expected = format!("VALUE {key} 0 100\r\n{value}\r\n").repeat(COUNT) + "END\r\n";
    for neighbour in [Neighbour::Streaming, Neighbour::Paused] {
        let server = container.start(&FLAGS[..2]);
        let mut witness = server.connect();
        witness.ask(Protocol::Text.set(&key, &value), "STORED\r\n");
        neighbour.beside(&server, CHART_SHARE, || {
            let replies = exchange(connect(&server), request.as_bytes());
            assert!(
                replies.is_ok_and(|it| it == expected.as_bytes()),
                "{neighbour:?}"
            );
            assert_eq!(slow_clients_closed(&mut witness), "0", "{neighbour:?}");
        });
    }
}

#[test]
fn a_multiget_completes_beside_a_streaming_client_in_a_tight_container() {
    // More than the second share.
    const COUNT: usize = 24_000;
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let server = container.start(&["-m128", "-t2"]);
    let (key, value) = ("k".repeat(KEY_SIZE), "v".repeat(VALUE_SIZE));
    server
        .connect()
        .ask(Protocol::Text.set(&key, &value), "STORED\r\n");
    let request = format!("get{}\r\nquit\r\n", format!(" {key}").repeat(COUNT));
    let expected = format!("VALUE {key} 0 {VALUE_SIZE}\r\n{value}\r\n").repeat(COUNT) + "END\r\n";
    Neighbour::Streaming.beside(&server, 8 << 20, || {
        let replies = exchange(connect(&server), request.as_bytes());
        assert!(replies.is_ok_and(|it| it == expected.as_bytes()));
    });
}

#[test]
fn multigets_that_overfill_the_second_share_complete_beside_a_streaming_client() {
    const COUNT: usize = 14_000;
    const SHARE: u64 = 8 << 20;
    let server = Server::start(&["-t2", "-o", "read_buf_mem_limit=16"]);
    let (key, value) = ("k".repeat(KEY_SIZE), "v".repeat(VALUE_SIZE));
    server
        .connect()
        .ask(Protocol::Text.set(&key, &value), "STORED\r\n");
    let request = format!("get {key}\r\n").repeat(COUNT) + "quit\r\n";
    let expected = format!("VALUE {key} 0 {VALUE_SIZE}\r\n{value}\r\nEND\r\n").repeat(COUNT);
    Neighbour::Streaming.beside(&server, SHARE, || {
        let streams = [(); 12].map(|()| connect(&server));
        thread::scope(|scope| {
            for stream in streams {
                scope.spawn(|| {
                    let replies = exchange(stream, request.as_bytes());
                    assert!(replies.is_ok_and(|it| it == expected.as_bytes()));
                });
            }
        });
    });
}

#[test]
fn a_reader_may_pause_while_its_queues_are_at_the_buffer_limit() {
    const COUNT: usize = 100_000;
    let server = Server::start(&["-t1", "-o", "read_buf_mem_limit=4"]);
    let mut witness = server.connect();
    let (key, value) = ("k".repeat(KEY_SIZE), "v".repeat(VALUE_SIZE));
    witness.ask(Protocol::Text.set(&key, &value), "STORED\r\n");
    let requests = format!("get {key}\r\n").repeat(COUNT) + "quit\r\n";
    let before = witness.stat("read_buf_bytes");
    let socket = connect(&server);
    let mut replies = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| (&socket).write_all(requests.as_bytes()).expect("a peer"));
        let _closer = Closer(&socket);
        witness.await_stat("read_buf_bytes", |size| size >= before + (2 << 20));
        witness.ask("debugtime +10\r\n", "OK\r\n");
        // The worker has checked its timeouts after the first of these.
        witness.sync();
        assert!(witness.stat("read_buf_bytes") < before + (3 << 20));
        (&socket).read_to_end(&mut replies).expect("all replies");
    });
    let hit = format!("VALUE {key} 0 {VALUE_SIZE}\r\n{value}\r\nEND\r\n");
    assert!(replies == hit.repeat(COUNT).as_bytes());
}

/// Runs a script of `tests/clients` that stores and reads 40,000 keys at once, in the chart's container.
fn run_script(mut interpreter: Command, script: &str) {
    let Some(container) = Container::with_mib(CHART_MIB) else {
        return;
    };
    let server = container.start(&FLAGS[..2]);
    interpreter.arg(root().join("tests/clients").join(script));
    let (code, text) = run(interpreter.arg(server.address().port().to_string()), "");
    assert_eq!(
        (code, text.trim()),
        (Some(0), "40000 right"),
        "{}",
        server.log()
    );
}

#[test]
fn pymemcache_completes_its_batches() {
    needs!("Python clients");
    run_script(python(), "batches.py");
}

#[test]
fn php_completes_its_batches() {
    needs!("PHP client");
    run_script(Command::new(in_path("php")), "batches.php");
}

#[test]
fn a_batch_beyond_the_bound_is_explained_whichever_side_gives_up() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    // With one worker, the replies to the witness show that it has seen the clock move.
    let server = container.start(&["-m128", "-t1"]);
    let mut witness = server.connect();
    let (key, value) = ("k".repeat(KEY_SIZE), "v".repeat(VALUE_SIZE));
    witness.ask(Protocol::Text.set(&key, &value), "STORED\r\n");
    let keys = format!(" {key}").repeat(10_000);
    let resident_before = data_size(server.pid());
    let buffers_before = witness.stat("read_buf_bytes");
    // Sends a batch without end, and returns the number of such batches that the server has reported.
    let mut attempt = |is_patient: bool| {
        let stream = connect(&server);
        (&stream).write_all(b"get").expect("a peer");
        thread::scope(|scope| {
            let writer = scope.spawn(|| while (&stream).write_all(keys.as_bytes()).is_ok() {});
            let _closer = Closer(&stream);
            witness.await_stat("read_buf_bytes", |size| size >= buffers_before + (8 << 20));
            let growth = resident_growth(server.pid(), resident_before);
            assert!(growth < 12 << 20, "{growth} bytes");
            let mut seconds = 0;
            assert!(wait_until(|| {
                witness.ask("debugtime +5\r\n", "OK\r\n");
                seconds += 5;
                if is_patient {
                    writer.is_finished()
                } else {
                    seconds >= 20
                }
            }));
        });
        drop(stream);
        witness.await_stat("read_buf_bytes", |size| size < buffers_before + (1 << 20));
        witness.find_stat("stats failures", "kind:batch_too_large:count")
    };
    assert_eq!(attempt(true).as_deref(), Some("1"));
    // The kernel may have taken a few bytes of the replies at the last moment, which counts as reading.
    assert!(wait_until(|| attempt(false).as_deref() == Some("2")));
    assert_eq!(slow_clients_closed(&mut witness), "1");
    assert!(server.log().contains("exceeded 8 MiB"), "{}", server.log());
    let doctor = larder(&server.address().to_string(), &["doctor"], b"");
    let text = String::from_utf8_lossy(&doctor.stdout);
    assert!(
        text.contains("pipelines or multigets too long to queue"),
        "{text}"
    );

    // The memory is free again.
    let replies = exchange(
        connect(&server),
        format!("get{keys}\r\nquit\r\n").as_bytes(),
    );
    let hit = format!("VALUE {key} 0 {VALUE_SIZE}\r\n{value}\r\n");
    assert!(replies.expect("replies") == (hit.repeat(10_000) + "END\r\n").as_bytes());
}
