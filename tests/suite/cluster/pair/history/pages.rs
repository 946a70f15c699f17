//! Large, compressible values that keep the cache full, and show whether it still evicts its oldest items.
//!
//! Each episode ends by writing one generation of pages and reading the previous one. Three generations, the pages that
//! trickle in during a fault, and all sessions take less than half of the memory, so the retention rule covers them.

use std::ops::Range;
use std::time::Duration;

use crate::cluster::pair::application::{Application, exchange_lines};
use crate::cluster::pair::haproxy::Endpoint;
use crate::cluster::pair::{Pair, Role};
use crate::support::process::wait_until;
use crate::support::values::document;

pub(super) const MEMORY_SIZE: usize = 8 << 20;

const SIZES: [usize; 5] = [1500, 5000, 8000, 12_000, 24_000];
const PAGES_PER_GENERATION: usize = 100;
const TRICKLED_PAGES_MAX: usize = 20;

/// About three times the memory, which fills it even with compression.
const GENERATIONS_PER_FILL: usize = 24;

/// Pages that arrive faster than a node can compress them would stay uncompressed.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// Recency is known only to the second, so pages count as older only after this time.
pub(super) const AGING_TIME: Duration = Duration::from_secs(3);

fn page(number: usize) -> &'static str {
    document(number, SIZES[number % SIZES.len()])
}

#[derive(Default)]
pub(super) struct Pages {
    count: usize,
    /// The latest generation, which has not been read yet.
    latest: Range<usize>,
}

impl Pages {
    pub(super) fn is_empty(&self) -> bool {
        self.latest.is_empty()
    }

    /// Both nodes have lost their memory.
    pub(super) const fn forget(&mut self) {
        self.latest.start = self.latest.end;
    }

    /// Writes pages until both nodes evict and compress.
    pub(super) fn fill(&mut self, pair: &Pair) {
        for _ in 0..GENERATIONS_PER_FILL {
            self.write_generation(pair);
        }
        let is_full = |role| {
            let lines = pair.exchange(role, "stats\r\nstats larder\r\n");
            ["STAT evictions ", "STAT compressed_items "]
                .iter()
                .all(|prefix| {
                    let count = lines.iter().find_map(|line| line.strip_prefix(prefix));
                    count.expect("a field") != "0"
                })
        };
        let are_full = wait_until(|| {
            self.write_generation(pair);
            Role::BOTH.into_iter().all(is_full)
        });
        assert!(are_full, "{}", pair.logs());
        std::thread::sleep(AGING_TIME);
        self.write_generation(pair);
    }

    /// Causes evictions during a fault, with a page that may be lost and is never read.
    pub(super) fn trickle(&mut self, endpoint: &Endpoint) {
        if self.count < self.latest.end + TRICKLED_PAGES_MAX {
            let mut client = endpoint.connect().expect("HAProxy");
            exchange_lines(&mut client, &self.next_request());
        }
    }

    /// Writes a generation, and returns what is then wrong with the previous one.
    pub(super) fn write_and_check(&mut self, pair: &Pair) -> Vec<String> {
        if self.is_empty() {
            return Vec::new();
        }
        let previous = self.latest.clone();
        self.write_generation(pair);
        let request = |number| format!("mg page:{number} v\r\n");
        let requests: String = previous.clone().map(request).collect();
        let mut lines = Application::new(pair.endpoint())
            .exchange(&requests)
            .into_iter();
        let mut wrong = Vec::new();
        let mut missing = Vec::new();
        for number in previous.clone() {
            if lines.next().expect("a reply") == "EN" {
                missing.push(number);
            } else if lines.next().as_deref() != Some(page(number)) {
                wrong.push(format!("page:{number} has a wrong value"));
            }
        }
        // The retention rule holds for 99% of the items.
        if missing.len() * 100 > previous.len() {
            wrong.push(format!(
                "of the recent pages {previous:?}, {missing:?} are missing"
            ));
        }
        wrong
    }

    fn write_generation(&mut self, pair: &Pair) {
        let mut application = Application::new(pair.endpoint());
        self.latest = self.count..self.count + PAGES_PER_GENERATION;
        while self.count < self.latest.end {
            application.send_quiet(&SIZES.map(|_| self.next_request()).concat());
            std::thread::sleep(BATCH_INTERVAL);
        }
        pair.await_current();
    }

    fn next_request(&mut self) -> String {
        let number = self.count;
        self.count += 1;
        let page = page(number);
        format!("ms page:{number} {} q\r\n{page}\r\n", page.len())
    }
}
