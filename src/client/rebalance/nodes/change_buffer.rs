//! Buffers the changes of clients until they are migrated: in memory at first, and then in temporary files.
//!
//! Nothing is migrated while a node is being listed, so a busy cluster can change millions of keys in that time. The
//! files are partitioned by key, so that the changes of a key can be merged when its file is read.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};

use super::change_feed::{Change, Effect};
use crate::client::key_file::{create, failed, rewind};
use crate::client::{ClientError, ClientResult};

/// The most memory that one [`MergedChanges`] takes. The command may share a container with a node, which leaves it a
/// few times this.
const MEMORY_SIZE_MAX: usize = 16 << 20;

/// The bytes that a key in memory takes beyond its length.
const ENTRY_OVERHEAD: usize = 80;

/// The most bytes in all files, so that an overloaded rebalance does not fill the disk.
const SPILLED_SIZE_MAX: usize = 1 << 30;

const FILE_COUNT: u32 = 32;

/// The combined effect of the changes, by key and server.
#[derive(Default)]
struct MergedChanges {
    effects: BTreeMap<(Vec<u8>, usize), Effect>,
    size: usize,
}

impl MergedChanges {
    fn is_full(&self) -> bool {
        self.size >= MEMORY_SIZE_MAX
    }

    fn has_key(&self, key: &[u8]) -> bool {
        let mut later = self.effects.range((key.to_vec(), 0)..);
        later.next().is_some_and(|((found, _), _)| found == key)
    }

    fn add(&mut self, (server, key, effect): Change) {
        let size = key.len() + ENTRY_OVERHEAD;
        let known = self.effects.entry((key, server)).or_insert_with(|| {
            self.size += size;
            effect
        });
        *known = known.then(effect);
    }

    fn into_changes(self) -> Vec<Change> {
        let change = |((key, server), effect)| (server, key, effect);
        self.effects.into_iter().map(change).collect()
    }
}

#[derive(Default)]
pub(super) struct ChangeBuffer {
    memory: MergedChanges,
    /// The changes of the keys that are not in `memory`, by partition.
    files: BTreeMap<u32, BufWriter<File>>,
    spilled_size: usize,
}

impl ChangeBuffer {
    pub(super) fn is_empty(&self) -> bool {
        self.memory.effects.is_empty()
    }

    /// The effect for a key and server, if it is in memory.
    pub(super) fn effect(&self, entry: &(Vec<u8>, usize)) -> Option<Effect> {
        self.memory.effects.get(entry).copied()
    }

    /// After an error, the buffer must be discarded.
    pub(super) fn push(&mut self, change: Change) -> ClientResult<()> {
        if !self.memory.is_full() || self.memory.has_key(&change.1) {
            self.memory.add(change);
            return Ok(());
        }
        let (server, key, effect) = change;
        let key_size = u8::try_from(key.len()).map_err(|_| ClientError::unexpected(&key))?;
        let record = [&server.to_le_bytes()[..], &[effect as u8, key_size], &key].concat();
        self.spilled_size += record.len();
        if self.spilled_size > SPILLED_SIZE_MAX {
            return Err(ClientError::local("too many are waiting to be migrated"));
        }
        let file = match self.files.entry(crc32fast::hash(&key) % FILE_COUNT) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(create()?),
        };
        file.write_all(&record).map_err(failed)
    }

    /// Returns the changes in memory, and those in the files.
    pub(super) fn finish(self) -> ClientResult<(Vec<Change>, SpilledChanges)> {
        let files: ClientResult<_> = self.files.into_values().map(rewind).collect();
        Ok((self.memory.into_changes(), SpilledChanges(files?)))
    }
}

/// The files of a [`ChangeBuffer`] that have not been read to their end.
#[derive(Default)]
pub(super) struct SpilledChanges(Vec<BufReader<File>>);

impl SpilledChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the changes of one file, or as many of them as fit in memory. Empty at the end.
    pub(super) fn next_part(&mut self) -> ClientResult<Vec<Change>> {
        let mut part = MergedChanges::default();
        while let Some(file) = self.0.last_mut()
            && !part.is_full()
        {
            part.add(read(file).map_err(failed)?);
            if file.fill_buf().map_err(failed)?.is_empty() {
                self.0.pop();
                break;
            }
        }
        Ok(part.into_changes())
    }
}

fn read(file: &mut impl Read) -> io::Result<Change> {
    let mut head = [0; size_of::<usize>() + 2];
    file.read_exact(&mut head)?;
    let [server @ .., effect, key_size] = head;
    let mut key = vec![0; usize::from(key_size)];
    file.read_exact(&mut key)?;
    let mut effects = [Effect::Touched, Effect::Stored, Effect::Deleted].into_iter();
    let effect = effects.find(|it| *it as u8 == effect);
    let effect = effect.ok_or(io::ErrorKind::InvalidData)?;
    Ok((usize::from_le_bytes(server), key, effect))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY_SIZE: usize = 250;
    const MEMORY_COUNT: usize = MEMORY_SIZE_MAX.div_ceil(KEY_SIZE + ENTRY_OVERHEAD);

    fn key(number: usize) -> Vec<u8> {
        format!("{number:<KEY_SIZE$}").into_bytes()
    }

    fn full_buffer() -> ChangeBuffer {
        let mut buffer = ChangeBuffer::default();
        for number in 0..MEMORY_COUNT {
            buffer.push((0, key(number), Effect::Stored)).unwrap();
        }
        buffer
    }

    #[test]
    fn all_changes_of_a_key_are_merged_into_one_part() {
        let mut buffer = full_buffer();
        let numbers = MEMORY_COUNT - 100..MEMORY_COUNT + 100;
        for (server, effect) in [
            (0, Effect::Stored),
            (300, Effect::Touched),
            (0, Effect::Deleted),
            (0, Effect::Touched),
        ] {
            for number in numbers.clone() {
                buffer.push((server, key(number), effect)).unwrap();
            }
        }
        let (memory, mut spilled) = buffer.finish().unwrap();
        assert_eq!(memory.len(), MEMORY_COUNT + 100);
        let mut parts = vec![memory];
        while !spilled.is_empty() {
            parts.push(spilled.next_part().unwrap());
        }
        for number in numbers {
            let expected = [
                (0, key(number), Effect::Deleted),
                (300, key(number), Effect::Touched),
            ];
            let has_both = |part: &Vec<Change>| {
                let first = part.partition_point(|change| change.1 < expected[0].1);
                part[first..].starts_with(&expected)
            };
            assert!(parts.iter().any(has_both), "{number}");
        }
    }

    #[test]
    fn the_files_are_bounded() {
        let mut buffer = full_buffer();
        buffer.spilled_size = SPILLED_SIZE_MAX;
        assert!(buffer.push((0, key(0), Effect::Deleted)).is_ok());
        assert!(buffer.push((0, b"new".to_vec(), Effect::Stored)).is_err());
    }
}
