//! Chooses the one hashing scheme for which keys are migrated, or asks the operator for it.

use super::detect_placement::{Certainty, KnownClients, names, sample_nodes, shows_clients};
use super::replicas::ReplicationRules;
use super::stored_keys::StoredKeys;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::cluster::Node;
use crate::cluster::placement::{Client, Placement, PlacementRules};
use crate::cluster::rebalance::{Plan, Scheme};
use crate::cluster::request_sample::RequestSample;

/// The number of keys with which schemes are compared.
const PROBE_KEY_COUNT: usize = 2000;

/// If fewer of the stored keys are where the named scheme looks for them, the name is probably wrong.
const FOUND_PERCENT_MIN: usize = 60;

/// A question names at most this many likely schemes.
const LIKELY_COUNT_MAX: usize = 6;

/// The scheme for a change from `old` to `new`, which are equal for a cleanup.
pub(super) fn choose(
    context: &CliContext,
    [old, new]: [&[Node]; 2],
    replication: &ReplicationRules,
) -> ClientResult<Scheme> {
    let mut samples = sample_nodes(context, &Plan::nodes_of(old, new))?;
    if samples
        .drain(old.len()..)
        .any(|added| shows_clients(&added))
    {
        return Err(ClientError::ConditionFailed(
            "clients use a node that the list does not have, so its items cannot be replaced",
        ));
    }
    let requests: RequestSample = samples.into_iter().collect();
    let KnownClients {
        mut rules,
        certainty,
    } = match KnownClients::from_requests(context, old, &requests) {
        Err(ClientError::Declined(words)) if context.placements.is_empty() && old != new => {
            return Err(ClientError::Declined(format!(
                "{words}; --no-move changes only the list"
            )));
        }
        known => known?,
    };
    let agrees = |rules: &PlacementRules| [old, new].into_iter().all(|nodes| agree(rules, nodes));
    if certainty == Certainty::Unknown && !agrees(&rules) {
        let stored = StoredKeys::sample(context, old)?;
        let found = stored.identify(&context.unhashed);
        rules = (found.filter(|found| requests.contradiction(old, found).is_none())).ok_or_else(
            || {
                question(
                    "too few requests to detect the hashing scheme",
                    &stored.best_schemes(&context.unhashed).0,
                )
            },
        )?;
    }
    if !agrees(&rules) {
        return Err(match context.placements.is_empty() {
            true => question(
                "several hashing schemes fit, and they would move different keys",
                &rules.clients,
            ),
            false => ClientError::Declined(format!(
                "{} would move different keys. Name one scheme with --placement only if all clients use it. To change \
                 the list, use --no-move if clients use several; such a cluster cannot be cleaned. Nothing was changed",
                names(&rules)
            )),
        });
    }
    // Schemes that agree on the owners can differ in their failover.
    let is_replicated =
        |client: &&Client| replication.rules.iter().any(|rule| rule.client == **client);
    let client = *rules
        .clients
        .iter()
        .find(is_replicated)
        .unwrap_or(&rules.clients[0]);
    let unhashed = rules.unhashed;
    if certainty == Certainty::Named
        && StoredKeys::sample(context, old)?.check(client, &unhashed)? < FOUND_PERCENT_MIN
        && old != new
    {
        return Err(ClientError::ConditionFailed(
            "most items are not where the clients of --placement would look for them: the name is wrong, or clients \
             use other node names or a key prefix that they do not hash. If these are orphaned keys, run `larder \
             cluster clean` first. Nothing was changed",
        ));
    }
    let is_same_scheme = |other: Client| {
        let (clients, unhashed) = (vec![client, other], unhashed.clone());
        agree(&PlacementRules { clients, unhashed }, old)
    };
    let replicated = replication
        .rules
        .iter()
        .filter(|rule| is_same_scheme(rule.client));
    Ok(Scheme {
        client,
        replicated: replicated
            .map(|rule| rule.prefix.clone().into_bytes())
            .collect(),
        unhashed,
    })
}

/// Whether the schemes map keys to the same nodes.
fn agree(rules: &PlacementRules, nodes: &[Node]) -> bool {
    let placement = |client: &Client| Placement::new(*client, nodes, &rules.unhashed);
    let placements: Vec<_> = rules.clients.iter().map(placement).collect();
    let prefixes = || {
        rules
            .unhashed
            .iter()
            .map(Vec::as_slice)
            .chain([&b""[..]])
            .cycle()
    };
    (0..PROBE_KEY_COUNT)
        .zip(prefixes())
        .all(|(number, prefix)| {
            let key = [prefix, format!("key:{number}").as_bytes()].concat();
            placements
                .array_windows()
                .all(|[a, b]| a.owner(&key) == b.owner(&key))
        })
}

fn question(cause: &str, likely: &[Client]) -> ClientError {
    let names: Vec<_> = likely.iter().map(|client| client.name()).collect();
    let values = match names.len() {
        ..=LIKELY_COUNT_MAX => format!("probably {}", names.join(" or ")),
        _ => "such as pymemcache, dalli or ketama (see `larder cluster owner --help`)".to_owned(),
    };
    ClientError::Declined(format!(
        "{cause}: name the clients with --placement, {values}. If they use several schemes, no keys can be \
         migrated or cleaned, and only --no-move changes the list. Nothing was changed"
    ))
}
