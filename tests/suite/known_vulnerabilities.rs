//! Known vulnerabilities of memcached and similar attacks, sent to larderd.
//!
//! After each input the connection answers the next request or is closed, as listed. Another client
//! is served, and no item or connection remains.

use std::time::Duration;

use crate::support::client::show;
use crate::support::packet::{Packet, header, opcode};
use crate::support::process::{resident_growth, settled_size, test_timeout, wait_until};
use crate::support::random::SeededRandom;
use crate::support::{Client, Server};

use Outcome::{Answer, Closed, Errors};

/// Expected result of an input.
enum Outcome {
    /// Exactly this reply; the connection stays open.
    Answer(&'static str),
    /// No reply; the connection is closed.
    Closed,
    /// One or more error lines; the connection stays open.
    Errors,
}

/// Name, input and expected result.
type Attack = (&'static str, Vec<u8>, Outcome);

const BAD_LINE: &str = "CLIENT_ERROR bad command line format\r\n";
const BAD_TOKEN: &str = "CLIENT_ERROR bad token in command line format\r\n";
const BAD_CLASS: &str = "BADCLASS invalid src or dst class id\r\n";
const TOO_LARGE: &str = "SERVER_ERROR object too large for cache\r\n";
const TOO_MANY_FLAGS: &str = "CLIENT_ERROR options flags are too long\r\n";
const LONG_OPAQUE: &str = "CLIENT_ERROR opaque token too long\r\n";
const BAD_KEY: &str = "CLIENT_ERROR error decoding key\r\n";
const BAD_DELTA: &str = "CLIENT_ERROR invalid numeric delta argument\r\n";
const TWO_DOZEN: &str = "mg k a b c d e f g h i j k l m n o p q r s t u v w\r\n";

const FIXED: &[(&str, &str, Outcome)] = &[
    (
        "stats maps is not supported",
        "stats maps\r\n",
        Answer("ERROR\r\n"),
    ),
    ("lru mode without a mode", "lru mode\n", Answer("ERROR\r\n")),
    (
        "lru temp_ttl without a TTL",
        "lru temp_ttl\n",
        Answer("ERROR\r\n"),
    ),
    (
        "lru tune with one argument",
        "lru tune 10\n",
        Answer("ERROR\r\n"),
    ),
    ("mg F without a number", "mg foo F\r\n", Answer(BAD_LINE)),
    ("mg F with letters", "mg foo Fzz\r\n", Answer(BAD_LINE)),
    ("mg T at the end", "mg foo v T\r\n", Answer(BAD_TOKEN)),
    (
        "mg S",
        "mg foo S\r\n",
        Answer("CLIENT_ERROR invalid flag\r\n"),
    ),
    (
        "a flag twice",
        "mg k v v\r\n",
        Answer("CLIENT_ERROR duplicate flag\r\n"),
    ),
    ("two dozen flags", TWO_DOZEN, Answer(TOO_MANY_FLAGS)),
    ("a bare line feed", "get k\n", Answer("END\r\n")),
    ("spaces only", "   \r\n", Answer("ERROR\r\n")),
    (
        "an unknown slab class",
        "slabs reassign 31 64\r\n",
        Answer(BAD_CLASS),
    ),
    ("a negative slab class", "slabs reassign -5 -7\r\n", Errors),
    (
        "automove window of zero",
        "slabs automove window 0\r\n",
        Errors,
    ),
    (
        "automove window above the limit",
        "slabs automove window 67108864\r\n",
        Errors,
    ),
    (
        "negative client flags",
        "set k -1 0 1\r\nx\r\n",
        Answer(BAD_LINE),
    ),
    (
        "flags of 33 bits",
        "set k 4294967296 0 1\r\nx\r\n",
        Answer(BAD_LINE),
    ),
    (
        "letters as exptime",
        "set k 0 zz 1\r\nx\r\n",
        Answer(BAD_LINE),
    ),
    (
        "a negative exptime",
        "set k 0 -2147483648 1\r\nx\r\n",
        Answer("STORED\r\n"),
    ),
    (
        "an exptime above the limit",
        "touch none 99999999999\r\n",
        Errors,
    ),
    ("a negative delta", "incr k -1\r\n", Answer(BAD_DELTA)),
    (
        "an unknown ms mode skips its value",
        "ms k 3 MX\r\nget\r\n",
        Answer("CLIENT_ERROR invalid mode for ms M token\r\n"),
    ),
    (
        "a number of blanks, behind which old memory begins",
        "set k 0 0 2\r\n  \r\nincr k 1\r\nma k\r\n",
        Answer(
            "STORED\r\nCLIENT_ERROR cannot increment or decrement non-numeric value\r\n\
            CLIENT_ERROR cannot increment or decrement non-numeric value\r\n",
        ),
    ),
    (
        "a line end in the key of a new item",
        "mg YQ0KYg== b k N1\r\nmg YQ0KYg== b k q\r\nmd YQ0KYg== b k\r\n",
        Answer("HD kYQ0KYg== b W\r\nHD kYQ0KYg== b Z\r\nHD kYQ0KYg== b\r\n"),
    ),
    ("bad base64", "mg *** b\r\n", Answer(BAD_KEY)),
    ("base64 flag alone", "ms b 1 b\r\nx\r\n", Answer(BAD_KEY)),
    ("gat without a key", "gat 100\r\n", Answer(BAD_LINE)),
    (
        "an HTTP GET request",
        "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        Closed,
    ),
    (
        "an HTTP POST request",
        "POST / HTTP/1.1\r\nContent-Length: 9\r\n\r\nset k 0 0",
        Closed,
    ),
    ("a Redis client", "*1\r\n$4\r\nPING\r\n", Errors),
    (
        "an SSH client",
        "SSH-2.0-OpenSSH_9.2\r\n",
        Answer("ERROR\r\n"),
    ),
    ("format strings", "get %n%s%n%s%x\r\n", Answer("END\r\n")),
    (
        "terminal escape sequences",
        "get \u{1b}[2J\u{7}\r\n",
        Answer("END\r\n"),
    ),
    ("a NUL in a key", "get a\0b\r\n", Answer("END\r\n")),
    ("NULs", "\0\0\0\0\0\0\r\n", Answer("ERROR\r\n")),
    (
        "cachedump of an unknown class",
        "stats cachedump 200 0\r\n",
        Errors,
    ),
    (
        "a list of classes that ends in letters",
        "lru_crawler crawl 1,2,3,4,5,6,7,8,9,10,zz\r\n",
        Errors,
    ),
];

fn long() -> Vec<(&'static str, String, Outcome)> {
    let spaces = |count: usize| " ".repeat(count);
    let key = |size: usize| "k".repeat(size);
    let set = |key: &str| format!("set {key} 0 0 1\r\nx\r\n");
    let two_mb = "v".repeat(2_000_000);
    let zz = format!("set k 0 0 900000\r\n{}zz", "v".repeat(900_000));
    let (k250, k251) = (key(250), key(251));
    let opaque = |size: usize| format!("mg k O{}\r\n", "o".repeat(size));
    vec![
        (
            "200 spaces before the keys",
            format!("get{}key key\r\n", spaces(200)),
            Answer("END\r\n"),
        ),
        (
            "772 spaces before the keys",
            format!("get{}key key\r\n", spaces(772)),
            Answer("END\r\n"),
        ),
        ("spaces without a line end", spaces(65_535), Closed),
        ("a long key to set", set(&k251), Answer(BAD_LINE)),
        ("a key of a megabyte", set(&key(1 << 20)), Closed),
        (
            "a long key to get",
            format!("get {k251}\r\n"),
            Answer(BAD_LINE),
        ),
        (
            "a long key after a valid one",
            format!("get {k250} {k251}\r\n"),
            Answer(BAD_LINE),
        ),
        (
            "2 MB to set",
            format!("set k 0 0 2000000\r\n{two_mb}\r\n"),
            Answer(TOO_LARGE),
        ),
        (
            "2 MB to ms",
            format!("ms k 2000000 q\r\n{two_mb}\r\n"),
            Answer(TOO_LARGE),
        ),
        (
            "2 MB, noreply",
            format!("set k 0 0 2000000 noreply\r\n{two_mb}\r\n"),
            Answer(""),
        ),
        (
            "900 kB that end in letters",
            zz,
            Answer("CLIENT_ERROR bad data chunk\r\n"),
        ),
        ("fifty empty lines", "\r\n".repeat(50), Errors),
        ("2049 bytes without a line end", "a".repeat(2049), Closed),
        ("a long opaque", opaque(32), Answer(LONG_OPAQUE)),
        (
            "an opaque of two kilobytes",
            opaque(2000),
            Answer(LONG_OPAQUE),
        ),
        (
            "base64 of 251 bytes",
            format!("mg {} b\r\n", "A".repeat(336)),
            Answer(BAD_LINE),
        ),
    ]
}

fn attacks() -> Vec<Attack> {
    let fuzzed = b"lru mode\no\xb1\xb4\x00lrude\xea\x07mN\x4fT_\r\n".to_vec();
    let mut all = vec![("fuzzer input after lru mode", fuzzed, Errors)];
    for (name, input, outcome) in long() {
        all.push((name, input.into_bytes(), outcome));
    }
    for (name, input, outcome) in FIXED {
        let outcome = match outcome {
            Answer(answer) => Answer(answer),
            Closed => Closed,
            Errors => Errors,
        };
        all.push((name, input.as_bytes().to_vec(), outcome));
    }
    all
}

#[test]
fn known_attacks_get_the_expected_reply_and_leave_no_state() {
    let server = Server::start(&[]);
    let mut witness = server.connect();
    let connections = witness.stat("curr_connections");
    let mut wrong = Vec::new();
    for (name, input, outcome) in attacks() {
        let mut client = server.connect();
        if let Err(what) = attack(&mut client, &input, &outcome) {
            wrong.push(format!("{name}: {what}"));
        }
        drop(client);
        let mut other = server.connect();
        other.ask("version\r\n", "VERSION ");
        drop(other);
        let items = witness.stat("curr_items");
        if items > 1 {
            wrong.push(format!("{name}: leaves {items} items"));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
    witness.await_stat("curr_connections", |now| now <= connections);
    // At most the one key that some inputs store. It has expired or is deleted here.
    witness.send("delete k\r\n");
    witness.line();
    witness.await_stat("curr_items", |items| items == 0);
}

fn attack(client: &mut Client, input: &[u8], outcome: &Outcome) -> Result<(), String> {
    let _closed_meanwhile = client.try_send(input);
    match outcome {
        Answer(wanted) => {
            client.try_send("mn\r\n");
            let got = client.take(wanted.len() + 4);
            let whole = format!("{wanted}MN\r\n");
            if got == whole.as_bytes() {
                Ok(())
            } else {
                Err(format!("answered {}", show(&got)))
            }
        }
        Closed => {
            let rest = client.drain(test_timeout());
            if rest.is_empty() && client.ended() {
                Ok(())
            } else {
                Err(format!("not closed, but {}", show(&rest)))
            }
        }
        Errors => {
            client.try_send("mn\r\n");
            loop {
                let line = client.line();
                if line == "MN" {
                    return Ok(());
                }
                let known = [
                    "ERROR",
                    "CLIENT_ERROR",
                    "BADCLASS",
                    "NOT_FOUND",
                    "OK",
                    "BUSY",
                ];
                if !known.iter().any(|word| line.starts_with(word)) {
                    return Err(format!("unexpected line {line:?}"));
                }
            }
        }
    }
}

#[test]
fn a_get_with_70000_copies_of_one_key_returns_all_values() {
    const COUNT: usize = 70_000;
    let server = Server::start(&[]);
    let mut client = server.connect();
    client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let before = settled_size(server.pid());
    client.send(format!("get{}\r\n", " k".repeat(COUNT)));
    let answer = client.take(COUNT * "VALUE k 0 1\r\nv\r\n".len() + 5);
    assert!(answer.ends_with(b"v\r\nEND\r\n"));
    let values = answer.split(|&byte| byte == b'V').count() - 1;
    assert_eq!(values, COUNT);
    client.sync();
    let growth = resident_growth(server.pid(), before);
    assert!(growth < 8 << 20, "grew by {growth} bytes");
}

#[test]
fn an_endless_get_line_uses_no_memory() {
    let server = Server::start(&[]);
    let mut witness = server.connect();
    let before = settled_size(server.pid());
    let mut client = server.connect();
    client.send("get");
    let piece = " none".repeat(40_000);
    for _ in 0..50 {
        if !client.try_send(&piece) {
            break;
        }
        witness.sync();
    }
    let growth = resident_growth(server.pid(), before);
    assert!(growth < 4 << 20, "grew by {growth} bytes");
}

#[test]
fn rejected_values_leave_no_item_and_no_memory() {
    let server = Server::start(&[]);
    let mut client = server.connect();
    client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let opaque = "o".repeat(40);
    let value = "v".repeat(100);
    let request = format!("ms x 100 MX O{opaque}\r\n{value}\r\n");
    let before = settled_size(server.pid());
    for _ in 0..100 {
        client.send(request.repeat(100));
        client.send("mn\r\n");
        loop {
            let line = client.line();
            if line == "MN" {
                break;
            }
            assert!(line.starts_with("CLIENT_ERROR "), "{line:?}");
        }
    }
    assert_eq!(client.stat("curr_items"), 1);
    let growth = resident_growth(server.pid(), before);
    assert!(growth < 2 << 20, "grew by {growth} bytes");
}

/// spymemcached and ElastiCache's Java client fail on a reply to a request that they still write.
#[test]
fn a_too_large_value_is_read_before_the_error_is_sent() {
    const SIZE: usize = 21 << 20;
    const REFUSED: &[u8] = b"SERVER_ERROR object too large for cache\r\n";
    let server = Server::start(&[]);
    let mut witness = server.connect();
    let packet = Packet::store(opcode::SET, "k", vec![b'v'; SIZE]).bytes(7);
    let line = |line: &str| [line.as_bytes(), &packet[packet.len() - SIZE..], b"\r\n"].concat();
    let mut refused_packet = header(opcode::SET, 0, 0, 10, 7);
    refused_packet[0] = 0x81;
    refused_packet[7] = 3;
    refused_packet.extend_from_slice(b"Too large.");
    for (request, reply) in [
        (line(&format!("set k 0 0 {SIZE}\r\n")), REFUSED),
        (line(&format!("ms k {SIZE}\r\n")), REFUSED),
        (packet.clone(), &refused_packet[..]),
    ] {
        let mut client = server.connect();
        let (most, rest) = request.split_at(request.len() / 2);
        client.send(most);
        wait_until(|| {
            let states = witness.list("stats conns");
            states.iter().any(|line| line.ends_with("conn_swallow"))
        });
        let early = client.drain(Duration::from_millis(1));
        assert_eq!(show(&early), "");
        client.ask(rest, reply);
    }
}

#[test]
fn a_disconnect_during_an_upload_discards_the_value() {
    let server = Server::start(&[]);
    let mut witness = server.connect();
    witness.ask("set k 0 0 3\r\nold\r\n", "STORED\r\n");
    let connections = witness.stat("curr_connections");
    for size in [10, 1000, 100_000, 1_000_000] {
        let mut client = server.connect();
        client.send(format!("set k 0 0 {size}\r\n{}", "v".repeat(size / 2)));
        drop(client);
        witness.await_stat("curr_connections", |now| now <= connections);
    }
    witness.ask("get k\r\n", "VALUE k 0 3\r\nold\r\nEND\r\n");
    assert_eq!(witness.stat("curr_items"), 1);
}

#[test]
fn random_bytes_close_at_most_their_own_connection() {
    let server = Server::start(&[]);
    let mut witness = server.connect();
    let mut random = SeededRandom::from_seed(1);
    let words: &[&[u8]] = &[
        b"get ",
        b"set ",
        b"ms ",
        b"mg ",
        b"md ",
        b"ma ",
        b"k ",
        b"0 ",
        b"1 ",
        b"-1 ",
        b"\r\n",
        b"\n",
        b" ",
        b"noreply",
        b"v ",
        b"q ",
        b"T30 ",
        b"O1 ",
        b"b ",
        b"99999999999 ",
        b"\0",
        b"\xff",
        b"{}",
        b"incr ",
        b"stats ",
        b"lru ",
        b"slabs ",
    ];
    for _ in 0..200 {
        let mut client = server.connect();
        let mut input = Vec::new();
        for _ in 0..100 {
            match words.get(random.below(words.len() + 4)) {
                Some(word) => input.extend_from_slice(word),
                None => input.extend_from_slice(&random.below(1 << 53).to_le_bytes()),
            }
        }
        client.try_send(&input);
    }
    let alive = wait_until(|| {
        witness.sync();
        true
    });
    assert!(alive);
    witness.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    witness.ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
}

/// A web page can choose the method of a request after DNS rebinding.
#[test]
fn an_http_request_with_a_command_as_its_method_is_closed_at_the_first_header() {
    let server = Server::start(&[]);
    for method in ["mn", "version", "gets", "stats", "touch"] {
        let mut client = server.connect();
        client.send(format!(
            "{method} / HTTP/1.1\r\nHost: x:1\r\n\r\nset k 0 0 1\r\nv\r\n"
        ));
        client.rest();
    }
    server.connect().ask("get k\r\n", "END\r\n");
}
