//! Finds the server of a key, by `--placement` or by what the cluster knows of its clients' hashing schemes.

use std::cmp::Reverse;

use super::cluster_stats::ClusterStats;
use super::key::{Key, shown};
use super::rebalance::replicas::ReplicationRules;
use super::{Address, CliContext, ClientConnection, ClientError, ClientResult, node_lists};
use crate::cluster::placement::{Client, Placement};
use crate::cluster::{Node, NodeList};
use crate::diagnosis::metrics::cluster::ClusterMetrics;

/// Maps each key to the server that owns it.
pub(super) struct KeyRouter {
    /// Never empty.
    pub(super) servers: Vec<Address>,
    /// The same servers as the hashing schemes see them. Empty for a single server without a scheme.
    pub(super) nodes: Vec<Node>,
    /// The scheme for the keys with each prefix, the longest prefix first.
    schemes: Vec<(Vec<u8>, Placement)>,
}

impl KeyRouter {
    pub(super) fn new(client: Client, nodes: &[Node], unhashed: &[Vec<u8>]) -> Self {
        let placement = Placement::new(client, nodes, unhashed);
        Self::with_schemes(nodes, vec![(Vec::new(), placement)])
    }

    fn with_schemes(nodes: &[Node], mut schemes: Vec<(Vec<u8>, Placement)>) -> Self {
        schemes.sort_by_key(|(prefix, _)| Reverse(prefix.len()));
        Self {
            servers: nodes.iter().map(node_lists::address).collect(),
            nodes: nodes.to_vec(),
            schemes,
        }
    }

    /// Takes the schemes from a node's `stats cluster`: those of its replication rules, and else that of its last
    /// rebalance.
    fn known(cluster: &ClusterMetrics, nodes: &[Node], unhashed: &[Vec<u8>]) -> Self {
        let placement =
            |client, known: &[Vec<u8>]| Placement::new(client, nodes, &[known, unhashed].concat());
        let replication = ReplicationRules::parse(cluster);
        let rules = replication.rules.into_iter().map(|rule| {
            let placement = placement(rule.client, &replication.unhashed);
            (rule.prefix.into_bytes(), placement)
        });
        let last = cluster
            .placement
            .as_deref()
            .and_then(Client::by_name)
            .map(|client| {
                let words = cluster
                    .placement_unhashed_prefixes
                    .iter()
                    .flat_map(|it| it.split(' '));
                let prefixes =
                    words.filter_map(|word| Some(Key::parse(word.as_bytes()).ok()?.to_vec()));
                (Vec::new(), placement(client, &prefixes.collect::<Vec<_>>()))
            });
        Self::with_schemes(nodes, rules.chain(last).collect())
    }

    /// The position of the key's server in [`Self::servers`].
    pub(super) fn index(&self, key: &[u8]) -> ClientResult<usize> {
        if self.servers.len() == 1 {
            return Ok(0);
        }
        let mut schemes = self.schemes.iter();
        let scheme = schemes.find(|(prefix, _)| key.starts_with(prefix));
        scheme.and_then(|(_, it)| it.owner(key)).ok_or_else(|| {
            ClientError::usage(format!(
                "no replication rule or rebalance tells which node has {}; name your client library with --placement, \
                 such as pymemcache, dalli or ketama",
                shown(key)
            ))
        })
    }

    pub(super) fn server(&self, key: &[u8]) -> ClientResult<&Address> {
        Ok(&self.servers[self.index(key)?])
    }
}

impl CliContext {
    pub(super) fn key_router(&self) -> ClientResult<KeyRouter> {
        // Where one scheme has an orphaned key, another may look for a current one.
        if self.placements.len() > 1 {
            return Err(ClientError::usage(
                "this command takes only one --placement; run it once for the keys of each client library",
            ));
        }
        if let Some(&client) = self.placements.first() {
            let nodes = match self.cluster {
                true => node_lists::listed(self)?,
                false => {
                    (self.servers.iter().map(node_lists::node)).collect::<ClientResult<_>>()?
                }
            };
            if nodes.is_empty() {
                return Err(ClientError::NotFound);
            }
            return Ok(KeyRouter::new(client, &nodes, &self.unhashed));
        }
        if self.cluster
            && let Some(router) = self.servers.iter().find_map(|it| self.known_router(it))
        {
            return Ok(router);
        }
        Ok(KeyRouter {
            servers: vec![self.only_server("--placement CLIENT selects the server of a key")?],
            nodes: Vec::new(),
            schemes: Vec::new(),
        })
    }

    /// `None` unless the server lists several nodes, and may be asked for its stats.
    fn known_router(&self, server: &Address) -> Option<KeyRouter> {
        let mut connection = ClientConnection::open(server, &self.access).ok()?;
        let list = node_lists::served(&mut connection).ok()?;
        let cluster = ClusterStats::read_if_any(&mut connection).ok()?.metrics;
        (list.nodes().len() > 1).then(|| KeyRouter::known(&cluster, list.nodes(), &self.unhashed))
    }

    /// Runs a request on the server that owns `key`.
    pub(super) fn ask_for<T>(
        &self,
        key: &[u8],
        request: impl FnOnce(&mut ClientConnection) -> ClientResult<T>,
    ) -> ClientResult<T> {
        let mut connection = self.connect_to(self.key_router()?.server(key)?)?;
        let result = request(&mut connection);
        if matches!(result, Err(ClientError::NotFound)) {
            self.explain_miss(connection);
        }
        result
    }

    pub(super) fn explain_miss(&self, connection: ClientConnection) {
        self.warn_of_other_nodes(Some(connection), "asks the node that has the key");
    }

    /// Says so if the command has covered only a part of the first server's cluster. A connection to it is used up,
    /// because memcached closes a binary one.
    pub(super) fn warn_of_other_nodes(&self, connection: Option<ClientConnection>, effect: &str) {
        if self.cluster {
            return;
        }
        let connect = || ClientConnection::open(&self.servers[0], &self.access).ok();
        let connection = connection.or_else(connect);
        let bytes = connection.and_then(|mut it| it.config(b"cluster").ok()?);
        let list = bytes.and_then(|bytes| NodeList::parse(&bytes).ok());
        let listed = list.map_or(0, |list| list.nodes().len());
        let count = self.servers.len();
        if count < listed {
            self.warn(&format!(
                "this covered only {count} of the cluster's {listed} nodes; --cluster {effect}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::metrics::table::parse;
    use crate::report::figures::Report;

    #[test]
    fn the_longest_rule_decides_and_then_the_last_rebalance() {
        let nodes = ["a||1", "b||1", "c||1"].map(|node| node.parse().unwrap());
        let mut report = Report::default();
        report.add("copies", "s:=dalli,s:x:=ketama");
        let rules_only = KeyRouter::known(&parse(&report), &nodes, &[]);
        assert!(rules_only.index(b"p,q:1").is_err());
        report.add("placement", "pymemcache");
        report.add("placement_unhashed_prefixes", "o: p,q:");
        let router = KeyRouter::known(&parse(&report), &nodes, &[]);
        for (prefix, client, unhashed) in [
            ("s:", Client::Dalli, vec![]),
            ("s:x:", Client::Ketama, vec![]),
            ("p,q:", Client::Pymemcache, vec![b"p,q:".to_vec()]),
        ] {
            let placement = Placement::new(client, &nodes, &unhashed);
            for key in (0..50).map(|number| format!("{prefix}{number}").into_bytes()) {
                assert_eq!(router.index(&key).ok(), placement.owner(&key), "{prefix}");
            }
        }
    }
}
