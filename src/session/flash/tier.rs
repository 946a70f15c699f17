//! The flash tier as sessions see it: its counters, settings, and reads in progress.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use parking_lot::Mutex;

use crate::config::flash::FlashTuning;
#[expect(deprecated, reason = "released names")]
pub use crate::session::compat::FlashCounts;
use crate::store::KeyHash;
use crate::store::flash::{FlashPages, FlashPlace};

macro_rules! flash_counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counters of the flash tier, named as in memcached.
        #[derive(Debug, Default)]
        pub struct FlashCounters { $($(#[$doc])* pub $name: AtomicU64,)* }

        /// A snapshot of [`FlashCounters`].
        #[derive(Clone, Copy, Debug, Default)]
        pub(crate) struct FlashTotals { $(pub(crate) $name: u64,)* }

        impl FlashCounters {
            pub(crate) fn totals(&self) -> FlashTotals {
                FlashTotals { $($name: self.$name.load(Ordering::Relaxed),)* }
            }

            pub(in crate::session) fn reset(&self) {
                $(self.$name.store(0, Ordering::Relaxed);)*
            }
        }
    };
}

flash_counters! {
    page_allocs,
    /// Pages evicted while they still held live values.
    page_evictions,
    /// Pages freed, with or without values.
    page_reclaims,
    compact_lost,
    compact_rescues,
    compact_resc_cold,
    compact_resc_old,
    compact_skipped,
    objects_read,
    objects_written,
    objects_evicted,
    bytes_read,
    bytes_written,
    bytes_evicted,
    /// Requests for values on flash.
    gets,
    /// Reads from flash that were abandoned because their request failed.
    aborted,
    recached,
    /// Values that could not be read because of an I/O error or a checksum mismatch.
    bad_reads,
    write_errors,
}

impl FlashCounters {
    pub fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }
}

/// The flash tier, as sessions see it.
#[derive(Debug)]
pub struct FlashTier {
    pub pages: Arc<FlashPages>,
    /// Changed by `extstore`.
    pub tuning: Mutex<FlashTuning>,
    pub counts: FlashCounters,
    /// Counts the reads from flash that could move their value back into memory. Only one in `ext_recache_rate` of them
    /// is considered for that.
    recache_candidates: AtomicU64,
    /// Number of reads queued for an I/O thread.
    pub queued: AtomicUsize,
    /// Total size of the values that have been read, or are being read, for requests that are not answered yet.
    pub(in crate::session) unanswered_bytes: Arc<AtomicU64>,
    /// Clients whose sets wait for memory.
    pub(in crate::session) memory_waiters: Mutex<Vec<Waker>>,
}

impl FlashTier {
    pub fn new(pages: Arc<FlashPages>, tuning: FlashTuning) -> Self {
        Self {
            pages,
            tuning: Mutex::new(tuning),
            counts: FlashCounters::default(),
            recache_candidates: AtomicU64::new(0),
            queued: AtomicUsize::new(0),
            unanswered_bytes: Arc::default(),
            memory_waiters: Mutex::default(),
        }
    }

    /// Must be called when memory becomes available again.
    pub fn wake_memory_waiters(&self) {
        for waker in std::mem::take(&mut *self.memory_waiters.lock()) {
            waker.wake();
        }
    }

    pub(in crate::session) fn is_recache_due(&self) -> bool {
        let rate = u64::from(self.tuning.lock().recache_rate);
        rate != 0
            && (self.recache_candidates.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(rate)
    }
}

/// A read of one value from flash.
#[derive(Debug)]
pub struct FlashRead {
    pub key: Box<[u8]>,
    pub place: FlashPlace,
    pub(in crate::session) hash: KeyHash,
    pub(in crate::session) began_s: u32,
    /// The record read from flash, whose last bytes are the value. Set to `None` if the read failed.
    pub(in crate::session) record: OnceLock<Option<Vec<u8>>>,
    /// Number of this session's reads that the I/O threads have not finished.
    pub(in crate::session) unfinished: Arc<AtomicUsize>,
    pub(in crate::session) waker: Waker,
    /// See [`FlashTier::unanswered_bytes`].
    pub(in crate::session) unanswered_bytes: Arc<AtomicU64>,
}

impl Drop for FlashRead {
    fn drop(&mut self) {
        let size = u64::from(self.place.size);
        self.unanswered_bytes.fetch_sub(size, Ordering::Relaxed);
    }
}

impl FlashRead {
    /// Stores the result of the read. The value is at the end of `record`.
    pub fn set_record(&self, record: Option<Vec<u8>>) {
        let _ = self.record.set(record);
    }

    /// Like [`Self::set_record`], for I/O threads. Wakes the client if this was its last outstanding read.
    pub fn finish(&self, record: Option<Vec<u8>>) {
        self.set_record(record);
        if self.unfinished.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.waker.wake_by_ref();
        }
    }

    pub(in crate::session) fn value(&self) -> Option<&[u8]> {
        let record = self.record.get()?.as_deref()?;
        record.get(record.len() - self.place.size as usize..)
    }
}

/// Values that a session is waiting for, or has received.
#[derive(Debug, Default)]
pub(in crate::session) struct SessionReads {
    pub(crate) reads: Vec<Arc<FlashRead>>,
    pub(crate) unfinished: Arc<AtomicUsize>,
}

/// The part of `RequestContext` for the flash tier.
pub(in crate::session) struct FlashContext<'a> {
    pub(crate) tier: &'a FlashTier,
    pub(crate) reads: Option<Box<SessionReads>>,
    /// Set if the value moved to flash after `RequestContext::await_flash`. The reply must then be discarded and the
    /// request retried.
    pub(crate) must_repeat: bool,
    /// Number of times that the current request has been retried.
    pub(crate) repeated: u32,
}

impl<'a> FlashContext<'a> {
    pub(crate) fn new(tier: &'a FlashTier, reads: Option<Box<SessionReads>>) -> Self {
        Self {
            tier,
            reads,
            must_repeat: false,
            repeated: 0,
        }
    }
}

impl SessionReads {
    /// The value of a key, if it has arrived.
    #[cold]
    pub(crate) fn find(&self, hash: KeyHash) -> Option<&FlashRead> {
        let mut reads = self.reads.iter();
        let found = reads.find(|read| read.hash == hash && read.value().is_some());
        found.map(|read| &**read)
    }
}
