//! `larder keys` and `dump` against a memcached that is in use.

use std::collections::HashSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::support::Server;
use crate::support::cli::{command, larder, larder_ok};
use crate::support::third_party::needs;

/// With keys of this length, the listing is several times larger than the socket buffers.
const ITEM_COUNT: usize = 100_000;

fn key(number: usize) -> String {
    format!("{number:0200}")
}

fn filled_memcached() -> Server {
    // A hash table that does not have to grow.
    let server = Server::memcached(&["-m", "128", "-o", "hashpower=17"]);
    let mut client = server.connect();
    let set = |number| {
        (
            format!("set {} 0 0 1\r\nv\r\n", key(number)),
            "STORED\r\n".to_owned(),
        )
    };
    client.ask_all((0..ITEM_COUNT).map(set));
    server
}

/// Reads every item that `numbers` names.
fn read(server: &Server, numbers: impl Iterator<Item = usize>) {
    let get = |number| (format!("mg {}\r\n", key(number)), "HD\r\n".to_owned());
    server.connect().ask_all(numbers.map(get));
}

#[test]
fn items_that_clients_are_reading_are_listed_and_dumped() {
    needs!("memcached");
    let server = filled_memcached();
    let address = server.address().to_string();
    let is_done = AtomicBool::new(false);
    let [keys, dump] = thread::scope(|scope| {
        let numbers = (0..ITEM_COUNT).cycle().map(|step| step * 7919 % ITEM_COUNT);
        scope.spawn(|| {
            read(
                &server,
                numbers.take_while(|_| !is_done.load(Ordering::Relaxed)),
            )
        });
        let outputs = ["keys", "dump"].map(|name| larder(&address, &[name], b"").stdout);
        is_done.store(true, Ordering::Relaxed);
        outputs.map(|output| String::from_utf8(output).expect("text"))
    });
    assert_eq!(keys.lines().collect::<HashSet<_>>().len(), ITEM_COUNT);
    let records = dump.lines().filter(|line| line.starts_with("ms "));
    assert_eq!(records.collect::<HashSet<_>>().len(), ITEM_COUNT);
}

#[test]
fn a_stalled_reader_of_the_keys_does_not_keep_memcached_waiting() {
    needs!("memcached");
    let server = filled_memcached();
    let address = server.address().to_string();
    let mut stalled = command();
    stalled
        .args(["-s", &address, "keys"])
        .stdout(Stdio::piped());
    let mut stalled = stalled.spawn().expect("the client");
    let mut output = BufReader::new(stalled.stdout.take().expect("a pipe"));
    let mut keys = String::new();
    output.read_line(&mut keys).expect("the first key");

    // memcached runs one listing at a time, and this one is closed before its end.
    assert_eq!(
        larder_ok(&address, &["keys", "--limit", "1"])
            .lines()
            .count(),
        1
    );
    read(&server, 0..ITEM_COUNT);

    output.read_to_string(&mut keys).expect("the other keys");
    assert_eq!(keys.lines().count(), ITEM_COUNT);
    assert!(stalled.wait().expect("an exit").success());
}

/// Lists the keys of a server that gives these replies to `lru_crawler metadump`, each after the named argument.
/// Returns the output and the warnings.
fn keys_of_scripted_server(script: &'static [(&str, &str)]) -> [String; 2] {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a listener");
    let address = listener.local_addr().expect("an address").to_string();
    thread::spawn(move || {
        let mut script = script.iter().peekable();
        for stream in listener.incoming().flatten() {
            for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                let step =
                    script.next_if(|(walk, _)| line == format!("lru_crawler metadump {walk}"));
                let reply = step.map_or("ERROR\r\n", |(_, reply)| reply);
                let _gone = (&stream).write_all(reply.as_bytes());
            }
            if script.peek().is_none() {
                return;
            }
        }
    });
    let output = larder(&address, &["keys"], b"");
    assert!(output.status.success(), "{output:?}");
    [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"))
}

#[test]
fn a_listing_waits_until_the_hash_table_has_grown() {
    let output = keys_of_scripted_server(&[
        ("hash", "OK\r\nERROR locked try again later\r\n"),
        ("hash", "ERROR locked try again later\r\n"),
        ("hash", "OK\r\nkey=a exp=-1\nEND\r\n"),
    ]);
    assert_eq!(output, ["a\n", ""]);
}

#[test]
fn a_server_without_a_complete_listing_causes_a_warning() {
    let [keys, warning] = keys_of_scripted_server(&[
        ("hash", "BADCLASS invalid class id\r\n"),
        ("all", "key=a exp=-1\nEND\r\n"),
    ]);
    assert_eq!(keys, "a\n");
    assert!(warning.contains("cannot list all keys"), "{warning}");
}
