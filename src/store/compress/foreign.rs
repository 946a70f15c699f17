//! Values that another store has compressed. They can stay in that form once they have been checked, and their
//! dictionaries installed.

use std::sync::Arc;

use arrayvec::ArrayVec;
use larder_base::limits::COMPRESSED_VALUE_SIZE_MAX;
use larder_base::time::Now;
use parking_lot::MutexGuard;

use super::codec::check::is_valid_block;
use super::codec::lz4::Dictionary;
use super::dictionary::renewal::Renewal;
use super::state::{Compressed, DICTIONARY_COUNT, NumberedDictionary, SIZES, SavedDictionary};
use crate::item::compressed::{
    BLOCK_HEADER_SIZE, LAYOUT_SIZE, Layout, PREFIX_SIZE, Segment, number_of, prefix_for, size_of,
};
use crate::slot::Exempt;
use crate::{Store, value_size};

/// The dictionaries of another store, by the number of their slot there.
#[derive(Debug, Default)]
pub(crate) struct ForeignDictionaries {
    slots: [Option<Arc<NumberedDictionary>>; DICTIONARY_COUNT],
    current: Option<usize>,
}

impl ForeignDictionaries {
    pub(crate) fn new(saved: &[SavedDictionary]) -> Self {
        let mut all = Self::default();
        for number in 0..DICTIONARY_COUNT {
            let Some(saved) = saved.iter().find(|it| usize::from(it.number) == number) else {
                continue;
            };
            let dictionary = Dictionary::new(saved.text.clone());
            all.slots[number] = Some(Arc::new(NumberedDictionary { number, dictionary }));
            if saved.is_current {
                all.current = Some(number);
            }
        }
        all
    }

    /// Like [`CompressedValue::check`], with the dictionary that the value names.
    #[inline]
    pub(crate) fn check<'v>(&'v self, bytes: &'v [u8]) -> Option<CompressedValue<'v>> {
        let number = number_of(bytes.get(..PREFIX_SIZE)?);
        CompressedValue::check(bytes, self.slots[number].as_ref())
    }
}

/// A whole value in one of the compressed forms, which a get could decompress.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CompressedValue<'v> {
    Small(Compressed<'v>),
    Blocks(&'v [u8]),
}

impl<'v> CompressedValue<'v> {
    /// Returns `None` if the bytes are invalid, or if they need a dictionary and there is none.
    #[inline]
    pub(crate) fn check(
        bytes: &'v [u8],
        dictionary: Option<&'v Arc<NumberedDictionary>>,
    ) -> Option<Self> {
        if let Some((mut blocks, rest)) = ForeignBlocks::begin(bytes, bytes.len().try_into().ok()?)
        {
            blocks.check(rest)?;
            return blocks.is_complete().then_some(Self::Blocks(bytes));
        }
        let (prefix, block) = bytes.split_at_checked(PREFIX_SIZE)?;
        let dictionary = dictionary?;
        let size = size_of(prefix) as usize;
        let is_valid = SIZES.contains(&size)
            && size > bytes.len()
            && is_valid_block(block, size, dictionary.text().len());
        is_valid.then_some(Self::Small(Compressed { bytes, dictionary }))
    }

    pub(crate) const fn bytes(&self) -> &'v [u8] {
        match *self {
            Self::Small(Compressed { bytes, .. }) | Self::Blocks(bytes) => bytes,
        }
    }

    pub(crate) fn plain_size(&self) -> u32 {
        size_of(self.bytes())
    }

    pub(crate) fn decompress(&self) -> Vec<u8> {
        let bytes = match self {
            Self::Small(small) => return small.decompress(),
            Self::Blocks(bytes) => bytes,
        };
        let mut plain = Vec::with_capacity(self.plain_size() as usize);
        ForeignBlocks::begin(bytes, value_size(bytes))
            .and_then(|(mut blocks, rest)| {
                blocks.decompress(rest, |it| plain.extend_from_slice(it))
            })
            .expect("a compressed value is damaged");
        plain
    }
}

impl<'v> Compressed<'v> {
    pub(crate) fn plain_size(&self) -> u32 {
        size_of(self.bytes)
    }

    pub(crate) fn decompress(&self) -> Vec<u8> {
        let mut plain = Vec::new();
        let block = &self.bytes[PREFIX_SIZE..];
        let dictionary = &self.dictionary.dictionary;
        let is_whole = dictionary.decompress(block, self.plain_size() as usize, &mut plain);
        assert!(is_whole, "a compressed value is damaged");
        plain
    }

    /// Copies the value into `buffer`, with the number that its dictionary has in this store.
    pub(crate) fn renumber(self, buffer: &'v mut ArrayVec<u8, COMPRESSED_VALUE_SIZE_MAX>) -> Self {
        let prefix = prefix_for(self.dictionary.number, self.plain_size() as usize);
        buffer.extend(prefix.expect("the size has been checked"));
        buffer
            .try_extend_from_slice(&self.bytes[PREFIX_SIZE..])
            .expect("the value has shrunk");
        Self {
            bytes: buffer,
            ..self
        }
    }
}

impl Store {
    /// Installs the dictionaries whose slots are free. No shard accepts a value that needs one of the others. They stay
    /// active as long as [`Self::keep_dictionaries`] is called.
    pub(crate) fn adopt_dictionaries(&self, foreign: &ForeignDictionaries, now: Now) {
        let Some(_renewal) = self.begin_adoption(now) else {
            return;
        };
        let dictionaries = foreign.slots.iter().flatten();
        for dictionary in dictionaries.filter(|it| self.is_free(it.number)) {
            if foreign.current == Some(dictionary.number) {
                self.adopt(Arc::clone(dictionary));
            } else {
                self.activate(dictionary);
            }
        }
    }

    /// Installs a dictionary of a peer in any slot, unless the store has the same one. Without a free slot, the result
    /// serves only to decompress values.
    pub fn adopt_dictionary(&self, text: &[u8], now: Now) -> Arc<NumberedDictionary> {
        let new = |number| {
            let dictionary = Dictionary::new(text.to_vec());
            Arc::new(NumberedDictionary { number, dictionary })
        };
        let Some(_renewal) = self.begin_adoption(now) else {
            return new(0);
        };
        let own = self.slots.iter().find_map(|slot| {
            let shard = slot.inspect();
            let mut slots = shard.compression.dictionaries.slots.iter().flatten();
            let same = slots.find(|it| it.dictionary.text() == text)?;
            Some(Arc::clone(&same.dictionary))
        });
        let Some(dictionary) = own.or_else(|| self.slot_for_load().map(new)) else {
            return new(0);
        };
        let active = self.compression.active();
        if !active.0.iter().any(|it| Arc::ptr_eq(it, &dictionary)) {
            self.add_for_load(&dictionary);
        }
        dictionary
    }

    /// Frees the unused slots, and keeps a training from taking them. `None` if dictionaries are not allowed.
    fn begin_adoption(&self, now: Now) -> Option<MutexGuard<'_, Renewal>> {
        let mut renewal = self.compression.renewal.lock();
        if !self.uses_dictionaries() {
            return None;
        }
        // A flush that maintenance noticed only later would retire the new dictionaries.
        self.reset_dictionary_after_flush(&mut renewal, now);
        self.keep_dictionaries(now);
        for slot in &self.slots {
            let mut shard = slot.lock_without_flush(Exempt::Restore);
            shard.compression.dictionaries.free_unused();
        }
        Some(renewal)
    }
}

/// A position in a large compressed value, whose bytes come in parts. A part must not end within a block.
#[derive(Debug)]
pub(crate) struct ForeignBlocks {
    layout: Layout,
    /// The next byte of the plain value.
    offset: usize,
}

impl ForeignBlocks {
    /// Reads the start of a value of `stored_size` bytes, and also returns what follows it in `first_part`.
    pub(crate) fn begin(first_part: &[u8], stored_size: u32) -> Option<(Self, &[u8])> {
        let layout = Layout::read(first_part).filter(|layout| layout.is_valid(stored_size))?;
        Some((Self { layout, offset: 0 }, &first_part[LAYOUT_SIZE..]))
    }

    pub(crate) fn plain_size(&self) -> u32 {
        self.layout.plain_size
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.offset == self.plain_size() as usize
    }

    /// Advances over a part. Returns `None` if it is invalid.
    pub(crate) fn check(&mut self, mut part: &[u8]) -> Option<()> {
        while !part.is_empty() {
            if let (block, Some(size)) = self.next_segment(&mut part)?
                && !is_valid_block(block, size, 0)
            {
                return None;
            }
        }
        Some(())
    }

    /// Like [`Self::check`], but passes the plain bytes to `write`, at most a block at a time.
    pub(crate) fn decompress(
        &mut self,
        mut part: &[u8],
        mut write: impl FnMut(&[u8]),
    ) -> Option<()> {
        let mut plain = Vec::new();
        while !part.is_empty() {
            let (bytes, size) = self.next_segment(&mut part)?;
            let Some(size) = size else {
                write(bytes);
                continue;
            };
            plain.resize(size, 0);
            if lz4_flex::block::decompress_into(bytes, &mut plain).ok()? != size {
                return None;
            }
            write(&plain);
        }
        Some(())
    }

    /// Takes the next bytes off `part`. Also returns their plain size if they are an LZ4 block.
    fn next_segment<'p>(&mut self, part: &mut &'p [u8]) -> Option<(&'p [u8], Option<usize>)> {
        match self.layout.segment_at(self.offset) {
            _ if self.is_complete() => None,
            Segment::Plain { end } => {
                let size = part.len().min(end - self.offset);
                self.offset += size;
                Some((part.split_off(..size)?, None))
            }
            Segment::Block(range) => {
                let header = part.split_off(..BLOCK_HEADER_SIZE)?;
                let size = u16::from_le_bytes([header[0], header[1]]);
                self.offset = range.end;
                Some((part.split_off(..size.into())?, Some(range.len())))
            }
        }
    }
}
