//! Tests of the text protocol and of datagrams.

use super::Next;
use super::testing::{TestClient, TestServer};
use crate::config::Config;
use crate::limits::{COPY_SIZE_MAX, OUTPUT_SIZE_HIGH};

fn server(change: impl FnOnce(&mut Config)) -> TestServer {
    let mut config = Config::default();
    change(&mut config);
    TestServer::new(config)
}

fn plain() -> TestServer {
    server(|_| ())
}

/// Sends each request and checks its reply.
fn converse(client: &mut TestClient<'_>, turns: &[(&str, &str)]) {
    for (request, expected) in turns {
        client.expect_reply(request, expected);
    }
}

#[test]
fn a_pipeline_is_answered_in_order_and_reads_what_it_wrote() {
    let server = plain();
    let mut client = server.client(1);
    let request =
        b"set a 5 0 1\r\n1\r\nget a\r\nincr a 41\r\nget a b\r\ndelete a\r\nget a\r\nmn\r\n";
    let answer = client.send(request);
    let expected = b"STORED\r\nVALUE a 5 1\r\n1\r\nEND\r\n42\r\nVALUE a 5 2\r\n42\r\nEND\r\nDELETED\r\nEND\r\nMN\r\n";
    assert_eq!(answer, expected);
}

#[test]
fn a_bad_data_chunk_leaves_the_old_value() {
    let server = plain();
    converse(
        &mut server.client(1),
        &[
            ("set a 0 0 1\r\n1\r\n", "STORED\r\n"),
            (
                "set a 0 0 3\r\nabcdef\r\n",
                "CLIENT_ERROR bad data chunk\r\nCLIENT_ERROR bad command line format\r\n",
            ),
            ("set a 0 0 3 noreply\r\nabcdemn\r\n", "MN\r\n"),
            ("get a\r\n", "VALUE a 0 1\r\n1\r\nEND\r\n"),
        ],
    );
}

#[test]
fn large_values_are_received_and_sent_in_pieces() {
    let server = plain();
    let mut writer = server.client(1);
    let value = vec![b'v'; 10 * OUTPUT_SIZE_HIGH];
    let line = format!("set big 0 0 {}\r\n", value.len());
    assert_eq!(writer.send(line.as_bytes()), b"");
    for piece in value.chunks(7_001) {
        assert_eq!(writer.send(piece), b"");
    }
    writer.expect_reply("\r", "");
    writer.expect_reply("\n", "STORED\r\n");
    let answer = writer.send(b"get big none big\r\nmg big v s k\r\nmn\r\n");
    let mut expected = Vec::new();
    for _ in 0..2 {
        expected.extend_from_slice(format!("VALUE big 0 {}\r\n", value.len()).as_bytes());
        expected.extend_from_slice(&value);
        expected.extend_from_slice(b"\r\n");
    }
    expected.extend_from_slice(b"END\r\n");
    expected.extend_from_slice(format!("VA {0} s{0} kbig\r\n", value.len()).as_bytes());
    expected.extend_from_slice(&value);
    expected.extend_from_slice(b"\r\nMN\r\n");
    assert!(answer == expected);
    assert_eq!(writer.send(b"get big\r\n").len(), value.len() + 27);
}

#[test]
fn a_large_block_without_its_line_end_is_refused() {
    let server = plain();
    let mut client = server.client(1);
    let mut block = b"set big 0 0 900000\r\n".to_vec();
    block.extend(std::iter::repeat_n(b'x', 900_000));
    assert_eq!(client.send(&block), b"");
    client.expect_reply("zzmn\r\n", "CLIENT_ERROR bad data chunk\r\nMN\r\n");
    client.expect_reply("get big\r\n", "END\r\n");
}

#[test]
fn a_value_that_is_too_large_deletes_the_old_one_only_for_set() {
    let server = plain();
    let mut client = server.client(1);
    let large = vec![b'x'; 2_000_000];
    for (line, survives) in [
        ("set k 0 0 2000000\r\n", false),
        ("add k 0 0 2000000\r\n", true),
        ("append k 0 0 2000000\r\n", true),
        ("cas k 0 0 2000000 1\r\n", true),
        ("ms k 2000000 ME q\r\n", false),
    ] {
        client.expect_reply("set k 0 0 1\r\n1\r\n", "STORED\r\n");
        // The error is sent only after the whole value has arrived, because clients do not read while they write.
        assert_eq!(client.send(line.as_bytes()), b"");
        assert_eq!(client.send(&large), b"");
        let answer = client.send(b"\r\n");
        assert_eq!(
            answer, b"SERVER_ERROR object too large for cache\r\n",
            "{line}"
        );
        let left = client.send(b"get k\r\n").starts_with(b"VALUE");
        assert_eq!(left, survives, "{line}");
    }
}

#[test]
fn an_endless_line_closes_unless_it_is_a_get() {
    let server = plain();
    let mut client = server.client(1);
    assert_eq!(client.send(&[b'a'; 2049]), b"");
    assert_eq!(client.last, Some(Next::Abort));
    let mut client = server.client(2);
    assert_eq!(client.send(&[b' '; 4095]), b"");
    assert!(client.is_closed());
    let mut client = server.client(3);
    client.send(b"set hot 0 0 1\r\n1\r\n");
    let mut answer = client.send(b"get ");
    for _ in 0..70_000 {
        answer.append(&mut client.send(b"hot "));
    }
    answer.append(&mut client.send(b"hot\r\nmn\r\n"));
    assert_eq!(
        answer.len(),
        70_001 * b"VALUE hot 0 1\r\n1\r\n".len() + b"END\r\nMN\r\n".len()
    );
    let mut client = server.client(4);
    let mut answer = client.send(b"get ");
    for _ in 0..600 {
        answer.append(&mut client.send(b"none "));
    }
    answer.append(&mut client.send(&[b'k'; 300]));
    assert_eq!(answer, b"CLIENT_ERROR bad command line format\r\n");
    assert!(client.is_closed());
}

#[test]
fn a_long_multiget_reply_is_sent_in_several_turns() {
    let server = plain();
    let mut client = server.client(1);
    let size = COPY_SIZE_MAX - 100;
    let mut set = format!("set k 0 0 {size}\r\n").into_bytes();
    set.extend(std::iter::repeat_n(b'v', size));
    set.extend_from_slice(b"\r\n");
    assert_eq!(client.send(&set), b"STORED\r\n");
    let line = ["get", &" k".repeat(50), "\r\n"].concat();
    let answer = client.send(line.as_bytes());
    assert_eq!(
        answer.len(),
        50 * (size + format!("VALUE k 0 {size}\r\n\r\n").len()) + 5
    );
}

#[test]
fn replies_above_the_memory_limit_are_refused() {
    let server = server(|config| {
        config.read_buf_mem_limit = 32 << 10;
        config.requests_per_event = 500;
    });
    let mut client = server.client(1);
    let line = ["get", &" foo".repeat(500), "\r\n"].concat();
    let answer = client.send(line.as_bytes());
    assert_eq!(
        answer,
        b"SERVER_ERROR out of memory writing get response\r\n"
    );
    let mut client = server.client(2);
    assert_eq!(client.send("mg foo v\r\n".repeat(500).as_bytes()), b"");
    assert!(client.is_closed());
    assert_eq!(server.shared.registry.totals().response_obj_oom, 2);
}

#[test]
fn a_pipeline_is_answered_over_several_turns() {
    let server = server(|config| config.requests_per_event = 3);
    let mut client = server.client(1);
    // `send` keeps driving the session until it needs more input.
    let answer = client.send("mn\r\n".repeat(10).as_bytes());
    assert_eq!(answer, "MN\r\n".repeat(10).as_bytes());
}

#[test]
fn watchers_receive_the_streams_that_they_requested() {
    let server = plain();
    let mut watcher = server.client(7);
    watcher.expect_reply("watch fetchers mutations deletions\r\n", "OK\r\n");
    let mut client = server.client(9);
    client.send(b"set a 0 60 4\r\nbody\r\nget a\r\ndelete a\r\n");
    let log = String::from_utf8(watcher.send(b"")).expect("text");
    let lines: Vec<_> = log.lines().collect();
    let ends = [
        "type=item_get key=a status=not_found clsid=0 cfd=9 size=0",
        "type=item_store key=a status=stored cmd=set ttl=60 clsid=1 cfd=9 size=4",
        "type=item_get key=a status=found clsid=1 cfd=9 size=4",
        "type=item_get key=a status=found clsid=1 cfd=9 size=4",
        "type=deleted key=a cmd=delete clsid=1 size=4",
    ];
    assert_eq!(lines.len(), ends.len(), "{log}");
    for (gid, (line, end)) in lines.iter().zip(ends).enumerate() {
        assert!(line.ends_with(&format!("gid={} {end}", gid + 1)), "{line}");
    }
    drop(watcher);
    assert!(!server.shared.hub.is_watched());
}

#[test]
fn metadump_and_watch_cannot_be_pipelined() {
    let server = plain();
    converse(
        &mut server.client(1),
        &[
            (
                "mg foo v\r\nlru_crawler metadump all\r\n",
                "EN\r\nERROR cannot pipeline other commands before metadump\r\n",
            ),
            (
                "mn\r\nwatch\r\n",
                "MN\r\nERROR cannot pipeline other commands before watch\r\n",
            ),
            ("set a 3 0 1\r\n1\r\n", "STORED\r\n"),
            ("ms Zm9v 1 b\r\n1\r\n", "HD\r\n"),
        ],
    );
    let dump = server.client(2).send(b"lru_crawler mgdump all\r\n");
    let mut lines: Vec<_> = dump.split_inclusive(|&b| b == b'\n').collect();
    lines[1..3].sort_unstable();
    assert_eq!(
        lines,
        [&b"OK\r\n"[..], b"mg Zm9v b\r\n", b"mg a\r\n", b"EN\r\n"]
    );
}

#[test]
fn a_metadump_without_matches_yields_to_other_clients() {
    let server = plain();
    let mut client = server.client(1);
    for number in 0..10_000 {
        let line = format!("set key{number} 0 0 1 noreply\r\nx\r\n");
        assert_eq!(client.send(line.as_bytes()), b"");
    }
    // The dump would list a rare slab class without scanning. Put many expired items into class 2, so that the dump
    // scans all items but lists none.
    for number in 0..2000 {
        let line = format!("set old{number:04} 0 1 40 noreply\r\n{:40}\r\n", "");
        assert_eq!(client.send(line.as_bytes()), b"");
    }
    server.advance(2);
    let before = client.turns;
    client.expect_reply("lru_crawler metadump 2\r\n", "OK\r\nEND\r\n");
    let turns = client.turns - before;
    assert!(turns > 2, "all items looked at in {turns} turns");
}

#[test]
fn the_number_of_watchers_is_limited() {
    let server = plain();
    let mut watchers: Vec<_> = (0..20).map(|id| server.client(id)).collect();
    for watcher in &mut watchers {
        watcher.expect_reply("watch\r\n", "OK\r\n");
    }
    let answer = server.client(20).send(b"watch\r\n");
    assert_eq!(answer, b"WATCHER_TOO_MANY log watcher limit reached\r\n");
}

#[test]
fn the_recache_protocol_has_one_winner() {
    let server = plain();
    let mut client = server.client(1);
    converse(
        &mut client,
        &[
            ("mg k s v t N30 R30\r\n", "VA 0 s0 t30 W\r\n\r\n"),
            ("mg k s v t N30 R30\r\n", "VA 0 s0 t30 Z\r\n\r\n"),
            ("ms k 2 T90\r\nok\r\n", "HD\r\n"),
            ("mg k s v t N30 R30\r\n", "VA 2 s2 t90\r\nok\r\n"),
            ("md k I T30\r\n", "HD\r\n"),
            ("mg k v\r\n", "VA 2 X W\r\nok\r\n"),
            ("mg k v\r\n", "VA 2 Z X\r\nok\r\n"),
            ("ms k 3 I C1\r\nnew\r\n", "HD\r\n"),
        ],
    );
    server.advance(31);
    converse(&mut client, &[("mg k v q\r\nmn\r\n", "MN\r\n")]);
}

#[test]
fn a_flush_invalidates_items_stored_earlier_in_the_same_second() {
    let server = plain();
    let mut client = server.client(1);
    converse(
        &mut client,
        &[
            (
                "set a 0 0 1\r\n1\r\nflush_all\r\nset b 0 0 1\r\n2\r\n",
                "STORED\r\nOK\r\nSTORED\r\n",
            ),
            ("get a b\r\n", "VALUE b 0 1\r\n2\r\nEND\r\n"),
            (
                "flush_all 2\r\nget b\r\n",
                "OK\r\nVALUE b 0 1\r\n2\r\nEND\r\n",
            ),
        ],
    );
    server.advance(3);
    converse(&mut client, &[("get b\r\n", "END\r\n")]);
}

#[test]
fn a_delayed_flush_is_never_early() {
    let server = plain();
    let mut client = server.client(1);
    let set = "set a:1 0 0 1\r\n1\r\n";
    for flush in ["flush_all 1\r\n", "flush_prefix a: 1\r\n"] {
        let requests = format!("{set}{flush}");
        converse(&mut client, &[(&requests, "STORED\r\nOK\r\n")]);
        // The first clock tick can come right after the request, long before one second has passed. The item must
        // therefore survive the first tick, and be gone after the second.
        for reply in ["HD\r\n", "EN\r\n"] {
            server.advance(1);
            server.shared.store.maintenance(server.context().now);
            converse(&mut client, &[("mg a:1\r\n", reply)]);
        }
    }
}

#[test]
fn datagrams_are_answered_with_a_message_for_each_request() {
    let server = plain();
    let mut client = server.client(1);
    client.send(b"set a 0 0 1\r\n1\r\nset b 0 0 1\r\n2\r\n");
    let messages = client.datagram(b"get a none b\r\nversion\r\n");
    assert_eq!(
        messages,
        [
            &b"VALUE a 0 1\r\n1\r\n"[..],
            b"VALUE b 0 1\r\n2\r\nEND\r\n",
            b"VERSION 1.6.47\r\n",
        ]
    );
    assert_eq!(
        client.datagram(b"get a\r\n"),
        [b"VALUE a 0 1\r\n1\r\nEND\r\n"]
    );
    assert_eq!(client.datagram(b"get b none\r\n")[1], b"END\r\n");
    assert!(client.datagram(b"get a").is_empty());
}

#[test]
fn a_reply_too_large_for_udp_ends_with_an_error() {
    const REFUSED: &[u8] = b"SERVER_ERROR reply too large for UDP\r\n";
    let server = plain();
    let mut client = server.client(1);
    client.send(b"set small 0 0 1\r\n1\r\n");
    for (key, size) in [("copied", COPY_SIZE_MAX), ("pinned", 200_000)] {
        let value = "v".repeat(size);
        client.send(format!("set {key} 0 0 {size}\r\n{value}\r\n").as_bytes());
    }
    let small = &b"VALUE small 0 1\r\n1\r\n"[..];
    assert_eq!(
        client.datagram(b"get small pinned small\r\n"),
        [small, REFUSED]
    );
    let messages = client.datagram(b"get copied copied copied copied\r\nversion\r\n");
    assert_eq!(messages.len(), 4);
    assert_eq!(messages[3], REFUSED);
    let get = b"\x80\0\0\x06\0\0\0\0\0\0\0\x06\0\0\0\x09\0\0\0\0\0\0\0\0pinned";
    let refused = b"\x81\0\0\0\0\0\0\x03\0\0\0\x0a\0\0\0\x09\0\0\0\0\0\0\0\0Too large.";
    assert_eq!(server.client(2).datagram(get), [&refused[..]]);
    assert_eq!(client.datagram(b"get small\r\n").len(), 1);
}

#[test]
fn each_datagram_chooses_its_protocol() {
    let server = plain();
    let mut client = server.client(1);
    let set = b"\x80\x01\0\x01\x08\0\0\0\0\0\0\x0a\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0kv";
    let get = b"\x80\x00\0\x01\0\0\0\0\0\0\0\x01\0\0\0\x02\0\0\0\0\0\0\0\0k";
    let stored = client.datagram(set);
    assert_eq!(
        (stored.len(), &stored[0][..8]),
        (1, &b"\x81\x01\0\0\0\0\0\0"[..])
    );
    assert_eq!(
        client.datagram(b"get k\r\n"),
        [b"VALUE k 0 1\r\nv\r\nEND\r\n"]
    );
    let both = client.datagram(&[&get[..], get].concat());
    assert_eq!(both.len(), 2);
    assert!(both.iter().all(|message| message.ends_with(b"\0\0\0\0v")));
    // An incomplete request is dropped.
    assert!(client.datagram(&set[..set.len() - 1]).is_empty());
    let large = vec![b'x'; 100_000];
    let text = [&b"set k 0 0 100000\r\n"[..], &large, b"\r\n"].concat();
    server.client(2).send(&text);
    let whole = client.datagram(get);
    assert_eq!((whole.len(), whole[0].len()), (1, 24 + 4 + 100_000));
}

#[test]
fn plain_stats_have_as_many_lines_as_memcached() {
    let lines = |server: &TestServer| {
        let answer = server.client(1).send(b"stats\r\n");
        answer
            .split(|&b| b == b'\n')
            .filter(|line| line.starts_with(b"STAT "))
            .count()
    };
    assert_eq!(lines(&plain()), 93);
    let server = server(|config| {
        config.store.lru.maintainer = false;
        config.store.crawler = false;
    });
    assert_eq!(lines(&server), 84);
}

#[test]
fn an_unfinished_value_is_freed_on_disconnect() {
    let server = plain();
    let mut client = server.client(1);
    client.send(b"set big 0 0 500000\r\n");
    client.send(&[b'x'; 100_000]);
    drop(client);
    assert_eq!(server.shared.store.totals().curr_items, 0);
}

#[test]
fn values_with_a_date_in_the_past_are_counted() {
    let server = plain();
    let mut client = server.client(1);
    // Only 2_592_001 is counted: it exceeds 30 days, so it is read as a Unix time in 1970. An expiry of -1 is not
    // counted, because the client expires that item on purpose.
    for exptime in [2_592_000, 2_592_001, -1, 0, 2_000_000_000] {
        client.send(format!("set k{exptime} 0 {exptime} 1\r\nv\r\n").as_bytes());
        client.send(format!("get k{exptime}\r\n").as_bytes());
    }
    let stats = String::from_utf8(client.send(b"stats larder\r\n")).expect("text");
    assert!(stats.contains("STAT store_expired 1\r\n"), "{stats}");
}
