//! The progress record of a rebalance, which is stored on every node.
//!
//! The record lets the next `larder cluster` process finish an interrupted rebalance, or shows that orphaned keys may
//! exist. The record is stored twice: as an item, which survives a restart whenever the migrated items do, and as a
//! `config set` entry, which cannot be evicted.

use super::super::connection::text;
use super::detect_placement::Certainty;
use super::rules::cas_range::MigrationCasRange;
use super::rules::channel::{NodeIndex, RequestChannel, StoreIf};
use crate::cluster::own_keys::{NODE_CHANGE, NODE_CHANGE_RECORD};
use crate::util::named_enum::named_enum;

const AGE_MAX_US: u64 = 24 * 60 * 60 * 1_000_000;

/// The format version, which is the record's first word. Records of an earlier release start with a CAS value instead.
const FORMAT_VERSION: &str = "2";

named_enum! {
    #[derive(Default, Ord, PartialOrd)]
    pub(super) enum RebalanceStage {
        /// Keys are being migrated. Clients do not use the migrated items yet.
        Migrating = "copying",
        /// All keys have been migrated, and the new list is published or about to be.
        Published = "published",
        /// All clients have the new list, and the orphaned keys are being deleted.
        Cleaning = "cleaning",
        /// The rebalance has finished, and has left each item on the nodes of all hashing schemes. The record has only
        /// the starting CAS value of the node that stores it.
        Duplicates = "duplicates",
        /// Orphaned keys remain, and it is unknown which ones they are.
        #[default]
        OrphansLeft = "old-copies",
    }
}

/// The progress of a rebalance. The default record says only that orphaned keys may exist.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct RebalanceRecord {
    pub(super) stage: RebalanceStage,
    pub(super) cas_range: MigrationCasRange,
    /// For each node, the value of its CAS counter when the migration began, so that later client writes can be
    /// recognized by a higher CAS value. 0 if the node has lost its items since or was unreachable, and `None` if it
    /// had failed and replica nodes stand in for it.
    pub(super) start_cas_values: Vec<Option<u64>>,
    /// The node lists and hashing schemes, as written by `encode_lists`. The state machine does not interpret them.
    pub(super) lists: Vec<u8>,
}

impl RebalanceRecord {
    /// Whether the next coordinator must finish this rebalance.
    pub(super) fn is_unfinished(&self) -> bool {
        matches!(
            self.stage,
            RebalanceStage::Published | RebalanceStage::Cleaning
        )
    }

    /// The record after the operator has given up before the list was published. The next rebalance or cleanup then
    /// deletes any migrated items that remain. Without a known scheme, this record may have replaced one of earlier
    /// duplicates.
    pub(super) fn abandoned(self, certainty: Certainty) -> Self {
        let stage = match certainty {
            Certainty::Unknown => RebalanceStage::OrphansLeft,
            Certainty::Named | Certainty::Seen => RebalanceStage::Migrating,
        };
        Self { stage, ..self }
    }

    pub(super) fn start_cas(&self, node: NodeIndex) -> Option<u64> {
        self.start_cas_values.get(node).copied().flatten()
    }

    /// Which of the first `count` nodes had failed when the rebalance began.
    pub(super) fn failed_nodes(&self, count: usize) -> Vec<NodeIndex> {
        // Earlier releases leave out trailing nodes that were unreachable.
        let has_failed = |node: &NodeIndex| self.start_cas(*node).is_none();
        (0..count).filter(has_failed).collect()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let stage = self.stage.name();
        let MigrationCasRange { first, next } = self.cas_range;
        let mut head = format!("{FORMAT_VERSION} {stage} {first} {next}");
        for start_cas in &self.start_cas_values {
            head += &start_cas.map_or_else(|| " -".to_owned(), |cas| format!(" {cas}"));
        }
        [head.as_bytes(), b"\n", &self.lists].concat()
    }

    /// Parses a record. If its format is unknown, the result says only that orphaned keys may exist. The same goes for
    /// an interrupted rebalance that is more than a day old, because nodes may have been down in the meantime.
    pub(super) fn parse(bytes: &[u8], unix_us: u64) -> Self {
        let record = Self::parse_known(bytes).unwrap_or_default();
        let is_old = unix_us > record.cas_range.next.saturating_add(AGE_MAX_US);
        match is_old && record.stage != RebalanceStage::Duplicates {
            true => Self::default(),
            false => record,
        }
    }

    fn parse_known(bytes: &[u8]) -> Option<Self> {
        let end = memchr::memchr(b'\n', bytes)?;
        let head = text(&bytes[..end]);
        let mut words = head.split(' ');
        if words.next() != Some(FORMAT_VERSION) {
            return None;
        }
        let name = words.next()?;
        let mut stages = RebalanceStage::ALL.into_iter();
        let stage = stages.find(|stage| stage.name() == name)?;
        if stage == RebalanceStage::OrphansLeft {
            return None;
        }
        let cas_range = MigrationCasRange {
            first: words.next()?.parse().ok()?,
            next: words.next()?.parse().ok()?,
        };
        Some(Self {
            stage,
            cas_range,
            start_cas_values: words.map(|word| word.parse().ok()).collect(),
            lists: bytes[end + 1..].to_vec(),
        })
    }

    pub(super) async fn store(&self, channel: &RequestChannel, node: NodeIndex) {
        let bytes = self.encode();
        channel.set_entry(node, NODE_CHANGE, bytes.clone()).await;
        channel
            .store(node, NODE_CHANGE_RECORD, bytes, StoreIf::Always, 0)
            .await;
    }

    /// Reads the progress record from each of these nodes, and returns the one that applies to the cluster.
    ///
    /// A stage begins only after it has been recorded on every node, so if the stages differ, the earliest one applies.
    /// If the nodes disagree on which rebalance is in progress, some nodes were down when a rebalance finished. In that
    /// case the returned record says only that orphaned keys may exist.
    pub(super) async fn find(channel: &RequestChannel, nodes: &[NodeIndex]) -> Option<Vec<u8>> {
        let mut found: Vec<(Self, Vec<u8>)> = Vec::new();
        let mut is_mixed = false;
        for &node in nodes {
            // Config entries do not survive a restart, so fall back to the item.
            let bytes = match channel.entry(node, NODE_CHANGE).await {
                None => channel
                    .get(node, NODE_CHANGE_RECORD.to_vec())
                    .await
                    .map(|(_, value)| value),
                entry => entry,
            };
            match bytes {
                // An empty entry means that the record was removed from this node.
                Some(bytes) if bytes.is_empty() => is_mixed = true,
                Some(bytes) => found.push((Self::parse(&bytes, 0), bytes)),
                None => {}
            }
        }
        let is_same =
            |pair: &[(Self, Vec<u8>)]| pair[0].0.cas_range.first == pair[1].0.cas_range.first;
        is_mixed |= !found.windows(2).all(is_same);
        let (_, bytes) = found.into_iter().min_by_key(|(record, _)| record.stage)?;
        Some(match is_mixed {
            true => Self::default().encode(),
            false => bytes,
        })
    }

    pub(super) async fn remove(channel: &RequestChannel, node: NodeIndex) {
        channel.set_entry(node, NODE_CHANGE, Vec::new()).await;
        if let Some((cas, _)) = channel.get(node, NODE_CHANGE_RECORD.to_vec()).await {
            channel
                .delete(node, vec![(NODE_CHANGE_RECORD.to_vec(), cas)])
                .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::own_keys::is_unfinished_record;

    #[test]
    fn records_round_trip_and_unknown_ones_mean_orphaned_keys() {
        const NOW: u64 = 1_766_000_000_000_000;
        let record = RebalanceRecord {
            stage: RebalanceStage::Published,
            cas_range: MigrationCasRange {
                first: NOW,
                next: NOW + 9,
            },
            start_cas_values: vec![Some(7), None, Some(0)],
            lists: b"old\n\nnew".to_vec(),
        };
        assert_eq!(RebalanceRecord::parse(&record.encode(), NOW), record);
        for stage in RebalanceStage::ALL {
            let record = RebalanceRecord {
                stage,
                ..record.clone()
            };
            assert_eq!(
                is_unfinished_record(&record.encode()),
                record.is_unfinished()
            );
        }
        let late = RebalanceRecord::parse(&record.encode(), NOW + 2 * AGE_MAX_US);
        assert_eq!(late.stage, RebalanceStage::OrphansLeft);
        let released =
            b"4613483840924403992 4613483840924404000 1766000000\nketama\n2\na|1.2.3.4|1\n";
        for other in [&released[..], b"3 published 1\n", b"2 published x\n", b"2"] {
            assert_eq!(
                RebalanceRecord::parse(other, NOW).stage,
                RebalanceStage::OrphansLeft
            );
        }
    }
}
