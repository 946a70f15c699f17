//! A cache that applications filled in turns has a dictionary for each of them. Its items must fit into another store.

use larder_base::time::Now;
use larder_test_support::scale::chosen_seed;

use super::tests::{compressing, key, load_one};
use super::{BulkLoad, LoadSource};
use crate::testing::NOW;
use crate::tests::{later, run_maintenance, set, value};

const MEMORY_MB: u64 = 4;

/// The values of several applications, which share nothing but a vocabulary.
#[derive(Clone, Copy, Debug)]
struct Workload {
    seed: usize,
    kinds: usize,
    per_kind: usize,
    /// Number of templates of each kind.
    templates: usize,
    /// A template has eight paragraphs of this many words, with a number and a word of the value after each.
    words: usize,
}

impl Workload {
    fn random(&self, parts: [usize; 3]) -> usize {
        let mix = |state: usize, part: usize| {
            let state = (state ^ part)
                .wrapping_add(1)
                .wrapping_mul(0x9E37_79B9_7F4A_7C15);
            (state ^ state >> 32).wrapping_mul(0xBF58_476D_1CE4_E5B9) >> 8
        };
        parts.into_iter().fold(self.seed, mix)
    }

    fn push_word(&self, random: usize, out: &mut Vec<u8>) {
        let word = self.random([0, 0, random % 3000]);
        let letters = (0..3 + word % 7).map(|at| b"etaoinshrdlucmfw"[word >> (8 + 4 * at) & 15]);
        out.extend(letters);
        out.push(b' ');
    }

    fn value(&self, number: usize) -> Vec<u8> {
        let kind = number / self.per_kind;
        let template = kind * self.templates + self.random([1, 0, number]) % self.templates;
        let mut value = Vec::new();
        for paragraph in 0..8 {
            value.extend(b"<p>");
            for word in paragraph * self.words..(paragraph + 1) * self.words {
                self.push_word(self.random([2, template, word]), &mut value);
            }
            let own = self.random([3, number, paragraph]);
            value.extend(format!("</p><b>{} ", own % 100_000).bytes());
            self.push_word(own >> 20, &mut value);
            value.extend(b"</b>");
        }
        value
    }

    fn time_of(&self, number: usize) -> Now {
        let time_s = number / self.per_kind * 120 + number / 100;
        later(u32::try_from(time_s).unwrap())
    }

    /// Fills a store with one kind after the other, minutes apart. Returns the numbers of the items that it then holds.
    fn fill_in_turns(&self) -> Vec<usize> {
        let store = compressing(MEMORY_MB);
        let count = self.kinds * self.per_kind;
        for number in 0..count {
            let now = self.time_of(number);
            set(&store, &key(number), &self.value(number), now);
            if number % 50 == 49 {
                run_maintenance(&store, now);
            }
        }
        let now = self.time_of(count);
        let is_held = |number: &usize| value(&store, &key(*number), now).is_ok();
        (0..count).filter(is_held).collect()
    }

    /// The number of items that an equal store has after loading these.
    fn load(&self, numbers: &[usize]) -> usize {
        let store = compressing(MEMORY_MB);
        let load = BulkLoad::new(LoadSource::Transfer);
        for number in numbers {
            load_one(&store, &load, *number, &self.value(*number));
        }
        store.check();
        let is_held =
            |number: &&usize| value(&store, &key(**number), NOW) == Ok(self.value(**number));
        numbers.iter().filter(is_held).count()
    }

    /// Returns how many times its memory the cache held.
    fn check(&self) -> u64 {
        let mut numbers = self.fill_in_turns();
        let held = numbers.len();
        let plain_size: usize = numbers.iter().map(|number| self.value(*number).len()).sum();
        // A dump has the oldest items first, and a snapshot has them in the order of their hashes.
        let in_turns = self.load(&numbers);
        numbers.sort_by_key(|number| self.random([4, 0, *number]));
        let mixed = self.load(&numbers);
        let result = format!("{self:?}: {held} held, {in_turns} loaded in turns, {mixed} mixed");
        println!("{result}");
        assert!(in_turns.min(mixed) >= held - held / 100, "{result}");
        plain_size as u64 / (MEMORY_MB << 20)
    }
}

#[test]
fn eight_kinds_of_pages_fit_again() {
    let workload = Workload {
        seed: 1,
        kinds: 8,
        per_kind: 2400,
        templates: 6,
        words: 25,
    };
    assert!(workload.check() >= 2);
}

#[test]
#[ignore = "part of `make soak`"]
fn any_number_of_kinds_fits_again() {
    let first = usize::try_from(chosen_seed().unwrap_or(0)).unwrap();
    let mut best_ratio = 0;
    for seed in first..first + 40 {
        let mut workload = Workload {
            seed,
            kinds: 1,
            per_kind: 1,
            templates: 1,
            words: 1,
        };
        workload.kinds = 1 + workload.random([5, 0, 0]) % 16;
        workload.templates = 1 + workload.random([5, 0, 1]) % 8;
        workload.words = 8 + workload.random([5, 0, 2]) % 30;
        workload.per_kind = 22_000 / workload.kinds;
        best_ratio = best_ratio.max(workload.check());
    }
    assert!(best_ratio >= 3);
}
