//! Values that move between nodes as they are stored. Nothing is decompressed, trained or compressed, and the receiver
//! needs no more memory than the sender.
//!
//! Most keys of a transfer are new to the receiver. Like those of a snapshot, their items get their state before they
//! are linked, which takes one lock and one lookup.

use std::sync::Arc;

use arrayvec::ArrayVec;
use larder_base::limits::{COMPRESSED_VALUE_SIZE_MAX, COPIED_VALUE_SIZE_MAX};
use larder_base::time::Now;

use crate::api::{HashedKey, Pin, Put};
use crate::compress::foreign::CompressedValue;
use crate::compress::state::NumberedDictionary;
use crate::evict::retry::MayEvict;
use crate::item::{self, ItemSpec, State};
use crate::memory::arena::ItemHandle;
use crate::shard::{AllocError, Shard};
use crate::{Store, value_size};

/// A compressed value from a peer, which has not been checked.
#[derive(Clone, Copy, Debug)]
pub struct PeerValue<'v> {
    pub bytes: &'v [u8],
    /// A result of [`Store::adopt_dictionary`]. A large value needs none.
    pub dictionary: Option<&'v Arc<NumberedDictionary>>,
}

/// The state with which an item arrives.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub is_replica: bool,
    /// The idle time of the replaced item applies if it is shorter.
    pub idle_s: u32,
}

/// The result of [`Store::put_from_peer`]. Only `Stored` has changed the item.
#[derive(Debug, Eq, PartialEq)]
pub enum PeerPut {
    Stored,
    /// The settings forbid that form, or there is no memory. This is the plain value.
    MustBePlain(Vec<u8>),
    Invalid,
}

/// A value in the form in which it is stored.
#[derive(Clone, Copy, Debug)]
enum Bytes<'v> {
    Plain(&'v [u8]),
    Compressed(&'v [u8]),
}

impl PeerValue<'_> {
    /// `None` if the value is invalid.
    pub fn decompress(self) -> Option<Vec<u8>> {
        Some(self.check()?.decompress())
    }

    fn check(&self) -> Option<CompressedValue<'_>> {
        CompressedValue::check(self.bytes, self.dictionary)
            .filter(|value| value.plain_size() as usize <= COPIED_VALUE_SIZE_MAX)
    }
}

impl Store {
    /// Appends the rest of a pinned value to `out`, without decompressing it.
    pub fn read_pin_compressed(&self, pin: &mut Pin, out: &mut Vec<u8>) {
        while pin.remaining > 0 {
            if let Some(block) = self.read_pin_as_stored(pin, out) {
                block.push_stored(out);
            }
        }
    }

    /// Stores a value in the form that it has on a peer. `put` must be an unconditional set.
    pub fn put_from_peer(
        &self,
        key: &HashedKey<'_>,
        put: &Put,
        value: PeerValue<'_>,
        arrival: Arrival,
        now: Now,
    ) -> PeerPut {
        let number = self.shard_number(key.hash);
        let Some(checked) = value.check() else {
            self.lock(number, now).totals.invalid_peer_values += 1;
            return PeerPut::Invalid;
        };
        let mut renumbered = ArrayVec::<u8, COMPRESSED_VALUE_SIZE_MAX>::new();
        let checked = match checked {
            CompressedValue::Small(small) => {
                self.keep_dictionaries(now);
                CompressedValue::Small(small.renumber(&mut renumbered))
            }
            CompressedValue::Blocks(_) => checked,
        };
        let step = |shard: &mut Shard, _| shard.put_from_peer(key, put, checked, arrival, now);
        if self.keeps_compressed(&checked)
            && matches!(
                self.with_memory(number, MayEvict::AnyItem, now, step),
                Ok(true)
            )
        {
            PeerPut::Stored
        } else {
            PeerPut::MustBePlain(checked.decompress())
        }
    }

    /// Stores a plain value from a peer as [`Self::put`] would, if its key is new and that takes no further work.
    /// Otherwise returns false, and stores nothing.
    pub fn try_add_from_peer(
        &self,
        key: &HashedKey<'_>,
        put: &Put,
        value: &[u8],
        arrival: Arrival,
        now: Now,
    ) -> bool {
        if self.is_short_of_memory() && self.compression.is_for_dictionary(value.len()) {
            return false;
        }
        let mut shard = self.slot(key.hash).lock(now);
        let spec = shard.put_spec(key, put, value_size(value));
        !shard.eviction.wants_upkeep()
            && !shard.sampling.includes(key.hash)
            && shard.items.find(key.bytes, key.hash.0).is_none()
            && (shard.add_arrival(&spec, key, Bytes::Plain(value), arrival, now)).is_ok()
    }

    fn keeps_compressed(&self, value: &CompressedValue<'_>) -> bool {
        let size = value.plain_size();
        match value {
            CompressedValue::Small(_) => self.compression.is_for_dictionary(size as usize),
            CompressedValue::Blocks(_) => size <= self.compression.size_max(),
        }
    }
}

impl Shard {
    /// Returns false, and changes nothing, if the shard does not accept this form.
    fn put_from_peer(
        &mut self,
        key: &HashedKey<'_>,
        put: &Put,
        value: CompressedValue<'_>,
        arrival: Arrival,
        now: Now,
    ) -> Result<bool, AllocError> {
        let Some((spec, class)) = self.spec_if_accepted(key, put, &value) else {
            return Ok(false);
        };
        let handle = if self.items.find(key.bytes, key.hash.0).is_none() {
            self.add_arrival(&spec, key, Bytes::Compressed(value.bytes()), arrival, now)?
        } else {
            let old = self.find_for_put(key, put, now);
            let own_idle_s = old.map(|old| self.items.idle_s(&old.header, now.uptime()));
            let handle = self.store_compressed(&spec, key, value.bytes(), old.as_ref(), now)?;
            if arrival.is_replica {
                self.mark(handle);
            }
            let idle_s = arrival.idle_s.min(own_idle_s.unwrap_or(u32::MAX));
            if idle_s > 0 {
                self.backdate(handle, idle_s, now.uptime());
            }
            handle
        };
        if self.sampling.includes(key.hash) {
            let reply = self.items.stored_reply(handle, class);
            self.record_sampled_store(key, &reply, now);
        }
        Ok(true)
    }

    /// Stores an item whose key is not in the index. On an error, nothing is stored.
    #[inline(always)]
    fn add_arrival(
        &mut self,
        spec: &ItemSpec,
        key: &HashedKey<'_>,
        value: Bytes<'_>,
        arrival: Arrival,
        now: Now,
    ) -> Result<ItemHandle, AllocError> {
        let (Bytes::Plain(bytes) | Bytes::Compressed(bytes)) = value;
        let spec = ItemSpec {
            value_size: value_size(bytes),
            ..*spec
        };
        let handle = self.build(&spec, key.bytes, bytes, now)?;
        let is_compressed = matches!(value, Bytes::Compressed(_));
        item::set_state(
            self.items.header_mut(handle),
            State::COMPRESSED,
            is_compressed,
        );
        self.insert_or_free(key.hash.0, handle, now)?;
        item::set_replica(self.items.header_mut(handle), arrival.is_replica);
        self.link_backdated(handle, arrival.idle_s, now);
        self.readmit_ghost(handle, key.hash.0);
        Ok(handle)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;
    use crate::compress::state::DICTIONARY_COUNT;
    use crate::compress::tests::{compressing, page};
    use crate::testing::NOW;
    use crate::tests::{SET, later, set, value};
    use crate::{Fetch, Fetched, StoredForm};

    const ARRIVAL: Arrival = Arrival {
        is_replica: true,
        idle_s: 0,
    };

    fn text(variant: usize) -> Vec<u8> {
        (variant..variant + 30).flat_map(page).collect()
    }

    /// What a store with this dictionary in its first slot makes of a value.
    fn compress(plain: &[u8], text: &[u8]) -> Vec<u8> {
        let source = compressing(4);
        source.compress_with(text.to_vec());
        let key = source.key(b"k");
        source.put_compressed(&key, &SET, plain, NOW);
        source.compress_loaded(&key, plain.len(), NOW);
        let (mut bytes, pin) = source.fetch(&key, NOW, &Fetch::default(), |fetched| {
            let Fetched::Hit(hit) = fetched else {
                panic!("the value is stored");
            };
            match hit.stored_form() {
                StoredForm::Small(bytes, _) => (bytes.to_vec(), None),
                StoredForm::Blocks { start, .. } => (start.to_vec(), Some(hit.pin())),
                StoredForm::Plain => panic!("the value shrinks"),
            }
        });
        if let Some(mut pin) = pin {
            source.read_pin_compressed(&mut pin, &mut bytes);
            source.unpin(pin);
        }
        bytes
    }

    fn put(target: &Store, key: &[u8], bytes: &[u8], text: &[u8], arrival: Arrival) -> PeerPut {
        let dictionary = target.adopt_dictionary(text, NOW);
        let dictionary = Some(&dictionary);
        target.put_from_peer(
            &target.key(key),
            &SET,
            PeerValue { bytes, dictionary },
            arrival,
            NOW,
        )
    }

    #[test]
    fn each_dictionary_gets_one_slot_until_only_the_spare_ones_are_left() {
        let target = compressing(4);
        for _ in 0..2 {
            for variant in 0..DICTIONARY_COUNT {
                let (plain, text) = (page(variant + 100), text(variant));
                let key = variant.to_string().into_bytes();
                let result = put(&target, &key, &compress(&plain, &text), &text, ARRIVAL);
                if variant < DICTIONARY_COUNT - 2 {
                    assert_eq!(result, PeerPut::Stored);
                    assert_eq!(value(&target, &key, NOW), Ok(plain));
                } else {
                    assert_eq!(result, PeerPut::MustBePlain(plain));
                }
            }
        }
        assert_eq!(target.replica_stats().count, DICTIONARY_COUNT as u64 - 2);
        target.check();
    }

    #[test]
    fn the_shorter_idle_time_applies() {
        let target = compressing(4);
        let bytes = compress(&page(100), &text(0));
        for (idle_s, expected_s) in [(500, 500), (900, 500), (20, 20), (0, 0), (u32::MAX, 0)] {
            put(
                &target,
                b"k",
                &bytes,
                &text(0),
                Arrival { idle_s, ..ARRIVAL },
            );
            let idle_s = target.idle_s(&target.key(b"k"), later(0));
            assert_eq!(idle_s, Some(expected_s));
        }
    }

    #[test]
    fn a_plain_value_is_added_with_its_state_unless_its_key_has_an_item() {
        let target = compressing(4);
        let mut added_count = 0;
        for number in 0..200_u32 {
            let name = number.to_string().into_bytes();
            let key = target.key(&name);
            let arrival = Arrival {
                is_replica: number % 2 == 0,
                idle_s: number,
            };
            let add = |value| target.try_add_from_peer(&key, &SET, value, arrival, later(0));
            if !add(b"first") {
                assert_eq!(target.stamp(&key, later(0)), None);
                continue;
            }
            added_count += 1;
            assert!(!add(b"second"));
            let (stamp, _) = target.stamp(&key, later(0)).unwrap();
            assert_eq!(stamp.is_replica, arrival.is_replica);
            assert_eq!(target.idle_s(&key, later(0)), Some(number));
            assert_eq!(value(&target, &name, later(0)), Ok(b"first".to_vec()));
        }
        assert!(added_count > 100, "{added_count}");
        target.check();
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn a_damaged_value_is_refused_or_can_be_read(
            page_count in prop_oneof![Just(1), Just(20), Just(200)],
            changes in prop::collection::vec((any::<Index>(), any::<u8>()), 0..3),
            is_start_damaged: bool,
        ) {
            let plain: Vec<u8> = (100..100 + page_count).flat_map(page).collect();
            let mut bytes = compress(&plain, &text(0));
            let damaged_size = if is_start_damaged { bytes.len().min(16) } else { bytes.len() };
            for (at, byte) in &changes {
                *at.get_mut(&mut bytes[..damaged_size]) = *byte;
            }
            let target = compressing(4);
            set(&target, b"k", b"old", NOW);
            let result = put(&target, b"k", &bytes, &text(0), ARRIVAL);
            let read = value(&target, b"k", NOW).unwrap();
            if changes.is_empty() {
                assert_eq!(read, plain);
            }
            let dictionary = target.adopt_dictionary(&text(0), NOW);
            let decompressed = PeerValue { bytes: &bytes, dictionary: Some(&dictionary) }.decompress();
            match result {
                PeerPut::Stored => assert_eq!(Some(read), decompressed),
                PeerPut::MustBePlain(plain) => assert_eq!((Some(plain), &read[..]), (decompressed, &b"old"[..])),
                PeerPut::Invalid => assert_eq!((None, &read[..]), (decompressed, &b"old"[..])),
            }
            target.check();
        }
    }
}
