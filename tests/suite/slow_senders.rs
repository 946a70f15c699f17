//! Large values that arrive in pieces wake a worker seldom, and no client waits for the socket's low-water mark.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use socket2::SockRef;

use crate::support::container::Container;
use crate::support::process::{test_timeout, wait_until};
use crate::support::values::incompressible;
use crate::support::{Authority, Client, Server};
use crate::tls;

/// A server whose clock stands still, so that no round of its timeouts reads what the poll has not reported.
struct Site {
    server: Server,
    witness: Client,
}

impl Site {
    fn new(server: Server) -> Self {
        let mut witness = server.connect();
        witness.ask("debugtime p\r\n", "OK\r\n");
        Self { server, witness }
    }

    fn sender(&self) -> TcpStream {
        let stream = TcpStream::connect(self.server.address()).expect("a listener");
        stream.set_nodelay(true).expect("an option");
        stream
            .set_read_timeout(Some(test_timeout()))
            .expect("an option");
        stream
    }

    /// The request batches of all connections, including the one for this question.
    fn batch_count(&mut self) -> usize {
        let count = self.witness.find_stat("stats threads", "0:turns");
        count.and_then(|it| it.parse().ok()).expect("a number")
    }
}

fn set(size: usize) -> Vec<u8> {
    format!("set k 0 0 {size}\r\n{}\r\n", incompressible(size)).into_bytes()
}

/// Sends pieces with pauses, as a network does that is slower than the server.
fn trickle(stream: &mut impl Write, bytes: &[u8], piece_size: usize) {
    for piece in bytes.chunks(piece_size) {
        stream.write_all(piece).expect("a server");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[track_caller]
fn expect(stream: &mut impl Read, reply: &str) {
    let mut got = vec![0; reply.len()];
    stream.read_exact(&mut got).expect("a reply");
    assert!(got == reply.as_bytes(), "{}", String::from_utf8_lossy(&got));
}

/// Sends values around each threshold, and a short request after each, which a forgotten mark would hide.
fn check_sizes(stream: &mut (impl Read + Write)) {
    let sizes = [16_383, 16_384, 17_408, 70_000, 261_120, 262_144, 700_001];
    for (size, piece_size) in sizes
        .into_iter()
        .zip([1000, 5, 9000, 1448].into_iter().cycle())
    {
        let request = set(size);
        let (first, rest) = request.split_at(piece_size);
        let (middle, end) = rest.split_at(rest.len() - 3);
        trickle(stream, first, piece_size);
        trickle(stream, middle, piece_size.max(size / 30));
        trickle(stream, end, 1);
        expect(stream, "STORED\r\n");
        trickle(stream, b"mg k s\r\n", 100);
        expect(stream, &format!("HD s{size}\r\n"));
    }
    trickle(stream, &set(2 << 20), 100_000);
    expect(stream, "SERVER_ERROR object too large for cache\r\n");
    trickle(
        stream,
        &[set(100_000), set(50_000), b"mn\r\n".to_vec()].concat(),
        7000,
    );
    expect(stream, "STORED\r\nSTORED\r\nMN\r\n");
}

#[test]
fn a_value_in_many_pieces_takes_few_request_batches() {
    let mut site = Site::new(Server::start(&["-t1"]));
    let mut sender = site.sender();
    let before = site.batch_count();
    trickle(&mut sender, &set(500_000), 4000);
    expect(&mut sender, "STORED\r\n");
    let count = site.batch_count() - before;
    assert!(count <= 20, "{count} batches for 125 pieces");
}

#[test]
fn values_of_every_size_are_answered_however_they_are_cut() {
    let site = Site::new(Server::start(&["-t1"]));
    check_sizes(&mut site.sender());
    let mut narrow = site.sender();
    SockRef::from(&narrow)
        .set_send_buffer_size(4096)
        .expect("an option");
    check_sizes(&mut narrow);
}

#[test]
fn a_mark_above_the_capped_buffer_of_a_container_is_not_waited_for() {
    let Some(container) = Container::with_mib(96) else {
        return;
    };
    let site = Site::new(container.start(&["-t1", "-m64"]));
    check_sizes(&mut site.sender());
}

#[test]
fn values_in_pieces_are_answered_over_tls() {
    let authority = Authority::new();
    let site = Site::new(Server::start(&[
        "-t1",
        "-o",
        &authority.words(),
        "--tls=preferred",
    ]));
    check_sizes(&mut tls::connect(
        &authority.client(None),
        site.server.address(),
    ));
}

#[test]
fn a_slow_sender_is_not_idle_but_one_that_has_stopped_is() {
    let mut site = Site::new(Server::start(&["-t1", "-o", "idle_timeout=3"]));
    let mut sender = site.sender();
    let request = set(200_000);
    for (number, piece) in (1..).zip(request[..10_000].chunks(1000)) {
        sender.write_all(piece).expect("a server");
        site.witness.ask("debugtime +1\r\n", "OK\r\n");
        let wanted = format!("bytes_read {}", number * 1000);
        let is_read = |line: &String| line.ends_with(&wanted);
        assert!(wait_until(|| site
            .witness
            .list("stats clients")
            .iter()
            .any(is_read)));
    }
    sender.write_all(&request[10_000..]).expect("a server");
    expect(&mut sender, "STORED\r\n");

    sender.write_all(&request[..10_000]).expect("a server");
    assert!(wait_until(|| {
        site.witness.ask("debugtime +1\r\n", "OK\r\n");
        site.witness.stat("idle_kicks") == 1
    }));
}

#[test]
fn a_crowd_of_senders_leaves_little_input_in_the_kernel() {
    let mut site = Site::new(Server::start(&["-t1"]));
    let mut senders: Vec<_> = (0..100).map(|_| site.sender()).collect();
    let request = set(100_000);
    for (range, unread_size_max) in [(0..5000, 0), (5000..25_000, 32 * 20_000)] {
        let before = site.witness.stat("bytes_read");
        for sender in &mut senders {
            sender.write_all(&request[range.clone()]).expect("a server");
        }
        let wanted = before + (100 * range.len() - unread_size_max) as u64;
        site.witness.await_stat("bytes_read", |size| size >= wanted);
    }
    for sender in &mut senders {
        sender.write_all(&request[25_000..]).expect("a server");
        expect(sender, "STORED\r\n");
    }
}
