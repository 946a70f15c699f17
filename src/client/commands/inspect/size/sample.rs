//! A sample of a listing in which each item's chance is proportional to its memory (priority sampling).
//!
//! A uniform sample would mostly miss the few large items that often take most of a cache. Here each item gets the
//! priority `memory / random`, and the highest are kept. Any number of the highest is a valid sample, so a reader may
//! stop early.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::util::random::Random;

/// Reading the key is the only way to learn its value, so the sample has just the key and the sizes.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Candidate {
    pub(super) priority: u64,
    pub(super) key: Vec<u8>,
    /// Key, value and header, in bytes. `None` if the value is on flash.
    pub(super) size: Option<u64>,
    /// What the item takes in memcached, in bytes.
    pub(super) memory: u64,
    /// `memory` plus that of the unlisted items that this one stands for.
    weighted_memory: u64,
}

impl Candidate {
    /// The number of items that this one stands for. `threshold` is the highest priority that was left out.
    pub(super) fn weight(&self, threshold: u64) -> f64 {
        threshold.max(self.weighted_memory) as f64 / self.memory as f64
    }
}

pub(super) struct Sampler {
    kept: BinaryHeap<Reverse<Candidate>>,
    count_max: usize,
    /// The highest priority that was not kept.
    threshold: u64,
    random: Random,
}

impl Sampler {
    pub(super) fn new(count_max: usize, seed: u64) -> Self {
        Self {
            kept: BinaryHeap::new(),
            count_max,
            threshold: 0,
            random: Random::new(seed),
        }
    }

    pub(super) fn offer(
        &mut self,
        key: Vec<u8>,
        size: Option<u64>,
        memory: u64,
        weighted_memory: u64,
    ) {
        const STEPS: u64 = 1 << 24;
        let priority = weighted_memory.saturating_mul(STEPS) / (1 + self.random.below(STEPS));
        if priority <= self.threshold {
            return;
        }
        self.kept.push(Reverse(Candidate {
            priority,
            key,
            size,
            memory,
            weighted_memory,
        }));
        if self.kept.len() > self.count_max
            && let Some(Reverse(lowest)) = self.kept.pop()
        {
            self.threshold = lowest.priority;
        }
    }

    /// Returns the sample, highest priority first, and the highest priority beyond it.
    pub(super) fn finish(self) -> (Vec<Candidate>, u64) {
        let sorted = self.kept.into_sorted_vec().into_iter();
        (sorted.map(|Reverse(it)| it).collect(), self.threshold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_large_items_get_their_share_of_the_memory_in_any_part_of_the_sample() {
        let mut sampler = Sampler::new(4000, 1);
        for number in 0..200_000 {
            let memory = if number < 2000 { 9900 } else { 100 };
            sampler.offer(Vec::new(), Some(memory), memory, memory);
        }
        let (sample, beyond) = sampler.finish();
        for (part, threshold) in [
            (&sample[..], beyond),
            (&sample[..1000], sample[1000].priority),
        ] {
            for memory in [100, 9900] {
                let items = part.iter().filter(|it| it.memory == memory);
                let total = items.map(|it| it.weight(threshold)).sum::<f64>() * memory as f64;
                assert!(
                    (total / 19_800_000.0 - 1.0).abs() < 0.1,
                    "{memory}: {total}"
                );
            }
        }
    }

    #[test]
    fn a_short_listing_is_kept_whole() {
        let mut sampler = Sampler::new(3, 1);
        for memory in [100, 200, 300] {
            sampler.offer(Vec::new(), Some(memory), memory, memory);
        }
        let (sample, threshold) = sampler.finish();
        assert_eq!((sample.len(), threshold), (3, 0));
    }
}
