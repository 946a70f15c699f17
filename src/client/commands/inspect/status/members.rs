//! Finds the nodes that `larder status` shows, from the servers that the user has named.

use crate::client::node_lists::{self, ListedNode};
use crate::client::{Address, CliContext, ClientError};
use crate::cluster::replication::PairRole;
use crate::diagnosis::metrics::cluster::ClusterMetrics;

/// The nodes of one cluster or pair, or a server on its own.
pub(super) struct Group {
    pub(super) members: Vec<Member>,
    /// A server of this group that refuses clients, if the node list has it under another address or not at all.
    pub(super) refusing: Option<Member>,
}

pub(super) struct Member {
    /// The address as the node list spells it for people.
    pub(super) name: Address,
    pub(super) address: Address,
    /// `None` for a server that has not said what it belongs to.
    pub(super) role: Option<String>,
}

impl Member {
    pub(super) fn named(server: &Address, role: Option<&str>) -> Self {
        Self {
            name: server.clone(),
            address: server.clone(),
            role: role.map(str::to_owned),
        }
    }
}

impl Group {
    fn of(context: &CliContext, server: &Address, cluster: &ClusterMetrics) -> Self {
        let listed = node_lists::reported_nodes(context, cluster);
        // The only node of a list may advertise an address that this host cannot reach, as in a container.
        if listed.is_empty() || listed.len() == 1 && cluster.own_node().is_some() {
            return Self {
                members: vec![Member::named(server, Some("single"))],
                refusing: None,
            };
        }
        let member = |listed: ListedNode| Member {
            name: Address::Tcp {
                host: listed.node.name().to_owned(),
                port: listed.node.port(),
            },
            address: node_lists::address(&listed.node),
            role: Some(listed.role.map_or("shard", PairRole::name).to_owned()),
        };
        let mut group = Self {
            members: listed.into_iter().map(member).collect(),
            refusing: None,
        };
        if cluster.refusal.is_some() && !group.has(server) {
            let role = cluster.pair.as_ref().map(|pair| pair.role.name());
            group.refusing = Some(Member::named(server, role));
        }
        group
    }

    fn has(&self, server: &Address) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.address == *server || member.name == *server)
    }

    /// Adds a group to a list of them. Servers that list the same node belong together, even if their lists differ.
    fn add_to(mut self, groups: &mut Vec<Self>) {
        let overlaps = |other: &&mut Self| self.members.iter().any(|it| other.has(&it.address));
        let Some(other) = groups.iter_mut().find(overlaps) else {
            return groups.push(self);
        };
        self.members.retain(|member| !other.has(&member.address));
        other.members.append(&mut self.members);
        other.refusing = other.refusing.take().or(self.refusing);
    }
}

/// Returns the groups of the servers that have answered, and the errors of the others.
pub(super) fn discover(context: &CliContext) -> (Vec<Group>, Vec<(Address, ClientError)>) {
    let reports = context.ask_all(&context.servers, |_, it| node_lists::cluster_report(it));
    let mut groups = Vec::new();
    let mut failures = Vec::new();
    for (server, result) in context.servers.iter().zip(reports) {
        match result {
            Ok(stats) => Group::of(context, server, &stats.metrics).add_to(&mut groups),
            Err(error) => failures.push((server.clone(), error)),
        }
    }
    // A listed server gets its row from the group.
    failures.retain(|(server, _)| !groups.iter().any(|group| group.has(server)));
    (groups, failures)
}
