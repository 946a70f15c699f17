//! Writer of the flash tier: moves cold values from memory to pages of the files.
//!
//! A value stays in memory until its record is written, so a get never waits for the writer. If the writer is too
//! slow, items are evicted as without flash. Only bulk loads, and sets with `-M`, wait for it to free memory.
//!
//! **Full disk:** pages that have been written before already have their disk space, and can be reused. The other pages
//! are skipped until the file system has room again, so the tier behaves as if its file were smaller. A file system
//! that copies on write cannot even overwrite a page then, and the values on flash stay as they are.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, select};

use super::super::store_lease::StoreLease;
use super::files::{FlashFiles, PageFill};
use crate::limits::{COPY_SIZE_MAX, FLASH_WINDOW_SIZE};
use crate::session::Shared;
use crate::session::flash::tier::{FlashCounters, FlashTier};
use crate::store::flash::{FlashBucket, FlashPlace, PickRule, PickedItem};
use crate::store::{Pin, Progress};
use crate::time::{Expiry, Now};

/// Initial sleep when there is no cold value to write. It doubles up to `ext_max_sleep`.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Longest sleep, so that compaction keeps making progress.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Pause after a write error.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// A device counts as failed once it has held up the writer for this long, in seconds.
const STALL_TIMEOUT_S: u32 = 10;

/// Delay before retrying pages that did not fit on the disk.
const FULL_PAUSE: Duration = Duration::from_mins(1);

/// The flash page that is being filled for one bucket (one kind of value), and the write offset in it.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenPage {
    pub(super) page: usize,
    pub(super) offset: u64,
}

/// The progress of the two tasks of [`FlashWriter::step`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct StepProgress {
    pub(super) writing: Progress,
    pub(super) reclaiming: Progress,
}

/// A compaction in progress.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Compaction {
    pub(super) page: usize,
    /// Offset of the next record.
    pub(super) offset: u64,
    pub(super) to: FlashBucket,
    /// The values move back into memory, because no page is free for them.
    pub(super) to_memory: bool,
    pub(super) has_cold: bool,
    pub(super) drop_unread: bool,
    pub(super) rescues: u64,
    pub(super) skipped: u64,
    /// Size of the values that were relocated to [`FlashBucket::Compact`], in bytes.
    pub(super) compacted_size: u64,
}

pub(super) struct FlashWriter {
    pub(super) shared: Arc<Shared>,
    pub(super) tier: Arc<FlashTier>,
    pub(super) files: Arc<FlashFiles>,
    pub(super) lease: Arc<StoreLease>,
    /// The open page of each bucket.
    pub(super) open: [Option<OpenPage>; FlashBucket::ALL.len()],
    pub(super) last_version: u32,
    /// The fill level of each page.
    pub(super) fills: Vec<PageFill>,
    /// For each flash page, a sequence number that orders the pages by the age of their data; lower is older. It is
    /// normally the page's version, which comes from a counter that is incremented whenever a page is opened. A page
    /// filled by compaction inherits the highest number among the pages that its values came from.
    pub(super) ages: Vec<u32>,
    pub(super) compaction: Option<Compaction>,
    /// The last compaction had to relocate the whole page, so it gained no space.
    pub(super) was_compaction_futile: bool,
    /// Set if values have reached `ext_item_age` but could not be written, because this bucket had no free page. Each
    /// call to [`Self::write_cold`] resets it.
    pub(super) overdue: Option<FlashBucket>,
    /// Records that have not been written yet.
    pub(super) buffer: Vec<u8>,
    /// Shards are served round-robin, so that all keep the same fraction of their values in memory.
    next_shard: usize,
    failed_at: Option<Instant>,
    /// The last value could not be written, because of an error or for lack of a page.
    is_failing: bool,
    /// No page was free for the last value.
    full: bool,
    /// For each page, whether its disk space is allocated.
    space: Vec<bool>,
    /// For each file, the time at which its file system was found to be full.
    full_at: Vec<Option<Instant>>,
}

/// Finds the newest page of each bucket. It was being written at the last shutdown, so it may have space left.
fn last_pages(files: &FlashFiles) -> [Option<OpenPage>; FlashBucket::ALL.len()] {
    let mut last = [None; FlashBucket::ALL.len()];
    let Some(saved) = &files.saved else {
        return last;
    };
    // Versions wrap around.
    let age = |page: usize| saved.last_version.wrapping_sub(saved.pages[page].0);
    for (page, (state, (.., fill))) in files.pages.states().zip(&saved.pages).enumerate() {
        let newest = &mut last[state.bucket as usize];
        if state.version != 0 && newest.is_none_or(|newest: OpenPage| age(page) < age(newest.page))
        {
            let offset = fill.written;
            *newest = Some(OpenPage { page, offset });
        }
    }
    last
}

impl FlashWriter {
    pub(super) fn new(
        shared: Arc<Shared>,
        tier: Arc<FlashTier>,
        files: Arc<FlashFiles>,
        lease: Arc<StoreLease>,
    ) -> Self {
        let saved = files.saved.as_ref();
        // Without a saved page state, start the page versions at a random number. Restored items may still point to
        // flash pages of an earlier run, and must not match the versions of new pages.
        let random = || getrandom::u32().unwrap_or(0) >> 1;
        let fills = files.saved_fills();
        Self {
            space: fills.iter().map(|fill| fill.written > 0).collect(),
            full_at: vec![None; files.file_count()],
            fills,
            ages: files.pages.states().map(|page| page.version).collect(),
            compaction: None,
            was_compaction_futile: false,
            overdue: None,
            last_version: saved.map_or_else(random, |saved| saved.last_version),
            open: last_pages(&files),
            shared,
            tier,
            files,
            lease,
            buffer: Vec::new(),
            next_shard: 0,
            failed_at: None,
            is_failing: false,
            full: false,
        }
    }

    /// Runs until `stopped` is disconnected, then saves the state of the pages.
    pub(super) fn run(mut self, stopped: &Receiver<()>) {
        Arc::clone(&self.lease).hold(|| self.serve(stopped));
        self.files.save(self.last_version, &self.fills);
    }

    fn serve(&mut self, stopped: &Receiver<()>) {
        let pages = Arc::clone(&self.files.pages);
        let mut pause = PAUSE_MIN;
        loop {
            let now = self.shared.clock.now();
            self.report_health();
            self.retry_full_disks();
            let request = self.tier.room_requests.first();
            pages.set_demand(request.as_ref().map_or(0, |request| request.size));
            let progress = self.step(now);
            let has_moved = progress.writing == Progress::More;
            let has_compacted = progress.reclaiming == Progress::More;
            if let Some(request) = &request {
                let is_freeing = has_moved || self.full && has_compacted;
                let written = self.tier.counts.bytes_written.load(Ordering::Relaxed);
                if !is_freeing
                    || self.shared.store.has_free_memory_after(request.size)
                    || request.is_outpaced(written)
                    || !request.is_waiting(now)
                {
                    self.tier.room_requests.answer_first();
                }
            }
            if self.full && !has_compacted || self.shared.store.evicts() {
                pages.set_freed(None);
            } else if has_moved || has_compacted || !pages.is_short() {
                pages.set_freed(Some(now.uptime_s));
            }
            if !pages.must_wait_for_memory(now) {
                self.tier.wake_memory_waiters();
            }
            let longest = Duration::from_micros(self.tier.tuning.lock().max_sleep_us.into());
            let longest = longest.clamp(PAUSE_MIN, PAUSE_MAX);
            pause = if has_moved || has_compacted || request.is_some() {
                Duration::ZERO
            } else {
                (pause * 2).clamp(PAUSE_MIN, longest)
            };
            select! {
                recv(stopped) -> _ => break,
                recv(pages.shortage()) -> _ => {}
                default(pause) => {}
            }
        }
    }

    /// Moves values to flash, then reclaims pages.
    pub(super) fn step(&mut self, now: Now) -> StepProgress {
        let writing = self.write_cold(now);
        // When free memory is low, moving values to flash is urgent. Skip compaction, whose delay would cause
        // evictions.
        let is_urgent = writing == Progress::More && self.files.pages.is_short();
        let reclaiming = if is_urgent {
            Progress::Done
        } else {
            self.maintain_pages(now)
        };
        StepProgress {
            writing,
            reclaiming,
        }
    }

    /// Tells the store whether values can move to flash. The report expires, in case the next write hangs.
    fn report_health(&self) {
        let until_s = self
            .shared
            .clock
            .now()
            .uptime_s
            .saturating_add(STALL_TIMEOUT_S);
        self.files
            .pages
            .set_working_until((!self.is_failing).then_some(until_s));
    }

    /// Whether writing is paused after a write error.
    pub(super) fn is_paused(&self) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() < ERROR_PAUSE)
    }

    /// Moves cold values of every shard to flash.
    fn write_cold(&mut self, now: Now) -> Progress {
        self.overdue = None;
        if self.is_paused() {
            return Progress::Done;
        }
        let tuning = *self.tier.tuning.lock();
        let rule = PickRule {
            item_size: tuning.item_size,
            idle_min_s: tuning.item_age_s,
        };
        // Picked values cannot be evicted, so requests might evict stubs instead. One is enough to find out whether
        // writing works again.
        let size_max = match self.is_failing {
            true => 1,
            false => self.shared.settings.at_startup().flash.write_buffer_size,
        };
        let mut has_moved = false;
        let shard_count = self.shared.store.shard_count();
        let first = self.next_shard;
        for shard in (first..first + shard_count).map(|shard| shard % shard_count) {
            let picked = self
                .shared
                .store
                .pick_for_flash(shard, &rule, size_max, now);
            let is_short_lived = |(item, _): &(PickedItem, Pin)| {
                let ttl_s = Expiry::at(item.expiry_s).ttl_s(now);
                ttl_s.is_some_and(|ttl_s| ttl_s < tuning.low_ttl_s)
            };
            if !picked.is_empty() {
                self.next_shard = (shard + 1) % shard_count;
            }
            let (short_lived, others) = picked.into_iter().partition(is_short_lived);
            has_moved |= self.write(FlashBucket::Default, others, now) > 0;
            has_moved |= self.write(FlashBucket::LowTtl, short_lived, now) > 0;
            has_moved |= self.shared.store.return_flash_pages(shard, now);
        }
        if has_moved || self.shared.store.evict_from_flash(now) {
            Progress::More
        } else {
            Progress::Done
        }
    }

    /// Writes values to one bucket, and leaves only their position on flash in memory. Returns how many values were
    /// moved.
    fn write(&mut self, bucket: FlashBucket, picked: Vec<(PickedItem, Pin)>, now: Now) -> usize {
        let mut moved_count = 0;
        let mut batch: Vec<(PickedItem, Pin, FlashPlace)> = Vec::new();
        let mut begin = None;
        let mut is_full = false;
        for (item, mut pin) in picked {
            let size = self.files.record_size(&item.key, pin.remaining as usize);
            let size = self.files.pages.padded(size as u64);
            let full = self.buffer.len() as u64
                >= self.shared.settings.at_startup().flash.write_buffer_size;
            if full || !self.has_room(bucket, size) {
                moved_count += self.flush(begin.take(), &mut batch, now);
            }
            // Do not search again once the bucket is full: finding a free page is slow in a large file.
            let open = if is_full {
                None
            } else {
                self.reserve(bucket, size)
            };
            let Some(open) = open else {
                is_full = true;
                self.shared.store.unpin(pin);
                continue;
            };
            begin.get_or_insert(open);
            let pages = &self.files.pages;
            let place = pages.reference(open.page, open.offset, pin.remaining);
            let store = &self.shared.store;
            self.files
                .push_record(&mut self.buffer, &place, &item.key, |out| {
                    while pin.remaining > 0 {
                        store.read_pin(&mut pin, COPY_SIZE_MAX, out);
                    }
                });
            let end = pages.padded(self.buffer.len() as u64);
            self.buffer.resize(usize::try_from(end).unwrap_or(0), 0);
            batch.push((item, pin, place));
        }
        if is_full && self.tier.tuning.lock().item_age_s != u32::MAX {
            self.overdue = Some(bucket);
        }
        moved_count += self.flush(begin, &mut batch, now);
        self.is_failing |= is_full;
        moved_count
    }

    /// Writes the buffered records to the flash page and offset in `begin`. Returns how many values were moved to
    /// flash.
    fn flush(
        &mut self,
        begin: Option<OpenPage>,
        batch: &mut Vec<(PickedItem, Pin, FlashPlace)>,
        now: Now,
    ) -> usize {
        let Some(begin) = begin else {
            return 0;
        };
        let written = self.write_buffer(begin);
        let counts = &self.tier.counts;
        let mut moved_count = 0;
        let store = &self.shared.store;
        let unpin = |(item, pin, place)| {
            store.unpin(pin);
            (item, place)
        };
        let items: Vec<_> = batch.drain(..).map(unpin).collect();
        if written.is_err() {
            return 0;
        }
        for (item, place) in items {
            self.fills[begin.page].values += u64::from(place.size);
            if store.move_to_flash(&item, place, now) {
                moved_count += 1;
                FlashCounters::add(&counts.objects_written, 1);
                let size = self.files.record_size(&item.key, place.size as usize);
                FlashCounters::add(&counts.bytes_written, size as u64);
            }
        }
        moved_count
    }

    /// Writes the buffer to a reserved location in a flash page, and clears it. If the disk is full, later writes go to
    /// other pages. Any other error pauses writing.
    pub(super) fn write_buffer(&mut self, place: OpenPage) -> io::Result<()> {
        let OpenPage { page, offset } = place;
        let files = &self.files;
        let written = self
            .lease
            .during_io(|| files.write(page, offset, &self.buffer));
        self.buffer.clear();
        self.is_failing = written.is_err();
        self.report_health();
        if let Err(error) = &written {
            FlashCounters::add(&self.tier.counts.write_errors, 1);
            self.files.warn_unwritable(page, error);
            if matches!(
                error.kind(),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge
            ) {
                self.space[page] = false;
                self.full_at[self.files.file_of(page)] = Some(Instant::now());
                for open in &mut self.open {
                    *open = open.filter(|open| open.page != page);
                }
                return written;
            }
            self.failed_at = Some(Instant::now());
        }
        written
    }

    /// Whether a page has disk space, or can get it.
    pub(super) fn has_space(&self, page: usize) -> bool {
        self.space[page] || self.full_at[self.files.file_of(page)].is_none()
    }

    /// Whether a free page can be written: it has space, and no reply still needs its old records.
    pub(super) fn is_usable(&self, page: usize) -> bool {
        self.has_space(page) && !self.files.pages.is_pinned(page)
    }

    /// Whether a page with live values could be reused. On a full disk, this rewrites its first records to find out.
    pub(super) fn probe_overwrite(&mut self, page: usize) -> bool {
        if self.full_at[self.files.file_of(page)].is_none() {
            return true;
        }
        debug_assert!(self.buffer.is_empty(), "records belong to an open page");
        let size = self.fills[page].written.min(FLASH_WINDOW_SIZE);
        let Ok(records) = self.lease.during_io(|| self.files.read_part(page, 0, size)) else {
            // Nobody can read these values anyway.
            return true;
        };
        self.buffer.extend_from_slice(&records);
        self.write_buffer(OpenPage { page, offset: 0 }).is_ok()
    }

    /// Checks whether a file system that was full has room again, once every [`FULL_PAUSE`].
    fn retry_full_disks(&mut self) {
        for (file, full_at) in self.full_at.iter_mut().enumerate() {
            if full_at.is_some_and(|at| at.elapsed() >= FULL_PAUSE) {
                let has_room = self.files.has_room_for_page(file);
                *full_at = (!has_room).then(Instant::now);
            }
        }
    }

    fn has_room(&self, bucket: FlashBucket, size: u64) -> bool {
        let open = self.open[bucket as usize];
        open.is_some_and(|open| open.offset + size <= self.files.pages.page_size())
    }

    /// Reserves `size` bytes in the open page of a bucket, or in a new one. `None` if no page is free.
    pub(super) fn reserve(&mut self, bucket: FlashBucket, size: u64) -> Option<OpenPage> {
        if !self.has_room(bucket, size) {
            self.open[bucket as usize] = None;
            let page = self.take_page(bucket);
            self.full = page.is_none();
            let page = page?;
            // Version 0 marks a free page.
            self.last_version = self.last_version.wrapping_add(1).max(1);
            self.files.pages.open(page, self.last_version, bucket);
            FlashCounters::add(&self.tier.counts.page_allocs, 1);
            self.open[bucket as usize] = Some(OpenPage { page, offset: 0 });
            self.space[page] = true;
            self.fills[page] = PageFill::default();
            self.ages[page] = self.last_version;
        }
        let open = self.open[bucket as usize].as_mut()?;
        let reserved = *open;
        open.offset += size;
        self.fills[reserved.page].written = open.offset;
        Some(reserved)
    }
}
