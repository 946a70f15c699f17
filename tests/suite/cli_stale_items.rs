//! `larder size`, `dump` and `inspect` leave the recache tokens of stale items to the application.

use crate::support::Server;
use crate::support::cli::{larder, larder_fails, larder_json, larder_ok};
use crate::support::third_party::needs;

/// More than two batches of a dump.
const ITEM_COUNT: usize = 1200;

/// Stores items with a TTL, and marks those with even numbers and one with a binary key as stale.
fn fill(server: &Server) {
    let done = |request: String| (request, "HD\r\n".to_owned());
    let set = |number| done(format!("ms k{number} 1000 T9000\r\n{number:01000}\r\n"));
    let invalidate = |number| done(format!("md k{number} I\r\n"));
    let mut client = server.connect();
    // A dump goes by age, so this gives each of its batches some stale items.
    let pair = |number| [set(number), invalidate(number), set(number + 1)];
    client.ask_all((0..ITEM_COUNT).step_by(2).flat_map(pair));
    client.ask("ms YSBi 1 b\r\nv\r\nmd YSBi b I\r\n", "HD\r\nHD\r\n");
}

/// The application is the first reader of each stale item, and finds the others fresh.
#[track_caller]
fn expect_untouched(server: &Server) {
    let mut client = server.connect();
    for number in 0..ITEM_COUNT {
        let reply = client.command(&format!("mg k{number} t"));
        let words: Vec<&str> = reply.split(' ').collect();
        let marks: &[&str] = if number % 2 == 0 { &["X", "W"] } else { &[] };
        assert_eq!(&words[2..], marks, "k{number}");
        let ttl_s: u32 = words[1][1..].parse().expect("a TTL");
        assert!((8000..=9000).contains(&ttl_s), "{reply}");
    }
    client.ask("mg YSBi b\r\n", "HD X W\r\n");
}

#[test]
fn size_and_dump_leave_the_tokens_to_the_application() {
    needs!("memcached");
    for name in ["size", "dump"] {
        // All items are cold at once, so `stats cachedump` lists them.
        let server = Server::memcached(&["-o", "no_lru_maintainer"]);
        fill(&server);
        larder_ok(&server.address().to_string(), &[name]);
        assert!(server.connect().stat("get_hits") > 0, "{name} read nothing");
        expect_untouched(&server);
    }
}

#[test]
fn a_dump_that_cannot_write_returns_the_tokens_of_the_batches_in_flight() {
    needs!("memcached");
    let server = Server::memcached(&[]);
    fill(&server);
    let address = server.address().to_string();
    let output = larder(&address, &["dump", "/dev/full"], b"");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("No space left"), "{error}");
    expect_untouched(&server);
}

#[test]
fn inspect_leaves_the_token_and_prints_the_current_cas_value() {
    needs!("memcached");
    for server in [Server::start(&[]), Server::memcached(&[])] {
        fill(&server);
        let address = server.address().to_string();
        larder_ok(&address, &["inspect", "k1"]);
        larder_ok(&address, &["inspect", "base64:YSBi"]);
        let cas = larder_json(&address, &["inspect", "k0"])["cas"].to_string();
        expect_untouched(&server);
        larder_ok(&address, &["cas", "k0", "new", &cas]);
    }
}

#[test]
fn without_cas_values_a_token_is_not_returned_but_reported() {
    needs!("memcached");
    let server = Server::memcached(&["-C"]);
    fill(&server);
    let address = server.address().to_string();
    larder_fails(&address, &["dump"], 0, "token of 601 stale items");
    server.connect().ask("mg k0\r\n", "HD Z X\r\n");
}
