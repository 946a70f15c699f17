//! `watch`: a program can copy all items while other clients change them, and a watcher need only read.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::process::wait_until;
use crate::support::random::SeededRandom;
use crate::support::{Client, Server};

const KEY_COUNT: usize = 40;

fn read(client: &mut Client, key: &str) -> Option<String> {
    match client.command(&format!("mg {key} v")).as_str() {
        "EN" => None,
        head => {
            assert!(head.starts_with("VA "), "{head}");
            Some(client.line())
        }
    }
}

/// Changes random keys, with a reply to each request.
fn change_items(mut client: Client, seed: u64) {
    let mut random = SeededRandom::from_seed(seed);
    for number in 0..2000 {
        let key = format!("key{}", random.below(KEY_COUNT));
        let request = match random.below(8) {
            0 => format!("delete {key}"),
            1 => format!("incr {key} 1"),
            2 => format!("touch {key} 1000"),
            3 => format!("append {key} 0 0 1\r\n7"),
            4 => format!("mg {key} N100"),
            5 => format!("md {key} x"),
            _ => format!("set {key} 0 0 5\r\n{number:05}"),
        };
        assert_ne!(client.command(&request), "ERROR", "{request}");
    }
}

#[test]
fn reading_each_changed_key_gives_a_complete_copy() {
    let server = Server::start(&["-t", "4"]);
    let (mut reader, mut watcher) = (server.connect(), server.connect());
    let mut copy = BTreeMap::new();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (1..5)
            .map(|seed| {
                let client = server.connect();
                scope.spawn(move || change_items(client, seed))
            })
            .collect();
        watcher.ask("watch changes\r\n", "OK\r\n");
        for number in 0..KEY_COUNT {
            let key = format!("key{number}");
            copy.insert(key.clone(), read(&mut reader, &key));
        }
        scope.spawn(|| {
            for thread in threads {
                thread.join().expect("no failure");
            }
            server.connect().ask("set end 0 0 1\r\nv\r\n", "STORED\r\n");
        });
        loop {
            let line = watcher.line();
            let key = line.split(" key=").nth(1).expect("no line was dropped");
            let key = key.split(' ').next().expect("a key");
            if key == "end" {
                break;
            }
            copy.insert(key.to_owned(), read(&mut reader, key));
        }
    });
    for (key, value) in copy {
        assert_eq!(value, read(&mut reader, &key), "{key}");
    }
}

/// What a watcher receives when it closes its side.
const INPUT_END: &str = "watcher_conn_read_closed=1";

fn iterations(client: &mut Client) -> u64 {
    let count = client
        .find_stat("stats threads", "0:passes")
        .expect("a worker");
    count.parse().expect("a number")
}

#[test]
fn a_watcher_whose_input_has_ended_gets_events_until_it_has_gone() {
    let server = Server::start(&["-t", "1", "-l", "FOLDER/unix"]);
    let mut client = server.connect();
    let local = || Client::unix(&server.folder().join("unix"));
    for (mut watcher, awaits_reply) in [
        (server.connect(), false),
        (server.connect(), true),
        (local(), false),
    ] {
        watcher.send("watch mutations\r\n");
        if !awaits_reply {
            watcher.finish_sending();
        }
        watcher.expect("OK\r\n");
        if awaits_reply {
            watcher.finish_sending();
        }
        assert_eq!(watcher.line(), INPUT_END);
        let before = iterations(&mut client);
        assert!(watcher.drain(Duration::from_millis(200)).is_empty());
        assert!(iterations(&mut client) - before < 50, "the worker spins");
        for _ in 0..2 {
            client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
            assert!(watcher.line().contains("type=item_store key=k "));
        }
        drop(watcher);
        assert!(wait_until(|| {
            client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
            client.stat("log_watchers") == 0
        }));
    }
}

#[test]
fn at_the_limit_a_watcher_takes_the_place_of_one_whose_input_has_ended() {
    let server = Server::start(&[]);
    let watch = |reply| {
        let mut watcher = server.connect();
        watcher.ask("watch evictions\r\n", reply);
        watcher
    };
    let mut watchers: Vec<_> = (0..20).map(|_| watch("OK\r\n")).collect();
    watchers[5].finish_sending();
    assert_eq!(watchers[5].line(), INPUT_END);
    let _newest = watch("OK\r\n");
    watchers[5].expect_close();
    watch("WATCHER_TOO_MANY log watcher limit reached\r\n");
}

#[test]
fn a_watcher_that_has_gone_is_closed_without_any_event() {
    let server = Server::start(&["-l", "FOLDER/unix"]);
    let mut client = server.connect();
    for mut watcher in [
        server.connect(),
        Client::unix(&server.folder().join("unix")),
    ] {
        watcher.ask("watch evictions\r\n", "OK\r\n");
        assert_eq!(client.stat("log_watchers"), 1);
        drop(watcher);
        client.await_stat("log_watchers", |count| count == 0);
    }
    client.await_stat("curr_connections", |count| count == 1);
}
