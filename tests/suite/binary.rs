//! The binary protocol.

use crate::support::in_process::{Arrival, InProcess, config};
use crate::support::packet::opcode::NOOP;
use crate::support::packet::{Packet, Reply, header};
use crate::support::scale::everyday_or;
use crate::support::transcript::Wire;
use crate::support::{Client, Server};

/// A request and its reply: status, extras, key and value. `None`: no reply.
type Turn = (Packet, Option<Answer>);
type Answer = (u16, &'static [u8], &'static [u8], Vec<u8>);

const FLAGS: &[u8] = &[0, 0, 0, 5];
const NO_FLAGS: &[u8] = &[0; 4];

fn done(value: impl AsRef<[u8]>) -> Option<Answer> {
    Some((0, b"", b"", value.as_ref().to_vec()))
}

fn hit(key: &'static str, value: impl AsRef<[u8]>) -> Option<Answer> {
    Some((0, FLAGS, key.as_bytes(), value.as_ref().to_vec()))
}

fn number(value: u64) -> Option<Answer> {
    done(value.to_be_bytes())
}

fn error(status: u16) -> Option<Answer> {
    let text: &[u8] = match status {
        1 => b"Not found",
        2 => b"Data exists for key.",
        3 => b"Too large.",
        4 => b"Invalid arguments",
        5 => b"Not stored.",
        6 => b"Non-numeric server-side value for incr or decr",
        0x20 => b"Auth failure.",
        _ => b"Unknown command",
    };
    Some((status, b"", b"", text.to_vec()))
}

/// Every command and its quiet variant, with hits, misses and errors.
fn conversation() -> Vec<Turn> {
    let get = |opcode, key: &str| Packet::new(opcode, key);
    let store = Packet::store;
    let append = |opcode, key: &str, value: &str| Packet::new(opcode, key).value(value);
    let touch = |opcode, key: &str, exptime| Packet::new(opcode, key).words(&[exptime]);
    let count = Packet::count;
    const NO_ITEM: u32 = u32::MAX;
    vec![
        (get(0x0b, ""), done("1.6.47")),
        (get(NOOP, ""), done("")),
        // Misses.
        (get(0x00, "k"), error(1)),
        (get(0x09, "k"), None),
        (get(0x0c, "k"), Some((1, b"", b"k", Vec::new()))),
        (get(0x0d, "k"), None),
        (touch(0x1c, "k", 0), error(1)),
        (touch(0x1d, "k", 0), error(1)),
        (touch(0x1e, "k", 0), None),
        (touch(0x23, "k", 0), Some((1, b"", b"k", Vec::new()))),
        (touch(0x24, "k", 0), None),
        // Commands that need an item. Quiet variants report the error too.
        (get(0x04, "k"), error(1)),
        (get(0x14, "k"), error(1)),
        (store(0x03, "k", "v"), error(1)),
        (store(0x13, "k", "v"), error(1)),
        (append(0x0e, "k", "v"), error(5)),
        (append(0x0f, "k", "v"), error(5)),
        (append(0x19, "k", "v"), error(5)),
        (append(0x1a, "k", "v"), error(5)),
        (append(0x0e, "k", "v").cas(7), error(5)),
        (count(0x05, "k", 1, NO_ITEM), error(1)),
        (count(0x16, "k", 1, NO_ITEM), error(1)),
        (store(0x01, "k", "v").cas(7), error(1)),
        (store(0x02, "k", "v").cas(7), error(1)),
        (store(0x03, "k", "v").cas(7), error(1)),
        // Storage.
        (store(0x02, "k", "one"), done("")),
        (store(0x02, "k", "two"), error(2)),
        (store(0x12, "k", "two"), error(2)),
        (get(0x00, "k"), hit("", "one")),
        (get(0x09, "k"), hit("", "one")),
        (get(0x0c, "k"), hit("k", "one")),
        (get(0x0d, "k"), hit("k", "one")),
        (store(0x01, "k", "two"), done("")),
        (store(0x11, "k", "three"), None),
        (store(0x03, "k", "four"), done("")),
        (store(0x13, "k", "five"), None),
        (append(0x0e, "k", ">"), done("")),
        (append(0x0f, "k", "<"), done("")),
        (append(0x19, "k", "]"), None),
        (append(0x1a, "k", "["), None),
        (touch(0x1d, "k", 0), hit("", "[<five>]")),
        (touch(0x1e, "k", 0), hit("", "[<five>]")),
        (touch(0x23, "k", 0), hit("k", "[<five>]")),
        (touch(0x24, "k", 0), hit("k", "[<five>]")),
        (touch(0x1c, "k", 100), hit("", "")),
        (store(0x01, "k", "six").cas(u64::MAX), error(2)),
        (append(0x0e, "k", "six").cas(u64::MAX), error(2)),
        (get(0x04, "k").cas(u64::MAX), error(2)),
        (store(0x12, "quiet", ""), None),
        (get(0x0c, "quiet"), hit("quiet", "")),
        // Numbers.
        (count(0x05, "k", 1, 0), error(6)),
        (count(0x15, "k", 1, 0), error(6)),
        (count(0x05, "n", 1, 0), number(10)),
        (count(0x05, "n", 5, 0), number(15)),
        (count(0x15, "n", 5, 0), None),
        (count(0x06, "n", 1, NO_ITEM), number(19)),
        (count(0x16, "n", 10, 0), None),
        (count(0x05, "n", u64::MAX, 0), number(8)),
        (count(0x06, "n", 100, 0), number(0)),
        (count(0x05, "n", 1, 0).cas(u64::MAX), error(2)),
        (count(0x16, "m", 1, 0), None),
        (get(0x00, "m"), Some((0, NO_FLAGS, b"", b"10".to_vec()))),
        // Deletion, and a binary key.
        (get(0x04, "n"), done("")),
        (get(0x14, "m"), None),
        (store(0x01, "\0\r\n ", "raw"), done("")),
        (get(0x0c, "\0\r\n "), hit("\0\r\n ", "raw")),
        // Unknown commands are skipped with their body.
        (Packet::store(0x1b, "key", "value"), error(0x81)),
        (Packet::store(0xff, "key", "value"), error(0x81)),
        (get(0x20, ""), error(0x81)),
        (append(0x21, "PLAIN", "\0user\0pass"), error(0x81)),
        (append(0x22, "PLAIN", "\0user\0pass"), error(0x81)),
        // `stat` requests with one reply.
        (get(0x10, "detail on"), done("")),
        (get(0x10, "detail off"), done("")),
        (get(0x10, "detail"), error(1)),
        (get(0x10, "unheard of"), error(1)),
        (get(0x10, "reset"), done("")),
        (get(0x10, "cachedump 1 1"), error(1)),
        // Flush and quit.
        (get(0x08, ""), done("")),
        (get(0x00, "k"), error(1)),
        (get(0x18, ""), None),
        (touch(0x08, "", 1000), done("")),
        (touch(0x18, "", 1000), None),
        (get(NOOP, ""), done("")),
        (get(0x07, ""), done("")),
    ]
}

/// All requests as one pipeline. The opaque of a request is its position.
fn pipeline(turns: &[Turn]) -> Vec<u8> {
    let numbered = (1..).zip(turns);
    numbered
        .flat_map(|(opaque, (packet, _))| packet.bytes(opaque))
        .collect()
}

fn compare(turns: &[Turn], replies: &[Reply]) -> Result<(), String> {
    let mut replies = replies.iter();
    for (opaque, (packet, wanted)) in (1..).zip(turns) {
        let Some((status, extras, key, value)) = wanted else {
            continue;
        };
        let reply = replies.next().ok_or_else(|| format!("{packet:?}: none"))?;
        let echoed = reply.opcode == packet.opcode && reply.opaque == opaque;
        let same = reply.status == *status
            && reply.extras == *extras
            && reply.key == *key
            && reply.value == *value;
        if !echoed || !same {
            return Err(format!("{packet:?}: wanted {wanted:?}, got {reply:?}"));
        }
    }
    match replies.next() {
        None => Ok(()),
        Some(reply) => Err(format!("unexpected reply: {reply:?}")),
    }
}

#[test]
fn every_command_and_its_quiet_variant_have_the_expected_reply() {
    let turns = conversation();
    let server = Server::start(&[]);
    let mut client = server.connect();
    client.send(pipeline(&turns));
    compare(&turns, &Reply::all(&client.rest())).expect("as written");
}

#[test]
fn a_pipeline_split_anywhere_gets_the_same_replies() {
    let turns = conversation();
    let bytes = pipeline(&turns);
    let pieces = [1, 2, 7, 23, 24, 25, 100].map(Arrival::Pieces);
    // The step divides no packet size, so every part of a packet is split.
    let splits = (0..=bytes.len())
        .step_by(everyday_or(35, 5))
        .map(Arrival::SplitAt);
    let config = config(&[]);
    for arrival in splits.chain(pieces) {
        let mut wire = InProcess::start(&config, arrival);
        wire.send('a', &bytes);
        let replies = Reply::all(&wire.take('a', usize::MAX));
        compare(&turns, &replies).unwrap_or_else(|what| panic!("{arrival:?}: {what}"));
        assert!(wire.closed('a'));
    }
}

#[test]
fn only_the_latest_cas_can_store() {
    let server = Server::start(&[]);
    let mut client = server.connect();
    let mut ask = |packet: Packet| {
        client.send(packet.bytes(9));
        Reply::take(&mut client).expect("a reply")
    };
    let first = ask(Packet::store(0x01, "k", "1"));
    assert_ne!(first.cas, 0);
    assert_eq!(ask(Packet::new(0x00, "k")).cas, first.cas);
    let second = ask(Packet::store(0x03, "k", "2").cas(first.cas));
    assert_eq!(second.status, 0);
    assert_eq!(ask(Packet::store(0x01, "k", "3").cas(first.cas)).status, 2);
    let counted = ask(Packet::count(0x05, "k", 1, 0).cas(second.cas));
    assert_eq!(
        (counted.status, &counted.value[..]),
        (0, &[0, 0, 0, 0, 0, 0, 0, 3][..])
    );
    assert_eq!(ask(Packet::new(0x0c, "k")).cas, counted.cas);
    assert_eq!(ask(Packet::new(0x1c, "k").words(&[0])).cas, counted.cas);
    assert_eq!(ask(Packet::new(0x04, "k").cas(second.cas)).status, 2);
    let deleted = ask(Packet::new(0x04, "k").cas(counted.cas));
    assert_eq!((deleted.status, deleted.cas), (0, 0));
}

#[test]
fn large_values_are_received_and_sent_in_pieces() {
    let value: Vec<u8> = (0..900_000_u32).map(|n| n.to_le_bytes()[1]).collect();
    for piece in [1_000, 4_096, 65_536, usize::MAX] {
        let mut wire = InProcess::start(&config(&[]), Arrival::Pieces(piece));
        let mut bytes = Packet::store(0x11, "k", &value).bytes(1);
        bytes.extend(Packet::new(0x0e, "k").value("end").bytes(2));
        bytes.extend(Packet::new(0x0d, "k").bytes(3));
        // Overwriting does not change a value that is being sent.
        bytes.extend(Packet::store(0x11, "k", "small").bytes(4));
        bytes.extend(Packet::new(0x00, "k").bytes(5));
        wire.send('a', &bytes);
        let replies = Reply::all(&wire.take('a', usize::MAX));
        let opaques: Vec<u32> = replies.iter().map(|reply| reply.opaque).collect();
        assert_eq!(opaques, [2, 3, 5]);
        assert!(replies[1].value == [&value[..], b"end"].concat());
        assert_eq!(
            (&replies[1].extras[..], &replies[1].key[..]),
            (FLAGS, &b"k"[..])
        );
        assert_eq!(replies[2].value, b"small");
    }
}

#[test]
fn a_too_large_value_is_skipped_and_a_set_removes_the_old_item() {
    let value = vec![b'x'; 1_500_000];
    // Quiet commands report the error too. Only a `set` removes the old item.
    let cases = [
        (0x01, 1),
        (0x11, 1),
        (0x02, 0),
        (0x13, 0),
        (0x0e, 0),
        (0x1a, 0),
    ];
    for (opcode, then) in cases {
        let mut wire = InProcess::start(&config(&[]), Arrival::Pieces(65_536));
        let mut bytes = Packet::store(0x11, "k", "old").bytes(1);
        let mut large = Packet::store(opcode, "k", &value);
        if matches!(opcode, 0x0e | 0x1a) {
            large.extras.clear();
        }
        bytes.extend(large.bytes(2));
        bytes.extend(Packet::new(0x00, "k").bytes(3));
        wire.send('a', &bytes);
        let replies = Reply::all(&wire.take('a', usize::MAX));
        let seen: Vec<_> = replies.iter().map(|it| (it.opaque, it.status)).collect();
        assert_eq!(seen, [(2, 3), (3, then)], "{opcode:#x}");
    }
}

/// memcached's test program detects the features of a server this way.
#[test]
fn commands_that_memcached_does_not_have_are_unknown() {
    let server = Server::start(&[]);
    let mut client = server.connect();
    let bare: Vec<u8> = (0x25..=0xff)
        .flat_map(|code| header(code, 0, 0, 0, u32::from(code)))
        .collect();
    let wanted = vec![0x81; 0x100 - 0x25];
    assert_eq!(probe(&mut client, &bare), (wanted, true));
}

/// Sends bytes and a noop. Returns the status of each reply, and if the noop was answered.
fn probe(client: &mut Client, bytes: &[u8]) -> (Vec<u16>, bool) {
    const SENTINEL: u32 = 0x5e11_71e1;
    client.try_send(bytes);
    client.try_send(Packet::new(NOOP, "").bytes(SENTINEL));
    let mut statuses = Vec::new();
    while let Some(reply) = Reply::take(client) {
        if reply.opaque == SENTINEL && reply.opcode == NOOP {
            return (statuses, true);
        }
        statuses.push(reply.status);
    }
    assert!(client.ended(), "no reply, and the connection is open");
    (statuses, false)
}

#[test]
fn malformed_headers_are_refused_and_leave_no_state() {
    let server = Server::start(&[]);
    let mut witness = server.connect();
    let connections = witness.stat("curr_connections");
    let mut check = |bytes: Vec<u8>, wanted: (Vec<u16>, bool)| {
        let got = probe(&mut server.connect(), &bytes);
        assert_eq!(
            got,
            wanted,
            "{}",
            bytes[..24.min(bytes.len())].escape_ascii()
        );
        witness.sync();
    };
    // A body length above 2^31, which memcached once read as a negative number.
    for code in [
        0x12, 0x01, 0x02, 0x03, 0x0e, 0x0f, 0x11, 0x13, 0x19, 0x1a, 0x21, 0x22,
    ] {
        for body in [0xffff_ffe8, 0x7fff_ffff, 0x8000_0000, u32::MAX] {
            let mut bytes = header(code, 1, 8, body, 0);
            bytes.extend_from_slice(&[0xff, 0xff, 0xff, 0xff, 1, 0, 0, 0, b'0']);
            check(bytes, (vec![4], false));
        }
    }
    for code in (0..=0x24).filter(|code| !matches!(code, 0x1b | 0x1f)) {
        check(header(code, 1, 0xff, 0x100, 0), (vec![4], false));
        check(header(code, 251, 0, 251, 0), (vec![4], false));
        check(header(code, 0xffff, 0, 0xffff, 0), (vec![4], false));
        check(header(code, 8, 8, 15, 0), (vec![0x81], false));
        check(header(code, 0xffff, 0xff, 1, 0), (vec![0x81], false));
    }
    check(header(0x0a, 0, 30, 30, 0), (vec![4], false));
    // A body on commands that have none.
    for code in [0x00, 0x07, 0x0a, 0x0b, 0x17] {
        let key = u16::from(code == 0);
        check(header(code, key, 0, 5, 0), (vec![4], false));
    }
    // Unknown commands are skipped exactly.
    for code in [0x1b, 0x1f, 0x25, 0x3f, 0x40, 0x7f, 0xff] {
        let twice = [
            Packet::new(code, "key").words(&[1]).value("v").bytes(1),
            header(code, 0, 0, 0, 2),
        ];
        check(twice.concat(), (vec![0x81, 0x81], true));
        let mut long = header(code, 3, 4, 100_000, 0);
        long.extend(vec![0x80; 100_000]);
        check(long, (vec![0x81], true));
    }
    // Another protocol on the same connection.
    let version = header(0x0b, 0, 0, 0, 0);
    for other in [
        &b"version\r\n"[..],
        b"\x81",
        b"\x82",
        b"\0",
        b"GET / HTTP/1.1\r\n\r\n",
    ] {
        check([&version, other].concat(), (vec![0], false));
    }
    witness.await_stat("curr_connections", |now| now <= connections);
    assert_eq!(witness.stat("curr_items"), 0);
}

#[test]
fn a_connection_keeps_its_protocol() {
    let noop = Packet::new(NOOP, "").bytes(7);
    let auto = Server::start(&["-B", "auto"]);
    auto.connect().sync();
    assert_eq!(probe(&mut auto.connect(), b""), (vec![], true));
    let mut client = auto.connect();
    client.sync();
    client.send(&noop);
    client.expect_close();
    let mut client = auto.connect();
    client.send([b"mn\r\n", &noop[..], b"\n"].concat());
    client.expect("MN\r\n");
    client.expect_close();
    let ascii = Server::start(&["-B", "ascii"]);
    let mut client = ascii.connect();
    client.send(&noop);
    client.expect_close();
    let binary = Server::start(&["-B", "binary"]);
    assert_eq!(probe(&mut binary.connect(), b""), (vec![], true));
    let mut client = binary.connect();
    client.try_send("version\r\n");
    client.expect_close();
}

fn stats(client: &mut Client, group: &str) -> Vec<(String, String)> {
    client.send(Packet::new(0x10, group).bytes(3));
    let mut list = Vec::new();
    loop {
        let reply = Reply::take(client).expect("a reply");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        assert_eq!(
            (reply.opcode, reply.status, reply.opaque),
            (0x10, 0, 3),
            "{group}"
        );
        if reply.key.is_empty() {
            assert!(reply.value.is_empty());
            return list;
        }
        list.push((text(&reply.key), text(&reply.value)));
    }
}

#[test]
fn stats_equal_those_of_the_text_protocol() {
    let server = Server::start(&["-o", "track_sizes"]);
    let mut text = server.connect();
    let mut binary = server.connect();
    text.ask("set a:b 0 0 1\r\nv\r\n", "STORED\r\n");
    assert!(stats(&mut binary, "detail on").is_empty());
    for group in ["", "settings", "items", "slabs", "sizes", "conns", "larder"] {
        let lines = text.list(format!("stats {group}").trim_end());
        let names = lines.iter().filter_map(|line| line.split(' ').nth(1));
        let list = stats(&mut binary, group);
        assert!(!list.is_empty());
        assert!(
            names.eq(list.iter().map(|(name, _)| name)),
            "{group}: {list:?}"
        );
    }
    text.ask("get a:b\r\n", "VALUE a:b 0 1\r\nv\r\nEND\r\n");
    let dump = stats(&mut binary, "detail dump");
    let prefix = "PREFIX a get 1 hit 1 set 0 del 0\r\nEND\r\n";
    assert_eq!(dump, [("detailed".to_owned(), prefix.to_owned())]);
    assert!(stats(&mut binary, "reset").is_empty());
    assert_eq!(text.stat("get_hits"), 0);
}

#[test]
fn disabled_commands_are_disabled_in_binary_too() {
    let server = Server::start(&["-F", "-X"]);
    let mut client = server.connect();
    for opcode in [0x08, 0x18] {
        client.send(Packet::new(opcode, "").bytes(1));
        assert_eq!(Reply::take(&mut client).expect("a reply").status, 0x20);
    }
    for group in ["detail on", "detail off", "detail dump"] {
        client.send(Packet::new(0x10, group).bytes(1));
        assert_eq!(Reply::take(&mut client).expect("a reply").status, 1);
    }
    assert_eq!(probe(&mut client, b""), (vec![], true));
    assert_eq!(
        server
            .connect()
            .find_stat("stats settings", "detail_enabled")
            .as_deref(),
        Some("no")
    );
}

#[test]
fn counters_equal_those_of_the_text_protocol() {
    let counted = |requests: &[&[u8]]| {
        let server = Server::start(&[]);
        let mut client = server.connect();
        for request in requests {
            client.send(request);
        }
        if requests[0][0] == 0x80 {
            client.send(Packet::new(0x07, "").bytes(0));
        } else {
            client.send("quit\r\n");
        }
        client.rest();
        let lines = server.connect().list("stats");
        let words = [
            "get",
            "set",
            "touch",
            "flush",
            "delete",
            "incr",
            "decr",
            "cas",
            "total_items",
        ];
        let wanted = |line: &String| words.iter().any(|word| line.contains(word));
        lines.into_iter().filter(wanted).collect::<Vec<_>>()
    };
    let text = counted(&[
        b"set k 0 0 1\r\n1\r\nget k\r\nget none\r\ntouch k 0\r\ngat 0 none\r\nincr k 1\r\n",
        b"incr none 1\r\ndecr none 1\r\ndecr k 1\r\ncas k 0 0 1 77777\r\nx\r\n",
        b"cas none 0 0 1 7\r\nx\r\nadd k 0 0 1\r\nx\r\ndelete k\r\ndelete none\r\nflush_all\r\n",
    ]);
    let packets = [
        Packet::store(0x01, "k", "1"),
        Packet::new(0x00, "k"),
        Packet::new(0x09, "none"),
        Packet::new(0x1c, "k").words(&[0]),
        Packet::new(0x1d, "none").words(&[0]),
        Packet::count(0x05, "k", 1, 0),
        Packet::count(0x05, "none", 1, u32::MAX),
        Packet::count(0x06, "none", 1, u32::MAX),
        Packet::count(0x16, "k", 1, 0),
        Packet::store(0x01, "k", "x").cas(77777),
        Packet::store(0x01, "none", "x").cas(7),
        Packet::store(0x02, "k", "x"),
        Packet::new(0x14, "k"),
        Packet::new(0x04, "none"),
        Packet::new(0x18, ""),
    ];
    let packets: Vec<Vec<u8>> = packets.iter().map(|packet| packet.bytes(0)).collect();
    let slices: Vec<&[u8]> = packets.iter().map(Vec::as_slice).collect();
    assert_eq!(counted(&slices), text);
}

#[test]
fn watchers_see_failed_writes() {
    let server = Server::start(&[]);
    let mut watcher = server.connect();
    watcher.ask("watch mutations\r\n", "OK\r\n");
    let mut client = server.connect();
    let failing = [
        Packet::store(0x01, "%n\r\n", vec![b'x'; 2_000_000]),
        Packet::store(0x11, "k", "x").cas(7),
        Packet::store(0x13, "k", "x"),
        Packet::new(0x19, "k").value("x"),
    ];
    for packet in &failing {
        client.send(packet.bytes(1));
        assert_ne!(Reply::take(&mut client).expect("a reply").status, 0);
    }
    for (key, status) in [
        ("%25n%0D%0A", "too_large"),
        ("k", "not_found"),
        ("k", "not_stored"),
        ("k", "not_stored"),
    ] {
        let line = watcher.line();
        let shown =
            line.contains(&format!("key={key} ")) && line.contains(&format!("status={status} "));
        assert!(shown, "{line}");
    }
}

#[test]
fn an_expired_item_in_its_grace_period_is_computed_by_two_clients() {
    const SET: u8 = 0x01;
    let store = |value: &str| Packet::new(SET, "page:1").words(&[5, 10]).value(value);
    let get = |opcode| Packet::new(opcode, "page:1");
    let mut wire = InProcess::start(&config(&["--grace", "page:=60"]), Arrival::Whole);
    let mut ask = |after_s: i64, client: char, packet: Packet| {
        assert!(wire.advance(after_s));
        wire.send(client, &packet.bytes(1));
        let reply = Reply::all(&wire.take(client, usize::MAX)).remove(0);
        (reply.status, reply.value, reply.cas)
    };
    let missing = |packet| (packet, 1, "Not found");
    let cas = ask(0, 'a', store("old")).2;
    for client in ['a', 'b'] {
        assert_eq!(
            ask(if client == 'a' { 10 } else { 0 }, client, get(0x00)).0,
            1
        );
    }
    let steps = [
        (get(0x00), 0, "old"),
        (get(0x0c).words(&[]), 0, "old"),
        (get(0x1d).words(&[1000]), 0, "old"),
        missing(get(0x1c).words(&[1000])),
        missing(Packet::new(0x03, "page:1").words(&[5, 10]).value("new")),
        missing(Packet::count(0x05, "page:1", 1, u32::MAX)),
        (get(0x0e).value("more"), 5, "Not stored."),
        (store("new").cas(cas + 1), 2, "Data exists for key."),
        (store("new").cas(cas), 0, ""),
        (get(0x00), 0, "new"),
    ];
    for (packet, status, value) in steps {
        let shown = format!("{packet:?}");
        let (got, text, _) = ask(0, 'c', packet);
        assert_eq!((got, &text[..]), (status, value.as_bytes()), "{shown}");
    }
    // A delete removes the old value.
    for (after_s, packet) in [(10, get(0x04)), (0, get(0x00)), (0, get(0x00))] {
        assert_eq!(ask(after_s, 'a', packet).0, 1);
    }
}
