//! The way from memcached to an authenticated larderd: `larder size`, an open port, and what doctor says meanwhile.

use std::fs;
use std::process::Command;

use rustix::process::Signal;

use crate::support::cli::{larder, larder_fails, larder_json, larder_ok};
use crate::support::process::wait_until;
use crate::support::random::SeededRandom;
use crate::support::server::{free_port, larderd};
use crate::support::third_party::{needs, run};
use crate::support::{Client, Server, path_text, replace_file, text_file};

/// Values of 600 bytes: older ones that do not compress, and as many newer ones that do.
fn fill(server: &Server, count: u64) {
    let mut random = SeededRandom::from_seed(1);
    let mut client = server.connect();
    for number in 0..2 * count {
        let (prefix, value): (_, Vec<u8>) = if number < count {
            ("blob", random.noise(600))
        } else {
            let field = |name| {
                format!(
                    "\"{name}_of_the_customer\": \"secret-{}\", ",
                    random.below(100)
                )
            };
            let text: String = ('a'..='z').map(field).collect();
            ("row", text.as_bytes()[..600].to_vec())
        };
        client.send(
            [
                format!("set {prefix}:{number} 0 0 600 noreply\r\n").as_bytes(),
                &value,
                b"\r\n",
            ]
            .concat(),
        );
    }
    client.ask("mn\r\n", "MN\r\n");
}

/// Waits until new items have reached the COLD queues, because `stats cachedump` lists no others.
fn await_cold(memcached: &Server) {
    let mut client = memcached.connect();
    for class in 1..64 {
        let name = format!("items:{class}:number_hot");
        assert!(wait_until(|| client
            .find_stat("stats items", &name)
            .is_none_or(|count| count == "0")));
    }
}

#[test]
fn size_predicts_the_memory_for_the_items_of_a_memcached_and_leaves_them_unread() {
    needs!("memcached");
    let memcached = Server::memcached(&[]);
    let address = memcached.address().to_string();
    assert!(larder_ok(&address, &["size"]).contains("no items"));
    fill(&memcached, 1000);
    await_cold(&memcached);
    let estimate = larder_json(&address, &["size"]);
    let gain = |prefix: &str| {
        let mut rows = estimate["prefixes"].as_array().expect("a list").iter();
        let row = rows.find(|row| row["prefix"] == prefix).expect(prefix);
        let bytes = |name: &str| row[name].as_f64().expect(name);
        bytes("memcached_bytes") / bytes("larder_bytes")
    };
    assert!(
        (0.95..1.2).contains(&gain("blob:")) && gain("row:") > 2.5,
        "{estimate}"
    );
    let text = larder_ok(&address, &["size"]);
    assert!(
        text.starts_with("These items take 1.45 MiB in memcached") && !text.contains("secret"),
        "{text}"
    );
    assert!(text.ends_with("times as many of these items.\n"), "{text}");
    assert_eq!(estimate["memory_limit_mib"], 16);
    let listing = larder_ok(&address, &["--json", "keys"]);
    assert!(listing.contains("\"fetched\":false") && !listing.contains("\"fetched\":true"));

    let unlisted = Server::memcached(&["-X"]);
    fill(&unlisted, 1);
    larder_fails(
        &unlisted.address().to_string(),
        &["size"],
        6,
        "cannot list the items",
    );
}

#[test]
fn size_credits_compression_only_for_large_values_that_compress() {
    needs!("memcached");
    let noise = SeededRandom::from_seed(1).noise(7000);
    for (value, is_compressed) in [(noise, false), (vec![b'v'; 7000], true)] {
        // With these classes, memcached wastes nearly half of each chunk.
        let memcached = Server::memcached(&["-f", "2"]);
        let mut client = memcached.connect();
        for number in 0..200 {
            let line = format!("set v:{number} 0 0 7000\r\n");
            client.ask([line.as_bytes(), &value, b"\r\n"].concat(), "STORED\r\n");
        }
        await_cold(&memcached);
        let text = larder_ok(&memcached.address().to_string(), &["size"]);
        assert_eq!(text.contains("CPU time"), is_compressed, "{text}");
    }
}

#[test]
fn the_suggested_limit_suits_the_options_and_the_evictions_of_a_memcached() {
    needs!("memcached");
    for (options, count, limit) in [
        (["-m", "64", "-I", "16m"], 100, 32),
        (["-m", "20", "-I", "1m"], 20_000, 20),
    ] {
        let memcached = Server::memcached(&options);
        fill(&memcached, count);
        await_cold(&memcached);
        let estimate = larder_json(&memcached.address().to_string(), &["size"]);
        assert_eq!(estimate["memory_limit_mib"], limit, "{estimate}");
    }
}

#[test]
fn size_neither_counts_nor_reads_the_values_on_flash() {
    needs!("memcached");
    let folder = tempfile::tempdir().expect("a directory");
    let flash = format!(
        "ext_page_size=8,ext_path={}/flash:64m,ext_wbuf_size=2,ext_item_age=0,ext_recache_rate=0,ext_max_sleep=10000",
        path_text(folder.path())
    );
    let memcached = Server::memcached(&["-m", "32", "-o", &flash]);
    let mut client = memcached.connect();
    let value = "v".repeat(50_000);
    let set = |number| {
        (
            format!("set v:{number} 0 0 50000\r\n{value}\r\n"),
            "STORED\r\n".to_owned(),
        )
    };
    client.ask_all((0..200).map(set));
    client.await_stat("extstore_objects_used", |count| count == 200);
    await_cold(&memcached);
    let estimate = larder_json(&memcached.address().to_string(), &["size"]);
    assert!(
        estimate["memcached_bytes"].as_u64() < Some(100_000),
        "{estimate}"
    );
    assert_eq!(client.stat("get_extstore"), 0);
}

#[test]
fn a_memcached_without_the_text_protocol_is_refused_with_that_reason() {
    needs!("memcached");
    let memcached = Server::memcached(&["-B", "binary"]);
    for command in ["size", "dump"] {
        larder_fails(
            &memcached.address().to_string(),
            &[command],
            6,
            "only the binary protocol",
        );
    }
}

#[test]
fn size_estimates_the_other_servers_beside_one_without_the_text_protocol() {
    needs!("memcached");
    let [binary, usual] = ["binary", "auto"].map(|it| Server::memcached(&["-B", it]));
    usual.connect().ask("set a:1 0 0 1\r\nx\r\n", "STORED\r\n");
    await_cold(&usual);
    let servers = format!("{},{}", binary.address(), usual.address());
    assert_eq!(larder_json(&servers, &["size"])["listed_items"], 1);
}

#[test]
fn size_asks_for_a_login_if_larderd_offers_only_sasl() {
    let users = text_file("app:secret\n");
    let server = Server::start_with(&["-S"], &[("MEMCACHED_SASL_PWDB", path_text(users.path()))]);
    let advice = "If it is larderd, log in with --user";
    larder_fails(&server.address().to_string(), &["size"], 6, advice);
}

#[test]
fn clients_shows_when_each_listener_was_last_used() {
    let [used, unused] = [(); 2].map(|()| free_port());
    let server = Server::start(&["-l", &format!("127.0.0.1:{used},127.0.0.1:{unused}")]);
    Client::tcp(([127, 0, 0, 1], used).into()).ask("mn\r\n", "MN\r\n");
    let text = larder_ok(&server.address().to_string(), &["clients"]);
    let row = |port| {
        text.lines()
            .find(|it| it.starts_with(&format!("tcp:127.0.0.1:{port} ")))
    };
    assert!(row(used).is_some_and(|it| it.ends_with(" ago")), "{text}");
    assert!(
        row(unused).is_some_and(|it| it.ends_with("not since the start")),
        "{text}"
    );
}

#[test]
fn doctor_says_why_a_connection_was_closed() {
    for (request, cause) in [
        (&b"GET / HTTP/1.1\r\n"[..], "an HTTP request"),
        (b"\x16\x03\x01\x02\x00", "uses TLS on a port without TLS"),
        (b"mn\r\n\x80\x0a\x00\x00", "a binary request"),
    ] {
        let server = Server::start(&[]);
        server.connect().send(request);
        assert!(
            wait_until(|| doctor(&server, &[]).contains(cause)),
            "{}",
            doctor(&server, &[])
        );
    }
}

fn doctor(server: &Server, words: &[&str]) -> String {
    let output = larder(
        &server.address().to_string(),
        &[words, &["--json", "doctor"]].concat(),
        b"",
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn clients_get_their_passwords_while_an_open_port_serves_the_others() {
    let port = free_port();
    let hash = run(
        Command::new(larderd()).args(["--hash-password", "shop"]),
        "secret\n",
    );
    let users = text_file(&format!(
        "{}user shop +@all\nuser *@:{port} +@read +@write\n",
        hash.1
    ));
    let server = Server::start_bare(&[
        "-l127.0.0.1",
        &format!("-p{port}"),
        "-Y",
        path_text(users.path()),
    ]);
    let connect = || Client::tcp(server.address());
    let mut anonymous = connect();
    anonymous.ask("set note 0 0 11\r\nshop closed\r\n", "STORED\r\n");
    let mut moved = connect();
    moved.ask(
        "set auth 0 0 11\r\nshop secret\r\nmg note v\r\n",
        "STORED\r\nVA 11\r\nshop closed\r\n",
    );
    connect().ask(
        "mn\r\nset auth 0 0 12\r\nshop secret\n\r\n",
        "MN\r\nSTORED\r\n",
    );
    anonymous.ask("mg auth\r\n", "EN\r\n");
    assert!(doctor(&server, &[]).contains(&format!(
        "`user *@:{port}` lets clients write every key without a password; the last one connected"
    )));
    assert_eq!(
        anonymous.find_stat("stats sizing", "acl_prefix_users"),
        None
    );

    replace_file(users.path(), hash.1);
    server.signal(Signal::HUP);
    assert!(wait_until(
        || connect().command("mg note") == "CLIENT_ERROR unauthenticated"
    ));
    moved.ask("mg note\r\n", "HD\r\n");
}

#[test]
fn doctor_warns_while_authentication_waits_for_a_restart() {
    let (settings, users) = (text_file(""), text_file("shop:secret\n"));
    let server = Server::start(&["--config", path_text(settings.path())]);
    fs::write(
        settings.path(),
        format!("auth-file {}\n", path_text(users.path())),
    )
    .expect("a file");
    server.signal(Signal::HUP);
    assert!(wait_until(
        || doctor(&server, &[]).contains("the last reload failed for: settings")
    ));
}

#[test]
fn doctor_names_sasl_as_what_a_binary_client_lacks() {
    let (users, password) = (text_file("shop:secret\n"), text_file("secret\n"));
    let server = Server::start(&["-Y", path_text(users.path())]);
    let login = [
        "--user",
        "shop",
        "--password-file",
        path_text(password.path()),
    ];
    let refused = larder(
        &server.address().to_string(),
        &[&login[..], &["--binary", "get", "k"]].concat(),
        b"",
    );
    assert!(!refused.status.success());
    assert!(
        wait_until(|| doctor(&server, &login).contains("enable-sasl")),
        "{}",
        doctor(&server, &login)
    );
}

#[test]
fn a_limit_that_is_too_low_for_the_shards_is_a_warning() {
    let server = Server::start(&["-m512", "-t1"]);
    for (limit, is_too_low) in [(128, false), (127, true)] {
        assert_eq!(
            server.connect().command(&format!("cache_memlimit {limit}")),
            "OK"
        );
        assert_eq!(
            doctor(&server, &[]).contains("too little for 16 shards"),
            is_too_low
        );
    }
    assert!(wait_until(|| server
        .log()
        .contains("too low for the number of shards")));
}
