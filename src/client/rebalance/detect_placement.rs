//! Detects the hashing schemes of the clients by sampling their requests with `watch`.
//!
//! The sample is evaluated in `cluster/request_sample.rs`. If it is too small, `stored_keys.rs` takes over.

use std::thread;
use std::time::{Duration, Instant};

use crate::client::commands::inspect::monitor::can_watch_mutations;
use crate::client::connection::reply_error;
use crate::client::key::shown;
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

/// How certain it is that the hashing schemes are the right ones.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Certainty {
    /// Any known scheme may be in use, so orphaned keys cannot be identified.
    Unknown,
    /// The operator has named the schemes, and there are too few requests to verify them.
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
        Self::from_requests(
            context,
            nodes,
            &sample_nodes(context, nodes)?.into_iter().collect(),
        )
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
            FoundClients::Unknown { best, percent } => Err(ClientError::Declined(format!(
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
            FoundClients::Known(rules) => format!("the requests show: {}", names(&rules)),
            FoundClients::TooFew => "too few requests show the right one".to_owned(),
            FoundClients::Unknown { .. } => "no known hashing scheme explains them".to_owned(),
        };
        Err(ClientError::Declined(format!(
            "--placement {} explains only {percent} % of the keys that clients request, so items in use would be deleted; {shown}. \
             Nothing was changed",
            names(&named.rules)
        )))
    }

    /// Any known scheme may be in use.
    fn unknown(unhashed: &[Vec<u8>]) -> Self {
        let rules = PlacementRules {
            clients: Client::ALL.to_vec(),
            unhashed: unhashed.to_vec(),
        };
        Self::new(rules, Certainty::Unknown)
    }
}

/// The names of the clients, and the prefixes that they do not hash.
pub(super) fn names(rules: &PlacementRules) -> String {
    let clients = rules.clients.iter().map(|client| client.name().to_owned());
    let unhashed = rules
        .unhashed
        .iter()
        .map(|prefix| format!("--unhashed-prefix {}", shown(prefix)));
    clients.chain(unhashed).collect::<Vec<_>>().join(", ")
}

/// Whether clients use this unlisted node.
pub(super) fn has_clients(context: &CliContext, node: &Node) -> ClientResult<bool> {
    Ok(sample_nodes(context, std::slice::from_ref(node))?
        .iter()
        .any(shows_clients))
}

pub(super) fn shows_clients(unlisted: &RequestSample) -> bool {
    unlisted.count() >= UNLISTED_KEY_COUNT_MIN
}

/// Takes a sample from each node, all at the same time. The samples have the positions of the nodes in `nodes`.
pub(super) fn sample_nodes(
    context: &CliContext,
    nodes: &[Node],
) -> ClientResult<Vec<RequestSample>> {
    let time_max = match context.placements.is_empty() {
        true => SAMPLE_DURATION_MAX,
        false => SAMPLE_DURATION_MIN,
    };
    context.progress.show("sampling client requests");
    thread::scope(|scope| {
        let threads = nodes.iter().enumerate().map(|(index, node)| {
            let sample = move || match sample_node(context, index, node, time_max) {
                Err(error) if error.is_connection_lost() => {
                    let mut sample = RequestSample::default();
                    sample.add_down_node(index);
                    Ok(sample)
                }
                sample => sample,
            };
            thread::Builder::new().spawn_scoped(scope, sample)
        });
        let threads: Vec<_> = threads.collect::<Result<_, _>>()?;
        let failed = |_| ClientError::local("a thread has failed");
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|result| result.map_err(failed)?).collect()
    })
}

/// Samples the requests to the node at position `index` of the list.
fn sample_node(
    context: &CliContext,
    index: usize,
    node: &Node,
    time_max: Duration,
) -> ClientResult<RequestSample> {
    let mut sample = RequestSample::default();
    let address = node_lists::address(node);
    let mut connection = context.connect_to(&address)?;
    let streams = match can_watch_mutations(&mut connection)? {
        true => "fetchers mutations",
        false => "fetchers",
    };
    let line = connection.watch(streams)?;
    match &line[..] {
        b"OK" => {}
        b"CLIENT_ERROR watch commands not allowed" => {
            let cause = "watch commands not allowed: restart it without -W";
            return Err(ClientError::ConditionFailed(cause).at(&address));
        }
        _ => return Err(reply_error(&line).at(&address)),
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
