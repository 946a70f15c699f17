//! The time by which a node orders its files, its flushes and the replicas of its items.

use std::sync::atomic::{AtomicU64, Ordering};

use super::items::Items;

/// Unix time that follows the system's clock forwards, but not backwards. Otherwise a snapshot would look newer than
/// the changes that followed a step back.
#[derive(Debug)]
pub(super) struct OrderingClock {
    /// The most that the system's clock has been ahead of [`Items::now`].
    offset_ms: AtomicU64,
}

impl OrderingClock {
    /// A clock that shows at least `floor_ms`.
    pub(super) fn new<C: Clone + Default + Eq>(
        floor_ms: u64,
        items: &dyn Items<Cursor = C>,
    ) -> Self {
        Self {
            offset_ms: AtomicU64::new(floor_ms.saturating_sub(elapsed_ms(items))),
        }
    }

    pub(super) fn unix_ms<C: Clone + Default + Eq>(&self, items: &dyn Items<Cursor = C>) -> u64 {
        // In this order, a delay between the two readings cannot move the clock ahead.
        let system_ms = items.unix_ms();
        let elapsed_ms = elapsed_ms(items);
        let offset_ms = system_ms.saturating_sub(elapsed_ms);
        let before_ms = self.offset_ms.fetch_max(offset_ms, Ordering::Relaxed);
        elapsed_ms + offset_ms.max(before_ms)
    }
}

fn elapsed_ms<C: Clone + Default + Eq>(items: &dyn Items<Cursor = C>) -> u64 {
    items.now().as_millis().try_into().unwrap_or(u64::MAX)
}
