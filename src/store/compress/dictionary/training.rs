//! Dictionary training: extracts the text that many values have in common.
//!
//! A dictionary made of whole values would leak them: an attacker who stores guesses at another client's secret would
//! see the compressed size shrink with each correct byte. So a dictionary only contains text that occurs in at least
//! [`SHARED_BY`] different values, which excludes tokens and names.
//!
//! The 8-byte words of the values are counted in [`PARTS`] steps of a few milliseconds each, which also bounds memory
//! use.
//!
//! One dictionary serves all key prefixes, except in a bulk load. A dictionary for each group of key prefixes would
//! gain little. In a test with 20 kinds of values, the mean value shrank from 452 bytes to 174 with one dictionary, and
//! to 154 with eight. The dictionaries take memory too, so the net gain is about one percentage point of hit ratio.
//! Each `set` would have to look up its prefix, and the store's 16 slots would leave little room for outdated
//! dictionaries that items still use.

use std::collections::HashSet;

use crate::compress::codec::lz4::{Dictionary, WINDOW_SIZE};
use crate::progress::Progress;

/// Minimum number of different values that must contain a word for it to enter the dictionary.
pub(super) const SHARED_BY: usize = 8;

/// Text is compared in words of this many bytes, the shortest match of the fast encoder.
const WORD_SIZE: usize = 8;

const PARTS: u64 = 8;

const COUNTER_BITS: u32 = 17;

#[derive(Debug)]
pub(super) struct DictionaryTrainer {
    /// The sample, deduplicated because the same item can be sampled several times.
    values: Vec<Vec<u8>>,
    /// Words that occur in at least `SHARED_BY` values.
    shared: HashSet<u64, ahash::RandomState>,
    /// Upper bounds on how often words occur, by hash. They spare the sorting of nearly all incompressible text.
    counts: Vec<u8>,
    counted_parts: u64,
}

impl DictionaryTrainer {
    pub(crate) fn new(mut values: Vec<Vec<u8>>) -> Self {
        values.sort_unstable();
        values.dedup();
        let mut counts = vec![0_u8; 1 << COUNTER_BITS];
        for word in values.iter().flat_map(|value| words_of(value)) {
            let count = &mut counts[counter_of(word)];
            *count = count.saturating_add(1);
        }
        Self {
            counts,
            values,
            shared: HashSet::default(),
            counted_parts: 0,
        }
    }

    /// Runs one of the `PARTS` counting steps, each of which covers a different subset of the words.
    pub(super) fn count_part(&mut self) -> Progress {
        let part = self.counted_parts;
        let mut words = Vec::new();
        let mut own_words = Vec::new();
        for value in &self.values {
            let is_candidate = |word: &u64| {
                usize::from(self.counts[counter_of(*word)]) >= SHARED_BY && part_of(*word) == part
            };
            own_words.extend(words_of(value).filter(is_candidate));
            own_words.sort_unstable();
            own_words.dedup();
            words.append(&mut own_words);
        }
        words.sort_unstable();
        let same = words.chunk_by(|a, b| a == b);
        let shared = same.filter(|occurrences| occurrences.len() >= SHARED_BY);
        self.shared.extend(shared.map(|occurrences| occurrences[0]));
        self.counted_parts += 1;
        Progress::more_if(self.counted_parts < PARTS)
    }

    /// Builds the dictionary. Call it only after all parts have been counted.
    pub(crate) fn dictionary(&self) -> Dictionary {
        Dictionary::new(self.text())
    }

    fn text(&self) -> Vec<u8> {
        let mut text = Vec::with_capacity(WINDOW_SIZE);
        // The dictionary may fill up before all values are visited. The values are sorted, so visit them in an order
        // that is evenly spread wherever it ends: 0, 4, 2, 6, 1, 5, 3, 7.
        let mut order: Vec<usize> = (0..self.values.len()).collect();
        order.sort_unstable_by_key(|index| index.reverse_bits());
        for value in order.into_iter().map(|index| &self.values[index]) {
            let mut end = 0;
            for (at, word) in words_of(value).enumerate() {
                if self.shared.contains(&word) {
                    text.extend_from_slice(&value[at.max(end)..at + WORD_SIZE]);
                    end = at + WORD_SIZE;
                }
            }
            if text.len() >= WINDOW_SIZE {
                break;
            }
        }
        text
    }
}

pub(super) fn words_of(value: &[u8]) -> impl Iterator<Item = u64> {
    let words = value.array_windows::<WORD_SIZE>();
    words.map(|word| u64::from_le_bytes(*word))
}

fn counter_of(word: u64) -> usize {
    (word.wrapping_mul(0x9E37_79B9_85EB_CA87) >> (64 - COUNTER_BITS)) as usize
}

fn part_of(word: u64) -> u64 {
    (word.wrapping_mul(0x9E37_79B9_85EB_CA87) >> 32) % PARTS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared(values: &[String]) -> String {
        let values = values.iter().map(|value| value.clone().into_bytes());
        let mut text = DictionaryTrainer::new(values.collect());
        while text.count_part().has_more() {}
        String::from_utf8(text.text()).unwrap()
    }

    #[test]
    fn only_text_of_eight_different_values_is_taken() {
        let value =
            |number| format!("common text {number:x}{number:x}{number:x} secret-{number:x}");
        let values: Vec<String> = (0..8).map(value).collect();
        assert_eq!(shared(&values[..7]), "");
        assert_eq!(shared(&values), "common text  secret-".repeat(8));
        // Duplicates of a value count only once.
        let repeated = [&values[..7], &values[..7]].concat();
        assert_eq!(shared(&repeated), "");
    }

    #[test]
    fn a_full_dictionary_has_every_template_whatever_the_size_of_the_sample() {
        const TEMPLATE_COUNT: usize = 9;
        let template = |number| format!("template {} ", number % TEMPLATE_COUNT).repeat(200);
        for count in 160..200 {
            let value = |number| format!("{}{number}", template(number));
            let text = shared(&(0..count).map(value).collect::<Vec<_>>());
            assert!(text.len() >= WINDOW_SIZE);
            for number in 0..TEMPLATE_COUNT {
                assert!(text.contains(&template(number)), "{count} values");
            }
        }
    }
}
