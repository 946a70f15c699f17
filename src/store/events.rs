//! Events for `watch`, such as evictions. Each shard buffers its own events until the server collects them.

use std::sync::atomic::Ordering;

use super::Store;
use super::api::StoreEvent;
use super::shard::Shard;
use super::slot::Exempt;

/// Maximum number of buffered events. Further events are dropped and counted.
const EVENT_COUNT_MAX: usize = 4096;

/// The events of one shard that have not been collected yet.
#[derive(Debug, Default)]
pub(super) struct EventBuffer {
    buffered: Vec<StoreEvent>,
    /// Number of events that were dropped because the buffer was full.
    lost: u64,
}

impl Store {
    /// Turns the recording of events for [`Self::drain_events`] on or off.
    pub fn record_events(&self, on: bool) {
        self.common.record.store(on, Ordering::Relaxed);
    }

    /// Passes recorded events to `visit`, oldest first in each shard. Returns how many were dropped because the buffer
    /// was full.
    pub fn drain_events(&self, visit: &mut dyn FnMut(StoreEvent)) -> u64 {
        let mut lost = 0;
        for slot in &self.slots {
            if slot.inspect().events.buffered.is_empty() {
                continue;
            }
            let events = std::mem::take(&mut slot.lock_without_flush(Exempt::Bookkeeping).events);
            events.buffered.into_iter().for_each(&mut *visit);
            lost += events.lost;
        }
        self.maintenance.lock().drain_events().for_each(visit);
        lost
    }
}

impl Shard {
    /// Buffers an event. Calls `event` to build it only if events are being recorded and the buffer has room.
    pub(super) fn record(&mut self, event: impl FnOnce(&Self) -> StoreEvent) {
        if !self.items.common().record.load(Ordering::Relaxed) {
            return;
        }
        if self.events.buffered.len() < EVENT_COUNT_MAX {
            let event = event(self);
            self.events.buffered.push(event);
        } else {
            self.events.lost += 1;
        }
    }
}
