//! The node list in etcd (`--cluster-etcd`), and the edits that a node makes to it.
//!
//! ```text
//! PREFIX/nodes              version 7\nNAME|IP|PORT\n...      the whole list, as in --cluster-file
//! PREFIX/running/NAME:PORT  URL of the admin page             exists while the node runs
//! PREFIX/load/NAME:PORT     1200 985 600                      exists while the node runs; see `NodeLoad`
//! PREFIX/removed            NAME|IP|PORT\n...                 the nodes that were removed last, newest first
//! ```
//!
//! A node updates the list with a compare-and-swap, and increments the version. etcd's revision cannot serve as the
//! version, because it counts all writes and goes backwards when etcd is restored from a backup.
//!
//! **Invariant:** the version only increases. If a node reads a list older than its own because etcd was restored, it
//! writes its own list back, [`RESTORE_STEP`] versions higher. No version is thus used for two different lists, even if
//! that node had missed the latest changes. This recovery needs one node that is still running or has its state file.
//! If etcd was emptied, the operator must also create the etcd user of larderd again.
//!
//! A running node that is missing from the list rejoins, unless it was removed deliberately. A deliberate removal also
//! deletes the node's `running` key; see [`removed`].
//!
//! **Invariant:** a former member adds itself only with an empty cache, because clients have changed its keys on other
//! nodes meanwhile; see [`must_flush`]. A node that an administrator adds keeps its items, which a rebalance has just
//! migrated to it.

use super::node_list::{DocumentError, Node, NodeList};

/// How much a node raises the version when it writes its list back after etcd was restored from a backup. The node may
/// have missed the latest changes, and must not reuse their versions. This number exceeds the changes that can happen
/// between two reads of the list.
pub const RESTORE_STEP: u32 = 100;

/// Maximum size of the record of removed nodes, in bytes, which is enough for about 200. Every node reads it with each
/// poll, and autoscaling removes nodes without end.
const REMOVED_SIZE_MAX: usize = 8 << 10;

pub fn list_key(prefix: &str) -> String {
    format!("{prefix}/nodes")
}

/// Key that exists while a node runs.
pub fn running_key(prefix: &str, node: &Node) -> String {
    format!("{prefix}/running/{}:{}", node.name(), node.port())
}

/// Key with the [`NodeLoad`](super::NodeLoad) of a node.
pub fn load_key(prefix: &str, node: &Node) -> String {
    format!("{prefix}/load/{}:{}", node.name(), node.port())
}

/// Key with the record of removed nodes, from which a node without a state file learns that it has been a member.
pub fn removed_key(prefix: &str) -> String {
    format!("{prefix}/removed")
}

/// Change that a node makes to the list.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ListEdit {
    /// No change.
    Follow,
    /// Adds the node, or updates its address.
    Join(Node),
    /// Updates the address of the node if it is listed.
    Return(Node),
    Leave(Node),
    /// An administrator replaces the list. Requires a higher version than that of the current one.
    Replace(NodeList),
}

#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum EditError {
    /// The new list would be invalid or empty.
    #[error(transparent)]
    Document(#[from] DocumentError),
    #[error("the list was changed at the same time")]
    Stale,
}

/// Applies an edit and returns the list to write, or `None` if `found`, the list in etcd, is already up to date.
/// `served` is the last list that this node served.
pub fn edited(
    found: Option<&NodeList>,
    served: Option<&NodeList>,
    edit: &ListEdit,
) -> Result<Option<NodeList>, EditError> {
    let newest = newest(found, served);
    let is_listed = |node| newest.is_some_and(|list| list.entry_of(node).is_some());
    let edit = match edit {
        ListEdit::Return(node) if !is_listed(node) => &ListEdit::Follow,
        _ => edit,
    };
    if *edit == ListEdit::Follow && newest == found {
        return Ok(None);
    }
    let old = newest.map_or(&[][..], NodeList::nodes);
    let nodes = match edit {
        ListEdit::Follow => old.to_vec(),
        ListEdit::Join(node) | ListEdit::Return(node) => with(old, node),
        ListEdit::Leave(node) => without(old, node),
        // Reject a list that has different nodes but no higher version. A list with the same nodes is accepted, because
        // this may be a retry of a change that etcd stored before its reply was lost.
        ListEdit::Replace(new)
            if newest.is_some_and(|old| {
                old.version() >= new.version() && old.nodes() != new.nodes()
            }) =>
        {
            return Err(EditError::Stale);
        }
        ListEdit::Replace(new) => new.nodes().to_vec(),
    };
    let is_restored = newest.is_some() && newest != found;
    let step = if is_restored { RESTORE_STEP } else { 1 };
    let version = newest.map_or(0, NodeList::version).saturating_add(step);
    let new = NodeList::new(version, nodes)?;
    let is_known = !is_restored && found.is_some_and(|found| found.nodes() == new.nodes());
    Ok((!is_known).then_some(new))
}

/// The list that counts: the one in etcd, unless etcd has lost changes.
fn newest<'l>(found: Option<&'l NodeList>, served: Option<&'l NodeList>) -> Option<&'l NodeList> {
    match (found, served) {
        (Some(found), Some(served)) if served.version() >= found.version() && served != found => {
            Some(served)
        }
        (found, served) => found.or(served),
    }
}

/// What is known about a node's past in the cluster.
#[derive(Clone, Copy, Debug)]
pub struct Past<'a> {
    /// This process has been listed, or its state file comes from this cluster.
    pub was_member: bool,
    /// The value of [`removed_key`].
    pub removed: &'a str,
}

/// Whether a node must flush its items before it adds itself: it has been a member, and the newest list lacks it. After
/// etcd was emptied or restored, the newest list is the one that the node has served.
pub fn must_flush(
    node: &Node,
    found: Option<&NodeList>,
    served: Option<&NodeList>,
    past: Past<'_>,
) -> bool {
    let is_missing = newest(found, served).is_some_and(|list| list.entry_of(node).is_none());
    is_missing && (past.was_member || recorded(past.removed).any(|it| it.is_same_node(node)))
}

fn recorded(record: &str) -> impl Iterator<Item = Node> {
    record.lines().filter_map(|line| line.parse().ok())
}

/// Adds nodes to the record of removed nodes, and forgets the oldest ones that no longer fit.
pub fn record_removal(record: &str, nodes: &[&Node]) -> String {
    let earlier = recorded(record).filter(|old| !nodes.iter().any(|node| node.is_same_node(old)));
    let mut text = String::new();
    for node in nodes.iter().copied().cloned().chain(earlier) {
        let line = format!("{node}\n");
        if text.len() + line.len() > REMOVED_SIZE_MAX {
            break;
        }
        text.push_str(&line);
    }
    text
}

/// The nodes that an edit removes deliberately.
pub fn removed<'l>(
    edit: &ListEdit,
    found: Option<&'l NodeList>,
    new: &NodeList,
) -> impl Iterator<Item = &'l Node> {
    let is_on_purpose = matches!(edit, ListEdit::Leave(_) | ListEdit::Replace(_));
    let old = match found {
        Some(found) if is_on_purpose => found.nodes(),
        _ => &[],
    };
    old.iter().filter(|node| new.entry_of(node).is_none())
}

/// Adds a node, replacing any entry with the same name and port.
fn with(nodes: &[Node], node: &Node) -> Vec<Node> {
    let mut nodes = without(nodes, node);
    nodes.push(node.clone());
    nodes
}

fn without(nodes: &[Node], node: &Node) -> Vec<Node> {
    let others = nodes.iter().filter(|other| !other.is_same_node(node));
    others.cloned().collect()
}

/// Value of the list key.
pub fn encode(node_list: &NodeList) -> String {
    let mut text = format!("version {}\n", node_list.version());
    for node in node_list.nodes() {
        text.push_str(&node.to_string());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::nodes_file::NodesFile;
    use super::*;

    fn node(name: &str, last: u8) -> Node {
        Node::new(name, Some([10, 0, 0, last].into()), 11211).unwrap()
    }

    fn list(version: u32, names: &[&str]) -> NodeList {
        let nodes = names.iter().map(|name| node(name, 1)).collect();
        NodeList::new(version, nodes).unwrap()
    }

    #[test]
    fn the_first_node_creates_the_list_and_others_join_it() {
        let join = ListEdit::Join(node("a", 1));
        assert_eq!(edited(None, None, &join), Ok(Some(list(1, &["a"]))));
        let join = ListEdit::Join(node("b", 1));
        let old = list(1, &["a"]);
        let new = list(2, &["a", "b"]);
        assert_eq!(edited(Some(&old), None, &join), Ok(Some(new.clone())));
        assert_eq!(edited(Some(&new), Some(&old), &join), Ok(None));
    }

    #[test]
    fn a_node_with_a_new_address_takes_its_old_place() {
        let old = list(4, &["a", "b"]);
        let moved = edited(Some(&old), None, &ListEdit::Join(node("b", 9)));
        let moved = moved.unwrap().unwrap();
        assert_eq!(moved.nodes(), [node("a", 1), node("b", 9)]);
        assert_eq!(moved.version(), 5);
    }

    #[test]
    fn a_standby_node_only_updates_its_own_entry() {
        let old = list(4, &["a", "b"]);
        let back = |node| edited(Some(&old), None, &ListEdit::Return(node));
        assert_eq!(back(node("c", 1)), Ok(None));
        assert_eq!(back(node("b", 1)), Ok(None));
        let moved = back(node("b", 9)).unwrap().unwrap();
        assert_eq!(moved.nodes(), [node("a", 1), node("b", 9)]);
        assert_eq!(
            edited(None, None, &ListEdit::Return(node("a", 1))),
            Ok(None)
        );
    }

    #[test]
    fn after_a_restore_the_newer_list_is_written_back() {
        let restored = list(3, &["a"]);
        let served = list(7, &["a", "b"]);
        let back = edited(Some(&restored), Some(&served), &ListEdit::Follow);
        assert_eq!(back, Ok(Some(list(107, &["a", "b"]))));
        let empty = edited(None, Some(&served), &ListEdit::Follow);
        assert_eq!(empty, Ok(Some(list(107, &["a", "b"]))));
        let other = edited(Some(&list(7, &["c"])), Some(&served), &ListEdit::Follow);
        assert_eq!(other, Ok(Some(list(107, &["a", "b"]))));
    }

    #[test]
    fn only_administrators_and_leaving_nodes_remove_on_purpose() {
        let old = list(4, &["a", "b"]);
        let new = list(5, &["a"]);
        let removed_by = |edit| {
            removed(&edit, Some(&old), &new)
                .cloned()
                .collect::<Vec<_>>()
        };
        assert_eq!(removed_by(ListEdit::Replace(new.clone())), [node("b", 1)]);
        assert_eq!(removed_by(ListEdit::Leave(node("b", 1))), [node("b", 1)]);
        assert_eq!(removed_by(ListEdit::Join(node("a", 1))), []);
        assert_eq!(removed_by(ListEdit::Follow), []);
    }

    #[test]
    fn only_a_former_member_that_the_newest_list_lacks_must_flush() {
        let own = node("b", 9);
        let record = record_removal("", &[&node("b", 1)]);
        let [with_it, without_it] =
            [&["a", "b"][..], &["a"]].map(|names| move |version| Some(list(version, names)));
        for (case, found, served, was_member, removed, expected) in [
            ("removed", without_it(5), with_it(4), true, "", true),
            ("left", without_it(5), without_it(5), true, "", true),
            ("left, etcd emptied", None, without_it(5), true, "", true),
            ("no state file", without_it(5), None, false, &*record, true),
            ("first start", without_it(5), None, false, "", false),
            (
                "first start, second read",
                without_it(5),
                without_it(5),
                false,
                "",
                false,
            ),
            ("first node", None, None, false, "", false),
            ("restart", with_it(5), with_it(4), true, "", false),
            (
                "added again",
                with_it(6),
                without_it(5),
                true,
                &record,
                false,
            ),
            ("etcd emptied", None, with_it(4), true, "", false),
            (
                "etcd restored",
                without_it(3),
                with_it(4),
                true,
                &record,
                false,
            ),
            ("etcd refilled", without_it(4), with_it(4), true, "", false),
        ] {
            let past = Past {
                was_member,
                removed,
            };
            assert_eq!(
                must_flush(&own, found.as_ref(), served.as_ref(), past),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn the_record_keeps_the_latest_removals_once() {
        let mut record = "a typing error".to_owned();
        for number in 0..1000 {
            record = record_removal(&record, &[&node(&format!("n{number}"), 1), &node("a", 1)]);
        }
        assert!(record.len() <= REMOVED_SIZE_MAX);
        let names: Vec<String> = recorded(&record).map(|it| it.name().to_owned()).collect();
        assert_eq!(names[..4], ["n999", "a", "n998", "n997"]);
    }

    #[test]
    fn a_list_replaces_only_an_older_one() {
        let old = list(4, &["a", "b"]);
        let replace = |version| edited(Some(&old), None, &ListEdit::Replace(list(version, &["c"])));
        assert_eq!(replace(4), Err(EditError::Stale));
        let again = edited(Some(&old), None, &ListEdit::Replace(list(4, &["a", "b"])));
        assert_eq!(again, Ok(None));
        assert_eq!(replace(5), Ok(Some(list(5, &["c"]))));
    }

    #[test]
    fn the_last_node_stays_on_the_list() {
        let old = list(4, &["a"]);
        let left = edited(Some(&old), None, &ListEdit::Leave(node("a", 1)));
        assert_eq!(left, Err(DocumentError::NoNodes.into()));
        assert_eq!(edited(None, None, &ListEdit::Follow), Ok(None));
    }

    #[test]
    fn the_value_has_the_format_of_a_cluster_file() {
        let old = list(4, &["a", "b"]);
        let read = NodesFile::parse(&encode(&old)).unwrap();
        assert_eq!(read.node_list(None, 0), Ok(old));
    }
}
