//! Tests of `stats hotkeys`, `bigkeys`, `prefixes`, `ttl` and `waste`.

use std::collections::HashMap;

use crate::config::Config;
use crate::limits::{BIG_KEY_COUNT, HOT_KEY_COUNT, PREFIX_SCAN_COUNT_MAX};
use crate::session::testing::{TestClient, TestServer, packet, replies};
use crate::stats::hot_keys::WINDOW_S;

fn server(hot_key_sample: u32) -> TestServer {
    TestServer::new(Config {
        hot_key_sample,
        ..Config::default()
    })
}

/// A report as names and values.
fn report(client: &mut TestClient<'_>, group: &str) -> HashMap<String, String> {
    let reply = client.request(&format!("stats {group}\r\n"));
    let body = reply
        .strip_suffix("END\r\n")
        .unwrap_or_else(|| panic!("{reply}"));
    let line = |line: &str| {
        let mut words = line.splitn(3, ' ').skip(1);
        let mut next = || words.next().unwrap_or_default().to_owned();
        (next(), next())
    };
    body.lines().map(line).collect()
}

fn hits(client: &mut TestClient<'_>, key: &str, count: usize) {
    for _ in 0..count {
        client.send(format!("get {key}\r\n").as_bytes());
    }
}

#[test]
fn requests_of_all_protocols_count_toward_hot_keys() {
    let server = server(1);
    let mut client = server.client(1);
    client.request(
        "set a 0 0 3\r\n100\r\nms a 4\r\n1000\r\nincr a 1\r\nma a\r\nappend a 0 0 1\r\n1\r\n",
    );
    client.request(
        "get a b\r\ngat 0 a\r\nmg a v\r\ntouch a 0\r\nmg YQ== b v\r\nmg b\r\nincr b 1\r\n",
    );
    client.request("delete a\r\nmd a\r\ncas a 0 0 1 5\r\nx\r\n");
    let mut other = server.client(2);
    other.send(&packet(0x01, &[0; 8], b"a", b""));
    other.send(&packet(0x00, b"", b"a", b""));
    other.send(&packet(0x00, b"", b"b", b""));
    server.advance(10);
    let seen = report(&mut client, "hotkeys");
    for (name, expected) in [
        ("sampled_one_in", "1"),
        ("window_s", "10"),
        ("samples", "19"),
        ("key:1:key", "a"),
        ("key:1:samples", "15"),
        // Ten seconds passed: one request is 0.1 per second.
        ("key:1:requests_per_s", "1.5"),
        ("key:1:hits_per_s", "0.6"),
        ("key:1:misses_per_s", "0.0"),
        ("key:1:writes_per_s", "0.7"),
        ("key:1:deletes_per_s", "0.2"),
        ("key:1:share_percent", "78.9"),
        ("key:1:value_size_max", "5"),
        ("key:2:key", "b"),
        ("key:2:misses_per_s", "0.3"),
        // The `incr` of a missing key.
        ("key:2:writes_per_s", "0.1"),
    ] {
        assert_eq!(seen[name], expected, "{name}");
    }
    assert!(!seen.contains_key("key:3:key"));
    assert!(!seen.contains_key("prefix:1:prefix"), "no key has a prefix");
}

#[test]
fn hot_keys_are_sorted_and_expire_within_a_minute() {
    let server = server(1);
    let mut client = server.client(1);
    for (key, count) in [
        ("user:1", 30),
        ("user:2", 50),
        ("page:1", 70),
        ("plain", 40),
    ] {
        hits(&mut client, key, count);
    }
    let seen = report(&mut client, "hotkeys");
    let keys: Vec<&str> = (1..5)
        .map(|rank| &*seen[&format!("key:{rank}:key")])
        .collect();
    assert_eq!(keys, ["page%3A1", "user%3A2", "plain", "user%3A1"]);
    let prefixes: Vec<&str> = (1..3)
        .map(|rank| &*seen[&format!("prefix:{rank}:prefix")])
        .collect();
    assert_eq!(prefixes, ["user", "page"]);
    assert_eq!(seen["prefix:1:samples"], "80");
    server.advance(WINDOW_S);
    hits(&mut client, "plain", 1);
    assert_eq!(report(&mut client, "hotkeys")["key:1:samples"], "70");
    server.advance(WINDOW_S);
    let seen = report(&mut client, "hotkeys");
    assert_eq!((&*seen["key:1:key"], &*seen["samples"]), ("plain", "1"));
    server.advance(WINDOW_S);
    assert_eq!(report(&mut client, "hotkeys")["samples"], "0");
    hits(&mut client, "plain", 9);
    client.request("stats reset\r\n");
    assert!(!report(&mut client, "hotkeys").contains_key("key:1:key"));
}

#[test]
fn rates_are_extrapolated_from_sampled_requests() {
    let sampled = server(10);
    let blind = server(0);
    for server in [&sampled, &blind] {
        let mut client = server.client(1);
        client.request("set a 0 60 1\r\nx\r\n");
        hits(&mut client, "a", 20_000);
        server.advance(10);
    }
    let seen = report(&mut sampled.client(2), "hotkeys");
    let rate: f64 = seen["key:1:requests_per_s"].parse().unwrap();
    assert!((1900.0..=2100.0).contains(&rate), "{rate}");
    let hits: u64 = report(&mut sampled.client(2), "ttl")["below_1m:hits"]
        .parse()
        .unwrap();
    assert!((19_000..=21_000).contains(&hits), "{hits}");
    let seen = report(&mut blind.client(2), "hotkeys");
    assert_eq!((&*seen["sampled_one_in"], &*seen["samples"]), ("0", "0"));
    assert!(!seen.contains_key("key:1:key"));
    assert_eq!(report(&mut blind.client(2), "ttl")["below_1m:hits"], "0");
}

#[test]
fn binary_keys_are_encoded_and_reports_are_limited() {
    let server = server(1);
    let mut client = server.client(1);
    // "a b\r\nEND\xff" as base64.
    for _ in 0..9 {
        client.request("ms YSBiDQpFTkT/ 2 b\r\nhi\r\n");
    }
    let seen = report(&mut client, "hotkeys");
    assert_eq!(seen["key:1:key"], "a%20b%0D%0AEND%FF");
    assert_eq!(
        report(&mut client, "bigkeys")["key:1:key"],
        "a%20b%0D%0AEND%FF"
    );
    for number in 0..20_000 {
        hits(&mut client, &format!("{number}:{number:0>200}"), 1);
        if number % 20 == 0 {
            client.request("mg YSBiDQpFTkT/ b\r\n");
        }
    }
    let seen = report(&mut client, "hotkeys");
    for what in ["key", "prefix"] {
        let listed = (1..1000).filter(|rank| seen.contains_key(&format!("{what}:{rank}:{what}")));
        assert_eq!(listed.count(), HOT_KEY_COUNT);
    }
    // A key that gets one in twenty requests stays at the top of the list, despite the many rare keys.
    assert_eq!(seen["key:1:key"], "a%20b%0D%0AEND%FF");
}

#[test]
fn hits_and_sets_are_counted_by_ttl() {
    let server = server(1);
    let mut client = server.client(1);
    for (key, exptime) in [("a", 0), ("b", 60), ("c", 61), ("d", 3600), ("e", 90_000)] {
        client.request(&format!("set {key} 0 {exptime} 100\r\n{:0>100}\r\n", ""));
    }
    // Append keeps the expiry.
    client.request("append e 0 0 1\r\nx\r\n");
    server.advance(30);
    client.request("get a b c d e none\r\nget a\r\n");
    let seen = report(&mut client, "ttl");
    let row = |band: &str| {
        ["sets", "hits", "items_percent"].map(|name| &*seen[&format!("{band}:{name}")])
    };
    assert_eq!(row("none"), ["1", "2", "20.0"]);
    assert_eq!(row("below_1m"), ["1", "2", "40.0"]);
    assert_eq!(row("below_10m"), ["1", "0", "0.0"]);
    assert_eq!(row("below_1h"), ["1", "1", "20.0"]);
    assert_eq!(row("below_1d"), ["0", "0", "0.0"]);
    assert_eq!(row("longer"), ["1", "1", "20.0"]);
    assert_eq!(seen["none:hits_percent"], "33.3");
    assert_eq!(seen["sampled_items"], "5");
}

#[test]
fn big_keys_are_searched_between_requests_of_other_clients() {
    let server = server(1);
    let mut client = server.client(1);
    for number in 0..40_000 {
        client.request(&format!("set k{number} 0 0 5 noreply\r\n12345\r\n"));
    }
    let large = "x".repeat(3000);
    client.request(&format!("set large 0 500 3000\r\n{large}\r\n"));
    let turns = client.turns;
    let reply = client.request("mn\r\nstats bigkeys\r\nmn\r\n");
    assert!(reply.starts_with("MN\r\nSTAT looked_at ") && reply.ends_with("END\r\nMN\r\n"));
    assert!(client.turns > turns + 50, "turns of other clients");
    let seen = report(&mut client, "bigkeys");
    let of = |name: &str| &*seen[name];
    assert_eq!(
        (of("key:1:key"), of("key:1:value_size"), of("key:1:ttl_s")),
        ("large", "3000", "500")
    );
    assert_eq!(
        (of("key:2:value_size"), of("key:2:ttl_s"), of("complete")),
        ("5", "-1", "yes")
    );
    assert!(seen.contains_key(&format!("key:{BIG_KEY_COUNT}:key")));
    assert!(!seen.contains_key(&format!("key:{}:key", BIG_KEY_COUNT + 1)));
    client.request("delete large\r\n");
    assert_eq!(report(&mut client, "bigkeys")["key:1:value_size"], "5");

    let mut binary = server.client(2);
    let mut stat = packet(0x10, b"", b"bigkeys", b"");
    stat.extend(packet(0x0a, b"", b"", b""));
    let reply = binary.send(&stat);
    let text = String::from_utf8_lossy(&reply);
    assert!(text.contains("looked_at") && text.contains("key:1:value_size"));
    // The terminating packet comes before the next reply.
    assert!(replies(&reply).ends_with(&[(0x10, 0, b""), (0x0a, 0, b"")]));
}

#[test]
fn the_memory_of_prefixes_is_estimated_from_a_sample_of_many_items() {
    let server = server(1);
    let mut client = server.client(1);
    let set = |number| {
        let prefix = if number % 4 == 0 { "page" } else { "user" };
        format!("set {prefix}:{number} 0 0 1 noreply\r\nv\r\n")
    };
    for begin in (0..PREFIX_SCAN_COUNT_MAX).step_by(1000) {
        client.request(&(begin..begin + 1000).map(set).collect::<String>());
    }
    let seen = report(&mut server.client(2), "prefixes");
    assert_eq!(seen.get("sampled_items"), None);
    assert_eq!(seen["prefix:1:items"], "75000");

    client.request(&set(PREFIX_SCAN_COUNT_MAX));
    let mut operator = server.client(2);
    let seen = report(&mut operator, "prefixes");
    // Other clients are served between the steps.
    assert!((16..40).contains(&operator.turns), "{}", operator.turns);
    let of = |name: &str| -> u64 { seen[name].parse().unwrap() };
    assert!(of("sampled_items") < 10_000, "{seen:?}");
    assert_eq!(of("items"), PREFIX_SCAN_COUNT_MAX + 1);
    assert!(of("prefix:1:items").abs_diff(75_000) < 3_000, "{seen:?}");
}

#[test]
fn the_largest_of_thousands_of_prefixes_are_ranked_in_steps() {
    let server = server(1);
    let mut client = server.client(1);
    let set = |key: String, size| format!("set {key} 0 0 {size} noreply\r\n{:0>size$}\r\n", "");
    for number in 0..3000 {
        let size = if number % 30 == 0 { 200 } else { 1 };
        client.request(&set(format!("t{number:04}:cart"), size));
    }
    let mut operator = server.client(2);
    let seen = report(&mut operator, "prefixes");
    for rank in 1..=100 {
        let expected = format!("t{:04}", 30 * (rank - 1));
        assert_eq!(seen[&format!("prefix:{rank}:prefix")], expected);
    }
    assert_eq!(seen.get("prefix:101:prefix"), None);
    // Three steps visit the items, three rank their prefixes, and one writes the report.
    assert!(operator.turns >= 7, "{}", operator.turns);
}

#[test]
fn a_word_before_all_keys_is_split_by_the_next_parts() {
    let server = server(1);
    let mut client = server.client(1);
    for number in 0..1000 {
        for (key, size) in [
            (format!("shop:1:django.contrib.sessions.cache{number}"), 400),
            (format!("shop:1:views.decorators.cache.{number}"), 900),
            (format!("shop:1:product:{number}"), 200),
        ] {
            client.request(&format!("set {key} 0 0 {size}\r\n{:0>size$}\r\n", ""));
            hits(&mut client, &key, 1);
        }
    }
    client.request("set page:1 0 0 1\r\nv\r\n");
    let names = |seen: &HashMap<String, String>| -> Vec<String> {
        let row = |rank| seen.get(&format!("prefix:{rank}:prefix")).cloned();
        (1..=10).map_while(row).collect()
    };
    let seen = report(&mut client, "prefixes");
    let expected = [
        "shop%3A1%3Aviews",
        "shop%3A1%3Adjango",
        "shop%3A1%3Aproduct",
        "page",
    ];
    assert_eq!(names(&seen), expected);
    assert_eq!(seen["subtotal:prefix"], "shop");
    assert_eq!(seen["subtotal:items"], "3000");
    assert_eq!(seen["subtotal:hit_percent"], "100.0");
    assert_eq!(seen["subtotal:subtotal"], "yes");
    for rank in 1..=3 {
        assert_eq!(seen[&format!("prefix:{rank}:items")], "1000");
        assert_eq!(seen.get(&format!("prefix:{rank}:subtotal")), None);
        assert_eq!(seen[&format!("prefix:{rank}:hit_percent")], "100.0");
    }
    let seen = report(&mut client, "hotkeys");
    assert_eq!(seen["subtotal:samples"], "6000");
    assert_eq!(seen["subtotal:subtotal"], "yes");
    let mut hot = names(&seen);
    hot.sort();
    assert_eq!(
        hot,
        [
            "page",
            "shop%3A1%3Adjango",
            "shop%3A1%3Aproduct",
            "shop%3A1%3Aviews"
        ]
    );
}

#[test]
fn waste_adds_up_and_includes_advice() {
    let server = server(1);
    let mut client = server.client(1);
    for number in 0..3000 {
        let size = number % 1500;
        let value = "x".repeat(size);
        let exptime = if number % 2 == 0 { 0 } else { 1000 };
        client.request(&format!(
            "set k{number} 0 {exptime} {size} noreply\r\n{value}\r\n"
        ));
    }
    let seen = report(&mut client, "waste");
    let of = |name: &str| -> u64 { seen[name].parse().unwrap() };
    let parts = [
        "item_bytes",
        "rounding_bytes",
        "free_bytes",
        "page_end_bytes",
    ];
    assert_eq!(
        of("memory_bytes"),
        parts.iter().map(|part| of(part)).sum::<u64>()
    );
    let classes: Vec<u32> = seen
        .keys()
        .filter_map(|name| name.strip_suffix(":memory_bytes")?.parse().ok())
        .collect();
    assert!(classes.len() > 5);
    for name in ["items", "memory_bytes", "item_bytes", "rounding_bytes"] {
        let sum: u64 = classes
            .iter()
            .map(|class| of(&format!("{class}:{name}")))
            .sum();
        assert_eq!(sum, of(name), "{name}");
    }
    assert_eq!(of("items"), 3000);
    // The exact size is header, key and value, plus 4 bytes of expiry in every other item. The server estimates the
    // share of items with an expiry from a sample, so allow a small error.
    let exact: u64 = (0..3000_u64)
        .map(|number| 20 + format!("k{number}").len() as u64 + number % 1500 + number % 2 * 4)
        .sum();
    assert!(of("item_bytes").abs_diff(exact) < exact / 500);
    assert!(seen["advice:1"].starts_with("nothing has been evicted or refused"));
}
