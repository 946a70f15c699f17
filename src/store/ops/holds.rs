//! Holds: keep values in place after their reply has ended, while the kernel may still read them.
//!
//! A hold is a further pin, so the reply releases its own pins as it always does. Nothing but [`Store::release`] ends a
//! hold. One that is dropped keeps its value for good, which costs memory, but can never show a client other bytes.

use std::ops::Range;

use crate::Store;
use crate::api::Pin;
use crate::shard::Shard;

/// Values are held only while at most this fraction of their shard's memory is pinned. A host that vanishes keeps its
/// holds until TCP gives it up.
const HELD_SHARE: u64 = 16;

/// The holds on the values of one reply.
#[derive(Debug, Default)]
#[must_use = "the values stay pinned until `Store::release`"]
pub struct Holds(Vec<Hold>);

#[derive(Debug)]
struct Hold {
    pin: Pin,
    /// The addresses of the value's arena.
    arena: Range<usize>,
}

impl Holds {
    /// Tells the parts of the values from the other parts of their reply.
    pub fn is_stored(&self, part: &[u8]) -> bool {
        let address = part.as_ptr().addr();
        self.0.iter().any(|hold| hold.arena.contains(&address))
    }
}

impl Store {
    /// Holds all of these values, or none.
    pub fn try_hold<'p>(&self, pins: impl IntoIterator<Item = &'p Pin>) -> Option<Holds> {
        let mut holds = Holds::default();
        for pin in pins {
            let Some(hold) = self.lock_shard_of(pin).try_hold(pin) else {
                self.release(holds);
                return None;
            };
            holds.0.push(hold);
        }
        Some(holds)
    }

    pub fn release(&self, holds: Holds) {
        for hold in holds.0 {
            let mut shard = self.lock_shard_of(&hold.pin);
            let id = hold.pin.id as usize;
            shard.transfers.held_size -= u64::from(shard.transfers.pins[id].stored_size);
            shard.unpin(id);
        }
    }
}

impl Shard {
    fn try_hold(&mut self, pin: &Pin) -> Option<Hold> {
        // The next process would reuse the pages of a file while the closed sockets of this one still send them.
        let arena = self.items.memory().arena().private_addresses()?;
        let state = &self.transfers.pins[pin.id as usize];
        let pinned_size = self.transfers.pinned_size - self.transfers.further_size;
        let share = self.items.common().memory_per_shard() / HELD_SHARE;
        // Without eviction, the replacement of a held value could fail for lack of its memory.
        if state.blocks.is_some() || pinned_size > share || !self.evicts() {
            return None;
        }
        self.transfers.held_size += u64::from(state.stored_size);
        let pin = self.pin_again(pin);
        Some(Hold { pin, arena })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;
    use crate::tests::{self, later, noise, run_maintenance, set, store};

    fn pin(store: &Store, key: &[u8]) -> Pin {
        let key = store.key(key);
        let mut shard = store.slot(key.hash).lock(later(0));
        let found = shard.items.find(key.bytes, key.hash.0).unwrap();
        shard.pin_at(found.handle)
    }

    fn pin_count(store: &Store) -> usize {
        let count = |number| store.lock(number, later(0)).transfers.pin_count();
        (0..store.slots.len()).map(count).sum()
    }

    #[test]
    fn a_held_value_outlasts_its_pin_and_its_key() {
        let store = store(&testing::config(64));
        let value = noise(100_000);
        set(&store, b"k", &value, later(0));
        let sent = pin(&store, b"k");
        let mut holds = store.try_hold([&sent]).unwrap();
        store.unpin(sent);
        for number in 0..1000 {
            set(&store, b"k", &[b'x'; 100_000], later(0));
            set(
                &store,
                format!("{number}").as_bytes(),
                &value[1..],
                later(0),
            );
        }
        let mut held = Vec::new();
        store.read_pin(&mut holds.0[0].pin, usize::MAX, &mut held);
        assert!(held == value);
        assert!(!holds.is_stored(&held));
        store.release(holds);
        assert_eq!(pin_count(&store), 0);
        store.check();
    }

    #[test]
    fn holds_take_at_most_their_share_and_a_popular_value_counts_once() {
        let store = store(&testing::config(64));
        let try_hold = |key: &[u8]| {
            let sent = pin(&store, key);
            let holds = store.try_hold([&sent]);
            store.unpin(sent);
            holds
        };
        set(&store, b"popular", &noise(100_000), later(0));
        let popular: Vec<_> = (0..100).map(|_| try_hold(b"popular").unwrap()).collect();
        popular.into_iter().for_each(|holds| store.release(holds));

        let held = (0..200).filter_map(|number| {
            let key = format!("{number}");
            set(&store, key.as_bytes(), &noise(100_000), later(0));
            try_hold(key.as_bytes())
        });
        let held: Vec<_> = held.collect();
        assert!(
            (30..=(4 << 20) / 100_000).contains(&held.len()),
            "{}",
            held.len()
        );
        assert_eq!(pin_count(&store), held.len());
        assert!(pin(&store, b"popular").allows_another());
    }

    #[test]
    fn nothing_is_held_without_eviction() {
        for config in testing::without_eviction(testing::config(64)) {
            let store = store(&config);
            set(&store, b"k", &noise(100_000), later(0));
            assert!(store.try_hold([&pin(&store, b"k")]).is_none());
        }
    }

    #[test]
    fn held_values_do_not_keep_abandoned_ones_from_aging_out() {
        let store = store(&testing::config(64));
        let value = noise(200_000);
        let key = |name: &str, number: u32| format!("{name}:{number}").into_bytes();
        let hold = |number| {
            set(&store, &key("held", number), &value, later(0));
            let sent = pin(&store, &key("held", number));
            let holds = store.try_hold([&sent]);
            store.unpin(sent);
            holds
        };
        let _held: Vec<_> = (0..100).filter_map(hold).collect();
        let mut now = later(0);
        for number in 0..4000 {
            now = later(number / 10);
            set(&store, &key("new", number), &value, now);
            if (2000..2040).contains(&number) {
                for _ in 0..2 {
                    assert!(tests::value(&store, &key("new", number), now).is_ok());
                }
            }
            run_maintenance(&store, now);
        }
        let is_left = |number: &u32| {
            store
                .idle_s(&store.key(&key("new", *number)), now)
                .is_some()
        };
        assert_eq!((2000..2040).filter(is_left).count(), 0);
    }

    #[test]
    fn a_reply_with_one_value_that_cannot_be_held_holds_none() {
        let store = store(&testing::config(8));
        set(&store, b"small", &noise(100_000), later(0));
        set(&store, b"large", &noise(1_000_000), later(0));
        let small = pin(&store, b"small");
        store.release(store.try_hold([&small]).unwrap());
        let pins = [small, pin(&store, b"large")];
        assert!(store.try_hold(&pins).is_none());
        assert_eq!(pin_count(&store), pins.len());
    }
}
