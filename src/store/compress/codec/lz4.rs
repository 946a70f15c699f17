//! Compression of small values into LZ4 blocks that refer to a dictionary.
//!
//! A value of a few hundred bytes has little internal redundancy, but most of it can be found in a dictionary built
//! from other values. The encoder is our own because `lz4_flex` re-indexes the dictionary for every value, which takes
//! ten times as long as the compression itself. Decoding uses `lz4_flex`.
//!
//! The fast encoder only looks for matches of at least 8 bytes, and skips positions. It takes about half the time of
//! the C library, and saves an eighth fewer bytes. Start reading at `Dictionary::write_block`.
//!
//! The thorough encoder, `write_thorough_block`, follows hash chains through the dictionary and the value, takes the
//! longest match, and defers it if the next position has a longer one (lazy matching). It takes ten times as long, and
//! its blocks are 9% to 19% smaller.
//!
//! **Invariant:** a block is decompressed with the dictionary that compressed it. Any other would yield wrong bytes.

use std::sync::OnceLock;

use super::sequences::{END_SIZE, HASH_FACTOR, MARGIN, write_literals, write_sequence};

/// Upper bound of match offsets. Fixed by the LZ4 block format.
pub(crate) const WINDOW_SIZE: usize = 1 << 16;

/// Base-2 logarithms of the sizes of the fast encoder's hash tables. Larger tables find a few more matches, but spill
/// into a slower CPU cache.
const TABLE_BITS: u32 = 13;
const SEEN_BITS: u32 = 8;

/// The words of a dictionary are counted by this many bits of their hash.
const COUNTER_BITS: u32 = 18;

/// The fast encoder looks for a match at every third position. While it finds none, the step grows by one for every
/// `LITERALS_PER_STEP` unmatched bytes. Skipping loses little, because matches are also extended backwards.
const STEP: usize = 3;
const LITERALS_PER_STEP: usize = 16;

/// The step of [`Effort::Transfer`]. It takes a tenth more time, and the blocks are 1% to 5% smaller.
const TRANSFER_STEP: usize = 2;

/// The number of words that [`Dictionary::likeness`] looks up.
const PROBE_COUNT: usize = 32;

/// Minimum length of a match of the thorough encoder. Shorter ones save a byte or two, and each match slows down
/// decompression.
const CHAINED_SIZE_MIN: usize = 5;

/// Maximum number of match candidates tried per position. The limit applies separately to the dictionary and the value.
const CANDIDATES_MAX: usize = 8;

/// While the thorough encoder finds no match, its step grows by one for every this many unmatched bytes. That way,
/// incompressible values take little time.
const THOROUGH_LITERALS_PER_STEP: usize = 32;

/// Base-2 logarithms of the sizes of the thorough encoder's hash tables, for the dictionary and for the value.
const DICTIONARY_BITS: u32 = 15;
const VALUE_BITS: u32 = 10;

/// Text that compressed values can refer to, prepared once for all threads.
pub(crate) struct Dictionary {
    /// The dictionary text, aligned to the end of the window so that every position fits into 16 bits. Followed by 8
    /// bytes of padding, so that a word can be read at any position.
    text: Box<[u8; WINDOW_SIZE + 8]>,
    /// Index in `text` at which the dictionary text starts.
    start: usize,
    /// Maps the hash of an 8-byte word to the word's last position. On a collision, the most frequent word wins. Zero
    /// means no entry.
    table: Box<[u16; 1 << TABLE_BITS]>,
    /// Eight more bits of the hash of each entry. They spare most failed lookups a CPU cache miss in `text`.
    tags: Box<[u8; 1 << TABLE_BITS]>,
    /// Built on the first use of [`Effort::Thorough`].
    chains: OnceLock<HashChains>,
}

/// Selects the encoder. All write the same format.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Effort {
    Fast,
    /// The fast encoder with a smaller step, so that the items of a full cache fit into another of the same size.
    Transfer,
    /// For values that this encoder may have compressed before, and that must fit again.
    Thorough,
}

/// A run of bytes that repeats the bytes `offset` positions earlier.
struct Match {
    size: usize,
    offset: usize,
    /// The 8 bytes that precede the earlier occurrence, for extending the match backwards. Zero if unknown.
    before: u64,
}

impl Dictionary {
    /// Uses only the last 64 KiB of `bytes`.
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        let bytes = &bytes[bytes.len().saturating_sub(WINDOW_SIZE)..];
        let start = WINDOW_SIZE - bytes.len();
        let mut text = Box::new([0; WINDOW_SIZE + 8]);
        text[start..WINDOW_SIZE].copy_from_slice(bytes);
        let mut table = Box::new([0; 1 << TABLE_BITS]);
        // The encoder also reads the 8 bytes before a match, so leave room for them.
        let positions = (8..=u16::MAX - 7).filter(|position| usize::from(*position) >= start + 8);
        let mut counts = vec![0_u8; 1 << COUNTER_BITS];
        let mut tags = Box::new([0; 1 << TABLE_BITS]);
        let mut best_counts = vec![0_u8; 1 << TABLE_BITS];
        for position in positions {
            let word = word_at(&text[..], position.into());
            let count =
                &mut counts[(word.wrapping_mul(HASH_FACTOR) >> (64 - COUNTER_BITS)) as usize];
            *count = count.saturating_add(1);
            let slot = hash(word);
            if *count >= best_counts[slot] {
                best_counts[slot] = *count;
                table[slot] = position;
                tags[slot] = tag(word);
            }
        }
        Self {
            text,
            start,
            table,
            tags,
            chains: OnceLock::new(),
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.text[self.start..WINDOW_SIZE]
    }

    /// Appends `value` to `out` as an LZ4 block. Returns false and leaves `out` unchanged if the block would exceed
    /// `limit` bytes.
    pub(crate) fn compress(
        &self,
        value: &[u8],
        effort: Effort,
        limit: usize,
        out: &mut Vec<u8>,
    ) -> bool {
        let start = out.len();
        // The worst case is a block of only literals, plus their length.
        out.resize(start + limit.min(value.len() + value.len() / 255 + 2), 0);
        let size = match effort {
            Effort::Fast => self.write_block::<STEP>(value, &mut out[start..]),
            Effort::Transfer => self.write_block::<TRANSFER_STEP>(value, &mut out[start..]),
            Effort::Thorough => write_thorough_block(self, value, &mut out[start..]),
        };
        out.truncate(start + size.unwrap_or(0));
        size.is_some()
    }

    /// Decompresses a block and appends the value to `out`. Returns false and leaves `out` unchanged if the block is
    /// corrupt or the value is not exactly `size` bytes long.
    pub(crate) fn decompress(&self, block: &[u8], size: usize, out: &mut Vec<u8>) -> bool {
        // One byte of a block expands to at most 255 bytes.
        if size > block.len().saturating_mul(255) {
            return false;
        }
        let start = out.len();
        out.resize(start + size, 0);
        let written =
            lz4_flex::block::decompress_into_with_dict(block, &mut out[start..], self.bytes());
        let is_complete = written.is_ok_and(|written| written == size);
        if !is_complete {
            out.truncate(start);
        }
        is_complete
    }

    /// How many of some evenly spread words of a value the fast encoder would find.
    pub(crate) fn likeness(&self, value: &[u8]) -> usize {
        let positions = (0..value.len()).step_by(value.len() / PROBE_COUNT + 1);
        let words = positions.map(|at| word_at(value, at));
        words
            .filter(|word| self.tags[hash(*word)] == tag(*word))
            .count()
    }

    /// Returns the size of the block, or `None` if `out` is too small.
    fn write_block<const SKIP: usize>(&self, value: &[u8], out: &mut [u8]) -> Option<usize> {
        let mut written = 0;
        let mut literals = 0;
        let mut at = 0;
        let mut seen = [0; 1 << SEEN_BITS];
        while at + MARGIN <= value.len() {
            let Some(mut found) = self.find(value, at, &mut seen) else {
                at += SKIP + (at - literals) / LITERALS_PER_STEP;
                continue;
            };
            let end = at + found.size;
            if at >= 8 && found.before != 0 {
                // Extend the match backwards: it may start at a position that was skipped.
                let difference = word_at(value, at - 8) ^ found.before;
                let skipped = (difference.leading_zeros() as usize / 8).min(at - literals);
                found.size += skipped;
                at -= skipped;
            }
            written = write_sequence(out, written, value, literals..at, found.size, found.offset)?;
            at = end;
            literals = end;
        }
        write_literals(out, written, &value[literals..])
    }

    /// Looks for a match for the bytes at `at`, first in the dictionary, then earlier in the value. `seen` maps hashes
    /// to positions in the value.
    #[inline(always)]
    fn find(&self, value: &[u8], at: usize, seen: &mut [u16; 1 << SEEN_BITS]) -> Option<Match> {
        let rest = &value[at + 8..value.len() - END_SIZE];
        let word = word_at(value, at);
        let hashed = hash(word);
        // `from > at` ensures that the match offset is smaller than the LZ4 window.
        if self.tags[hashed] == tag(word)
            && let from = usize::from(self.table[hashed])
            && self.word(from) == word
            && from > at
        {
            return Some(Match {
                size: 8 + common_size(&self.text[from + 8..WINDOW_SIZE], rest),
                offset: at + WINDOW_SIZE - from,
                before: self.word(from - 8),
            });
        }
        let slot = &mut seen[hashed >> (TABLE_BITS - SEEN_BITS)];
        let from = usize::from(*slot);
        let position = u16::try_from(at).ok()?;
        *slot = position;
        if word_at(value, from) != word || from >= at {
            let next = hash(word_at(value, at + 1));
            seen[next >> (TABLE_BITS - SEEN_BITS)] = position.wrapping_add(1);
            return None;
        }
        Some(Match {
            size: 8 + common_size(&value[from + 8..], rest),
            offset: at - from,
            before: from.checked_sub(8).map_or(0, |at| word_at(value, at)),
        })
    }

    fn word(&self, position: usize) -> u64 {
        word_at(&self.text[..], position)
    }
}

/// Hash chains over a text: each position links to the previous one whose first bytes have the same hash. Position zero
/// terminates a chain, so it is never a match candidate.
struct HashChains {
    bits: u32,
    last: Vec<u16>,
    previous: Vec<u16>,
}

impl HashChains {
    fn new(bits: u32, text_size: usize) -> Self {
        Self {
            bits,
            last: vec![0; 1 << bits],
            previous: vec![0; text_size.min(WINDOW_SIZE)],
        }
    }

    fn of_dictionary(dictionary: &Dictionary) -> Self {
        let mut chains = Self::new(DICTIONARY_BITS, WINDOW_SIZE);
        for position in dictionary.start..=WINDOW_SIZE - CHAINED_SIZE_MIN {
            chains.insert(dictionary.word(position), position);
        }
        chains
    }

    /// Hashes the first [`CHAINED_SIZE_MIN`] bytes of a word.
    fn slot(&self, word: u64) -> usize {
        let start = word << (64 - 8 * CHAINED_SIZE_MIN);
        let hash = start.wrapping_mul(HASH_FACTOR) >> (64 - self.bits);
        usize::try_from(hash).expect("a hash has at most 16 bits")
    }

    /// Ignores positions beyond the window.
    fn insert(&mut self, word: u64, position: usize) {
        if let Ok(link) = u16::try_from(position) {
            let slot = self.slot(word);
            self.previous[position] = std::mem::replace(&mut self.last[slot], link);
        }
    }

    /// Searches `text`, from position `first` on, for the longest prefix of `wanted`. Returns its position and length
    /// if it is longer than `size` bytes. `word` holds the first 8 bytes of `wanted`.
    fn longest(
        &self,
        text: &[u8],
        first: usize,
        word: u64,
        wanted: &[u8],
        mut size: usize,
    ) -> Option<(usize, usize)> {
        let mut best = None;
        let mut position = usize::from(self.last[self.slot(word)]);
        let mut tried = 0;
        while position >= first.max(1) && size < wanted.len() && tried < CANDIDATES_MAX {
            // Quick rejection: a candidate can only beat the best match so far if it also matches at index `size`.
            if position + size < text.len() && text[position + size] == wanted[size] {
                let common = common_size(&text[position..], wanted);
                if common > size {
                    size = common;
                    best = Some((position, size));
                }
            }
            position = usize::from(self.previous[position]);
            tried += 1;
        }
        best
    }
}

/// Finds the matches of one value, at increasing positions.
struct MatchFinder<'a> {
    dictionary: &'a Dictionary,
    in_dictionary: &'a HashChains,
    value: &'a [u8],
    in_value: HashChains,
    /// Positions of the value before this one have been inserted into `in_value`.
    indexed: usize,
}

impl MatchFinder<'_> {
    /// The longest match at a position, if it has more than `size` bytes.
    fn longer_than(&mut self, size: usize, at: usize) -> Option<Match> {
        let value = self.value;
        if at + MARGIN > value.len() {
            return None;
        }
        while self.indexed < at {
            let word = word_at(value, self.indexed);
            self.in_value.insert(word, self.indexed);
            self.indexed += 1;
        }
        let word = word_at(value, at);
        let wanted = &value[at..value.len() - END_SIZE];
        // Offsets must be smaller than the window.
        let text = &self.dictionary.text[..WINDOW_SIZE];
        let shared = self.in_dictionary.longest(text, at + 1, word, wanted, size);
        let first = (at + 1).saturating_sub(WINDOW_SIZE);
        let size = shared.map_or(size, |(_, size)| size);
        let (offset, size) = match self.in_value.longest(value, first, word, wanted, size) {
            Some((position, size)) => (at - position, size),
            None => shared.map(|(position, size)| (at + WINDOW_SIZE - position, size))?,
        };
        Some(Match {
            size,
            offset,
            before: 0,
        })
    }
}

/// The thorough encoder. Returns the size of the block, or `None` if `out` is too small.
fn write_thorough_block(dictionary: &Dictionary, value: &[u8], out: &mut [u8]) -> Option<usize> {
    let chains = &dictionary.chains;
    let mut finder = MatchFinder {
        dictionary,
        in_dictionary: chains.get_or_init(|| HashChains::of_dictionary(dictionary)),
        value,
        in_value: HashChains::new(VALUE_BITS, value.len()),
        indexed: 0,
    };
    let mut written = 0;
    let mut literals = 0;
    let mut at = 0;
    while at + MARGIN <= value.len() {
        let Some(mut found) = finder.longer_than(CHAINED_SIZE_MIN - 1, at) else {
            at += 1 + (at - literals) / THOROUGH_LITERALS_PER_STEP;
            continue;
        };
        while let Some(longer) = finder.longer_than(found.size, at + 1) {
            found = longer;
            at += 1;
        }
        written = write_sequence(out, written, value, literals..at, found.size, found.offset)?;
        at += found.size;
        literals = at;
    }
    write_literals(out, written, &value[literals..])
}

fn word_at(bytes: &[u8], at: usize) -> u64 {
    bytes[at..]
        .first_chunk()
        .map_or(0, |word| u64::from_le_bytes(*word))
}

fn hash(word: u64) -> usize {
    (word.wrapping_mul(HASH_FACTOR) >> (64 - TABLE_BITS)) as usize
}

fn tag(word: u64) -> u8 {
    word.wrapping_mul(HASH_FACTOR).to_be_bytes()[2]
}

/// Length of the common prefix of `a` and `b`.
fn common_size(a: &[u8], b: &[u8]) -> usize {
    let mut size = 0;
    for (x, y) in a.as_chunks().0.iter().zip(b.as_chunks().0) {
        let difference = u64::from_le_bytes(*x) ^ u64::from_le_bytes(*y);
        if difference != 0 {
            return size + difference.trailing_zeros() as usize / 8;
        }
        size += 8;
    }
    let pairs = a[size..].iter().zip(&b[size..]);
    size + pairs.take_while(|(x, y)| x == y).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::sync::LazyLock;

    static DICTIONARY: LazyLock<Dictionary> = LazyLock::new(|| {
        let line = |n| {
            format!(
                "<li class=\"item-{}\"><a href=\"/p/{n}\">{}</a></li>\n",
                n % 7,
                n * n
            )
        };
        Dictionary::new((0..3000).map(line).collect::<String>().into_bytes())
    });

    /// Random bytes, excerpts of the dictionary, and repetitions.
    fn value() -> impl Strategy<Value = Vec<u8>> {
        let random = vec(any::<u8>(), 0..40);
        let excerpt = (0..WINDOW_SIZE, 0..300_usize).prop_map(|(from, size)| {
            DICTIONARY.bytes()[from..]
                .iter()
                .copied()
                .take(size)
                .collect()
        });
        let repeated =
            (vec(any::<u8>(), 1..9), 1..60_usize).prop_map(|(part, times)| part.repeat(times));
        let parts = vec(prop_oneof![random, excerpt, repeated], 0..30);
        (parts, 0..=5000_usize)
            .prop_map(|(parts, size)| parts.concat().into_iter().take(size).collect())
    }

    fn effort() -> impl Strategy<Value = Effort> {
        prop_oneof![
            Just(Effort::Fast),
            Just(Effort::Transfer),
            Just(Effort::Thorough)
        ]
    }

    fn compress(dictionary: &Dictionary, value: &[u8], effort: Effort) -> Vec<u8> {
        let mut block = Vec::new();
        assert!(dictionary.compress(value, effort, usize::MAX, &mut block));
        block
    }

    proptest! {
        #[test]
        fn values_are_the_same_after_decompression(values in vec(value(), 1..4), effort in effort()) {
            let dictionary = &*DICTIONARY;
            for value in values {
                let mut block = b"before".to_vec();
                let mut out = b"before".to_vec();
                prop_assert!(dictionary.compress(&value, effort, usize::MAX, &mut block));
                prop_assert!(dictionary.decompress(&block[6..], value.len(), &mut out));
                prop_assert_eq!(&out[6..], &value);
                let other = lz4_flex::block::decompress_with_dict(&block[6..], value.len(), dictionary.bytes());
                prop_assert_eq!(other.ok(), Some(value));
            }
        }

        #[test]
        fn blocks_never_exceed_the_limit(value in value(), effort in effort(), limit in 0..3000_usize) {
            let dictionary = &*DICTIONARY;
            let mut out = b"before".to_vec();
            let size = compress(dictionary, &value, effort).len();
            let fits = dictionary.compress(&value, effort, limit, &mut out);
            prop_assert_eq!(fits, size <= limit);
            prop_assert_eq!(out.len(), 6 + if fits { size } else { 0 });
        }

        #[test]
        fn damaged_blocks_return_nothing_or_the_right_size(value in value(), at: usize, byte: u8, cut: bool, size in 0..6000_usize) {
            let others = [Dictionary::new(b"other text".to_vec()), Dictionary::new(Vec::new())];
            let mut block = compress(&DICTIONARY, &value, Effort::Fast);
            let at = at % block.len();
            block[at] = byte;
            block.truncate(if cut { at } else { block.len() });
            for dictionary in [&*DICTIONARY, &others[0], &others[1]] {
                for size in [size, value.len()] {
                    let mut out = b"before".to_vec();
                    let complete = dictionary.decompress(&block, size, &mut out);
                    prop_assert_eq!(out.len(), 6 + if complete { size } else { 0 });
                }
            }
        }
    }

    #[test]
    fn values_of_every_size_are_compressed() {
        let dictionary = &*DICTIONARY;
        for size in 0..=5000 {
            let value = &dictionary.bytes()[300..300 + size];
            // The thorough encoder is too slow for all sizes in a debug build.
            let efforts = match size % 64 == 0 || size < 64 {
                true => &[Effort::Fast, Effort::Transfer, Effort::Thorough][..],
                false => &[Effort::Fast, Effort::Transfer],
            };
            for effort in efforts {
                let block = compress(dictionary, value, *effort);
                let mut out = Vec::new();
                assert!(dictionary.decompress(&block, size, &mut out) && out == value);
            }
        }
    }
}
