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
use crate::compress::codec::lz4::Dictionary;

/// One in 16 words is an anchor.
const ANCHOR_BITS: u32 = 4;

/// Number of values to select for each missing anchor. It exceeds [`SHARED_BY`], because the values that have an anchor
/// do not all have the text around it.
const SELECTED_PER_ANCHOR: usize = SHARED_BY * 3 / 2;

/// Limits a search to 2.5 MiB. A whole sample of typical values has four fifths as many anchors.
const OCCURRENCE_COUNT_MAX: usize = 5 << 16;

#[derive(Debug, Default)]
pub(super) struct GapSearch {
    /// Keys of the sampled values. The values themselves would take megabytes, so the selected ones are read again.
    keys: Vec<Box<[u8]>>,
    /// Checksums of the values. The same item can be sampled several times, and must count only once.
    checksums: HashSet<u32, ahash::RandomState>,
    /// Each anchor of each value, with the index of that value.
    occurrences: Vec<(u32, u32)>,
}

impl GapSearch {
    pub(crate) fn add(&mut self, key: Box<[u8]>, value: &[u8]) {
        if !self.checksums.insert(crc32fast::hash(value)) {
            return;
        }
        let index = u32::try_from(self.keys.len()).expect("a sample is small");
        let mut anchors: Vec<u32> = anchors_of(value).collect();
        anchors.sort_unstable();
        anchors.dedup();
        let room = OCCURRENCE_COUNT_MAX - self.occurrences.len();
        self.occurrences.reserve_exact(room);
        let occurrences = anchors.into_iter().map(|anchor| (anchor, index));
        self.occurrences.extend(occurrences.take(room));
        self.keys.push(key);
    }

    /// Selects up to [`SAMPLED_SIZE`] bytes of values that share the most frequent text that `dictionaries` lack.
    pub(super) fn select<'d>(
        mut self,
        dictionaries: impl Iterator<Item = &'d Dictionary>,
        value_of: impl Fn(&[u8]) -> Option<Vec<u8>>,
    ) -> Vec<Vec<u8>> {
        let known: HashSet<u32, ahash::RandomState> = dictionaries
            .flat_map(|dictionary| anchors_of(dictionary.bytes()))
            .collect();
        self.occurrences.sort_unstable();
        let mut gaps: Vec<_> = self
            .occurrences
            .chunk_by(|a, b| a.0 == b.0)
            .filter(|gap| gap.len() >= SHARED_BY && !known.contains(&gap[0].0))
            .collect();
        gaps.sort_by_key(|gap| Reverse(gap.len()));

        let mut unselected: Vec<_> = self.keys.iter().map(Some).collect();
        let mut selected = Vec::new();
        let mut size = 0;
        // If there is room left, take the other values of the gaps too: they bring text that only some of them share.
        for wanted in [SELECTED_PER_ANCHOR, usize::MAX] {
            for gap in &gaps {
                let indexes = || gap.iter().map(|(_, index)| *index as usize);
                let count = indexes().filter(|at| unselected[*at].is_none()).count();
                let values = indexes().filter_map(|at| value_of(unselected[at].take()?));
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

impl Drop for GapSearch {
    fn drop(&mut self) {
        // Freeing the whole buffer would raise glibc's mmap threshold, and each thread that trains later would then
        // keep that much memory in its malloc arena.
        self.occurrences.clear();
        self.occurrences.shrink_to(1);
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
    fn the_memory_of_a_search_is_bounded() {
        let mut search = GapSearch::default();
        // Every word of this value is an anchor.
        search.add(Box::default(), &[0; 3000]);
        assert_eq!(search.occurrences.len(), 1);
        let text: Vec<u8> = (0..9).flat_map(text).collect();
        for number in 0..3000_u32 {
            search.add(Box::default(), &[&text[..], &number.to_le_bytes()].concat());
        }
        assert_eq!(search.occurrences.len(), OCCURRENCE_COUNT_MAX);
        assert_eq!(search.occurrences.capacity(), OCCURRENCE_COUNT_MAX);
    }

    #[test]
    fn only_values_with_shared_text_that_no_dictionary_has_are_selected() {
        let [known, missing, rare] = [1, 2, 3].map(text);
        let mut search = GapSearch::default();
        for number in 0..40 {
            for (shared, count) in [(&known, 40), (&missing, 40), (&rare, 7)] {
                let value = [&shared[..], &[number % count]].concat();
                // Each value is its own key.
                search.add(value.clone().into(), &value);
            }
        }
        let selected = search.select([Dictionary::new(known)].iter(), |key| Some(key.to_vec()));
        assert_eq!(selected.len(), 40);
        assert!(selected.iter().all(|value| value.starts_with(&missing)));
    }
}
