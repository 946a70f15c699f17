//! The coordinator's part in the shares: decides what each link carries next, and when turns pass.
//!
//! Each link has at most one exchange in flight, and the links are independent, so a slow node delays only its own
//! shares. A client needs the turns of one side of all shares, so those pass together, in phases.

use std::collections::BTreeMap;
use std::time::Duration;

use super::limits::Limits;
use super::message::{Batch, Counts, Exchange, Exchanged, Scan, Take, Taken, Unlink};
use super::plan::{NodeIndex, Routes, ShareId, Side};

/// For how long a side counts as in use after it has asked for the turn.
const USE_TIME: Duration = Duration::from_secs(1);

/// A side that has changed this many keys in its last phase gets the whole of [`Limits::dwell`] in the next. One that
/// needs a turn for a single write gives it back at once.
const BUSY_WRITE_COUNT: u32 = 32;

/// What a link does next.
#[derive(Debug)]
pub enum Next {
    /// Send this, and pass the reply to [`Relay::take_reply`] or call [`Relay::lose`].
    Send(Exchange),
    /// Ask again at this time, or when another link has got a reply.
    Wait(Duration),
    Stop,
}

/// How far the last batch of a share's first copy has got.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum FirstCopy {
    Running,
    Taken,
    Sent,
    Stored,
}

/// A share between two links.
#[derive(Debug)]
struct Flow {
    /// The side that has the turn, or is about to get it.
    writer: Side,
    /// When the writer got the turn. `None` until then.
    turn_at: Option<Duration>,
    must_pass: bool,
    /// The batch that has been taken and not yet given. Nothing is taken meanwhile.
    waiting: Option<(Side, Batch)>,
    has_more: bool,
    copy: FirstCopy,
    /// When the reader was last sent a batch.
    given_at: Option<Duration>,
    /// Until then, each side counts as in use.
    used_until: [Duration; 2],
    /// The turn has passed since the relay began to finish.
    has_passed: bool,
}

#[derive(Debug, Default)]
struct Link {
    /// The shares of this node that are still carried. Their order rotates, because the first can fill a batch.
    shares: Vec<ShareId>,
    unlinks: Vec<(ShareId, Unlink)>,
    /// The exchange in flight has unlinks.
    is_unlinking: bool,
    /// The shares whose turn the exchange in flight delivers.
    delivering: Vec<ShareId>,
    /// The items of the first copy that it may fetch.
    granted: usize,
    /// The node's clock in its last reply.
    stamp: Duration,
    answered_at: Option<Duration>,
    scan: Option<Scan>,
}

/// The time in which one side is given the turns that it uses.
#[derive(Debug)]
struct Phase {
    side: Side,
    /// The earliest end. Until all turns have arrived, it only keeps a slow node from delaying the other side.
    until: Duration,
    dwell: Duration,
    /// Requests are waiting on the other side.
    is_contested: bool,
}

#[derive(Debug)]
pub struct Relay {
    limits: Limits,
    flows: BTreeMap<ShareId, Flow>,
    links: BTreeMap<NodeIndex, Link>,
    phase: Phase,
    /// The keys that each side has changed since its last phase began.
    write_counts: [u64; 2],
    began: Duration,
    /// The limit of the first copy, in items per second, and the items that count against it.
    rate: Option<u32>,
    granted: u64,
    counts: Counts,
    /// Until then, links are polled at the faster pace.
    busy_until: Duration,
    /// Every source knows of the new list.
    is_announced: bool,
    /// The side at which the turns end, and how that side goes on.
    finish: Option<(Side, Unlink)>,
    lost: Vec<(NodeIndex, String)>,
}

impl Relay {
    pub fn new(routes: &Routes, rate: Option<u32>, now: Duration, limits: Limits) -> Self {
        let running = (0..routes.nodes.len()).filter(|node| !routes.has_failed(*node));
        let mut links: BTreeMap<_, _> = running.map(|node| (node, Link::default())).collect();
        let mut flows = BTreeMap::new();
        for id in routes.shares() {
            for node in [id.source, id.target] {
                links.entry(node).or_default().shares.push(id);
            }
            let flow = Flow {
                writer: Side::Source,
                turn_at: Some(now),
                must_pass: false,
                waiting: None,
                has_more: false,
                copy: FirstCopy::Running,
                given_at: None,
                used_until: [Duration::ZERO; 2],
                has_passed: false,
            };
            flows.insert(id, flow);
        }
        Self {
            limits,
            flows,
            links,
            phase: Phase {
                side: Side::Source,
                until: now,
                dwell: Duration::ZERO,
                is_contested: false,
            },
            write_counts: [0; 2],
            began: now,
            rate: rate.filter(|rate| *rate > 0),
            granted: 0,
            counts: Counts::default(),
            busy_until: Duration::ZERO,
            is_announced: false,
            finish: None,
            lost: Vec::new(),
        }
    }

    /// When the link of a node must send its next exchange. `None` if the link is lost.
    fn due_at(&self, node: NodeIndex, now: Duration) -> Option<Duration> {
        let link = self.links.get(&node)?;
        let Some(answered_at) = link.answered_at else {
            return Some(now);
        };
        if !link.unlinks.is_empty() || link.scan == Some(Scan::Ready) && self.finish.is_none() {
            return Some(now);
        }
        let mut due_at = answered_at
            + match now < self.busy_until {
                true => self.limits.busy_poll,
                false => self.limits.idle_poll,
            };
        if self.phase.is_contested {
            due_at = due_at.min(self.phase.until);
        }
        for id in &link.shares {
            let (flow, side) = (&self.flows[id], id.side_of(node));
            match &flow.waiting {
                // Other batches wait for the next poll. Two nodes that write to each other would never pause.
                Some((to, batch))
                    if *to == side && (batch.has_turn || flow.has_more || flow.must_pass) =>
                {
                    return Some(now);
                }
                None if flow.writer == side && flow.has_more => return Some(now),
                None if flow.writer == side => {
                    // A node that has declined to pass is asked again at the next poll.
                    let pass_at = self
                        .pass_at(flow)
                        .filter(|at| flow.must_pass || *at > answered_at);
                    due_at = due_at.min(pass_at.unwrap_or(due_at));
                }
                _ => {}
            }
        }
        Some(due_at)
    }

    /// From when on the writer must give up the turn.
    fn pass_at(&self, flow: &Flow) -> Option<Duration> {
        let turn_at = flow.turn_at?;
        // Only the source can continue the first copy.
        let is_needed =
            self.finish.is_some() || flow.writer == Side::Target && flow.copy == FirstCopy::Running;
        match flow.must_pass {
            true => Some(turn_at),
            false => is_needed.then(|| turn_at + self.limits.dwell),
        }
    }

    pub fn next(&mut self, node: NodeIndex, now: Duration) -> Next {
        if self.phase.is_contested && now >= self.phase.until {
            self.begin_phase(self.phase.side.other(), now);
        }
        match self.due_at(node, now) {
            None => return Next::Stop,
            Some(due_at) if due_at > now => return Next::Wait(due_at),
            Some(_) => {}
        }
        let Some(mut link) = self.links.remove(&node) else {
            return Next::Stop;
        };
        link.granted = match link
            .shares
            .iter()
            .all(|id| self.flows[id].copy != FirstCopy::Running || id.target == node)
        {
            true => 0,
            false => self.grant(now),
        };
        link.is_unlinking = !link.unlinks.is_empty();
        let mut exchange = Exchange {
            unlinks: std::mem::take(&mut link.unlinks),
            copy_count: link.granted,
            ..Exchange::default()
        };
        if !link.shares.is_empty() {
            link.shares.rotate_left(1);
        }
        let mut size = 0;
        for &id in &link.shares {
            let side = id.side_of(node);
            let passes = self.pass_at(&self.flows[&id]).is_some_and(|at| now >= at);
            let Some(flow) = self.flows.get_mut(&id) else {
                continue;
            };
            let fits = |(to, batch): &mut (Side, Batch)| {
                *to == side && (size < self.limits.batch_size || batch.size() == 0)
            };
            if let Some((_, batch)) = flow.waiting.take_if(fits) {
                size += batch.size();
                if batch.has_turn {
                    link.delivering.push(id);
                }
                if flow.copy == FirstCopy::Taken {
                    flow.copy = FirstCopy::Sent;
                }
                exchange.gives.push((id, batch));
            } else if flow.writer == side && flow.waiting.is_none() {
                let reader = self.links.get(&id.node(side.other()));
                let stamp = reader.map_or(Duration::ZERO, |it| it.stamp);
                // If the writer declines, the reader asks again.
                flow.must_pass &= !passes;
                exchange.takes.push(Take {
                    share: id,
                    passes,
                    stamp,
                });
            }
        }
        self.links.insert(node, link);
        Next::Send(exchange)
    }

    /// The number of items that the first copy may fetch now.
    fn grant(&mut self, now: Duration) -> usize {
        let mut count = self.limits.batch_count;
        if self.finish.is_some() {
            return 0;
        }
        if let Some(rate) = self.rate {
            let allowed = u128::from(rate) * now.saturating_sub(self.began).as_millis() / 1000;
            let left = allowed.saturating_sub(self.granted.into());
            count = count.min(usize::try_from(left).unwrap_or(usize::MAX));
        }
        self.granted += count as u64;
        count
    }

    /// Returns whether another link may now be due earlier.
    pub fn take_reply(&mut self, node: NodeIndex, reply: Exchanged, now: Duration) -> bool {
        let Some(link) = self.links.get_mut(&node) else {
            return false;
        };
        let is_urgent = |taken: &Taken| taken.has_more || taken.batch.has_turn;
        let has_delivered = !link.delivering.is_empty();
        let is_eventful = has_delivered
            || !reply.wanted.is_empty()
            || self.finish.is_some()
            || reply.taken.iter().any(is_urgent);
        (link.stamp, link.answered_at) = (reply.stamp, Some(now));
        (link.scan, link.is_unlinking) = (Some(reply.scan), false);
        self.granted = self.granted - link.granted as u64 + reply.counts.copied;
        self.counts.add(reply.counts);
        for id in link.shares.iter().filter(|id| id.target == node) {
            if let Some(flow) = self
                .flows
                .get_mut(id)
                .filter(|it| it.copy == FirstCopy::Sent)
            {
                flow.copy = FirstCopy::Stored;
            }
        }
        for id in std::mem::take(&mut link.delivering) {
            if let Some(flow) = self.flows.get_mut(&id) {
                flow.turn_at = Some(now);
                if let Some((side, unlink)) = self.finish
                    && flow.has_passed
                    && flow.writer == side
                {
                    self.unlink(id, side, unlink);
                }
            }
        }
        if has_delivered && self.has_all_turns(now) {
            self.phase.until = self.phase.until.min(now + self.phase.dwell);
        }
        if let Some(taken) = reply.taken.iter().find(|it| it.batch.size() > 0) {
            self.write_counts[taken.share.side_of(node) as usize] += reply.counts.changed;
        }
        for taken in reply.taken {
            let side = taken.share.side_of(node);
            let Some(flow) = self.flows.get_mut(&taken.share) else {
                continue;
            };
            flow.has_more = taken.has_more && !taken.batch.has_turn;
            if flow.copy == FirstCopy::Running && taken.is_copied && side == Side::Source {
                flow.copy = FirstCopy::Taken;
            }
            if taken.batch.has_turn {
                (flow.writer, flow.turn_at, flow.must_pass) = (side.other(), None, false);
                flow.has_passed = self.finish.is_some();
            }
            let is_due = flow
                .given_at
                .is_none_or(|at| now >= at + self.limits.heartbeat);
            let is_due = is_due || flow.copy == FirstCopy::Taken;
            if taken.batch.has_turn || taken.batch.size() > 0 || is_due {
                flow.given_at = Some(now);
                flow.waiting = Some((side.other(), taken.batch));
            }
        }
        for side in [Side::Source, Side::Target] {
            self.want(
                reply.wanted.iter().filter(|id| id.node(side) == node),
                side,
                now,
            );
        }
        is_eventful
    }

    /// Notes that requests are waiting for the turns of these shares.
    fn want<'i>(&mut self, ids: impl Iterator<Item = &'i ShareId>, side: Side, now: Duration) {
        for id in ids {
            let Some(flow) = self.flows.get_mut(id) else {
                continue;
            };
            flow.used_until[side as usize] = now + USE_TIME;
            if flow.writer != side {
                self.busy_until = now + USE_TIME;
                flow.must_pass |= side == self.phase.side;
                self.phase.is_contested |= side != self.phase.side;
            }
        }
    }

    /// Asks for all turns that this side has lately needed.
    fn begin_phase(&mut self, side: Side, now: Duration) {
        let write_count = std::mem::take(&mut self.write_counts[side as usize]);
        let write_count = write_count.try_into().unwrap_or(u32::MAX);
        self.phase = Phase {
            side,
            until: now + self.limits.lag / 2,
            dwell: self.limits.dwell * write_count.min(BUSY_WRITE_COUNT) / BUSY_WRITE_COUNT,
            is_contested: false,
        };
        for flow in self.flows.values_mut() {
            flow.must_pass |= flow.writer != side && now < flow.used_until[side as usize];
        }
        if self.has_all_turns(now) {
            self.phase.until = now + self.phase.dwell;
        }
    }

    fn has_all_turns(&self, now: Duration) -> bool {
        let side = self.phase.side;
        let mut used = (self.flows.values()).filter(|flow| now < flow.used_until[side as usize]);
        used.all(|flow| flow.writer == side && flow.turn_at.is_some())
    }

    /// Stops carrying a share. `side` goes on as `unlink` says, and the other side is cut.
    fn unlink(&mut self, id: ShareId, side: Side, unlink: Unlink) {
        self.flows.remove(&id);
        for (side, unlink) in [(side, unlink), (side.other(), Unlink::Cut)] {
            if let Some(link) = self.links.get_mut(&id.node(side)) {
                link.shares.retain(|other| *other != id);
                link.unlinks.push((id, unlink));
            }
        }
    }

    /// Must be called when a link fails.
    pub fn lose(&mut self, node: NodeIndex, cause: String) {
        let Some(link) = self.links.remove(&node) else {
            return;
        };
        self.lost.push((node, cause));
        for id in link.shares {
            let flow = &self.flows[&id];
            // A source without the turn stays closed once it knows of the list, so the target can keep its items.
            let is_kept =
                self.is_announced && flow.writer == Side::Target && flow.turn_at.is_some();
            self.unlink(
                id,
                Side::Target,
                if is_kept && node == id.source {
                    Unlink::Keep
                } else {
                    Unlink::Cut
                },
            );
        }
    }

    pub(super) const fn note_announcement(&mut self) {
        self.is_announced = true;
    }

    /// Passes all turns to one side, and stops there. A turn that is there already makes one more round trip, which
    /// collects the deferred changes of the other side.
    pub(super) const fn finish(&mut self, side: Side, unlink: Unlink) {
        self.finish = Some((side, unlink));
    }

    pub(super) fn is_finished(&self) -> bool {
        let is_done = |link: &Link| link.unlinks.is_empty() && !link.is_unlinking;
        self.flows.is_empty() && self.links.values().all(is_done)
    }

    /// Whether the targets have stored the first copy.
    pub(super) fn is_copied(&self) -> bool {
        self.links
            .values()
            .all(|link| link.scan == Some(Scan::Done))
            && self
                .flows
                .values()
                .all(|flow| flow.copy == FirstCopy::Stored)
    }

    /// The nodes whose links have failed, each with the cause.
    pub(super) fn lost(&self) -> &[(NodeIndex, String)] {
        &self.lost
    }

    pub(super) const fn counts(&self) -> Counts {
        self.counts
    }
}
