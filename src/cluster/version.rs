//! Chooses the version of a node list from DNS, so that all nodes serve the same version.
//!
//! Clients read the list from any node, and only accept a list with a higher version than their own. All daemons must
//! therefore use the same version for the same set of nodes, even though they query DNS at different times. After each
//! lookup, a daemon reads the lists of the other nodes, and [`next_document`] decides:
//!
//! 1. A set of nodes that is already being served keeps the highest version under which it is served.
//! 2. A new set of nodes gets the highest version in use plus one.
//! 3. Only if no other node responds is the version derived from the clock, which keeps the versions of the daemons
//!    close to each other.
//!
//! **Invariant:** while the DNS records are stable and all daemons respond, they all serve the same version after two
//! lookups each.

use std::net::IpAddr;

use larder_base::limits::CONFIG_SIZE_MAX;

use super::node_list::{DocumentError, Node, NodeList, VERSION_MAX};
use super::nodes_file::version_at;

/// Request for the list of a node. The node closes the connection after its reply.
pub const LIST_REQUEST: &[u8] = b"config get cluster\nquit\n";

/// Longest reply to [`LIST_REQUEST`], in bytes.
pub const LIST_REPLY_SIZE_MAX: usize = CONFIG_SIZE_MAX + 64;

/// A higher version than this in another node's list is ignored. Otherwise one faulty node could push all others to
/// [`VERSION_MAX`], after which clients accept no new list. The margin leaves room for 16 million changes.
const OTHER_VERSION_MAX: u32 = VERSION_MAX - (1 << 24);

/// A lower version than this in another node's list is ignored, because version 1 means that the node knows only
/// itself.
const OTHER_VERSION_MIN: u32 = 2;

/// Parses the reply to [`LIST_REQUEST`]. `None` if it is not a complete list.
pub fn read_list_reply(reply: &[u8]) -> Option<NodeList> {
    let text = str::from_utf8(reply).ok()?;
    let (header, rest) = text.split_once('\n')?;
    let list = rest.trim_end().strip_suffix("END")?;
    header.strip_prefix("CONFIG cluster ")?;
    NodeList::parse(list.as_bytes()).ok()
}

/// Lists of other nodes whose version can be used.
fn usable(others: &[NodeList]) -> impl Iterator<Item = &NodeList> + Clone {
    let range = OTHER_VERSION_MIN..=OTHER_VERSION_MAX;
    let others = others.iter();
    others.filter(move |other| range.contains(&other.version()))
}

/// The list with the highest version that this daemon or another node serves.
pub fn newest_list<'l>(last: Option<&'l NodeList>, others: &'l [NodeList]) -> Option<&'l NodeList> {
    usable(others).chain(last).max_by_key(|list| list.version())
}

/// The last known address of a node that currently does not resolve. It is taken from the newest list, so that all
/// daemons use the same one.
pub fn last_address(node: &Node, last: Option<&NodeList>, others: &[NodeList]) -> Option<IpAddr> {
    let lists = usable(others).chain(last);
    let addresses = lists.filter_map(|list| Some((list.version(), list.entry_of(node)?.ip()?)));
    addresses.max().map(|(_, ip)| ip)
}

/// Whether to list a node whose name does not currently resolve. It is listed if this daemon's or another node's list
/// already contains it, or if there is no list yet.
pub fn is_listed(node: &Node, last: Option<&NodeList>, others: &[NodeList]) -> bool {
    let mut lists = usable(others).chain(last).peekable();
    lists.peek().is_none() || lists.any(|list| list.entry_of(node).is_some())
}

/// Builds the list to serve from the result of a lookup. `last` is this daemon's previous list, and `others` are the
/// lists that the other nodes serve.
pub fn next_document(
    nodes: Vec<Node>,
    last: Option<&NodeList>,
    others: &[NodeList],
    now_unix_s: u64,
) -> Result<NodeList, DocumentError> {
    let node_list = NodeList::new(version_at(now_unix_s), nodes)?;
    let others = usable(others);
    let alone = others.clone().next().is_none();
    let served = others.chain(last);
    let is_same = |other: &&NodeList| other.nodes() == node_list.nodes();
    let same = served.clone().filter(is_same).map(NodeList::version).max();
    // If some daemon already serves exactly these nodes, reuse its version. That is not possible in two cases, in which
    // clients would ignore the list: some daemon serves different nodes under that same version, or this daemon has
    // served different nodes under a higher version.
    let is_ignored = |version| {
        let mut different = served.clone().filter(|other| !is_same(other));
        different.any(|other| other.version() == version)
            || last.is_some_and(|last| !is_same(&last) && last.version() > version)
    };
    if let Some(version) = same.filter(|version| !is_ignored(*version)) {
        return Ok(node_list.with_version(version));
    }
    let highest = served.clone().map(NodeList::version).max();
    let next = highest.unwrap_or(0).saturating_add(1);
    let time = if alone { node_list.version() } else { 0 };
    Ok(node_list.with_version(next.max(time)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// 2027-01-01.
    const NOW_UNIX_S: u64 = 1_798_761_600;

    fn node_list(version: u32, names: &str) -> NodeList {
        NodeList::new(version, nodes(names)).unwrap()
    }

    /// A node for each letter.
    fn nodes(names: &str) -> Vec<Node> {
        let node = |name: char| Node::new(&name.to_string(), None, 1).unwrap();
        names.chars().map(node).collect()
    }

    fn version(names: &str, last: Option<&NodeList>, others: &[NodeList]) -> u32 {
        let next = next_document(nodes(names), last, others, NOW_UNIX_S).unwrap();
        assert_eq!(next.nodes(), nodes(names));
        next.version()
    }

    #[test]
    fn the_clock_counts_only_if_no_other_node_answers() {
        let time = version_at(NOW_UNIX_S);
        assert_eq!(version("ab", None, &[]), time);
        // The list of a daemon that knows only itself.
        assert_eq!(version("ab", None, &[node_list(1, "b")]), time);
        assert_eq!(version("ab", None, &[node_list(2, "b")]), 3);
        assert_eq!(version("ab", Some(&node_list(7, "a")), &[]), time);
        assert_eq!(version("ab", Some(&node_list(time, "a")), &[]), time + 1);
        assert_eq!(version("ab", Some(&node_list(7, "ab")), &[]), 7);
    }

    #[test]
    fn nodes_that_are_served_already_keep_their_highest_version() {
        let others = [node_list(7, "ab"), node_list(9, "ab"), node_list(12, "a")];
        assert_eq!(version("ab", None, &others), 9);
        assert_eq!(version("ab", Some(&node_list(8, "a")), &others), 9);
        assert_eq!(version("ab", Some(&node_list(10, "ab")), &others), 10);
        assert_eq!(version("abc", Some(&node_list(8, "a")), &others), 13);
    }

    #[test]
    fn a_version_that_clients_have_with_other_nodes_is_not_used_again() {
        // The nodes changed from "ab" to "a" and back. Another daemon missed both changes, and still serves version 7.
        let others = [node_list(7, "ab")];
        assert_eq!(version("ab", Some(&node_list(8, "a")), &others), 9);
        assert_eq!(version("ab", Some(&node_list(7, "a")), &others), 8);
        let others = [node_list(7, "a")];
        assert_eq!(version("ab", Some(&node_list(7, "ab")), &others), 8);
    }

    #[test]
    fn an_absurd_version_of_another_node_is_ignored() {
        for (absurd, expected) in [
            (OTHER_VERSION_MAX, OTHER_VERSION_MAX + 1),
            (OTHER_VERSION_MAX + 1, 8),
            (VERSION_MAX, 8),
        ] {
            let others = [node_list(absurd, "b"), node_list(7, "a")];
            assert_eq!(version("ab", None, &others), expected);
        }
        let last = node_list(VERSION_MAX, "a");
        assert_eq!(version("ab", Some(&last), &[]), VERSION_MAX);
    }

    #[test]
    fn a_reply_is_a_list_only_if_it_is_complete() {
        let reply = "CONFIG cluster 0 19\r\n7\na||1 b||1\n\r\nEND\r\n";
        assert_eq!(read_list_reply(reply.as_bytes()), Some(node_list(7, "ab")));
        for size in 0..reply.len() - "\r\n".len() {
            assert_eq!(read_list_reply(&reply.as_bytes()[..size]), None, "{size}");
        }
        for reply in ["ERROR\r\n", "CLIENT_ERROR unauthenticated\r\n", "END\r\n"] {
            assert_eq!(read_list_reply(reply.as_bytes()), None, "{reply}");
        }
    }

    proptest! {
        #[test]
        fn daemons_agree_after_two_lookups_with_any_clocks(
            clocks in proptest::collection::vec(0_u64..1 << 32, 4),
            // A daemon looks up one of three lists: name servers disagree for a while after a change.
            // Sometimes no other node answers.
            lookups in proptest::collection::vec((0_usize..4, 0_usize..3, any::<bool>()), 0..40),
        ) {
            const LISTS: [&str; 3] = ["a", "ab", "abc"];
            let mut served: Vec<Option<NodeList>> = vec![None; clocks.len()];
            let mut highest_of_others = 0;
            let last_round = (0..clocks.len()).map(|daemon| (daemon, 2, true));
            let steps = lookups.into_iter().chain(last_round.clone()).chain(last_round);
            for (daemon, list, is_answered) in steps {
                let others = served.iter().flatten().filter(|_| is_answered);
                let others: Vec<NodeList> = others.cloned().collect();
                let last = served[daemon].take();
                let next = next_document(nodes(LISTS[list]), last.as_ref(), &others, clocks[daemon]);
                let next = next.unwrap();
                if let Some(last) = last {
                    let is_newer = next.version() > last.version();
                    prop_assert!(is_newer || next == last, "{next:?} after {last:?}");
                }
                if list != 2 {
                    highest_of_others = next.version().max(highest_of_others);
                }
                served[daemon] = Some(next);
            }
            prop_assert!(served.iter().all(|node_list| *node_list == served[0]), "{served:?}");
            let version = served[0].as_ref().map_or(0, NodeList::version);
            prop_assert!(version > highest_of_others, "{version}, {highest_of_others}");
        }

        #[test]
        fn daemons_agree_on_the_address_of_a_node_that_dns_has_lost(
            // A daemon looks up three names. The second one has one of three addresses, or none.
            lookups in proptest::collection::vec((0_usize..4, 0_u8..4), 1..40),
        ) {
            let mut served: Vec<Option<NodeList>> = vec![None; 4];
            let last_round = (0..4).map(|daemon| (daemon, 0));
            let steps = lookups.into_iter().chain(last_round.clone()).chain(last_round);
            for (daemon, address) in steps {
                let others: Vec<NodeList> = served.iter().flatten().cloned().collect();
                let last = served[daemon].take();
                let mut nodes = nodes("abc");
                let ip = match address {
                    0 => last_address(&nodes[1], last.as_ref(), &others),
                    _ => Some([10, 0, 0, address].into()),
                };
                if let Some(ip) = ip {
                    nodes[1] = nodes[1].clone().with_ip(ip);
                }
                let next = next_document(nodes, last.as_ref(), &others, NOW_UNIX_S).unwrap();
                if let Some(last) = last {
                    let is_newer = next.version() > last.version();
                    prop_assert!(is_newer || next == last, "{next:?} after {last:?}");
                }
                served[daemon] = Some(next);
            }
            prop_assert!(served.iter().all(|node_list| *node_list == served[0]), "{served:?}");
        }
    }
}
