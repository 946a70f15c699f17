//! The order in which dirty keys get their turn.
//!
//! A batch takes a few keys from each stripe in turn, so that a backlog shrinks in all stripes at once. A stripe that
//! stayed full would leave the updates of its sessions to a catch-up. Within a stripe, each batch continues where the
//! last one stopped, so that no key starves.

use std::collections::VecDeque;

use arrayvec::ArrayVec;
use larder_base::limits::BATCH_COUNT_MAX;
use larder_base::util::owned_key::Key;

use crate::replication::dirty::DirtySet;
use crate::replication::packed::Place;

#[derive(Debug)]
pub(super) struct Rotation {
    /// The stripe with which the next batch begins.
    next_stripe: usize,
    /// For each stripe, the key after which it continues.
    last_keys: Vec<Key>,
}

impl Rotation {
    pub(super) const START: Self = Self {
        next_stripe: 0,
        last_keys: Vec::new(),
    };

    /// Begins a batch, with a lap around each stripe.
    pub(super) fn begin(&mut self, stripe_count: usize) -> VecDeque<Lap> {
        self.last_keys.resize(stripe_count, Key::EMPTY);
        let lap = |step| {
            let stripe = (self.next_stripe + step) % stripe_count;
            Lap {
                stripe,
                position: self.last_keys[stripe].clone(),
                end: self.last_keys[stripe].clone(),
                has_wrapped: false,
            }
        };
        (0..stripe_count).map(lap).collect()
    }

    /// Records that a key has had its turn.
    pub(super) fn pass(&mut self, stripe: usize, key: &Key) {
        self.next_stripe = stripe + 1;
        self.last_keys[stripe].clone_from(key);
    }
}

/// One batch's way around the keys of a stripe. It meets each key that stays dirty meanwhile, and none twice.
#[derive(Debug)]
pub(super) struct Lap {
    pub(super) stripe: usize,
    position: Key,
    end: Key,
    has_wrapped: bool,
}

impl Lap {
    /// The next keys. The lap is complete unless the group is full.
    pub(super) fn next_group(&mut self, set: &DirtySet) -> ArrayVec<Key, BATCH_COUNT_MAX> {
        let mut group = ArrayVec::new();
        if !self.has_wrapped {
            let keys = set.keys_after(&self.position);
            group.extend(keys.take(BATCH_COUNT_MAX).map(Key::new));
            if group.is_full() {
                self.position = group[BATCH_COUNT_MAX - 1].clone();
                return group;
            }
            self.has_wrapped = true;
            self.position = Key::EMPTY;
        }
        let end = Place::of(&self.end);
        let keys = set.keys_after(&self.position);
        let keys = keys.take_while(|key| Place::of(key) <= end);
        group.extend(keys.take(group.remaining_capacity()).map(Key::new));
        if let Some(last) = group.last() {
            self.position = last.clone();
        }
        group
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::dirty::Change;

    #[test]
    fn a_lap_meets_each_key_once_wherever_it_begins() {
        for count in [1, BATCH_COUNT_MAX, 2 * BATCH_COUNT_MAX + 3] {
            let mut set = DirtySet::default();
            for number in 0..count {
                set.insert(number.to_string().as_bytes(), Change::Stored);
            }
            let keys: Vec<_> = set.iter().map(|(key, _)| Key::new(key)).collect();
            for (index, last) in keys.iter().enumerate() {
                let mut rotation = Rotation::START;
                rotation.begin(1);
                rotation.pass(0, last);
                let mut lap = rotation.begin(1).pop_front().unwrap();
                let mut met = Vec::new();
                loop {
                    let group = lap.next_group(&set);
                    met.extend(group.iter().cloned());
                    if !group.is_full() {
                        break;
                    }
                }
                assert_eq!(met, [&keys[index + 1..], &keys[..=index]].concat());
            }
        }
    }
}
