//! Definitions of all lists: their columns with descriptions, the summary line above the table, and the text to show
//! when there are no rows.

use super::figures::Report;
use super::units::{count, counted, duration_s, duration_us};
use super::{Column, List};

/// Defines columns, one per line: the field name, the title, and the description.
macro_rules! columns {
    ($($figure:literal $title:literal $about:literal;)*) => {
        &[$(Column { figure: $figure, title: $title, about: $about },)*]
    };
}

const LIST: List = List {
    id: "",
    title: "",
    about: "",
    empty: "",
    summary: |_, _| String::new(),
    row: "",
    columns: &[],
};

pub(crate) const CLIENTS: List = List {
    id: "clients",
    title: "Clients",
    empty: "No client is connected.",
    summary: |report, shown| match report.number("connected") {
        connected if connected > shown as u64 => {
            format!("{shown} of {}.", counted(connected, "client"))
        }
        _ => String::new(),
    },
    row: "id",
    columns: columns! {
        "id" "ID" "connection ID, as accepted by `larder clients kill`";
        "addr" "Address" "host and port of the client";
        "user" "User" "authenticated user, the pattern of a `user *` line, or - without either";
        "last_command" "Command" "most recent command";
        "requests_per_s" "Requests/s" "over the last few seconds";
        "requests" "Requests" "total for this connection; a multiget counts as one";
        "bytes_read" "Received" "bytes received by the server, excluding TLS overhead";
        "bytes_written" "Sent" "bytes sent by the server, excluding TLS overhead";
        "idle_s" "Idle" "time since its last request";
        "age_s" "Age" "time since it connected";
        "protocol" "Protocol" "ascii or binary; negotiating before the first byte";
        "tls" "TLS" "whether the connection is encrypted";
        "worker" "Worker" "thread that serves it";
        "listen_addr" "" "address to which it connected";
        "fd" "" "file descriptor in the server";
        "state" "" "connection state, using memcached's names";
        "buffer_bytes" "" "memory for a partial request and unsent replies";
    },
    ..LIST
};

#[cfg(any(feature = "client", test))]
pub(crate) const HOSTS: List = List {
    summary: |report, shown| {
        let rows = report.rows("host");
        if rows.len() == shown {
            return String::new();
        }
        let hidden = rows.iter().skip(shown);
        let plaintext = hidden.filter(|row| row.get("plaintext_idle_s").is_some());
        format!(
            "{shown} of {}. Of the others, {} sent requests without TLS.",
            counted(rows.len() as u64, "host"),
            count(plaintext.count() as u64)
        )
    },
    columns: columns! {
        "addr" "Host" "IP address, `unix` for Unix sockets, or `other` for all hosts that do not fit the table";
        "requests_per_s" "Requests/s" "over a recent ten seconds, including connections that have closed";
        "share_percent" "Share" "share of all requests in that time";
        "plaintext_idle_s" "Last without TLS" "time since its last request over TCP without TLS; absent after 25 hours, unless that connection is still open";
        "plaintext_connections" "Open without TLS" "open TCP connections that have sent a request without TLS";
        "connections" "Open" "open connections";
        "connections_per_s" "New/s" "connections opened per second";
        "idle_s" "Idle" "time since its last request";
        "requests" "Requests" "total since the host entered the table";
    },
    ..LIST
};

#[cfg(feature = "client")]
pub(crate) const CONNECTIONS: List = List {
    about: "Connections and listeners of a memcached.",
    columns: columns! {
        "id" "ID" "file descriptor";
        "addr" "Address" "host and port of the client";
        "listen_addr" "Listener" "address to which it connected";
        "state" "State" "connection state, using memcached's names";
        "secs_since_last_cmd" "Idle" "time since its last request";
    },
    ..CLIENTS
};

pub(crate) const SLOW_LOG: List = List {
    id: "slow",
    title: "Slow log",
    about: "Each entry is a request batch: the requests that were read from a connection at once, and their replies. Command and key are \
            those of the first request. A large request can take several batches. The setting slow_log_us is the threshold in microseconds; 0 disables the log.",
    empty: "No slow requests.",
    summary: |report, shown| {
        let all = report.number("slow_turns");
        let threshold_us = report.number("threshold_us");
        if threshold_us == 0 {
            return "The slow log is disabled: -o slow_log_us=0.".to_owned();
        }
        let part = if all == shown as u64 {
            String::new()
        } else {
            format!("{shown} of ")
        };
        format!(
            "Request batches that took {} or longer, newest first: {part}{}.",
            duration_us(threshold_us as f64),
            count(all)
        )
    },
    row: "number",
    columns: columns! {
        "time" "Ago" "time since the batch finished; a Unix time in JSON";
        "duration_us" "Took" "wall-clock time to read, execute and reply, including any time that the worker was descheduled";
        "waited_us" "Waited" "time spent queued behind the worker's other connections";
        "command" "Command" "first command of the batch";
        "key" "Key" "first key of the batch; hidden with -X";
        "requests" "Requests" "number of requests in the batch";
        "bytes_read" "Received" "size of the requests";
        "bytes_written" "Sent" "size of the replies";
        "addr" "Address" "host and port of the client";
        "user" "User" "authenticated user";
        "client" "Client" "connection ID in `larder clients`";
        "worker" "Worker" "thread that served it";
    },
};

pub(crate) const HOT_KEYS: List = List {
    id: "hot-keys",
    title: "Hot keys",
    empty: "No hot keys.",
    summary: |report, _| {
        let one_in = report.number("sampled_one_in");
        let samples = report.number("samples");
        let window = duration_s(report.number("window_s"));
        match one_in {
            0 => "Hot keys are disabled: -o hot_key_sample=0.".to_owned(),
            _ => format!(
                "Estimated from one request in {one_in}: {} in the last {window}.",
                counted(samples, "sample")
            ),
        }
    },
    columns: columns! {
        "key" "Key" "sorted by request rate";
        "prefix" "Prefix" "the part of the key before the delimiter (-D)";
        "delimiter" "" "last character of the prefix, which tables append";
        "remainder" "" "yes if longer prefixes of its keys have their own rows";
        "requests_per_s" "Requests/s" "requests of any kind";
        "share_percent" "Share" "share of all requests";
        "hits_per_s" "Hits/s" "reads that found a value";
        "misses_per_s" "Misses/s" "reads that found no value";
        "writes_per_s" "Writes/s" "storage commands, incr and decr";
        "deletes_per_s" "Deletes/s" "delete commands";
        "value_size_max" "Largest value" "size of the largest sampled value";
        "samples" "" "number of sampled requests";
    },
    ..LIST
};

pub(crate) const HOT_PREFIXES: List = List {
    id: "hot-prefixes",
    title: "Hot prefixes",
    about: "Keys grouped by the part up to the delimiter (-D). A prefix with a share above 80 % is broken down further.",
    empty: "No prefixes.",
    summary: LIST.summary,
    ..HOT_KEYS
};

pub(crate) const BIG_KEYS: List = List {
    id: "big-keys",
    title: "Largest items",
    empty: "No items.",
    summary: |report, _| match report.word("complete") {
        "no" => format!(
            "The largest of {} examined; there may be larger ones.",
            counted(report.number("looked_at"), "item")
        ),
        _ => String::new(),
    },
    columns: columns! {
        "key" "Key" "sorted by size, largest first";
        "size" "Memory" "size of the item, including its key and header";
        "value_size" "Value" "size of the value";
        "ttl_s" "TTL" "time until it expires; -1 in JSON if it never does";
        "idle_s" "Idle" "time since its last access";
        "fetched" "Fetched" "whether it has been read since it was stored";
        "class" "Class" "its slab class";
    },
    ..LIST
};

/// [`HOT_KEYS`] of several servers. `+1` after a server means that another one lists the key too.
#[cfg(feature = "client")]
pub(crate) const MERGED_HOT_KEYS: List = List {
    columns: columns! {
        "key" "Key" "";
        "requests_per_s" "Requests/s" "";
        "share_percent" "Share" "";
        "server" "Server" "";
        "hits_per_s" "Hits/s" "";
        "misses_per_s" "Misses/s" "";
        "writes_per_s" "Writes/s" "";
        "deletes_per_s" "Deletes/s" "";
        "value_size_max" "Largest value" "";
    },
    ..HOT_KEYS
};

/// [`BIG_KEYS`] of several servers, whose slab classes need not match.
#[cfg(feature = "client")]
pub(crate) const MERGED_BIG_KEYS: List = List {
    columns: columns! {
        "key" "Key" "";
        "size" "Memory" "";
        "value_size" "Value" "";
        "server" "Server" "";
        "ttl_s" "TTL" "";
        "idle_s" "Idle" "";
        "fetched" "Fetched" "";
    },
    ..BIG_KEYS
};

pub(crate) const WORKERS: List = List {
    id: "workers",
    title: "Workers",
    about: "A worker is a thread that serves clients. Each connection is served by one worker for its whole lifetime.",
    empty: "No workers.",
    row: "worker",
    columns: columns! {
        "worker" "Worker" "worker number";
        "busy_percent_10s" "CPU" "share of one core over the last 10 seconds";
        "busy_percent_1m" "CPU 1 min" "share of one core over the last minute";
        "requests_per_s_10s" "Requests/s" "over the last 10 seconds; a multiget counts as one";
        "curr_connections" "Connections" "currently open connections";
        "bytes_read" "Received" "bytes received since startup or the last stats reset";
        "bytes_written" "Sent" "bytes sent since startup or the last stats reset";
        "requests_per_turn" "Requests/batch" "mean number of requests in a batch, which is the pipeline depth";
        "turns_per_pass" "Batches/loop" "request batches per event loop iteration; a high value means that clients are queueing";
        "conn_yields" "Yields" "request batches cut short by the request limit (-R)";
        "buffer_bytes" "Buffers" "memory for unread requests and unsent replies";
        "name" "" "name of the thread";
        "requests_per_s_1m" "" "requests per second, in the last minute";
        "requests" "" "requests since startup";
        "turns" "" "request batches since startup";
        "passes" "" "event loop iterations since startup";
        "total_connections" "" "connections since startup";
        "buffers" "" "connections with a partial request or unsent replies";
    },
    ..LIST
};

pub(crate) const LATENCY: List = List {
    id: "latency",
    title: "Latency",
    about: "Time from the arrival of a request until its reply is sent, sampled in one of 32 event loop iterations, since startup or \
            the last stats reset.",
    empty: "No samples yet.",
    row: "command",
    columns: columns! {
        "command" "Command" "get covers all reads, and set all writes";
        "samples" "Samples" "number of sampled requests";
        "mean_us" "Mean" "mean latency";
        "min_us" "Min" "lowest latency";
        "p50_us" "p50" "median latency";
        "p90_us" "p90" "90th percentile";
        "p99_us" "p99" "99th percentile";
        "p999_us" "p99.9" "99.9th percentile";
        "max_us" "Max" "highest latency";
    },
    ..LIST
};

/// The columns of `larder top`.
#[cfg(feature = "client")]
pub(crate) const TOP: List = List {
    title: "Servers",
    columns: columns! {
        "server" "Server" "address of the server";
        "gets_per_s" "Gets/s" "keys read";
        "sets_per_s" "Sets/s" "values stored";
        "hit_percent" "Hit ratio" "share of gets that found their key";
        "get_p99_us" "Get p99" "server-side p99 latency of gets since startup; larderd only";
        "memory_percent" "Memory" "share of the limit (-m) in use";
        "evictions_per_s" "Evictions/s" "items removed to make room";
        "in_bytes_per_s" "Received" "bytes received by the server";
        "out_bytes_per_s" "Sent" "bytes sent by the server";
        "connections" "Clients" "open connections";
        "items" "Items" "items currently stored";
    },
    ..LIST
};

/// The columns of `larder status`.
#[cfg(feature = "client")]
pub(crate) const STATUS: List = List {
    columns: columns! {
        "name" "Node" "the node; * marks one whose settings differ";
        "version" "Version" "of larderd or memcached";
        "role" "Role" "primary or standby; outside a pair, only JSON has it, as shard or single";
        "memory_bytes" "Memory" "memory in use, and the limit (-m), which is memory_limit_bytes in JSON";
        "requests_per_s" "Req/s" "over the last minute; for memcached, gets and sets in one second";
        "hit_percent" "Hits" "share of gets that found their key, in that time";
        "replication" "Sync" "worst state of replication with a peer, as in `larder cluster nodes`";
        "restart" "Restart" "yes, no or unknown; - without replication, or unreplicated in JSON";
        "verdict" "Verdict" "as in `larder doctor`, or the state of a node that is not up";
        "state" "" "up, refusing (it resets clients), down, timeout or error";
        "error" "" "why the node could not be read";
        "restart_obstacle" "" "the reason for no or unknown";
        "differs" "" "the settings in which the node differs";
        "server" "" "address at which the node was asked";
        "program" "" "name and version of the program";
    },
    ..LIST
};

pub(crate) const SIZES: List = List {
    id: "sizes",
    title: "Hit ratio with less or more memory",
    empty: "The hit ratio at other sizes can be estimated after 1,000 gets.",
    summary: |report, _| {
        let sampled = match report.number("sampled_one_in") {
            0 => String::new(),
            one_in => format!(
                "Estimated from recent requests, sampling one key in {}. Unreliable in the first hours after a start or `larder load`.",
                count(one_in)
            ),
        };
        let percent = report.number("compressed_items_percent");
        let times = format!("{}.{} times as many", percent / 100, percent / 10 % 10);
        let compressed = match (report.word("compresses") == "yes", percent) {
            (_, 0) => String::new(),
            (true, ..110) => "Further compression would fit no more of these items.".to_owned(),
            (false, ..110) => "Compression would fit no more of these items.".to_owned(),
            (true, _) => format!(
                "Compression can fit {times} of these items as now, once less than a quarter of the memory is free."
            ),
            (false, _) => format!("With `-o compress`, the same memory would hold {times} items."),
        };
        let sentences = [sampled, compressed].into_iter();
        let sentences: Vec<String> = sentences.filter(|it| !it.is_empty()).collect();
        sentences.join(" ")
    },
    row: "percent",
    columns: columns! {
        "percent" "Size" "relative to the current memory limit (-m)";
        "memory_bytes" "Memory" "memory limit";
        "hit_percent" "Hit ratio" "share of gets that would find their key";
        "misses_per_s" "Misses/s" "gets that would miss";
    },
    ..LIST
};

pub(crate) const PREFIX_MEMORY: List = List {
    id: "prefix-memory",
    title: "Memory by key prefix",
    about: "Keys grouped by the part up to the delimiter (-D). A prefix with a share above 80 % is broken down further.",
    empty: "No items.",
    summary: |report, _| match (report.number("sampled_items"), report.number("replicas")) {
        (0, 0) => String::new(),
        (items, 0) => format!("Estimated from {}.", counted(items, "item")),
        (sampled, replicas) => format!(
            "{} {}, so a replicated item counts twice.",
            if sampled == 0 {
                "Includes"
            } else {
                "Estimated from a sample. Includes"
            },
            counted(replicas, "replica")
        ),
    },
    columns: columns! {
        "prefix" "Prefix" "empty for keys without a delimiter";
        "delimiter" "" "last character of the prefix, which tables append";
        "remainder" "" "yes if longer prefixes of its keys have their own rows";
        "memory_percent" "Share" "share of all item memory";
        "memory_bytes" "Memory" "memory used by its items";
        "items" "Items" "number of items";
        "hit_percent" "Hit ratio" "hit ratio of the reads sampled in the last minute";
        "mean_idle_s" "Idle" "mean time since the last access";
    },
    ..LIST
};

pub(crate) const CLUSTER: List = List {
    id: "cluster",
    title: "Cluster",
    empty: "The node list is empty.",
    summary: |report, shown| {
        let version = report.number("config_version");
        let list = match (report.word("source"), report.get("source_error")) {
            (_, Some(error)) => {
                format!(
                    "Node list version {version}, possibly out of date because its source is failing: {error}."
                )
            }
            ("none", _) if shown < 2 => {
                format!("Node list version {version}, only this node: no cluster is configured.")
            }
            ("none" | "", _) => format!(
                "Node list version {version}, changed by `larder cluster join` and `leave`."
            ),
            ("etcd", _) => {
                let nodes = report.rows("node");
                let has_no_page = nodes.iter().any(|node| {
                    node.get("state") != Some("unreachable") && node.get("admin") == Some("")
                });
                let reason = if has_no_page {
                    " A node without a link has its admin listener (--admin) disabled or bound to 127.0.0.1, which other hosts cannot reach."
                } else {
                    ""
                };
                format!("Node list version {version}, source etcd.{reason}")
            }
            (source, _) => format!(
                "Node list version {version}, source {source}. `larder status` shows the health of all nodes."
            ),
        };
        list + &replication_problem(report).unwrap_or_default()
    },
    columns: columns! {
        "name" "Node" "name that clients use";
        "ip" "IP" "IP address";
        "port" "Port" "TCP port";
        "state" "State" "reachability as seen from this node";
        "since" "Since" "time in this state; in JSON, the Unix time of the last state change";
        "copies" "Copies" "state of replication (--copies) with the listed node: current, filling (resync or lag), paused (rebalancing), other-settings or apart (no connection)";
        "copies_behind_us" "Behind" "replication lag: time since the two nodes were last in sync";
        "copies_waiting" "Waiting" "keys changed on this node that the peer has not yet acknowledged";
        "requests_per_s" "Requests/s" "requests of any kind, over the last minute";
        "hit_percent" "Hit ratio" "share of gets that found their key";
        "memory_percent" "Memory" "share of the limit (-m) in use";
        "admin" "Dashboard" "URL of the node's dashboard";
        "copies_error" "" "error of the last failed replication request";
        "error" "Error" "why the node is unreachable";
    },
    ..LIST
};

/// Returns a sentence about a setup in which replication protects nothing, even though the table shows no lag.
fn replication_problem(report: &Report) -> Option<String> {
    let problem = if report.word("copies_membership") == "not-listed" {
        "This node is not in the list, so it does not replicate".to_owned()
    } else if let Some(rules) = report.get("copies_misplaced") {
        format!("Clients write keys of --copies {rules} to other nodes than the rule predicts")
    } else {
        format!(
            "No key matches --copies {}",
            report.get("copies_unmatched")?
        )
    };
    Some(format!(" {problem}: see `larder doctor`."))
}

/// Says where the clients of a pair are. Without the status of its peer, a node knows only its own requests.
fn pair_traffic(report: &Report) -> String {
    let knows_both = ["primary", "standby"]
        .iter()
        .all(|role| report.get(&format!("member:{role}:serving")).is_some());
    let role = report.word("pair_serving");
    let idle_s = report.number(&format!("member:{role}:idle_s"));
    let idle = duration_s(idle_s);
    match (role, idle_s, knows_both) {
        ("none", _, true) => "No client has sent a request yet.".to_owned(),
        ("none", _, false) => {
            "This node has had no client request. Whether its peer has had any is unknown."
                .to_owned()
        }
        (_, 0..3, _) => format!("The {role} is serving clients."),
        (_, _, true) => format!("The last client request went to the {role}, {idle} ago."),
        (_, _, false) => format!(
            "This node had its last client request {idle} ago. Whether its peer has had any since is unknown."
        ),
    }
}

pub(crate) const PAIR: List = List {
    id: "cluster",
    title: "Pair",
    summary: |report, _| {
        let serving = pair_traffic(report);
        match report.get("pair_error") {
            Some(error) => {
                let peer = report.word("pair_peer");
                format!("{serving} Cannot replicate to {peer}: {error}.")
            }
            None => serving,
        }
    },
    row: "role",
    columns: columns! {
        "role" "Role" "primary or standby";
        "name" "Node" "host name, as in --pair";
        "port" "Port" "TCP port";
        "state" "State" "self for the reporting node. For its peer, this is the replication state: current, filling (resync or lag), other-settings or apart (no connection)";
        "serving" "Serving" "yes for the node with the latest client request";
        "lag_us" "Lag" "replication lag: time since the two nodes were last in sync";
        "waiting" "Waiting" "keys changed on the reporting node that this peer has not yet acknowledged";
        "idle_s" "Idle" "time since the last client request for a key";
        "unchecked_s" "Unchecked" "time since the last health check, or since startup";
        "unreported_s" "" "time since the last health check that said which nodes HAProxy considers up, or since startup";
        "curr_items" "Items" "number of items, including replicas";
        "limit_maxbytes" "" "memory limit (-m)";
        "item_size_max" "" "item size limit (-I)";
        "admin_reach" "" "where the admin listener accepts health checks: network, loopback or none";
        "skipped" "" "times that a value was not replicated because it is larger than 1 MiB";
        "lost_tombstones" "" "deletions and flushes that the standby had no room to record, so that the primary discards its items and recovers them";
    },
    ..LIST
};

// The remaining lists are only displayed on the admin page.

pub(crate) const SLAB_CLASSES: List = List {
    id: "slabs",
    title: "Memory by slab class",
    empty: "No items.",
    row: "class",
    columns: columns! {
        "class" "Class" "class ID in `stats slabs`";
        "chunk_size" "Max item" "largest item of the class";
        "number" "Items" "number of items";
        "memory_bytes" "Memory" "size of the class's pages";
        "used_percent" "Chunks used" "share of chunks that hold an item";
        "age" "Oldest item" "time since its last access";
        "get_hits" "Hits" "since startup or the last stats reset";
        "evicted" "Evictions" "since startup or the last stats reset";
    },
    ..LIST
};

pub(crate) const TTL: List = List {
    id: "ttl",
    title: "Time to live",
    empty: "No samples yet.",
    summary: |report, _| {
        format!(
            "Estimated from sampled requests and from {}.",
            counted(report.number("sampled_items"), "item")
        )
    },
    row: "ttl",
    columns: columns! {
        "ttl" "TTL" "time until expiry";
        "hits_percent" "Hits" "share of all hits";
        "sets_percent" "Sets" "share of all sets";
        "items_percent" "Items" "share of all items";
        "bytes_percent" "Memory" "share of the memory of all items";
        "hits" "" "estimated hits with this remaining TTL, since startup";
        "sets" "" "estimated sets with this TTL, since startup";
    },
    ..LIST
};

pub(crate) const GRACE: List = List {
    id: "grace",
    title: "Cache stampedes",
    about: "Only two clients recompute a missing value. The others are served the stale value (--grace), or wait for the new one (--wait).",
    columns: columns! {
        "prefix" "Key prefix" "keys that the rule applies to";
        "grace_s" "Grace period" "how long a stale value is served after it expires";
        "wait_us" "Wait" "how long clients wait before another one is chosen to compute the value";
    },
    ..LIST
};

pub(crate) const STAMPEDE_COUNTERS: List = List {
    id: "stampedes",
    title: "Stampede protection",
    columns: columns! {
        "name" "Event" "what happened";
        "count" "Count" "since startup or the last stats reset";
    },
    ..LIST
};

pub(crate) const FLASH: List = List {
    id: "flash",
    title: "Flash",
    about: "Values in the files of ext_path.",
    columns: columns! {
        "extstore_objects_used" "Values" "number of values on flash";
        "extstore_bytes_used" "Size" "total size of the values";
        "extstore_limit_maxbytes" "Limit" "size of the files";
        "extstore_pages_used" "Pages" "pages that hold values";
        "extstore_pages_free" "Free pages" "pages that hold no values";
        "extstore_objects_read" "Reads" "since startup or the last stats reset";
        "extstore_objects_written" "Writes" "since startup or the last stats reset";
        "extstore_write_errors" "Write errors" "failed writes, whose values remained in memory";
        "badcrc_from_extstore" "Read errors" "failed reads, whose values were lost";
    },
    ..LIST
};

pub(crate) const WARNINGS: List = List {
    id: "warnings",
    title: "Problems",
    empty: "None.",
    columns: columns! {
        "severity" "Severity" "";
        "finding" "Diagnosis" "";
        "effect" "Effect" "";
        "advice" "Fix" "";
        "check" "Check" "";
    },
    ..LIST
};

pub(crate) const ADVICE: List = List {
    id: "advice",
    title: "Notes",
    about: "Possible improvements and silenced checks. None of them needs attention now.",
    ..WARNINGS
};

pub(crate) const SETTINGS: List = List {
    id: "settings",
    title: "Settings",
    about: "Settings that were set explicitly, and their sources.",
    empty: "All settings have their defaults.",
    columns: columns! {
        "name" "Setting" "name of the option";
        "value" "Value" "value currently in effect";
        "default" "Default" "value if nothing is configured";
        "source" "Source" "file, option or variable that sets it";
    },
    ..LIST
};

pub(crate) const ALL_SETTINGS: List = List {
    id: "all-settings",
    title: "All settings",
    about: "",
    ..SETTINGS
};

pub(crate) const ITEM: List = List {
    id: "item",
    title: "Item",
    columns: columns! {
        "key" "Key" "";
        "size" "Memory" "size of the item, including its key and header";
        "value_size" "Value" "size of the value";
        "class" "Class" "slab class";
        "ttl_s" "TTL" "time until it expires";
        "idle_s" "Idle" "time since the last access";
        "fetched" "Fetched" "whether it has been read since it was stored";
        "client_flags" "Client flags" "opaque flags that the client stored with the value";
    },
    ..LIST
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::key_text::key_label;

    fn report(lines: &[(&str, &str)]) -> Report {
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        Report(lines.iter().map(pair).collect())
    }

    #[test]
    fn a_node_does_not_speak_for_a_peer_whose_status_it_lacks() {
        for (serving, with_peer) in [("none", "No client has"), ("standby", "The last client")] {
            let mut report = report(&[
                ("pair_serving", serving),
                ("member:standby:serving", "no"),
                ("member:standby:idle_s", "90"),
            ]);
            assert!(pair_traffic(&report).ends_with("is unknown."));
            report.add("member:primary:serving", "no");
            assert!(pair_traffic(&report).starts_with(with_peer));
        }
    }

    #[test]
    fn the_column_of_dashboards_needs_a_link() {
        for (url, is_shown) in [("", false), ("http://a:9150/", true)] {
            let report = report(&[("node:0:admin", ""), ("node:1:admin", url)]);
            let table = CLUSTER.table(&report.rows("node"), 0, key_label);
            assert_eq!(!table.columns.is_empty(), is_shown);
        }
    }
}
