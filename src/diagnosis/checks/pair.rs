//! Checks that a pair (`--pair`) would survive the loss of a node: the nodes replicate, HAProxy is watching both
//! of them, and clients are using the primary.
//!
//! Restarts and failbacks pass through the same states as faults do. A state is therefore a note at first, and becomes
//! a warning once it has lasted longer than routine work takes.

use std::time::Duration;

use super::replication::names_credential;
use crate::cluster::replication::{AdminReach, CopyState, PairRole, Refusal};
use crate::diagnosis::Severity::{Note, Warning};
use crate::diagnosis::fix::FixSetting::{ItemSize, Memory};
use crate::diagnosis::fix::{Fix, Goal, fix};
use crate::diagnosis::metrics::pair::{MemberMetrics, PairMetrics};
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_words, size};

/// The time allowed for restarting a node or HAProxy, or for starting both nodes.
const RESTART_MAX_S: u64 = 60;

/// After this time without contact, HAProxy has noticed a peer that is down, even if only one of its threads is stuck.
const REPORT_DELAY_MAX_S: u64 = 10;

/// The time allowed for a resync or a failback after the nodes have reconnected.
const RESYNC_MAX_S: u64 = 300;

/// The time allowed for catching up with a burst of writes.
const BACKLOG_MAX_S: u64 = 10;

/// The time allowed for both nodes to free their expired and flushed items, after which their counts should agree.
const SHORTFALL_MAX_S: u64 = 300;

/// Health checks count as arriving while the last one is at most this old. HAProxy's default interval is two seconds.
const CHECK_INTERVAL_MAX_S: u64 = 5;

/// The time allowed for HAProxy to fail back once the primary is ready. The packaged configuration takes three seconds.
const FAILBACK_MAX_S: u64 = 15;

/// With more lag than this, the primary may have just failed. Its last status still says that it is ready, but HAProxy
/// has already failed over.
const FRESH_LAG_MAX: Duration = Duration::from_millis(400);

/// The standby counts as serving clients until it has been idle for this long.
const STANDBY_IDLE_MIN_S: u64 = 10;

/// An unexplained request to the standby is mentioned for this long, which is the period that other checks judge.
const STANDBY_REQUEST_AGE_MAX_S: u64 = 300;

pub(super) fn pair(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(pair) = &metrics.cluster.pair else {
        return;
    };
    // The check `cluster` names this cause, and the advice for a broken link would contradict it.
    if metrics.cluster.known_refusal() == Some(Refusal::KeepsOwnItems) {
        return;
    }
    let diagnoses_before = out.diagnoses.len();
    report_link(pair, out);
    if let Some(primary) = &pair.primary {
        report_routing(pair, primary, out);
    }
    if let (Some(primary), Some(standby)) = (&pair.primary, &pair.standby) {
        report_missing_reports(primary, standby, out);
        report_limits(primary, standby, out);
        report_shortfall(pair, primary, standby, out);
    }
    report_skipped(pair, out);
    if out.diagnoses.len() > diagnoses_before {
        return;
    }
    // Just after startup, a primary that has had no health check looks like one that has just had one.
    if pair.contact_s > Some(CHECK_INTERVAL_MAX_S) {
        out.fine("the standby is in sync, and health checks reach the primary");
    } else {
        out.fine("the standby is in sync");
    }
}

/// Reports a peer that is unreachable, refuses to replicate, or is not in sync.
fn report_link(pair: &PairMetrics, out: &mut Diagnoses<'_>) {
    let peer = &pair.peer;
    let time = duration_words(pair.lag.as_secs());
    let severity = if pair.lag.as_secs() > RESTART_MAX_S {
        Warning
    } else {
        Note
    };
    let meaning = "nothing is replicated, so a failover would cause misses or stale values";
    match (pair.state, &pair.error) {
        (Some(CopyState::Current), _) => {}
        (Some(CopyState::OtherSettings), _) => {
            report! { out, severity; "{peer} has had a different `pair` setting, or none, for {time}"; meaning;
            "give both nodes the same `pair` line, with the same names in the same order, and restart the node that you changed. A new standby also refuses if it has more items than the primary; `larder doctor` there says how to go on" }
        }
        // The peer is running, and the error names the credential that it demands.
        (_, Some(error)) if names_credential(error) => {
            report! { out, severity; "{peer} has refused this node for {time}: {error}"; meaning;
            "correct the replication credentials on both nodes; `larderd --check-config` names those that are missing" }
        }
        (Some(CopyState::Apart), _) => report_unreachable(pair, out),
        // This node reaches its peer, but the requests of the peer do not arrive.
        _ if pair.primary.is_none() || pair.standby.is_none() => report_unreachable(pair, out),
        _ => report_lag(pair, out),
    }
}

fn report_unreachable(pair: &PairMetrics, out: &mut Diagnoses<'_>) {
    let peer = &pair.peer;
    let time = duration_words(pair.lag.as_secs());
    let cause = match &pair.error {
        Some(error) => format!(": {error}"),
        None => String::new(),
    };
    let is_routine = pair.lag.as_secs() <= RESTART_MAX_S;
    let save = match pair.is_persistent() {
        true => "run `larder cluster promote`",
        false => "save its items with `larder dump FILE`",
    };
    match pair.role {
        _ if pair.is_peer_reported_up && pair.lag.as_secs() > REPORT_DELAY_MAX_S => {
            let meaning = match pair.role {
                PairRole::Primary => {
                    "the link is broken, and a primary that has just started stays unready until it is repaired"
                }
                PairRole::Standby => {
                    "the link is broken, so the standby has dropped its replicas, or they are stale"
                }
            };
            report! { out, Warning; "no contact with {peer} for {time}, although HAProxy reports it up{cause}"; meaning;
            "make sure that each node can reach the other's cache port, and restart neither until `larder cluster nodes` shows the peer as current" }
        }
        PairRole::Primary if is_routine => {
            report! { out, Note; "no contact with the standby {peer} for {time}{cause}"; "this is normal while it starts or restarts";
            Fix::from("wait until `larder cluster nodes` shows the standby as current before you restart the primary").with_goal(Goal::AwaitPeer(PairRole::Standby)) }
        }
        PairRole::Primary => {
            report! { out, Warning; "no contact with the standby {peer} for {time}{cause}"; "there is no failover until the standby is back";
            "start the standby, or a new host with its name, and make sure that each node can reach the other's cache port" }
        }
        PairRole::Standby if is_routine => {
            report! { out, Note; "no contact with the primary {peer} for {time}{cause}"; "this is normal while it starts or restarts";
            Fix::from(format!("wait for the primary. If the standby has to restart first, {save}, because a restart drops the replicas")).with_goal(Goal::AwaitPeer(PairRole::Primary)) }
        }
        PairRole::Standby => {
            report! { out, Warning; "no contact with the primary {peer} for {time}{cause}"; "if the primary is down, only the standby has the items, and a restart drops its replicas";
            format!("if the primary is running, make sure that each node can reach the other's cache port. Otherwise start it, or a new host with its name; it recovers the items from the standby. If the standby has to restart first, {save}") }
        }
    }
}

/// Reports nodes that are in contact, but not in sync. After an outage, the lag includes the length of the outage.
fn report_lag(pair: &PairMetrics, out: &mut Diagnoses<'_>) {
    let time = duration_words(pair.lag.as_secs());
    let pending = count(pair.pending_changes);
    let lag_s = pair.lag.as_secs();
    // If the contact is older than the lag, the nodes were in sync and have fallen behind since.
    let is_falling_behind = lag_s > BACKLOG_MAX_S && pair.contact_s > Some(lag_s + 1);
    if is_falling_behind || lag_s > RESTART_MAX_S && pair.contact_s > Some(RESYNC_MAX_S) {
        let (overflow, slow_down) = match pair.is_overflowed {
            true => (
                ", and more that have overflowed its dirty set",
                "lower the write rate or ",
            ),
            false => ("", ""),
        };
        report! { out, Warning; "replication lag is {time}, with {pending} changes pending on this node{overflow}"; "a failover would cause misses or stale values";
        format!("{slow_down}check the CPU load of both nodes and the network between them, and restart neither until `larder cluster nodes` shows the peer as current") }
    } else {
        let state = match pair.primary_ready_s {
            Some(_) => "the standby is catching up",
            None => "the primary is not ready yet",
        };
        report! { out, Note; "{state}: the nodes were last in sync {time} ago"; "this is normal after a restart, a failover or a burst of writes";
        "wait until `larder cluster nodes` shows the peer as current before you restart a node" }
    }
}

/// Reports evidence that HAProxy cannot see the primary: no health checks, or clients on the standby.
fn report_routing(pair: &PairMetrics, primary: &MemberMetrics, out: &mut Diagnoses<'_>) {
    let standby_idle_s = unexplained_standby_request_s(pair);
    let is_standby_serving = standby_idle_s.is_some_and(|idle_s| idle_s < STANDBY_IDLE_MIN_S);
    if !is_checked(primary) {
        let (cause, fix) = missing_checks_cause(primary);
        if is_standby_serving {
            report! { out, Warning; "there is no failover: clients are using the standby although the primary is ready, because {cause}";
            "HAProxy probably considers the primary down, so all requests fail if the standby does"; fix }
        } else if primary.unchecked_s > RESTART_MAX_S {
            report! { out, Warning; "there is no failover: {cause}";
            "HAProxy is not running or cannot check the primary, so clients depend on a single node"; fix }
        } else {
            report! { out, Note; "{cause}"; "failover works only while HAProxy checks the primary"; fix }
        }
        return;
    }
    if pair.state != Some(CopyState::Current) || pair.lag > FRESH_LAG_MAX {
        return;
    }
    if is_standby_serving {
        report! { out, Warning; "some clients have no failover: they are using the standby, although the primary is ready and gets health checks";
        "these clients depend on the standby alone, and keys that clients change on both nodes become misses";
        "find them with `larder clients` on the standby. They must connect through HAProxy, and their HAProxy must reach the primary's cache port and health-check port" }
    } else if let Some(idle_s) = standby_idle_s {
        let time = duration_words(idle_s);
        report! { out, Note; "the standby had a client request {time} ago, although the primary was ready";
        "a health check may have failed, or a client has connected to the standby directly";
        "if this recurs, look for failed health checks in the log of HAProxy" }
    }
}

fn is_checked(node: &MemberMetrics) -> bool {
    node.admin != AdminReach::None && node.unchecked_s <= CHECK_INTERVAL_MAX_S
}

/// Returns the age of the standby's last client request, if it is recent and HAProxy should have failed back by then.
fn unexplained_standby_request_s(pair: &PairMetrics) -> Option<u64> {
    let idle_s = pair.standby?.idle_s?;
    let ready_at_request_s = pair.primary_ready_s?.saturating_sub(idle_s);
    (ready_at_request_s > FAILBACK_MAX_S && idle_s <= STANDBY_REQUEST_AGE_MAX_S).then_some(idle_s)
}

/// Returns the most likely reason why the primary gets no health checks, and its fix.
fn missing_checks_cause(primary: &MemberMetrics) -> (String, &'static str) {
    let time = duration_words(primary.unchecked_s);
    let unchecked = format!("no health check has reached the primary for {time}");
    match primary.admin {
        AdminReach::None => (
            "the primary has no admin listener to answer health checks".to_owned(),
            "set `admin 0.0.0.0:9150`, `public-metrics` and, for the dashboard, `admin-token-file` on the primary, and restart it",
        ),
        AdminReach::Loopback => (
            format!("{unchecked}, and its admin listener is bound to a loopback address"),
            "set `admin 0.0.0.0:9150`, `public-metrics` and, for the dashboard, `admin-token-file` on the primary, and restart it. If HAProxy is on the same host, make sure that it is running and checks the admin port",
        ),
        AdminReach::Network => (
            unchecked,
            "make sure that no firewall blocks the primary's admin port, and that HAProxy is running with that port as its `check port`. To test it, run `curl http://PRIMARY:9150/readyz` on an HAProxy host",
        ),
    }
}

/// Reports a node that HAProxy does not tell which nodes are up. A primary without any health checks has its own
/// diagnosis.
fn report_missing_reports(
    primary: &MemberMetrics,
    standby: &MemberMetrics,
    out: &mut Diagnoses<'_>,
) {
    let Some(primary_s) = primary.unreported_s.filter(|_| is_checked(primary)) else {
        return;
    };
    let is_recent = |age_s: u64| age_s <= CHECK_INTERVAL_MAX_S;
    let (node, age_s, meaning, fix) = match standby.unreported_s {
        Some(standby_s) if is_recent(primary_s) && !is_recent(standby_s) => (
            "standby",
            standby_s,
            "HAProxy probably considers the standby down, so a restarted primary does not wait for it, and a failover after a link failure can serve stale values",
            unchecked_standby_fix(standby.admin),
        ),
        _ if is_recent(primary_s) => return,
        Some(standby_s) if is_recent(standby_s) => (
            "primary",
            primary_s,
            "its health checks come from something else, so HAProxy probably considers the primary down",
            "make sure that no firewall blocks the primary's admin port. To test it, run `curl http://PRIMARY:9150/readyz` on an HAProxy host",
        ),
        _ => (
            "primary",
            primary_s,
            "without reports, a primary that starts beside a dead standby serves nothing for 40 seconds, and a failover after a link failure can serve stale values",
            "replace larder.cfg on every HAProxy host with the file of this release, keep your `setenv` lines, and restart HAProxy",
        ),
    };
    let severity = if age_s > RESTART_MAX_S { Warning } else { Note };
    let time = duration_words(age_s);
    report! { out, severity; "the {node} has had no report from HAProxy about which nodes are up for {time}"; meaning; fix }
}

const fn unchecked_standby_fix(admin: AdminReach) -> &'static str {
    match admin {
        AdminReach::None | AdminReach::Loopback => {
            "set `admin 0.0.0.0:9150`, `public-metrics` and, for the dashboard, `admin-token-file` on the standby, and restart it"
        }
        AdminReach::Network => {
            "make sure that no firewall blocks the standby's admin port. To test it, run `curl http://STANDBY:9150/readyz` on an HAProxy host"
        }
    }
}

fn report_limits(primary: &MemberMetrics, standby: &MemberMetrics, out: &mut Diagnoses<'_>) {
    let sizes = |limit: fn(&MemberMetrics) -> u64| {
        let [primary, standby] = [primary, standby].map(|node| size(limit(node) as f64));
        format!("{primary} on the primary and {standby} on the standby")
    };
    if primary.memory_limit != standby.memory_limit {
        let sizes = sizes(|node| node.memory_limit);
        report! { out, Warning; "-m is {sizes}"; "the smaller node cannot hold all items of the larger one, so a failover or a restart loses some";
        fix!("give both nodes the same {}", Memory) }
    }
    if primary.item_size_max != standby.item_size_max {
        let sizes = sizes(|node| node.item_size_max);
        report! { out, Warning; "-I is {sizes}"; "values that only one node accepts are lost in a failover or a restart";
        fix!("raise {} on the node with the smaller limit", ItemSize) }
    }
}

/// Reports a standby that lacks many items, unless a smaller memory limit explains that.
fn report_shortfall(
    pair: &PairMetrics,
    primary: &MemberMetrics,
    standby: &MemberMetrics,
    out: &mut Diagnoses<'_>,
) {
    let Some(shortfall_s) = pair.shortfall_s else {
        return;
    };
    if standby.memory_limit < primary.memory_limit {
        return;
    }
    let [held, wanted] = [standby, primary].map(|node| count(node.item_count.unwrap_or(0)));
    if shortfall_s > SHORTFALL_MAX_S {
        let time = duration_words(shortfall_s);
        report! { out, Warning; "the standby has been short of items for {time}: it holds {held}, and the primary {wanted}";
        "a failover or a restart of the primary would lose the others";
        "give both nodes the same memory and compression settings, and restart the standby, which then receives all items again" }
    } else {
        report! { out, Note; "the standby holds {held} items, and the primary {wanted}";
        "this is normal for a moment after many items were stored, or have expired or been flushed";
        "wait until `larder cluster nodes` shows similar counts before you restart the primary" }
    }
}

fn report_skipped(pair: &PairMetrics, out: &mut Diagnoses<'_>) {
    let skipped = pair.total(|node| node.skipped);
    if skipped > 0 {
        let skipped = count(skipped);
        report! { out, Note; "{skipped} values were not replicated"; "values larger than 1 MiB have no replica, so they are misses after a failover";
        "keep values that must survive a failover under 1 MiB" }
    }
}
