//! S3-FIFO (Yang et al., SOSP 2023).
//!
//! New items enter a small queue, HOT, and are evicted at its tail unless they were hit. Their keys stay in the ghost
//! queue, and enter the main queue, WARM, if they are stored again soon. In WARM, a hit gives an item another round.
//! Items move only when memory is needed. COLD has only flash stubs, and what an earlier policy has left.

use super::queues::EntryQueue;
use super::segmented::Segmented;
use super::tail::{self, TAIL_ITEMS_MAX};
use super::{ClassItems, EVICTION_ORDER, Rules, Victim};
use crate::config::LruConfig;
use crate::item::{Flag, Queue, State};

pub(super) struct S3Fifo;

impl Rules for S3Fifo {
    const COLD_QUEUES: &[Queue] = &EVICTION_ORDER;
    const AGE_QUEUES: [Queue; 3] = [Queue::Cold, Queue::Warm, Queue::Hot];
    const GHOST_ENTRY: Option<Queue> = Some(Queue::Warm);

    fn entry_queue(config: &LruConfig) -> EntryQueue {
        Segmented::entry_queue(config)
    }

    fn pick_victim(items: &mut impl ClassItems) -> Option<Victim> {
        for _ in 0..4 * TAIL_ITEMS_MAX {
            let queue = next_queue(items);
            let oldest = items.queues().tail(queue);
            if oldest.is_none() {
                break;
            }
            let header = items.header(oldest);
            let was_hit =
                header.is(Flag::ACTIVE) || queue == Queue::Hot && header.is(Flag::FETCHED);
            if items.is_dead(oldest, &header) && !header.has(State::PINNED) {
                return Some(Victim::Dead(oldest));
            } else if was_hit || header.has(State::PINNED) {
                items.move_to(oldest, Queue::Warm);
            } else if items.must_keep(oldest, &header) {
                // The rest of this queue is probably recent too, but another queue may have an old item.
                return tail::search_all(items, &EVICTION_ORDER, Self::ON_HIT);
            } else if !items.try_spare(oldest, &header) {
                if queue == Queue::Hot {
                    items.add_ghost(oldest);
                }
                return Some(Victim::Live(oldest));
            }
        }
        None
    }
}

/// The queue to evict from: HOT if it exceeds its share, and otherwise WARM.
fn next_queue(items: &impl ClassItems) -> Queue {
    let queues = items.queues();
    let hot = u64::from(queues.count(Queue::Hot)) * 100;
    let share = u64::from(queues.total()) * u64::from(items.config().hot_percent / 2);
    if queues.count(Queue::Cold) > 0 {
        Queue::Cold
    } else if hot > share || queues.count(Queue::Warm) == 0 {
        Queue::Hot
    } else {
        Queue::Warm
    }
}
