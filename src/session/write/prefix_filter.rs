//! A one-word Bloom filter over the key prefixes of a feature's rules.
//!
//! Every write asks whether a `--wait` or `--copies` rule covers its key. The filter rules out most other keys in about
//! ten instructions, however many rules there are, and without writing to memory that workers share.
//!
//! All prefixes and keys are first cut to the length of the shortest prefix, so that a key and its rule become equal.
//! The filter then hashes the last four bytes, because the first ones are often a namespace that all keys share.

use std::sync::atomic::{AtomicU64, Ordering};

/// The low byte of the filter holds the length of the shortest prefix, and the other 56 bits are the Bloom filter.
const SIZE_BITS: u32 = u8::BITS;

/// A filter without prefixes matches no key.
#[derive(Debug, Default)]
pub(crate) struct PrefixFilter(AtomicU64);

impl PrefixFilter {
    pub(crate) fn set<'a>(&self, prefixes: impl Iterator<Item = &'a [u8]> + Clone) {
        let shortest = prefixes.clone().map(<[u8]>::len).min().unwrap_or(0);
        let size = u8::try_from(shortest).unwrap_or(u8::MAX);
        let bits = prefixes.fold(0, |bits, prefix| bits | bit_of(&prefix[..size.into()]));
        self.0.store(bits | u64::from(size), Ordering::Relaxed);
    }

    /// Whether the key may start with one of the prefixes. There are false positives, but no false negatives.
    #[inline(always)]
    pub(crate) fn may_match(&self, key: &[u8]) -> bool {
        let filter = self.0.load(Ordering::Relaxed);
        matches(filter, key)
    }

    /// Like [`Self::may_match`], but takes a single comparison if the filter has no prefixes.
    #[inline(always)]
    pub(crate) fn is_set_and_may_match(&self, key: &[u8]) -> bool {
        let filter = self.0.load(Ordering::Relaxed);
        filter != 0 && matches(filter, key)
    }
}

#[inline(always)]
fn matches(filter: u64, key: &[u8]) -> bool {
    let size = usize::from(filter.to_le_bytes()[0]);
    key.get(..size)
        .is_some_and(|start| filter & bit_of(start) != 0)
}

/// Hashes the last four bytes to one bit of the filter. Of a shorter prefix, only the first byte is hashed.
#[inline(always)]
fn bit_of(start: &[u8]) -> u64 {
    let word = match start.last_chunk() {
        Some(end) => u32::from_le_bytes(*end),
        None => start.first().copied().map_or(0, u32::from),
    };
    // Fibonacci hashing, scaled to the number of bits.
    let hash = u64::from(word.wrapping_mul(0x9e37_79b9));
    1 << SIZE_BITS << ((hash * u64::from(u64::BITS - SIZE_BITS)) >> u32::BITS)
}
