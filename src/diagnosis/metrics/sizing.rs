//! `stats sizing`: the estimated hit ratio at other memory limits, and what compression would gain.

use super::table::{Row, stats_table};
use crate::report::units::count;

stats_table! {
    /// The statistics reference describes the fields.
    struct SizingStats {
        compresses: bool,
        block: Option<CompressionBlock> = "acl_",
        compressed_items_percent: Option<u64>,
        sampled_one_in: Option<u64>,
        sampled_keys: Option<u64>,
        gets_per_s: Option<f64>,
        sizes: Vec<SizingMetrics> = "",
    }

    struct SizingMetrics {
        memory: u64 = "memory_bytes",
        hit_percent: f64,
        misses_per_s: f64,
    } + local {
        /// The memory limit, in percent of the current one.
        percent: u64,
    }

    /// Compression is configured, but disabled for small values because some users are limited to key prefixes.
    struct CompressionBlock {
        users: u64 = "prefix_users",
        /// The items stored now, and how many would fit into their memory with compression.
        items: u64,
        compressed_items: Option<u64>,
        /// One of the users. The server names it only to administrators.
        user: Option<String> = "prefix_user",
    }
}

impl Row for SizingMetrics {
    fn id(&self, _index: usize) -> String {
        self.percent.to_string()
    }

    fn with_id(self, id: &str) -> Option<Self> {
        let percent = id.parse().ok()?;
        Some(Self { percent, ..self })
    }
}

impl CompressionBlock {
    /// Whether compression would fit at least 30% more items, as far as is known.
    pub(crate) fn is_costly(&self) -> bool {
        self.compressed_items
            .is_some_and(|items| items >= self.items.saturating_add(self.items / 10 * 3))
    }

    pub(crate) fn describe(&self) -> String {
        let who = match (&self.user, self.users) {
            (Some(user), 1) => format!("user `{user}` is"),
            (Some(user), users) => format!("{} users, such as `{user}`, are", count(users)),
            (None, 1) => "a user is".to_owned(),
            (None, users) => format!("{} users are", count(users)),
        };
        format!(
            "values of up to 3 KiB are not compressed, because {who} limited to key prefixes (~PREFIX*) or to writing"
        )
    }
}
