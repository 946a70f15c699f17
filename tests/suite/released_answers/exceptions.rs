//! The fields that are not compared, each with its reason. A `*` in a pattern matches any text.

/// Fields that differ between two runs of the same program, or between machines. They are not recorded.
#[rustfmt::skip]
const VARYING: &[&str] = &[
    // Versions.
    "* | version", "*.version", "* | .program", "* | larder_build_info*", "* | memcached_version*",
    // Clocks and measured times.
    "* | time", "*.time", "*uptime*", "* | memcached_time_seconds", "* | .expires", "* | .last_access",
    "* | .round_trip_us", "* | larder_command_duration_seconds*", "* | larder_stalled_seconds_total*",
    // The process, its port, and its use of the host.
    "* | pid", "*.pid", "* | node:0:port", "* | config_bytes", "* | larder_cluster_config_checksum",
    "*rusage_*", "* | memcached_process_*", "* | larder_worker_cpu_seconds_total*",
    // This follows the memory of the host. `container.rs` checks it against a known amount.
    "* | advisable_maxbytes",
    // The progress of background threads: LRU maintenance, the crawler, and the load of a node.
    "*juggles", "*moves_*", "*number_hot", "*number_warm", "*number_cold", "*hits_to_*", "* | memcached_slab_lru_hits*",
    "* | memcached_slab_hot_items*", "* | memcached_slab_warm_items*", "* | memcached_slab_cold_items*",
    "*crawler_starts*", "*items_checked*",
    "* | node:0:requests_per_s", "* | node:0:hit_percent", "* | node:0:memory_percent",
    // A worker updates these after the client has its reply, and they include the size of earlier reports.
    "*bytes_written", "*sent_bytes*", "* | memcached_written_bytes_total", "* | .received_bytes",
    "*connection_buffers*", "*read_buf_count", "*read_buf_bytes*", "*response_obj_count", "*response_obj_bytes",
    // Advice is prose for people.
    "* | *advice*",
];

/// Answers that were changed on purpose. Each is in the upgrade notes of `CHANGELOG.md`.
pub(super) const CHANGES: &[Change] = &[
    // The exit code is 69, so that systemd does not restart larderd until it takes over the port of a memcached.
    changed_after("0.4.0", "startup: address in use | exit"),
    // Operators get in at the connection limit. `larder ping` still fails.
    changed_after("0.4.0", "limit: larder stats | exit"),
    changed_after("0.4.0", "limit: larder version | exit"),
    // A trailing star was meant as a wildcard, but matched only keys that contain one.
    changed_after("0.4.0", "actions: flush_prefix?prefix=a* | status"),
    // Two clients recompute an expired value, and they never get the stale one.
    changed_after("0.4.0", "grace: * | gets"),
    // A user that is limited to key prefixes cannot flush the keys of others, and needs `+@write`.
    changed_after("0.4.0", "acl: flush_all as admin | *"),
    changed_after("0.4.0", "acl: flush_all as app | other:1"),
    // 0.5.0 changed the following answers by mistake. They are those of 0.4.0 again, whose recording guards them.
    changed_after("0.5.0", "limit: larder ping | exit"),
    changed_after("0.5.0", "one-prefix: /metrics | *{of=\"prefix\"}"),
    // The total of a split prefix is beside the list, because as a row it counted its keys twice. The rows are those of
    // 0.5.0, whose recording guards them.
    changed_after("0.4.0", "one-prefix: * | *[shop].*"),
    changed_after("0.4.0", "one-prefix: stats * | prefix:1:prefix"),
    changed_after("0.6.0", "one-prefix: * | *[shop].*"),
    changed_after("0.6.0", "one-prefix: * | .prefixes[shop:*].*"),
    changed_after("0.6.0", "one-prefix: stats * | prefix[shop%3A%2A].*"),
    changed_after("0.6.0", "one-prefix: stats * | prefix:*:prefix"),
    // The shares of the memory went by the uncompressed sizes, and left out the padding.
    changed_after("0.4.0", "mixed: *ttl | *bytes_percent"),
    changed_after("0.5.0", "mixed: *ttl | *bytes_percent"),
    changed_after("0.6.0", "mixed: *ttl | *bytes_percent"),
    changed_after("0.7.0", "mixed: *ttl | *bytes_percent"),
    changed_after("0.8.0", "mixed: *ttl | *bytes_percent"),
    changed_after("0.9.0", "mixed: *ttl | *bytes_percent"),
    changed_after("0.10.0", "mixed: *ttl | *bytes_percent"),
    changed_after("0.11.0", "mixed: *ttl | *bytes_percent"),
];

#[derive(Debug)]
pub(super) struct Change {
    /// The release whose recording has the old answer.
    release: &'static str,
    fields: &'static str,
}

const fn changed_after(release: &'static str, fields: &'static str) -> Change {
    Change { release, fields }
}

impl Change {
    pub(super) fn covers(&self, release: &str, field: &str) -> bool {
        self.release == release && matches(self.fields, field)
    }
}

pub(super) fn varies(field: &str) -> bool {
    VARYING.iter().any(|pattern| matches(pattern, field))
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest_of_pattern)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let Some(rest) = text.strip_prefix(start) else {
        return false;
    };
    (0..=rest.len()).any(|skipped| {
        rest.get(skipped..)
            .is_some_and(|rest| matches(rest_of_pattern, rest))
    })
}
