//! `volatile-ttl`: evicts the items that expire first, and those without a TTL only when no others are left.
//!
//! COLD holds the items with a TTL and WARM the permanent ones, so that either kind is found without a search.

use super::queues::EntryQueue;
use super::{ClassItems, Keeps, Rules, Victim, tail};
use crate::config::LruConfig;
use crate::item::{Queue, State};

/// The number of items among which the one that expires first is evicted.
const SAMPLE_SIZE: usize = 16;

pub(super) struct VolatileTtl;

impl Rules for VolatileTtl {
    const KEEPS: Keeps = Keeps::Permanent {
        expiring: Queue::Cold,
    };
    const COLD_QUEUES: &[Queue] = &[Queue::Cold, Queue::Warm];

    fn entry_queue(_: &LruConfig) -> EntryQueue {
        EntryQueue {
            expiring: Some((u32::MAX, Queue::Cold)),
            other: Queue::Warm,
        }
    }

    fn pick_victim(items: &mut impl ClassItems) -> Option<Victim> {
        // TEMP and HOT still hold items shortly after a change of the policy.
        [Queue::Cold, Queue::Temp, Queue::Hot]
            .into_iter()
            .find_map(|queue| expires_first(items, queue))
            .or_else(|| tail::search(items, Queue::Warm, Self::ON_HIT))
    }
}

/// Samples items at the tail of a queue. They move to the head, so that the next call samples different ones.
fn expires_first(items: &mut impl ClassItems, queue: Queue) -> Option<Victim> {
    let mut soonest = None;
    let mut handle = items.queues().tail(queue);
    // Pinned items cannot be evicted, so extend the sample by their number.
    for _ in 0..SAMPLE_SIZE + items.pin_count() {
        if handle.is_none() {
            break;
        }
        let header = items.header(handle);
        if let Some(end) = items.expires_at(handle, &header)
            && !header.has(State::PINNED)
            && soonest.is_none_or(|(earliest, _)| end < earliest)
        {
            soonest = Some((end, handle));
        }
        items.reenter(handle);
        handle = header.prev;
    }
    soonest.map(|(_, handle)| Victim::Live(handle))
}
