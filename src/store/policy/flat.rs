//! A plain LRU (`lru mode flat`): all items are in COLD, and a hit moves its item to the head.

use super::queues::EntryQueue;
use super::{ClassItems, EVICTION_ORDER, OnHit, Rules, Victim, tail};
use crate::config::LruConfig;
use crate::item::Queue;

pub(super) struct Flat;

// HOT and WARM have items only after a change of the policy.
impl Rules for Flat {
    const ON_HIT: OnHit = OnHit::MoveToHead;
    const COLD_QUEUES: &[Queue] = &EVICTION_ORDER;

    fn entry_queue(_: &LruConfig) -> EntryQueue {
        EntryQueue {
            expiring: None,
            other: Queue::Cold,
        }
    }

    fn pick_victim(items: &mut impl ClassItems) -> Option<Victim> {
        tail::search_all(items, &EVICTION_ORDER, Self::ON_HIT)
    }
}
