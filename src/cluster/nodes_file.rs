//! The formats of the node list file (`--cluster-file`) and of the state file (`--cluster-state`).
//!
//! ```text
//! # comment
//! version 7
//! cache-1.example|10.0.0.1|11211
//! cache-2.example|10.0.0.2|11211
//! 10.0.0.3:11211
//! ```
//!
//! A changed list is rejected unless it has a higher `version`. Without that line, the version is derived from the
//! modification time of the file, so that daemons that share a file use the same version. Distribute such a file
//! with a tool that preserves the time, such as `rsync -t`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use aws_lc_rs::digest::{SHA256, digest};

use super::node_list::{Node, NodeList, VERSION_MAX, parse_version};

/// Largest file, in bytes.
pub const LISTING_SIZE_MAX: u64 = 1 << 20;

/// 2026-01-01 in Unix time. A version that is derived from a timestamp counts the seconds since this date, so that it
/// fits in 31 bits. `version_at` caps such versions at half of the 31-bit range, which they reach in 2060.
const EPOCH_UNIX_S: u64 = 1_767_225_600;

/// The start of a state file's first line, which continues with the cluster name. This is format 2, whose checksum
/// covers all lines before the checksum line.
const TITLE: &str = "larder cluster list 2 ";

/// The first line of format 1, which has no cluster name and whose checksum covers only the list.
const TITLE_1: &str = "larder cluster list 1";

/// The first line of a legacy state file, written by releases whose nodes agreed on the list by gossip.
const TITLE_GOSSIP: &str = "larder cluster state 1";

/// The length of the checksum, in hex digits.
const SUM_SIZE: usize = 16;
const SUM_SIZE_GOSSIP: usize = 64;

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NodesFile {
    version: Option<u32>,
    nodes: Vec<Node>,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ListingError {
    /// The 1-based line number, or 0 if the error concerns the whole file.
    pub line: usize,
    pub reason: String,
}

impl ListingError {
    pub(super) fn whole(reason: impl fmt::Display) -> Self {
        Self {
            line: 0,
            reason: reason.to_string(),
        }
    }
}

impl fmt::Display for ListingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => f.write_str(&self.reason),
            line => write!(f, "line {line}: {}", self.reason),
        }
    }
}

impl std::error::Error for ListingError {}

/// Yields the non-empty lines of a file with their 1-based line numbers, after stripping comments.
pub(super) fn entries(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default());
    (1..)
        .zip(lines.map(str::trim))
        .filter(|(_, entry)| !entry.is_empty())
}

impl NodesFile {
    pub fn parse(text: &str) -> Result<Self, ListingError> {
        let mut file = Self {
            version: None,
            nodes: Vec::new(),
        };
        for (line, entry) in entries(text) {
            let wrong = |reason: String| ListingError { line, reason };
            if let Some(version) = entry.strip_prefix("version") {
                let version = parse_version(version).map_err(|e| wrong(e.to_string()))?;
                if file.version.replace(version).is_some() {
                    return Err(wrong("duplicate version".to_owned()));
                }
                continue;
            }
            // Do not quote the line. The error is logged, and the line may contain a secret if the wrong file was
            // given.
            let node = Node::parse_entry_or_address(entry).map_err(|e| wrong(e.to_string()))?;
            if file.nodes.iter().any(|other| other.is_same_node(&node)) {
                return Err(wrong(format!("duplicate node {entry:?}")));
            }
            file.nodes.push(node);
        }
        // Checks that the list can be served under any version.
        NodeList::new(VERSION_MAX, file.nodes.clone()).map_err(ListingError::whole)?;
        Ok(file)
    }

    /// Returns the list to serve after `last`. `modified_unix_s` is the modification time of the file.
    pub fn node_list(
        self,
        last: Option<&NodeList>,
        modified_unix_s: u64,
    ) -> Result<NodeList, ListingError> {
        let version = self.version.unwrap_or_else(|| version_at(modified_unix_s));
        let node_list = NodeList::new(version, self.nodes).map_err(ListingError::whole)?;
        let Some(last) = last.filter(|last| version <= last.version()) else {
            return Ok(node_list);
        };
        let is_same = node_list.nodes() == last.nodes();
        match self.version {
            None if is_same => Ok(last.clone()),
            // The file was replaced by an older one, or the clock was set back.
            None => Ok(node_list.with_version(last.version().saturating_add(1))),
            Some(_) if node_list == *last => Ok(node_list),
            Some(_) => Err(ListingError::whole(format!(
                "version {version} is not above {}, which was served before; clients would ignore it",
                last.version()
            ))),
        }
    }
}

/// Converts a time to a version: the seconds since 2026, but at least 2, because version 1 means that a daemon knows
/// only itself.
pub(super) fn version_at(unix_s: u64) -> u32 {
    let time = unix_s.saturating_sub(EPOCH_UNIX_S);
    u32::try_from(time).unwrap_or(0).clamp(2, VERSION_MAX / 2)
}

/// Reason why a state file cannot be used.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum StateError {
    #[error("larderd has not written this file")]
    Foreign,
    #[error("a later version of larderd has written this file")]
    LaterFormat,
    #[error("the file is incomplete or damaged")]
    Damaged,
}

/// Text of the state file. `cluster` is the prefix in etcd, or empty.
pub fn encode_state(node_list: &NodeList, cluster: &str) -> String {
    let node_list = node_list.encode();
    let body = format!("{TITLE}{cluster}\n{}", String::from_utf8_lossy(&node_list));
    let sum = checksum(&body);
    format!("{body}sha256 {}\n", &sum[..SUM_SIZE])
}

/// Parses a state file of this version or an earlier one. Returns the list and its cluster.
pub fn decode_state(text: &str) -> Result<(NodeList, &str), StateError> {
    let (title, rest) = text.split_once('\n').unwrap_or((text, ""));
    let (list, sum) = rest.rsplit_once("sha256 ").unwrap_or((rest, ""));
    let all = text.strip_suffix(sum).unwrap_or_default();
    let all = all.strip_suffix("sha256 ").unwrap_or_default();
    let (summed, sum_size) = match title {
        TITLE_1 => (list, SUM_SIZE),
        TITLE_GOSSIP => (all, SUM_SIZE_GOSSIP),
        _ if title.starts_with(TITLE) => (all, SUM_SIZE),
        _ if title.starts_with("larder cluster ") => return Err(StateError::LaterFormat),
        "" => return Err(StateError::Damaged),
        _ => return Err(StateError::Foreign),
    };
    if sum.strip_suffix('\n') != Some(&checksum(summed)[..sum_size]) {
        return Err(StateError::Damaged);
    }
    let node_list = match title {
        TITLE_GOSSIP => gossip_list(list),
        _ => NodeList::parse(list.as_bytes()).ok(),
    };
    let cluster = title.strip_prefix(TITLE).unwrap_or_default();
    Ok((node_list.ok_or(StateError::Damaged)?, cluster))
}

/// Extracts the node list from a legacy gossip state file. Any further fields in `data` are ignored.
fn gossip_list(state: &str) -> Option<NodeList> {
    type Member = (String, String, Option<IpAddr>, u16, SocketAddr, u64);
    type Saved = (
        u64,
        u64,
        Option<((u32, u64, u64), u32, BTreeMap<String, Member>)>,
    );
    let data = state.lines().find_map(|line| line.strip_prefix("data "))?;
    let byte = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    let data: Option<Vec<u8>> = data.as_bytes().chunks(2).map(byte).collect();
    let (saved, _) = postcard::take_from_bytes::<Saved>(&data?).ok()?;
    let (_, version, members) = saved.2?;
    let nodes = members.into_values();
    let nodes = nodes.map(|(_, name, ip, port, ..)| Node::new(&name, ip, port).ok());
    NodeList::new(version, nodes.collect::<Option<_>>()?).ok()
}

/// SHA-256 in hexadecimal digits.
fn checksum(text: &str) -> String {
    let hash = digest(&SHA256, text.as_bytes());
    let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    digits.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_list(text: &str, last: Option<&NodeList>, time: u64) -> Result<NodeList, ListingError> {
        NodesFile::parse(text)?.node_list(last, EPOCH_UNIX_S + time)
    }

    #[test]
    fn comments_and_version_are_not_nodes() {
        let text = "# ours\nversion 7\n\nb|10.0.0.2|1 # second\n  a|10.0.0.1|1\n";
        let node_list = node_list(text, None, 0).unwrap();
        let bytes = String::from_utf8(node_list.encode()).unwrap();
        assert_eq!(bytes, "7\na|10.0.0.1|1 b|10.0.0.2|1\n");
    }

    #[test]
    fn a_wrong_file_is_refused_with_its_line() {
        for (text, line) in [
            ("a|10.0.0.1|1\nb|x|1\n", 2),
            ("a|10.0.0.1|1\n\na|10.0.0.2|1\n", 3),
            ("version 0\na||1\n", 1),
            ("version 1\nversion 2\na||1\n", 2),
            ("a||1 b||1\n", 1),
            ("cache-1.example\n", 1),
            ("", 0),
            ("version 3\n", 0),
        ] {
            assert_eq!(node_list(text, None, 0).unwrap_err().line, line, "{text:?}");
        }
    }

    #[test]
    fn the_version_is_the_modification_time_and_never_decreases() {
        let first = node_list("a||1\n", None, 1000).unwrap();
        assert_eq!(first.version(), 1000);
        // The file is rewritten with the same nodes. The version must still change to the new modification time,
        // because that is the version that a daemon started now would serve.
        let same = node_list("a||1\n", Some(&first), 1500).unwrap();
        assert_eq!(same.version(), 1500);
        let changed = node_list("a||1\nb||1\n", Some(&same), 2000).unwrap();
        assert_eq!(changed.version(), 2000);
        // The clock was set back.
        let older = node_list("a||1\nb||1\n", Some(&changed), 1990).unwrap();
        assert_eq!(older.version(), 2000);
        let older = node_list("b||1\n", Some(&changed), 1990).unwrap();
        assert_eq!(older.version(), 2001);
        // The modification time is before 2026, from which time-based versions are counted.
        let old = NodesFile::parse("a||1\n")
            .unwrap()
            .node_list(None, 0)
            .unwrap();
        assert_eq!(old.version(), 2);
    }

    #[test]
    fn a_configured_version_is_used_and_must_increase() {
        let first = node_list("version 5\na||1\n", None, 1000).unwrap();
        assert_eq!(first.version(), 5);
        assert_eq!(
            node_list("version 5\na||1\n", Some(&first), 9),
            Ok(first.clone())
        );
        assert!(node_list("version 5\nb||1\n", Some(&first), 9).is_err());
        assert!(node_list("version 4\na||1\n", Some(&first), 9).is_err());
        let next = node_list("version 6\nb||1\n", Some(&first), 9).unwrap();
        assert_eq!(next.version(), 6);
    }

    #[test]
    fn a_state_file_is_read_only_if_it_is_complete() {
        let node_list = node_list("version 5\na|10.0.0.1|1\nb||1\n", None, 0).unwrap();
        let text = encode_state(&node_list, "/larder");
        assert_eq!(decode_state(&text), Ok((node_list, "/larder")));
        let title_size = text.find('\n').unwrap();
        for end in title_size..text.len() {
            assert_eq!(
                decode_state(&text[..end]),
                Err(StateError::Damaged),
                "{end}"
            );
        }
        let other_list = text.replace("5\na", "6\na");
        assert_eq!(decode_state(&other_list), Err(StateError::Damaged));
    }

    #[test]
    fn files_that_larderd_has_not_written_are_recognized() {
        for (text, error) in [
            ("", StateError::Damaged),
            ("version 5\na||1\n", StateError::Foreign),
            ("larder cluster list 3\n", StateError::LaterFormat),
        ] {
            assert_eq!(decode_state(text), Err(error), "{text:?}");
        }
    }
}
