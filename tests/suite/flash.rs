//! Flash tier (`ext_path`): values in a file are as good as values in memory, and faults of the file cost only these.

mod bursts;
pub(crate) mod faults;
mod load;
mod memory;

use std::fs;

use rustix::process::Signal;

use crate::acl::log_in;
use crate::admin;
use crate::support::process::{data_size, descriptor_limit, resident_growth, wait_until};
use crate::support::scale::everyday_or;
use crate::support::server::run;
use crate::support::tier::skip;
use crate::support::{Client, NO_EVICTION, Server, path_text, text_file};

/// All values of 512 bytes and more go to flash when they are idle for a second.
const FLAGS: &str = "ext_page_size=2,ext_item_age=1,ext_path=FOLDER/flash:32m";

const ITEM_COUNT: u64 = 100;

/// Most values are read by the worker if they are in the page cache, large ones always by another thread.
fn value(number: u64) -> String {
    let size = match number % 10 {
        9 => 200_000,
        _ => 3_600 + 240 * usize::try_from(number).expect("small"),
    };
    format!("{number:05}:").repeat(size / 6)
}

fn set(client: &mut Client, number: u64) {
    let value = value(number);
    let size = value.len();
    client.ask(
        format!("set key{number} 7 0 {size}\r\n{value}\r\n"),
        "STORED\r\n",
    );
}

/// Stores items and waits until their values are on flash.
fn fill(client: &mut Client) {
    for number in 0..ITEM_COUNT {
        set(client, number);
    }
    client.ask("debugtime +2\r\n", "OK\r\n");
    client.await_stat("extstore_objects_used", |count| count == ITEM_COUNT);
}

fn reply(number: u64) -> String {
    let value = value(number);
    format!("VALUE key{number} 7 {}\r\n{value}\r\n", value.len())
}

fn expect_all(client: &mut Client) {
    for number in 0..ITEM_COUNT {
        let reply = format!("{}END\r\n", reply(number));
        client.ask(format!("get key{number}\r\n"), reply);
    }
}

fn expect_misses(client: &mut Client) {
    for number in 0..ITEM_COUNT {
        client.ask(format!("get key{number}\r\n"), "END\r\n");
    }
}

#[test]
fn values_on_flash_are_read_in_the_order_of_the_requests() {
    let server = Server::start(&["-o", FLAGS]);
    let mut client = server.connect();
    fill(&mut client);
    client.ask("set small 0 0 1\r\ns\r\n", "STORED\r\n");
    let (mut requests, mut replies) = (String::new(), String::new());
    for number in 0..ITEM_COUNT {
        requests += &format!("get key{number}\r\nget small\r\n");
        replies += &format!("{}END\r\nVALUE small 0 1\r\ns\r\nEND\r\n", reply(number));
    }
    client.ask(requests, replies);
    let keys: Vec<String> = (0..ITEM_COUNT)
        .map(|number| format!("key{number}"))
        .collect();
    let values: String = (0..ITEM_COUNT).map(reply).collect();
    let request = format!("get none small {}\r\n", keys.join(" "));
    client.ask(request, format!("VALUE small 0 1\r\ns\r\n{values}END\r\n"));
    assert_eq!(client.stat("get_extstore"), 2 * ITEM_COUNT);
    assert_eq!(client.stat("get_misses"), 1);
}

#[test]
fn more_values_than_are_read_at_once_are_all_found() {
    const COUNT: u64 = 16;
    let server = Server::start(&["-o", FLAGS]);
    let mut client = server.connect();
    let value = "v".repeat(600_000);
    let (mut line, mut reply, mut replies) = ("get".to_owned(), String::new(), String::new());
    let mut requests = String::new();
    for number in 0..COUNT {
        let size = if number == 0 { 2_000 } else { 600_000 };
        let value = &value[..size];
        client.ask(
            format!("set k{number} 0 0 {size}\r\n{value}\r\n"),
            "STORED\r\n",
        );
        let item = format!("VALUE k{number} 0 {size}\r\n{value}\r\n");
        line += &format!(" k{number}");
        requests += &format!("get k{number}\r\n");
        replies += &format!("{item}END\r\n");
        reply += &item;
    }
    client.ask("debugtime +2\r\n", "OK\r\n");
    client.await_stat("extstore_objects_used", |count| count == COUNT);
    client.ask(format!("{line}\r\n"), format!("{reply}END\r\n"));
    client.ask(requests, replies);
    // Clients that do not read the 2.7 GB of their replies hold only what a host lends for that, 256 MiB.
    // `memory.rs` has the bounds in a tight container.
    let size = data_size(server.pid());
    let hits = client.stat("get_hits");
    let clients: Vec<Client> = (0..100)
        .map(|_| {
            let mut client = server.connect();
            client.send(format!("{line}\r\n").repeat(3));
            client
        })
        .collect();
    client.await_stat("get_hits", |count| count >= hits + 400);
    let growth = resident_growth(server.pid(), size) >> 20;
    assert!(growth < 256 + 100, "grew by {growth} MiB");
    drop(clients);
}

#[test]
fn denied_requests_read_nothing_from_flash() {
    let users = text_file("root:root\nuser root +@all\napp:pw\nuser app +@read ~key1*\n");
    let server = Server::start(&["-o", FLAGS, "-Y", path_text(users.path())]);
    let mut root = server.connect();
    log_in(&mut root, "root", "root");
    fill(&mut root);
    let mut client = server.connect();
    log_in(&mut client, "app", "pw");
    let denied = "CLIENT_ERROR permission denied\r\n";
    client.ask(
        "get key2\r\nmg key2 v\r\nget key2 key3\r\n",
        denied.repeat(3),
    );
    client.ask("incr key1 1\r\n", denied);
    assert_eq!(root.stat("get_extstore"), 0);
    client.ask("get key1\r\n", format!("{}END\r\n", reply(1)));
    assert_eq!(root.stat("get_extstore"), 1);
}

#[test]
fn two_clients_recompute_an_expired_value_on_flash() {
    let server = Server::start(&["--grace", "page:=60", "-o", FLAGS]);
    let mut client = server.connect();
    let value = "v".repeat(2_000);
    client.ask(format!("set page:1 0 10 2000\r\n{value}\r\n"), "STORED\r\n");
    client.ask("debugtime +2\r\n", "OK\r\n");
    client.await_stat("extstore_objects_used", |count| count == 1);
    client.ask("debugtime +10\r\n", "OK\r\n");
    for _ in 0..2 {
        server.connect().ask("get page:1\r\n", "END\r\n");
    }
    for _ in 0..2 {
        let old = format!("VALUE page:1 0 2000\r\n{value}\r\nEND\r\n");
        client.ask("get page:1\r\n", old);
    }
}

#[test]
fn every_command_works_on_values_on_flash() {
    let server = Server::start(&["-o", FLAGS]);
    let mut client = server.connect();
    fill(&mut client);
    let number = format!("41{}", " ".repeat(700));
    client.ask(format!("set number 0 0 702\r\n{number}\r\n"), "STORED\r\n");
    client.ask("debugtime +2\r\n", "OK\r\n");
    client.await_stat("extstore_objects_used", |count| count == ITEM_COUNT + 1);
    client.ask("incr number 1\r\n", "42\r\n");
    let mut longer = value(1);
    client.ask("append key1 0 0 3\r\nend\r\n", "STORED\r\n");
    client.ask("prepend key1 0 0 5\r\nbegin\r\n", "STORED\r\n");
    longer = format!("begin{longer}end");
    let size = longer.len();
    client.ask(
        "get key1\r\n",
        format!("VALUE key1 7 {size}\r\n{longer}\r\nEND\r\n"),
    );
    let size = value(2).len();
    client.ask("mg key2 s t f\r\n", format!("HD s{size} t-1 f7\r\n"));
    client.ask("debugtime p\r\n", "OK\r\n");
    client.ask("touch key2 100\r\n", "TOUCHED\r\n");
    client.ask("gat 50 key2\r\n", format!("{}END\r\n", reply(2)));
    client.ask(
        "mg key2 t v\r\n",
        format!("VA {size} t50\r\n{}\r\n", value(2)),
    );
    client.ask("md key3 I\r\n", "HD\r\n");
    let size = value(3).len();
    client.ask(
        "mg key3 v\r\n",
        format!("VA {size} X W\r\n{}\r\n", value(3)),
    );
    client.ask("add key4 0 0 1\r\nx\r\n", "NOT_STORED\r\n");
    client.ask("delete key4\r\n", "DELETED\r\n");
    client.ask("get key4\r\n", "END\r\n");
    client.ask("flush_all\r\n", "OK\r\n");
    client.ask("get key5\r\n", "END\r\n");
}

#[test]
fn values_on_flash_outlive_a_clean_stop_and_no_crash() {
    for kept in ["-e FOLDER/memory", "--snapshot FOLDER/snapshot"] {
        let folder = tempfile::tempdir().expect("a folder");
        let here = folder.path().to_str().expect("text");
        let flags = format!("{kept} -o {FLAGS}").replace("FOLDER", here);
        let flags: Vec<&str> = flags.split(' ').collect();
        let mut server = Server::start(&flags);
        fill(&mut server.connect());
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());

        let mut server = Server::start(&flags);
        let mut client = server.connect();
        assert_eq!(client.stat("extstore_objects_used"), ITEM_COUNT, "{kept}");
        expect_all(&mut client);
        server.signal(Signal::KILL);
        server.await_exit();

        let server = Server::start(&flags);
        let mut client = server.connect();
        assert_eq!(client.stat("extstore_objects_used"), 0, "{kept}");
        client.ask("get key1\r\n", "END\r\n");
    }
}

#[test]
fn values_on_flash_outlive_a_snapshot_that_does_not_fit() {
    let folder = tempfile::tempdir().expect("a folder");
    let flags = format!("--snapshot FOLDER/snapshot --compress=off -o {FLAGS} -m");
    let flags = flags.replace("FOLDER", path_text(folder.path()));
    let start = |limit| Server::start(&flags.split(' ').chain([limit]).collect::<Vec<_>>());
    let mut server = start("64");
    let mut client = server.connect();
    fill(&mut client);
    // These are newer, and too small for flash.
    let small = "s".repeat(300);
    let request = |number| format!("set {number} 0 0 300\r\n{small}\r\n");
    client.ask_all((0..60_000).map(|number| (request(number), "STORED\r\n".to_owned())));
    server.signal(Signal::TERM);
    assert!(server.await_exit().success(), "{}", server.log());

    let server = start("16");
    let mut client = server.connect();
    assert!((20_000..60_000).contains(&client.stat("curr_items")));
    expect_all(&mut client);
}

#[test]
fn restarts_drop_no_values_while_memory_is_free() {
    const COUNT: u64 = 1_000;
    let folder = tempfile::tempdir().expect("a folder");
    let snapshot = folder.path().join("snapshot");
    // Four pages, as in a file of 256 MB with the default page size.
    let flash = format!(
        "ext_page_size=2,ext_item_age=0,ext_path={}/flash:8m",
        path_text(folder.path())
    );
    let flags = ["--snapshot", path_text(&snapshot), "-o", &flash];
    let value = |number: u64, round: u64| format!("{number:05}:{round:02}").repeat(250);
    for round in 0..8 {
        let mut server = Server::start(&flags);
        let mut client = server.connect();
        // One value in three changes in each round.
        for number in (0..COUNT).filter(|number| round == 0 || (number + round) % 3 == 0) {
            let request = format!("set {number} 0 0 2000\r\n{}\r\n", value(number, round));
            client.ask(request, "STORED\r\n");
        }
        client.await_stat("extstore_objects_used", |count| count == COUNT);
        client.ask_all((0..COUNT).map(|number| {
            let changed = (0..=round).rev().find(|round| (number + round) % 3 == 0);
            let value = value(number, changed.unwrap_or(0));
            let reply = format!("VALUE {number} 0 2000\r\n{value}\r\nEND\r\n");
            (format!("get {number}\r\n"), reply)
        }));
        assert_eq!(client.stat("extstore_page_evictions"), 0, "{round}");
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());
    }
}

#[test]
fn idle_values_replace_the_oldest_ones_in_a_full_file() {
    const COUNT: u64 = 500;
    let value = "v".repeat(40_000);
    for options in [
        "",
        ",ext_path=FOLDER/old:4m:old,ext_path=FOLDER/cold:4m:coldcompact",
        // Compaction copies every page, and gains nothing.
        ",ext_max_frag=1",
    ] {
        let flags = format!("ext_page_size=2,ext_item_age=0,ext_path=FOLDER/flash:8m{options}");
        let server = Server::start(&["-m", "64", "-o", &flags]);
        let mut client = server.connect();
        for key in 0..COUNT {
            client.ask(format!("set {key} 0 0 40000\r\n{value}\r\n"), "STORED\r\n");
        }
        client.await_stat("extstore_objects_written", |count| count == COUNT);
        assert!(client.stat("extstore_page_evictions") > 0, "{options}");
        assert!(client.stat("extstore_objects_used") > 100, "{options}");
        assert_eq!(client.stat("evictions"), 0, "{options}");
    }
}

#[test]
fn a_file_without_a_free_page_is_compacted_without_loss() {
    // Four pages of 52 values.
    const COUNT: u64 = 208;
    let flags = "ext_page_size=2,ext_item_age=0,ext_path=FOLDER/flash:8m";
    let server = Server::start(&["-m", "64", "-o", flags]);
    let mut client = server.connect();
    let value = |key: u64| format!("{key:05}").repeat(8_000);
    for key in 0..COUNT {
        let request = format!("set {key} 0 0 40000\r\n{}\r\n", value(key));
        client.ask(request, "STORED\r\n");
    }
    client.await_stat("extstore_objects_used", |count| count == COUNT);
    assert_eq!(client.stat("extstore_pages_free"), 0);
    for key in (0..COUNT).filter(|key| key % 4 != 0) {
        client.ask(format!("delete {key}\r\n"), "DELETED\r\n");
    }
    client.await_stat("extstore_pages_free", |count| count > 0);
    for key in (0..COUNT).step_by(4) {
        let reply = format!("VALUE {key} 0 40000\r\n{}\r\nEND\r\n", value(key));
        client.ask(format!("get {key}\r\n"), reply);
    }
    assert_eq!(client.stat("extstore_page_evictions"), 0);
}

#[test]
fn a_restart_continues_the_last_page() {
    let folder = tempfile::tempdir().expect("a folder");
    let here = path_text(folder.path());
    let (memory, flash) = (format!("{here}/memory"), FLAGS.replace("FOLDER", here));
    for number in 0..4 {
        let mut server = Server::start(&["-e", &memory, "-o", &flash]);
        let mut client = server.connect();
        set(&mut client, number);
        client.ask("debugtime +2\r\n", "OK\r\n");
        client.await_stat("extstore_objects_used", |count| count == number + 1);
        assert_eq!(client.stat("extstore_pages_used"), 1);
        for number in 0..=number {
            client.ask(
                format!("get key{number}\r\n"),
                format!("{}END\r\n", reply(number)),
            );
        }
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());
    }
}

#[test]
fn a_start_that_cannot_open_the_file_leaves_its_values_to_the_next() {
    let folder = tempfile::tempdir().expect("a folder");
    let here = path_text(folder.path());
    let (memory, flash) = (format!("{here}/memory"), FLAGS.replace("FOLDER", here));
    let mut server = Server::start(&["-e", &memory, "-o", &flash]);
    fill(&mut server.connect());
    server.signal(Signal::TERM);
    assert!(server.await_exit().success(), "{}", server.log());
    let missing = FLAGS.replace("FOLDER", &format!("{here}/missing"));
    let failed = run(&["-uroot", "-p", "-1", "-e", &memory, "-o", &missing], &[]);
    assert_eq!(failed.code, Some(1), "{}", failed.stderr);

    let server = Server::start(&["-e", &memory, "-o", &flash]);
    let mut client = server.connect();
    assert_eq!(client.stat("extstore_objects_used"), ITEM_COUNT);
    expect_all(&mut client);
}

#[test]
fn a_restart_without_the_file_forgets_its_values() {
    let folder = tempfile::tempdir().expect("a folder");
    let here = folder.path().to_str().expect("text");
    let memory = format!("{here}/memory");
    let flash = FLAGS.replace("FOLDER", here);
    let mut server = Server::start(&["-e", &memory, "-o", &flash]);
    let mut client = server.connect();
    fill(&mut client);
    client.ask("set small 0 0 1\r\ns\r\n", "STORED\r\n");
    server.signal(Signal::TERM);
    assert!(server.await_exit().success(), "{}", server.log());

    let server = Server::start(&["-e", &memory]);
    let mut client = server.connect();
    client.ask("get small\r\n", "VALUE small 0 1\r\ns\r\nEND\r\n");
    assert_eq!(client.stat("curr_items"), 1);
    client.ask("touch key1 0\r\n", "NOT_FOUND\r\n");
    client.ask("append key2 0 0 1\r\na\r\n", "NOT_STORED\r\n");
    client.ask("incr key3 1\r\n", "NOT_FOUND\r\n");
    client.ask("add key4 0 0 1\r\na\r\n", "STORED\r\n");
}

#[test]
fn the_page_finds_values_on_flash() {
    let (server, address) = admin::start(&["-o", FLAGS]);
    fill(&mut server.connect());
    let found = admin::get(address, "/api/v1/page?key=key1").body;
    assert_eq!(admin::table(&found, "item")[0][2], "3.75 KiB", "{found}");
    assert!(found.contains("The value is on flash."), "{found}");
}

fn last_number(line: &str) -> u64 {
    let number = line.rsplit(' ').next().expect("a value");
    number.parse().expect("a number")
}

#[test]
fn keys_and_values_on_disk_are_readable_only_without_encryption() {
    // These texts are long, because a short one occurs in ciphertext by chance.
    const FLASH_KEY: &str = "key-of-a-large-item-";
    const FLASH_TEXT: &str = "THIS.VALUE.IS.ON.FLASH.";
    const MEMORY_KEY: &str = "small:enough:to:stay";
    const MEMORY_VALUE: &str = "Always Kept In Memory";
    let key = text_file(&"k".repeat(32));
    let encrypted = format!("{FLAGS},ext_key_file={}", path_text(key.path()));
    // The run without a key proves that the search can find each text.
    for (flags, is_readable) in [(FLAGS, true), (encrypted.as_str(), false)] {
        let mut server = Server::start(&["--snapshot", "FOLDER/snapshot", "-o", flags]);
        let mut client = server.connect();
        let mut store = |key: &str, value: &str| {
            client.ask(format!("ms {key} {}\r\n{value}\r\n", value.len()), "HD\r\n");
        };
        store(MEMORY_KEY, MEMORY_VALUE);
        for number in 0..ITEM_COUNT {
            let count = value(number).len() / FLASH_TEXT.len();
            store(&format!("{FLASH_KEY}{number}"), &FLASH_TEXT.repeat(count));
        }
        client.ask("debugtime +2\r\n", "OK\r\n");
        client.await_stat("extstore_objects_used", |count| count == ITEM_COUNT);
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());
        for (name, stored) in [
            ("flash", &[FLASH_KEY, FLASH_TEXT][..]),
            ("snapshot", &[FLASH_KEY, MEMORY_KEY, MEMORY_VALUE]),
        ] {
            let bytes = fs::read(server.folder().join(name)).expect("a file");
            for text in [FLASH_KEY, FLASH_TEXT, MEMORY_KEY, MEMORY_VALUE] {
                // A snapshot may compress the ends of a text together with the adjacent fields.
                let middle = &text[4..text.len() - 4];
                let at = memchr::memmem::find(&bytes, middle.as_bytes());
                let is_expected = is_readable && stored.contains(&text);
                assert_eq!(at.is_some(), is_expected, "{middle} in {name} at {at:?}");
            }
        }
    }
}

#[test]
fn encrypted_files_open_only_with_their_key() {
    let folder = tempfile::tempdir().expect("a folder");
    let here = folder.path().to_str().expect("text");
    let key = "k".repeat(32);
    fs::write(folder.path().join("key"), format!("{key}\n")).expect("a key");
    fs::write(folder.path().join("other"), key).expect("a key");
    let snapshot = format!("{here}/snapshot");
    let plain = FLAGS.replace("FOLDER", here);
    let sealed = format!("{plain},ext_key_file={here}/key");
    let other = format!("{plain},ext_key_file={here}/other");
    let flags = ["--snapshot", &snapshot, "-o", &sealed];
    let mut server = Server::start(&flags);
    let mut client = server.connect();
    fill(&mut client);
    client.ask("set plain 0 0 5\r\nvalue\r\n", "STORED\r\n");
    server.signal(Signal::TERM);
    assert!(server.await_exit().success(), "{}", server.log());
    for wrong in [
        &["--snapshot", &snapshot][..],
        &["--snapshot", &snapshot, "-o", &other],
        &["-o", &plain],
        &["-o", &other],
    ] {
        let ended = run(&[&["-u", "root", "-p", "-1"], wrong].concat(), &[]);
        assert_eq!(ended.code, Some(1), "{wrong:?}: {}", ended.stderr);
        assert!(
            ended.stderr.contains("set -o ext_key_file"),
            "{}",
            ended.stderr
        );
        let has_key = wrong.contains(&other.as_str());
        assert_eq!(
            ended.stderr.contains("line ends"),
            has_key,
            "{}",
            ended.stderr
        );
    }
    let server = Server::start(&flags);
    let mut client = server.connect();
    assert_eq!(client.stat("extstore_objects_used"), ITEM_COUNT);
    expect_all(&mut client);
    client.ask("get plain\r\n", "VALUE plain 0 5\r\nvalue\r\nEND\r\n");
}

#[test]
fn nothing_is_evicted_while_the_file_has_space() {
    /// Sets before the writer is awaited. Their values fit into the pages that it keeps free.
    const STEP: usize = 50;
    const PAGE_SIZE: u64 = 16 << 10;
    /// Memory has 1023 pages, and the writer keeps 31 of them free.
    const USED_PAGES_MAX: u64 = 991;
    let flags = [
        "-m",
        "16",
        "-o",
        "ext_page_size=2,ext_path=FOLDER/flash:256m",
    ];
    let server = Server::start(&flags);
    let mut client = server.connect();
    let value = "v".repeat(4_000);
    for stored in (STEP..=20_000).step_by(STEP) {
        let requests: String = (stored - STEP..stored)
            .map(|number| format!("set {number:020} 0 0 4000\r\n{value}\r\n"))
            .collect();
        client.ask(requests, "STORED\r\n".repeat(STEP));
        let has_free_pages = || {
            let slabs = client.list("stats slabs");
            let pages = slabs.iter().filter(|line| line.contains(":total_pages"));
            let pages: u64 = pages.map(|line| last_number(line)).sum();
            pages + client.stat("hash_bytes") / PAGE_SIZE <= USED_PAGES_MAX
        };
        assert!(wait_until(has_free_pages), "{stored} stored");
    }
    assert_eq!(client.stat("evictions"), 0);
    assert_eq!(client.stat("curr_items"), 20_000);
}

/// Long keys and small values take more space than the size of the values.
#[test]
fn a_full_file_is_not_rewritten() {
    const COUNT: u64 = 24_000;
    let flags = "ext_page_size=2,ext_item_age=0,ext_path=FOLDER/flash:16m";
    let server = Server::start(&["-o", flags]);
    let mut client = server.connect();
    let value = "v".repeat(500);
    for begin in (0..COUNT).step_by(1000) {
        let requests: String = (begin..begin + 1000)
            .map(|number| format!("set {number:0100} 0 0 500\r\n{value}\r\n"))
            .collect();
        client.ask(requests, "STORED\r\n".repeat(1000));
    }
    client.await_stat("extstore_objects_written", |count| count == COUNT);
    assert_eq!(client.stat("extstore_compact_rescues"), 0);
}

#[test]
fn without_evictions_no_value_on_flash_is_dropped() {
    let flags = "ext_page_size=2,ext_item_age=0,ext_path=FOLDER/flash:8m";
    let value = "v".repeat(3_000);
    for setting in NO_EVICTION {
        let server = Server::start(&[setting, "-m", "32", "-o", flags]);
        let mut client = server.connect();
        client.ask_all((0..6_000).map(|number| {
            let request = format!("set {number} 0 0 3000\r\n{value}\r\n");
            (request, "STORED\r\n".to_owned())
        }));
        client.await_stat("extstore_pages_free", |count| count <= 1);
        client.ask_all((0..6_000).map(|number| {
            let reply = format!("VALUE {number} 0 3000\r\n{value}\r\nEND\r\n");
            (format!("get {number}\r\n"), reply)
        }));
    }
}

#[test]
fn without_evictions_no_set_fails_while_the_file_has_space() {
    for option in NO_EVICTION {
        /// Sent together by each client, so that memory is full before values are on flash.
        const PIPELINE: usize = 50;
        let loads = [
            (600, 60_000),
            (4_000, 12_000),
            (30_000, 1_600),
            (100_000, 600),
        ];
        for (size, count) in loads.into_iter().skip(everyday_or(2, 0)) {
            let flags = "ext_page_size=8,ext_path=FOLDER/flash:200m";
            let server = Server::start(&[option, "-m", "16", "-t", "4", "-o", flags]);
            let value = |number: usize| format!("{number:010}").repeat(size / 10);
            std::thread::scope(|scope| {
                for first in 0..4 {
                    let mut client = server.connect();
                    scope.spawn(move || {
                        let numbers: Vec<usize> = (first..count).step_by(4).collect();
                        for numbers in numbers.chunks(PIPELINE) {
                            let set = |number: &usize| {
                                format!("set {number} 0 0 {size}\r\n{}\r\n", value(*number))
                            };
                            let requests: String = numbers.iter().map(set).collect();
                            client.ask(requests, "STORED\r\n".repeat(numbers.len()));
                        }
                    });
                }
            });
            let mut client = server.connect();
            client.ask_all((0..count).map(|number| {
                let reply = format!("VALUE {number} 0 {size}\r\n{}\r\nEND\r\n", value(number));
                (format!("get {number}\r\n"), reply)
            }));
            assert_eq!(client.stat("evictions"), 0);
        }
    }
}

#[test]
fn items_of_dropped_pages_do_not_fill_the_memory() {
    let flags = ["-m", "16", "-o", "ext_page_size=2,ext_path=FOLDER/flash:8m"];
    let server = Server::start(&flags);
    let mut client = server.connect();
    let value = "v".repeat(4_000);
    let mut stored = 0;
    // The file has space for some 2,000 values, and memory for 4,000.
    let has_few_items = || {
        let requests: String = (stored..stored + 100)
            .map(|number| format!("set {number:020} 0 0 4000\r\n{value}\r\n"))
            .collect();
        client.ask(requests, "STORED\r\n".repeat(100));
        stored += 100;
        stored > 20_000 && client.stat("curr_items") < stored / 2
    };
    assert!(wait_until(has_few_items));
}

#[test]
fn a_get_with_vivify_replaces_dropped_values() {
    let flags = "ext_page_size=2,ext_item_age=0,ext_path=FOLDER/flash:8m";
    let server = Server::start(&["-m", "8", "-o", flags]);
    let mut client = server.connect();
    let value = "v".repeat(3_000);
    for begin in (0..6_000).step_by(100) {
        let requests: String = (begin..begin + 100)
            .map(|number| format!("set {number} 0 0 3000\r\n{value}\r\n"))
            .collect();
        client.ask(requests, "STORED\r\n".repeat(100));
    }
    client.await_stat("extstore_objects_evicted", |count| count >= 200);
    for number in 0..100 {
        client.ask(format!("mg {number} N30 t\r\n"), "HD t30 W\r\n");
    }
    for number in 100..200 {
        client.ask(format!("mg {number} N30 v\r\n"), "VA 0 W\r\n\r\n");
    }
}

#[test]
fn compaction_fills_a_file_of_its_own() {
    const KEY_COUNT: u64 = 200;
    // Three pages for 52 values each. Every page counts as fragmented.
    let flags = "ext_path=FOLDER/flash:24m,ext_path=FOLDER/second:6m:compact,ext_page_size=2,\
                 ext_max_frag=1,ext_item_age=0";
    let server = Server::start(&["-m", "16", "-o", flags]);
    let mut client = server.connect();
    let value = |number: u64| format!("{number:04}").repeat(10_000);
    for key in 0..KEY_COUNT {
        let request = format!("set {key} 0 0 40000\r\n{}\r\n", value(key));
        client.ask(request, "STORED\r\n");
    }
    client.await_stat("extstore_objects_written", |count| count == KEY_COUNT);
    client.ask("extstore compact_under 99\r\n", "OK\r\n");
    client.await_stat("extstore_compact_rescues", |count| count >= 2 * 52);
    // Memory is free, so nothing is dropped when that file is full.
    for key in 0..KEY_COUNT {
        let reply = format!("VALUE {key} 0 40000\r\n{}\r\nEND\r\n", value(key));
        client.ask(format!("get {key}\r\n"), reply);
    }
    assert_eq!(client.stat("badcrc_from_extstore"), 0);
}

#[test]
fn listings_and_watchers_show_values_on_flash() {
    let server = Server::start(&["-o", FLAGS]);
    let mut watcher = server.connect();
    watcher.ask("watch evictions\r\n", "OK\r\n");
    let mut client = server.connect();
    fill(&mut client);
    let line = watcher.line();
    assert!(
        line.contains(" type=extwrite key=key") && line.ends_with(" bucket=0"),
        "{line}"
    );
    client.ask("set small 0 0 1\r\ns\r\n", "STORED\r\n");
    let lines = client.list("lru_crawler metadump all");
    // The first line is `OK`.
    assert_eq!(lines.len() as u64, ITEM_COUNT + 2);
    for line in &lines[1..] {
        let is_on_flash = line.contains(" ext_page=") && line.contains(" ext_offset=");
        assert_eq!(is_on_flash, !line.contains("key=small"), "{line}");
    }
}

#[test]
fn a_file_serves_one_process() {
    let server = Server::start(&["-o", FLAGS]);
    let flags = FLAGS.replace("FOLDER", server.folder().to_str().expect("text"));
    let second = run(&["-u", "root", "-p", "-1", "-o", &flags], &[]);
    assert_eq!(second.code, Some(1), "{}", second.stderr);
    assert!(
        second.stderr.contains("another process uses this file"),
        "{}",
        second.stderr
    );
}

#[test]
fn the_options_of_the_loki_chart_start_larderd() {
    if descriptor_limit() < 8192 {
        return skip("this process may not open 8192 descriptors");
    }
    let server = Server::start(&[
        "-m",
        "1024",
        "--extended=modern,track_sizes,ext_path=FOLDER/file:9G,ext_wbuf_size=16",
        "-I",
        "5m",
        "-c",
        "16384",
    ]);
    assert_eq!(server.connect().stat("extstore_limit_maxbytes"), 9 << 30);
}
