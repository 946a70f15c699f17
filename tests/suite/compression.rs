//! Compression: more items fit, and clients notice nothing else.

mod large;

use std::collections::BTreeSet;

use rustix::process::Signal;

use crate::support::cli::{larder_json, larder_ok};
use crate::support::process::wait_until;
use crate::support::server::run;
use crate::support::values::incompressible;
use crate::support::{Client, Server, path_text, replace_file, text_file};

const PAGE_COUNT: usize = 1000;

/// Values are compressed while less than a quarter of the memory is free. Incompressible values fill it.
const MEMORY: [&str; 2] = ["-m", "6"];
const FILLER_COUNT: usize = 155;

/// A part of a web page. Every one is different, and has much in common with the others.
fn page(number: usize) -> String {
    let title = number * number % 9973;
    let words = "words and ".repeat(number % 7);
    format!(
        r#"<article class="card" id="card-{number}"><a href="/articles/{title}/{number}/"><h3>Article {title}</h3></a>
        <p class="summary">{words}</p><time datetime="2026-12-{:02}">{number} minutes ago</time></article>"#,
        number % 28 + 1
    )
}

fn store(client: &mut Client) {
    for number in 0..PAGE_COUNT {
        let page = page(number);
        let size = page.len();
        client.send(format!(
            "set page:{number} 0 0 {size} noreply\r\n{page}\r\n"
        ));
    }
    client.sync();
}

#[test]
fn the_memory_of_a_ttl_is_that_of_its_compressed_items() {
    let server = Server::start(&MEMORY);
    let mut client = server.connect();
    let noise = incompressible(30_000);
    for number in 0..FILLER_COUNT {
        client.ask(format!("ms noise:{number} 30000\r\n{noise}\r\n"), "HD\r\n");
    }
    // Without compression, these would be a fifth of the bytes.
    let text = "abc".repeat(10_000);
    for number in 0..FILLER_COUNT / 4 {
        client.ask(
            format!("ms text:{number} 30000 T500\r\n{text}\r\n"),
            "HD\r\n",
        );
    }
    let mut percent = |name| -> f64 {
        let text = client.find_stat("stats ttl", name).expect("a share");
        text.parse().expect("a number")
    };
    assert!(percent("below_10m:items_percent") > 10.0);
    assert!(wait_until(|| percent("below_10m:bytes_percent") < 5.0));
}

fn check(client: &mut Client) {
    client.ask_all((0..PAGE_COUNT).map(|number| {
        let page = page(number);
        let size = page.len();
        let reply = format!("VALUE page:{number} 0 {size}\r\n{page}\r\nEND\r\n");
        (format!("get page:{number}\r\n"), reply)
    }));
}

fn compressed(client: &mut Client) -> u64 {
    let items = client.find_stat("stats larder", "compressed_items");
    items.expect("a number").parse().expect("a number")
}

/// Makes memory short, without evicting anything.
fn fill(client: &mut Client) {
    let filler = incompressible(30_000);
    for number in 0..FILLER_COUNT {
        client.send(format!(
            "set filler:{number} 0 0 30000 noreply\r\n{filler}\r\n"
        ));
    }
    client.sync();
}

/// Stores pages, and fills the memory until most of them are compressed.
fn store_compressed(client: &mut Client) {
    store(client);
    assert_eq!(compressed(client), 0, "memory is free");
    fill(client);
    assert!(wait_until(|| compressed(client) > PAGE_COUNT as u64 / 2));
}

#[test]
fn compressed_values_can_be_changed_like_others() {
    let server = Server::start(&MEMORY);
    let mut client = server.connect();
    store_compressed(&mut client);
    check(&mut client);

    let (first, second, third) = (page(1), page(2), page(3));
    client.ask("append page:1 0 0 3\r\nend\r\n", "STORED\r\n");
    client.ask("prepend page:2 0 0 5\r\nbegin\r\n", "STORED\r\n");
    let size = first.len() + 3;
    let reply = format!("VALUE page:1 0 {size}\r\n{first}end\r\nEND\r\n");
    client.ask("get page:1\r\n", reply);
    let size = second.len() + 5;
    let reply = format!("VALUE page:2 0 {size}\r\nbegin{second}\r\nEND\r\n");
    client.ask("get page:2\r\n", reply);
    let refused = "CLIENT_ERROR cannot increment or decrement non-numeric value\r\n";
    client.ask("incr page:3 1\r\n", refused);
    client.ask("touch page:3 100\r\n", "TOUCHED\r\n");
    let size = third.len();
    client.ask(
        "mg page:3 s v\r\n",
        format!("VA {size} s{size}\r\n{third}\r\n"),
    );
    let padded = format!("7{}", " ".repeat(99));
    client.ask(format!("set number 0 0 100\r\n{padded}\r\n"), "STORED\r\n");
    client.ask("incr number 5\r\n", "12\r\n");

    client.ask("flush_all\r\n", "OK\r\n");
    assert!(wait_until(|| compressed(&mut client) == 0));
}

/// The class ids in lines such as `STAT items:5:number 12` or `STAT 5:chunk_size 240`.
fn class_ids(client: &mut Client, report: &str) -> BTreeSet<u8> {
    let id = |line: &String| line.split([' ', ':']).find_map(|word| word.parse().ok());
    let lines = client.list(report);
    let of_classes = lines.iter().filter(|line| line.contains(':'));
    of_classes.filter_map(id).collect()
}

/// The items of all slab classes. The listings of each class must agree with its stats.
fn count_listed(client: &mut Client) -> usize {
    let classes = class_ids(client, "stats items");
    assert!(classes.is_subset(&class_ids(client, "stats slabs")));
    let mut items = 0;
    for id in classes {
        let number = client.find_stat("stats items", &format!("items:{id}:number"));
        let number: usize = number.expect("a number").parse().expect("a number");
        for listing in [
            format!("lru_crawler metadump {id}"),
            format!("stats cachedump {id} 0"),
        ] {
            let lines = client.list(&listing);
            let listed = lines.iter().filter(|line| *line != "OK").count();
            assert_eq!(listed, number, "{listing}");
        }
        items += number;
    }
    items
}

#[test]
fn listings_by_slab_class_include_compressed_items() {
    let server = Server::start(&MEMORY);
    let mut client = server.connect();
    store_compressed(&mut client);
    assert_eq!(count_listed(&mut client), PAGE_COUNT + FILLER_COUNT);
}

#[test]
fn compressed_values_outlive_restarts_with_and_without_the_option() {
    let folder = tempfile::tempdir().expect("a folder");
    let memory = folder.path().join("memory");
    let snapshot = folder.path().join("snapshot");
    let kept = ["-e", path_text(&memory)];
    let saved = ["--snapshot", path_text(&snapshot)];
    for files in [kept, saved] {
        let compressing = [&files[..], &MEMORY].concat();
        let plain = [&compressing[..], &["-o", "no_compress"]].concat();
        let mut server = Server::start(&compressing);
        store_compressed(&mut server.connect());
        for flags in [&compressing, &plain, &compressing] {
            server.signal(Signal::TERM);
            server.await_exit();
            server = Server::start(flags);
            check(&mut server.connect());
        }
    }
}

#[test]
fn a_reload_raises_the_item_size_limit_and_restarts_keep_all_items() {
    let directory = tempfile::tempdir().expect("a directory");
    let value = "v".repeat(700_000);
    let set = format!("set large 0 0 {}\r\n{value}\r\n", value.len());
    let hit = format!("VALUE large 0 {}\r\n{value}\r\nEND\r\n", value.len());
    for option in ["-e", "--snapshot"] {
        let file = directory.path().join(format!("items{option}"));
        let config = text_file("-I 512k\n");
        let more = [
            "-v",
            "--config",
            path_text(config.path()),
            option,
            path_text(&file),
        ];
        let flags = [&MEMORY[..], &more].concat();
        let mut server = Server::start(&flags);
        let reload = |text: &str, logged: &str| {
            std::fs::write(config.path(), text).expect("the file is written");
            server.signal(Signal::HUP);
            assert!(
                wait_until(|| server.log().contains(logged)),
                "{}",
                server.log()
            );
        };
        let mut client = server.connect();
        store_compressed(&mut client);
        client.ask(&set, "SERVER_ERROR object too large for cache\r\n");
        let items = client.stat("curr_items");

        reload("-I 2m\n", "changed=max-item-size");
        assert_eq!(client.stat("curr_items"), items);
        check(&mut client);
        client.ask(&set, "STORED\r\n");
        reload("-I 512k\n", "cannot apply -I 512k, keeping 2m: lowering");
        reload("-I 4m\n", "must not be above half of the memory limit");
        let limit = client.find_stat("stats settings", "item_size_max");
        assert_eq!(limit.as_deref(), Some("2097152"));

        let items = client.stat("curr_items");
        std::fs::write(config.path(), "-I 2m\n").expect("the file is written");
        server.signal(Signal::TERM);
        server.await_exit();
        let server = Server::start(&flags);
        let mut client = server.connect();
        assert_eq!(client.stat("curr_items"), items, "{option}");
        client.ask("get large\r\n", &hit);
    }
}

#[test]
fn no_small_value_is_compressed_while_users_are_limited_to_prefixes() {
    assert_acl_stops_compression("+@read ~guest:*");
}

#[test]
fn no_small_value_of_any_user_is_compressed_while_one_may_only_write() {
    assert_acl_stops_compression("+@write");
}

/// Gives a guest this ACL at startup and by a reload, while another user stores the values.
fn assert_acl_stops_compression(acl: &str) {
    let all = "app:secret\n";
    let limited = format!("{all}user app +@all\nguest:word\nuser guest {acl}\n");
    let users = text_file(&limited);
    let server = Server::start(&[&MEMORY[..], &["-v", "-Y", path_text(users.path())]].concat());
    let is_off = |times| server.log().matches("are not compressed").count() == times;
    assert!(wait_until(|| is_off(1)));
    let mut client = server.connect();
    client.ask("set login 0 0 10\r\napp secret\r\n", "STORED\r\n");
    replace_file(users.path(), all);
    server.signal(Signal::HUP);
    store_compressed(&mut client);
    replace_file(users.path(), limited);
    server.signal(Signal::HUP);
    assert!(wait_until(|| is_off(2)));
    store(&mut client);
    assert_eq!(compressed(&mut client), 0);
    check(&mut client);
}

#[test]
fn only_the_option_warns_about_users_with_prefixes() {
    let users = text_file("guest:word\nuser guest +@read ~guest:*\n");
    let flags = ["-Y", path_text(users.path())];
    let explicit = Server::start(&[&flags[..], &["-o", "compress"]].concat());
    assert!(wait_until(|| explicit.log().contains("are not compressed")));
    let server = Server::start(&flags);
    // Settings are applied before the first reply.
    server.connect().command("version");
    assert!(!server.log().contains("compressed"), "{}", server.log());
}

#[test]
fn the_configuration_check_reports_an_acl_that_limits_compression() {
    let check_config = |lines: &str, flags: &[&str]| {
        let users = text_file(&format!("app:1\nuser app +@all\njob:2\n{lines}\n"));
        let common = ["--check-config", "-Y", path_text(users.path())];
        let checked = run(&[&common[..], flags].concat(), &[]);
        assert_eq!(checked.code, Some(0), "{lines}: {}", checked.stderr);
        checked
    };
    for (lines, who) in [
        ("user job +@write", "user `job` is"),
        ("user job +@read ~public:*", "user `job` is"),
        ("user job +@read\nuser *@unix +@write", "user `*@unix` is"),
        (
            "user job +@write\nweb:3\nuser web +@all ~web:*",
            "2 users, such as `job`, are",
        ),
    ] {
        let checked = check_config(lines, &[]);
        let warning = format!("not compressed, because {who} limited");
        assert!(checked.stderr.contains(&warning), "{}", checked.stderr);
        assert!(checked.stdout.contains("compress"), "{}", checked.stdout);
    }
    for (lines, flags) in [
        ("user job +@read +@write", &[][..]),
        ("user job +@read", &[]),
        ("user job +@write", &["-o", "no_compress"]),
    ] {
        let checked = check_config(lines, flags);
        let output = checked.stdout + &checked.stderr;
        assert!(!output.contains("compress"), "{lines}: {output}");
    }
}

#[test]
fn the_effect_is_estimated_while_memory_is_free() {
    for (flags, sentence) in [
        (&[][..], "as now, once less than a quarter of the memory"),
        (
            &["-o", "no_compress"],
            "With `-o compress`, the same memory",
        ),
    ] {
        let server = Server::start(flags);
        let address = server.address().to_string();
        store(&mut server.connect());
        assert!(wait_until(|| {
            larder_json(&address, &["size"])["compressed_items_percent"].as_u64() > Some(150)
        }));
        let text = larder_ok(&address, &["size"]);
        assert!(text.contains(sentence), "{text}");
    }
}
