//! The nodes of a cluster: their table, and the count in the page's header.

use super::html::Section;
use crate::cluster::config_endpoint::NodeHealth::{self, Itself, Reachable, Unreachable};
use crate::diagnosis::metrics::cluster::ClusterMetrics;
use crate::report::figures::Report;
use crate::report::lists;
use crate::report::units::counted;
use crate::time::Now;

/// The nodes of the cluster, or both members of a pair. `report` is the `stats cluster` that `cluster` was parsed from.
pub(super) fn section(cluster: &ClusterMetrics, report: &Report, now: Now) -> Section {
    match cluster.pair {
        Some(_) => Section::new(&lists::PAIR, report, &report.rows("member"), now.unix_s),
        None => Section::new(&lists::CLUSTER, report, &report.rows("node"), now.unix_s),
    }
}

/// The link from the header to the table. It has no text for a single node.
pub(super) fn summary(cluster: &ClusterMetrics) -> String {
    let nodes = &cluster.nodes;
    let count = |states: &[NodeHealth]| {
        let node_states = nodes.iter().filter_map(|node| node.state);
        node_states.filter(|state| states.contains(state)).count()
    };
    let all = counted(nodes.len() as u64, "node");
    let (tone, text) = match count(&[Unreachable]) {
        _ if nodes.len() < 2 => ("", String::new()),
        0 => ("", format!("{} of {all} up", count(&[Itself, Reachable]))),
        down => ("bad", format!("{down} of {all} down")),
    };
    format!(r##"<a id="nodes" class="{tone}" href="#cluster">{text}</a>"##)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::metrics::table::parse;

    #[test]
    fn the_summary_counts_only_nodes_whose_state_is_known() {
        for (states, text) in [
            (&["self"][..], ""),
            (&["self", "reachable", "unknown"], "2 of 3 nodes up"),
            (&["self", "reachable", "unreachable"], "1 of 3 nodes down"),
        ] {
            let mut report = Report::default();
            for (index, state) in states.iter().enumerate() {
                report.add(format!("node:{index}:state"), state);
            }
            let html = summary(&parse(&report));
            assert!(html.ends_with(&format!(">{text}</a>")), "{html}");
        }
    }
}
