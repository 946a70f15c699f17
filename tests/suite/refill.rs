//! What fitted must fit again: a full, compressed cache goes through `dump` and `load`, `cluster replace`, a
//! snapshot restart and a rolling restart of a pair.
//!
//! `make soak` runs all combinations at larger memory limits.

use std::fmt::Write;
use std::sync::LazyLock;
use std::time::Instant;

use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::pair::{Pair, Role};
use crate::support::cli::{larder_json, larder_ok};
use crate::support::process::wait_until;
use crate::support::random::SeededRandom;
use crate::support::scale::{everyday_or, scaled};
use crate::support::values::document;
use crate::support::{Client, NO_EVICTION, Server, path_text};

/// Memory limit of an everyday run.
const SMALL_MB: usize = 4;

/// Values that are read and compared after a refill.
const CHECKED_COUNT: usize = 1000;

#[derive(Clone, Copy, Debug)]
enum Values {
    /// Records of about 400 bytes.
    Json,
    /// Fragments of 0.6 to 2.5 KB, from twelve templates.
    Html,
    /// Pages of 4 to 20 KB, and a few of up to 200 KB.
    Large,
}

/// Random words, which have little in common.
static WORDS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut random = SeededRandom::from_seed(1);
    let word = |_| {
        let size = 3 + random.below(7);
        let letter = |_| char::from(b"etaoinshrdlucmfw"[random.below(16)]);
        (0..size).map(letter).collect()
    };
    (0..3000).map(word).collect()
});

pub(crate) fn word(random: &mut SeededRandom) -> &'static str {
    &WORDS[random.below(WORDS.len())]
}

impl Values {
    const fn mean_size(self) -> u64 {
        match self {
            Self::Json => 400,
            Self::Html => 1500,
            Self::Large => 14_000,
        }
    }

    fn get(self, number: usize) -> String {
        let random = &mut SeededRandom::from_seed(number as u64);
        match self {
            Self::Json => format!(
                concat!(
                    r#"{{"id": {}, "username": "{}", "email": "{}@example.com", "is_active": true, "is_staff": false, "#,
                    r#""date_joined": "2026-{:02}-{:02}T{:02}:00:00Z", "profile": {{"language": "en-us", "timezone": "#,
                    r#""Europe/Berlin", "newsletter": {}, "avatar_url": "https://static.example.com/avatars/{:08x}.png"}}, "#,
                    r#""permissions": ["shop.view_product", "shop.add_order", "shop.view_order"], "bio": "{}"}}"#
                ),
                number,
                word(random),
                word(random),
                1 + random.below(12),
                1 + random.below(28),
                random.below(24),
                random.below(2) == 0,
                random.below(1 << 30),
                word(random).repeat(random.below(4)),
            ),
            Self::Html => {
                let template = &mut SeededRandom::from_seed(random.below(12) as u64);
                let [card, path] = [(); 2].map(|()| word(template));
                let text = [(); 16].map(|()| word(template)).join(" ");
                let mut html = String::new();
                for _ in 0..2 + random.below(8) {
                    let (link, price) = (random.below(100_000), random.below(500));
                    let title = [(); 3].map(|()| word(random)).join(" ");
                    write!(
                        html,
                        r#"<div class="card card-{card}"><h3 class="{card}-title"><a href="/{path}/{link}/">{title}</a></h3>
                        <p class="text-muted">{text}</p><span class="price">{price}.99</span></div>"#
                    )
                    .expect("a string has room");
                }
                html
            }
            Self::Large => {
                let size_max = if number.is_multiple_of(50) {
                    200_000
                } else {
                    20_000
                };
                document(number, 4000 + random.below(size_max - 4000)).to_owned()
            }
        }
    }

    /// The share of a sample of these keys that a server has. Their values must be right.
    fn found_percent(self, mut client: Client, numbers: std::ops::Range<usize>) -> usize {
        let step = (numbers.len() / CHECKED_COUNT).max(1);
        let numbers = numbers.step_by(step);
        let requests = numbers
            .clone()
            .map(|number| format!("mg item:{number} v u\r\n"));
        client.send(requests.collect::<String>());
        let is_found = |number: &usize| {
            let is_found = client.line() != "EN";
            if is_found {
                client.expect(self.get(*number) + "\r\n");
            }
            is_found
        };
        numbers.clone().filter(is_found).count() * 100 / numbers.count()
    }
}

fn address(server: &Server) -> String {
    server.address().to_string()
}

fn larder_stat(client: &mut Client, name: &str) -> u64 {
    let value = client.find_stat("stats larder", name);
    value.expect("a field").parse().expect("a number")
}

/// Stores about `size` bytes of values from the number `next` on. Returns how many were refused.
fn store_batch(client: &mut Client, values: Values, next: &mut usize, size: usize) -> u64 {
    let mut request = String::new();
    while request.len() < size {
        let value = values.get(*next);
        write!(request, "ms item:{next} {} q\r\n{value}\r\n", value.len())
            .expect("a string has room");
        *next += 1;
    }
    client.send(request + "mn\r\n");
    let errors = std::iter::repeat_with(|| client.line()).take_while(|line| line != "MN");
    errors.count() as u64
}

/// Leaves a server with `-M` no free chunk for the lock and the record of a node change.
fn fill_small_chunks(client: &mut Client) {
    let mut random = SeededRandom::from_seed(2);
    let mut numbers = 0..;
    for size in (0..48).step_by(4) {
        let value: String = (0..size).map(|_| random.of(&["0", "1"])).collect();
        let request = |number| format!("ms small:{number:09} {size}\r\n{value}");
        numbers.find(|number| client.command(&request(*number)) != "HD");
    }
}

/// Fills a server with ordinary sets, slowly enough for the compression in the background. Returns their number.
fn fill(server: &Server, values: Values) -> usize {
    let mut client = server.connect();
    let limit = client.stat("limit_maxbytes");
    let batch_size = (limit / 64).min(1 << 20) as usize;
    let (mut written, mut refused) = (0, 0);
    // The first eviction comes while other slab classes still have free chunks.
    while (refused + client.stat("evictions")) * 10 <= written as u64 {
        let has_caught_up = || {
            let free =
                larder_stat(&mut client, "free_pages") * larder_stat(&mut client, "page_size");
            let used = larder_stat(&mut client, "malloced_bytes").saturating_sub(free);
            let compressed = larder_stat(&mut client, "compressed_items");
            let plain = client.stat("curr_items").saturating_sub(compressed);
            used < limit / 5 * 4 || plain * values.mean_size() < (limit / 32).max(600 << 10)
        };
        // With `-M`, nothing is compressed once the memory is full.
        assert!(
            refused > 0 || wait_until(has_caught_up),
            "compression has stopped"
        );
        refused += store_batch(&mut client, values, &mut written, batch_size);
    }
    if refused > 0 {
        fill_small_chunks(&mut client);
    }
    let saves = larder_stat(&mut client, "compression_saves");
    assert!(saves * 2 >= limit, "compression saves only {saves} bytes");
    written
}

fn load_batch(client: &mut Client, values: Values, next: &mut usize, size: usize) {
    client.ask(format!("bulk_load {size}\r\n"), "OK\r\n");
    assert_eq!(store_batch(client, values, next, size), 0);
}

/// Like [`fill`], but as a bulk load, which need not wait.
fn load(mut client: Client, values: Values) -> usize {
    let batch_size = (client.stat("limit_maxbytes") / 64).min(1 << 20) as usize;
    let mut written = 0;
    while client.stat("evictions") * 10 <= written as u64 {
        load_batch(&mut client, values, &mut written, batch_size);
    }
    written
}

/// The server whose items are loaded into others.
struct Source {
    server: Server,
    values: Values,
    /// Keys have the numbers below this one.
    written: usize,
}

impl Source {
    /// A server with `size` bytes of values and plenty of free memory.
    fn with_size(values: Values, size: usize) -> Self {
        let server = Server::start_node(&SNAPSHOT);
        let mut written = 0;
        assert_eq!(
            store_batch(&mut server.connect(), values, &mut written, size),
            0
        );
        Self {
            server,
            values,
            written,
        }
    }

    fn full(values: Values, flags: &[&str]) -> Self {
        let server = Server::start_node(flags);
        let written = fill(&server, values);
        Self {
            server,
            values,
            written,
        }
    }

    /// Returns the new server and the summary of `larder load`.
    fn dump_and_load(&self, flags: &[&str]) -> (Server, Value) {
        let target = Server::start(flags);
        let archive = target.folder().join("archive");
        larder_ok(&address(&self.server), &["dump", path_text(&archive)]);
        let summary = larder_json(&address(&target), &["load", path_text(&archive)]);
        (target, summary)
    }

    /// Returns the new node and the summary of `larder cluster replace`, which empties the source.
    fn replace(&self, flags: &[&str]) -> (Server, Value) {
        let target = Server::start_node(flags);
        let old = address(&self.server);
        let new = format!("127.0.0.1|127.0.0.1|{}", target.address().port());
        let quick = ["--placement", "ketama", "--refresh", "0.1"];
        let summary = larder_json(
            &old,
            &[&["cluster", "replace", &old, &new], &quick[..]].concat(),
        );
        (target, summary["moved"].clone())
    }

    /// Stops the server, which must have [`SNAPSHOT`], unless it has ended. Starts one that loads its snapshot.
    fn restart(&mut self, flags: &[&str]) -> Server {
        if self.server.exited().is_none() {
            self.server.signal(Signal::TERM);
            self.server.await_exit();
        }
        self.load_snapshot("snapshot", flags)
    }

    /// Like [`Self::restart`], but the source keeps running.
    fn save_and_load(&self, flags: &[&str]) -> Server {
        larder_ok(&address(&self.server), &["snapshot"]);
        self.load_snapshot("snapshot.requested", flags)
    }

    fn load_snapshot(&self, name: &str, flags: &[&str]) -> Server {
        // A snapshot loads only once, so each server gets a copy.
        let folder = self.server.folder();
        let copy = tempfile::NamedTempFile::new_in(folder).expect("a file");
        let (_, snapshot) = copy.keep().expect("a file");
        std::fs::copy(folder.join(name), &snapshot).expect("a snapshot");
        Server::start(&[flags, &["-v", "--snapshot", path_text(&snapshot)]].concat())
    }
}

const SNAPSHOT: [&str; 2] = ["--snapshot", "FOLDER/snapshot"];

/// A number of the log line `snapshot loaded`.
fn logged(server: &Server, name: &str) -> u64 {
    let log = server.log();
    let line = log.lines().find(|line| line.contains("snapshot loaded"));
    let mut fields = line.into_iter().flat_map(str::split_whitespace);
    let number = fields.find_map(|field| field.strip_prefix(name)?.strip_prefix('=')?.parse().ok());
    number.unwrap_or_else(|| panic!("no {name} in {log}"))
}

/// Refills equal servers in all three ways. Each must keep 99% of the items, and all of them with `-M`.
fn check_refills(values: Values, megabytes: usize, more_flags: &[&str]) {
    let limit = format!("-m{megabytes}");
    let flags = [&[limit.as_str()], more_flags].concat();
    let cache = Source::full(values, &[&flags[..], &SNAPSHOT].concat());
    let mut items = cache.server.connect().stat("curr_items");
    let mut failures = Vec::new();
    for operation in ["dump and load", "snapshot", "replace"] {
        let began = Instant::now();
        let target = match operation {
            "dump and load" => cache.dump_and_load(&flags).0,
            "snapshot" => cache.save_and_load(&flags),
            _ => cache.replace(&flags).0,
        };
        if operation != "replace" {
            // The full source evicts a page of items now and then, for a chunk class that has none.
            items = items.min(cache.server.connect().stat("curr_items"));
        }
        let wanted = match more_flags.iter().any(|flag| NO_EVICTION.contains(flag)) {
            true => items,
            false => items - items / 100,
        };
        let mut client = target.connect();
        let kept = client.stat("curr_items");
        let used_percent =
            larder_stat(&mut client, "malloced_bytes") * 100 / client.stat("limit_maxbytes");
        let row = format!(
            "{values:?} {flags:?}, {operation}: {kept} of {items} items in {used_percent}% of the memory, {:.0?}",
            began.elapsed()
        );
        println!("{row}");
        if kept < wanted
            || cache
                .values
                .found_percent(target.connect(), 0..cache.written)
                < 80
        {
            failures.push(row);
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// The memory limits to test, in MiB.
fn limits() -> Vec<usize> {
    scaled(vec![SMALL_MB], vec![16], vec![16, 1024])
}

fn check_all_limits(values: Values, flags: &[&str]) {
    for megabytes in limits() {
        check_refills(values, megabytes, flags);
    }
}

#[test]
fn a_full_cache_of_json_fits_again() {
    check_all_limits(Values::Json, &[]);
}

#[test]
#[ignore = "part of `make soak`"]
fn a_full_cache_of_json_fits_again_without_eviction() {
    for option in NO_EVICTION {
        check_all_limits(Values::Json, &[option]);
    }
}

#[test]
#[ignore = "part of `make soak`"]
fn a_full_cache_of_html_fits_again() {
    check_all_limits(Values::Html, &[]);
}

#[test]
fn a_full_cache_of_html_fits_again_without_eviction() {
    for option in NO_EVICTION.into_iter().take(everyday_or(1, 2)) {
        check_all_limits(Values::Html, &[option]);
    }
}

#[test]
fn a_full_cache_of_large_values_fits_again() {
    check_all_limits(Values::Large, &[]);
}

/// Fills the primary of a pair while the standby is down, and then restarts both.
fn check_pair(values: Values, small_mb: usize) {
    for megabytes in scaled(vec![small_mb], vec![small_mb], vec![small_mb, 1024]) {
        let mut pair = Pair::start(&[&format!("-m{megabytes}")]);
        pair.stop(Role::Standby, Signal::KILL);
        let written = load(pair.connect(Role::Primary), values);
        for (role, source) in [
            (Role::Standby, Role::Primary),
            (Role::Primary, Role::Standby),
        ] {
            let items = pair.connect(source).stat("curr_items");
            if role == Role::Primary {
                pair.stop(role, Signal::TERM);
            }
            pair.start_node(role, &[]);
            pair.await_ready(role);
            pair.await_current();
            let kept = pair.connect(role).stat("curr_items");
            let row = format!("{values:?}, -m{megabytes}, {role:?}: {kept} of {items} items");
            println!("{row}");
            assert!(kept >= items - items / 100, "{row}\n{}", pair.logs());
        }
        assert!(values.found_percent(pair.connect(Role::Primary), 0..written) >= 80);
    }
}

/// So few keys fit into the dirty set. They travel as changes, and most of them after the scan has ended.
#[test]
fn a_full_cache_of_large_values_survives_a_resync_and_a_recovery() {
    // Overwriting the keys that arrive twice evicts a few dozen items at any size. In 16 MiB, that can exceed 1%.
    check_pair(Values::Large, 32);
}

#[test]
fn a_full_cache_of_html_survives_a_resync_and_a_recovery() {
    // In less memory, the partly filled pages alone are several percent.
    check_pair(Values::Html, 16);
}

/// The oldest keys arrive twice: from the dirty set, and from the scan.
#[test]
fn a_smaller_standby_keeps_the_items_that_were_used_last() {
    const AGE_COUNT: usize = 10;
    // Among old items of different sizes, the larger ones would go first.
    let values = Values::Json;
    let mut pair = Pair::start(&["-m12"]);
    pair.stop(Role::Standby, Signal::KILL);
    let mut client = pair.connect(Role::Primary);
    let mut written = 0;
    let ages = [(); AGE_COUNT].map(|()| {
        client.ask("debugtime +600\r\n", "OK\r\n");
        let first = written;
        for _ in 0..24 {
            load_batch(&mut client, values, &mut written, 128 << 10);
        }
        first..written
    });
    assert_eq!(client.stat("evictions"), 0);
    pair.start_node(Role::Standby, &["-m4"]);
    pair.await_current();
    pair.stop(Role::Primary, Signal::KILL);
    let kept = ages.map(|numbers| values.found_percent(pair.connect(Role::Standby), numbers));
    println!("percent kept, from the oldest: {kept:?}");
    // About half of the items fit. The last arrivals stay whatever their age, until further items displace them.
    assert!(kept[..3].iter().sum::<usize>() <= 3 * 25, "{kept:?}");
    assert!(kept[8..].iter().all(|percent| *percent >= 99), "{kept:?}");
}

#[test]
fn less_memory_keeps_the_newest_items_and_reports_the_others() {
    let mut cache = Source::with_size(Values::Json, 12 << 20);
    let check = |cache: &Source, target: &Server, reported: u64| {
        let kept = target.connect().stat("curr_items");
        let written = cache.written as u64;
        assert_eq!(kept + reported, written, "{kept} were kept");
        let kept_percent = kept * 100 / written;
        assert!((30..75).contains(&kept_percent), "{kept} of {written}");
        let newest = cache
            .values
            .found_percent(target.connect(), cache.written / 10 * 9..cache.written);
        assert!(newest >= 90, "{newest}% of the newest: {}", target.log());
    };

    let (target, summary) = cache.dump_and_load(&["-m2"]);
    check(
        &cache,
        &target,
        summary["evicted"].as_u64().expect("a count"),
    );

    let target = cache.restart(&["-m2"]);
    check(&cache, &target, logged(&target, "evicted"));
    assert!(target.log().contains("snapshot not loaded completely"));
    // Only one process can use the snapshot.
    drop(target);

    for option in NO_EVICTION.into_iter().take(everyday_or(1, 2)) {
        let target = cache.restart(&["-m2", option]);
        check(&cache, &target, logged(&target, "refused"));
    }
}

#[test]
fn a_load_that_fits_is_not_compressed() {
    // More than half of the memory of the targets.
    let cache = Source::with_size(Values::Json, 2200 << 10);
    let flags = ["-m4"];
    for target in [
        cache.dump_and_load(&flags).0,
        cache.save_and_load(&flags),
        cache.replace(&flags).0,
    ] {
        assert_eq!(
            cache
                .values
                .found_percent(target.connect(), 0..cache.written),
            100
        );
        assert_eq!(larder_stat(&mut target.connect(), "compressed_items"), 0);
    }
}
