//! Finds text that many values share and that no dictionary holds, and selects values to train a dictionary for it.
//!
//! A cache that applications filled in turns has a dictionary for each of them, but its snapshot mixes their values.
//! A random sample of that mix has too few values of each template for [`SHARED_BY`]. So the search looks at a much
//! larger sample, and picks a few values for each piece of missing text.
//!
//! Counting every word of that sample would be slow, so only *anchors* are counted: the words whose hash has a certain
//! form. Equal text has equal anchors, wherever it occurs.

use std::cmp::Reverse;
use std::collections::HashSet;

use super::sampling::SAMPLED_SIZE;
use super::training::{SHARED_BY, words_of};
use crate::store::compress::codec::lz4::Dictionary;

/// One in 16 words is an anchor.
const ANCHOR_BITS: u32 = 4;

/// Number of values to select for each missing anchor. It exceeds [`SHARED_BY`], because the values that have an anchor
/// do not all have the text around it.
const SELECTED_PER_ANCHOR: usize = SHARED_BY * 3 / 2;

#[derive(Debug, Default)]
pub(super) struct GapSearch {
    values: Vec<Vec<u8>>,
    /// Checksums of `values`. The same item can be sampled several times, and must count only once.
    checksums: HashSet<u32, ahash::RandomState>,
    /// Each anchor of each value, with the index of that value.
    occurrences: Vec<(u32, u32)>,
}

impl GapSearch {
    pub(crate) fn add(&mut self, value: Vec<u8>) {
        if !self.checksums.insert(crc32fast::hash(&value)) {
            return;
        }
        let index = u32::try_from(self.values.len()).expect("a sample is small");
        let occurrences = anchors_of(&value).map(|anchor| (anchor, index));
        self.occurrences.extend(occurrences);
        self.values.push(value);
    }

    /// Selects up to [`SAMPLED_SIZE`] bytes of values that share the most frequent text that `dictionaries` lack.
    pub(super) fn select<'d>(
        mut self,
        dictionaries: impl Iterator<Item = &'d Dictionary>,
    ) -> Vec<Vec<u8>> {
        let known: HashSet<u32, ahash::RandomState> = dictionaries
            .flat_map(|dictionary| anchors_of(dictionary.bytes()))
            .collect();
        self.occurrences.sort_unstable();
        self.occurrences.dedup();
        let mut gaps: Vec<_> = self
            .occurrences
            .chunk_by(|a, b| a.0 == b.0)
            .filter(|gap| gap.len() >= SHARED_BY && !known.contains(&gap[0].0))
            .collect();
        gaps.sort_by_key(|gap| Reverse(gap.len()));

        let mut unselected: Vec<_> = self.values.into_iter().map(Some).collect();
        let mut selected = Vec::new();
        let mut size = 0;
        // If there is room left, take the other values of the gaps too: they bring text that only some of them share.
        for wanted in [SELECTED_PER_ANCHOR, usize::MAX] {
            for gap in &gaps {
                let indexes = || gap.iter().map(|(_, index)| *index as usize);
                let count = indexes().filter(|at| unselected[*at].is_none()).count();
                let values = indexes().filter_map(|at| unselected[at].take());
                for value in values.take(wanted.saturating_sub(count)) {
                    size += value.len();
                    selected.push(value);
                    if size >= SAMPLED_SIZE {
                        return selected;
                    }
                }
            }
        }
        selected
    }
}

fn anchors_of(text: &[u8]) -> impl Iterator<Item = u32> {
    let hashes = words_of(text).map(|word| word.wrapping_mul(0xC2B2_AE3D_27D4_EB4F));
    hashes
        .filter(|hash| hash.leading_zeros() >= ANCHOR_BITS)
        .map(|hash| u32::try_from(hash >> (32 - ANCHOR_BITS)).expect("the high bits are zero"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A text of 320 bytes that shares no word with the texts of other seeds.
    fn text(seed: u32) -> Vec<u8> {
        let part = |part: u32| crc32fast::hash(&(seed * 1000 + part).pow(2).to_le_bytes());
        (0..80).flat_map(|at| part(at).to_le_bytes()).collect()
    }

    #[test]
    fn only_values_with_shared_text_that_no_dictionary_has_are_selected() {
        let [known, missing, rare] = [1, 2, 3].map(text);
        let mut search = GapSearch::default();
        for number in 0..40 {
            for (shared, count) in [(&known, 40), (&missing, 40), (&rare, 7)] {
                search.add([&shared[..], &[number % count]].concat());
            }
        }
        let selected = search.select([Dictionary::new(known)].iter());
        assert_eq!(selected.len(), 40);
        assert!(selected.iter().all(|value| value.starts_with(&missing)));
    }
}
