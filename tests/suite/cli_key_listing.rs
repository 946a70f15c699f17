//! `larder keys`, `dump` and `size` against a memcached that is in use.

use std::collections::HashSet;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;

use crate::support::cli::{LARDER, command, larder, larder_fails, larder_json, larder_ok};
use crate::support::process::{Running, test_timeout, wait_until};
use crate::support::third_party::needs;
use crate::support::{Client, Server};

/// With keys of this length, the listing is several times larger than the socket buffers.
const ITEM_COUNT: usize = 100_000;

fn key(number: usize) -> String {
    format!("{number:0200}")
}

fn filled_memcached() -> Server {
    // A hash table that does not have to grow, and one worker, so that any blocked request stops the server.
    let server = Server::memcached(&["-m", "128", "-t", "1", "-o", "hashpower=17"]);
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

#[test]
fn ctrl_z_stops_a_command_only_after_its_listing() {
    needs!("memcached");
    let server = filled_memcached();
    let address = server.address().to_string();
    let mut client = server.connect();
    for (name, signal) in [
        ("dump", Signal::TSTP),
        ("keys", Signal::TTIN),
        ("dump", Signal::TTOU),
    ] {
        let mut listing = command();
        // Nobody reads the output, as in a pipeline that is already stopped.
        listing.args(["-s", &address, name]).stdout(Stdio::piped());
        let mut listing = Running::start(listing.process_group(0));
        let state = format!("/proc/{}/stat", listing.id());
        let is_listing = |client: &mut Client| {
            client.send("stats conns\r\n");
            let lines =
                std::iter::from_fn(|| Some(client.line()).filter(|line| !line.starts_with("END")));
            lines.filter(|line| line.contains("conn_watch")).count() > 0
        };
        assert!(wait_until(|| is_listing(&mut client)));
        listing.signal(signal);
        assert!(wait_until(
            || fs::read_to_string(&state).is_ok_and(|it| it.contains(") T "))
        ));
        assert!(wait_until(|| !is_listing(&mut client)), "{name}");
        read(&server, (0..ITEM_COUNT).step_by(100));

        listing.signal(Signal::CONT);
        let output = BufReader::new(listing.stdout.take().expect("a pipe"));
        assert!(output.lines().count() >= ITEM_COUNT);
        assert!(listing.wait().expect("an exit").success());
    }
}

/// A relay to `server` that stops forwarding when a listing begins. The receiver then gets the link, to keep it open.
fn breaking_link(server: SocketAddr) -> (String, Receiver<TcpStream>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a listener");
    let address = listener.local_addr().expect("an address").to_string();
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let link = TcpStream::connect(server).expect("a connection");
            let [mut requests, mut upstream] =
                [&client, &link].map(|it| it.try_clone().expect("a socket"));
            thread::spawn(move || io::copy(&mut requests, &mut upstream));
            let sender = sender.clone();
            thread::spawn(move || {
                let mut lines = BufReader::new(&link).lines().map_while(Result::ok);
                let is_listing = lines.any(|line| {
                    line.starts_with("key=")
                        || line.starts_with("ITEM ")
                        || write!(&client, "{line}\r\n").is_err()
                });
                if is_listing {
                    let _ended = sender.send(link);
                }
            });
        }
    });
    (address, receiver)
}

#[test]
fn memcached_keeps_serving_if_the_link_of_size_breaks_and_the_operator_tries_again() {
    needs!("memcached");
    let server = filled_memcached();
    let (relay, broken) = breaking_link(server.address());
    let _size = Running::start(command().args(["-s", &relay, "size"]));
    let _link = broken.recv_timeout(test_timeout()).expect("a listing");
    read(&server, 0..ITEM_COUNT);

    let address = server.address().to_string();
    let version = server.connect().command("version");
    let numbers = version
        .split([' ', '.'])
        .filter_map(|it| it.parse::<u32>().ok());
    if numbers.lt([1, 6, 26]) {
        // The stalled run does not occupy the crawler.
        larder_ok(&address, &["size"]);
    } else {
        expect_busy(&address, "size");
    }
    read(&server, 0..1);
}

fn expect_busy(address: &str, name: &str) {
    let mut again = Command::new(LARDER);
    again.args(["--timeout", "1", "-s", address, name]);
    let again = again.output().expect("the client");
    let error = String::from_utf8_lossy(&again.stderr);
    assert!(error.contains("busy listing its keys"), "{error}");
}

/// A server that answers a request with the lines that `reply` returns and `END`, or else with `ERROR`. Every key has a
/// value of one byte.
fn replying_server(reply: impl Fn(&str) -> Option<String> + Send + 'static) -> String {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a listener");
    let address = listener.local_addr().expect("an address").to_string();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                let reply = match reply(&line) {
                    Some(lines) => lines + "END\r\n",
                    None if line.ends_with(" v") => "VA 1\r\nv\r\n".to_owned(),
                    None => "ERROR\r\n".to_owned(),
                };
                let _gone = (&stream).write_all(reply.as_bytes());
            }
        }
    });
    address
}

#[test]
fn no_listing_is_requested_while_another_one_is_stalled() {
    let address = replying_server(|request| match request {
        "stats" => Some("STAT lru_crawler_running 1\r\n".to_owned()),
        "stats conns" => Some("STAT 9:state conn_watch\r\n".to_owned()),
        _ => None,
    });
    expect_busy(&address, "keys");
}

/// A memcached of this version that counts `stored` items of 100 bytes, and lists `listed` of them, as slowly as a
/// distant one. The receiver learns whether the listing was read to its end.
fn mock_memcached(version: &'static str, stored: usize, listed: usize) -> (String, Receiver<bool>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a listener");
    let address = listener.local_addr().expect("an address").to_string();
    let (sender, receiver) = mpsc::channel();
    // The listing must not fit into the socket buffers.
    let padding = "x".repeat((16 << 20) / listed);
    let item = format!("key=a exp=-1 cls=1 size=100 {padding}\n");
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let requests = BufReader::new(stream.try_clone().expect("a socket"));
            for line in requests.lines().map_while(Result::ok) {
                let reply = if line == "stats" {
                    format!("STAT version {version}\r\nSTAT curr_items {stored}\r\nEND")
                } else if line.starts_with("lru_crawler metadump") {
                    let _ended = sender.send((0..listed).all(|number| {
                        if number % listed.div_ceil(1000) == 0 {
                            thread::sleep(Duration::from_millis(2));
                        }
                        stream.write_all(item.as_bytes()).is_ok()
                    }));
                    "END".to_owned()
                } else {
                    "ERROR".to_owned()
                };
                let _gone = stream.write_all(format!("{reply}\r\n").as_bytes());
            }
        }
    });
    (address, receiver)
}

#[test]
fn a_memcached_that_is_too_old_for_a_command_is_refused_with_the_reason() {
    for (version, command, reason) in [
        ("1.5.3", "keys", "older than 1.5.4"),
        ("1.5.22", "dump", "needs the meta commands"),
    ] {
        let (address, _) = mock_memcached(version, 1000, 1000);
        larder_fails(&address, &[command], 6, reason);
    }
}

#[test]
fn a_listing_is_not_closed_near_its_end_if_that_can_crash_the_server() {
    for (version, stored, listed, is_read_to_end) in [
        ("1.6.25", 5000, 5000, true),
        // Most items have been flushed.
        ("1.6.19", 1_000_000, 1000, true),
        ("1.6.25", 1_000_000, 1_000_000, false),
        ("1.6.26", 5000, 5000, false),
        // The server would hold an item lock meanwhile.
        ("1.6.18", 5000, 5000, false),
    ] {
        let (address, ended) = mock_memcached(version, stored, listed);
        assert_eq!(larder_ok(&address, &["keys", "--limit", "1"]), "a\n");
        let ended = ended.recv_timeout(test_timeout());
        assert_eq!(ended, Ok(is_read_to_end), "{version} with {stored} items");
    }
}

#[test]
fn a_listing_of_an_old_memcached_is_not_closed_just_before_its_end() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a listener");
    let address = listener.local_addr().expect("an address").to_string();
    let arguments = ["-s", &address, "keys", "--limit", "1"];
    let _keys = Running::start(command().args(arguments).stdout(Stdio::null()));
    let begin_listing = |mut stream: &TcpStream| {
        let mut requests = BufReader::new(stream).lines().map_while(Result::ok);
        requests.any(|line| {
            let reply = match line.as_str() {
                "stats" => "STAT version 1.6.18\r\nSTAT curr_items 1\r\nEND\r\n",
                "lru_crawler metadump hash" => "key=a exp=-1\n",
                _ => "ERROR\r\n",
            };
            stream.write_all(reply.as_bytes()).is_ok() && reply.starts_with("key=")
        })
    };
    let stream = listener.incoming().flatten().find(begin_listing);
    let stream = stream.expect("a listing");
    let timeout = Some(Duration::from_millis(500));
    stream.set_read_timeout(timeout).expect("a timeout");
    let read = stream.peek(&mut [0]).map_err(|error| error.kind());
    assert_eq!(read, Err(io::ErrorKind::WouldBlock));
}

#[test]
fn no_further_server_is_listed_once_the_limit_is_reached() {
    let mocks = [(); 2].map(|()| mock_memcached("1.6.25", 5000, 5000));
    let servers = format!("{},{}", mocks[0].0, mocks[1].0);
    assert_eq!(larder_ok(&servers, &["keys", "--limit", "1"]), "a\n");
    let listed = mocks.iter().filter(|(_, ended)| ended.try_recv().is_ok());
    assert_eq!(listed.count(), 1);
}

#[test]
fn size_uses_the_crawler_only_where_a_listing_is_safe_to_abandon() {
    let cachedump = ("stats cachedump 1 0", "ITEM a [1 b; 0 s]\r\n");
    let hash_walk = ("lru_crawler metadump hash", "key=a exp=-1 cls=1 size=61\n");
    for (version, (allowed, listing)) in [
        ("1.6.18", cachedump),
        ("1.6.25", cachedump),
        ("unknown", cachedump),
        ("1.6.26", hash_walk),
    ] {
        let address = replying_server(move |request| match request {
            "stats" => Some(format!("STAT version {version}\r\n")),
            "stats slabs" => Some(String::new()),
            "stats items" => Some("STAT items:1:number 1\r\n".to_owned()),
            _ => (request == allowed).then(|| listing.to_owned()),
        });
        assert_eq!(
            larder_json(&address, &["size"])["sampled_items"],
            1,
            "{version}"
        );
    }
}

#[test]
fn size_is_less_certain_if_an_old_memcached_lists_only_a_part_of_its_items() {
    let live = "ITEM a:1 [1 b; 0 s]\r\nITEM a:2 [1 b; 1001 s]\r\n".repeat(50);
    // The second item was touched with a date before the server's startup.
    let expired = "ITEM b:1 [1 b; 1000 s]\r\nITEM b:2 [1 b; 881 s]\r\n".repeat(50);
    let line_breaks = "ITEM c\r\nEND\r\n [1 b; 0 s]\r\n";
    for (listing, stored, counted, is_less_certain) in [
        (live.clone(), 100, 100, false),
        (live.clone(), 200, 200, true),
        (format!("{expired}{live}"), 200, 100, false),
        (format!("{line_breaks}{live}"), 101, 101, false),
        (expired, 300, 200, true),
        // No item is cold.
        (String::new(), 100, 100, true),
    ] {
        let address = replying_server(move |request| match request {
            "stats" => Some(format!(
                "STAT version 1.6.18\r\nSTAT time 1000\r\nSTAT uptime 60\r\nSTAT limit_maxbytes {}\r\n",
                64 << 20
            )),
            "stats slabs" => Some("STAT 1:chunks_per_page 10922\r\n".to_owned()),
            "stats items" => Some(format!("STAT items:1:number {stored}\r\n")),
            "stats cachedump 1 0" => Some(listing.clone()),
            _ => None,
        });
        let estimate = larder_json(&address, &["size"]);
        let notes = estimate["notes"].to_string();
        assert_eq!(
            notes.contains("less certain"),
            is_less_certain,
            "{estimate}"
        );
        let limit = if is_less_certain { 64 } else { 16 };
        assert_eq!(estimate["memory_limit_mib"], limit, "{estimate}");
        // Each item has a chunk of 96 bytes, and 8 in the hash table.
        assert_eq!(estimate["memcached_bytes"], counted * 104, "{estimate}");
    }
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
