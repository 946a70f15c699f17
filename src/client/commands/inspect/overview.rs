//! What `info`, `top`, `status` and `cluster nodes` show of a server: its program, memory and load.

use crate::client::{ClientConnection, ClientResult};
use crate::diagnosis::metrics::cluster::ClusterMetrics;
use crate::report::figures::Report;

#[derive(Default)]
pub(crate) struct Overview {
    /// The reply to `stats`.
    pub(crate) general: Report,
    /// The reply to `stats larder`, which is empty for memcached.
    pub(crate) larder: Report,
}

impl Overview {
    pub(crate) fn read(connection: &mut ClientConnection) -> ClientResult<Self> {
        Ok(Self {
            general: connection.stats(&[])?,
            larder: connection.stats_if_any(&[b"larder"])?,
        })
    }

    pub(crate) fn is_larderd(&self) -> bool {
        self.larder.get("version").is_some()
    }

    /// The version of the program, as opposed to the memcached version that larderd reports to clients.
    pub(crate) fn version(&self) -> &str {
        let own = self.larder.get("version");
        own.unwrap_or_else(|| self.general.word("version"))
    }

    pub(crate) fn program(&self) -> String {
        program_name(self.general.word("version"), &self.larder)
    }

    /// Returns the memory that is not available for new items, as the admin page counts it: items, their chunk padding,
    /// and the index. For memcached, only the size of the items is known.
    pub(crate) fn memory_in_use(&self) -> u64 {
        if self.larder.get("malloced_bytes").is_none() {
            return self.general.number("bytes");
        }
        let number = |name| self.larder.number(name);
        let free = number("free_pages").saturating_mul(number("page_size"));
        number("malloced_bytes").saturating_sub(free)
    }

    pub(crate) fn memory_limit(&self) -> u64 {
        self.general.number("limit_maxbytes")
    }
}

/// Returns `larderd VERSION` or `memcached VERSION`. The `larder` argument is the reply to `stats larder`.
pub(super) fn program_name(version: &str, larder: &Report) -> String {
    match larder.get("version") {
        Some(own) => format!("larderd {own}"),
        None => format!("memcached {version}"),
    }
}

/// The recent traffic of a server. `None` is unknown, or a hit ratio without gets.
#[derive(Clone, Copy, Default)]
pub(crate) struct Load {
    pub(crate) requests_per_s: Option<u64>,
    pub(crate) hit_percent: Option<f64>,
}

impl Load {
    /// Takes the last minute from `stats cluster`. For a server that has no row there, uses `stats recent`.
    pub(crate) fn of(cluster: &ClusterMetrics, recent: &Report) -> Self {
        if let Some(node) = cluster.own_node() {
            return Self {
                requests_per_s: node.requests_per_s,
                hit_percent: node.hit_percent,
            };
        }
        let sum = |names: &[&str]| {
            let counts = names.iter().map(|name| recent.number(name));
            counts.fold(0, u64::saturating_add)
        };
        // larderd has the first counter, and memcached the others.
        let requests = sum(&["requests", "cmd_get", "cmd_set"]);
        Self {
            requests_per_s: requests.checked_div(recent.number("period_s")),
            hit_percent: percent(sum(&["get_hits"]), sum(&["get_hits", "get_misses"])),
        }
    }
}

/// `None` if the whole is 0.
pub(crate) fn percent(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64 * 100.0)
}
