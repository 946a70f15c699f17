//! Takes the expiry scan (`expiry.rs`) from shard to shard, once a second and for `lru_crawler crawl`. Start reading at
//! [`Store::expiry_scan_step`].

use std::ops::Range;
use std::sync::atomic::Ordering;

use larder_base::time::Now;
use larder_base::uptime::Uptime;
use parking_lot::MutexGuard;

use super::MaintenanceState;
use super::expiry::{EXPIRY_SCAN_WORK, FREE_WORK};
use super::share::ShardShare;
use crate::Store;
use crate::api::StoreEvent;
use crate::policy::Policy;
use crate::slot::{Exempt, Job, ShardSlot};

/// Steps of the expiry scan per maintenance call: this many for each shard of a share, up to the maximum. The other
/// jobs of a call also grow with the number of shards, and must not crowd out the scan. Each step takes a lock once.
const STEPS_PER_SHARD: usize = 4;
const STEPS_MAX: usize = 128;

/// A round of the scan over the shards of one thread.
#[derive(Clone, Debug, Default)]
pub(super) struct ScanRound {
    began_at: Uptime,
    /// `MaintenanceState::scan_requests` at that time.
    requests: u64,
    /// The first shard that is not finished. `None` between two rounds.
    next: Option<usize>,
}

/// The items that a round has yet to visit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ScanBacklog {
    None,
    MostlyLive,
    MostlyDead,
}

/// What the expiry scan did in one maintenance call.
#[derive(Debug, Default)]
struct ScanEffort {
    steps: usize,
    /// Items freed.
    freed: usize,
}

impl ScanEffort {
    /// The kind of the remaining work, judged by whether freeing items took more than half of the budget of the steps.
    fn backlog(&self) -> ScanBacklog {
        match 2 * self.freed * FREE_WORK > self.steps * EXPIRY_SCAN_WORK {
            true => ScanBacklog::MostlyDead,
            false => ScanBacklog::MostlyLive,
        }
    }
}

impl Store {
    pub fn set_crawler(&self, enabled: bool) {
        self.crawler.store(enabled, Ordering::Relaxed);
    }

    pub fn crawler(&self) -> bool {
        self.crawler.load(Ordering::Relaxed)
    }

    /// Requests a scan for expired items in these slab classes (bit n is class n), to start as soon as possible.
    /// Returns false if a previously requested scan is still running.
    pub fn crawl(&self, classes: u64) -> bool {
        let mut maintenance = self.maintenance.lock();
        let is_idle = maintenance.crawl.is_none();
        if is_idle {
            self.begin_crawl(&mut maintenance, classes);
        }
        is_idle
    }

    /// Starts a background scan that separates the items with a TTL from those without into different LRU queues, if
    /// the policy requires that. The scan takes about as long as a restart.
    pub(crate) fn requeue_all_by_expiry(&self) {
        if Policy::new(&self.lru()).keeps_permanent_items() {
            self.begin_crawl(&mut self.maintenance.lock(), u64::MAX);
        }
    }

    fn begin_crawl(&self, maintenance: &mut MaintenanceState, classes: u64) {
        for slot in &self.slots {
            slot.lock_without_flush(Exempt::Bookkeeping)
                .force_full_scan(classes);
        }
        maintenance.crawler_starts += 1;
        if self.common.record.load(Ordering::Relaxed) {
            let started = classes_in(classes).map(|class| StoreEvent::CrawlStarted { class });
            maintenance.events.extend(started);
        }
        maintenance.crawl = Some(classes);
        maintenance.restart_expiry_scan();
    }

    pub(super) fn scans_for_expired(&self, maintenance: &MaintenanceState) -> bool {
        self.crawler() || maintenance.is_crawling() || !self.common.prefixes.is_empty()
    }

    /// Continues the expiry scan. A new round over the shards starts at most once per second, unless a client requests
    /// one.
    pub(super) fn expiry_scan_step(&self, share: &mut ShardShare, now: Now) -> ScanBacklog {
        let maintenance = self.maintenance.lock();
        if !self.scans_for_expired(&maintenance) {
            return ScanBacklog::None;
        }
        let round = &mut share.scan;
        if round.requests != maintenance.scan_requests
            || round.next.is_none() && round.began_at != now.uptime()
        {
            *round = ScanRound {
                began_at: now.uptime(),
                requests: maintenance.scan_requests,
                next: Some(share.shards.start),
            };
        }
        drop(maintenance);
        let Some(first) = round.next else {
            return ScanBacklog::None;
        };
        let mut effort = ScanEffort::default();
        round.next = self.scan_shards(first, &share.shards, &mut effort, now);
        if round.next.is_some() {
            return effort.backlog();
        }
        self.end_crawl_if_complete();
        self.forget_prefixes();
        ScanBacklog::None
    }

    /// Runs a few steps of the scan, from this shard on. Returns the shard at which to continue, or `None` at the end
    /// of the round.
    fn scan_shards(
        &self,
        mut first: usize,
        shards: &Range<usize>,
        effort: &mut ScanEffort,
        now: Now,
    ) -> Option<usize> {
        let steps_max = (STEPS_PER_SHARD * shards.len()).min(STEPS_MAX);
        loop {
            let number = self.next_with_work(Job::Expiry, first..shards.end, now)?;
            if effort.steps == steps_max {
                return Some(number);
            }
            let slot = &self.slots[number];
            let mut shard = slot.lock_for(Job::Expiry, now);
            first = number + 1;
            if shard.needs_expiry_scan(now) {
                let item_count = shard.items.index().len();
                if shard.scan_for_expired(now).has_more() {
                    first = number;
                }
                effort.steps += 1;
                effort.freed += item_count - shard.items.index().len();
                slot.mark_all();
            }
            slot.revisit_by(Job::Expiry, shard.next_expiry_scan(now));
            // The next step may lock the same shard again at once, so hand the lock to a waiting request first.
            MutexGuard::unlock_fair(shard);
        }
    }

    fn end_crawl_if_complete(&self) {
        let mut maintenance = self.maintenance.lock();
        let is_complete = |slot: &ShardSlot| slot.inspect().expiry_scan.forced.is_none();
        let Some(classes) = maintenance
            .crawl
            .take_if(|_| self.slots.iter().all(is_complete))
        else {
            return;
        };
        let mut checked = 0;
        let mut reclaimed = 0;
        for slot in &self.slots {
            let shard = slot.inspect();
            checked += shard.expiry_scan.forced_checked;
            reclaimed += shard.expiry_scan.forced_reclaimed;
        }
        if self.common.record.load(Ordering::Relaxed) {
            let finished = classes_in(classes).map(|class| StoreEvent::CrawlFinished {
                class,
                checked,
                reclaimed,
            });
            maintenance.events.extend(finished);
        }
    }
}

fn classes_in(classes: u64) -> impl Iterator<Item = u8> {
    (0..64).filter(move |class| classes & (1 << class) != 0)
}
