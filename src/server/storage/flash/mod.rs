//! Flash tier: keeps cold values in files on an SSD, like memcached's extstore. It has two kinds of threads:
//!
//! ```text
//!   larder-flash    picks cold values, writes them to pages, and frees pages     writer.rs, compaction.rs
//!   larder-read-N   reads values for waiting requests; may hang                  this file
//! ```
//!
//! The file format is in `files.rs`. `store/flash/mod.rs` tracks where on flash the value of an item is, and
//! `session/flash/mod.rs` suspends requests until their values have been read. Start reading at `FlashReader::open`,
//! then `FlashWriter::step`.
//!
//! Values in the kernel's page cache are read immediately, without a reader thread. When both the file and memory are
//! full, the writer does not wait for compaction, but drops the oldest page with all its values. With `ext_item_age`,
//! that can also happen while memory is free. With `-M`, no page is ever dropped.
//!
//! # Errors
//!
//! * The file cannot be created, or another server is using it: refuses to start, and names the file.
//! * The file is an extstore file that memcached left behind: empties the file, and logs a warning.
//! * The file belongs to any other program: refuses to start, and leaves the file untouched.
//! * The values are encrypted, and `ext_key_file` is missing or has another key: refuses to start, and names the file.
//! * The file system is smaller than the configured size: warns at startup.
//! * The disk is full: treats the file as full. Notices freed disk space within a minute, and uses it.
//! * A write fails for another reason: keeps the values in memory and evicts others. Retries after a second.
//! * A read fails, or a checksum is wrong: returns a miss, and removes the item.
//! * A read takes 10 seconds: returns a miss.
//! * A read or write hangs at shutdown: saves the items without waiting for that read or write. If a write hangs, the
//!   values in the file are lost.
//! * The disk is slow: shutdown waits for as long as the final sync advances.

mod compaction;
mod files;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, select_biased};

use super::encryption::StorageSecret;
use super::item_file::ItemFile;
use super::store_lease::StoreLease;
use crate::config::Config;
use crate::server::threads::spawn;
use crate::session::Shared;
use crate::session::flash::tier::{FlashCounters, FlashRead, FlashTier};
use crate::start_error::StartError;
use crate::store::Store;
use crate::time::Clock;
use files::FlashFiles;
use writer::FlashWriter;

pub(in crate::server) use files::check;

/// How long shutdown waits for a hung read or write. Saving the items in memory matters more than the values on flash.
const SHUTDOWN_IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Larger values go to a reader thread even if they are in the page cache, because copying them in a
/// worker would delay other clients.
const CACHED_SIZE_MAX: u32 = 128 << 10;

/// Values that one thread reads for a connection.
type ReadRequest = Vec<Arc<FlashRead>>;

/// The open flash files, and the queue of reads for the reader threads.
pub(crate) struct FlashReader {
    files: Arc<FlashFiles>,
    pub(crate) tier: Arc<FlashTier>,
    /// Lets shutdown cut the writer thread off from the store if that thread hangs in I/O.
    lease: Arc<StoreLease>,
    sender: Sender<ReadRequest>,
    requests: Receiver<ReadRequest>,
    thread_count: usize,
}

impl FlashReader {
    /// Opens the files, and enables the tier in the store. `None` without `ext_path`.
    pub(crate) fn open(
        config: &Config,
        secret: Option<&StorageSecret>,
        store: &Store,
    ) -> Result<Option<Self>, StartError> {
        if config.flash.files.is_empty() {
            store.set_flash(None);
            return Ok(None);
        }
        let files = Arc::new(FlashFiles::open(&config.flash, secret)?);
        let mut tuning = config.flash.tuning;
        let share = u32::try_from(files.pages.count() / 100)
            .unwrap_or(u32::MAX)
            .max(1);
        if tuning.compact_under == 0 {
            tuning.compact_under = share;
            tuning.drop_under = share;
        }
        store.set_flash(Some(Arc::clone(&files.pages)));
        let (sender, requests) = crossbeam_channel::unbounded();
        Ok(Some(Self {
            tier: Arc::new(FlashTier::new(Arc::clone(&files.pages), tuning)),
            files,
            lease: Arc::new(StoreLease::new(SHUTDOWN_IO_TIMEOUT)),
            sender,
            requests,
            thread_count: config.flash.reader_count() as usize,
        }))
    }

    /// Reads a value on the calling thread if it is in the page cache, and returns whether it did. Handing the read to
    /// a reader thread would take several times as much CPU time.
    pub(crate) fn read_now(&self, read: &FlashRead) -> bool {
        if read.place.size > CACHED_SIZE_MAX {
            return false;
        }
        match self.files.read_cached(&read.place, &read.key) {
            Some(record) => {
                read.set_record(self.count_read(read, record));
                true
            }
            None => false,
        }
    }

    /// Queues reads for the reader threads. They are split into at most one batch per thread, because waking a thread
    /// costs more than a read from the OS page cache.
    pub(crate) fn read(&self, reads: &[Arc<FlashRead>]) {
        self.tier.queued.fetch_add(reads.len(), Ordering::Relaxed);
        for part in reads.chunks(reads.len().div_ceil(self.thread_count).max(1)) {
            // The reader threads outlive the workers.
            let _ = self.sender.send(part.to_vec());
        }
    }

    /// Reads values until `stopped` is disconnected.
    fn serve_reads(&self, stopped: &Receiver<()>) {
        loop {
            // Check for shutdown first. By then the clients of any queued reads have been disconnected.
            let request = select_biased! {
                recv(stopped) -> _ => return,
                recv(self.requests) -> request => request,
            };
            let Ok(request) = request else {
                return;
            };
            for read in request {
                self.tier.queued.fetch_sub(1, Ordering::Relaxed);
                self.tier.await_permit(&read);
                let record = self.files.read(&read.place, &read.key);
                read.finish(self.count_read(&read, record));
            }
        }
    }

    /// Updates the counters for a finished flash read. Returns the record, or `None` if the read failed.
    fn count_read(&self, read: &FlashRead, record: io::Result<Vec<u8>>) -> Option<Vec<u8>> {
        let files = &self.files;
        let counts = &self.tier.counts;
        match record {
            Ok(record) => {
                FlashCounters::add(&counts.objects_read, 1);
                FlashCounters::add(&counts.bytes_read, record.len() as u64);
                Some(record)
            }
            Err(error) => {
                // A failure is expected if the page has been reused since the request began.
                if files.pages.is_current(&read.place) {
                    let lost = counts.bad_reads.fetch_add(1, Ordering::Relaxed) + 1;
                    let (page, _) = files.pages.position(&read.place);
                    files.warn_unreadable(page, &error, lost);
                }
                None
            }
        }
    }
}

impl ItemFile for FlashReader {
    /// Returns the writer thread, which saves the page state when it exits. Shutdown does not wait for the reader
    /// threads, because a read may hang.
    fn start(
        self: Arc<Self>,
        shared: &Arc<Shared>,
        stopped: &Receiver<()>,
    ) -> Result<Option<JoinHandle<()>>, StartError> {
        for index in 0..self.thread_count {
            let flash = Arc::clone(&self);
            let stopped = stopped.clone();
            let read = move || flash.serve_reads(&stopped);
            spawn(format!("larder-read-{index}"), read)?;
        }
        let writer = FlashWriter::new(
            Arc::clone(shared),
            Arc::clone(&self.tier),
            Arc::clone(&self.files),
            Arc::clone(&self.lease),
        );
        let stopped = stopped.clone();
        spawn("larder-flash".to_owned(), move || writer.run(&stopped)).map(Some)
    }

    fn lease(&self) -> Option<&StoreLease> {
        Some(&self.lease)
    }

    fn exit_steps(&self) -> u64 {
        self.files.synced_parts.load(Ordering::Relaxed)
    }

    fn interrupt(&self) {
        self.files.mark_stopping();
    }

    fn put_back(&self, _: &Store, _: &Clock, _kept_unix_s: Option<i64>) {
        if let Some(saved) = &self.files.saved {
            self.files
                .save(saved.last_version, &self.files.saved_fills());
        }
    }

    fn close(&self) {
        self.files.unlock();
    }
}
