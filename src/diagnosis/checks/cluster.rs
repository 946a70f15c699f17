//! Checks that the nodes of a cluster are up, and that nodes and clients agree on the node list.

use crate::cluster::config_endpoint::NodeHealth;
use crate::cluster::replication::Refusal;
use crate::diagnosis::Severity::{Critical, Note, Warning};
use crate::diagnosis::fix::FixSetting::Etcd;
use crate::diagnosis::fix::fix;
use crate::diagnosis::metrics::cluster::{ClusterMetrics, NodeMetrics};
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_us};
use crate::util::host_port;

/// Maximum number of nodes or clients that one diagnosis names.
const NAMED_COUNT_MAX: usize = 5;

pub(super) fn cluster(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let cluster = &metrics.cluster;
    let diagnoses_before = out.diagnoses.len();
    report_refusal(cluster, out);
    report_rebalance(cluster, out);
    report_unreachable_nodes(cluster, out);
    report_node_list(cluster, out);
    report_misrouting(cluster, out);
    let nodes = cluster.node_count;
    if nodes <= 1 || out.diagnoses.len() > diagnoses_before {
        return;
    }
    let reachable = in_state(cluster, NodeHealth::Reachable).count();
    let unknown = (nodes - 1).saturating_sub(reachable as u64);
    if !cluster.versions.is_empty() {
        report! { out, Fine; "all {nodes} nodes serve the same node list" }
    } else if unknown == 0 {
        report! { out, Fine; "all {nodes} nodes are reachable" }
    } else {
        report! { out, Note; "this node does not know the state of {unknown} of {nodes} nodes"; "it would not report their failure";
        "run `larder doctor`, which connects to every node" }
    }
}

fn report_refusal(cluster: &ClusterMetrics, out: &mut Diagnoses<'_>) {
    let meaning = "it resets their connections, so that they treat it as down";
    match cluster.known_refusal() {
        Some(Refusal::Fenced) => {
            report! { out, Critical; "this node refuses clients, because another process has taken its name"; meaning;
            "stop this node. To go back to it instead, point the name at this host and stop the other process; this node then recovers the replicated items from its peers" }
        }
        Some(Refusal::Denied) => {
            report! { out, Critical; "this node refuses clients, because its peers still know another process by its name"; meaning;
            "make sure that the name resolves to this host on all other nodes; this node then recovers its items from them. If it is a copy that should not run, stop it" }
        }
        Some(Refusal::AwaitsPrimary) => {
            report! { out, Warning; "this standby refuses clients, because it has started without its primary, which may return with its saved items"; meaning;
            "start the primary. Otherwise the standby begins to serve 90 seconds after its start" }
        }
        Some(Refusal::KeepsOwnItems) => {
            report! { out, Critical; "this standby refuses clients and its new primary, which has fewer items and would delete those of this node"; meaning;
            "to give up these items, stop this node, delete its snapshot and memory file, and start it. To keep them, which is safe only if clients have not used the primary yet, list this node first in `pair` on both nodes" }
        }
        None => {}
    }
    // Once all nodes have an address, the refusals were only a part of the cluster's start.
    let lacks_address = cluster.nodes.iter().any(|node| node.ip.is_empty());
    if let Some(refused @ 1..) = cluster.refused_writes.filter(|_| lacks_address) {
        let refused = count(refused);
        report! { out, Warning; "{refused} replicated writes were refused, because their nodes have no address yet";
        "the items would be lost when those nodes start; the refusals end ten minutes after this node's start at the latest";
        "start the nodes that have no address in `larder cluster nodes`, and make sure that their names resolve" }
    }
}

fn report_rebalance(cluster: &ClusterMetrics, out: &mut Diagnoses<'_>) {
    let fix = "repeat the interrupted `larder cluster` command, or run `larder cluster clean`";
    if let Some(closed_s) = cluster.rebalance_closed_s {
        let time = duration_us(closed_s as f64 * 1e6);
        report! { out, Critical; "an interrupted rebalance has kept the moving keys closed on this node for {time}";
        "clients that ask this node for them get misses, and their writes fail"; fix }
    } else if cluster.rebalance.as_deref() == Some("interrupted") {
        report! { out, Warning; "a rebalance was interrupted before its node list reached this node";
        "writes to the moving keys cannot fail over; if that list arrives, they become misses, and writes to them fail for a while"; fix }
    }
}

fn report_unreachable_nodes(cluster: &ClusterMetrics, out: &mut Diagnoses<'_>) {
    let unreachable = || in_state(cluster, NodeHealth::Unreachable);
    let mut down: Vec<String> = unreachable().map(describe).collect();
    let is_known = |silent: &&String| unreachable().any(|node| address(node) == **silent);
    let only_silent = cluster.silent.iter().filter(|address| !is_known(address));
    down.extend(only_silent.map(|address| format!("no response from {address}")));
    if down.is_empty() {
        return;
    }
    let names = list(&down, "; ");
    if !cluster.versions.is_empty() && cluster.silent.is_empty() {
        report! { out, Note; "every node answers from here, but not from this node: {names}";
        "a node has just returned, or the network between the nodes is partitioned";
        "if `larder cluster nodes` keeps showing this, check the firewall and the routes between the nodes" }
        return;
    }
    let count = down.len();
    let nodes = cluster.node_count;
    let verb = if count == 1 { "is" } else { "are" };
    let removal = match cluster.source.as_str() {
        "file" => "remove it from the node list file",
        "dns" => "remove it from DNS",
        _ => "remove it with `larder cluster leave NAME`",
    };
    let effect = if cluster.replication.is_some() {
        "clients get errors or misses for an unreachable node's keys, unless those are replicated and the clients fail over"
    } else {
        "clients still send requests to an unreachable node, and get errors or misses for its keys"
    };
    report! { out, Critical; "{count} of {nodes} nodes {verb} unreachable: {names}"; effect;
    format!("check the node's host and network, and start larderd there; if the node is gone for good, {removal}") }
}

/// Whether clients may be asking this node for the keys of another one. The nodes of a pair have the same keys.
pub(super) fn has_unreachable_shard(cluster: &ClusterMetrics) -> bool {
    let mut unreachable = in_state(cluster, NodeHealth::Unreachable);
    cluster.pair.is_none() && (unreachable.next().is_some() || !cluster.silent.is_empty())
}

fn in_state(cluster: &ClusterMetrics, state: NodeHealth) -> impl Iterator<Item = &NodeMetrics> {
    let nodes = cluster.nodes.iter();
    nodes.filter(move |node| node.state == Some(state))
}

fn address(node: &NodeMetrics) -> String {
    match &*node.ip {
        "" => host_port::join(&node.name, node.port),
        ip => host_port::join(ip, node.port),
    }
}

fn describe(node: &NodeMetrics) -> String {
    let NodeMetrics { name, error, .. } = node;
    let address = address(node);
    let node = if address.starts_with(&format!("{name}:")) {
        address
    } else {
        format!("{name} at {address}")
    };
    match error {
        Some(error) => format!("{node} ({error})"),
        None => node,
    }
}

fn report_node_list(cluster: &ClusterMetrics, out: &mut Diagnoses<'_>) {
    if let Some(error) = &cluster.source_error {
        let fix = match cluster.source.as_str() {
            "file" => "correct the node list file; larderd reads it again by itself".into(),
            "dns" => "check the name server, and the DNS records of the nodes".into(),
            _ => {
                fix!(
                    "make sure that the source is available, and check {} and its credentials",
                    Etcd
                )
            }
        };
        report! { out, Warning; "cannot update the node list from its source: {error}"; "clients do not learn about added or removed nodes"; fix }
    }
    if cluster.versions.len() > 1 {
        let versions: Vec<String> = cluster.versions.iter().map(ToString::to_string).collect();
        let versions = versions.join(", ");
        let fix = match cluster.source.as_str() {
            "file" => "give all nodes the same node list file",
            "dns" => {
                "if this lasts longer than a minute, check that all nodes get the same DNS records"
            }
            _ => {
                "if this lasts longer than a minute, run `larder cluster join` again for one of the nodes"
            }
        };
        report! { out, Warning; "nodes serve different versions of the node list: {versions}";
        "clients disagree about which node owns a key"; fix }
    }
}

fn report_misrouting(cluster: &ClusterMetrics, out: &mut Diagnoses<'_>) {
    let Some(worst) = cluster.misrouting.first() else {
        return;
    };
    let hosts = cluster.misrouting.iter();
    let hosts: Vec<_> = hosts
        .map(|host| format!("{} ({} % on the wrong node)", host.address, host.percent))
        .collect();
    let hosts = list(&hosts, ", ");
    let is_alike = |node: &&String| {
        cluster
            .misrouting
            .iter()
            .all(|host| host.failover_from.as_ref() == Some(node))
    };
    if let Some(node) = worst.failover_from.as_ref().filter(is_alike) {
        return report! { out, Warning; "reads from {hosts} seem to be failing over from {node}";
        "such a client misses what other clients store on that node, and can read stale values";
        format!("check the firewall and the routes from that client to {node}, and that its node list has that node") };
    }
    let scheme = &worst.scheme;
    report! { out, Warning; "reads from {hosts} do not match the node list";
    "such a client probably has an outdated node list, a single node or another hashing scheme, or cannot reach a node, so it misses what other clients store, and can read stale values";
    format!("give it all nodes of `larder cluster nodes`, in that order, and the hashing scheme of the other clients ({scheme}); then restart it") }
}

fn list(entries: &[String], separator: &str) -> String {
    let (named, rest) = entries.split_at(entries.len().min(NAMED_COUNT_MAX));
    match rest.len() {
        0 => named.join(separator),
        more => format!("{} and {more} more", named.join(separator)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::{Diagnosis, examine};
    use crate::report::figures::Report;

    const NODES: &str =
        "nodes=2,source=file,node:0:state=self,node:1:name=b,node:1:ip=192.0.2.2,node:1:port=11211";

    /// The only diagnosis of this check. `probe` adds what `larder doctor` finds by itself.
    fn diagnose(stats: &str, probe: impl Fn(&mut ClusterMetrics)) -> Diagnosis {
        let fields = NODES.split(',').chain(stats.split(','));
        let fields = fields.map(|field| field.split_once('=').unwrap());
        let fields: Vec<_> = fields
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let read = |group: &str| {
            Ok::<_, ()>(Report(if group == "cluster" {
                fields.clone()
            } else {
                Vec::new()
            }))
        };
        let mut metrics = ServerMetrics::read(read).unwrap();
        probe(&mut metrics.cluster);
        let mut diagnoses = examine(&metrics);
        diagnoses.retain(|diagnosis| diagnosis.subject == "cluster");
        assert_eq!(diagnoses.len(), 1, "{diagnoses:?}");
        diagnoses.remove(0)
    }

    #[test]
    fn an_unreachable_node_is_named_once() {
        let stats = "node:1:state=unreachable,node:1:error=connection refused";
        let by_doctor = diagnose(stats, |cluster| {
            cluster.versions = vec![1];
            cluster.silent = vec!["192.0.2.2:11211".to_owned()];
        });
        for found in [diagnose(stats, |_| ()), by_doctor] {
            assert_eq!(found.severity, Critical);
            assert_eq!(
                found.seen,
                "1 of 2 nodes is unreachable: b at 192.0.2.2:11211 (connection refused)"
            );
            assert!(found.fix.text.contains("node list file"), "{found:?}");
        }
        assert_eq!(
            diagnose(stats, |cluster| cluster.versions = vec![1]).severity,
            Note
        );
    }

    #[test]
    fn a_host_that_avoids_one_node_is_not_blamed_on_its_hashing_scheme() {
        let stats = "misrouting:0:address=192.0.2.7,misrouting:0:percent=33,misrouting:0:failover_from=c:11211";
        let found = diagnose(stats, |_| ());
        assert!(
            found.seen.contains("failing over from c:11211"),
            "{found:?}"
        );
        assert!(!format!("{found:?}").contains("hashing"), "{found:?}");
    }

    #[test]
    fn only_measured_nodes_are_called_fine() {
        assert_eq!(
            diagnose("node:1:state=reachable", |_| ()).seen,
            "all 2 nodes are reachable"
        );
        assert_eq!(diagnose("node:1:state=unknown", |_| ()).severity, Note);
    }
}
