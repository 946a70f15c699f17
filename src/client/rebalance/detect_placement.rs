//! Detects the hashing schemes of the clients by sampling their requests with `watch`.
//!
//! The sample is evaluated in `cluster/request_sample.rs`. If it is too small, `stored_keys.rs` takes over.

use std::thread;
use std::time::{Duration, Instant};

use super::record::RebalanceRecord;
use super::rules::routes::Routes;
use super::stored_keys::{self, Inference};
use crate::client::commands::inspect::monitor::can_watch_mutations;
use crate::client::connection::reply_error;
use crate::client::key::{Key, shown};
use crate::client::node_lists;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::cluster::Node;
use crate::cluster::own_keys::is_own_key;
use crate::cluster::placement::{Client, PlacementRules};
use crate::cluster::request_sample::{FoundClients, RequestSample, SAMPLE_COUNT_MIN};
use crate::protocol::client::Fields;

/// The bounds of the sampling time. The minimum gives every client a chance to send requests, and the maximum limits
/// the wait for a large enough sample.
const SAMPLE_DURATION_MIN: Duration = Duration::from_secs(1);
const SAMPLE_DURATION_MAX: Duration = Duration::from_secs(3);

/// A single read adds at most this much to the elapsed sampling time. The read timeout is shorter, so a read only takes
/// this long if the process was suspended. Without the cap, a suspension could end the sampling before the buffered
/// requests have been read.
const READ_DURATION_MAX: Duration = Duration::from_millis(150);

/// Sampling a node can stop after this many requests.
const SAMPLE_COUNT: usize = 1000;

/// If a node that is not in the node list gets requests for this many keys, clients are using it. Fewer keys may just
/// be health checks.
const UNLISTED_KEY_COUNT_MIN: usize = 10;

/// The option name that precedes each prefix in [`KnownClients::names`].
const UNHASHED_OPTION: &str = "--unhashed-prefix ";

pub(super) const UNDETECTED: ClientError = ClientError::ConditionFailed(
    "too few requests to detect the hashing scheme, and the stored keys do not show it: name the clients with \
     --placement. Nothing was changed",
);

/// How certain it is that the hashing schemes are the right ones.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Certainty {
    /// Any known scheme may be in use, so orphaned keys cannot be identified.
    Unknown,
    /// The operator has named the schemes or the stored keys show them, and there are too few requests to verify them.
    Named,
    /// The sampled requests confirm the schemes.
    Seen,
}

/// The hashing schemes of the clients, and how certain they are.
#[derive(Clone)]
pub(crate) struct KnownClients {
    pub(crate) rules: PlacementRules,
    pub(crate) certainty: Certainty,
}

impl KnownClients {
    fn new(rules: PlacementRules, certainty: Certainty) -> Self {
        Self { rules, certainty }
    }

    /// Samples the requests to `nodes`, which must be in list order. Schemes named by the operator are accepted unless
    /// the requests contradict them.
    pub(crate) fn find(context: &CliContext, nodes: &[Node]) -> ClientResult<Self> {
        Self::from_requests(context, nodes, &sample_requests(context, nodes)?)
    }

    /// Like [`Self::find`], for a change from `old` to `new`. Checks that no clients use the nodes that will be added,
    /// and falls back to the stored keys. `record` is the record of an earlier rebalance.
    pub(super) fn find_for_change(
        context: &CliContext,
        [old, new]: [&[Node]; 2],
        record: Option<&RebalanceRecord>,
    ) -> ClientResult<Self> {
        let all = Routes::all_nodes(old, new);
        let samples = sample_nodes(context, &all)?;
        let (listed, added) = samples.split_at(old.len());
        if added.iter().any(shows_clients) {
            return Err(ClientError::refused(
                "clients use a node that the list does not have, so its items cannot be replaced",
            ));
        }
        let sample = merge(listed);
        let known = match Self::from_requests(context, old, &sample) {
            // Without migration, a change could turn the orphaned keys of an earlier one into stale values.
            Err(ClientError::Refused(words))
                if record.is_none() && context.placements.is_empty() && old != new =>
            {
                let words = format!("{words}; --no-move changes only the list");
                return Err(ClientError::Refused(words));
            }
            known => known?,
        };
        if known.certainty == Certainty::Named
            && let Some(record) = record
            && let Some(rules) = stored_keys::better_scheme(context, old, record, &known.rules)?
        {
            return Err(ClientError::refused(format!(
                "--placement {} would delete items in use; the stored keys show: {}. Nothing was changed",
                known.names(),
                Self::new(rules, Certainty::Named).names()
            )));
        }
        if known.certainty != Certainty::Unknown {
            return Ok(known);
        }
        match stored_keys::infer(context, [old, new], record)? {
            Inference::Scheme(rules) if sample.contradiction(old, &rules).is_none() => {
                Ok(Self::new(rules, Certainty::Named))
            }
            Inference::Ambiguous => Ok(known),
            Inference::Scheme(_) | Inference::Unexplained => Err(UNDETECTED),
        }
    }

    /// Evaluates a sample of the requests to `nodes`.
    pub(super) fn from_requests(
        context: &CliContext,
        nodes: &[Node],
        sample: &RequestSample,
    ) -> ClientResult<Self> {
        if !context.placements.is_empty() {
            return Self::named(context, nodes, sample);
        }
        match sample.clients(nodes, &context.unhashed) {
            FoundClients::Known(rules) => Ok(Self::new(rules, Certainty::Seen)),
            FoundClients::TooFew => Ok(Self::unknown(&context.unhashed)),
            FoundClients::Unknown { best, percent } => Err(ClientError::refused(format!(
                "no known hashing scheme explains the client requests ({} explains {percent} %): some have an old \
                 node list, are behind a load balancer, or use a scheme that larder does not know. \
                 Nothing was changed",
                best.name()
            ))),
        }
    }

    /// Returns the schemes given with `--placement`, or an error if the requests contradict them.
    fn named(context: &CliContext, nodes: &[Node], sample: &RequestSample) -> ClientResult<Self> {
        let rules = PlacementRules {
            clients: context.placements.clone(),
            unhashed: context.unhashed.clone(),
        };
        let named = match sample.count() {
            SAMPLE_COUNT_MIN.. => Self::new(rules, Certainty::Seen),
            _ => Self::new(rules, Certainty::Named),
        };
        let Some(percent) = sample.contradiction(nodes, &named.rules) else {
            return Ok(named);
        };
        let shown = match sample.clients(nodes, &[]) {
            FoundClients::Known(rules) => {
                let found = Self::new(rules, Certainty::Seen);
                format!("the requests show: {}", found.names())
            }
            FoundClients::TooFew => "too few requests show the right one".to_owned(),
            FoundClients::Unknown { .. } => "no known hashing scheme explains them".to_owned(),
        };
        Err(ClientError::refused(format!(
            "--placement {} explains only {percent} % of the keys that clients request, so items in use would be deleted; {shown}. \
             Nothing was changed",
            named.names()
        )))
    }

    /// The names of the clients, as far as they are known, and the prefixes that they do not hash.
    pub(crate) fn names(&self) -> String {
        let clients = self.rules.clients.iter();
        let mut names: Vec<_> = clients.map(|client| client.name().to_owned()).collect();
        let unhashed = self.rules.unhashed.iter();
        names.extend(unhashed.map(|prefix| format!("{UNHASHED_OPTION}{}", shown(prefix))));
        names.join(", ")
    }

    pub(crate) fn text(&self) -> String {
        if self.certainty != Certainty::Unknown {
            return format!("clients place keys as: {}\n", self.names());
        }
        "too few requests to detect the hashing scheme: keys are migrated for all known clients, unless \
         --placement names yours\n"
            .to_owned()
    }

    /// Keeps only the hashing schemes that were also found by `later`, a later detection, and returns how certain they
    /// are. The result is `Unknown` if none remain. It is also `Unknown` if `later` found an additional prefix that
    /// clients do not hash, because the keys with that prefix have been migrated to the wrong nodes.
    pub(crate) fn restrict(&mut self, later: &Self) -> Certainty {
        let rules = &mut self.rules;
        rules
            .clients
            .retain(|client| later.rules.clients.contains(client));
        let mut unhashed = later.rules.unhashed.iter();
        if !rules.clients.is_empty() && unhashed.all(|prefix| rules.unhashed.contains(prefix)) {
            Certainty::Seen
        } else {
            Certainty::Unknown
        }
    }

    /// Parses the output of [`Self::names`]. If any name is not recognized, the schemes are treated as unknown.
    pub(crate) fn parse(names: &str) -> Self {
        let mut rules = PlacementRules {
            clients: Vec::new(),
            unhashed: Vec::new(),
        };
        for name in names.split(", ") {
            let prefix = name.strip_prefix(UNHASHED_OPTION);
            let prefix = prefix.and_then(|text| Key::parse(text.as_bytes()).ok());
            if let Some(prefix) = prefix {
                rules.unhashed.push(prefix.to_vec());
            } else if let Some(client) = Client::by_name(name) {
                rules.clients.push(client);
            } else {
                return Self::unknown(&[]);
            }
        }
        Self::new(rules, Certainty::Named)
    }

    /// Assumes that every known scheme is in use, so that any client will find its items.
    fn unknown(unhashed: &[Vec<u8>]) -> Self {
        let rules = PlacementRules {
            clients: Client::ALL.to_vec(),
            unhashed: unhashed.to_vec(),
        };
        Self::new(rules, Certainty::Unknown)
    }
}

/// Samples the requests to all of these nodes. The sample has the positions of the nodes in `nodes`.
pub(super) fn sample_requests(context: &CliContext, nodes: &[Node]) -> ClientResult<RequestSample> {
    Ok(merge(&sample_nodes(context, nodes)?))
}

/// Whether clients use this unlisted node.
pub(super) fn has_clients(context: &CliContext, node: &Node) -> ClientResult<bool> {
    Ok(shows_clients(&sample_requests(
        context,
        std::slice::from_ref(node),
    )?))
}

fn shows_clients(unlisted: &RequestSample) -> bool {
    unlisted.count() >= UNLISTED_KEY_COUNT_MIN
}

fn merge(samples: &[RequestSample]) -> RequestSample {
    let mut all = RequestSample::default();
    for sample in samples {
        all.extend(sample.clone());
    }
    all
}

/// Takes a sample from each node, all at the same time.
fn sample_nodes(context: &CliContext, nodes: &[Node]) -> ClientResult<Vec<RequestSample>> {
    let time_max = match context.placements.is_empty() {
        true => SAMPLE_DURATION_MAX,
        false => SAMPLE_DURATION_MIN,
    };
    context.progress.show("sampling client requests");
    thread::scope(|scope| {
        let threads = nodes.iter().enumerate().map(|(index, node)| {
            let sample = move || sample_node(context, index, node, time_max);
            thread::Builder::new().spawn_scoped(scope, sample)
        });
        let threads: Vec<_> = threads.collect::<Result<_, _>>()?;
        let failed = |_| ClientError::local("a thread has failed");
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|result| result.map_err(failed)?).collect()
    })
}

/// Samples the requests to the node at position `index` of the list. An unreachable node is recorded as down.
fn sample_node(
    context: &CliContext,
    index: usize,
    node: &Node,
    time_max: Duration,
) -> ClientResult<RequestSample> {
    let mut sample = RequestSample::default();
    let address = node_lists::address(node);
    let Ok(mut connection) = context.connect_to(&address) else {
        sample.add_down_node(index);
        return Ok(sample);
    };
    let streams = match can_watch_mutations(&mut connection)? {
        true => "fetchers mutations",
        false => "fetchers",
    };
    let line = connection.watch(streams)?;
    if line != b"OK" {
        return Err(reply_error(&line).at(&address));
    }
    let mut sampled = Duration::ZERO;
    while sampled < SAMPLE_DURATION_MIN || sample.count() < SAMPLE_COUNT && sampled < time_max {
        let begun = Instant::now();
        let event = connection.event()?;
        if let Some(key) = event.and_then(|event| Fields(&event).key("key"))
            && !is_own_key(&key)
        {
            sample.add(index, key);
        }
        sampled += begun.elapsed().min(READ_DURATION_MAX);
    }
    Ok(sample)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_prefixes_round_trip() {
        let rules = PlacementRules {
            clients: vec![Client::Ketama, Client::Pymemcache],
            unhashed: vec![b"shop,".to_vec(), b"with blank\n".to_vec()],
        };
        let known = KnownClients {
            rules,
            certainty: Certainty::Named,
        };
        let read = KnownClients::parse(&known.names());
        assert_eq!(
            (read.rules, read.certainty),
            (known.rules, Certainty::Named)
        );
        for unknown in ["", "ketama, new", "ketama, --unhashed-prefix "] {
            let read = KnownClients::parse(unknown);
            assert_eq!(read.certainty, Certainty::Unknown, "{unknown}");
        }
    }
}
