//! `stats hotkeys`, `bigkeys`, `ttl`, `sizes` and `waste` of a server under load.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::thread;

use base64ct::{Base64, Encoding};

use crate::admin::{admin_address, get, json, request, scrape, start, table};
use crate::support::cli::{larder_json, larder_ok};
use crate::support::process::{huge_page_allowance, settled_size};
use crate::support::random::SeededRandom;
use crate::support::server::Server;
use crate::support::third_party::needs;
use crate::support::{Authority, Client, path_text, text_file};

/// Number of keys. The first is the most popular.
const KEY_COUNT: u64 = 20_000;

/// A Zipf-distributed rank: probabilities 1, 1/2, 1/3 and so on.
fn random_rank(random: &mut SeededRandom, cumulated: &[f64]) -> usize {
    let all = cumulated[cumulated.len() - 1];
    let share = random.below(1 << 53) as f64 / (1_u64 << 53) as f64;
    cumulated.partition_point(|&sum| sum < share * all)
}

fn zipf() -> Vec<f64> {
    let mut sum = 0.0;
    let ranks = (1..=KEY_COUNT).map(|rank| {
        sum += 1.0 / rank as f64;
        sum
    });
    ranks.collect()
}

/// Requests keys with Zipf popularity, over several connections.
fn load(server: &Server, clients: u64, requests: usize) {
    let cumulated = zipf();
    thread::scope(|scope| {
        for seed in 1..=clients {
            let cumulated = &cumulated;
            let mut client = server.connect();
            scope.spawn(move || {
                let mut random = SeededRandom::from_seed(seed);
                for _ in 0..requests / 100 {
                    let mut batch = String::new();
                    for _ in 0..100 {
                        let rank = random_rank(&mut random, cumulated);
                        batch += &format!("mg group{}:key{rank}\r\n", rank % 7);
                    }
                    client.send(batch);
                    (0..100).for_each(|_| assert_eq!(client.line(), "EN"));
                }
            });
        }
    });
}

fn report(client: &mut Client, group: &str) -> HashMap<String, String> {
    let lines = client.list(&format!("stats {group}"));
    let values = lines.iter().filter_map(|line| {
        let (name, value) = line.strip_prefix("STAT ")?.split_once(' ')?;
        Some((name.to_owned(), value.to_owned()))
    });
    values.collect()
}

#[test]
fn hot_keys_are_merged_over_all_workers() {
    let (server, address) = start(&["-t", "2", "-o", "hot_key_sample=20"]);
    load(&server, 4, 100_000);
    let seen = report(&mut server.connect(), "hotkeys");
    let listed: Vec<&str> = (1..=10)
        .map(|rank| &*seen[&format!("key:{rank}:key")])
        .collect();
    assert_eq!(
        listed[..2],
        ["group0%3Akey0", "group1%3Akey1"],
        "{listed:?}"
    );
    for rank in 2..6 {
        let key = format!("group{rank}%3Akey{rank}");
        assert!(listed.contains(&&*key), "{key}: {listed:?}");
    }
    let number = |name: &str| -> f64 { seen[name].parse().expect("a number") };
    // 400,000 requests, one in 20 sampled. The first key has 1 / (1 + 1/2 + 1/3 + ...), about 10 %.
    assert!((18_000.0..=22_000.0).contains(&number("samples")));
    assert!((8.5..=10.5).contains(&number("key:1:share_percent")));
    assert_eq!(number("key:1:misses_per_s"), number("key:1:requests_per_s"));
    assert_eq!(seen["prefix:1:prefix"], "group0");
    let prefixes = (1..9).filter(|rank| seen.contains_key(&format!("prefix:{rank}:prefix")));
    assert_eq!(prefixes.count(), 7);

    let listed = json(address, "/api/v1/hotkeys");
    assert_eq!(listed["keys"][0]["key"], "group0:key0");
    assert!(
        listed["keys"][0]["requests_per_s"]
            .as_f64()
            .expect("a number")
            > 0.0
    );
    assert_eq!(listed["prefixes"][0]["prefix"], "group0");
    assert_eq!(listed["sampled_one_in"], 20);
    let scrape = scrape(address);
    assert!(scrape.value("larder_hottest_requests_per_second{of=\"key\"}") > 0.0);
    let share = scrape.value("larder_hottest_request_ratio{of=\"key\"}");
    assert!((0.085..=0.105).contains(&share), "{share}");
    assert!(!scrape.series.keys().any(|series| series.contains("key0")));
}

#[test]
fn rows_by_prefix_count_each_key_once_and_the_subtotal_is_beside_them() {
    let (server, address) = start(&["-t", "1", "-o", "hot_key_sample=1"]);
    let mut client = server.connect();
    for number in 0..100 {
        let key = match number % 10 {
            0..5 => format!("shop:page:{number}"),
            5..8 => format!("shop:cart:{number}"),
            8 => format!("shop:{number}"),
            _ => format!("blog:{number}"),
        };
        client.ask(format!("set {key} 0 0 1\r\nv\r\n"), "STORED\r\n");
    }
    let name = server.address().to_string();
    let names = ["shop", "shop:page", "shop:cart", "blog"];
    for (report, amount) in [
        (json(address, "/api/v1/prefixes"), "items"),
        (larder_json(&name, &["size", "--by-prefix"]), "items"),
        (json(address, "/api/v1/hotkeys"), "samples"),
        (larder_json(&name, &["hotkeys"]), "samples"),
    ] {
        let rows = report["prefixes"].as_array().expect("rows");
        let listed: BTreeSet<_> = rows
            .iter()
            .filter_map(|row| row["prefix"].as_str())
            .collect();
        assert_eq!((listed, rows.len()), (names.into(), names.len()));
        let amounts = rows.iter().filter_map(|row| row[amount].as_u64());
        assert_eq!(amounts.sum::<u64>(), 100);
        assert_eq!(report["subtotal"]["prefix"], "shop");
        assert_eq!(report["subtotal"][amount], 90);
    }
    let text = larder_ok(&name, &["hotkeys"]);
    assert!(text.ends_with("prefix `shop:`: 90.0 %\n"), "{text}");

    let hot = larder_json(&name, &["hotkeys", "--limit", "1"]);
    let rows = hot["prefixes"].as_array().expect("rows");
    let listed: Vec<_> = rows.iter().map(|row| &row["prefix"]).collect();
    assert_eq!(listed, ["shop:page"]);
    let share = scrape(address).value("larder_hottest_request_ratio{of=\"prefix\"}");
    assert!(share > 0.85, "{share}");

    let page = get(address, "/api/v1/page?part=insight").body;
    for section in ["hot-prefixes", "prefix-memory"] {
        let rows = table(&page, section);
        let listed: BTreeSet<_> = rows.iter().map(|row| row[0].as_str()).collect();
        let shown = ["(rest of shop:)", "shop:page:", "shop:cart:", "blog:"];
        assert_eq!(listed, shown.into(), "{section}");
    }
}

#[test]
fn a_prefix_from_a_table_of_the_terminal_selects_the_items_of_its_row() {
    for delimiter in [":", "*"] {
        let (server, _) = start(&["-t1", "-o", "hot_key_sample=1", "-D", delimiter]);
        let name = server.address().to_string();
        let names: [&[u8]; 8] = [
            b"a",
            b"ab",
            b"a b",
            b"a bc",
            b" a",
            b"\xff",
            b"\xff\xff",
            b"",
        ];
        for table in [&["size", "--by-prefix"][..], &["hotkeys"]] {
            for start in names {
                let key = [start, delimiter.as_bytes(), b"1"].concat();
                let key = format!("base64:{}", Base64::encode_string(&key));
                larder_ok(&name, &["set", &key, "v"]);
            }
            let text = larder_ok(&name, table);
            let (_, rows) = text.split_once("PREFIX\n").expect(&text);
            let rows = rows.lines().take(names.len());
            for (index, prefix) in rows.filter_map(|row| row.rsplit("  ").next()).enumerate() {
                let listed = larder_ok(&name, &["keys", "--prefix", prefix]);
                assert_eq!(listed.lines().count(), 1, "{prefix}: {listed}");
                larder_ok(&name, &["flush", "--prefix", prefix]);
                let left = larder_ok(&name, &["keys"]).lines().count();
                assert_eq!(left, names.len() - 1 - index, "{prefix}");
            }
            assert_eq!(larder_ok(&name, &["keys"]), "", "{text}");
        }
    }
}

#[test]
fn keys_of_digits_stay_strings_in_json() {
    let (server, address) = start(&["-o", "hot_key_sample=1"]);
    server
        .connect()
        .ask("set 007 0 0 2\r\nhi\r\n", "STORED\r\n");
    assert_eq!(json(address, "/api/v1/hotkeys")["keys"][0]["key"], "007");
    assert_eq!(json(address, "/api/v1/bigkeys")["keys"][0]["key"], "007");
}

#[test]
fn hot_key_tracking_uses_bounded_memory() {
    let server = Server::start(&["-t", "1", "-o", "hot_key_sample=1"]);
    let mut client = server.connect();
    let mut ask = |keys: std::ops::Range<u32>| {
        for first in keys.step_by(100) {
            let lines = (first..first + 100).map(|key| format!("mg {key}:{key:0>240}\r\n"));
            client.send(lines.collect::<String>());
            (0..100).for_each(|_| assert_eq!(client.line(), "EN"));
        }
        settled_size(server.pid())
    };
    let before = ask(0..20_000);
    let after = ask(20_000..120_000);
    // The keys have 24 MB.
    let growth_max = (2 << 20) + huge_page_allowance();
    assert!(after < before + growth_max, "{before} {after}");
}

#[test]
fn stats_sizes_is_complete_before_the_next_request_is_answered() {
    let server = Server::start(&["-m", "64", "-o", "track_sizes"]);
    let mut client = server.connect();
    let mut batch = String::new();
    for number in 0..20_000 {
        let size = if number % 4 == 0 { 1000 } else { 100 };
        let value = "x".repeat(size);
        batch += &format!("set key:{number:05} 0 0 {size} noreply\r\n{value}\r\n");
    }
    client.send(batch + "stats sizes\r\nversion\r\n");
    let mut counted = Vec::new();
    loop {
        let line = client.line();
        if line == "END" {
            break;
        }
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        counted.push((words[2].clone(), words[1].parse().unwrap()));
    }
    assert!(
        matches!(&counted[..], [(small, 100..=200), (large, 1000..=1100)]
            if small == "15000" && large == "5000"),
        "{counted:?}"
    );
    assert!(client.line().starts_with("VERSION "));
}

#[test]
fn big_keys_ttl_and_waste_agree_between_stats_and_api() {
    let (server, address) = start(&["-m", "64", "-o", "hot_key_sample=1"]);
    let mut client = server.connect();
    let sizes = [700_000, 500_000, 20_000, 300];
    for (number, size) in sizes.iter().enumerate() {
        let (exptime, value) = ([0, 50, 500, 5000][number], "x".repeat(*size));
        client.ask(
            format!("set big:{number} 0 {exptime} {size}\r\n{value}\r\n"),
            "STORED\r\n",
        );
    }
    client.ask("delete big:1\r\n", "DELETED\r\n");
    let seen = report(&mut client, "bigkeys");
    let listed: Vec<&str> = (1..=3)
        .map(|rank| &*seen[&format!("key:{rank}:key")])
        .collect();
    assert_eq!(listed, ["big%3A0", "big%3A2", "big%3A3"]);
    assert!(!seen.contains_key("key:4:key"));
    let listed = json(address, "/api/v1/bigkeys");
    assert_eq!(
        (&listed["complete"], &listed["looked_at"]),
        (&true.into(), &3.into())
    );
    assert_eq!(
        (
            &listed["keys"][0]["value_size"],
            &listed["keys"][0]["ttl_s"]
        ),
        (&700_000.into(), &(-1).into())
    );

    let bands = json(address, "/api/v1/ttl");
    let bands = bands["bands"].as_array().expect("bands");
    let names: Vec<&str> = bands
        .iter()
        .filter_map(|band| band["ttl"].as_str())
        .collect();
    assert_eq!(
        names,
        [
            "none",
            "below_1m",
            "below_10m",
            "below_1h",
            "below_1d",
            "longer"
        ]
    );
    let sets: Vec<u64> = bands
        .iter()
        .filter_map(|band| band["sets"].as_u64())
        .collect();
    assert_eq!(sets, [1, 1, 1, 0, 1, 0]);
    assert_eq!(report(&mut client, "ttl")["below_1d:sets"], "1");
    assert_eq!(
        scrape(address).value("larder_sets_by_ttl_total{ttl=\"below_1d\"}"),
        1.0
    );

    let waste = json(address, "/api/v1/waste");
    let of = |value: &serde_json::Value, name: &str| value[name].as_u64().expect("a number");
    let classes = waste["classes"].as_array().expect("classes");
    for name in [
        "items",
        "memory_bytes",
        "item_bytes",
        "rounding_bytes",
        "free_bytes",
    ] {
        let sum: u64 = classes.iter().map(|class| of(class, name)).sum();
        assert_eq!(sum, of(&waste, name), "{name}");
    }
    assert_eq!(of(&waste, "items"), 3);
    assert!(of(&waste, "item_bytes") > 720_300 && of(&waste, "item_bytes") < 721_000);
    assert!(
        waste["advice"][0]
            .as_str()
            .expect("words")
            .contains("memory is not short")
    );
}

#[test]
fn waste_suggests_better_slab_classes() {
    let server = Server::start(&["-m", "1", "-I", "512k", "-f", "2"]);
    let mut client = server.connect();
    // Compressible values would move to smaller chunks.
    let mut random = SeededRandom::from_seed(1);
    for number in 0..12_000 {
        let line = format!("set k{number} 0 0 900 noreply\r\n");
        client.send([line.as_bytes(), &random.noise(900), b"\r\n"].concat());
    }
    client.sync();
    let seen = report(&mut client, "waste");
    let advice = &seen["advice:1"];
    assert!(
        advice.starts_with("class ")
            && advice.contains(" on padding ")
            && advice.contains("-f 1.50"),
        "{advice}"
    );
    assert!(advice.contains("the items average 968 bytes"), "{advice}");
}

#[test]
fn with_x_no_page_shows_keys() {
    let (server, address) = start(&["-X", "-o", "hot_key_sample=1"]);
    server
        .connect()
        .ask("set secret 0 0 2\r\nhi\r\n", "STORED\r\n");
    for path in ["/api/v1/hotkeys", "/api/v1/bigkeys"] {
        let answer = get(address, path);
        assert_eq!(answer.status, 403);
        assert!(!answer.body.contains("secret"));
    }
    for path in [
        "/",
        "/api/v1/page",
        "/api/v1/stats",
        "/metrics",
        "/api/v1/waste",
        "/api/v1/ttl",
    ] {
        assert!(!get(address, path).body.contains("secret"), "{path}");
    }
}

#[test]
fn key_stats_are_served_under_load() {
    let (server, address) = start(&["-t", "2", "-m", "16"]);
    let hammer = |address: SocketAddr| {
        for _ in 0..20 {
            for path in ["hotkeys", "bigkeys", "ttl", "waste"] {
                assert!(json(address, &format!("/api/v1/{path}")).is_object());
            }
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| hammer(address));
        for seed in 1..4 {
            let mut client = server.connect();
            scope.spawn(move || {
                let mut random = SeededRandom::from_seed(seed);
                for round in 0..40 {
                    for _ in 0..100 {
                        let (key, size) = (random.below(3000), random.below(20_000));
                        let value = "x".repeat(size);
                        client.send(format!("set k{key} 0 0 {size} noreply\r\n{value}\r\n"));
                    }
                    let group = ["hotkeys", "bigkeys", "ttl", "waste"][round % 4];
                    assert!(!report(&mut client, group).is_empty());
                }
            });
        }
    });
}

/// Requests a key so that it appears in the reports and in a diagnosis, and returns the paths that show its prefix.
fn paths_with_key(server: &Server, client: &mut Client, headers: &str) -> Vec<String> {
    let value = "v".repeat(2000);
    client.ask(format!("ms hush:1 2000\r\n{value}\r\n"), "HD\r\n");
    for _ in 0..200 {
        client.ask("mg hush:1\r\n", "HD\r\n");
        assert!(client.command("incr hush:1 1").starts_with("CLIENT_ERROR"));
    }
    let address = admin_address(server);
    let body = |path: &str| request(address, "GET", path, headers).body;
    let index = body("/api");
    let listed = index.lines().filter_map(|line| line.split(' ').next());
    let parts = ["/api/v1/page?part=insight", "/api/v1/page?key=hush:1"];
    let showing = listed
        .chain(parts)
        .filter(|path| body(path).contains("hush"));
    showing.map(str::to_owned).collect()
}

#[test]
fn without_a_token_keys_are_shown_only_if_an_anonymous_tcp_client_can_list_them() {
    const ADMIN: [&str; 4] = ["-v", "--admin=127.0.0.1:0", "--hot-key-sample=1", "-p-1"];
    let authority = Authority::new();
    let tls = authority.words();
    let users = text_file("ann:secret\nuser ann +@all\nuser *@unix +@all\n");
    let token = text_file("0123456789abcdef\n");
    let token = format!("--admin-token-file={}", path_text(token.path()));
    let tcp = "-l127.0.0.1";
    for (flags, are_shown) in [
        (&[tcp][..], true),
        (&[tcp, "-Z", "-o", &tls, "-ossl_verify_mode=1"], true),
        (
            &["-lmtls:127.0.0.1,notls:127.0.0.2", "-Z", "-o", &tls],
            true,
        ),
        (&[&token], true),
        (&[], false),
        (&[tcp, "-Z", "-o", &tls, "-ossl_verify_mode=2"], false),
        (&["-lmtls:127.0.0.1", "-Z", "-o", &tls], false),
        (&[tcp, "-Y", path_text(users.path())], false),
        (&[tcp, "-X", &token], false),
    ] {
        let server = Server::start_bare(&[&ADMIN[..], &["-lFOLDER/socket"], flags].concat());
        let mut client = Client::unix(&server.socket());
        let header = "Authorization: Bearer 0123456789abcdef\r\n";
        let paths = paths_with_key(&server, &mut client, header);
        assert_eq!(!paths.is_empty(), are_shown, "{flags:?}: {paths:?}");
    }
}

#[test]
fn keys_are_hidden_if_the_service_manager_passes_only_a_unix_socket() {
    needs!("python3");
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("socket");
    let socket = UnixListener::bind(&path).expect("a socket");
    let flags = ["-v", "--admin=127.0.0.1:0", "--hot-key-sample=1"];
    let server = Server::start_given(vec![socket.into()], &flags, &[]);
    assert_eq!(
        paths_with_key(&server, &mut Client::unix(&path), ""),
        [""; 0]
    );
}
