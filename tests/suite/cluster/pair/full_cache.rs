//! Failover and failback in a cache that evicts and compresses. `make soak` runs the slow tests.
//!
//! The sessions are written once and then only read. The standby sees none of these reads, but must not evict them.

use std::ops::Range;
use std::time::Duration;

use rustix::process::Signal;

use super::application::{Application, Reader, Reads, batches};
use super::failover::start_with;
use super::{Outage, Pair, Role};
use crate::retention::moves;
use crate::support::third_party::needs;

/// The default of `-m`.
const MEMORY_SIZE: usize = 64 << 20;
const SESSIONS: Range<usize> = 0..10_000;

/// All sessions are read this often while the cache takes its own size in new pages.
const ROUNDS_PER_FILL: usize = 20;

/// A compressible fragment of about 500 bytes.
fn page(number: usize) -> String {
    let title = number.wrapping_mul(2_654_435_761) % 1_000_003;
    let item = format!(
        r#"<li class="card"><a href="/articles/{title}/{number}/"><h3>Article {title}</h3></a><p class="summary">"#
    );
    format!(
        r#"<section class="teasers" id="teasers-{number}"><ul>{item}Read what is new in the shop this week</p></li>
        {item}Customers who bought this also bought</p></li>{item}Free delivery until Sunday</p></li></ul></section>"#
    )
}

struct Shop {
    application: Application,
    page_count: usize,
}

impl Shop {
    /// Writes pages of `fills` times the size of the cache, while the sessions are read.
    fn churn(&mut self, fills: usize) -> Reads {
        let pages_per_round = MEMORY_SIZE / ROUNDS_PER_FILL / page(0).len();
        let request = |number| {
            let page = page(number);
            format!("ms page:{number} {} q\r\n{page}\r\n", page.len())
        };
        let mut reads = Reads::default();
        for _ in 0..fills * ROUNDS_PER_FILL {
            let first = self.page_count;
            self.page_count += pages_per_round;
            for batch in batches(first..self.page_count) {
                let requests: String = batch.map(request).collect();
                self.application.send_quiet(&requests);
                // Pages that arrive faster than a node can compress them would stay uncompressed.
                std::thread::sleep(Duration::from_millis(2));
            }
            reads = self.application.read(SESSIONS, 1);
        }
        reads
    }
}

#[track_caller]
fn assert_survival(pair: &Pair, when: &str, reads: Reads) {
    println!("{when}: {reads:?}");
    let has_survived = reads.stale == 0 && reads.misses * 100 <= reads.hits + reads.misses;
    assert!(has_survived, "{when}: {reads:?}\n{}", pair.logs());
}

fn lose_the_primary(outage: Outage) {
    needs!("haproxy");
    let Some(mut pair) = start_with(SESSIONS, outage, &[]) else {
        return;
    };
    let mut shop = Shop {
        application: Application::new(pair.endpoint()),
        page_count: 0,
    };
    while pair.connect(Role::Primary).stat("evictions") == 0 {
        shop.churn(1);
    }
    assert_survival(&pair, "before the outage", shop.churn(10));
    for role in Role::BOTH {
        let mut client = pair.connect(role);
        let compressed = client.find_stat("stats larder", "compressed_items");
        let compressed = compressed.and_then(|text| text.parse().ok());
        let stats = [
            ("curr_items", client.stat("curr_items")),
            ("compressed_items", compressed.expect("a number")),
            ("evictions", client.stat("evictions")),
        ];
        println!("{role:?}: {stats:?}");
        assert!(stats.iter().all(|(_, count)| *count > 0), "{stats:?}");
    }
    println!("failovers before the outage: {}", pair.failover_count());

    pair.begin_outage(Role::Primary, outage);
    pair.await_routing_to(Role::Standby);
    let reads = shop.application.read(SESSIONS, 1);
    assert_survival(&pair, "after the failover", reads);
    assert_survival(&pair, "at the end of the outage", shop.churn(2));

    let reader = Reader::start(pair.endpoint(), SESSIONS, 1);
    pair.end_outage(Role::Primary, outage);
    pair.await_routing_to(Role::Primary);
    let reads = shop.application.read(SESSIONS, 1);
    assert_survival(&pair, "after the failback", reads);
    assert_survival(&pair, "during the failback", reader.finish());
    assert_survival(&pair, "one fill later", shop.churn(1));
}

#[test]
#[ignore = "make soak"]
fn active_sessions_survive_when_the_primary_is_killed() {
    lose_the_primary(Outage::Killed);
}

#[test]
#[ignore = "make soak"]
fn active_sessions_survive_when_the_primary_is_frozen() {
    lose_the_primary(Outage::Frozen);
}

#[test]
#[ignore = "make soak"]
fn active_sessions_survive_when_the_primary_is_cut_off() {
    lose_the_primary(Outage::CutOff);
}

#[test]
fn recency_survives_a_rolling_restart() {
    let mut pair = Pair::start(&moves::FLAGS);
    moves::fill(&mut pair.connect(Role::Primary));
    moves::pass_time(&mut pair.connect(Role::Primary));
    moves::read_sessions(&mut pair.connect(Role::Primary));
    for role in [Role::Standby, Role::Primary] {
        pair.stop(role, Signal::TERM);
        pair.start_node(role, &[]);
        pair.await_ready(role);
        pair.await_current();
    }
    moves::assert_sessions_outlast_writes(&mut pair.connect(Role::Primary));
}
