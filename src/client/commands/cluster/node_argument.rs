//! The new node of `larder cluster join` and `replace`: a full entry of the node list, or `HOST:PORT`.

use std::net::{IpAddr, ToSocketAddrs};
use std::str::FromStr;

use crate::client::{ClientError, ClientResult};
use crate::cluster::Node;
use crate::cluster::node_list::NodeError;

#[derive(Clone, Debug)]
pub(crate) enum NodeArgument {
    /// `NAME|IP|PORT`, which is listed exactly as written.
    Entry(Node),
    /// `HOST:PORT`, which has no IP address yet if the host is a name.
    Address(Node),
}

impl FromStr for NodeArgument {
    type Err = NodeError;

    fn from_str(text: &str) -> Result<Self, NodeError> {
        let node = Node::parse_entry_or_address(text)?;
        if text.contains('|') {
            Ok(Self::Entry(node))
        } else {
            Ok(Self::Address(node))
        }
    }
}

impl NodeArgument {
    /// Returns the node list entry for this argument, given the nodes that are already `listed`.
    pub(super) fn entry(&self, listed: &[Node]) -> ClientResult<Node> {
        match self {
            Self::Entry(node) => Ok(node.clone()),
            Self::Address(node) => complete(node, listed, resolve),
        }
    }
}

fn resolve(node: &Node) -> Result<Vec<IpAddr>, String> {
    let addresses = (node.name(), node.port()).to_socket_addrs();
    let addresses = addresses.map_err(|error| format!("cannot resolve the name: {error}"))?;
    Ok(addresses.map(|address| address.ip()).collect())
}

/// Resolves the IP address of a node. If the same server is already listed, even under another name, returns that
/// entry. A second entry would make the server look like a new node, whose existing items a rebalance deletes.
fn complete(
    node: &Node,
    listed: &[Node],
    resolve: impl Fn(&Node) -> Result<Vec<IpAddr>, String>,
) -> ClientResult<Node> {
    if let Some(entry) = listed.iter().find(|entry| entry.is_same_node(node)) {
        return Ok(entry.clone());
    }
    let name = node.name();
    let port = node.port();
    let refuse = |cause: &str| {
        ClientError::usage(format!(
            "{name}:{port}: {cause}; give its address, as in '{name}|IP|{port}'"
        ))
    };
    let ips = resolve(node).map_err(|cause| refuse(&cause))?;
    let is_same_server = |entry: &&Node| {
        let entry_ips = match entry.ip() {
            Some(ip) => vec![ip],
            None => resolve(entry).unwrap_or_default(),
        };
        entry_ips.iter().any(|ip| ips.contains(ip))
    };
    let mut on_same_port = listed.iter().filter(|entry| entry.port() == port);
    if let Some(entry) = on_same_port.find(is_same_server) {
        return Ok(entry.clone());
    }
    // Many clients support only IPv4.
    let ip = ips.iter().find(|ip| ip.is_ipv4()).or(ips.first());
    let ip = *ip.ok_or_else(|| refuse("the name has no address"))?;
    // Refuse a loopback address in a cluster that spans hosts. This is an easy mistake, because on Debian a host
    // resolves its own name to 127.0.1.1.
    let mut listed_ips = listed.iter().filter_map(Node::ip);
    if ip.is_loopback() && listed_ips.any(|listed| !listed.is_loopback()) {
        return Err(refuse(&format!("other hosts cannot reach it at {ip}")));
    }
    Ok(node.clone().with_ip(ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(address: &str) -> Result<String, String> {
        let listed = ["a|10.0.0.1|11211", "b||11211"].map(|text| text.parse().unwrap());
        let resolve = |node: &Node| {
            let ips: &[&str] = match node.name() {
                "b" => &["10.0.0.2"],
                "c" => &["fd00::3", "10.0.0.3"],
                "own" => &["127.0.1.1"],
                _ => return node.ip().map(|ip| vec![ip]).ok_or("unknown".to_owned()),
            };
            Ok(ips.iter().map(|ip| ip.parse().unwrap()).collect())
        };
        let node = Node::parse_entry_or_address(address).unwrap();
        let entry = complete(&node, &listed, resolve).map_err(|error| error.to_string())?;
        Ok(entry.to_string())
    }

    #[test]
    fn a_new_server_gets_its_ipv4_address_and_a_listed_one_keeps_its_entry() {
        for (address, expected) in [
            ("c:11211", "c|10.0.0.3|11211"),
            ("10.0.0.1:11212", "10.0.0.1|10.0.0.1|11212"),
            ("A:11211", "a|10.0.0.1|11211"),
            ("10.0.0.1:11211", "a|10.0.0.1|11211"),
            ("10.0.0.2:11211", "b||11211"),
        ] {
            assert_eq!(entry(address).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn a_name_without_a_reachable_address_is_refused() {
        for (address, cause) in [("own:11211", "127.0.1.1"), ("missing:11211", "unknown")] {
            let error = entry(address).unwrap_err();
            assert!(
                error.contains(cause) && error.contains("|IP|11211"),
                "{error}"
            );
        }
    }
}
