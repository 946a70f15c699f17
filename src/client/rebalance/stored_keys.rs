//! Infers the hashing scheme of a quiet cluster from the nodes on which its keys are stored.
//!
//! Stored keys are weaker evidence than requests, because they may be orphans. A mix of schemes is therefore never
//! inferred: it could not be told from one scheme and the stale duplicates of another.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::nodes::node_lists;
use super::record::{RebalanceRecord, RebalanceStage};
use crate::client::commands::keys::KeyListing;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::cluster::Node;
use crate::cluster::own_keys::is_own_key;
use crate::cluster::placement::{Placement, PlacementRules};
use crate::cluster::request_sample::{FoundClients, OUTLIER_KEY_COUNT, RequestSample};

/// The maximum number of keys in the sample.
const KEY_COUNT_MAX: usize = 5000;

/// The minimum sample size. Even with two nodes, a wrong scheme fits this many keys with a probability of 2^-40.
const KEY_COUNT_MIN: usize = 40;

/// Schemes count as variants of one scheme if they map this percentage of the keys to the same node.
const AGREEMENT_PERCENT_MIN: usize = 95;

/// What the stored keys show.
pub(super) enum Inference {
    Scheme(PlacementRules),
    /// There are too few keys, or they fit several schemes, as the keys of a single node do.
    Ambiguous,
    /// The keys fit no scheme: many are orphaned, or the scheme is not known.
    Unexplained,
}

/// Samples the keys of the nodes in `old`. `record` is the record of an earlier rebalance.
pub(super) fn infer(
    context: &CliContext,
    [old, new]: [&[Node]; 2],
    record: Option<&RebalanceRecord>,
) -> ClientResult<Inference> {
    let stage = record.map(|record| record.stage);
    // Items that an interrupted rebalance has migrated are placed by the new list.
    let interrupted = record.filter(|record| record.stage == RebalanceStage::Migrating);
    let is_migrated = |cas| interrupted.is_some_and(|record| cas >= record.cas_range.first);
    let mut sample = RequestSample::default();
    // A listing is ordered by size and age, so keep the keys with the lowest hashes instead of the first ones.
    let hashes = BuildHasherDefault::<DefaultHasher>::default();
    let mut keys = BTreeSet::new();
    for (index, node) in old.iter().enumerate() {
        let address = node_lists::address(node);
        context.progress.show(format!("{address}: listing keys"));
        let mut listing = match KeyListing::begin(context, &address) {
            Err(ClientError::Connect { .. }) => {
                sample.add_down_node(index);
                continue;
            }
            listing => listing.map_err(|error| error.at(&address))?,
        };
        while let Some(item) = listing.next()? {
            if !is_own_key(&item.key) && !is_migrated(item.cas) {
                keys.insert((hashes.hash_one(&item.key), index, item.key));
            }
            if keys.len() > KEY_COUNT_MAX {
                keys.pop_last();
            }
        }
    }
    for (_, index, key) in &keys {
        sample.add(*index, key.clone());
    }
    let keys: Vec<&[u8]> = keys.iter().map(|(_, _, key)| &key[..]).collect();
    let found = match keys.len() {
        KEY_COUNT_MIN.. => sample.identify(old, &context.unhashed),
        _ => FoundClients::TooFew,
    };
    let is_contradicted = |client| {
        let rules = PlacementRules {
            clients: vec![client],
            unhashed: context.unhashed.clone(),
        };
        sample.contradiction(old, &rules).is_some()
    };
    let repeated_count = keys
        .chunk_by(|a, b| a == b)
        .filter(|same| same.len() > 1)
        .count();
    Ok(match found {
        FoundClients::Known(rules) if agree(&rules, old, &keys) && agree(&rules, new, &keys) => {
            Inference::Scheme(rules)
        }
        _ if stage == Some(RebalanceStage::Duplicates) => Inference::Ambiguous,
        FoundClients::Unknown { best, .. } if is_contradicted(best) => Inference::Unexplained,
        // An edit of a file or DNS leaves orphans without a record. A migration for all schemes would spread them.
        _ if stage.is_none() && repeated_count > OUTLIER_KEY_COUNT => Inference::Unexplained,
        _ => Inference::Ambiguous,
    })
}

/// Whether the schemes map nearly all of these keys to the same node.
fn agree(rules: &PlacementRules, nodes: &[Node], keys: &[&[u8]]) -> bool {
    let placement = |client: &_| Placement::new(*client, nodes, &rules.unhashed);
    let placements: Vec<_> = rules.clients.iter().map(placement).collect();
    let is_agreed = |key: &&&[u8]| {
        let mut pairs = placements.windows(2);
        pairs.all(|pair| pair[0].owner(key) == pair[1].owner(key))
    };
    keys.iter().filter(is_agreed).count() * 100 >= keys.len() * AGREEMENT_PERCENT_MIN
}
