//! Generates the tables of fields in `docs/reference/statistics.md` from the lists.
//!
//! A document has its generated parts between `<!-- generated: NAME -->` and `<!-- end -->`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;

use super::daemon::DaemonReport;
use crate::config::Config;
use crate::report::{List, lists};
use crate::session::testing::TestServer;

/// The `stats` groups that contain a list, each with the list and the prefix of its lines.
const LISTS: [(&str, &List, &str); 12] = [
    ("clients", &lists::CLIENTS, "<id>:"),
    ("hosts", &lists::HOSTS, "host:<n>:"),
    ("slow", &lists::SLOW_LOG, "<n>:"),
    ("threads", &lists::WORKERS, "<worker>:"),
    ("latency", &lists::LATENCY, "<command>:"),
    ("cluster", &lists::CLUSTER, "node:<n>:"),
    ("cluster", &lists::PAIR, "member:<role>:"),
    ("hotkeys", &lists::HOT_KEYS, "key:<n>:"),
    ("bigkeys", &lists::BIG_KEYS, "key:<n>:"),
    ("sizing", &lists::SIZES, "<percent>:"),
    ("prefixes", &lists::PREFIX_MEMORY, "prefix:<n>:"),
    ("ttl", &lists::TTL, "<ttl>:"),
];

/// The remaining fields of each group, which do not appear in any of larder's tables.
const LINES: &[(&str, &[(&str, &str)])] = &[
    (
        "larder",
        &[
            ("version", "version of larderd"),
            (
                "slow_client_closed",
                "connections closed because the client did not read its replies",
            ),
            (
                "login_timeouts",
                "connections closed because the client did not authenticate in time",
            ),
            ("denied_requests", "requests denied by an ACL"),
            (
                "limited_requests",
                "requests refused by a user's rate limit",
            ),
            ("page_size", "size of a page, in bytes"),
            ("free_pages", "pages not assigned to a slab class"),
            ("malloced_bytes", "memory of all pages"),
            ("index_bytes", "memory of the index"),
            ("shards", "partitions of the store, each with its own lock"),
            (
                "configured_maxbytes",
                "the memory limit without the effect of `cache_memlimit`",
            ),
            (
                "advisable_maxbytes",
                "the highest memory limit that leaves room for the overhead in this host or container",
            ),
            (
                "needed_open_files",
                "the open file limit that `-c` needs; absent unless a lower one has reduced `max_connections`",
            ),
            (
                "failed_reload_parts",
                "what the last reload could not apply, or whose changed file is broken: `users`, `admin-token`, `certificates`, `settings` or `cluster`; otherwise `none`",
            ),
            (
                "tls_mode",
                "the setting `tls`: `off`, `preferred` or `required`",
            ),
            (
                "pending_settings",
                "changed settings that a reload has seen, and that need a restart; absent if there are none",
            ),
            (
                "open_listener",
                "a `user` pattern that lets anonymous clients write every key; absent if there is none",
            ),
            (
                "open_listener_idle_s",
                "time since such an anonymous client last connected; absent if none has",
            ),
            (
                "silenced_checks",
                "the checks named by `--silence`, or `none`",
            ),
            (
                "setting_conflicts",
                "settings that have no effect, or `none`; `larder doctor` explains them",
            ),
            (
                "exposed_address",
                "the least protected TCP address that other hosts can reach, or `none`",
            ),
            (
                "exposed_scope",
                "`private`, `public` or `unknown`, for `exposed_address`. A wildcard address counts as public if the host has any public address",
            ),
            (
                "exposed_auth",
                "`yes` if `exposed_address` requires authentication",
            ),
            ("exposed_tls", "`yes` if `exposed_address` requires TLS"),
            (
                "exposed_flush_all",
                "`yes` if the ACLs allow clients of `exposed_address` to flush the whole cache, or there are no ACLs",
            ),
            (
                "exposed_udp_port`, `exposed_udp_scope",
                "a UDP port that other hosts can reach, and its scope",
            ),
            (
                "reassign_evictions",
                "items evicted because their page was moved to another slab class",
            ),
            (
                "hits_won_over_lru",
                "estimated hits on items that a plain LRU cache with 15/16 of the memory would have evicted",
            ),
            (
                "hits_lost_to_lru",
                "estimated misses of evicted items that such a cache would still hold. Neither field counts with a flash tier, without page moves or with `--slab-automove-bias 0`",
            ),
            (
                "grace_hits",
                "gets in a grace period (`--grace`) that were served the stale value",
            ),
            (
                "grace_misses",
                "gets in a grace period that got a miss, so that their client recomputes the value",
            ),
            (
                "flushed_prefixes",
                "prefixes whose flushed items are not freed yet",
            ),
            ("compressed_items", "items with a compressed value"),
            (
                "compression_saves",
                "bytes saved by compression, at a resolution of 1 MiB",
            ),
            (
                "wait_hits",
                "gets that waited for a missing value (`--wait`) and received it",
            ),
            ("wait_misses", "gets whose wait ended without a value"),
            (
                "wait_refused",
                "gets that could not wait, because too many clients were already waiting",
            ),
            ("waiting_clients", "clients currently waiting for a value"),
            (
                "wait_futile_prefixes",
                "`--wait` prefixes for which the wait usually times out before a value is stored",
            ),
            ("slab_sizes", "`yes` with `-o slab_sizes`"),
            ("lru_policy", "the eviction policy (`--lru-policy`)"),
            ("snapshots", "snapshots written"),
            ("snapshot_failures", "failed snapshots"),
            (
                "snapshot_in_progress",
                "whether a snapshot is being written",
            ),
            (
                "snapshot_restored_items",
                "items restored from a snapshot at startup",
            ),
            (
                "snapshot_last_time`, `snapshot_last_ms`, `snapshot_last_items`, `snapshot_last_bytes",
                "Unix time, duration, items and size of the last snapshot",
            ),
            (
                "snapshot_directory`, `snapshot_free_bytes`, `snapshot_expected_bytes",
                "directory of the snapshot, its free disk space, and the space to keep free: the larger of `bytes` and the current snapshot",
            ),
            (
                "snapshot_preserved_files`, `snapshot_preserved_bytes",
                "number and total size of the snapshots that are preserved because they were not loaded completely",
            ),
            (
                "encryption_key_file",
                "path of `-o ext_key_file`, with which `larder dump` encrypts archives",
            ),
            (
                "tls_certificate_starts",
                "start of the certificate's validity, in Unix time",
            ),
            (
                "tls_certificate_ends`, `tls_certificate_days_left",
                "expiry of the certificate, in Unix time and in days",
            ),
            (
                "tls_refresh_failures",
                "failed attempts to reload the certificates",
            ),
            (
                "worker:<n>:cmd_get`, `cmd_set`, `bytes_read`, `bytes_written`, `conn_yields`, `curr_connections`, `total_connections",
                "the counters of `stats`, for each worker",
            ),
        ],
    ),
    (
        "slow",
        &[
            (
                "threshold_us",
                "threshold of the slow log (`-o slow_log_us`)",
            ),
            (
                "slow_turns",
                "request batches that took at least `threshold_us`",
            ),
        ],
    ),
    (
        "cluster",
        &[
            (
                "source",
                "source of the node list: `none`, `etcd`, `file` or `dns`",
            ),
            (
                "source_error",
                "error from the source; the last known list is served meanwhile",
            ),
            (
                "volatile_list",
                "1 if a restart would lose the node list, because it has neither a source nor a writable `--cluster-state`; otherwise absent",
            ),
            (
                "rebalance",
                "`running` while this node takes part in a rebalance, `interrupted` if the command has stopped before its end; otherwise absent",
            ),
            (
                "rebalance_closed_s",
                "seconds for which an interrupted rebalance has made this node refuse writes to its moving keys; otherwise absent",
            ),
            (
                "placement",
                "hashing scheme of the last rebalance, the default of `larder --cluster --placement`; absent before the first",
            ),
            (
                "placement_unhashed_prefixes",
                "its unhashed key prefixes, separated by spaces; absent without any",
            ),
            (
                "refusal",
                "why this node [resets the connections of clients](failover.md#nodes-that-refuse-clients): `fenced`, `denied`, `awaits-primary` or `keeps-own-items`; absent while it serves",
            ),
            (
                "refused_writes",
                "replicated writes that were refused because their nodes had no address yet; present only while the cluster is starting",
            ),
            ("config_version", "version of the node list"),
            ("config_bytes", "size of the node list"),
            ("nodes", "number of nodes"),
            (
                "misrouting:<n>:address",
                "a client that asks this node for keys that belong on other nodes",
            ),
            (
                "misrouting:<n>:percent",
                "share of such keys in that client's reads",
            ),
            (
                "misrouting:<n>:expected_scheme",
                "hashing scheme that the other clients use",
            ),
            (
                "misrouting:<n>:failover_from",
                "the node on which all those keys belong, if there is one among several peers",
            ),
            ("copies", "replication rules (`--copies`)"),
            (
                "copies_misplaced",
                "rules whose keys clients write to other nodes than the hashing scheme predicts",
            ),
            (
                "copies_paused",
                "1 while rebalancing has paused replication, otherwise 0",
            ),
            (
                "copies_skipped",
                "times that a value was not replicated because it is larger than 1 MiB or on flash",
            ),
            (
                "copies_unmatched",
                "rules that have matched no key since startup. Reported only after clients have written other keys and all peers are `current`",
            ),
            (
                "copies_unhashed_prefixes",
                "value of `--copies-unhashed-prefix`",
            ),
            (
                "copies_membership",
                "`alone` if this node has no peers, `not-listed` if it is missing from its own node list, and otherwise `member`",
            ),
            (
                "copies_recovering",
                "`yes` while peers may hold replicas of items that this node has not recovered yet",
            ),
            (
                "copies_replicas",
                "replicas that this node holds for its peers",
            ),
            ("copies_replicas_evicted", "replicas evicted to free memory"),
            (
                "copies_strays",
                "items that clients wrote directly to this failover node, and that differ from the primary's value at a resync. They are kept, and can be stale. If the count keeps rising, check that the rule names the right client library",
            ),
            (
                "copies_lost_tombstones",
                "deletions and flushes that this node had no room to record, so that their primary discards its items and recovers them",
            ),
            (
                "copies_overflows",
                "times that a dirty set (the list of undelivered changes) overflowed, which costs a scan of the items",
            ),
            (
                "copies_conflicts",
                "items deleted because clients changed their key on both nodes",
            ),
            (
                "copies_resyncs",
                "resyncs, in which a primary sends all items of a rule to a peer",
            ),
            ("rule:<n>:prefix", "key prefix of a replication rule"),
            ("rule:<n>:client", "its client library"),
            (
                "rule:<n>:writes",
                "changes that clients made to its keys on this node",
            ),
            ("rule:<n>:sent", "its keys sent to peers, including resyncs"),
            (
                "rule:<n>:received",
                "its keys received from peers, including resyncs",
            ),
            (
                "rule:<n>:misplaced_percent",
                "share of its recent writes that belong on another node; present only for the rules in `copies_misplaced`",
            ),
            (
                "rule:<n>:failover_from",
                "the primary of nearly all those keys, if this node is their failover node",
            ),
            (
                "pair",
                "the primary and the standby (`--pair`). A node of a pair has the `pair` and `member` fields instead of `copies` and `rule`",
            ),
            ("pair_role", "`primary` or `standby`"),
            ("pair_peer", "address of the other node"),
            (
                "pair_state",
                "state of replication: `current`, `filling` (resync or lag), `other-settings` or `apart` (no connection)",
            ),
            (
                "pair_lag_us",
                "replication lag: time since the two nodes were last in sync",
            ),
            (
                "pair_waiting",
                "keys changed on this node that the peer has not yet acknowledged",
            ),
            (
                "pair_serving",
                "the node with the latest client request for a key: `primary`, `standby` or `none`",
            ),
            (
                "pair_overflowed",
                "whether this node's dirty set has overflowed, so that a scan has yet to send changes that `pair_waiting` does not count",
            ),
            ("pair_error", "error of the last failed request to the peer"),
            (
                "pair_peer_reported_up",
                "whether HAProxy has just reported that the peer is up",
            ),
            (
                "pair_contact_s",
                "how long the nodes have been in uninterrupted contact; absent while they are out of contact",
            ),
            (
                "pair_primary_ready_s",
                "how long the primary has been ready and in contact with the standby; absent otherwise",
            ),
            (
                "pair_shortfall_s",
                "how long the standby has lacked over a quarter of the primary's items, although replication is current; absent otherwise",
            ),
            (
                "pair_persistence",
                "what keeps this node's own items across a restart: `keep-memory`, `memory-file`, `snapshot` or `none`",
            ),
            (
                "pair_replicas`, `pair_replicas_evicted`, `pair_overflows`, `pair_conflicts`, `pair_resyncs",
                "the same as the `copies_` fields with these names",
            ),
            (
                "pair_sent`, `pair_received",
                "keys sent to the peer and received from it, including resyncs",
            ),
            (
                "cmd_config_get",
                "requests for the list, or another entry of `config`",
            ),
            ("cmd_config_set", "changes to `config` entries"),
            ("curr_config", "number of `config` entries"),
        ],
    ),
    (
        "hotkeys",
        &[
            (
                "sampled_one_in",
                "one in this many requests is sampled (`-o hot_key_sample`)",
            ),
            ("window_s", "seconds that the samples cover"),
            ("samples", "number of samples"),
        ],
    ),
    (
        "bigkeys",
        &[
            ("looked_at", "items that were examined"),
            (
                "complete",
                "`no` if the search stopped early, so that larger items may exist",
            ),
        ],
    ),
    (
        "sizing",
        &[
            (
                "compresses",
                "`yes` if cold values are compressed while memory is short",
            ),
            (
                "compressed_items_percent",
                "number of items that would fit if all values were compressed, as a percentage of the current item count. 150 means that 50% more items would fit. Absent until enough values have been sampled",
            ),
            (
                "acl_prefix_users",
                "number of users whose ACL has key prefixes, or `+@write` without `+@read`. Any such ACL disables the compression of small values",
            ),
            (
                "acl_prefix_user",
                "name of one of those users. Shown only to administrators",
            ),
            (
                "acl_items",
                "current number of items. Present only while there is such an ACL",
            ),
            (
                "acl_compressed_items",
                "items that would fit into the same memory without such ACLs",
            ),
            ("sampled_one_in", "one in this many keys is tracked"),
            ("sampled_keys", "number of tracked keys"),
            ("gets_per_s", "get rate over ten recent seconds"),
        ],
    ),
    (
        "prefixes",
        &[
            ("sampled_items", "size of the sample"),
            ("items", "number of all items"),
            ("memory_bytes", "memory of all items"),
        ],
    ),
    (
        "ttl",
        &[
            (
                "sampled_one_in",
                "one in this many requests is sampled, for hits and sets",
            ),
            ("sampled_items", "size of the sample for items and memory"),
        ],
    ),
    (
        "waste",
        &[
            ("items", "number of items"),
            ("memory_bytes", "memory of their pages"),
            ("item_bytes", "size of the items, including their headers"),
            ("rounding_bytes", "padding at the end of their chunks"),
            ("free_bytes", "memory of free chunks"),
            ("page_end_bytes", "page headers and unused page tails"),
            (
                "<class>:chunk_size",
                "maximum item size of a slab class. Each class also has the fields above",
            ),
            (
                "free_page_bytes",
                "memory of the pages not assigned to a slab class",
            ),
            (
                "advice:<n>",
                "a change that would save memory, or a statement that there is nothing to gain",
            ),
        ],
    ),
];

/// Columns that `larder` computes itself, and that no server sends.
const OF_THE_CLIENT: [(&str, &str); 2] = [("clients", "requests_per_s"), ("latency", "min_us")];

/// Asserts that the generated parts of a document are up to date, or rewrites them if `UPDATE_GENERATED` is set.
pub(crate) fn check(path: &str, parts: &BTreeMap<String, String>) {
    let file = format!("{}/{path}", env!("CARGO_MANIFEST_DIR"));
    let old = fs::read_to_string(&file).unwrap();
    let mut text = old.clone();
    for (name, part) in parts {
        let begin = format!("<!-- generated: {name} -->\n");
        let (before, rest) = text.split_once(&begin).expect(&begin);
        let (_, after) = rest.split_once("<!-- end -->").expect(&begin);
        text = format!("{before}{begin}{part}<!-- end -->{after}");
    }
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(&file, text).unwrap();
    } else {
        let step = "run UPDATE_GENERATED=1 cargo test generated";
        assert!(text == old, "{path} is stale: {step}");
    }
}

#[test]
fn the_generated_fields_of_stats_are_current() {
    let mut tables = BTreeMap::new();
    let mut add = |group: &str, field: &str, meaning: &str| {
        let head = || String::from("| Field | Meaning |\n|---|---|\n");
        let table = tables.entry(format!("stats {group}")).or_insert_with(head);
        let _ = writeln!(table, "| `{field}` | {meaning} |");
    };
    for (group, lines) in LINES {
        for (field, meaning) in *lines {
            add(group, field, meaning);
        }
    }
    let server = TestServer::new(Config::default());
    for (name, meaning, _) in DaemonReport::take(&server.shared, server.context().now).described() {
        let (first, rest) = meaning.trim_end_matches('.').split_at(1);
        add("larder", name, &(first.to_lowercase() + rest));
    }
    for (group, list, line) in LISTS {
        let columns = list.columns.iter();
        for column in columns.filter(|it| !OF_THE_CLIENT.contains(&(group, it.figure))) {
            let field = match column.figure {
                // The row ID is part of each line's prefix, not a field of its own.
                id if id == list.row => line.trim_end_matches(':').to_owned(),
                figure @ ("prefix" | "delimiter" | "remainder") => format!("prefix:<n>:{figure}"),
                figure => format!("{line}{figure}"),
            };
            let title = match column.title {
                "" => String::new(),
                title => format!("{title}: "),
            };
            add(group, &field, &format!("{title}{}", column.about));
        }
    }
    let names = fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/public-names.txt"
    ));
    for line in names.unwrap().lines() {
        let Some((group, field)) = line.rsplit_once(' ') else {
            continue;
        };
        if let Some(table) = tables.get(group) {
            let name = field.rsplit(':').find(|part| *part != "N").unwrap();
            let is_explained =
                table.contains(&format!("{name}`")) || table.contains(&format!("`{name}:"));
            assert!(
                is_explained,
                "{group}: add {name} to its list in src/report/lists.rs"
            );
        }
    }
    check("docs/reference/statistics.md", &tables);
}
