//! Infers the hashing scheme of a quiet cluster from the nodes on which its keys are stored.
//!
//! Stored keys are weaker evidence than requests, because they may be orphans.

use crate::client::connection::key_listing::KeyListing;
use crate::client::node_lists;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::cluster::Node;
use crate::cluster::own_keys::is_own_key;
use crate::cluster::placement::{Client, Placement, PlacementRules};
use crate::cluster::rebalance::NodeIndex;
use crate::cluster::request_sample::{FoundClients, RequestSample};
use crate::protocol::client::archive::ListedItem;

/// The maximum number of keys in the sample.
const KEY_COUNT_MAX: usize = 5000;

/// The minimum sample size. Even with two nodes, a wrong scheme fits this many keys with a probability of 2^-40.
const KEY_COUNT_MIN: usize = 40;

/// Visits up to `count_max` items of each node, in the order of a hash table. Returns the nodes that are down.
pub(super) fn visit_items(
    context: &CliContext,
    nodes: &[Node],
    count_max: usize,
    mut visit: impl FnMut(NodeIndex, ListedItem),
) -> ClientResult<Vec<NodeIndex>> {
    let mut down = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let address = node_lists::address(node);
        let mut listing = match KeyListing::begin(context, &address) {
            Err(error) if error.is_connection_lost() => {
                down.push(index);
                continue;
            }
            listing => listing.map_err(|error| error.at(&address))?,
        };
        context.progress.show(format!("{address}: listing keys"));
        for _ in 0..count_max {
            match listing.next()? {
                None => break,
                Some(item) if is_own_key(&item.key) => {}
                Some(item) => visit(index, item),
            }
        }
    }
    Ok(down)
}

/// Some of the keys of a cluster, each with its nodes.
pub(super) struct StoredKeys<'n> {
    nodes: &'n [Node],
    sample: RequestSample,
}

impl<'n> StoredKeys<'n> {
    pub(super) fn sample(context: &CliContext, nodes: &'n [Node]) -> ClientResult<Self> {
        let mut sample = RequestSample::default();
        let count_max = KEY_COUNT_MAX.div_ceil(nodes.len());
        for index in visit_items(context, nodes, count_max, |index, item| {
            sample.add(index, item.key)
        })? {
            sample.add_down_node(index);
        }
        Ok(Self { nodes, sample })
    }

    /// The schemes that explain the keys, if there are enough of them.
    pub(super) fn identify(&self, unhashed: &[Vec<u8>]) -> Option<PlacementRules> {
        match (self.sample.count() >= KEY_COUNT_MIN)
            .then(|| self.sample.identify(self.nodes, unhashed))
        {
            Some(FoundClients::Known(rules)) => Some(rules),
            _ => None,
        }
    }

    /// The percentage of the keys that a client finds. Orphans do not matter if clients have written their keys again.
    fn found_percent(&self, client: Client, unhashed: &[Vec<u8>]) -> usize {
        let placement = Placement::new(client, self.nodes, unhashed);
        let keys = self.sample.nodes_by_key();
        let is_found = |(key, nodes): &(&&[u8], &Vec<usize>)| {
            (placement.owner(key))
                .is_some_and(|owner| nodes.contains(&owner) || self.sample.is_down(owner))
        };
        (100 * keys.iter().filter(is_found).count())
            .checked_div(keys.len())
            .unwrap_or(100)
    }

    /// The schemes under which clients find the most keys, and that percentage.
    pub(super) fn best_schemes(&self, unhashed: &[Vec<u8>]) -> (Vec<Client>, usize) {
        let percents = Client::ALL
            .iter()
            .map(|client| (*client, self.found_percent(*client, unhashed)));
        let percents: Vec<_> = percents.collect();
        let best = percents.iter().map(|it| it.1).max().unwrap_or(0);
        (
            percents
                .iter()
                .filter(|it| it.1 == best)
                .map(|it| it.0)
                .collect(),
            best,
        )
    }

    /// Fails if another scheme clearly fits better than the named one. Returns the percentage of keys that it finds.
    pub(super) fn check(&self, client: Client, unhashed: &[Vec<u8>]) -> ClientResult<usize> {
        let percent = self.found_percent(client, unhashed);
        let count = self.sample.count();
        if count < KEY_COUNT_MIN {
            return Ok(percent);
        }
        let unhashed = self
            .identify(unhashed)
            .map_or_else(|| unhashed.to_vec(), |it| it.unhashed);
        let (clients, best) = self.best_schemes(&unhashed);
        // In a small sample, a wrong scheme finds a few more keys by chance.
        if best < percent + 20 + 100 * (KEY_COUNT_MIN / 4) / count {
            return Ok(percent);
        }
        Err(ClientError::Declined(format!(
            "--placement {} would delete items in use; the stored keys show: {}. Nothing was changed",
            client.name(),
            super::detect_placement::names(&PlacementRules { clients, unhashed })
        )))
    }
}
