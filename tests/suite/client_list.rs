//! Connected clients: `stats clients`, `client kill`, `stats slow` and `stats threads`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::Value;

use crate::acl::log_in;
use crate::admin::{admin_address, json, request};
use crate::support::packet::Packet;
use crate::support::packet::opcode::NOOP;
use crate::support::process::{reserve_descriptors, wait_until};
use crate::support::server::free_port;
use crate::support::{Authority, Client, Server, path_text, text_file};

/// `stats clients`: fields by client ID.
type Listed = BTreeMap<u64, BTreeMap<String, String>>;

fn clients(admin: &mut Client) -> Listed {
    let mut listed = Listed::new();
    for line in admin.list("stats clients") {
        let line = line.strip_prefix("STAT ").expect("a figure");
        let (name, value) = line.split_once(' ').expect("a value");
        let (id, name) = name.split_once(':').expect("a number");
        let client = listed.entry(id.parse().expect("a number")).or_default();
        let before = client.insert(name.to_owned(), value.to_owned());
        assert_eq!(before, None, "{name} comes twice");
    }
    listed
}

/// ID of the first client with this value.
fn find(listed: &Listed, name: &str, value: &str) -> Option<u64> {
    let mut all = listed.iter();
    let found = all.find(|(_, client)| client.get(name).is_some_and(|found| found == value));
    found.map(|(id, _)| *id)
}

fn await_client(admin: &mut Client, name: &str, value: &str) -> u64 {
    let mut found = None;
    let is_found = wait_until(|| {
        found = find(&clients(admin), name, value);
        found.is_some()
    });
    assert!(is_found, "{name} {value}: {:?}", clients(admin));
    found.expect("a number")
}

#[test]
fn clients_are_listed_with_state_and_counters() {
    let server = Server::start(&[]);
    let mut admin = server.connect();
    let mut writer = server.connect();
    writer.ask("set k 0 0 3\r\nabc\r\n", "STORED\r\n");
    writer.ask(
        "get k no\r\nmg k v\r\n",
        "VALUE k 0 3\r\nabc\r\nEND\r\nVA 3\r\nabc\r\n",
    );
    writer.send("ms k 1000\r\nbegin");
    let mut packets = server.connect();
    packets.send(Packet::new(NOOP, "").bytes(7));
    packets.take(24);
    let silent = server.connect();
    admin.await_stat("curr_connections", |now| now == 4);

    let writing = await_client(&mut admin, "state", "conn_nread");
    let binary = await_client(&mut admin, "protocol", "binary");
    let listed = clients(&mut admin);
    assert_eq!(listed.len(), 4, "{listed:?}");
    let of = |id: u64, name: &str| listed[&id][name].clone();
    for (name, expected) in [
        ("listen_addr", format!("tcp:{}", server.address())),
        ("user", "-".to_owned()),
        ("tls", "no".to_owned()),
        ("protocol", "ascii".to_owned()),
        ("last_command", "ms".to_owned()),
        ("requests", "3".to_owned()),
        ("bytes_read", "52".to_owned()),
        ("bytes_written", "42".to_owned()),
    ] {
        assert_eq!(of(writing, name), expected, "{name}");
    }
    assert_ne!(of(writing, "buffer_bytes"), "0");
    assert_eq!(
        (of(binary, "last_command"), of(binary, "requests")),
        ("noop".into(), "1".into())
    );
    let asking = find(&listed, "last_command", "stats").expect("the asking client");
    assert_eq!(of(asking, "state"), "conn_parse_cmd");
    let silent_id = find(&listed, "last_command", "none").expect("the silent client");
    assert_eq!(
        (of(silent_id, "requests"), of(silent_id, "buffer_bytes")),
        ("0".into(), "0".into())
    );
    assert_eq!(of(silent_id, "protocol"), "negotiating");

    // An ID is never reused, even if the descriptor is.
    drop(silent);
    assert!(wait_until(|| !clients(&mut admin).contains_key(&silent_id)));
    server.connect().sync();
    assert!(!clients(&mut admin).contains_key(&silent_id));
}

#[test]
fn clients_are_listed_with_user_and_tls() {
    let authority = Authority::new();
    let words = authority.words();
    let users = text_file("root:root\napp:pw\n");
    let users = path_text(users.path());
    let flags = ["-Y", users, "-Z", "-o", &words];
    let (port, other) = (free_port(), free_port());
    let plain = format!("notls:127.0.0.1:{port},127.0.0.1:{other}");
    let _server = Server::start_bare(&[&flags[..], &["-l", &plain]].concat());
    let address = ([127, 0, 0, 1], port).into();
    let mut admin = Client::tcp(address);
    log_in(&mut admin, "root", "root");
    let mut app = Client::tcp(address);
    log_in(&mut app, "app", "pw");
    let app_id = await_client(&mut admin, "user", "app");
    let root_id = await_client(&mut admin, "user", "root");
    assert_ne!(app_id, root_id);
    let mut in_handshake = Client::tcp(([127, 0, 0, 1], other).into());
    let in_handshake_id = await_client(&mut admin, "tls", "yes");
    assert_eq!(
        clients(&mut admin)[&in_handshake_id]["state"],
        "conn_new_cmd"
    );
    // Clients can be closed during the TLS handshake.
    admin.ask(format!("client kill {in_handshake_id}\r\n"), "OK\r\n");
    in_handshake.expect_close();
    app.sync();
}

#[test]
fn client_kill_closes_clients_by_id_and_by_address() {
    let server = Server::start(&["-t", "2", "-vv"]);
    let mut admin = server.connect();
    let mut watcher = server.connect();
    watcher.ask("watch connevents\r\n", "OK\r\n");
    let mut first = server.connect();
    first.ask("get a\r\n", "END\r\n");
    let mut second = server.connect();
    second.ask("incr a 1\r\n", "NOT_FOUND\r\n");
    let first_id = await_client(&mut admin, "last_command", "get");
    let second_id = await_client(&mut admin, "last_command", "incr");

    admin.ask(format!("client kill {first_id}\r\n"), "OK\r\n");
    first.expect_close();
    // The worker ends the stream before it removes the client from the list.
    assert!(wait_until(|| !clients(&mut admin).contains_key(&first_id)));
    admin.ask(format!("client kill {first_id}\r\n"), "NOT_FOUND\r\n");
    second.sync();
    let address = clients(&mut admin)[&second_id]["addr"].clone();
    admin.ask(format!("client kill {address}\r\n"), "OK\r\n");
    second.expect_close();
    let mut events = String::new();
    assert!(
        wait_until(|| {
            events +=
                &String::from_utf8_lossy(&watcher.drain(std::time::Duration::from_millis(50)));
            events.matches("reason=killed").count() == 2
        }),
        "{events}"
    );

    for line in ["client", "client kill", "client kill 1 2", "client list"] {
        let usage = "CLIENT_ERROR usage: client kill <id|address>\r\n";
        admin.ask(format!("{line}\r\n"), usage);
    }
    let unknown = "CLIENT_ERROR expected the number or the address of a client\r\n";
    admin.ask("client kill nonsense\r\n", unknown);
    admin.ask("client kill 192.0.2.1\r\n", "NOT_FOUND\r\n");
    // All clients of an address: the one that sent the command gets its reply first.
    admin.ask("client kill 127.0.0.1\r\n", "OK\r\n");
    admin.expect_close();
    watcher.rest();
    server.connect().sync();
    assert!(
        server
            .log()
            .contains("command=\"client kill 127.0.0.1, 2 closed\"")
    );
}

#[test]
fn client_kill_closes_clients_that_are_reading_or_uploading() {
    let server = Server::start(&["-t", "1"]);
    let mut admin = server.connect();
    let value = "v".repeat(1_000_000);
    admin.ask(format!("set big 0 0 1000000\r\n{value}\r\n"), "STORED\r\n");
    let mut stalled = server.connect();
    stalled.send("get big\r\n".repeat(50));
    let stalled_id = await_client(&mut admin, "state", "conn_mwrite");
    let mut sender = server.connect();
    sender.send(format!("set new 0 0 1000000\r\n{}", "v".repeat(500_000)));
    let sender_id = await_client(&mut admin, "state", "conn_nread");
    for id in [stalled_id, sender_id] {
        admin.ask(format!("client kill {id}\r\n"), "OK\r\n");
    }
    admin.await_stat("curr_connections", |now| now == 1);
    assert_eq!(admin.stat("read_buf_count"), 0);
    admin.ask("get new\r\n", "END\r\n");
}

#[test]
fn listing_1000_clients_does_not_block_others() {
    const COUNT: usize = 1000;
    let Some(_descriptors) = reserve_descriptors(COUNT as u64) else {
        return;
    };
    let server = Server::start(&["-t", "1", "-c", "2000"]);
    let idle: Vec<Client> = (0..COUNT).map(|_| server.connect()).collect();
    let mut admin = server.connect();
    admin.await_stat("curr_connections", |now| now > COUNT as u64);
    let mut active = server.connect();
    active.sync();
    for group in ["clients", "conns"] {
        admin.send(format!("stats {group}\r\nmn\r\n"));
        active.sync();
        let mut descriptors = std::collections::BTreeSet::new();
        loop {
            let line = admin.line();
            if line == "END" {
                break;
            }
            let name = line.split(' ').nth(1).unwrap_or_default();
            let (number, name) = name.split_once(':').expect("a number");
            if name == "addr" {
                assert!(
                    descriptors.insert(number.to_owned()),
                    "{number} comes twice"
                );
            }
        }
        // `stats conns` lists the listener too.
        let listeners = usize::from(group == "conns");
        assert_eq!(descriptors.len(), COUNT + 2 + listeners, "{group}");
        admin.expect("MN\r\n");
    }
    drop(idle);
    active.sync();
}

#[test]
fn the_api_lists_clients() {
    let server = Server::start(&["-v", "--admin", "127.0.0.1:0"]);
    let address = admin_address(&server);
    let mut client = server.connect();
    client.ask("touch k 1\r\n", "NOT_FOUND\r\n");
    let mut seen = Value::Null;
    assert!(
        wait_until(|| {
            seen = json(address, "/api/v1/clients")["clients"][0].clone();
            seen["last_command"] == "touch"
        }),
        "{seen}"
    );
    assert_eq!((&seen["id"], &seen["requests"]), (&1.into(), &1.into()));
    assert_eq!(seen["listen_addr"], format!("tcp:{}", server.address()));
}

fn start(flags: &[&str]) -> (Server, SocketAddr) {
    let own = ["-v", "-t", "1", "--admin", "127.0.0.1:0"];
    let server = Server::start(&[&own, flags].concat());
    let address = admin_address(&server);
    (server, address)
}

#[test]
fn the_slow_log_has_command_key_and_client() {
    let (server, address) = start(&["-o", "slow_log_us=1"]);
    let mut client = server.connect();
    client.ask("set k 0 0 6\r\nSECRET\r\n", "STORED\r\n");
    let answer = "VALUE k 0 6\r\nSECRET\r\nEND\r\nHD\r\n";
    client.ask("get k other\r\nmd k\r\n", answer);
    // The value arrives after its command line.
    client.send("set late 0 0 100000\r\n");
    client.send("S".repeat(100_000));
    client.ask("\r\n", "STORED\r\n");
    // Recorded after the reply was sent.
    client.sync();
    let slow = json(address, "/api/v1/slow");
    assert_eq!(slow["threshold_us"], 1);
    let turns = slow["slow"].as_array().expect("a list").clone();
    let numbers = turns.iter().map(|turn| turn["number"].as_u64());
    assert!(
        numbers.is_sorted_by(|before, after| before > after),
        "{turns:?}"
    );
    let with = |key: &str| {
        let found = turns.iter().find(|turn| turn["key"] == key);
        found.unwrap_or_else(|| panic!("{key}: {turns:?}"))
    };
    let get = turns
        .iter()
        .find(|turn| turn["command"] == "get")
        .expect("a get");
    assert_eq!((&get["key"], &get["requests"]), (&"k".into(), &2.into()));
    assert_eq!(
        (&get["bytes_read"], &get["bytes_written"]),
        (&19.into(), &30.into())
    );
    assert_eq!((&get["user"], &get["worker"]), (&"-".into(), &0.into()));
    let duration_us = get["duration_us"].as_u64().expect("a time");
    assert!((1..60_000_000).contains(&duration_us), "{get}");
    assert!(
        get["addr"]
            .as_str()
            .is_some_and(|addr| addr.starts_with("tcp:127.0.0.1:"))
    );
    assert_eq!(with("late")["command"], "set");
    let id = await_client(&mut server.connect(), "last_command", "mn");
    assert_eq!(get["client"], id);
    let listed = client.list("stats slow");
    assert!(
        listed.iter().any(|line| line.ends_with(":key late")),
        "{listed:?}"
    );
    assert!(
        !listed
            .iter()
            .any(|line| line.contains("SECRET") || line.contains("SSS"))
    );
    client.ask("stats reset\r\n", "RESET\r\n");
    let (before, slow) = (turns.len(), json(address, "/api/v1/slow"));
    assert!(
        slow["slow"]
            .as_array()
            .is_some_and(|turns| turns.len() < before),
        "{slow}"
    );
}

/// Sends a `delete` and then a request in these parts. Returns the distinct commands and keys of its batches.
fn slow_names(
    (server, admin): &(Server, SocketAddr),
    parts: &[&[u8]],
    reply_size: usize,
) -> Vec<String> {
    let entries = || {
        json(*admin, "/api/v1/slow")["slow"]
            .as_array()
            .expect("a list")
            .clone()
    };
    let mut client = server.connect();
    client.ask("delete x\r\n", "NOT_FOUND\r\n");
    let is_delete = |entry: &Value| entry["command"] == "delete";
    // The entry of an earlier call is followed by those of its request.
    let mut delete = None;
    assert!(wait_until(|| {
        delete = entries()
            .into_iter()
            .find(|it| it["bytes_written"] != 0)
            .filter(is_delete);
        delete.is_some()
    }));
    let delete = delete.expect("an entry");
    let batches = || {
        let mut batches = entries();
        batches.retain(|it| {
            it["client"] == delete["client"]
                && it["number"].as_u64() > delete["number"].as_u64()
                && (it["bytes_read"] != 0 || it["bytes_written"] != 0)
        });
        batches
    };
    let await_sum = |field: &str, size: usize| {
        let sum = || {
            batches()
                .iter()
                .filter_map(|it| it[field].as_u64())
                .sum::<u64>()
        };
        assert!(wait_until(|| sum() == size as u64), "{:?}", batches());
    };
    let mut sent_size = 0;
    for part in parts {
        client.send(part);
        sent_size += part.len();
        await_sum("bytes_read", sent_size);
    }
    client.take(reply_size);
    await_sum("bytes_written", reply_size);
    let batches = batches();
    assert!(
        batches.len() > 1 && batches.iter().all(|it| it["requests"] != 0),
        "{batches:?}"
    );
    let text = |value: &Value| value.as_str().expect("text").to_owned();
    let name = |it: &Value| format!("{} {}", text(&it["command"]), text(&it["key"]));
    let mut names: Vec<String> = batches.iter().map(name).collect();
    names.dedup();
    names
}

#[test]
fn every_batch_of_a_large_request_has_its_command_and_first_key() {
    let site = start(&["-t1", "-o", "slow_log_us=1"]);
    let mut client = site.0.connect();
    let value = "v".repeat(3000);
    let keys: Vec<String> = (1000..1500).map(|number| format!("k{number}")).collect();
    for key in &keys {
        client.ask(format!("set {key} 0 0 3000\r\n{value}\r\n"), "STORED\r\n");
    }
    let get = format!("get {}\r\n", keys.join(" ")).into_bytes();
    let values_size = keys.len() * ("VALUE k1000 0 3000\r\n\r\n".len() + 3000) + "END\r\n".len();
    let set = |size| format!("set large 0 0 {size}\r\n{}\r\n", "v".repeat(size)).into_bytes();
    let (large, small) = (set(900_000), set(3000));
    for (parts, reply_size, name) in [
        (&[&get[..]][..], values_size, "get k1000"),
        (
            &[&get[..20], &get[20..2500], &get[2500..]],
            values_size,
            "get k1000",
        ),
        (
            &[&small[..100], &small[100..200], &small[200..]],
            8,
            "set large",
        ),
        (
            &[&large[..100], &large[100..large.len() - 1], b"\n"],
            8,
            "set large",
        ),
    ] {
        assert_eq!(slow_names(&site, parts, reply_size), [name]);
    }
    // Each batch of a long pipeline begins with another request.
    let pipeline: Vec<String> = keys.iter().map(|key| format!("get {key}\r\n")).collect();
    let reply_size = values_size + (keys.len() - 1) * "END\r\n".len();
    let names = slow_names(&site, &[pipeline.concat().as_bytes()], reply_size);
    assert!(
        names.len() > 1 && names.iter().all(|name| name.starts_with("get k1")),
        "{names:?}"
    );
}

#[test]
fn the_slow_log_respects_its_threshold_and_hides_keys_with_x() {
    let (server, address) = start(&["-o", "slow_log_us=0"]);
    server.connect().sync();
    assert_eq!(json(address, "/api/v1/slow")["slow_turns"], 0);
    let (server, address) = start(&["-o", "slow_log_us=60000000"]);
    server.connect().sync();
    assert_eq!(json(address, "/api/v1/slow")["slow_turns"], 0);
    let (server, address) = start(&["-o", "slow_log_us=1", "-X"]);
    server.connect().ask("get SECRET\r\n", "END\r\n");
    let mut slow = Value::Null;
    assert!(wait_until(|| {
        // Closing the connection is a batch too, which has no command.
        let log = json(address, "/api/v1/slow");
        let mut entries = log["slow"].as_array().into_iter().flatten();
        let get = entries.find(|entry| entry["command"] == "get");
        slow = get.cloned().unwrap_or_default();
        !slow.is_null()
    }));
    assert_eq!(slow["key"], "");
}

#[test]
fn workers_report_their_load() {
    let (server, address) = start(&[]);
    let mut client = server.connect();
    let gets = "get k\r\n".repeat(10);
    let misses = "END\r\n".repeat(10);
    let mut thread = Value::Null;
    // Workers update their load once a second.
    assert!(
        wait_until(|| {
            for _ in 0..100 {
                client.ask(&gets, &misses);
            }
            thread = json(address, "/api/v1/threads")["threads"][0].clone();
            let of = |name: &str| thread[name].as_f64().unwrap_or_default();
            of("busy_percent_10s") > 0.0 && of("requests_per_s_1m") > 0.0
        }),
        "{thread}"
    );
    assert!(
        thread["busy_percent_10s"]
            .as_f64()
            .is_some_and(|busy| busy <= 100.0)
    );
    assert_eq!(
        (&thread["worker"], &thread["name"]),
        (&0.into(), &"larder-w0".into())
    );
    assert_eq!(thread["curr_connections"], 1);
    let (turns, requests) = (thread["turns"].as_u64(), thread["requests"].as_u64());
    assert!(
        turns
            .zip(requests)
            .is_some_and(|(turns, requests)| requests >= 8 * turns),
        "{thread}"
    );
    let per_turn = thread["requests_per_turn"].as_f64();
    assert!(
        per_turn.is_some_and(|per_turn| (8.0..=10.0).contains(&per_turn)),
        "{thread}"
    );
    let listed = client.list("stats threads");
    assert!(
        listed
            .iter()
            .any(|line| line.starts_with("STAT 0:busy_percent_1m ")),
        "{listed:?}"
    );
}

#[test]
fn the_api_closes_clients_only_with_the_token() {
    let token = text_file("0123456789abcdef\n");
    let path = path_text(token.path());
    let (server, address) = start(&["--admin-token-file", path]);
    let mut client = server.connect();
    client.sync();
    let post = |query: &str, headers: &str| {
        let path = format!("/api/v1/client_kill{query}");
        request(address, "POST", &path, headers).status
    };
    let shown = "Authorization: Bearer 0123456789abcdef\r\n";
    assert_eq!(post("?client=1", ""), 403);
    for (query, status) in [("", 400), ("?client=all", 400), ("?client=77", 404)] {
        assert_eq!(post(query, shown), status, "{query}");
    }
    client.sync();
    assert_eq!(post("?client=1", shown), 200);
    client.expect_close();
}
