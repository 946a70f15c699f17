//! What a rebalance tells its operator: its progress, its result and its errors.

use std::time::Duration;

use serde_json::json;

use super::detect_placement::names;
use crate::client::key::shown;
use crate::client::node_lists::{self, Published};
use crate::client::{CliContext, ClientError, CommandOutput};
use crate::cluster::placement::PlacementRules;
use crate::cluster::rebalance::{Event, Failure, Limits, Outcome, Plan, Refusal, Scheme};
use crate::cluster::{Node, NodeList};
use crate::report::units::{self, count, counted};

/// The items that a listing has found.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Census {
    pub(super) items: u64,
    pub(super) orphaned: u64,
    /// The items that have to be migrated, and their total size in bytes.
    pub(super) moving: u64,
    pub(super) size: u64,
}

fn clients(scheme: &Scheme) -> String {
    names(&PlacementRules {
        clients: vec![scheme.client],
        unhashed: scheme.unhashed.clone(),
    })
}

pub(super) fn placement(scheme: &Scheme) -> String {
    format!("clients place keys as: {}", clients(scheme))
}

fn name(node: &Node) -> String {
    format!("{}:{}", node.name(), node.port())
}

fn duration(time: Duration) -> String {
    units::duration_us(time.as_secs_f64() * 1e6)
}

pub(super) fn plan(scheme: &Scheme, census: Census) -> CommandOutput {
    let mut text = format!(
        "{}\n{} of {} would move, {}\n",
        placement(scheme),
        count(census.moving),
        counted(census.items, "item"),
        units::size(census.size as f64)
    );
    if census.orphaned > 0 {
        let orphaned = counted(census.orphaned, "item");
        text += &format!(
            "{orphaned} would be deleted first: orphaned by an earlier change of the node list\n"
        );
    }
    text += "the originals of migrated items would be deleted when all clients have the new list\n";
    let json = json!({
        "items": census.items, "moving": census.moving, "bytes": census.size, "unused": census.orphaned,
        "clients": clients(scheme),
    });
    (text, json)
}

pub(super) fn cleaned(scheme: &Scheme, census: Census, dry_run: bool) -> CommandOutput {
    let what = if dry_run {
        "would be deleted"
    } else {
        "deleted"
    };
    (
        format!(
            "{} of {} items are orphaned: {what}\n",
            count(census.orphaned),
            count(census.items)
        ),
        json!({ "items": census.items, "removed": census.orphaned, "dry_run": dry_run, "clients": clients(scheme) }),
    )
}

/// `list` is served now. The nodes that have received items have evicted `evicted` others meanwhile.
pub(super) fn moved(
    outcome: &Outcome,
    list: NodeList,
    evicted: u64,
    took: Duration,
) -> CommandOutput {
    let Outcome { plan, counts, .. } = outcome;
    let (mut text, mut json) = Published::complete(list).output();
    if counts.items > 0 {
        let (copied, items) = (count(counts.copied), counted(counts.items, "item"));
        text += &format!("{copied} of {items} moved in {}\n", duration(took));
    }
    for (number, what) in [
        (counts.changed, "changes by clients forwarded"),
        (
            counts.rejected,
            "items were lost, because a node had no memory for them",
        ),
        (evicted, "items were evicted meanwhile"),
    ] {
        if number > 0 {
            text += &format!("{} {what}\n", count(number));
        }
    }
    if outcome.has_lost_items {
        text += "the interruption may have cost moving items, whose keys are then misses\n";
    }
    for node in plan
        .old
        .nodes()
        .iter()
        .filter(|node| !plan.new.nodes().contains(node))
    {
        text += &format!("{} can be stopped now\n", name(node));
    }
    json["moved"] = json!({
        "items": counts.items, "copied": counts.copied, "again": counts.changed, "bytes": counts.size,
        "skipped": counts.rejected, "evicted": evicted, "interrupted": outcome.has_lost_items,
        "seconds": took.as_secs_f64(), "clients": clients(&plan.scheme),
    });
    (text, json)
}

/// What a change of the node list does, such as `adds cache-4:11211`.
pub(super) fn change(plan: &Plan) -> String {
    let only_in = |one: &NodeList, other: &NodeList, verb: &str| {
        let nodes = one
            .nodes()
            .iter()
            .filter(|node| !other.nodes().contains(node));
        nodes
            .map(|node| format!("{verb} {}", name(node)))
            .collect::<Vec<_>>()
    };
    let words = [
        only_in(&plan.old, &plan.new, "removes"),
        only_in(&plan.new, &plan.old, "adds"),
    ];
    words.concat().join(" and ")
}

/// The chart's resize script looks for some of these words.
pub(super) fn report(
    context: &CliContext,
    event: Event<'_>,
    declared_in: Option<&str>,
    refresh: Duration,
) {
    let progress = &context.progress;
    match event {
        Event::AwaitingOtherCommand => progress.show("waiting until another rebalance has timed out"),
        Event::AwaitingLateList => progress.show(format!("waiting {} in case its list is on its way", duration(refresh))),
        Event::AwaitingList(node) => progress.show(format!("waiting until {node} has the new list")),
        Event::AwaitingClients => progress.show("forwarding changes while clients switch"),
        Event::Copying(counts) => {
            let size = units::size(counts.size as f64);
            progress.show(format!("{} migrated, {size}", counted(counts.copied, "item")));
        }
        Event::Finishing(plan) => context.print_status(&format!("finishing an interrupted rebalance, which {}", change(plan))),
        Event::Abandoning(plan) => context.print_status(&format!("abandoning an unpublished change, which {}", change(plan))),
        Event::Declare(list) => context.print_status(&node_lists::declaration(declared_in.unwrap_or_default(), list)),
        Event::Published => {
            context.print_status(&format!("the new node list is published, clients follow within {}", duration(refresh)));
        }
        Event::Failed(node) => context.warn(&format!("{node} does not answer, so its items are lost unless they are replicated")),
        Event::CannotStoreList(cause) => context.warn(&format!("cannot store the list in etcd, retrying: {cause}")),
        Event::CannotWatch(cause) => context.warn(&format!("cannot check whether clients have switched, retrying: {cause}")),
        Event::LinkLost(node, cause) => {
            context.warn(&format!("lost contact with {node}: {cause}. The keys that move from or to it may become misses"));
        }
        Event::LateClient(node, key) => context.warn(&format!(
            "{}: clients still use the old node list, and request the key {}. Restart them or give them the new list; \
             their writes are forwarded until then",
            name(node),
            shown(key)
        )),
    }
}

pub(super) fn error_of(failure: Failure) -> ClientError {
    let text = match failure {
        Failure::Unreachable(node, cause) => format!(
            "{node} does not answer: {}. Start it first and wait until it is ready, or change only the list with --no-move",
            cause.0
        ),
        Failure::Refused(_, refusal @ Refusal::OtherRebalance) => refusal.to_string(),
        Failure::Refused(node, refusal @ Refusal::NoStateFile) => {
            return ClientError::usage(format!("{node}: {refusal}"));
        }
        Failure::Refused(node, refusal) => format!("{node}: {refusal}"),
        Failure::Partitioned(node) => format!(
            "{node} answers the other nodes, but not this command, so clients may still use it. Stop it, or run the \
             command where it answers"
        ),
        Failure::TooFar(node, time) => format!(
            "a round trip to {node} takes {}, and clients would wait for several: run this command on a host that is \
             within {} of all nodes",
            duration(time),
            duration(Limits::default().round_trip)
        ),
        Failure::NotSaved(node) => format!(
            "{node} has not saved the rebalance beside its --cluster-state; its log has the cause"
        ),
        Failure::FailoverWrites(node) => {
            format!(
                "clients have just failed over to {node}; repeat the command when replication has caught up"
            )
        }
        Failure::Missed(nodes) => return node_lists::missed(&nodes),
        Failure::Superseded => {
            "another client has changed the node list meanwhile; repeat the command".to_owned()
        }
        Failure::Interrupted => return ClientError::Interrupted,
    };
    ClientError::Declined(text)
}

/// Once a rebalance has begun, `--no-move` is no remedy for a node that is lost.
pub(super) fn error_after_start(failure: Failure, is_published: bool) -> ClientError {
    let Failure::Unreachable(node, cause) = failure else {
        return error_of(failure);
    };
    let advice = match is_published {
        true => ". Repeat the command when it is back, or remove it with `larder cluster leave`",
        false => "",
    };
    ClientError::Declined(format!("{node} does not answer: {}{advice}", cause.0))
}

/// Describes the state of the cluster after a rebalance has stopped.
pub(super) const fn stopped(is_published: bool) -> &'static str {
    match is_published {
        true => {
            "stopped: the new node list is published. Until you repeat the command, clients with the old list cannot \
             write the keys that have moved"
        }
        false => {
            "stopped: the node list is unchanged. Do not change it now, which would lose the moving items. Repeat the \
             command to start again, or abandon the change with `larder cluster clean`"
        }
    }
}
