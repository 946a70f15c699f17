//! What must hold before a node list changes.

use super::detect_placement;
use super::nodes::NodeConnection;
use crate::client::cluster_stats::ClusterStats;
use crate::client::connection::key_listing::require_text_protocol;
use crate::client::node_lists;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::cluster::own_keys::NODE_CHANGE;
use crate::cluster::rebalance::{Failure, Plan, Refusal, Reply, Request, Unreachable};
use crate::cluster::{Node, NodeList};

/// Fails if a node cannot take part in a migration. Returns the nodes of the old list that answer.
pub(super) fn check_nodes<'l>(
    context: &CliContext,
    old: &'l NodeList,
    new: &NodeList,
) -> ClientResult<Vec<&'l Node>> {
    let mut running: Vec<_> = old.nodes().iter().collect();
    let mut item_size_max = 0;
    for node in Plan::nodes_of(old.nodes(), new.nodes()) {
        let at_node = |error| node_lists::error_at([&node], error);
        let mut connection = match NodeConnection::open(context, &node) {
            Err(error) if error.is_connection_lost() && !new.nodes().contains(&node) => {
                running.retain(|other| **other != node);
                continue;
            }
            Err(error) if error.is_connection_lost() => return Err(must_run(&node, error)),
            Err(error @ ClientError::Refused(_)) => {
                return Err(at_node(explain(context, &node, error)));
            }
            connection => connection.map_err(at_node)?,
        };
        if !matches!(connection.call(&Request::Status)?, Reply::Status(status) if status.has_state_file)
        {
            return Err(super::summary::error_of(Failure::Refused(
                node,
                Refusal::NoStateFile,
            )));
        }
        let size = connection.0.stats(&[b"settings"])?.number("item_size_max");
        if old.nodes().contains(&node) {
            item_size_max = item_size_max.max(size);
        }
    }
    for node in new.nodes() {
        let settings = context.ask(&node_lists::address(node), |it| it.stats(&[b"settings"]))?;
        if settings.number("item_size_max") < item_size_max {
            return Err(ClientError::unsupported(format!(
                "{node} has a smaller item size limit (-I) than another node"
            )));
        }
    }
    Ok(running)
}

/// Names the cause if `-X` has disabled the command.
fn explain(context: &CliContext, node: &Node, error: ClientError) -> ClientError {
    let address = node_lists::address(node);
    let settings = require_text_protocol(context, &address)
        .and_then(|()| context.ask(&address, |it| it.stats(&[b"settings"])));
    match settings {
        Ok(settings) if settings.word("dump_enabled") == "no" => {
            ClientError::unsupported("it lists no keys (-X): restart it without -X")
        }
        _ => error,
    }
}

/// The error for a node of the new list that does not answer. It may be loading a snapshot, and would then serve those
/// items in place of the current ones.
pub(super) fn must_run(node: &Node, error: ClientError) -> ClientError {
    let cause = match error {
        ClientError::Connect { cause, .. } => cause.to_string(),
        other => other.to_string(),
    };
    super::summary::error_of(Failure::Unreachable(node.clone(), Unreachable(cause)))
}

pub(super) fn has_items(context: &CliContext, node: &Node) -> ClientResult<bool> {
    let stats = context.ask(&node_lists::address(node), |it| it.stats(&[]))?;
    Ok(stats.number("curr_items") > 0)
}

/// Whether a node belongs to no cluster: neither to `listed`, under any address, nor to one whose list it serves.
fn is_new_node(context: &CliContext, listed: &NodeList, node: &Node) -> ClientResult<bool> {
    let address = node_lists::address(node);
    let is_in = |list: &NodeList| {
        let mut entries = list.nodes().iter();
        entries.any(|entry| entry.is_same_node(node) || node_lists::address(entry) == address)
    };
    if is_in(listed) {
        return Ok(false);
    }
    match context.ask(&address, node_lists::served) {
        Ok(served) if !is_in(&served) => Ok(true),
        // A server on its own lists itself.
        Ok(served) if served.nodes().len() == 1 => {
            let stats = context.ask(&address, ClusterStats::read)?;
            Ok(stats.metrics.source == "none")
        }
        Ok(served) => Ok(has_missed_removal(listed, node, &served)),
        Err(ClientError::NotFound) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Whether an unlisted node serves an earlier list of this cluster, from which it was removed while it was down.
fn has_missed_removal(listed: &NodeList, node: &Node, served: &NodeList) -> bool {
    listed.entry_of(node).is_none()
        && served.entry_of(node).is_some()
        && served.version() < listed.version()
        && served
            .nodes()
            .iter()
            .any(|other| listed.nodes().contains(other))
}

/// Whether a node that is added without a migration has stale items, because clients have changed its keys elsewhere.
pub(super) fn is_former_member(context: &CliContext, listed: &NodeList, node: &Node) -> bool {
    let served = context.ask(&node_lists::address(node), node_lists::served);
    served.is_ok_and(|served| has_missed_removal(listed, node, &served))
}

/// Whether the items of a node that joins an empty cluster must be deleted, because clients would read them as stale
/// values. Fails if they may be in use. `has_failed_node` says that a listed node does not answer.
pub(super) fn must_be_cleared(
    context: &CliContext,
    old: &NodeList,
    node: &Node,
    has_failed_node: bool,
) -> ClientResult<bool> {
    if !has_items(context, node).map_err(|error| must_run(node, error))?
        || !is_new_node(context, old, node)?
    {
        return Ok(false);
    }
    // The node may be the failed one under a new address. And only the operator can add it to a declared list, which is
    // not about to happen unless the node already follows that list.
    let follows_list = || {
        let served = context.ask(&node_lists::address(node), node_lists::served);
        served.is_ok_and(|served| served.nodes() == old.nodes())
    };
    if has_failed_node
        || node_lists::declared_in(context)?.is_some() && !follows_list()
        || node_lists::may_be_outdated(context)?
        || detect_placement::has_clients(context, node)?
    {
        return Err(ClientError::Declined(format!(
            "{node} has items that may be in use, so nothing was changed; --no-move lists it with them"
        )));
    }
    Ok(true)
}

/// Whether a node has the record of a rebalance that release 0.13.0 or an earlier one has not finished.
pub(super) fn has_old_record(context: &CliContext, node: &Node) -> bool {
    let key = [NODE_CHANGE, b"-record"].concat();
    matches!(
        context.ask(&node_lists::address(node), |it| it.get(&key)),
        Ok(Some(_))
    )
}
