//! Incidents whose clients miss.

use super::Site;
use crate::support::Client;
use crate::support::values::incompressible;

/// Clients that compute a popular page at the same time.
const CROWD: usize = 100;

/// Requests these keys, and stores those that are missing with a value of 8 KiB.
fn request_and_store(client: &mut Client, keys: impl Iterator<Item = String>) {
    let value = incompressible(8192);
    for key in keys {
        if client.command(&format!("mg {key}")) == "EN" {
            client.ask(format!("set {key} 0 0 8192\r\n{value}\r\n"), "STORED\r\n");
        }
    }
}

#[test]
fn a_deploy_with_a_new_key_prefix() {
    let words = [
        "the hit ratio was 100 %, fell below",
        "is now 0 %",
        "seconds ago",
        "for the prefix",
        "v2",
        "deploy",
    ];
    Site::start_with_good_past(&[]).expect_cause(&words, |site| site.request_pages("v2"));
}

/// Both versions share the prefix `shop`, whose subtotal must not be taken for the cause.
#[test]
fn a_deploy_with_a_new_version_behind_a_common_prefix() {
    let words = ["100 % of the misses are for the prefix", "shop:v2"];
    let mut site = Site::start_with_good_past(&[]);
    // Afterwards, the samples of the hot keys have only the new prefix.
    for _ in 0..6 {
        site.request_pages("shop:v2");
    }
    site.expect_cause(&words, |site| site.request_pages("shop:v2"));
}

#[test]
fn a_client_that_sends_flush_all_again_and_again() {
    let mut site = Site::start_with_good_past(&[]);
    let mut script = site.server.connect();
    let words = [
        "the hit ratio was 100 %, fell below",
        "is now 0 %",
        "flush_all commands",
        "ago from 127.0.0.1:",
        "-F",
    ];
    site.expect_cause(&words, |site| {
        site.store_pages();
        script.ask("flush_all\r\n", "OK\r\n");
        site.request_pages("page");
    });
}

#[test]
fn a_restart() {
    drop(Site::start_with_good_past(&[]));
    let words = [
        "the server started",
        "seconds ago with an empty cache",
        "OOM killer",
        "wait",
        "keep-memory",
    ];
    Site::start(&[]).expect_cause(&words, |site| site.request_pages("page"));
}

#[test]
fn many_clients_that_compute_a_popular_page_when_it_expires() {
    let mut site = Site::start_with_good_past(&[]);
    let mut crowd: Vec<Client> = (0..CROWD).map(|_| site.server.connect()).collect();
    let words = ["page:front", "cache stampede", "--grace", "--wait"];
    site.expect_cause(&words, |site| {
        // Each client has missed before the first one stores.
        for client in &mut crowd {
            client.ask("get page:front\r\n", "END\r\n");
        }
        for client in &mut crowd {
            client.ask("set page:front 0 9 1\r\nx\r\n", "STORED\r\n");
        }
        site.request_pages("page");
    });
}

#[test]
fn too_little_memory() {
    let mut site = Site::start_with_good_past(&["-m", "8"]);
    let mut client = site.server.connect();
    site.expect_cause(
        &["the hit ratio was 100 %, fell below", "evicted", "raise -m"],
        |site| {
            // 12 MiB.
            request_and_store(&mut client, (0..1500).map(|number| format!("new:{number}")));
            site.request_pages("page");
        },
    );
}

#[test]
fn a_crawler_that_reads_each_key_once() {
    let mut site = Site::start_with_good_past(&["-m", "8"]);
    let mut crawler = site.server.connect();
    let mut round = 0;
    let words = [
        "the hit ratio was 100 %, fell below",
        "from 127.0.0.1:",
        "crawler",
    ];
    let text = site.expect_cause(&words, |site| {
        round += 1;
        let keys = (0..1500).map(|number| format!("page:{round}-{number}"));
        request_and_store(&mut crawler, keys);
        site.request_pages("page");
    });
    assert!(
        !text.contains("raise -m") && !text.contains("memory to"),
        "{text}"
    );
}

#[test]
fn a_client_that_sends_flush_prefix_again_and_again() {
    let mut site = Site::start_with_good_past(&[]);
    let mut script = site.server.connect();
    let words = [
        "flush_prefix for",
        "page:",
        "times a minute",
        "ago from 127.0.0.1:",
    ];
    site.expect_cause(&words, |site| {
        site.store_pages();
        script.ask("flush_prefix page:\r\n", "OK\r\n");
        site.request_pages("page");
    });
}

#[test]
fn evictions_that_lower_the_hit_ratio_by_a_few_points() {
    let mut site = Site::start_with_good_past(&["-m", "8"]);
    let mut client = site.server.connect();
    let keys = || (0..2000).map(|number| format!("page:n{number}"));
    // The sample of keys adapts to the size of the cache, and must have settled before the evictions that count.
    for _ in 0..6 {
        request_and_store(&mut client, keys());
        site.pass_ten_seconds();
    }
    for _ in 0..7 {
        site.store_pages();
        site.request_pages("page");
    }
    let words = ["the hit ratio fell from 100 % to 9", "evicted", "raise -m"];
    site.expect_cause(&words, |site| {
        let is_evicted = |key: &String| site.client.command(&format!("me {key}")) == "EN";
        request_and_store(&mut client, keys().filter(is_evicted).take(87));
        site.request_pages("page");
    });
}

#[test]
fn sessions_that_are_read_with_gat_outweigh_a_probe_that_misses() {
    let mut site = Site::start(&[]);
    for _ in 0..70 {
        site.store_pages();
        site.client
            .list(&format!("gat 1800{}", " page:1".repeat(600)));
        site.client.list(&format!("get{}", " probe".repeat(40)));
        site.pass_ten_seconds();
    }
    site.expect_verdict("FINE");
    let output = site.doctor(&["--json"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("hits of `gat` and `touch`"), "{text}");
}

/// Each round, users log in, and others return whose sessions have been evicted. Those get a new session.
#[test]
fn a_session_store_that_evicts_at_a_high_and_steady_hit_ratio() {
    let mut site = Site::start(&["-m", "8"]);
    let value = incompressible(8192);
    let mut round = 0_usize;
    let mut serve = |site: &mut Site| {
        round += 1;
        for user in 0..200 {
            let set = format!("set session:{round}-{user} 0 0 8192\r\n{value}\r\n");
            site.client.ask(set, "STORED\r\n");
            let active = format!("mg session:{round}-{user}\r\n");
            site.client.ask(active.repeat(9), "HD\r\n".repeat(9));
            site.client
                .command(&format!("mg session:{}-{user}", round.saturating_sub(8)));
        }
        site.pass_ten_seconds();
    };
    for _ in 0..10 {
        serve(&mut site);
    }
    site.expect_cause(
        &["were evicted, and seldom store them again", "raise -m"],
        serve,
    );
}

#[test]
fn a_full_cache_whose_clients_store_what_they_miss_is_fine() {
    let mut site = Site::start(&["-m", "8"]);
    for round in 0..12 {
        // Roughly a Zipf distribution, over five times as many keys as fit.
        let draw =
            |number: u32| f64::from(crc32fast::hash(&number.to_le_bytes())) / f64::from(u32::MAX);
        let keys =
            (0..600).map(|number| format!("page:{:.0}", 5000_f64.powf(draw(600 * round + number))));
        request_and_store(&mut site.client, keys);
        site.pass_ten_seconds();
    }
    assert!(site.client.stat("evictions") > 0);
    site.expect_verdict("FINE");
}
