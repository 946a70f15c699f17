//! `larder` commands on items, against larderd and memcached.

use crate::support::Server;
use crate::support::cli::{command, larder, larder_fails, larder_json, larder_ok, shell_command};
use crate::support::third_party::needs;
use crate::support::tier::skip;

/// larderd and memcached.
fn servers(flags: &[&str]) -> Vec<Server> {
    let mut servers = vec![Server::start(flags)];
    servers.push(Server::memcached(flags));
    servers
}

#[test]
fn storage_commands_check_their_conditions() {
    needs!("memcached");
    for server in servers(&[]) {
        let address = server.address().to_string();
        larder_ok(&address, &["add", "k", "b"]);
        larder_fails(&address, &["add", "k", "b"], 1, "exists already");
        larder_ok(&address, &["append", "k", "c"]);
        larder_ok(&address, &["prepend", "k", "a"]);
        assert_eq!(larder_ok(&address, &["get", "k"]), "abc");
        larder_fails(&address, &["append", "none", "c"], 1, "not found");
        larder_fails(&address, &["replace", "none", "c"], 1, "not found");
        larder_ok(&address, &["replace", "k", "x", "--flags", "9"]);
        larder_fails(&address, &["cas", "k", "y", "1000000"], 1, "another cas");
        larder_fails(&address, &["cas", "none", "y", "1"], 1, "not found");
        let cas = larder_ok(&address, &["inspect", "k", "--only", "cas"]);
        larder_ok(&address, &["cas", "k", "y", cas.trim()]);
        assert_eq!(larder_ok(&address, &["get", "k"]), "y");
        assert_eq!(larder_json(&address, &["set", "k", "z"])["stored"], true);
        assert_eq!(larder_json(&address, &["delete", "k"])["deleted"], true);
    }
}

#[test]
fn a_flush_can_be_delayed_by_more_than_30_days() {
    for selection in ["--yes", "--prefix=k"] {
        let server = Server::start(&[]);
        let address = server.address().to_string();
        let mut client = server.connect();
        client.ask("ms k 1\r\nv\r\n", "HD\r\n");
        larder_ok(&address, &["flush", "--delay=31d", selection]);
        client.ask("debugtime +2600000\r\nmg k\r\n", "OK\r\nHD\r\n");
        client.ask("debugtime +86400\r\nmg k\r\n", "OK\r\nEN\r\n");
    }
}

#[test]
fn counters_are_incremented_and_decremented() {
    needs!("memcached");
    for server in servers(&[]) {
        let address = server.address().to_string();
        larder_fails(&address, &["incr", "n"], 1, "not found");
        larder_ok(&address, &["set", "n", "10"]);
        assert_eq!(larder_ok(&address, &["incr", "n"]), "11\n");
        assert_eq!(larder_ok(&address, &["decr", "n", "20"]), "0\n");
        assert_eq!(larder_json(&address, &["incr", "n", "5"])["value"], 5);
        larder_ok(&address, &["set", "n", "text"]);
        larder_fails(&address, &["incr", "n"], 1, "refused");
    }
}

#[test]
fn a_ttl_is_set_and_shown() {
    needs!("memcached");
    for server in servers(&[]) {
        let address = server.address().to_string();
        larder_ok(&address, &["set", "k", "v"]);
        assert!(larder_ok(&address, &["inspect", "k"]).contains("no expiry"));
        larder_ok(&address, &["touch", "k", "1000"]);
        larder_fails(&address, &["touch", "none", "1000"], 1, "not found");
        let left = larder_json(&address, &["inspect", "k"])["ttl_s"].as_u64();
        assert!((900..=1000).contains(&left.expect("a number")));
        assert_eq!(larder_ok(&address, &["gat", "k", "5000"]), "v");
        let left = larder_ok(&address, &["inspect", "k", "--only", "ttl_s"]);
        assert!((4900..=5000).contains(&left.trim().parse().expect("a number")));
        larder_fails(&address, &["gat", "none", "1"], 1, "not found");
    }
}

#[test]
fn inspect_does_not_count_as_a_hit() {
    needs!("memcached");
    for server in servers(&[]) {
        let address = server.address().to_string();
        larder_ok(&address, &["set", "k", "hello", "--flags", "7"]);
        for _ in 0..2 {
            let seen = larder_json(&address, &["inspect", "k"]);
            assert_eq!(seen["key"], "k");
            assert_eq!(seen["size"], 5);
            assert_eq!(seen["flags"], 7);
            assert_eq!(seen["hit_before"], false);
            assert_eq!(seen["class"], 1);
            assert_eq!(seen["binary"], false);
            assert!(seen["memory"].as_u64() > Some(50), "{seen}");
            assert!(seen["ttl_s"].is_null());
        }
        larder_ok(&address, &["get", "k"]);
        assert_eq!(
            larder_ok(&address, &["inspect", "k", "--only", "hit_before"]),
            "true\n"
        );
        larder_fails(&address, &["inspect", "none"], 1, "not found");
        larder_fails(&address, &["inspect", "k", "--only", "ttl_s"], 6, "ttl_s");
        larder_fails(&address, &["inspect", "base64:***"], 2, "expected 1 to 186");
    }
}

#[test]
fn keys_are_listed_in_full() {
    needs!("memcached");
    for server in servers(&[]) {
        let address = server.address().to_string();
        assert_eq!(larder_ok(&address, &["keys"]), "");
        for number in 0..1000 {
            server
                .connect()
                .ask(format!("set user:{number} 0 500 1\r\nv\r\n"), "STORED\r\n");
        }
        larder_ok(&address, &["set", "other%20", "v"]);
        let mut client = server.connect();
        client.ask("ms YSBiDQo= 1 b\r\nv\r\n", "HD\r\n");
        let text = larder_ok(&address, &["keys", "--prefix", "user:"]);
        let mut keys: Vec<&str> = text.lines().collect();
        keys.sort_unstable();
        let mut expected: Vec<String> = (0..1000).map(|number| format!("user:{number}")).collect();
        expected.sort_unstable();
        assert_eq!(keys, expected);
        let all = larder_ok(&address, &["keys"]);
        assert_eq!(all.lines().count(), 1002);
        assert!(all.lines().any(|line| line == "other%20"));
        assert!(all.lines().any(|line| line == "base64:YSBiDQo="));
        assert_eq!(
            larder_ok(&address, &["keys", "--limit", "7"])
                .lines()
                .count(),
            7
        );
        let long = larder_ok(&address, &["keys", "--long", "--prefix", "user:42"]);
        let line = long.lines().next().expect("a key");
        let words: Vec<&str> = line.split('\t').collect();
        assert_eq!(words.len(), 5, "{line}");
        assert!((1..=500).contains(&words[2].parse().expect("a time to live")));
        let seen = larder_json(&address, &["keys", "--prefix", "other"]);
        assert_eq!(seen["key"], "other%20");
        assert!(seen["expires"].is_null());
        let seen = larder_json(&address, &["inspect", "base64:YSBiDQo="]);
        assert_eq!((&seen["binary"], &seen["size"]), (&true.into(), &1.into()));
    }
}

#[test]
fn binary_keys_are_accepted_as_keys_prints_them() {
    needs!("memcached");
    for server in servers(&[]) {
        let address = server.address().to_string();
        let mut client = server.connect();
        client.ask("ms YSBiDQo= 5 b F7\r\nhello\r\n", "HD\r\n");
        client.send(b"set \xff\xfe 3 0 3\r\nraw\r\n");
        client.expect("STORED\r\n");
        client.ask("set base64:YQ== 0 0 4\r\ntext\r\n", "STORED\r\n");
        let printed = larder_ok(&address, &["keys"]);
        let mut values: Vec<String> = printed
            .lines()
            .map(|key| larder_ok(&address, &["get", key]))
            .collect();
        values.sort_unstable();
        assert_eq!(values, ["hello", "raw", "text"], "{printed}");
        let key = "base64:YSBiDQo=";
        let seen = larder_json(&address, &["get", key]);
        assert_eq!(
            (&seen["key"], &seen["flags"]),
            (&"a b\r\n".into(), &7.into())
        );
        larder_ok(&address, &["append", key, ", "]);
        larder_ok(&address, &["prepend", key, "oh, "]);
        assert_eq!(larder_ok(&address, &["gat", key, "500"]), "oh, hello, ");
        let left = larder_json(&address, &["inspect", key])["ttl_s"].as_u64();
        assert!((400..=500).contains(&left.expect("a number")));
        larder_fails(&address, &["add", key, "x"], 1, "exists already");
        larder_fails(&address, &["cas", key, "x", "999999"], 1, "another cas");
        let cas = larder_json(&address, &["get", key])["cas"].to_string();
        larder_ok(&address, &["cas", key, "10", &cas, "--ttl", "100"]);
        assert_eq!(larder_ok(&address, &["incr", key, "5"]), "15\n");
        assert_eq!(larder_ok(&address, &["decr", key, "20"]).trim(), "0");
        larder_ok(&address, &["replace", key, "text"]);
        larder_fails(&address, &["incr", key], 1, "refused");
        larder_ok(&address, &["touch", key, "900"]);
        let left = larder_json(&address, &["inspect", key])["ttl_s"].as_u64();
        assert!((800..=900).contains(&left.expect("a number")));
        assert_eq!(larder_json(&address, &["delete", key])["deleted"], true);
        for words in [
            &["get", key][..],
            &["gat", key, "1"],
            &["touch", key, "1"],
            &["delete", key],
            &["incr", key],
            &["append", key, "x"],
            &["replace", key, "x"],
            &["cas", key, "x", "1"],
        ] {
            larder_fails(&address, words, 1, "not found");
        }
        larder_ok(&address, &["set", key, "v", "--flags", "9"]);
        client.ask("mg YSBiDQo= b f v\r\n", "VA 1 f9\r\nv\r\n");
        larder_ok(&address, &["touch", key, "-1"]);
        larder_fails(&address, &["get", key], 1, "not found");
        // The binary protocol needs no base64.
        larder_ok(&address, &["--binary", "set", key, "v"]);
        assert_eq!(larder_ok(&address, &["get", key]), "v");
        assert_eq!(larder_ok(&address, &["--binary", "get", key]), "v");
        // The error shows how to write this key.
        larder_fails(&address, &["get", "a b"], 2, "use base64:YSBi");
    }
}

#[test]
fn items_of_a_prefix_are_deleted_without_confirmation() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    for key in ["user:42:a", "user:42:b", "user:4"] {
        larder_ok(&address, &["set", key, "v"]);
    }
    larder_fails(&address, &["flush", "--prefix", ""], 2, "1 to 250 bytes");
    let json = larder_json(&address, &["flush", "--prefix", "user:42:"]);
    assert_eq!(json["prefix"], "user:42:");
    assert_eq!(larder_ok(&address, &["keys"]), "user:4\n");
}

#[test]
fn memcached_cannot_delete_the_items_of_a_prefix() {
    needs!("memcached");
    let old = Server::memcached(&[]);
    let old = old.address().to_string();
    larder_fails(&old, &["flush", "--prefix", "k"], 6, "it is memcached");
}

#[test]
fn flush_says_that_the_cluster_has_more_nodes() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let hint = "this covered only 1 of the cluster's 2 nodes; --cluster flushes all";
    let words = [&["flush", "--yes"][..], &["flush", "--prefix", "k"]];
    let errors = |words: &[&str]| String::from_utf8(larder(&address, words, b"").stderr);
    for words in words {
        assert_eq!(errors(words).as_deref(), Ok(""));
    }
    let list = format!("1\na|127.0.0.1|{} b|127.0.0.1|1\n", server.address().port());
    let set = format!("config set cluster 0 {}\r\n{list}\r\n", list.len());
    server.connect().ask(set, "STORED\r\n");
    for words in words {
        let errors = errors(words).expect("text");
        assert!(errors.contains(hint), "{words:?}: {errors}");
    }
}

#[test]
fn flush_needs_confirmation() {
    needs!("memcached");
    for server in servers(&[]) {
        let address = server.address().to_string();
        larder_ok(&address, &["set", "k", "v"]);
        // There is no terminal to confirm at.
        larder_fails(&address, &["flush"], 2, "--yes");
        assert_eq!(larder_ok(&address, &["get", "k"]), "v");
        assert_eq!(larder_ok(&address, &["flush", "--yes"]), "");
        larder_fails(&address, &["get", "k"], 1, "not found");
        assert_eq!(larder_json(&address, &["flush", "--yes"])["flushed"], true);
    }
    let server = Server::start(&["-F", "-X"]);
    let address = server.address().to_string();
    larder_fails(&address, &["flush", "--prefix", "k"], 1, "refused");
    larder_fails(&address, &["flush", "--yes"], 1, "refused");
    larder_fails(&address, &["keys"], 1, "refused");
}

#[test]
fn a_closed_output_pipe_is_no_error() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    larder_ok(&address, &["set", "k", "v"]);
    let line = format!("{} keys | true", shell_command());
    let output = std::process::Command::new("/bin/sh")
        .args(["-c", &line])
        .env("LARDER_SERVER", &address)
        .output()
        .expect("a shell");
    assert!(output.stderr.is_empty(), "{output:?}");
    assert!(larder(&address, &["keys"], b"").status.success());
}

#[test]
fn latency_shows_round_trips_and_server_times() {
    needs!("memcached");
    for server in servers(&[]) {
        let address = server.address().to_string();
        let seen = larder_json(&address, &["latency", "--count", "50"]);
        assert_eq!(seen["round_trip"]["count"], 50);
        assert!(seen["round_trip"]["p99_us"].as_f64() > Some(0.0), "{seen}");
        assert!(seen["round_trip"]["min_us"].as_f64() <= seen["round_trip"]["max_us"].as_f64());
        assert!(larder_ok(&address, &["latency", "--count", "5"]).contains("round trip"));
    }
    let server = Server::start(&[]);
    let seen = larder_json(&server.address().to_string(), &["latency", "--count", "5"]);
    assert!(seen["commands"]["get"]["samples"].is_u64(), "{seen}");
}

#[test]
fn monitor_shows_events() {
    needs!("memcached");
    for server in servers(&[]) {
        let address = server.address().to_string();
        server.connect().ask("set a%b 0 0 1\r\nv\r\n", "STORED\r\n");
        for more in [&[][..], &["--json"]] {
            let words = ["monitor", "fetchers", "--count", "2"];
            let watcher = command()
                .args([&words[..], more].concat())
                .env("LARDER_SERVER", &address)
                .stdout(std::process::Stdio::piped())
                .spawn()
                .expect("the client program to start");
            server
                .connect()
                .await_stat("log_watchers", |count| count == 1);
            let mut client = server.connect();
            client.ask("get a%b\r\n", "VALUE a%b 0 1\r\nv\r\nEND\r\n");
            client.ask("get none\r\n", "END\r\n");
            let output = watcher.wait_with_output().expect("the program to end");
            assert!(output.status.success());
            let text = String::from_utf8_lossy(&output.stdout);
            assert_eq!(text.lines().count(), 2, "{text}");
            if more.is_empty() {
                assert!(text.contains("hit         a%b"), "{text}");
                assert!(text.contains("miss        none"), "{text}");
                // Colours are for terminals only.
                assert!(!text.contains('\x1b'));
            } else {
                let line = text.lines().next().expect("a line");
                let event: serde_json::Value = serde_json::from_str(line).expect("JSON");
                assert_eq!(event["key"], "a%b");
                assert_eq!(event["status"], "found");
            }
            server
                .connect()
                .await_stat("log_watchers", |count| count == 0);
        }
        larder_fails(&address, &["monitor", "nonsense"], 2, "nonsense");
    }
    let server = Server::start(&["-W"]);
    let address = server.address().to_string();
    larder_fails(&address, &["monitor", "--count", "1"], 1, "not allowed");
}

#[test]
fn monitor_does_not_watch_what_can_end_an_old_memcached() {
    needs!("memcached");
    let server = Server::memcached(&[]);
    if server.version() >= (1, 6, 46) {
        return skip("this test needs a memcached before 1.6.46");
    }
    let address = server.address().to_string();
    let output = larder(&address, &["monitor", "--duration", "0.1"], b"");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    assert!(errors.contains("without `mutations`"), "{errors}");
    larder_fails(&address, &["monitor", "mutations"], 6, "1.6.46");
}

#[test]
fn invisible_characters_in_keys_are_escaped_and_the_printed_keys_work() {
    let server = Server::start(&[]);
    let address = server.address().to_string();
    let invisible = ['\u{202e}', '\u{200b}', '\u{9b}', '\u{e0041}'];
    // The longest key does not fit into a request in base64.
    let mut keys = invisible.map(|character| format!("a{character}:b"));
    keys[0].push_str(&"x".repeat(244));
    for key in &keys {
        larder_ok(&address, &["set", key, "v"]);
    }
    for command in [&["keys"][..], &["keys", "--long"], &["bigkeys"]] {
        for format in [&[][..], &["--json"]] {
            let text = larder_ok(&address, &[command, format].concat());
            assert!(
                !text.contains(invisible),
                "{command:?} {format:?}: {text:?}"
            );
        }
    }
    let listed = larder_ok(&address, &["keys"]);
    assert_eq!(listed.lines().count(), keys.len());
    for printed in listed.lines() {
        let text = larder_ok(&address, &["get", "--json", printed]);
        assert!(!text.contains(invisible), "{text:?}");
        let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert!(keys.iter().any(|key| json["key"] == **key), "{text}");
    }
    for stray in ["a ", "a\r", "a b"] {
        larder_fails(
            &address,
            &["flush", "--prefix", stray],
            2,
            "--prefix base64:",
        );
    }
    // The prefix `a`, U+200B and a colon, as reports print it.
    larder_ok(&address, &["flush", "--prefix", "base64:YeKAizo="]);
    larder_fails(&address, &["get", &keys[1]], 1, "not found");
    assert_eq!(larder_ok(&address, &["get", &keys[2]]), "v");
}
