//! Infers the hashing scheme of a quiet cluster from the nodes on which its keys are stored.
//!
//! Stored keys are weaker evidence than requests, because they may be orphans. A mix of schemes is therefore never
//! inferred: it could not be told from one scheme and the stale duplicates of another.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::record::{RebalanceRecord, RebalanceStage};
use crate::client::connection::key_listing::KeyListing;
use crate::client::node_lists;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::cluster::Node;
use crate::cluster::own_keys::is_own_key;
use crate::cluster::placement::{Client, Placement, PlacementRules};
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
fn sample(
    context: &CliContext,
    old: &[Node],
    record: Option<&RebalanceRecord>,
) -> ClientResult<RequestSample> {
    // Items that an interrupted rebalance has migrated are placed by the new list.
    let interrupted = record.filter(|record| record.stage == RebalanceStage::Migrating);
    let is_migrated = |cas| interrupted.is_some_and(|record| cas >= record.cas_range.first);
    let mut sample = RequestSample::default();
    // A listing may be ordered by size and age, so keep the keys with the lowest hashes instead of the first ones.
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
    for (_, index, key) in keys {
        sample.add(index, key);
    }
    Ok(sample)
}

/// Infers the scheme for a change from `old` to `new`.
pub(super) fn infer(
    context: &CliContext,
    [old, new]: [&[Node]; 2],
    record: Option<&RebalanceRecord>,
) -> ClientResult<Inference> {
    let stage = record.map(|record| record.stage);
    let sample = sample(context, old, record)?;
    let nodes_by_key = sample.nodes_by_key();
    let keys: Vec<&[u8]> = nodes_by_key.keys().copied().collect();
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
    let repeated_count = nodes_by_key
        .values()
        .filter(|nodes| nodes.len() > 1)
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

/// A scheme whose clients would find most of the stored keys, and clearly more than those of `named`. Unlike [`infer`],
/// this ignores the orphans of keys that clients have written again.
pub(super) fn better_scheme(
    context: &CliContext,
    nodes: &[Node],
    record: &RebalanceRecord,
    named: &PlacementRules,
) -> ClientResult<Option<PlacementRules>> {
    let sample = sample(context, nodes, Some(record))?;
    let keys = sample.nodes_by_key();
    if keys.len() < KEY_COUNT_MIN {
        return Ok(None);
    }
    let hit_count = |rules: &PlacementRules| {
        let placements = placements(rules, nodes);
        let hits = keys.iter().filter(|(key, stored_on)| {
            let mut owners = placements.iter().filter_map(|it| it.owner(key));
            owners.any(|owner| stored_on.contains(&owner))
        });
        hits.count()
    };
    let unhashed = match sample.identify(nodes, &named.unhashed) {
        FoundClients::Known(rules) => rules.unhashed,
        _ => named.unhashed.clone(),
    };
    let candidates = Client::ALL.iter().map(|&client| PlacementRules {
        clients: vec![client],
        unhashed: unhashed.clone(),
    });
    // A wrong scheme finds up to about half of the keys by chance, and a few more in a small sample.
    let hit_count_min =
        (hit_count(named) + keys.len() / 4).max(keys.len() * 3 / 5) + KEY_COUNT_MIN / 4;
    let best = candidates.min_by_key(|rules| Reverse(hit_count(rules)));
    Ok(best.filter(|rules| hit_count(rules) >= hit_count_min))
}

fn placements(rules: &PlacementRules, nodes: &[Node]) -> Vec<Placement> {
    let placement = |client: &_| Placement::new(*client, nodes, &rules.unhashed);
    rules.clients.iter().map(placement).collect()
}

/// Whether the schemes map nearly all of these keys to the same node.
fn agree(rules: &PlacementRules, nodes: &[Node], keys: &[&[u8]]) -> bool {
    let placements = placements(rules, nodes);
    let is_agreed = |key: &&&[u8]| {
        let mut pairs = placements.windows(2);
        pairs.all(|pair| pair[0].owner(key) == pair[1].owner(key))
    };
    keys.iter().filter(is_agreed).count() * 100 >= keys.len() * AGREEMENT_PERCENT_MIN
}
