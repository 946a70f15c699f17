//! Measures which share of a node's replicated items its peers lack.
//!
//! A link is current once the peer has answered every change, also if it has refused or since evicted the item. No
//! counter tells whether the primary still has such an item. So this file lists some keys of the primary, and looks
//! them up with `me`, which counts as no access.

use std::time::Instant;

use super::{Node, StatusArgs};
use crate::client::connection::key_listing::KeyListing;
use crate::client::rebalance::replicas::ReplicationRules;
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult};
use crate::client::{node_lists, parallel};
use crate::cluster::own_keys::is_own_key;
use crate::protocol::client::{is_key, push_request};

/// The size of a sample, and the smallest that counts if replicated keys are rare and the listing is cut short.
const KEY_COUNT_MAX: usize = 500;
const KEY_COUNT_MIN: usize = 20;

/// A key, with the positions of its nodes.
struct SampledKey {
    key: Vec<u8>,
    primary: usize,
    replica: usize,
}

/// Returns the percentage of missing replicas for each of `primaries`, which are positions in `nodes`.
pub(super) fn missing_percents(
    context: &CliContext,
    nodes: &[Node],
    primaries: &[usize],
    options: &StatusArgs,
) -> ClientResult<Vec<usize>> {
    let samples = parallel::map(primaries, |&primary| {
        let address = &nodes[primary].member.address;
        sample(context, nodes, primary, options).map_err(|error| error.at(address))
    });
    let samples = samples.into_iter().collect::<ClientResult<Vec<_>>>()?;
    let keys = samples.iter().flatten().collect();
    let missing = select(context, nodes, keys, |key| key.replica, false)?;
    // The others have been deleted since the listing.
    let missing = select(context, nodes, missing, |key| key.primary, true)?;
    let percent = |(primary, sample): (&usize, &Vec<SampledKey>)| {
        let count = missing.iter().filter(|it| it.primary == *primary).count();
        (100 * count).div_ceil(sample.len().max(1))
    };
    Ok(primaries.iter().zip(&samples).map(percent).collect())
}

fn sample(
    context: &CliContext,
    nodes: &[Node],
    primary: usize,
    options: &StatusArgs,
) -> ClientResult<Vec<SampledKey>> {
    let address = &nodes[primary].member.address;
    let position = |address: &Address| nodes.iter().position(|it| it.member.address == *address);
    if nodes[primary].cluster().is_some_and(|it| it.pair.is_some()) {
        let standby = (0..nodes.len()).find(|other| *other != primary);
        return list_keys(context, address, primary, options, |_| standby);
    }
    let mut connection = context.connect_to(address)?;
    let list = node_lists::served(&mut connection)?;
    let map = ReplicationRules::read(&mut connection)?.map(list.nodes());
    let addresses = list.nodes().iter().map(node_lists::address);
    let positions: Vec<_> = addresses.map(|it| position(&it)).collect();
    list_keys(context, address, primary, options, |key| {
        let found = map.find(key)?;
        positions[found.replica].filter(|_| positions[found.primary] == Some(primary))
    })
}

fn list_keys(
    context: &CliContext,
    address: &Address,
    primary: usize,
    options: &StatusArgs,
    replica_of: impl Fn(&[u8]) -> Option<usize>,
) -> ClientResult<Vec<SampledKey>> {
    let mut listing = KeyListing::begin(context, address)?;
    let deadline = Instant::now() + context.access.timeout / 4;
    let mut keys = Vec::new();
    while keys.len() < KEY_COUNT_MAX
        && let Some(item) = listing.next()?
    {
        if is_key(&item.key)
            && !is_own_key(&item.key)
            && let Some(replica) = replica_of(&item.key)
        {
            keys.push(SampledKey {
                key: item.key,
                primary,
                replica,
            });
        }
        if Instant::now() < deadline || options.wait && keys.len() < KEY_COUNT_MIN {
            continue;
        }
        if keys.len() < KEY_COUNT_MIN {
            return Err(ClientError::ConditionFailed(
                "too few replicated keys were listed in time; use --wait",
            ));
        }
        break;
    }
    Ok(keys)
}

/// Returns the keys that their node has, or those that it lacks.
fn select<'k>(
    context: &CliContext,
    nodes: &[Node],
    mut keys: Vec<&'k SampledKey>,
    node_of: fn(&SampledKey) -> usize,
    is_present: bool,
) -> ClientResult<Vec<&'k SampledKey>> {
    keys.sort_by_key(|key| node_of(key));
    let groups = keys.chunk_by(|one, other| node_of(one) == node_of(other));
    let selected = parallel::map(groups, |group| {
        let address = &nodes[node_of(group[0])].member.address;
        let found = context.ask(address, |connection| look_up(connection, group));
        let pairs = group.iter().zip(found.map_err(|error| error.at(address))?);
        let selected = pairs.filter(|(_, is_found)| *is_found == is_present);
        Ok(selected.map(|(key, _)| *key).collect())
    });
    let selected: ClientResult<Vec<Vec<_>>> = selected.into_iter().collect();
    Ok(selected?.concat())
}

fn look_up(connection: &mut ClientConnection, keys: &[&SampledKey]) -> ClientResult<Vec<bool>> {
    let mut requests = Vec::new();
    for sampled in keys {
        push_request(&mut requests, "me KEY", &sampled.key);
    }
    connection.send(&requests)?;
    let is_found = |_| match connection.line()? {
        line if line.starts_with(b"ME ") => Ok(true),
        line if line == b"EN" => Ok(false),
        line => Err(ClientError::unexpected(&line)),
    };
    keys.iter().map(is_found).collect()
}
