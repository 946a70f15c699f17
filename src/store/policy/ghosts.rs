//! The ghost queue.
//!
//! **Ghosts** are the keys that S3-FIFO has recently evicted, each stored as a few bits of its hash. A key that is
//! stored again while it is in the ghost queue was evicted too early. Each hash maps to one line of eight tags, in
//! which a new tag displaces the oldest. About one key in eight thousand is a false positive, whose item is merely kept
//! a little longer.

use larder_base::util::mapping::map_sparse;
use memmap2::MmapMut;
use zerocopy::FromBytes;

/// Tags per line: 16 bytes.
const LINE: usize = 8;

type Line = [u16; LINE];

/// The ghost queue. It allocates no memory until [`Self::resize`] is called.
#[derive(Debug, Default)]
pub(crate) struct Ghosts {
    /// The allocator would keep the memory of every table that has been outgrown.
    lines: Option<MmapMut>,
}

impl Ghosts {
    /// Makes room for at least this many keys, at two to four bytes each. The table is reallocated only if it is too
    /// small, or at least four times too large. Reallocating it drops all keys.
    pub(crate) fn resize(&mut self, keys: usize) {
        let size = match keys {
            0 => 0,
            _ => keys.div_ceil(LINE).next_power_of_two() * size_of::<Line>(),
        };
        if size == 0 {
            self.lines = None;
        } else if size > self.size() || size * 4 <= self.size() {
            // Without address space for a table, no key is remembered.
            self.lines = map_sparse(size).ok();
        }
    }

    /// The memory of the table, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.lines.as_ref().map_or(0, |lines| lines.len())
    }

    /// The line and the tag for a hash. A tag is never zero, which marks an empty position.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "some of the bits are wanted"
    )]
    fn line_and_tag(&mut self, hash: u64) -> Option<(&mut Line, u16)> {
        let lines = <[Line]>::mut_from_bytes(self.lines.as_mut()?).expect("whole, aligned lines");
        let last = lines.len() - 1;
        let tag = ((hash >> 32) as u16).max(1);
        Some((&mut lines[hash as usize & last], tag))
    }

    pub(crate) fn remember(&mut self, hash: u64) {
        if let Some((line, tag)) = self.line_and_tag(hash) {
            line.copy_within(0..LINE - 1, 1);
            line[0] = tag;
        }
    }

    /// Removes the key. Returns false if it was not in the queue.
    pub(crate) fn try_remove(&mut self, hash: u64) -> bool {
        let Some((line, tag)) = self.line_and_tag(hash) else {
            return false;
        };
        let seen = line.iter_mut().find(|seen| **seen == tag);
        seen.map(|seen| *seen = 0).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(number: u64) -> u64 {
        number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    #[test]
    fn nothing_is_remembered_before_resize() {
        let mut ghosts = Ghosts::default();
        ghosts.remember(1);
        assert!(!ghosts.try_remove(1));
    }

    #[test]
    fn recent_keys_are_remembered_once_and_old_ones_forgotten() {
        let mut ghosts = Ghosts::default();
        ghosts.resize(1000);
        for number in 1..=10_000 {
            ghosts.remember(hash(number));
        }
        let recalled = |ghosts: &mut Ghosts, range: std::ops::Range<u64>| {
            range
                .filter(|number| ghosts.try_remove(hash(*number)))
                .count()
        };
        assert!(recalled(&mut ghosts, 9800..10_001) > 195);
        assert!(recalled(&mut ghosts, 9800..10_001) < 5, "not twice");
        assert!(recalled(&mut ghosts, 1..5000) < 50);
        ghosts.resize(0);
        assert!(!ghosts.try_remove(hash(9700)));
    }
}
