//! Generates keys and values from a key number, and chooses which key to request next.
//!
//! The number alone determines the key and its value, so any thread can verify any reply.

use std::str::FromStr;

use super::random::{Random, Zipf, mix};
use super::twitter;
use crate::limits::KEY_SIZE_MAX;

/// Number of digits at the end of each key that hold its number. This is also the minimum key size.
pub const KEY_DIGITS: usize = 10;

const KEY_FILLER: u8 = b'k';

/// Maximum number of keys, since key numbers must fit into [`KEY_DIGITS`] digits.
pub const KEY_COUNT_MAX: u64 = 10_000_000_000;

/// Distribution of value sizes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum KeySizes {
    Fixed(u32),
    /// Evenly distributed over a range, both ends included.
    Uniform(u32, u32),
    /// Keys and values as in a public trace, see `twitter.rs`.
    Twitter,
    /// Uses these values round-robin. Must not be empty.
    Samples(&'static [Vec<u8>]),
}

impl FromStr for KeySizes {
    type Err = String;

    /// Parses `100`, `20-1019` or `twitter`.
    fn from_str(text: &str) -> Result<Self, String> {
        let number = |digits: &str| {
            let size = digits.parse::<u32>().ok().filter(|&size| size <= 1 << 30);
            size.ok_or_else(|| format!("{digits:?} is not a size; use N, A-B or twitter"))
        };
        if text == "twitter" {
            return Ok(Self::Twitter);
        }
        match text.split_once('-') {
            None => Ok(Self::Fixed(number(text)?)),
            Some((low, high)) => match (number(low)?, number(high)?) {
                (low, high) if low <= high => Ok(Self::Uniform(low, high)),
                _ => Err(format!(
                    "{text:?}: the first size is greater than the second"
                )),
            },
        }
    }
}

/// All keys of a run, numbered from zero.
#[derive(Clone, Debug)]
pub struct KeySpace {
    pub count: u64,
    /// Size of each key in bytes. Ignored for `KeySizes::Twitter`, which has its own key sizes.
    pub key_size: usize,
    pub sizes: KeySizes,
    /// Seed for the random value sizes and key choices.
    pub seed: u64,
}

impl KeySpace {
    pub fn check(&self) -> Result<(), String> {
        if !(KEY_DIGITS..=KEY_SIZE_MAX).contains(&self.key_size) {
            return Err(format!(
                "the size of keys must be {KEY_DIGITS} to {KEY_SIZE_MAX} bytes"
            ));
        }
        if !(1..=KEY_COUNT_MAX).contains(&self.count) {
            return Err(format!("the number of keys must be 1 to {KEY_COUNT_MAX}"));
        }
        Ok(())
    }

    /// Size of a key and of its value, in bytes.
    pub fn size(&self, number: u64) -> (usize, usize) {
        match self.sizes {
            KeySizes::Fixed(size) => (self.key_size, size as usize),
            KeySizes::Uniform(low, high) => {
                let mut random = Random::new(mix(number ^ self.seed));
                (self.key_size, random.between(low, high) as usize)
            }
            KeySizes::Twitter => twitter::size(&mut Random::new(mix(number ^ self.seed))),
            KeySizes::Samples(values) => (self.key_size, sample(values, number).len()),
        }
    }

    /// Appends a key: a filler, then its number.
    pub fn write_key(&self, number: u64, out: &mut Vec<u8>) {
        let filler = self.size(number).0 - KEY_DIGITS;
        out.resize(out.len() + filler, KEY_FILLER);
        out.extend_from_slice(&digits(number));
    }

    /// Whether a key is from this run, or from one with other options. A key without filler could be an application's
    /// ID, so it counts only if this run has it too.
    pub(crate) fn resembles(&self, key: &[u8]) -> bool {
        number_of(key).is_some_and(|number| match &key[..key.len() - KEY_DIGITS] {
            [] => number < self.count && self.size(number).0 == KEY_DIGITS,
            filler => filler.iter().all(|byte| *byte == KEY_FILLER),
        })
    }

    /// Appends a key's value: the last digits of the key's number, then filler. The digits show which key a returned
    /// value belongs to.
    pub fn write_value(&self, number: u64, out: &mut Vec<u8>) {
        if let KeySizes::Samples(values) = self.sizes {
            return out.extend_from_slice(sample(values, number));
        }
        let size = self.size(number).1;
        let shown = size.min(KEY_DIGITS);
        out.extend_from_slice(&digits(number)[KEY_DIGITS - shown..]);
        out.resize(out.len() + size - shown, b'v');
    }

    /// Verifies a value by its size and both ends only. This runs for every reply, and the load generator must use less
    /// CPU than the server.
    pub fn is_value(&self, number: u64, bytes: &[u8]) -> bool {
        if let KeySizes::Samples(values) = self.sizes {
            return bytes == sample(values, number);
        }
        let shown = bytes.len().min(KEY_DIGITS);
        bytes.len() == self.size(number).1
            && bytes[..shown] == digits(number)[KEY_DIGITS - shown..]
            && (bytes.len() == shown || bytes.ends_with(b"v"))
    }
}

fn sample(values: &[Vec<u8>], number: u64) -> &[u8] {
    &values[usize::try_from(number).unwrap_or(0) % values.len()]
}

/// The number of a key, see [`KeySpace::write_key`].
pub fn number_of(key: &[u8]) -> Option<u64> {
    let digits = key.last_chunk::<KEY_DIGITS>()?;
    digits.iter().try_fold(0, |number, &byte| {
        byte.is_ascii_digit()
            .then(|| number * 10 + u64::from(byte - b'0'))
    })
}

fn digits(number: u64) -> [u8; KEY_DIGITS] {
    let mut out = [b'0'; KEY_DIGITS];
    let mut rest = number;
    for pair in out.rchunks_exact_mut(2) {
        let low = (rest % 100) as usize * 2;
        pair.copy_from_slice(&PAIRS[low..low + 2]);
        rest /= 100;
    }
    out
}

static PAIRS: [u8; 200] = {
    let mut pairs = [0; 200];
    let mut number = 0;
    while number < 100 {
        pairs[number as usize * 2] = b'0' + number / 10;
        pairs[number as usize * 2 + 1] = b'0' + number % 10;
        number += 1;
    }
    pairs
};

/// Distribution of requests over keys.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Popularity {
    /// All keys equally often.
    Uniform,
    /// All keys in order, wrapping around at the end.
    Sequential,
    /// Zipf's law with this exponent. The popular keys are scattered over the whole key space.
    Zipf(f64),
}

impl FromStr for Popularity {
    type Err = String;

    /// Parses `uniform`, `sequential` or `zipf:EXPONENT`.
    fn from_str(text: &str) -> Result<Self, String> {
        let exponent = |text: &str| text.parse().ok().filter(|e| (0.01..=10.0).contains(e));
        match text {
            "uniform" => Ok(Self::Uniform),
            "sequential" => Ok(Self::Sequential),
            "zipf" => Ok(Self::Zipf(0.99)),
            _ => text
                .strip_prefix("zipf:")
                .and_then(exponent)
                .map(Self::Zipf)
                .ok_or_else(|| {
                    format!("{text:?}: use uniform, sequential or zipf:EXPONENT, with an exponent from 0.01 to 10")
                }),
        }
    }
}

/// Selects the keys that a thread requests.
#[derive(Clone, Debug)]
pub struct Pick {
    pub(super) random: Random,
    count: u64,
    order: KeyOrder,
    /// Counter that numbers the single-use keys. It advances by `stride`, so that no two threads use the same key.
    fresh: u64,
    stride: u64,
    fresh_share: f64,
}

#[derive(Clone, Debug)]
enum KeyOrder {
    Uniform,
    Zipf(Zipf, u64),
    Sequential(u64),
    Once(std::ops::Range<u64>),
}

impl Pick {
    /// Creates the picker for thread `index` of `threads`. A fraction `fresh_share` of the requests goes to single-use
    /// keys, which are numbered from `keys.count` up.
    pub fn new(
        keys: &KeySpace,
        popularity: Popularity,
        fresh_share: f64,
        index: u64,
        threads: u64,
    ) -> Self {
        let order = match popularity {
            Popularity::Uniform => KeyOrder::Uniform,
            Popularity::Zipf(exponent) => {
                KeyOrder::Zipf(Zipf::new(keys.count, exponent), coprime(keys.count))
            }
            Popularity::Sequential => KeyOrder::Sequential(keys.count / threads * index),
        };
        Self {
            random: Random::new(mix(keys.seed ^ index)),
            count: keys.count,
            order,
            fresh: keys.count + index,
            stride: threads,
            fresh_share,
        }
    }

    /// Creates a picker that yields each key number in `range` once, in order.
    pub fn once(range: std::ops::Range<u64>) -> Self {
        Self {
            random: Random::new(0),
            count: range.end,
            order: KeyOrder::Once(range),
            fresh: 0,
            stride: 0,
            fresh_share: 0.0,
        }
    }

    /// Number of the next key; `None` at the end of the range.
    pub fn draw(&mut self) -> Option<u64> {
        if self.fresh_share > 0.0 && self.random.fraction() < self.fresh_share {
            self.fresh = (self.fresh + self.stride).min(KEY_COUNT_MAX - 1);
            return Some(self.fresh);
        }
        Some(match &mut self.order {
            KeyOrder::Uniform => self.random.below(self.count),
            KeyOrder::Zipf(zipf, factor) => {
                let rank = zipf.draw(&mut self.random);
                let spread = u128::from(rank) * u128::from(*factor) % u128::from(self.count);
                u64::try_from(spread).unwrap_or(rank)
            }
            KeyOrder::Sequential(next) => {
                let number = *next;
                *next = (number + 1) % self.count;
                number
            }
            KeyOrder::Once(range) => return range.next(),
        })
    }

    /// True with this probability.
    pub fn chance(&mut self, share: f64) -> bool {
        share > 0.0 && (share >= 1.0 || self.random.fraction() < share)
    }
}

/// Returns the multiplier that maps Zipf ranks to key numbers. It is coprime to `count`, so that no two ranks share a
/// key, and close to 0.618 times `count` (the golden ratio), so that neighbouring ranks land far apart.
fn coprime(count: u64) -> u64 {
    let mut factor = (count / 1000 * 618).max(1);
    while gcd(factor, count) != 1 {
        factor += 1;
    }
    factor
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn keys(sizes: KeySizes) -> KeySpace {
        KeySpace {
            count: 1000,
            key_size: 20,
            sizes,
            seed: 1,
        }
    }

    #[test]
    fn sizes_are_written_as_a_number_a_range_or_a_name() {
        assert_eq!("100".parse(), Ok(KeySizes::Fixed(100)));
        assert_eq!("20-1019".parse(), Ok(KeySizes::Uniform(20, 1019)));
        assert_eq!("twitter".parse(), Ok(KeySizes::Twitter));
        for wrong in ["", "x", "9-1", "-1", "5000000000", "1-2-3"] {
            assert!(wrong.parse::<KeySizes>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn keys_and_values_contain_their_number() {
        for sizes in [
            KeySizes::Fixed(0),
            KeySizes::Fixed(3),
            KeySizes::Uniform(5, 50),
            KeySizes::Twitter,
        ] {
            let keys = keys(sizes);
            for number in [0, 1, 999, 123_456, KEY_COUNT_MAX - 1] {
                let mut key = Vec::new();
                let mut value = Vec::new();
                keys.write_key(number, &mut key);
                keys.write_value(number, &mut value);
                assert_eq!((key.len(), value.len()), keys.size(number));
                assert_eq!(number_of(&key), Some(number));
                assert!(keys.is_value(number, &value));
                value.push(b'v');
                assert!(!keys.is_value(number, &value), "a value too long");
            }
        }
        let keys = keys(KeySizes::Fixed(20));
        let mut value = Vec::new();
        keys.write_value(7, &mut value);
        assert!(!keys.is_value(8, &value), "another key's value");
        assert_eq!(number_of(b"short"), None);
        assert_eq!(number_of(b"not a number"), None);
    }

    #[test]
    fn uniform_sizes_reach_both_ends() {
        let keys = keys(KeySizes::Uniform(5, 8));
        let seen: BTreeSet<usize> = (0..1000).map(|number| keys.size(number).1).collect();
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [5, 6, 7, 8]);
    }

    #[test]
    fn popular_keys_are_distinct_and_spread() {
        let keys = keys(KeySizes::Fixed(1));
        let factor = coprime(keys.count);
        let spread: BTreeSet<u64> = (0..1000).map(|rank| rank * factor % 1000).collect();
        assert_eq!(spread.len(), 1000);
        let mut pick = Pick::new(&keys, Popularity::Zipf(1.1), 0.0, 0, 1);
        assert!((0..10_000).all(|_| pick.draw().is_some_and(|number| number < 1000)));
    }

    #[test]
    fn keys_for_one_use_are_unique_over_all_threads() {
        let keys = keys(KeySizes::Fixed(1));
        let mut seen = BTreeSet::new();
        for index in 0..3 {
            let mut pick = Pick::new(&keys, Popularity::Uniform, 0.5, index, 3);
            for _ in 0..1000 {
                let number = pick.draw().expect("a key");
                assert!(number < 1000 || seen.insert(number), "{number} came twice");
            }
        }
        assert!((1000..2000).contains(&seen.len()));
    }

    #[test]
    fn a_range_is_used_once_in_order() {
        let mut pick = Pick::once(3..6);
        let all: Vec<u64> = std::iter::from_fn(|| pick.draw()).collect();
        assert_eq!(all, [3, 4, 5]);
    }
}
