//! Differential test: larderd and memcached must reply the same to random requests.
//!
//! Intended differences are left out; transcripts cover them. The seeds are fixed, so failures are
//! reproducible. `LARDER_SEED` sets another one.

use std::collections::VecDeque;

use crate::support::client::show;
use crate::support::packet::{Packet, Reply};
use crate::support::process::wait_until;
use crate::support::random::SeededRandom;
use crate::support::scale::chosen_seed;
use crate::support::third_party::needs;
use crate::support::{Client, Server};

/// Requests per connection. They are not pipelined and numbers never get shorter: memcached updates a
/// number in place, padded, only if no pending reply references the item, so the result would depend
/// on timing.
const REQUEST_COUNT: usize = 3000;

/// Requests shown with a difference.
const SHOWN_COUNT: usize = 30;

const KEYS: &[&str] = &["a", "b", "c", "key:1", "key:2"];

const VALUES: &[&str] = &[
    "",
    "0",
    "1",
    "9",
    "10",
    "99",
    "12345678901234567890",
    "abc",
    "-1",
];

const FLAGS: &[&str] = &["0", "1", "65535", "4294967295"];

const EXPIRIES: &[&str] = &["0", "0", "0", "1000", "-1"];

/// A random request. Older versions of memcached lack some flags.
fn request(random: &mut SeededRandom, is_new: bool) -> String {
    let key = random.of(KEYS);
    let noreply = random.of(&["", "", "", " noreply"]);
    match random.below(if is_new { 16 } else { 12 }) {
        0 | 1 => {
            let verb = random.of(&["set", "add", "replace", "append", "prepend"]);
            let (flags, expiry) = (random.of(FLAGS), random.of(EXPIRIES));
            // Appending zero could make a number shorter.
            let value = match verb {
                "append" | "prepend" => random.of(&["", "x"]),
                _ => random.of(VALUES),
            };
            let size = value.len();
            format!("{verb} {key} {flags} {expiry} {size}{noreply}\r\n{value}\r\n")
        }
        2 => format!("get {key} {}\r\n", random.of(KEYS)),
        3 => format!("gat {} {key}\r\n", random.of(EXPIRIES)),
        4 => {
            let delta = random.of(&["0", "1", "5", "100"]);
            format!("incr {key} {delta}{noreply}\r\n")
        }
        5 => format!("delete {key}{noreply}\r\n"),
        6 => format!("touch {key} {}{noreply}\r\n", random.of(EXPIRIES)),
        7 => {
            let value = random.of(VALUES);
            let cas = random.of(&["0", "18446744073709551615"]);
            let size = value.len();
            format!("cas {key} 0 0 {size} {cas}{noreply}\r\n{value}\r\n")
        }
        8 => format!(
            "mg {key}{}\r\n",
            random.some(&["v", "s", "f", "k", "O77", "q"])
        ),
        9 => {
            let mode = random.of(&["", " MS", " ME", " MR", " MA", " MP"]);
            let value = match mode {
                " MA" | " MP" => random.of(&["", "x"]),
                _ => random.of(VALUES),
            };
            let size = value.len();
            format!(
                "ms {key} {size}{mode}{noreply}\r\n{value}\r\n",
                noreply = random.of(&["", " q"])
            )
        }
        10 => format!("md {key}{}\r\n", random.some(&["q", "O5", "k"])),
        11 if random.below(20) == 0 => "flush_all\r\n".to_owned(),
        11 => "mn\r\n".to_owned(),
        12 => {
            let flags = ["v", "s", "f", "k", "O77", "q", "N100", "R30", "u", "T200"];
            format!("mg {key}{}\r\n", random.some(&flags))
        }
        13 => {
            let value = random.of(VALUES);
            let size = value.len();
            let flags = [
                "F9", "T100", "k", "Ox", "q", "s", "I", "ME", "N0", "C3", "C7", "E7",
            ];
            format!("ms {key} {size}{}\r\n{value}\r\n", random.some(&flags))
        }
        14 => {
            let flags = ["q", "k", "O9", "I", "T100", "x", "E7", "C7", "C3", "F3"];
            format!("md {key}{}\r\n", random.some(&flags))
        }
        _ => {
            // No CAS: memcached checks an empty value before the CAS, and assigns a CAS only if the number
            // keeps its length.
            let flags = ["v", "q", "k", "N0", "J40", "D7", "O1", "T90"];
            format!("ma {key}{}\r\n", random.some(&flags))
        }
    }
}

/// The reply to a request: everything before the unique reply to a second request.
fn answer(client: &mut Client, request: &str) -> Vec<u8> {
    client.send(format!("{request}mg the-end O4711\r\n"));
    let mut answer = Vec::new();
    loop {
        let line = client.take_line();
        assert!(!line.is_empty(), "no more after {}", show(&answer));
        if line == b"EN O4711\r\n" {
            return answer;
        }
        answer.extend_from_slice(&line);
    }
}

/// The seeds of a run.
fn seeds() -> Vec<u64> {
    match chosen_seed() {
        Some(seed) => vec![seed],
        None => (1..=5).collect(),
    }
}

#[test]
fn larderd_and_memcached_reply_the_same_in_text() {
    needs!("memcached");
    let memcached = Server::memcached(&[]);
    let version = memcached.version();
    let is_new = version >= (1, 6, 45);
    let larder = Server::start(&[]);
    for seed in seeds() {
        let mut random = SeededRandom::from_seed(seed);
        let mut ours = larder.connect();
        let mut theirs = memcached.connect();
        // Raises the CAS counter above the values that requests compare with.
        let sets = |key: &&str| format!("set {key} 0 0 0\r\n\r\n").repeat(20);
        let sets_per_key: String = KEYS.iter().map(sets).collect();
        for client in [&mut ours, &mut theirs] {
            client.ask(&sets_per_key, "STORED\r\n".repeat(20 * KEYS.len()));
            client.ask("flush_all\r\n", "OK\r\n");
        }
        let mut before = VecDeque::new();
        for _ in 0..REQUEST_COUNT {
            let request = request(&mut random, is_new);
            let (got, wanted) = (answer(&mut ours, &request), answer(&mut theirs, &request));
            before.push_back(request.escape_debug().to_string());
            assert!(
                got == wanted,
                "seed {seed}, memcached {version:?}\n  {before:#?}\n  larder {}\n  theirs {}",
                show(&got),
                show(&wanted)
            );
            if before.len() > SHOWN_COUNT {
                before.pop_front();
            }
        }
    }
}

/// The protocols in the `server listening` lines of a log.
fn logged_listeners(server: &Server) -> Vec<String> {
    let log = server.log();
    let lines = log
        .lines()
        .filter_map(|line| line.split_once(" server listening "));
    let protocols = lines.map(|(before, protocol)| {
        let descriptor = before.rsplit_once('<').map(|(_, descriptor)| descriptor);
        assert!(
            descriptor.is_some_and(|it| it.parse::<u32>().is_ok()),
            "{log}"
        );
        protocol.to_owned()
    });
    protocols.collect()
}

#[test]
fn larderd_and_memcached_log_the_same_words_for_a_listener() {
    needs!("memcached");
    for protocol in ["auto", "ascii", "binary"] {
        let flags = ["-vv", "-B", protocol];
        let (larder, memcached) = (Server::start(&flags), Server::memcached(&flags));
        for server in [&larder, &memcached] {
            assert!(
                wait_until(|| !logged_listeners(server).is_empty()),
                "{protocol}"
            );
        }
        assert_eq!(logged_listeners(&larder), logged_listeners(&memcached));
        assert!(wait_until(|| larder.log().contains(" serving  tcp=")));
    }
}

fn packet(random: &mut SeededRandom) -> Packet {
    const STORE: &[u8] = &[0x01, 0x02, 0x03, 0x11, 0x12, 0x13];
    const JOIN: &[u8] = &[0x0e, 0x0f, 0x19, 0x1a];
    const GET: &[u8] = &[0x00, 0x09, 0x0c, 0x0d];
    const TOUCH: &[u8] = &[0x1c, 0x1d, 0x1e, 0x23, 0x24];
    const COUNT: &[u8] = &[0x05, 0x15];
    const DELETE: &[u8] = &[0x04, 0x14];
    const FLUSH: &[u8] = &[0x08, 0x18];
    const BARE: &[u8] = &[0x0a, 0x1b, 0x20, 0x30, 0x7f];
    let key = random.of(KEYS);
    let cas = if random.below(4) == 0 { u64::MAX } else { 0 };
    let kind = random.below(40);
    let opcodes = match kind {
        0..10 => STORE,
        10..15 => JOIN,
        15..22 => GET,
        22..27 => TOUCH,
        27..33 => COUNT,
        33..37 => DELETE,
        37 => FLUSH,
        _ => BARE,
    };
    let opcode = opcodes[random.below(opcodes.len())];
    match kind {
        0..10 => Packet::store(opcode, key, random.of(VALUES)).cas(cas),
        // Appending zero could make a number shorter.
        10..15 => {
            let value = random.of(&["", "x"]);
            Packet::new(opcode, key).value(value).cas(cas)
        }
        15..22 => Packet::new(opcode, key),
        22..27 => Packet::new(opcode, key).words(&[1000]),
        27..33 => {
            let delta = random.below(200) as u64;
            let exptime = if random.below(2) == 0 { 0 } else { u32::MAX };
            Packet::count(opcode, key, delta, exptime)
        }
        33..37 => Packet::new(opcode, key).cas(cas),
        _ => Packet::new(opcode, ""),
    }
}

/// The replies to a request, up to the reply to a noop. The CAS is reduced to 0 or 1, because its value
/// may differ.
fn replies(client: &mut Client, request: &[u8]) -> Vec<Reply> {
    const LAST: u32 = 4711;
    client.send([request, &Packet::new(0x0a, "").bytes(LAST)].concat());
    let mut replies = Vec::new();
    loop {
        let reply = Reply::take(client).expect("a reply");
        if reply.opaque == LAST {
            return replies;
        }
        let with_cas = u64::from(reply.cas != 0);
        replies.push(Reply {
            cas: with_cas,
            ..reply
        });
    }
}

#[test]
fn larderd_and_memcached_reply_the_same_in_binary() {
    needs!("memcached");
    let memcached = Server::memcached(&[]);
    let larder = Server::start(&[]);
    for seed in seeds() {
        let mut random = SeededRandom::from_seed(seed);
        let (mut ours, mut theirs) = (larder.connect(), memcached.connect());
        let mut before = VecDeque::new();
        for opaque in 0..3000 {
            let packet = packet(&mut random);
            let bytes = packet.bytes(opaque % 1000);
            let (got, wanted) = (replies(&mut ours, &bytes), replies(&mut theirs, &bytes));
            before.push_back(format!("{packet:?}"));
            assert!(
                got == wanted,
                "seed {seed}\n  {before:#?}\n  larder {got:?}\n  theirs {wanted:?}"
            );
            if before.len() > SHOWN_COUNT {
                before.pop_front();
            }
        }
    }
}
