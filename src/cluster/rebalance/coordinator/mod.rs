//! The steps of `larder cluster join`, `leave`, `replace` and `clean`, with all I/O behind [`Cluster`].
//!
//! ```text
//!   open      every node accepts the plan, and saves its shares
//!   copy      the relay carries the items, and from then on all changes
//!   announce  the sources learn that the list is coming
//!   publish   the nodes serve it, and clients follow within `--refresh`
//!   end       the turns pass to the targets for good, and the sources drop their keys
//! ```
//!
//! This file has the first three, `publication.rs` the last two, and `earlier.rs` deals with a command that was
//! interrupted. Start reading at [`Coordinator::migrate`].

mod earlier;
mod publication;

use std::time::Duration;

use super::limits::{Limits, Safeguard};
use super::message::{Counts, Ending, Refusal, Reply, Request, Status, Unlink};
use super::plan::{Listed, NodeIndex, Plan, Routes, Scheme, Side};
use super::relay::Relay;
use crate::{Node, NodeList};
pub use earlier::Earlier;

/// Why a node has not answered.
#[derive(Clone, Debug)]
pub struct Unreachable(pub String);

/// The nodes, the clock and the operator, as a coordinator sees them.
pub trait Cluster {
    fn now(&self) -> Duration;
    fn sleep(&mut self, time: Duration);
    /// Whether the operator has asked the command to stop.
    fn is_interrupted(&self) -> bool;
    fn ask(&mut self, node: &Node, request: &Request) -> Result<Reply, Unreachable>;
    /// Like [`Self::ask`], on the connection that becomes the node's link. It is never opened a second time.
    fn ask_on_link(
        &mut self,
        index: NodeIndex,
        node: &Node,
        request: &Request,
    ) -> Result<Reply, Unreachable>;
    /// Lets the relay drive all links in the background.
    fn start_relay(&mut self, relay: Relay);
    /// Must be called only after [`Self::start_relay`].
    fn with_relay<R>(&mut self, visit: impl FnOnce(&mut Relay) -> R) -> R;
    fn close_links(&mut self);
    /// Stores a list in etcd, unless that has one with this version or a later one.
    fn store_list(&mut self, list: &NodeList) -> Result<(), Unreachable>;
    /// Watches the nodes for a moment. Returns those that got a request which only a client with the old list sends,
    /// each with its key.
    fn find_late_clients(
        &mut self,
        routes: &Routes,
    ) -> Result<Vec<(NodeIndex, Vec<u8>)>, Unreachable>;
    fn report(&mut self, event: Event<'_>);
}

/// Where the nodes get their list.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ListOrigin {
    ByHand,
    Etcd,
    /// A file or DNS, which only the operator can change.
    Declared,
}

/// What the operator is told on the way.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    AwaitingOtherCommand,
    /// An interrupted rebalance is dealt with first.
    Finishing(&'a Plan),
    Abandoning(&'a Plan),
    /// The list of a change that is being abandoned may still be on its way.
    AwaitingLateList,
    /// A node that is being removed does not answer.
    Failed(&'a Node),
    Copying(Counts),
    /// The operator must now put this list into the file or DNS.
    Declare(&'a NodeList),
    AwaitingList(&'a Node),
    CannotStoreList(&'a str),
    Published,
    AwaitingClients,
    CannotWatch(&'a str),
    LinkLost(&'a Node, &'a str),
    LateClient(&'a Node, &'a [u8]),
}

#[derive(Clone, Debug)]
pub enum Failure {
    /// A node that is needed does not answer, or has lost its link.
    Unreachable(Node, Unreachable),
    Refused(Node, Refusal),
    /// A node that is to be removed answers the other nodes, but not the coordinator.
    Partitioned(Node),
    TooFar(Node, Duration),
    NotSaved(Node),
    /// This node has taken writes in place of another, and would not deliver them.
    FailoverWrites(Node),
    /// These nodes do not have the list that the others serve.
    Missed(Vec<Node>),
    /// The list was changed by other means.
    Superseded,
    Interrupted,
}

/// A change that the operator has asked for.
#[derive(Clone, Debug)]
pub struct Migration {
    pub old: NodeList,
    pub new: NodeList,
    pub scheme: Scheme,
    /// The limit of the first copy, in items per second.
    pub rate: Option<u32>,
    /// Must be random.
    pub attempt: u64,
}

#[derive(Clone, Debug)]
pub struct Outcome {
    pub plan: Plan,
    pub counts: Counts,
    /// Some items were lost with their link.
    pub has_lost_items: bool,
}

pub struct Coordinator<'c, C> {
    cluster: &'c mut C,
    origin: ListOrigin,
    /// The time within which every client picks up a new list.
    refresh: Duration,
    limits: Limits,
    has_begun: bool,
    /// An earlier attempt has left shares, and may have given the operator its list.
    follows_attempt: bool,
    has_relay: bool,
    /// How many lost links have been reported.
    lost_count: usize,
    /// A target had closed a share, and so dropped its items.
    has_released: bool,
    /// A node may serve the new list of the last change, or knows that it is coming.
    is_published: bool,
}

impl<'c, C: Cluster> Coordinator<'c, C> {
    pub const fn new(
        cluster: &'c mut C,
        origin: ListOrigin,
        refresh: Duration,
        limits: Limits,
    ) -> Self {
        Self {
            cluster,
            origin,
            refresh,
            limits,
            has_begun: false,
            follows_attempt: false,
            has_relay: false,
            lost_count: 0,
            has_released: false,
            is_published: false,
        }
    }

    /// After a failure, whether the list is published. `None` if nothing was begun.
    pub const fn stage(&self) -> Option<bool> {
        match self.has_begun || self.is_published {
            true => Some(self.is_published),
            false => None,
        }
    }

    /// Migrates the keys, and changes the list. [`Self::resume`] must have been called first.
    pub fn migrate(&mut self, migration: Migration) -> Result<Outcome, Failure> {
        self.is_published = false;
        let rate = migration.rate;
        let routes = Routes::new(self.plan(migration)?);
        if let Err(failure) = self.open(&routes) {
            self.cluster.close_links();
            if !self.follows_attempt {
                self.withdraw(&routes);
            }
            return Err(failure);
        }
        let relay = Relay::new(&routes, rate, self.cluster.now(), self.limits);
        self.cluster.start_relay(relay);
        (self.has_begun, self.has_relay) = (true, true);
        let mut is_declared = false;
        let result = self.copy(&routes, &mut is_declared);
        if let Err(failure) = result.and_then(|()| self.announce(&routes)) {
            // A list that the operator has been given may still arrive, and must then close the sources.
            let may_arrive = is_declared || self.follows_attempt || self.is_published;
            self.finish_relay(
                &routes,
                Side::Source,
                if may_arrive {
                    Unlink::Cut
                } else {
                    Unlink::Keep
                },
            );
            if !may_arrive {
                self.withdraw(&routes);
            }
            return Err(failure);
        }
        self.finish(&routes, routes.plan.new.nodes())
    }

    /// Finds the nodes that have failed, and a version that all nodes accept.
    fn plan(&mut self, migration: Migration) -> Result<Plan, Failure> {
        let mut plan = Plan {
            attempt: migration.attempt,
            old: migration.old,
            new: migration.new,
            scheme: migration.scheme,
            failed: Vec::new(),
            refresh: self.refresh,
        };
        let nodes = plan.nodes();
        for (index, node) in nodes.iter().enumerate() {
            match self.ask(node, &Request::Status) {
                Ok(Status {
                    list: Some(list), ..
                }) if self.origin == ListOrigin::ByHand => {
                    let version = plan.new.version().max(list.version().saturating_add(1));
                    plan.new = plan.new.with_version(version);
                }
                Ok(status) => {
                    self.follows_attempt |= status.change.is_some()
                        && self.origin == ListOrigin::Declared
                        && !self.limits.test_omits(Safeguard::RepeatKeepsShares);
                }
                Err(Failure::Unreachable(..))
                    if !plan.new.nodes().contains(node)
                        && plan.failed.len() + 1 < plan.old.nodes().len() =>
                {
                    plan.failed.push(index);
                }
                Err(failure) => return Err(failure),
            }
        }
        for failed in plan.failed.iter().map(|index| &nodes[*index]) {
            self.cluster.report(Event::Failed(failed));
            // A node takes up to one link timeout to notice a failure.
            let until = self.cluster.now() + 2 * self.limits.silence;
            let old = plan.old.nodes().iter().enumerate();
            for (_, node) in old.filter(|(index, _)| !plan.failed.contains(index)) {
                let has_noticed = |status: &Status| !status.reachable.contains(failed);
                self.await_status(node, until, has_noticed)?
                    .ok_or_else(|| Failure::Partitioned(failed.clone()))?;
            }
        }
        Ok(plan)
    }

    fn open(&mut self, routes: &Routes) -> Result<(), Failure> {
        let running =
            || (routes.nodes.iter().enumerate()).filter(|(index, _)| !routes.has_failed(*index));
        let mut epochs = Vec::new();
        for (index, node) in running() {
            epochs.push(self.find_epoch(index, node)?);
        }
        // A node that has just returned would stop waiting for these writes, and serve stale values.
        let owes_nothing = |status: &Status| !running().any(|(_, it)| status.owed.contains(it));
        let until = self.cluster.now() + self.limits.silence / 2;
        for (_, node) in running().filter(|_| !routes.plan.scheme.replicated.is_empty()) {
            self.await_status(node, until, owes_nothing)?
                .ok_or_else(|| Failure::FailoverWrites(node.clone()))?;
        }
        // The old nodes come first, so a server that is listed twice is refused before it is taken for a new one.
        for ((own, node), epoch_s) in running().zip(epochs) {
            let plan = routes.plan.clone();
            let reply =
                (self.cluster).ask_on_link(own, node, &Request::Open { plan, own, epoch_s });
            status_of(node, reply)?;
        }
        let until = self.cluster.now() + self.limits.silence / 2;
        for (_, node) in running() {
            let is_ready = |status: &Status| status.is_saved && !status.is_replicating;
            let status = self.await_status(node, until, is_ready)?;
            let status = status.ok_or_else(|| Failure::NotSaved(node.clone()))?;
            if !owes_nothing(&status) {
                return Err(Failure::FailoverWrites(node.clone()));
            }
        }
        Ok(())
    }

    /// The time on a node's clock at which the coordinator's clock was zero, in seconds.
    fn find_epoch(&mut self, index: NodeIndex, node: &Node) -> Result<i64, Failure> {
        let mut shortest = Duration::MAX;
        // On a busy host, many round trips in a row can be slow.
        let until = self.cluster.now() + self.limits.silence / 2;
        while self.cluster.now() < until {
            let began = self.cluster.now();
            let status = status_of(
                node,
                self.cluster.ask_on_link(index, node, &Request::Status),
            )?;
            shortest = shortest.min(self.cluster.now() - began);
            if shortest <= self.limits.round_trip {
                let seconds =
                    |time: Duration| i128::try_from(time.as_millis()).unwrap_or(i128::MAX);
                let epoch_s = (seconds(status.clock) - seconds(began) + 500).div_euclid(1000);
                return Ok(i64::try_from(epoch_s).unwrap_or(0));
            }
            self.cluster.sleep(self.limits.heartbeat);
        }
        Err(Failure::TooFar(node.clone(), shortest))
    }

    /// Waits until the items have been copied and, with a file or DNS, until a node serves the new list.
    fn copy(&mut self, routes: &Routes, is_declared: &mut bool) -> Result<(), Failure> {
        loop {
            let (is_copied, counts, lost) = self
                .cluster
                .with_relay(|it| (it.is_copied(), it.counts(), it.lost().first().cloned()));
            let failure = match lost {
                _ if self.cluster.is_interrupted() => Some(Failure::Interrupted),
                Some((index, cause)) => Some(Failure::Unreachable(
                    routes.nodes[index].clone(),
                    Unreachable(cause),
                )),
                None => None,
            };
            if self.origin == ListOrigin::Declared && (is_copied || failure.is_some()) {
                self.is_published = self.is_served(routes);
            }
            match failure {
                // Clients may have the list, so the items that have arrived must stay on their targets.
                Some(_) if self.is_published && (is_copied || self.cluster.is_interrupted()) => {
                    return Ok(());
                }
                Some(_) if self.is_published => {}
                Some(failure) => return Err(failure),
                None if !is_copied => self.cluster.report(Event::Copying(counts)),
                None if self.is_published || self.origin != ListOrigin::Declared => return Ok(()),
                None if !std::mem::replace(is_declared, true) => {
                    self.cluster.report(Event::Declare(&routes.plan.new));
                }
                None => {}
            }
            self.cluster.sleep(self.limits.check);
        }
    }

    /// Whether any node serves the new list.
    fn is_served(&mut self, routes: &Routes) -> bool {
        let mut running =
            (routes.nodes.iter().enumerate()).filter(|(index, _)| !routes.has_failed(*index));
        running.any(|(_, node)| {
            let status = self.ask(node, &Request::Status);
            status.is_ok_and(|status| listed(&routes.plan, &status) == Listed::New)
        })
    }

    /// Tells every source that the list is coming. Otherwise one that loses its link would go on beside its target.
    fn announce(&mut self, routes: &Routes) -> Result<(), Failure> {
        if self.is_published || self.limits.test_omits(Safeguard::SourcesHearFirst) {
            return Ok(());
        }
        let old = routes.plan.old.nodes();
        let sources = || (old.iter().enumerate()).filter(|(index, _)| !routes.has_failed(*index));
        for (own, node) in sources() {
            let (plan, needs_link) = (routes.plan.clone(), true);
            self.ask(
                node,
                &Request::Announce {
                    plan,
                    own,
                    needs_link,
                },
            )?;
        }
        let until = self.cluster.now() + self.limits.silence / 2;
        for (_, node) in sources() {
            self.await_status(node, until, |status| status.is_saved)?
                .ok_or_else(|| Failure::NotSaved(node.clone()))?;
        }
        self.cluster.with_relay(Relay::note_announcement);
        Ok(())
    }

    /// Passes all turns to one side, and closes the links. Returns the counts, and whether a link was lost.
    fn finish_relay(&mut self, routes: &Routes, side: Side, unlink: Unlink) -> (Counts, bool) {
        if !self.has_relay {
            return (Counts::default(), false);
        }
        self.cluster.with_relay(|relay| relay.finish(side, unlink));
        while !self.cluster.with_relay(|relay| relay.is_finished()) {
            self.cluster.sleep(self.limits.idle_poll);
        }
        // Before the publication, a lost link is the error of the command.
        if side == Side::Target {
            self.report_lost_links(routes);
        }
        self.has_relay = false;
        let result = (self.cluster).with_relay(|relay| (relay.counts(), !relay.lost().is_empty()));
        self.cluster.close_links();
        result
    }

    /// Ends the shares that this command has opened, whose list nobody can have.
    fn withdraw(&mut self, routes: &Routes) {
        for (index, node) in routes.nodes.iter().enumerate() {
            let is_own = |status: Status| {
                status
                    .change
                    .is_some_and(|it| it.plan.attempt == routes.plan.attempt)
            };
            // A node that does not answer keeps its shares, which the next command ends.
            if !routes.has_failed(index) && self.ask(node, &Request::Status).is_ok_and(is_own) {
                drop(self.end(node, &routes.plan, Ending::Abandoned));
            }
        }
    }

    fn end(&mut self, node: &Node, plan: &Plan, ending: Ending) -> Result<Status, Failure> {
        let plan = plan.clone();
        self.ask(node, &Request::End { plan, ending })
    }

    /// Drops the keys that are orphaned under the plan's old list. [`Self::resume`] must have been called first.
    pub fn clean(&mut self, plan: &Plan) -> Result<(), Failure> {
        for (own, node) in plan.old.nodes().iter().enumerate() {
            if !plan.failed.contains(&own) {
                let plan = plan.clone();
                self.ask(node, &Request::Clean { plan, own })?;
            }
        }
        Ok(())
    }

    fn ask(&mut self, node: &Node, request: &Request) -> Result<Status, Failure> {
        status_of(node, self.cluster.ask(node, request))
    }

    /// Returns `None` if the status has not passed the test in time.
    fn await_status(
        &mut self,
        node: &Node,
        until: Duration,
        test: impl Fn(&Status) -> bool,
    ) -> Result<Option<Status>, Failure> {
        loop {
            let status = self.ask(node, &Request::Status)?;
            if test(&status) {
                return Ok(Some(status));
            } else if self.cluster.is_interrupted() {
                return Err(Failure::Interrupted);
            } else if self.cluster.now() > until {
                return Ok(None);
            }
            self.cluster.sleep(self.limits.heartbeat);
        }
    }
}

fn status_of(node: &Node, reply: Result<Reply, Unreachable>) -> Result<Status, Failure> {
    match reply {
        Ok(Reply::Status(status)) => Ok(*status),
        Ok(Reply::Refused(refusal)) => Err(Failure::Refused(node.clone(), refusal)),
        Ok(Reply::Exchanged(_)) => Err(Failure::Refused(node.clone(), Refusal::LinkLost)),
        Err(cause) => Err(Failure::Unreachable(node.clone(), cause)),
    }
}

/// What a node's list means for a plan. A node with shares knows better, because it has seen which list came when.
fn listed(plan: &Plan, status: &Status) -> Listed {
    match (&status.change, &status.list) {
        (Some(change), _) if change.plan.is_same_change(plan) => change.listed,
        (_, Some(list)) if list.version() > plan.old.version() => plan.classify(list, false),
        _ => Listed::Old,
    }
}
