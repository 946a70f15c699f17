//! Decides whether a new dictionary saves enough to replace the current one, or to be used beside it.

use crate::compress::codec::lz4::Dictionary;
use crate::compress::state::{ActiveDictionaries, compressed_size};

/// How much a new dictionary must save to be adopted. The baseline is the current dictionary, or the uncompressed size
/// if there is none.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Adoption {
    /// The compressible values shrink by another 10%, and all values together by 5%.
    Moderate,
    /// The compressible values shrink by another 20%, and all values together by 5%.
    Strict,
}

impl Adoption {
    /// Compresses `values` with both dictionaries, and returns whether `candidate` saves enough.
    pub(super) fn accepts(
        self,
        candidate: &Dictionary,
        current: Option<&Dictionary>,
        values: &[Vec<u8>],
    ) -> bool {
        let mut before = 0;
        let mut after = 0;
        // Values that neither dictionary shrinks, such as images, must not hide the gain of the others.
        let mut compressible = 0;
        for value in values {
            let old_size = current.map_or(value.len(), |current| compressed_size(current, value));
            let new_size = compressed_size(candidate, value);
            before += old_size;
            after += new_size;
            if old_size.min(new_size) < value.len() {
                compressible += old_size;
            }
        }
        let saving_min = match self {
            Self::Moderate => (compressible / 10).max(before / 20),
            Self::Strict => (compressible / 5).max(before / 20),
        };
        after + saving_min < before
    }
}

/// Whether `values` shrink by another 3% if each may use `candidate` instead of the best active dictionary.
pub(super) fn adds_enough(
    candidate: &Dictionary,
    active: &ActiveDictionaries,
    values: &[Vec<u8>],
) -> bool {
    let mut before = 0;
    let mut after = 0;
    for value in values {
        let sizes = active.dictionaries().map(|it| compressed_size(it, value));
        let old_size = sizes.min().unwrap_or(value.len());
        before += old_size;
        after += old_size.min(compressed_size(candidate, value));
    }
    after + before / 32 < before
}
