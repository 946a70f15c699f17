//! The requests on a link: applies what the other nodes have sent, and collects what this one has to send.
//!
//! A writer sends its log in *rounds*. A round has the keys that were logged when it began, and may take several
//! exchanges. Its last batch makes the reader current, and carries the turn if no write can follow.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::change::{Change, View};
use super::{Carrier, Export, Host, LinkId, Shares, Transitions};
use crate::rebalance::message::{Batch, Counts, Exchange, Exchanged, Scan, Take, Taken};
use crate::rebalance::plan::ShareId;
use crate::rebalance::share::{Changes, Share, State};
use crate::replication::{Cause, ScanStep};

/// An exchange scans at most this many times as many keys as it may send.
const SCAN_FACTOR: usize = 4;

/// The number of keys whose items are prefetched together.
const PREFETCH_COUNT: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Transfer<C> {
    /// `None` once the scan for the first copy is done.
    cursor: Option<C>,
    outgoing: BTreeMap<ShareId, Outgoing>,
}

#[derive(Debug, Default)]
struct Outgoing {
    round: Option<Round>,
    /// The keys that the scan has found.
    uncopied: VecDeque<Box<[u8]>>,
    /// See [`Export::Unfinished`].
    unfinished: Option<(Box<[u8]>, Cause)>,
}

#[derive(Debug)]
struct Round {
    changes: Changes,
    stamp: Duration,
    is_last: bool,
}

impl Outgoing {
    /// The keys in the order in which they are sent.
    fn upcoming(&self) -> impl Iterator<Item = &[u8]> {
        let unfinished = self.unfinished.iter().map(|(key, _)| key);
        let changed = self.round.iter().flat_map(|round| &round.changes.keys);
        unfinished
            .chain(changed)
            .chain(&self.uncopied)
            .map(|key| &**key)
    }
}

/// Fills the batches of one exchange.
struct Sender<'a> {
    carrier: &'a mut dyn Carrier,
    epoch_s: i64,
    size_left: usize,
    count_left: usize,
    counts: Counts,
}

impl Sender<'_> {
    const fn has_room(&self) -> bool {
        self.size_left > 0 && self.count_left > 0
    }

    fn send(&mut self, key: Box<[u8]>, cause: Cause, outgoing: &mut Outgoing, taken: &mut Taken) {
        let out = &mut taken.batch.items;
        let before = out.len();
        let export = (self.carrier).export(taken.share, &key, cause, self.epoch_s, out);
        self.size_left = self.size_left.saturating_sub(out.len() - before);
        self.count_left -= 1;
        match (export, cause) {
            (Export::Unfinished, _) => outgoing.unfinished = Some((key, cause)),
            (_, Cause::Change) => self.counts.changed += 1,
            (Export::Item(size), Cause::Fill) => {
                self.counts.copied += 1;
                self.counts.size += size as u64;
            }
            (Export::Absent, Cause::Fill) => {}
        }
    }

    /// Sends as much of the round as fits. Returns the round if it is complete.
    fn send_round(&mut self, outgoing: &mut Outgoing, taken: &mut Taken) -> Option<Round> {
        if self.has_room()
            && let Some((key, cause)) = outgoing.unfinished.take()
        {
            self.send(key, cause, outgoing, taken);
        }
        while outgoing.unfinished.is_none() {
            let changes = &mut outgoing.round.as_mut()?.changes;
            if changes.is_empty() {
                return outgoing.round.take();
            } else if !self.has_room() {
                break;
            } else if let Some(prefix) = changes.flushes.pop_first() {
                self.size_left = self.size_left.saturating_sub(1 + prefix.len());
                taken.batch.flushes.push(prefix.into());
            } else if let Some(key) = changes.keys.pop_first() {
                self.send(key, Cause::Change, outgoing, taken);
            }
        }
        None
    }
}

impl<C: Clone + Default + Eq> Shares<C> {
    /// The next few keys of each share, for a node that must read their values from flash before an exchange.
    pub fn upcoming_keys(&self, count_max: usize) -> Vec<Box<[u8]>> {
        let transitions = self.transitions.lock();
        let outgoing = transitions
            .transfer
            .iter()
            .flat_map(|it| it.outgoing.iter());
        let change = self.change.lock();
        let has_turn = |id| {
            let share = change.as_ref().and_then(|it| it.shares.get(id));
            share.is_some_and(|it| it.state.has_turn())
        };
        let outgoing = outgoing.filter(|(id, _)| has_turn(*id)).map(|(_, it)| it);
        // The first key of each share comes first, so that none waits for the others.
        let first = outgoing.clone().filter_map(|it| it.upcoming().next());
        let keys = first.chain(outgoing.flat_map(|it| it.upcoming().take(count_max).skip(1)));
        keys.map(Box::from).collect()
    }

    /// Returns `None` if the link is lost, or the request does not suit the state of a share.
    pub(super) fn exchange(
        &self,
        transitions: &mut Transitions<C>,
        link: LinkId,
        exchange: Exchange,
        host: &impl Host<Cursor = C>,
        carrier: &mut dyn Carrier,
    ) -> Option<Exchanged> {
        let (view, epoch_s) = self.hear(transitions, link, host)?;
        let transfer = transitions.transfer.as_mut()?;
        let mut counts = Counts::default();
        for (id, batch) in exchange.gives {
            self.visit(id, |share| {
                matches!(share.state, State::Reader { .. }).then_some(())
            })??;
            for prefix in &batch.flushes {
                view.flush(id, prefix, host);
            }
            counts.rejected += carrier.import(id, &batch.items, epoch_s)?;
            self.visit(id, |share| self.receive(&view, id, share, &batch, host))?;
        }
        if !exchange.unlinks.is_empty() {
            (self.change.lock().as_mut()?).unlink(&exchange.unlinks, host, &self.limits);
            (transfer.outgoing).retain(|id, _| exchange.unlinks.iter().all(|it| it.0 != *id));
        }
        self.scan(transfer, &view, host, &mut counts);
        let mut sender = Sender {
            carrier,
            epoch_s,
            size_left: self.limits.batch_size,
            count_left: self.limits.batch_count,
            counts,
        };
        let mut all = Vec::with_capacity(exchange.takes.len());
        // The changes of all shares go before any copy, because readers wait for them.
        for take in exchange.takes {
            let outgoing = transfer.outgoing.get_mut(&take.share)?;
            all.push(self.take(take, outgoing, &mut sender, host)?);
        }
        let mut copy_count = exchange.copy_count;
        for taken in &mut all {
            let outgoing = transfer.outgoing.get_mut(&taken.share)?;
            // The next round must not wait for one large value after another.
            if taken.batch.current_at.is_some() && !taken.batch.has_turn {
                copy(outgoing, taken, &mut sender, &mut copy_count, host);
            }
            taken.is_copied = transfer.cursor.is_none()
                && outgoing.uncopied.is_empty()
                && outgoing.unfinished.is_none();
            taken.has_more |=
                outgoing.unfinished.is_some() || copy_count > 0 && !outgoing.uncopied.is_empty();
        }
        let change = self.change.lock();
        let wanted = change
            .as_ref()?
            .shares
            .iter()
            .filter(|(_, share)| share.wants_turn());
        Some(Exchanged {
            stamp: host.now(),
            taken: all,
            wanted: wanted.map(|(id, _)| *id).collect(),
            scan: self.scan_state(transfer),
            counts: sender.counts,
        })
    }

    /// Notes a request on the link, and starts the shares with the first one.
    fn hear(
        &self,
        transitions: &mut Transitions<C>,
        id: LinkId,
        host: &impl Host,
    ) -> Option<(Arc<View>, i64)> {
        let now = host.now();
        let mut change = self.change.lock();
        let change: &mut Change = change.as_mut()?;
        let link =
            (change.link.as_mut()).filter(|it| it.id == id && !it.is_silent(now, &self.limits))?;
        link.heard_at = now;
        let epoch_s = link.epoch_s;
        if !std::mem::replace(&mut link.is_started, true) {
            change.start(host, &self.limits);
            let is_source = change.view.routes.is_in_old_list(change.view.own);
            let ids = change.shares.keys();
            transitions.transfer = Some(Transfer {
                cursor: is_source.then(C::default),
                outgoing: ids.map(|id| (*id, Outgoing::default())).collect(),
            });
        }
        Some((Arc::clone(&change.view), epoch_s))
    }

    fn visit<R>(&self, id: ShareId, visit: impl FnOnce(&mut Share) -> R) -> Option<R> {
        self.change.lock().as_mut()?.shares.get_mut(&id).map(visit)
    }

    /// Takes the lease or the turn of a batch whose items have been stored.
    fn receive(
        &self,
        view: &Arc<View>,
        id: ShareId,
        share: &mut Share,
        batch: &Batch,
        host: &impl Host,
    ) {
        if batch.has_turn {
            share.log = std::mem::take(&mut share.deferred);
            view.delete(id, &share.log, host);
            share.receive_turn(host.now(), &self.limits);
        } else if let Some(current_at) = batch.current_at {
            share.extend_lease(current_at.saturating_add(self.limits.lag), host.now());
        }
    }

    fn take(
        &self,
        take: Take,
        outgoing: &mut Outgoing,
        sender: &mut Sender<'_>,
        host: &impl Host,
    ) -> Option<Taken> {
        self.visit(take.share, |share| {
            share.quota.advanced_at = host.now();
            if take.passes {
                share.begin_passing(host.now());
            }
            if outgoing.round.is_none() && outgoing.unfinished.is_none() && share.state.has_turn() {
                outgoing.round = Some(Round {
                    is_last: share.is_quiescent(&self.limits),
                    changes: share.take_log(host.now()),
                    stamp: take.stamp,
                });
            }
            share.state.has_turn().then_some(())
        })??;
        let mut taken = Taken {
            share: take.share,
            batch: Batch::default(),
            has_more: true,
            is_copied: false,
        };
        if let Some(round) = sender.send_round(outgoing, &mut taken) {
            taken.batch.current_at = Some(round.stamp);
            self.visit(take.share, |share| {
                taken.batch.has_turn = round.is_last && share.log.is_empty();
                if taken.batch.has_turn {
                    let now = host.now();
                    share.extend_lease(now + self.limits.lag, now);
                }
                taken.has_more = share.state == State::Passing || share.quota.was_busy;
            })?;
        }
        Some(taken)
    }

    fn scan_state(&self, transfer: &Transfer<C>) -> Scan {
        let uncopied = transfer.outgoing.values().map(|it| it.uncopied.len());
        match transfer.cursor {
            None => Scan::Done,
            Some(_) if uncopied.sum::<usize>() >= 2 * self.limits.batch_count => Scan::Ahead,
            Some(_) => Scan::Ready,
        }
    }

    /// Finds further keys for the first copy.
    fn scan(
        &self,
        transfer: &mut Transfer<C>,
        view: &View,
        host: &impl Host<Cursor = C>,
        counts: &mut Counts,
    ) {
        let View { routes, own } = view;
        let mut work = 0;
        while work < SCAN_FACTOR * self.limits.batch_count
            && self.scan_state(transfer) == Scan::Ready
        {
            let Transfer {
                cursor: Some(cursor),
                outgoing,
            } = transfer
            else {
                return;
            };
            let step = host.scan(cursor, &(0..=u64::MAX), &mut |key| {
                work += 1;
                if routes.source(key, *own) != Some(*own) || crate::own_keys::is_own_key(key) {
                    return;
                }
                counts.items += 1;
                // The replica of a failed node is the only item for its key, and a restart or a new list would drop it.
                if !routes.plan.failed.is_empty() && routes.old_owner(key) != *own {
                    host.promote(key);
                }
                let (source, target) = (*own, routes.target(key));
                if let Some(outgoing) = outgoing.get_mut(&ShareId { source, target }) {
                    outgoing.uncopied.push_back(key.into());
                }
            });
            // A step through empty buckets is work too.
            work += PREFETCH_COUNT.min(self.limits.batch_count);
            if step == ScanStep::Done {
                transfer.cursor = None;
            }
        }
    }
}

/// Sends up to `count` items of the first copy.
fn copy(
    outgoing: &mut Outgoing,
    taken: &mut Taken,
    sender: &mut Sender<'_>,
    count: &mut usize,
    host: &impl Host,
) {
    for sent in 0.. {
        if *count == 0 || !sender.has_room() || outgoing.unfinished.is_some() {
            return;
        }
        if sent % PREFETCH_COUNT == 0 {
            host.prefetch(&mut outgoing.upcoming());
        }
        let Some(key) = outgoing.uncopied.pop_front() else {
            return;
        };
        *count -= 1;
        sender.send(key, Cause::Fill, outgoing, taken);
    }
}
