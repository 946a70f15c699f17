//! The counters of a rebalance, and the text and JSON output that is built from them.

use std::time::Duration;

use serde_json::json;

use super::detect_placement::{Certainty, KnownClients};
use crate::client::key::shown;
use crate::client::node_lists::Published;
use crate::client::{ClientResult, CommandOutput};
use crate::cluster::{Node, NodeList};
use crate::report::units;

#[derive(Clone, Debug, Default)]
pub(crate) struct MigrationCounts {
    pub(crate) items: u64,
    /// The number of items that have to be migrated, and their total size in bytes.
    pub(crate) to_migrate: u64,
    pub(crate) size: u64,
    /// Orphaned keys: items on nodes where no client looks for them.
    pub(crate) orphaned: u64,
    /// Items migrated by the initial scan, and items migrated again because clients changed them.
    pub(crate) migrated: u64,
    pub(crate) migrated_again: u64,
    /// Keys that were changed on several nodes, in an unknown order.
    pub(crate) conflicts: u64,
    /// Keys that were deleted as a precaution, because a client may have deleted them on one node after writing them on
    /// another.
    pub(crate) unsure: u64,
    /// Orphaned keys that were deleted.
    pub(crate) removed: u64,
    /// Items that were not migrated because their new node is full.
    pub(crate) cold: u64,
    /// Items that the target nodes evicted during the migration.
    pub(crate) evicted: u64,
    /// Items that cannot be migrated.
    pub(crate) skipped: u64,
    /// The first key that was skipped, and the reason.
    pub(crate) first_skipped: Option<(Vec<u8>, String)>,
}

pub(crate) fn plan(known: &KnownClients, counts: &MigrationCounts) -> CommandOutput {
    let count = units::count;
    let mut text = format!(
        "{}{} of {} would move, {}\n",
        known.text(),
        count(counts.to_migrate),
        units::counted(counts.items, "item"),
        units::size(counts.size as f64)
    );
    if counts.orphaned > 0 {
        text += &format!(
            "{} would be deleted first: orphaned by an earlier change of the node list\n",
            units::counted(counts.orphaned, "item")
        );
    }
    if known.certainty != Certainty::Unknown {
        text +=
            "the originals of migrated items would be deleted when all clients have the new list\n";
    }
    let json = json!({
        "items": counts.items, "moving": counts.to_migrate, "bytes": counts.size, "unused": counts.orphaned,
        "clients": known.names(), "certain": known.certainty != Certainty::Unknown,
    });
    (text, json)
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Cleanup {
    DryRun,
    Done,
}

pub(crate) fn cleaned(
    known: &KnownClients,
    counts: &MigrationCounts,
    cleanup: Cleanup,
) -> CommandOutput {
    let dry_run = cleanup == Cleanup::DryRun;
    let (orphaned, what) = match cleanup {
        Cleanup::DryRun => (counts.orphaned, "would be deleted"),
        Cleanup::Done => (counts.removed, "deleted"),
    };
    let orphaned_text = units::count(orphaned);
    let all_text = units::count(counts.items);
    (
        format!("{orphaned_text} of {all_text} items are orphaned: {what}\n"),
        json!({ "items": counts.items, "removed": orphaned, "dry_run": dry_run, "clients": known.names() }),
    )
}

/// `is_safe` says whether the nodes that have left can be stopped.
pub(crate) fn moved(
    known: &KnownClients,
    counts: &MigrationCounts,
    old: &NodeList,
    published: &Published,
    took: Duration,
    is_safe: bool,
) -> CommandOutput {
    let count = units::count;
    let is_certain = known.certainty != Certainty::Unknown;
    let migrated = count(counts.migrated);
    let items = units::counted(counts.items, "item");
    let time = units::duration_us(took.as_secs_f64() * 1e6);
    let mut text = if counts.migrated > counts.items {
        format!("{items} stored in {migrated} new places, for several hashing schemes, in {time}\n")
    } else {
        format!("{migrated} of {items} moved in {time}\n")
    };
    let mut add = |number: u64, what: &str| {
        if number > 0 {
            text += &format!("{} {what}\n", count(number));
        }
    };
    add(
        counts.migrated_again,
        "migrated again, because clients changed them",
    );
    add(
        counts.conflicts,
        "keys were changed on two nodes at once: they are deleted, or have the larger number",
    );
    add(
        counts.unsure,
        "keys were changed during an interruption, and perhaps deleted on another node: they are deleted",
    );
    add(
        counts.cold,
        "rarely used items were not migrated, because their new node is full",
    );
    add(
        counts.evicted,
        "items were evicted meanwhile by the nodes that received items",
    );
    add(counts.removed, "orphaned keys removed");
    if let Some((key, cause)) = &counts.first_skipped {
        let skipped = units::counted(counts.skipped, "item");
        let key = shown(key);
        text += &format!("{skipped} cannot move, such as {key}: {cause}\n");
    }
    if !is_certain {
        text += "orphaned keys are kept (the hashing scheme is unknown): \
                 `larder cluster clean --placement CLIENT` deletes them\n";
    }
    if is_safe {
        let list = &published.node_list;
        let has_left = |node: &&Node| !list.nodes().contains(node);
        for node in old.nodes().iter().filter(has_left) {
            text += &format!("{}:{} can be stopped now\n", node.name(), node.port());
        }
    }
    let (summary, mut json) = published.output();
    json["moved"] = json!({
        "items": counts.items, "copied": counts.migrated, "again": counts.migrated_again, "bytes": counts.size,
        "conflicts": counts.conflicts, "unsure": counts.unsure, "removed": counts.removed, "cold": counts.cold, "skipped": counts.skipped,
        "evicted": counts.evicted, "seconds": took.as_secs_f64(), "clients": known.names(), "certain": is_certain,
    });
    (summary + &text, json)
}

/// Describes the state of the cluster after an error has aborted a rebalance. `listed` is the current node list.
/// `is_paused` says whether replication stays paused until the next command.
pub(crate) fn stopped(listed: ClientResult<Vec<Node>>, old: &NodeList, is_paused: bool) -> String {
    let state = match listed {
        Ok(nodes) if nodes == old.nodes() && is_paused => {
            "the node list is unchanged, but replication is paused. To resume it, repeat the command, or abandon the \
             change with `larder cluster clean`"
        }
        Ok(nodes) if nodes == old.nodes() => {
            "the node list is unchanged, and clients notice nothing. Repeat the command to start again, or abandon \
             the change with `larder cluster clean`"
        }
        Ok(_) if is_paused => {
            "the new node list is published, but orphaned keys remain. Repeat the command to finish it; replication \
             is paused until then"
        }
        Ok(_) => {
            "the new node list is published, but orphaned keys remain. Repeat the command to finish it"
        }
        Err(_) => {
            "the server does not answer, so the node list is unknown. Repeat the command when it runs, or on another node"
        }
    };
    format!("stopped: {state}")
}

/// What a change of the node list does, such as `adds cache-4:11211`.
pub(crate) fn change(old: &[Node], new: &[Node]) -> String {
    let only_in = |one: &[Node], other: &[Node], verb: &str| {
        let nodes = one.iter().filter(|node| !other.contains(node));
        let words = nodes.map(|node| format!("{verb} {}:{}", node.name(), node.port()));
        words.collect::<Vec<_>>()
    };
    let words = [only_in(old, new, "removes"), only_in(new, old, "adds")];
    words.concat().join(" and ")
}
