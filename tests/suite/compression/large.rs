//! Values above 3 KiB, which are compressed in blocks and without a dictionary.

use larder::limits::DATAGRAM_REPLY_SIZE_MAX;
use rustix::process::Signal;

use super::{MEMORY, PAGE_COUNT, check, compressed, count_listed, fill, store};
use crate::connections::{next_datagram, udp_client};
use crate::support::cli::larder_json;
use crate::support::process::wait_until;
use crate::support::values::document;
use crate::support::{Authority, Client, Server, path_text, text_file};
use crate::tls;

/// By default, the only item of a slab class may stay in HOT, where nothing is compressed.
const FLAGS: [&str; 4] = [MEMORY[0], MEMORY[1], "-o", "hot_lru_pct=1"];

/// From the smallest large value to many blocks, with both sides of the block size.
const SIZES: [usize; 6] = [3073, 10_000, 32_768, 32_769, 70_000, 200_000];
const COUNT: u64 = SIZES.len() as u64;

fn set_document(client: &mut Client, number: usize, size: usize) {
    let value = document(number, size);
    let request = format!("set large:{number} {number} 0 {size}\r\n{value}\r\n");
    client.ask(request, "STORED\r\n");
}

/// Stores a document of each size, and makes memory short.
fn store_and_fill(client: &mut Client) {
    for (number, size) in SIZES.into_iter().enumerate() {
        set_document(client, number, size);
    }
    assert_eq!(compressed(client), 0, "memory is free");
    fill(client);
}

#[track_caller]
fn await_compressed(client: &mut Client, count: u64) {
    wait_until(|| compressed(client) >= count);
    assert_eq!(compressed(client), count);
}

/// A request for all documents with misses between them, and its reply.
fn multiget() -> (String, String) {
    let mut request = "get".to_owned();
    let mut reply = String::new();
    for (number, size) in SIZES.into_iter().enumerate() {
        let value = document(number, size);
        request += &format!(" large:{number} none");
        reply += &format!("VALUE large:{number} {number} {size}\r\n{value}\r\n");
    }
    (request + "\r\n", reply + "END\r\n")
}

#[track_caller]
fn check_documents(client: &mut Client) {
    let (request, reply) = multiget();
    client.ask(request, reply);
}

#[test]
fn listings_and_a_multiget_over_tls_show_the_plain_values() {
    let authority = Authority::new();
    let (server, tls_address) = Server::start_with_tls_port(&authority, &FLAGS);
    let mut client = server.connect();
    store_and_fill(&mut client);
    await_compressed(&mut client, COUNT);

    assert_eq!(count_listed(&mut client) as u64, client.stat("curr_items"));
    for (number, size) in SIZES.into_iter().enumerate() {
        client.ask(
            format!("mg large:{number} s u\r\n"),
            format!("HD s{size}\r\n"),
        );
    }
    let (request, reply) = multiget();
    let mut stream = tls::connect(&authority.client(None), tls_address);
    tls::ask(&mut stream, request.as_bytes(), reply.as_bytes());
}

#[test]
fn udp_replies_have_the_plain_values() {
    let server = Server::start(&[&FLAGS[..], &["-U", "-1"]].concat());
    let mut client = server.connect();
    store_and_fill(&mut client);
    await_compressed(&mut client, COUNT);

    let socket = udp_client(&server);
    for (number, size) in SIZES.into_iter().enumerate() {
        let expected = if size < DATAGRAM_REPLY_SIZE_MAX {
            let value = document(number, size);
            format!("VALUE large:{number} {number} {size}\r\n{value}\r\nEND\r\n")
        } else {
            "SERVER_ERROR reply too large for UDP\r\n".to_owned()
        };
        let request = format!("\0\x07\0\0\0\x01\0\0get large:{number}\r\n");
        socket.send(request.as_bytes()).expect("a send");
        let mut reply = Vec::new();
        while reply.len() < expected.len() {
            reply.extend_from_slice(&next_datagram(&socket)[8..]);
        }
        assert!(reply == expected.as_bytes(), "{size} bytes");
    }
}

#[test]
fn a_warm_restart_keeps_compressed_values_whatever_the_options() {
    for option in [
        "--compress-size-max=4m",
        "--compress-size-max=3k",
        "-ono_compress",
    ] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("memory");
        let flags = [&FLAGS[..], &["-e", path_text(&file)]].concat();
        let mut server = Server::start(&flags);
        let mut client = server.connect();
        store_and_fill(&mut client);
        await_compressed(&mut client, COUNT);
        server.signal(Signal::TERM);
        server.await_exit();

        let server = Server::start(&[&flags[..], &[option]].concat());
        let mut client = server.connect();
        assert_eq!(compressed(&mut client), COUNT, "{option}");
        check_documents(&mut client);
    }
}

#[test]
fn only_large_values_are_compressed_while_users_are_limited_to_prefixes() {
    let users = text_file("app:secret\nuser app +@all\nguest:word\nuser guest +@read ~guest:*\n");
    let server = Server::start(&[&FLAGS[..], &["-Y", path_text(users.path())]].concat());
    let mut client = server.connect();
    client.ask("set login 0 0 10\r\napp secret\r\n", "STORED\r\n");
    store(&mut client);
    store_and_fill(&mut client);
    await_compressed(&mut client, COUNT);
    check_documents(&mut client);
    check(&mut client);
}

#[test]
fn values_above_the_size_limit_stay_plain() {
    for (limit, count) in [("3k", 0), ("32k", 3)] {
        let server = Server::start(&[&FLAGS[..], &["--compress-size-max", limit]].concat());
        let mut client = server.connect();
        store(&mut client);
        store_and_fill(&mut client);
        assert!(wait_until(
            || compressed(&mut client) > PAGE_COUNT as u64 / 2
        ));
        for number in 0..PAGE_COUNT {
            client.send(format!("delete page:{number} noreply\r\n"));
        }
        await_compressed(&mut client, count);
        check_documents(&mut client);
    }
}

#[test]
fn the_gain_is_estimated_while_memory_is_free() {
    let server = Server::start(&[]);
    let mut client = server.connect();
    for number in 0..300 {
        set_document(&mut client, number, 10_000);
    }
    let address = server.address().to_string();
    let percent = || larder_json(&address, &["size"])["compressed_items_percent"].as_u64();
    let is_estimated = wait_until(|| matches!(percent(), Some(180..300)));
    assert!(is_estimated, "{:?}", percent());
}
