//! The `flush_prefix` commands of the last five minutes, so that a diagnosis can name their prefix, rate and client.

use std::cmp::Reverse;

use crate::diagnosis::metrics::table::{KeyName, Row, stats_table};
use crate::stats::recent::PERIOD_S;
use crate::stats::top_k::TopK;
use crate::stats::window::Window;

/// Maximum number of prefixes in a second, and in a report.
const PREFIX_COUNT_MAX: usize = 8;

/// Enough that a prefix which is flushed a few times a minute stands out among hundreds that are flushed once.
const MERGED_COUNT_MAX: usize = 256;

stats_table! {
    /// The flushes of one prefix, or of all.
    struct PrefixFlushes {
        prefix: Option<KeyName>,
        count: u64,
        /// Seconds since the first and the latest of them.
        first_s: u64,
        last_s: u64,
        /// The sender of the latest one. Empty for the dashboard.
        client: String,
    }
}

impl Row for PrefixFlushes {}

impl PrefixFlushes {
    fn add_later(&mut self, count: u64, age_s: u32, client: &str) {
        self.count += count;
        self.first_s = self.first_s.max(age_s.into());
        self.last_s = age_s.into();
        client.clone_into(&mut self.client);
    }
}

#[derive(Debug, Default)]
struct Second {
    count: u64,
    client: String,
    /// Each with its latest client.
    prefixes: TopK<Vec<u8>, String, PREFIX_COUNT_MAX>,
}

#[derive(Debug, Default)]
pub(crate) struct PrefixFlushLog(Window<Second, 1, PERIOD_S>);

impl PrefixFlushLog {
    pub(crate) fn push(&mut self, prefix: &[u8], client: &str, now_s: u32) {
        let second = self.0.entry(now_s);
        second.count += 1;
        client.clone_into(&mut second.client);
        client.clone_into(second.prefixes.add(prefix, 1));
    }

    pub(crate) fn total(&self, now_s: u32) -> Option<PrefixFlushes> {
        let mut total = PrefixFlushes::default();
        for (at_s, second) in self.0.recent(now_s) {
            total.add_later(second.count, now_s.saturating_sub(at_s), &second.client);
        }
        (total.count > 0).then_some(total)
    }

    /// The most frequently flushed prefix comes first.
    pub(crate) fn by_prefix(&self, now_s: u32) -> Vec<PrefixFlushes> {
        let mut merged = TopK::<Vec<u8>, PrefixFlushes, MERGED_COUNT_MAX>::default();
        for (at_s, second) in self.0.recent(now_s) {
            for prefix in second.prefixes.entries() {
                let flushes = merged.add(&prefix.name, prefix.count);
                flushes.add_later(prefix.count, now_s.saturating_sub(at_s), &prefix.details);
            }
        }
        let rows = merged.entries().iter().map(|entry| PrefixFlushes {
            prefix: Some(KeyName::new(&entry.name)),
            ..entry.details.clone()
        });
        let mut rows: Vec<_> = rows.collect();
        rows.sort_by_key(|row| (Reverse(row.count), row.last_s));
        rows.truncate(PREFIX_COUNT_MAX);
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_prefix_comes_first_among_many_single_ones() {
        let mut log = PrefixFlushLog::default();
        for second in 0..300 {
            log.push(format!("user{second}:").as_bytes(), "web", second);
            if second % 20 == 0 {
                log.push(b"main:", "cron", second);
            }
        }
        let first = &log.by_prefix(300)[0];
        assert_eq!(
            (first.prefix.as_deref(), &*first.client),
            (Some("main:"), "cron")
        );
        assert_eq!((first.count, first.first_s, first.last_s), (15, 300, 20));
        assert_eq!(log.total(300).unwrap().count, 315);
    }
}
