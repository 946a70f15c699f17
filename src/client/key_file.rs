//! Item listings and key fingerprints in anonymous temporary files, so that millions of keys need not be held in
//! memory.

use std::collections::HashSet;
use std::env;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::ops::ControlFlow;
use std::path::PathBuf;

use rustix::fs::{Access, access};

use crate::client::connection::key_listing::KeyListing;
use crate::client::scratch_file::{ScratchReader, ScratchWriter};
use crate::client::{Address, CliContext, ClientError, ClientResult};
use crate::protocol::client::archive::ListedItem;

/// The directories to try after `TMPDIR`; the first writable one is used. `/var/tmp` comes first because `/tmp` is a
/// tmpfs on many systems. Containers with a read-only file system have only `/dev/shm`.
const TEMP_DIRECTORIES: [&str; 3] = ["/var/tmp", "/tmp", "/dev/shm"];

/// [`KeyFile::by_age`] divides the items into this many groups.
const AGE_GROUP_COUNT: usize = 32;

/// The maximum number of items sampled to choose the boundaries of the age groups.
const AGE_SAMPLE_COUNT: usize = 4096;

/// Number of bytes that [`KeyTextFile`] prints at once, plus the rest of the line.
const PRINTED_SIZE: u64 = 32 << 10;

pub(crate) struct KeyFile(ScratchReader);

impl KeyFile {
    /// Lists the wanted items of a server into a file. The listing is read in one go, because a slow reader harms
    /// memcached.
    pub(crate) fn create(
        context: &CliContext,
        server: &Address,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> ClientResult<Self> {
        let mut listing = KeyListing::begin(context, server)?;
        let mut wanted = create_encrypted()?;
        while let Some(item) = listing.next()? {
            if is_wanted(&item.key) {
                push(&mut wanted, &item)?;
            }
        }
        wanted.into_reader().map(Self).map_err(failed)
    }

    /// The next item; `None` at the end.
    pub(crate) fn next(&mut self) -> ClientResult<Option<ListedItem>> {
        self.read().map_err(failed)
    }

    /// Rewinds to the first item.
    pub(crate) fn rewind(&mut self) -> ClientResult<()> {
        self.0.rewind().map_err(failed)
    }

    /// Divides the items into groups of about equal count, from the least to the most recently used.
    pub(crate) fn by_age(mut self) -> ClientResult<Vec<Self>> {
        // The CAS value breaks ties between items that were accessed in the same second.
        let age = |item: &ListedItem| (item.last_access, item.cas);
        let mut sample = Vec::new();
        let mut stride = 1;
        let mut count = 0_u64;
        while let Some(item) = self.next()? {
            if count.is_multiple_of(stride) {
                sample.push(age(&item));
            }
            count += 1;
            if sample.len() == AGE_SAMPLE_COUNT {
                sample = sample.into_iter().step_by(2).collect();
                stride *= 2;
            }
        }
        sample.sort_unstable();
        let groups = sample.chunks(sample.len().div_ceil(AGE_GROUP_COUNT).max(1));
        let starts: Vec<_> = groups.skip(1).map(|group| group[0]).collect();
        let files: ClientResult<Vec<_>> = (0..=starts.len()).map(|_| create_encrypted()).collect();
        let mut files = files?;
        self.rewind()?;
        while let Some(item) = self.next()? {
            let group = starts.partition_point(|start| *start <= age(&item));
            push(&mut files[group], &item)?;
        }
        files
            .into_iter()
            .map(|file| file.into_reader().map(Self).map_err(failed))
            .collect()
    }

    fn read(&mut self) -> io::Result<Option<ListedItem>> {
        if self.0.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut head = [0; HEAD_SIZE];
        self.0.read_exact(&mut head)?;
        let (numbers, key_size) = head.as_chunks();
        let number = |index: usize| u64::from_le_bytes(numbers[index]);
        let mut key = vec![0; usize::from(key_size[0])];
        self.0.read_exact(&mut key)?;
        Ok(Some(ListedItem {
            key,
            expires: Some(number(0)).filter(|expires| *expires > 0),
            last_access: number(1),
            cas: number(2),
            size: number(3),
            ..ListedItem::default()
        }))
    }
}

/// The size of a record header: four `u64` values and one byte for the key length, which is at most 250.
const HEAD_SIZE: usize = 33;

fn push(file: &mut ScratchWriter, item: &ListedItem) -> ClientResult<()> {
    let size = u8::try_from(item.key.len()).map_err(|_| ClientError::unexpected(&item.key))?;
    let expires = item.expires.unwrap_or(0);
    let numbers = [expires, item.last_access, item.cas, item.size].map(u64::to_le_bytes);
    let bytes = [numbers.as_flattened(), &[size], &item.key].concat();
    file.write_all(&bytes).map_err(failed)
}

/// Short hash of a key.
pub(crate) type Fingerprint = [u8; 16];

pub(crate) struct FingerprintFile(BufWriter<File>);

impl FingerprintFile {
    pub(crate) fn create() -> ClientResult<Self> {
        create().map(Self)
    }

    pub(crate) fn push(&mut self, fingerprint: &Fingerprint) -> ClientResult<()> {
        self.0.write_all(fingerprint).map_err(failed)
    }

    /// Adds all fingerprints to `known`.
    pub(crate) fn read_into(self, known: &mut HashSet<Fingerprint>) -> ClientResult<()> {
        let mut file = rewind(self.0)?;
        while !file.fill_buf().map_err(failed)?.is_empty() {
            let mut fingerprint = Fingerprint::default();
            file.read_exact(&mut fingerprint).map_err(failed)?;
            known.insert(fingerprint);
        }
        Ok(())
    }
}

/// Formatted keys, which are printed when their listing is complete.
pub(crate) struct KeyTextFile(ScratchWriter);

impl KeyTextFile {
    pub(crate) fn create() -> ClientResult<Self> {
        create_encrypted().map(Self)
    }

    pub(crate) fn push(&mut self, text: &str) -> ClientResult<()> {
        self.0.write_all(text.as_bytes()).map_err(failed)
    }

    /// Breaks if standard output is closed.
    pub(crate) fn print(self, context: &CliContext) -> ClientResult<ControlFlow<()>> {
        let mut file = self.0.into_reader().map_err(failed)?;
        loop {
            let mut lines = Vec::new();
            let mut part = (&mut file).take(PRINTED_SIZE);
            part.read_to_end(&mut lines).map_err(failed)?;
            file.read_until(b'\n', &mut lines).map_err(failed)?;
            let flow = context.try_print(&lines)?;
            if flow.is_break() || lines.is_empty() {
                return Ok(flow);
            }
        }
    }
}

fn create_encrypted() -> ClientResult<ScratchWriter> {
    temporary_file()
        .and_then(ScratchWriter::new)
        .map_err(failed)
}

pub(super) fn create() -> ClientResult<BufWriter<File>> {
    temporary_file().map(BufWriter::new).map_err(failed)
}

pub(super) fn temporary_file() -> io::Result<File> {
    tempfile::tempfile_in(directory())
}

pub(super) fn rewind(writer: BufWriter<File>) -> ClientResult<BufReader<File>> {
    let file = writer.into_inner();
    let mut file = file.map_err(|error| failed(error.into_error()))?;
    file.rewind().map_err(failed)?;
    Ok(BufReader::new(file))
}

fn directory() -> PathBuf {
    let chosen = env::var_os("TMPDIR").map(PathBuf::from).into_iter();
    let mut all = chosen.chain(TEMP_DIRECTORIES.map(PathBuf::from));
    let writable = all.find(|directory| access(directory, Access::WRITE_OK).is_ok());
    writable.unwrap_or_else(env::temp_dir)
}

pub(super) fn failed(cause: impl Into<io::Error>) -> ClientError {
    ClientError::file(&directory())(cause.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_by_age_have_all_items_in_the_order_of_their_last_use() {
        for count in [0, 1, 31, 10_000] {
            let mut writer = create_encrypted().unwrap();
            for number in 0..count {
                let rank = number * 7919 % count;
                let item = ListedItem {
                    key: b"key".to_vec(),
                    last_access: rank / 3000,
                    cas: rank % 3000,
                    ..ListedItem::default()
                };
                push(&mut writer, &item).unwrap();
            }
            let mut next = 0;
            for mut group in KeyFile(writer.into_reader().unwrap()).by_age().unwrap() {
                let items = std::iter::from_fn(|| group.next().unwrap());
                let mut ranks: Vec<_> = items.map(|it| it.last_access * 3000 + it.cas).collect();
                ranks.sort_unstable();
                let end = next + ranks.len() as u64;
                assert!(ranks.into_iter().eq(next..end) && end - next <= count / 20 + 1);
                next = end;
            }
            assert_eq!(next, count);
        }
    }

    #[test]
    fn items_are_read_as_they_were_written() {
        let items = [
            ListedItem {
                key: b"a".to_vec(),
                expires: Some(1_900_000_000),
                last_access: 7,
                cas: u64::MAX,
                size: 90,
                ..ListedItem::default()
            },
            ListedItem {
                key: vec![0xff; 250],
                ..ListedItem::default()
            },
        ];
        let mut writer = create_encrypted().unwrap();
        for item in &items {
            push(&mut writer, item).unwrap();
        }
        let mut file = KeyFile(writer.into_reader().unwrap());
        for item in items {
            assert_eq!(file.next().unwrap(), Some(item));
        }
        assert_eq!(file.next().unwrap(), None);
    }
}
