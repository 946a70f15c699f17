//! A flash tier for the simulated store. It has no file, and room for every value.

use std::sync::Arc;

use larder::store::flash::{FlashBucket, FlashPages, PickRule};
use larder::store::{Put, PutStatus, SharedDictionaries, Store};
use larder::time::Now;

use super::workload::{Device, Flash, whole};

/// The size of the values that are on flash before the workload begins.
const OLD_VALUE_SIZE: usize = 600;

/// About what a stub takes besides its key, in bytes.
const STUB_OVERHEAD: usize = 60;

pub(super) struct SimulatedFlash {
    pages: Arc<FlashPages>,
    rule: PickRule,
    device: Device,
    /// The bytes that the device can still write in this turn.
    budget: u64,
    /// The keys of the values that were on flash before the workload began.
    pub(super) old_keys: Vec<String>,
}

impl SimulatedFlash {
    pub(super) fn new(store: &Store, flash: Flash, now: Now) -> Self {
        let pages = Arc::new(FlashPages::new(vec![FlashBucket::Default], 64 << 20));
        pages.open(0, 1, FlashBucket::Default);
        store.set_flash(Some(Arc::clone(&pages)));
        // As in the daemon, values that can move to flash are not compressed.
        store.set_compression(flash.item_size, SharedDictionaries::Allowed);
        let mut tier = Self {
            pages,
            rule: PickRule {
                item_size: 512,
                idle_min_s: 0,
            },
            device: Device::Fast,
            budget: u64::MAX,
            old_keys: Vec::new(),
        };
        let size = store.memory_limit() as f64 * flash.stub_share;
        for number in 0..whole(size) / (flash.key_size + STUB_OVERHEAD) {
            let name = format!("{number:0width$}", width = flash.key_size);
            let key = store.key(name.as_bytes());
            let reply = store.put(&key, &Put::SET, &[0; OLD_VALUE_SIZE], now);
            assert_eq!(reply.status, PutStatus::Stored);
            tier.old_keys.push(name);
            if number % 100 == 0 {
                tier.write(store, now);
            }
        }
        tier.write(store, now);
        tier.rule = PickRule {
            item_size: flash.item_size,
            idle_min_s: u32::MAX,
        };
        tier
    }

    pub(super) fn set_device(&mut self, device: Device, store: &Store) {
        self.device = device;
        self.pages
            .set_working_until((device != Device::Failed).then_some(u32::MAX));
        self.begin_turn(store);
    }

    /// Renews the budget. A turn is a 64th of the memory in traffic.
    pub(super) fn begin_turn(&mut self, store: &Store) {
        self.budget = match self.device {
            Device::Fast => u64::MAX,
            Device::Slow => store.memory_limit() / 512,
            Device::Stalled | Device::Failed => 0,
        };
    }

    /// Does what the flash writer does, until it has nothing to do or the budget is used up.
    pub(super) fn write(&mut self, store: &Store, now: Now) {
        while self.budget > 0 {
            let mut has_moved = false;
            for shard in 0..store.shard_count() {
                has_moved |= self.move_values(store, shard, now);
                has_moved |= store.return_flash_pages(shard, now);
            }
            if !has_moved && !store.evict_from_flash(now) {
                break;
            }
        }
    }

    fn move_values(&mut self, store: &Store, shard: usize, now: Now) -> bool {
        let mut written = Vec::new();
        for (item, pin) in store.pick_for_flash(shard, &self.rule, self.budget, now) {
            self.budget = self.budget.saturating_sub(pin.remaining.into());
            written.push((item, self.pages.reference(0, 0, pin.remaining)));
            store.unpin(pin);
        }
        let mut has_moved = false;
        for (item, place) in written {
            has_moved |= store.move_to_flash(&item, place, now);
        }
        has_moved
    }
}
