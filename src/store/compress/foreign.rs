//! Values that another store has compressed. They can stay in that form once they have been checked, and their
//! dictionaries installed.

use std::sync::Arc;

use larder_base::time::Now;

use super::codec::check::is_valid_block;
use super::codec::lz4::Dictionary;
use super::state::{Compressed, DICTIONARY_COUNT, NumberedDictionary, SIZES, SavedDictionary};
use crate::Store;
use crate::item::compressed::{
    BLOCK_HEADER_SIZE, LAYOUT_SIZE, Layout, PREFIX_SIZE, Segment, number_of, size_of,
};
use crate::slot::Exempt;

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

    /// Returns `None` unless `bytes` are a small compressed value that a get could decompress.
    #[inline]
    pub(crate) fn check<'v>(&'v self, bytes: &'v [u8]) -> Option<Compressed<'v>> {
        let block = bytes.get(PREFIX_SIZE..)?;
        let dictionary = self.slots[number_of(bytes)].as_ref()?;
        let size = size_of(bytes) as usize;
        let is_valid = SIZES.contains(&size)
            && size > bytes.len()
            && is_valid_block(block, size, dictionary.dictionary.bytes().len());
        is_valid.then_some(Compressed { bytes, dictionary })
    }
}

impl Compressed<'_> {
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
}

impl Store {
    /// Installs the dictionaries whose slots are free. No shard accepts a value that needs one of the others. They stay
    /// active as long as [`Self::keep_dictionaries`] is called.
    pub(crate) fn adopt_dictionaries(&self, foreign: &ForeignDictionaries, now: Now) {
        // Otherwise a training could choose the same slot.
        let mut renewal = self.compression.renewal.lock();
        if !self.uses_dictionaries() {
            return;
        }
        // A flush that maintenance noticed only later would retire the new dictionaries.
        self.reset_dictionary_after_flush(&mut renewal, now);
        self.keep_dictionaries(now);
        for slot in &self.slots {
            let mut shard = slot.lock_without_flush(Exempt::Restore);
            shard.compression.dictionaries.free_unused();
        }
        let dictionaries = foreign.slots.iter().flatten();
        for dictionary in dictionaries.filter(|it| self.is_free(it.number)) {
            if foreign.current == Some(dictionary.number) {
                self.adopt(Arc::clone(dictionary));
            } else {
                self.activate(dictionary);
            }
        }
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
