//! Publishes the new list, and ends the rebalance once all clients have it.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Cluster, Coordinator, Event, Failure, ListOrigin, Outcome, listed};
use crate::Node;
use crate::rebalance::limits::Safeguard;
use crate::rebalance::message::{Ending, Request, Status, Unlink};
use crate::rebalance::plan::{Listed, NodeIndex, Routes, ShareId, Side};

/// How far the list has got.
#[derive(Default)]
struct Progress {
    /// The nodes that served it when they last answered.
    served: BTreeSet<NodeIndex>,
    /// Since when all nodes have served it.
    complete_at: Option<Duration>,
    /// The nodes whose late clients have been reported.
    reported: BTreeSet<NodeIndex>,
    has_reported_etcd: bool,
    has_reported_watch: bool,
}

impl<C: Cluster> Coordinator<'_, C> {
    /// Without a relay, the shares are closed, and each target may serve as soon as its source knows of the list. Of
    /// the nodes that do not answer, only the `wanted` ones count.
    pub(super) fn finish(&mut self, routes: &Routes, wanted: &[Node]) -> Result<Outcome, Failure> {
        self.is_published = true;
        let mut result = self.await_clients(routes, wanted);
        let (counts, has_lost_link) = self.finish_relay(routes, Side::Target, Unlink::Keep);
        // After an early end, the sources stay closed, because some clients may still have the old list.
        if result.is_ok() {
            for (index, node) in routes.nodes.iter().enumerate() {
                match self.end(node, &routes.plan, Ending::Finished) {
                    Err(failure) if routes.is_in_new_list(index) && wanted.contains(node) => {
                        result = Err(failure)
                    }
                    _ => {}
                }
            }
        }
        result.map(|()| Outcome {
            plan: routes.plan.clone(),
            counts,
            has_lost_items: has_lost_link || self.has_released,
        })
    }

    fn await_clients(&mut self, routes: &Routes, wanted: &[Node]) -> Result<(), Failure> {
        let began = self.cluster.now();
        let mut progress = Progress::default();
        loop {
            self.report_lost_links(routes);
            let statuses = self.close_sources(routes);
            let lacking = self.publish(routes, &statuses, &mut progress)?;
            let is_needed = |index: &NodeIndex| {
                let node = &routes.nodes[*index];
                let is_missed = self.origin == ListOrigin::ByHand
                    && routes.is_in_new_list(*index)
                    && wanted.contains(node);
                !routes.has_failed(*index) && (statuses[*index].is_ok() || is_missed)
            };
            let lacking: Vec<_> = lacking.into_iter().filter(is_needed).collect();
            let now = self.cluster.now();
            if self.cluster.is_interrupted() {
                return Err(Failure::Interrupted);
            }
            if let Some(&first) = lacking.first() {
                progress.complete_at = None;
                if self.origin == ListOrigin::ByHand && now > began + self.refresh {
                    let nodes = lacking.iter().map(|index| routes.nodes[*index].clone());
                    return Err(Failure::Missed(nodes.collect()));
                }
                self.cluster
                    .report(Event::AwaitingList(&routes.nodes[first]));
            } else if progress.complete_at.is_none() && !progress.served.is_empty() {
                progress.complete_at = Some(now);
                self.cluster.report(Event::Published);
            } else {
                self.cluster.report(Event::AwaitingClients);
            }
            if progress
                .complete_at
                .is_some_and(|at| now >= at + self.refresh)
                && !self.has_late_clients(routes, &mut progress)
            {
                return Ok(());
            }
            self.cluster.sleep(self.limits.check);
        }
    }

    pub(super) fn report_lost_links(&mut self, routes: &Routes) {
        if self.has_relay {
            let lost = (self.cluster).with_relay(|relay| relay.lost()[self.lost_count..].to_vec());
            self.lost_count += lost.len();
            for (index, cause) in lost {
                (self.cluster).report(Event::LinkLost(&routes.nodes[index], &cause));
            }
        }
    }

    /// Tells all sources of the list, also those that have returned, and opens the targets of the shares that are
    /// closed for good. Returns the status of each node.
    fn close_sources(&mut self, routes: &Routes) -> Vec<Result<Status, Failure>> {
        let plan = &routes.plan;
        let announces = !self.has_relay || !self.limits.test_omits(Safeguard::SourcesHearFirst);
        let ask = |(own, node)| {
            let (plan, needs_link) = (plan.clone(), false);
            match routes.is_in_old_list(own) && announces {
                true => self.ask(
                    node,
                    &Request::Announce {
                        plan,
                        own,
                        needs_link,
                    },
                ),
                false => self.ask(node, &Request::Status),
            }
        };
        let statuses: Vec<_> = routes.nodes.iter().enumerate().map(ask).collect();
        let change = |index: NodeIndex| {
            let status = statuses[index].as_ref().ok()?;
            let change = status
                .change
                .as_ref()
                .filter(|it| it.plan.is_same_change(plan))?;
            Some((change, status.is_saved))
        };
        let is_closed_for_good = |id: &ShareId| {
            let source = statuses.get(id.source).and_then(|_| change(id.source));
            source
                .is_some_and(|(it, is_saved)| it.is_published && is_saved && it.closed.contains(id))
        };
        for (index, node) in routes.nodes.iter().enumerate() {
            let closed = change(index).into_iter().flat_map(|(it, _)| &it.closed);
            let gained = closed.copied().filter(|id| id.target == index);
            let shares: Vec<_> = gained.filter(is_closed_for_good).collect();
            if !shares.is_empty() {
                let plan = plan.clone();
                self.has_released = true;
                // The next round tries again.
                drop(self.ask(node, &Request::Release { plan, shares }));
            }
        }
        statuses
    }

    /// Gives the list to the nodes or to etcd. Returns the nodes that are not known to serve it.
    fn publish(
        &mut self,
        routes: &Routes,
        statuses: &[Result<Status, Failure>],
        progress: &mut Progress,
    ) -> Result<Vec<NodeIndex>, Failure> {
        let plan = &routes.plan;
        for (index, status) in statuses
            .iter()
            .enumerate()
            .filter(|it| !routes.has_failed(it.0))
        {
            match status.as_ref().map(|status| listed(plan, status)) {
                Ok(Listed::New) => _ = progress.served.insert(index),
                Ok(Listed::Old) => _ = progress.served.remove(&index),
                Ok(Listed::Other) | Err(Failure::Refused(..)) => return Err(Failure::Superseded),
                Err(_) => {}
            }
        }
        if progress.served.is_empty() && !self.has_relay {
            // A source that has not heard of the list would go on beside its target.
            let sources = statuses.iter().enumerate().take(plan.old.nodes().len());
            for (_, status) in sources.filter(|(index, _)| !routes.has_failed(*index)) {
                if !status.as_ref().map_err(Failure::clone)?.is_saved {
                    return Ok((0..statuses.len()).collect());
                }
            }
        }
        let mut lacking = Vec::new();
        for (index, node) in routes.nodes.iter().enumerate() {
            if self.origin == ListOrigin::ByHand
                && statuses[index].is_ok()
                && !progress.served.contains(&index)
            {
                let status = self.ask(node, &Request::Publish(plan.new.clone()));
                if status.is_ok_and(|status| listed(plan, &status) == Listed::New) {
                    progress.served.insert(index);
                }
            }
            if !progress.served.contains(&index) {
                lacking.push(index);
            }
        }
        if self.origin == ListOrigin::Etcd
            && progress.served.is_empty()
            && let Err(cause) = self.cluster.store_list(&plan.new)
            && !std::mem::replace(&mut progress.has_reported_etcd, true)
        {
            self.cluster.report(Event::CannotStoreList(&cause.0));
        }
        Ok(lacking)
    }

    fn has_late_clients(&mut self, routes: &Routes, progress: &mut Progress) -> bool {
        if self.limits.test_omits(Safeguard::WaitsForClients) {
            return false;
        }
        let late = match self.cluster.find_late_clients(routes) {
            Ok(late) => late,
            Err(cause) => {
                if !std::mem::replace(&mut progress.has_reported_watch, true) {
                    self.cluster.report(Event::CannotWatch(&cause.0));
                }
                return true;
            }
        };
        for (index, key) in &late {
            if progress.reported.insert(*index) {
                (self.cluster).report(Event::LateClient(&routes.nodes[*index], key));
            }
        }
        !late.is_empty()
    }
}
