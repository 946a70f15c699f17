//! File format and I/O of the flash tier.
//!
//! A file consists of pages (`ext_page_size`). A page holds records, each aligned to the unit of `FlashPages`:
//!
//! ```text
//!    0          4         8            12         13      16
//!    +----------+---------+------------+----------+-------+-----+-------+
//!    | checksum | version | value size | key size | zeros | key | value |
//!    +----------+---------+------------+----------+-------+-----+-------+
//!    checksum   CRC-32 of everything after it
//!    version    of the page when the record was written
//! ```
//!
//! With `ext_key_file`, key and value are encrypted and followed by a tag of 16 bytes, which replaces the checksum.
//! All integers are little-endian. Pages are grouped into buckets by the kind of value that they hold, and only the
//! newest page of each bucket is still being filled.
//!
//! A clean shutdown appends the state of all pages to each file: [`MAGIC`], length, checksum, and [`SavedPages`]
//! encoded with postcard. The next start removes that state, so after a crash there is none and the tier starts empty.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use memmap2::MmapOptions;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use rustix::io::{ReadWriteFlags, preadv2};
use serde::{Deserialize, Serialize};

use super::super::lock::{ItemLock, lock_holder};
use super::super::memcached_files;
use super::super::sparse_file::first_data;
use crate::config::flash::FlashConfig;
use crate::encryption::{Cipher, KeyId, NONCE_SIZE, StorageSecret, TAG_SIZE};
use crate::limits::FLASH_WINDOW_SIZE;
use crate::server::accept::connection_limit::LogLimit;
use crate::start_error::StartError;
use crate::store::flash::{FlashBucket, FlashPages, FlashPlace};
use crate::util::atomic_file;

/// Magic at the start of the saved state. The number is the format version of both the pages and the state.
const MAGIC: &[u8; 16] = b"larder flash 01\n";

/// The prefix of the magic that is the same in every version.
const MAGIC_PREFIX: &[u8] = b"larder flash ";

/// How far from the end of a file to search for a saved state, in bytes. This is enough for 160,000 pages.
const MAGIC_SEARCH_SIZE: u64 = 4 << 20;

const RECORD_HEADER_SIZE: usize = 16;

/// Largest saved state, in bytes.
const SAVED_SIZE_MAX: u64 = 64 << 20;

/// Maximum size of one page's entry in the saved state, in bytes.
const SAVED_PAGE_SIZE_MAX: u64 = 26;

/// Maximum size of the rest of the saved state, including its header, in bytes.
const SAVED_HEAD_SIZE_MAX: u64 = 128;

/// Shutdown syncs a file in parts of this size, to tell a slow disk from one that hangs. Each part costs a flush of the
/// disk's cache, even if nothing in it has changed.
const SYNC_PART_SIZE: usize = 1 << 30;

/// The state of all pages, saved across a restart.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct SavedPages {
    page_size: u64,
    key: Option<KeyId>,
    pub(super) last_version: u32,
    /// Version, bucket and fill level of each page.
    pub(super) pages: Vec<(u32, u32, PageFill)>,
}

/// How much has been written to a page.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct PageFill {
    /// Size of the written part.
    pub(super) written: u64,
    /// Size of the values in it, without keys, headers and padding.
    pub(super) values: u64,
}

/// What a flash file contains after its last page, where a clean shutdown saves the state of all pages.
#[derive(Debug, Eq, PartialEq)]
enum SavedState {
    /// The file is new, or the previous process crashed.
    None,
    OtherVersion,
    Pages(SavedPages),
}

struct OpenFlashFile {
    path: PathBuf,
    file: File,
    lock: ItemLock,
    first_page: usize,
    /// Size of its pages, in bytes.
    size: u64,
}

pub(crate) struct FlashFiles {
    files: Vec<OpenFlashFile>,
    pub(super) pages: Arc<FlashPages>,
    /// `None` without encryption.
    cipher: Option<Cipher>,
    /// The state saved by the previous process, if it is usable.
    pub(super) saved: Option<SavedPages>,
    /// Counts the parts that [`Self::save`] has synced.
    pub(super) synced_parts: AtomicU64,
    opened: Instant,
    read_warnings: LogLimit,
    write_warnings: LogLimit,
}

/// A record in a page that is being compacted.
pub(super) struct FoundRecord {
    pub(super) place: FlashPlace,
    key_size: usize,
    /// Header, key and value.
    record: Vec<u8>,
}

impl FoundRecord {
    pub(super) fn key(&self) -> &[u8] {
        &self.record[RECORD_HEADER_SIZE..][..self.key_size]
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.record[RECORD_HEADER_SIZE + self.key_size..]
    }
}

impl FlashFiles {
    /// Opens and locks the files. Their contents are reused if the last shutdown was clean.
    pub(super) fn open(
        config: &FlashConfig,
        secret: Option<&StorageSecret>,
    ) -> Result<Self, StartError> {
        let mut files = Vec::new();
        let mut buckets = Vec::new();
        let mut states = Vec::new();
        let mut is_used = false;
        let mut cipher = None;
        for wanted in &config.files {
            let fail = |error: io::Error| StartError::file("-o ext_path", &wanted.path, error);
            memcached_files::check_extstore_unused(&wanted.path).map_err(fail)?;
            let options = atomic_file::create_options(0o600, 0);
            let lock = ItemLock::new(&wanted.path).map_err(fail)?;
            let file = lock.open(&wanted.path, &options).map_err(fail)?;
            let count = wanted.size / config.page_size;
            let size = count * config.page_size;
            let state = read_state(&file, size);
            if state == SavedState::None {
                clear_if_extstore(&file, &wanted.path).map_err(fail)?;
                check_unsaved(&file, size).map_err(fail)?;
            }
            is_used |= file.metadata().is_ok_and(|file| file.len() > 0);
            if let SavedState::Pages(SavedPages { key: Some(id), .. }) = &state {
                cipher = Some(StorageSecret::find_cipher(secret, id).map_err(fail)?);
            }
            states.push(state);
            files.push(OpenFlashFile {
                path: wanted.path.clone(),
                file,
                lock,
                first_page: buckets.len(),
                size,
            });
            buckets.extend((0..count).map(|_| wanted.bucket));
        }
        // `prepare` removes the saved state, so call it only after all files have passed their checks.
        for file in &files {
            let prepared = file.prepare(buckets.len());
            prepared.map_err(|error| StartError::file("-o ext_path", &file.path, error))?;
        }
        let pages = FlashPages::new(buckets, config.page_size);
        let is_other_version = states.contains(&SavedState::OtherVersion);
        let is_same = states.array_windows().all(|[a, b]| a == b);
        let saved = match states.pop() {
            Some(SavedState::Pages(saved))
                if is_same
                    && saved.page_size == config.page_size
                    && saved.pages.len() == pages.count()
                    && saved.key.is_some() == secret.is_some() =>
            {
                Some(saved)
            }
            _ => None,
        };
        if saved.is_none() {
            if is_used {
                let cause = match is_other_version {
                    true => "they have the format of another version",
                    false => {
                        "the last shutdown was not clean, or ext_path, ext_page_size or ext_key_file have changed"
                    }
                };
                log::warn!("starting without the values on flash: {cause}");
            }
            let new = secret.map(StorageSecret::new_cipher).transpose();
            cipher = new.map_err(|error| StartError::new(format!("-o ext_key_file: {error}")))?;
        }
        for (page, (version, bucket, _)) in saved.iter().flat_map(|saved| &saved.pages).enumerate()
        {
            pages.open(page, *version, FlashBucket::from_number(*bucket));
        }
        Ok(Self {
            files,
            pages: Arc::new(pages),
            cipher,
            saved,
            synced_parts: AtomicU64::new(0),
            opened: Instant::now(),
            read_warnings: LogLimit::default(),
            write_warnings: LogLimit::default(),
        })
    }

    /// The fill level of each page at startup.
    pub(super) fn saved_fills(&self) -> Vec<PageFill> {
        match &self.saved {
            Some(saved) => saved.pages.iter().map(|page| page.2).collect(),
            None => vec![PageFill::default(); self.pages.count()],
        }
    }

    /// Saves the state of all pages for the next start.
    pub(super) fn save(&self, last_version: u32, fills: &[PageFill]) {
        match self.write_saved(last_version, fills) {
            Ok(()) => log::info!("flash tier saved for the next start"),
            Err(error) => log::error!(
                "flash tier not saved, the next start has no values on flash  error={error}"
            ),
        }
    }

    fn write_saved(&self, last_version: u32, fills: &[PageFill]) -> io::Result<()> {
        let states = self.pages.states().zip(fills);
        let saved = SavedPages {
            page_size: self.pages.page_size(),
            key: self.cipher.as_ref().map(|cipher| cipher.id),
            last_version,
            pages: states
                .map(|(page, &fill)| (page.version, page.bucket as u32, fill))
                .collect(),
        };
        let bytes = postcard::to_vec(&saved).map_err(io::Error::other)?;
        let size = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        let checksum = crc32fast::hash(&bytes);
        let state = [
            MAGIC,
            &size.to_le_bytes()[..],
            &checksum.to_le_bytes(),
            &bytes,
        ]
        .concat();
        for OpenFlashFile { file, size, .. } in &self.files {
            // Sync the values first, so that the saved state never refers to values that did not reach the disk.
            self.sync_in_parts(file, *size)?;
            file.write_all_at(&state, *size)?;
            file.sync_data()?;
        }
        Ok(())
    }

    /// The kernel may have many gigabytes left to write, after a burst that has outrun the disk.
    fn sync_in_parts(&self, file: &File, size: u64) -> io::Result<()> {
        for at in (0..size).step_by(SYNC_PART_SIZE) {
            // `msync` syncs a range without unsafe code. The mapping is never accessed, so it may exceed the file. If
            // the file cannot be mapped, the last call syncs all of it.
            if let Ok(part) = MmapOptions::new()
                .offset(at)
                .len(SYNC_PART_SIZE)
                .map_raw(file)
            {
                part.flush()?;
                self.synced_parts.fetch_add(1, Ordering::Relaxed);
            }
        }
        file.sync_data()
    }

    pub(super) fn mark_stopping(&self) {
        for OpenFlashFile { file, lock, .. } in &self.files {
            lock.mark_stopping(Some(file));
        }
    }

    /// Lets the next process use the files, even if a hung read keeps this one from exiting.
    pub(super) fn unlock(&self) {
        for OpenFlashFile { file, lock, .. } in &self.files {
            lock.release(Some(file));
        }
    }

    /// Index of the file that contains a page.
    pub(super) fn file_of(&self, page: usize) -> usize {
        let later = self.files.iter().skip(1);
        later.filter(|file| file.first_page <= page).count()
    }

    pub(super) fn file_count(&self) -> usize {
        self.files.len()
    }

    /// Whether the file system that holds this file has room for another page.
    pub(super) fn has_room_for_page(&self, file: usize) -> bool {
        let free = free_space(&self.files[file].file);
        free.is_none_or(|free| free >= self.pages.page_size())
    }

    /// Logs a read error, at most once a minute. `lost` is the number of failed reads since startup.
    pub(super) fn warn_unreadable(&self, page: usize, error: &io::Error, lost: u64) {
        self.read_warnings.run(self.uptime_s(), || {
            let file = self.files[self.file_of(page)].path.display();
            log::error!(
                "values on flash cannot be read, they are lost  file={file} error={error} lost={lost}"
            );
        });
    }

    /// Logs that values cannot be written, at most once a minute.
    pub(super) fn warn_unwritable(&self, page: usize, error: &io::Error) {
        self.write_warnings.run(self.uptime_s(), || {
            let file = self.files[self.file_of(page)].path.display();
            log::error!("cannot write to flash, values stay in memory  file={file} error={error}");
        });
    }

    fn uptime_s(&self) -> u32 {
        u32::try_from(self.opened.elapsed().as_secs()).unwrap_or(u32::MAX)
    }

    fn position(&self, page: usize, offset: u64) -> (&File, u64) {
        let file = &self.files[self.file_of(page)];
        let page = (page - file.first_page) as u64;
        (&file.file, page * self.pages.page_size() + offset)
    }

    pub(super) fn write(&self, page: usize, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (file, at) = self.position(page, offset);
        file.write_all_at(bytes, at)
    }

    /// Reads a part of a page.
    pub(super) fn read_part(&self, page: usize, offset: u64, size: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(size).unwrap_or(0)];
        let (file, at) = self.position(page, offset);
        file.read_exact_at(&mut bytes, at)?;
        Ok(bytes)
    }

    pub(super) fn record_size(&self, key: &[u8], value_size: usize) -> usize {
        let tag_size = self.cipher.as_ref().map_or(0, |_| TAG_SIZE);
        RECORD_HEADER_SIZE + key.len() + value_size + tag_size
    }

    /// The file and position of a record, and a buffer for it.
    fn find(&self, place: &FlashPlace, key: &[u8]) -> (&File, u64, Vec<u8>) {
        let (page, offset) = self.pages.position(place);
        let (file, at) = self.position(page, offset);
        let record = vec![0; self.record_size(key, place.size as usize)];
        (file, at, record)
    }

    /// Reads a record, whose last bytes are the value. Fails if it is damaged or does not match `place` and `key`.
    pub(super) fn read(&self, place: &FlashPlace, key: &[u8]) -> io::Result<Vec<u8>> {
        let (file, at, mut record) = self.find(place, key);
        file.read_exact_at(&mut record, at)?;
        self.checked(record, place, key)
    }

    /// Like [`Self::read`], but only if the record is in the page cache. `None` if the SSD would have to be read.
    pub(super) fn read_cached(
        &self,
        place: &FlashPlace,
        key: &[u8],
    ) -> Option<io::Result<Vec<u8>>> {
        let (file, at, mut record) = self.find(place, key);
        let mut all = [IoSliceMut::new(&mut record)];
        let size = preadv2(file, &mut all, at, ReadWriteFlags::NOWAIT).ok()?;
        (size == record.len()).then(|| self.checked(record, place, key))
    }

    fn checked(&self, mut record: Vec<u8>, place: &FlashPlace, key: &[u8]) -> io::Result<Vec<u8>> {
        let is_expected = Header::read(&record) == Header::of(place, key);
        let size = self.open_record(&mut record, place);
        record.truncate(size.unwrap_or(0));
        let content = record.get(RECORD_HEADER_SIZE..);
        if is_expected && content.is_some_and(|content| content.starts_with(key)) {
            Ok(record)
        } else {
            Err(io::Error::other("wrong checksum"))
        }
    }

    /// Decrypts a record, or verifies its checksum. Returns its size without the tag, or `None` if it is damaged.
    fn open_record(&self, record: &mut [u8], place: &FlashPlace) -> Option<usize> {
        let (header, content) = record.split_at_mut(RECORD_HEADER_SIZE);
        match &self.cipher {
            Some(cipher) => {
                let size = cipher.open(nonce(place), header, content)?;
                Some(RECORD_HEADER_SIZE + size)
            }
            None => {
                let is_intact = record[..4] == crc32fast::hash(&record[4..]).to_le_bytes();
                is_intact.then_some(record.len())
            }
        }
    }

    /// Reads the records that start in the first [`FLASH_WINDOW_SIZE`] bytes of `unread`, which is a part of a page.
    /// Also returns the offset at which to continue. Skips damaged records, and gaps left by failed writes. A value
    /// above `value_size_max` counts as damaged, so that a wrong header cannot cause a large allocation.
    pub(super) fn read_records(
        &self,
        page: usize,
        unread: Range<u64>,
        value_size_max: u32,
    ) -> io::Result<(Vec<FoundRecord>, u64)> {
        let window_size = (unread.end - unread.start).min(FLASH_WINDOW_SIZE);
        let window = self.read_part(page, unread.start, window_size)?;
        let mut found = Vec::new();
        let mut next = unread.start;
        while next < unread.start + window_size {
            let offset = next;
            next += self.pages.padded(1);
            let rest =
                &window[usize::try_from(offset - unread.start).expect("within the window")..];
            // Records are aligned, so the end of a window never splits a header.
            let Some(header) = rest.get(..RECORD_HEADER_SIZE).map(Header::read) else {
                continue;
            };
            let place = self.pages.reference(page, offset, header.value_size);
            if place.version != header.version || header.value_size > value_size_max {
                continue;
            }
            let key_size = usize::from(header.key_size);
            let size = self.record_size(b"", header.value_size as usize) + key_size;
            let mut record = match rest.get(..size) {
                Some(record) => record.to_vec(),
                None if offset + size as u64 > unread.end => continue,
                None => self.read_part(page, offset, size as u64)?,
            };
            if let Some(content_size) = self.open_record(&mut record, &place) {
                record.truncate(content_size);
                found.push(FoundRecord {
                    place,
                    key_size,
                    record,
                });
                next = offset + self.pages.padded(size as u64);
            }
        }
        Ok((found, next))
    }

    /// Appends a record. `fill` appends the value.
    pub(super) fn push_record(
        &self,
        out: &mut Vec<u8>,
        place: &FlashPlace,
        key: &[u8],
        fill: impl FnOnce(&mut Vec<u8>),
    ) {
        let begin = out.len();
        let header = Header::of(place, key).to_bytes();
        out.extend_from_slice(&header);
        out.extend_from_slice(key);
        fill(out);
        match &self.cipher {
            Some(cipher) => cipher.seal(nonce(place), &header, out, begin + header.len()),
            None => {
                let checksum = crc32fast::hash(&out[begin + 4..]);
                out[begin..begin + 4].copy_from_slice(&checksum.to_le_bytes());
            }
        }
    }
}

/// The encryption nonce of a record: its page version and location. The pair is unique, because a page gets a new
/// version whenever it is reused, and each location is written only once per version.
fn nonce(place: &FlashPlace) -> [u8; NONCE_SIZE] {
    let mut nonce = [0; NONCE_SIZE];
    nonce[..4].copy_from_slice(&place.version.to_le_bytes());
    nonce[4..8].copy_from_slice(&place.location.to_le_bytes());
    nonce
}

impl OpenFlashFile {
    /// Removes the saved state, and preallocates space for the next one (for `page_count` pages) so that it can be
    /// saved even if the disk fills up. Warns if the file system is too small.
    fn prepare(&self, page_count: usize) -> io::Result<()> {
        let Self { file, size, .. } = self;
        atomic_file::hide(file, &self.path)?;
        file.set_len(*size)?;
        let state_size = SAVED_HEAD_SIZE_MAX + page_count as u64 * SAVED_PAGE_SIZE_MAX;
        // Some file systems cannot reserve space.
        let _ = fallocate(file, FallocateFlags::empty(), *size, state_size);
        let used = file.metadata()?.blocks() * 512;
        if let Some(free) = free_space(file).filter(|free| free + used < *size) {
            log::warn!(
                "the file system has less free space than ext_path: when it is full, the oldest values on flash are dropped  \
                 file={} free_mb={} size_mb={}",
                self.path.display(),
                (free + used) >> 20,
                size >> 20
            );
        }
        Ok(())
    }
}

/// Free space of a file system, in bytes.
fn free_space(file: &File) -> Option<u64> {
    let system = fstatvfs(file).ok()?;
    Some(system.f_bavail.saturating_mul(system.f_frsize))
}

/// Reads the page state that a clean shutdown has appended to a flash file.
fn read_state(file: &File, pages_size: u64) -> SavedState {
    let mut magic = [0; MAGIC.len()];
    if file.read_exact_at(&mut magic, pages_size).is_err() {
        return SavedState::None;
    }
    let at = if magic == *MAGIC {
        pages_size + MAGIC.len() as u64
    } else if magic.starts_with(MAGIC_PREFIX) {
        return SavedState::OtherVersion;
    } else {
        // Early releases of larderd wrote the state without a magic in front.
        pages_size
    };
    read_pages(file, at).map_or(SavedState::None, SavedState::Pages)
}

/// Checks the contents of the files for `--check-config`, without changing them. A file that cannot be opened is left
/// to the caller, which knows the user that the daemon runs as.
pub(crate) fn check(
    config: &FlashConfig,
    secret: Option<&StorageSecret>,
) -> Result<(), StartError> {
    for wanted in config.files.iter().filter(|wanted| wanted.path.is_file()) {
        let Ok(file) = File::open(&wanted.path) else {
            continue;
        };
        let size = wanted.size / config.page_size * config.page_size;
        // Ignore the error if a running larderd has the file locked. After a change of the configured size, the file is
        // recognized as larderd's only by its saved page state, and a running larderd has not written that state yet.
        let is_in_use = || lock_holder(&wanted.path).is_some();
        if let Err(error) = check_contents(&file, size, secret)
            && !is_in_use()
        {
            return Err(StartError::file("-o ext_path", &wanted.path, error));
        }
    }
    Ok(())
}

fn check_contents(file: &File, size: u64, secret: Option<&StorageSecret>) -> io::Result<()> {
    match read_state(file, size) {
        SavedState::None if memcached_files::is_extstore_file(file)? => Ok(()),
        SavedState::None => check_unsaved(file, size),
        SavedState::Pages(SavedPages { key: Some(id), .. }) => {
            StorageSecret::find_cipher(secret, &id).map(drop)
        }
        SavedState::Pages(_) | SavedState::OtherVersion => Ok(()),
    }
}

/// Truncates the file if it is memcached's extstore file, as memcached itself does at every start.
fn clear_if_extstore(file: &File, path: &Path) -> io::Result<()> {
    if memcached_files::is_extstore_file(file)? {
        memcached_files::warn_replaced(path);
        file.set_len(0)?;
    }
    Ok(())
}

/// Refuses to overwrite another program's file. Called when no saved state follows the first `size` bytes. The file is
/// accepted in three cases:
///
/// * It has at least `size` bytes, and only zeros after them, as after a crash.
/// * It is empty or all zeros.
/// * It has a saved state at another offset, because the configured size has changed.
fn check_unsaved(file: &File, size: u64) -> io::Result<()> {
    let length = file.metadata()?.len();
    let is_crashed = length >= size && first_data(file, size)?.is_none();
    if is_crashed || first_data(file, 0)?.is_none() || has_any_magic(file, length)? {
        return Ok(());
    }
    Err(io::Error::other(
        "larderd has not written this file, or has crashed before the size was changed; remove it or use another name",
    ))
}

/// Whether the magic of a saved state appears near the end of the file.
fn has_any_magic(file: &File, length: u64) -> io::Result<bool> {
    let mut end = Vec::new();
    let at = length.saturating_sub(MAGIC_SEARCH_SIZE);
    end.resize(
        usize::try_from(length - at).expect("at most MAGIC_SEARCH_SIZE"),
        0,
    );
    file.read_exact_at(&mut end, at)?;
    Ok(memchr::memmem::find(&end, MAGIC_PREFIX).is_some())
}

fn read_pages(file: &File, at: u64) -> Option<SavedPages> {
    let mut head = [0; 8];
    file.read_exact_at(&mut head, at).ok()?;
    let word = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let size = u64::from(word(0)).min(SAVED_SIZE_MAX);
    let size = usize::try_from(size).ok()?;
    // After the file has been resized, `head` is a part of some value. Allocate nothing before the checksum matches.
    let mut checksum = crc32fast::Hasher::new();
    let mut buffer = [0; 16 << 10];
    for start in (0..size).step_by(buffer.len()) {
        let part_size = buffer.len().min(size - start);
        let part = &mut buffer[..part_size];
        file.read_exact_at(part, at + 8 + start as u64).ok()?;
        checksum.update(part);
    }
    if checksum.finalize() != word(4) {
        return None;
    }
    let mut bytes = vec![0; size];
    file.read_exact_at(&mut bytes, at + 8).ok()?;
    postcard::from_bytes(&bytes).ok()
}

/// The fields of a record header that follow the checksum.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Header {
    version: u32,
    value_size: u32,
    key_size: u8,
}

impl Header {
    fn of(place: &FlashPlace, key: &[u8]) -> Self {
        Self {
            version: place.version,
            value_size: place.size,
            key_size: u8::try_from(key.len()).unwrap_or(0),
        }
    }

    /// Encodes the header, leaving the checksum zero.
    fn to_bytes(self) -> [u8; RECORD_HEADER_SIZE] {
        let mut bytes = [0; RECORD_HEADER_SIZE];
        bytes[4..8].copy_from_slice(&self.version.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.value_size.to_le_bytes());
        bytes[12] = self.key_size;
        bytes
    }

    fn read(bytes: &[u8]) -> Self {
        let word = |at: usize| {
            u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
        };
        Self {
            version: word(4),
            value_size: word(8),
            key_size: bytes[12],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_other_programs_are_refused() {
        const SIZE: u64 = 4 << 20;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("flash");
        let is_taken = |bytes: &[u8], length: u64| {
            std::fs::write(&path, bytes).unwrap();
            let file = File::options().read(true).write(true).open(&path).unwrap();
            file.set_len(length).unwrap();
            check_unsaved(&file, SIZE).is_ok()
        };
        let data = vec![b'x'; 6 << 20];
        let state = [&data[..3 << 20], MAGIC, b"state"].concat();
        for (bytes, length, expected) in [
            (&b""[..], 0, true),
            // Files created by `fallocate` or `truncate`.
            (b"", 9 << 20, true),
            (&[0; 5000], 5000, true),
            // Files left by a crash, with and without the space preallocated for the state.
            (&data, SIZE, true),
            (&data[..4 << 20], SIZE + 5000, true),
            (&state, state.len() as u64, true),
            (b"a letter", 8, false),
            (&data, 6 << 20, false),
            (&data[..1 << 20], 1 << 20, false),
        ] {
            assert_eq!(
                is_taken(bytes, length),
                expected,
                "{} {length}",
                bytes.len()
            );
        }
    }
}
