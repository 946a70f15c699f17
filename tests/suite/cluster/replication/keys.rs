//! A pipelining client for numbered keys. It hashes like a client library, and fails over while a node is stopped.

use std::ops::Range;

use larder::cluster::placement::{Client as HashingScheme, Placement};

use crate::support::{Client, Cluster};

/// Requests that are sent before their replies are read.
const PIPELINE_DEPTH: usize = 500;

/// The keys `PREFIX0`, `PREFIX1` and so on.
#[derive(Clone)]
pub(super) struct Keys {
    pub(super) prefix: &'static str,
    pub(super) scheme: HashingScheme,
    pub(super) numbers: Range<usize>,
}

/// The result of reading keys.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct Reads {
    pub(super) expected: usize,
    pub(super) other: usize,
    pub(super) misses: usize,
}

impl Keys {
    /// Keys that [`super::RULE`] covers.
    pub(super) const fn sessions(numbers: Range<usize>) -> Self {
        Self {
            prefix: "s:",
            scheme: HashingScheme::Gomemcache,
            numbers,
        }
    }

    pub(super) fn write(&self, cluster: &Cluster, value: &str) {
        self.write_with(cluster, || value.to_owned());
    }

    pub(super) fn write_with(&self, cluster: &Cluster, mut next_value: impl FnMut() -> String) {
        let request = |key: &str| {
            let value = next_value();
            format!("set {key} 0 0 {}\r\n{value}\r\n", value.len())
        };
        self.for_each(cluster, request, &mut |client| client.expect("STORED\r\n"));
    }

    pub(super) fn delete(&self, cluster: &Cluster) {
        let request = |key: &str| format!("delete {key}\r\n");
        self.for_each(cluster, request, &mut |client| {
            client.expect("DELETED\r\n");
        });
    }

    pub(super) fn read(&self, cluster: &Cluster, expected: &str) -> Reads {
        let mut reads = Reads::default();
        self.for_each(cluster, |key| format!("mg {key} v\r\n"), &mut |client| {
            let line = client.line();
            if line == "EN" {
                reads.misses += 1;
                return;
            }
            assert!(line.starts_with("VA "), "{line}");
            if client.line() == expected {
                reads.expected += 1;
            } else {
                reads.other += 1;
            }
        });
        reads
    }

    /// Checks that every key has this value, or is a miss for `None`.
    #[track_caller]
    pub(super) fn expect(&self, cluster: &Cluster, value: Option<&str>) {
        let mut wanted = Reads::default();
        match value {
            Some(_) => wanted.expected = self.numbers.len(),
            None => wanted.misses = self.numbers.len(),
        }
        let reads = self.read(cluster, value.unwrap_or_default());
        assert_eq!(reads, wanted, "{}", cluster.logs());
    }

    /// The keys that a client sends to each node.
    pub(super) fn by_node(&self, cluster: &Cluster) -> Vec<Vec<String>> {
        let placement = Placement::new(self.scheme, cluster.node_list().nodes(), &[]);
        let mut keys = vec![Vec::new(); cluster.hosts.len()];
        for number in self.numbers.clone() {
            let key = format!("{}{number}", self.prefix);
            let mut node = placement.owner(key.as_bytes()).expect("a node");
            if !cluster[node].is_up {
                node = placement.next(key.as_bytes(), node).expect("a second node");
            }
            keys[node].push(key);
        }
        keys
    }

    fn for_each(
        &self,
        cluster: &Cluster,
        mut request: impl FnMut(&str) -> String,
        read_reply: &mut dyn FnMut(&mut Client),
    ) {
        let nodes = cluster.hosts.iter().zip(self.by_node(cluster));
        for (server, keys) in nodes.filter(|(_, keys)| !keys.is_empty()) {
            let mut client = server.connect();
            for keys in keys.chunks(PIPELINE_DEPTH) {
                client.send(keys.iter().map(|key| request(key)).collect::<String>());
                for _ in keys {
                    read_reply(&mut client);
                }
            }
        }
    }
}
