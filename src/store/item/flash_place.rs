//! The value of a flash stub: where the real value is in the flash file.

use crate::memory::arena::word;

/// Location of a value in the flash file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FlashPlace {
    /// Version that the flash page had when the value was written. Never zero.
    pub version: u32,
    /// Start of the value's record, in alignment units from the start of the first page.
    pub location: u32,
    /// Size of the value, in bytes.
    pub size: u32,
}

impl FlashPlace {
    /// Size of an encoded `FlashPlace` in an item, in bytes.
    pub(crate) const SIZE: u32 = 12;

    pub(crate) fn to_bytes(self) -> [u8; 12] {
        let mut bytes = [0; 12];
        let (parts, _) = bytes.as_chunks_mut();
        for (part, word) in parts
            .iter_mut()
            .zip([self.version, self.location, self.size])
        {
            *part = word.to_le_bytes();
        }
        bytes
    }

    pub(crate) fn read(bytes: &[u8]) -> Self {
        let word = |at| word(bytes, at);
        Self {
            version: word(0),
            location: word(4),
            size: word(8),
        }
    }

    /// Version and location as one number, for [`FlashValue::Read`](crate::FlashValue::Read).
    pub fn number(&self) -> u64 {
        u64::from(self.version) << 32 | u64::from(self.location)
    }
}
