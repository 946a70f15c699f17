//! Generates operations whose items are cold and compressed when the request arrives.
//!
//! A client keeps storing new keys, far more than fit, and addresses a window of the most recent ones. It alternates
//! between random operations on uniformly chosen keys, and sweeps that update every key from the oldest to the newest.
//! No key is popular, so most items have reached the COLD queue before their next request.
//!
//! An update decompresses its item, which needs memory, and the allocation may move the page that holds this very item.
//! That coincidence is rare, and sweeps provoke it: keys are created in phases with one typical value size each, so a
//! sweep empties one slab class after the other while it fills another, and pages move out of the class that it is
//! working on.

use std::collections::VecDeque;

use super::expected::{Action, Mode, Operation};
use super::generate::Generator;
use super::value::{Content, Key, KeyKind, Part};

/// Largest value that the server compresses with a dictionary, in bytes.
const COMPRESSED_SIZE_MAX: usize = 3 << 10;

/// Number of phases whose keys are in the window at the same time.
const PHASES_PER_WINDOW: usize = 8;

/// Bytes of window per key number. Numbers wrap around, which bounds the model, long after their items are evicted.
const BYTES_PER_KEY: usize = 64;

/// One key in this many holds a number.
pub(super) const NUMBER_INTERVAL: u32 = 5;

/// The mix of sizes and operations.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) struct Profile {
    /// Typical value sizes of the phases, in bytes.
    typical_sizes: &'static [usize],
    /// Random operations for each operation of a sweep.
    random_per_swept: usize,
    /// Operations in a batch. Clients wait for compression only between batches.
    batch_count: usize,
}

impl Profile {
    /// Moves the most pages per command, for short runs.
    pub(super) const MEDIUM_VALUES: Self = Self {
        typical_sizes: &[
            1500, 1650, 1800, 1950, 2100, 2250, 2400, 2550, 2700, 2850, 2950,
        ],
        random_per_swept: 1,
        batch_count: 200,
    };

    /// Includes the values up to 1 KiB that a set compresses itself.
    pub(super) const ALL_VALUES: Self = Self {
        typical_sizes: &[
            60, 100, 150, 220, 300, 400, 550, 750, 1000, 1400, 2000, 2900,
        ],
        random_per_swept: 3,
        batch_count: 200,
    };

    /// Values that are compressed without a dictionary, in one to four blocks.
    pub(super) const LARGE_VALUES: Self = Self {
        typical_sizes: &[3200, 5000, 9000, 16_000, 32_300, 45_000, 65_000, 100_000],
        random_per_swept: 2,
        batch_count: 10,
    };
}

pub(super) struct ColdOperations {
    profile: Profile,
    /// The most recently created keys and the sizes of their first values, oldest first.
    window: VecDeque<(Key, usize)>,
    /// Sum of the sizes in `window`.
    window_size: usize,
    window_size_max: usize,
    /// Keys created so far.
    created_count: usize,
    /// Bytes of their first values.
    created_size: usize,
    /// Typical value size of the current phase, in bytes.
    typical_size: usize,
    /// Value of `created_size` at which the next phase starts.
    phase_end: usize,
    /// Keys that the current sweep has yet to update, the next one first.
    sweep: VecDeque<Key>,
    /// Random operations before the next sweep.
    random_left: usize,
}

impl ColdOperations {
    /// Operations go to the keys of the last `window_size_max` bytes of new values.
    pub(super) fn new(profile: Profile, window_size_max: usize) -> Self {
        Self {
            profile,
            window: VecDeque::new(),
            window_size: 0,
            window_size_max,
            created_count: 0,
            created_size: 0,
            typical_size: 0,
            phase_end: 0,
            sweep: VecDeque::new(),
            random_left: 0,
        }
    }

    pub(super) const fn batch_count(&self) -> usize {
        self.profile.batch_count
    }

    /// Until the window is full, every operation creates a key.
    pub(super) fn is_filling(&self) -> bool {
        self.created_size < self.window_size_max
    }

    pub(super) fn operation(&mut self, generator: &mut Generator) -> Operation {
        if self.is_filling() {
            return self.create(generator);
        }
        if self.random_left == 0 {
            self.sweep = self.window.iter().map(|(key, _)| *key).collect();
            self.random_left = self.sweep.len() * self.profile.random_per_swept;
        }
        if let Some(key) = self.sweep.pop_front() {
            return self.update(generator, key);
        }
        self.random_left -= 1;
        self.random_operation(generator)
    }

    /// An append, a prepend, an incr or a decr, which all need the value uncompressed.
    fn update(&self, generator: &mut Generator, key: Key) -> Operation {
        let action = match key.kind {
            KeyKind::PaddedNumber => generator.count(&key, 5),
            _ => {
                let mode = generator.pick(&[Mode::Append, Mode::Prepend]);
                self.store(generator, &key, mode)
            }
        };
        Operation {
            key,
            action,
            ttl: None,
        }
    }

    fn random_operation(&mut self, generator: &mut Generator) -> Operation {
        let key = self.window[generator.random.below(self.window.len())].0;
        let (action, ttl) = match generator.random.below(100) {
            0..35 => return self.create(generator),
            35..55 => return self.update(generator, key),
            55..63 => {
                let mode = generator.pick(&[Mode::Set, Mode::Set, Mode::Add, Mode::Replace]);
                (self.store(generator, &key, mode), Some(ttl(generator)))
            }
            63..71 => (Action::Touch, Some(ttl(generator))),
            71..76 => (generator.delete(key.kind), None),
            _ => generator.get(key.kind),
        };
        Operation { key, action, ttl }
    }

    /// A set of the next new key.
    fn create(&mut self, generator: &mut Generator) -> Operation {
        if self.created_size >= self.phase_end {
            self.typical_size = generator.pick(self.profile.typical_sizes);
            self.phase_end = self.created_size + self.window_size_max / PHASES_PER_WINDOW;
        }
        let number = self.created_count % (self.window_size_max / BYTES_PER_KEY);
        let number = u32::try_from(number).expect("fewer keys than 2^32");
        let key = Key {
            kind: match number % NUMBER_INTERVAL {
                0 => KeyKind::PaddedNumber,
                _ => KeyKind::Document,
            },
            owner: generator.owner,
            number,
        };
        let size = self.value_size(generator);
        let content = content(generator, &key, size);
        self.created_count += 1;
        self.created_size += size;
        self.window.push_back((key, size));
        self.window_size += size;
        while self.window_size > self.window_size_max {
            let (_, size) = self.window.pop_front().expect("the sizes add up");
            self.window_size -= size;
        }
        let action = Action::Store {
            mode: Mode::Set,
            content,
            cas: None,
            vivify: false,
        };
        let ttl = Some(ttl(generator));
        Operation { key, action, ttl }
    }

    fn store(&self, generator: &mut Generator, key: &Key, mode: Mode) -> Action {
        let is_join = matches!(mode, Mode::Append | Mode::Prepend);
        // Most joins add a few bytes, so that the item can be compressed again.
        let size = match is_join && !generator.once_in(8) {
            true => generator.random.below(100),
            false => self.value_size(generator),
        };
        Action::Store {
            mode,
            content: content(generator, key, size),
            cas: (mode == Mode::Set).then(|| generator.cas()).flatten(),
            vivify: is_join && generator.once_in(16),
        }
    }

    fn value_size(&self, generator: &mut Generator) -> usize {
        let random = &mut generator.random;
        match random.below(1000) {
            // A chain of chunks.
            0 => random.below(40_000),
            1..15 => COMPRESSED_SIZE_MAX - 100 + random.below(120),
            // Every magnitude up to twice the limit is equally likely.
            15..65 => {
                let bound = (2 * COMPRESSED_SIZE_MAX) >> random.below(8);
                random.below(bound)
            }
            _ => self.typical_size + random.below(self.typical_size / 30),
        }
    }
}

fn content(generator: &mut Generator, key: &Key, size: usize) -> Content {
    match key.kind {
        KeyKind::PaddedNumber => Content::Number(generator.number()),
        _ => Content::Parts(vec![Part::new(key, generator.next_version(), size)]),
    }
}

/// Few items expire, so that the cache stays full. Half have no expiry field, and a touch must write those again.
fn ttl(generator: &mut Generator) -> i64 {
    match generator.once_in(8) {
        true => generator.ttl(),
        false => generator.pick(&[0, 3600]),
    }
}
