//! What a command does about the shares that an earlier one has left.
//!
//! | The earlier list | The operator wants it | Otherwise |
//! |---|---|---|
//! | is served by a node | finish | finish |
//! | was announced to a source | finish | abandon |
//! | is known to nobody | start over | abandon |
//! | has been replaced by another | end | end |

use super::{Cluster, Coordinator, Event, Failure, ListOrigin, Outcome, listed};
use crate::rebalance::limits::Safeguard;
use crate::rebalance::message::{Ending, Refusal, Request, Status};
use crate::rebalance::plan::{Listed, Plan, Routes};
use crate::{Node, NodeList};

/// An interrupted rebalance, and what must become of it.
#[derive(Clone, Debug)]
pub enum Earlier {
    Finish(Plan),
    Abandon(Plan),
    Superseded(Plan),
}

type Statuses = Vec<(Node, Status)>;

impl<C: Cluster> Coordinator<'_, C> {
    /// Deals with all interrupted rebalances, except one that the next migration starts over. `list` is the served
    /// list, and `wanted` has the nodes that the operator asks for. Returns the outcome if a rebalance was finished.
    pub fn resume(&mut self, list: &NodeList, wanted: &[Node]) -> Result<Option<Outcome>, Failure> {
        // Each node has at most one plan.
        for _ in 0..list.nodes().len() + wanted.len() {
            let (earlier, statuses) = self.survey(list, wanted)?;
            match earlier {
                None => break,
                Some(Earlier::Finish(plan)) => {
                    self.cluster.report(Event::Finishing(&plan));
                    return self.finish(&Routes::new(plan), wanted).map(Some);
                }
                Some(Earlier::Abandon(plan)) => self.abandon(&plan, list, wanted)?,
                Some(Earlier::Superseded(plan)) => {
                    for (node, _) in &statuses {
                        self.end(node, &plan, Ending::Finished)?;
                    }
                }
            }
        }
        Ok(None)
    }

    /// What [`Self::resume`] would do first.
    pub fn find_earlier(
        &mut self,
        list: &NodeList,
        wanted: &[Node],
    ) -> Result<Option<Earlier>, Failure> {
        Ok(self.survey(list, wanted)?.0)
    }

    fn survey(
        &mut self,
        list: &NodeList,
        wanted: &[Node],
    ) -> Result<(Option<Earlier>, Statuses), Failure> {
        let mut statuses = self.await_links(&Plan::nodes_of(list.nodes(), wanted))?;
        let changes = statuses
            .iter()
            .filter_map(|(node, it)| Some((node.clone(), it.change.clone()?)));
        for (holder, change) in changes.collect::<Vec<_>>() {
            let plan = change.plan;
            let is_published = |statuses: &Statuses| {
                let mut changes = statuses.iter().filter_map(|(_, it)| it.change.as_ref());
                changes.any(|it| it.plan.is_same_change(&plan) && it.is_published)
            };
            if change.listed == Listed::Other
                || plan.classify(list, is_published(&statuses)) == Listed::Other
            {
                if change.listed != Listed::Other
                    && list.version() <= plan.old.version()
                    && list.nodes().contains(&holder)
                {
                    // This command has been given an outdated list.
                    return Err(Failure::Refused(holder, Refusal::OtherList));
                }
                return Ok((Some(Earlier::Superseded(plan)), statuses));
            }
            let mut further = plan.nodes();
            further.retain(|node| !list.nodes().contains(node) && !wanted.contains(node));
            let further = self.await_links(&further)?;
            statuses.extend(further);
            let is_served = plan.classify(list, false) == Listed::New
                || statuses
                    .iter()
                    .any(|(_, it)| listed(&plan, it) == Listed::New);
            let is_wanted = plan.new.nodes() == wanted;
            if is_served || is_wanted && is_published(&statuses) {
                return Ok((Some(Earlier::Finish(plan)), statuses));
            } else if !is_wanted {
                return Ok((Some(Earlier::Abandon(plan)), statuses));
            }
        }
        Ok((None, statuses))
    }

    /// The status of each node that answers. Fails if a coordinator is running, and waits for the links of one that has
    /// gone silent.
    fn await_links(&mut self, nodes: &[Node]) -> Result<Statuses, Failure> {
        let mut statuses = Vec::new();
        for node in nodes {
            let mut last_silence = None;
            while let Ok(status) = self.ask(node, &Request::Status) {
                let Some(silence) = status.change.as_ref().and_then(|it| it.link_silence) else {
                    statuses.push((node.clone(), status));
                    break;
                };
                if last_silence.is_some() && silence < self.limits.check {
                    return Err(Failure::Refused(node.clone(), Refusal::OtherRebalance));
                } else if self.cluster.is_interrupted() {
                    return Err(Failure::Interrupted);
                }
                last_silence = Some(silence);
                self.cluster.report(Event::AwaitingOtherCommand);
                self.cluster.sleep(2 * self.limits.check);
            }
        }
        Ok(statuses)
    }

    /// Gives up a change whose list no node serves. If that list arrives meanwhile, the shares stay as they are.
    fn abandon(&mut self, plan: &Plan, list: &NodeList, wanted: &[Node]) -> Result<(), Failure> {
        self.cluster.report(Event::Abandoning(plan));
        let is_abandoned = |it: &mut Self| {
            let (earlier, statuses) = it.survey(list, wanted)?;
            let is_same =
                matches!(earlier, Some(Earlier::Abandon(found)) if found.is_same_change(plan));
            Ok(is_same.then_some(statuses))
        };
        if self.origin == ListOrigin::Declared && !self.limits.test_omits(Safeguard::AbandonWaits) {
            let until = self.cluster.now() + self.refresh;
            while self.cluster.now() < until {
                if self.cluster.is_interrupted() {
                    return Err(Failure::Interrupted);
                }
                self.cluster.report(Event::AwaitingLateList);
                self.cluster.sleep(self.limits.check);
            }
        }
        let Some(statuses) = is_abandoned(self)? else {
            return Ok(());
        };
        let mut changes = statuses.iter().filter_map(|(_, it)| it.change.as_ref());
        if changes.any(|it| it.plan.is_same_change(plan) && it.is_published) {
            self.fence(plan, &statuses)?;
        }
        for (node, _) in &statuses {
            self.end(node, plan, Ending::Abandoned)?;
        }
        Ok(())
    }

    /// Publishes the old nodes under a later version, so that a suspended command can no longer publish the new ones.
    fn fence(&mut self, plan: &Plan, statuses: &Statuses) -> Result<(), Failure> {
        let list = plan.old.with_version(plan.new.version().saturating_add(1));
        match self.origin {
            ListOrigin::ByHand => {
                for (node, _) in statuses
                    .iter()
                    .filter(|(node, _)| list.nodes().contains(node))
                {
                    self.ask(node, &Request::Publish(list.clone()))?;
                }
            }
            ListOrigin::Etcd => {
                let stored = self.cluster.store_list(&list);
                stored.map_err(|cause| Failure::Unreachable(list.nodes()[0].clone(), cause))?;
                // The next change must begin with this version, or etcd would never take its list.
                let until = self.cluster.now() + self.limits.silence;
                let has_list = |status: &Status| {
                    (status.list.as_ref()).is_some_and(|it| it.version() >= list.version())
                };
                for (node, _) in statuses.iter().filter(|it| list.nodes().contains(&it.0)) {
                    self.await_status(node, until, has_list)?;
                }
            }
            ListOrigin::Declared => {}
        }
        Ok(())
    }
}
