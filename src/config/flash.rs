//! Settings of the flash tier, with the names and defaults of memcached's extstore.

use std::fmt;
use std::path::PathBuf;

use super::defaults::with_defaults;
use super::value::{Result, bytes, choice, expected, or_expected, show_bytes};
use crate::limits::{FLASH_READ_AHEAD_MAX, FLASH_WINDOW_SIZE};
use crate::store::flash::FlashBucket;

/// A file that stores the values of the flash tier.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FlashFile {
    pub path: PathBuf,
    /// In bytes.
    pub size: u64,
    pub bucket: FlashBucket,
}

impl FlashFile {
    /// Parses `FILE:SIZE[:BUCKET]`.
    pub fn parse(text: &str) -> Result<Self> {
        let wrong = "FILE:SIZE or FILE:SIZE:BUCKET, with a size such as 9g";
        let parts: Vec<&str> = text.split(':').collect();
        let (path, size, bucket) = match *parts {
            [path, size] if !path.is_empty() => (path, size, FlashBucket::Default.name()),
            [path, size, bucket] if !path.is_empty() => (path, size, bucket),
            _ => return expected(wrong),
        };
        let has_unit = size.ends_with(|unit: char| unit.is_ascii_alphabetic());
        let size = bytes(size, 1).filter(|&size| has_unit && size > 0);
        let size = or_expected(size, wrong)?;
        let bucket = choice(&FlashBucket::ALL, FlashBucket::name, bucket)?;
        Ok(Self {
            path: path.into(),
            size,
            bucket,
        })
    }
}

impl fmt::Display for FlashFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        let size = show_bytes(self.size);
        write!(f, "{path}:{size}:{}", self.bucket.name())
    }
}

with_defaults! {
    /// Settings that `extstore` can change at run time.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct FlashTuning {
        /// Smallest item that goes to flash, in bytes.
        pub item_size: u32 = 512,
        /// Items that are idle for this many seconds go to flash before memory is full.
        pub item_age_s: u32 = u32::MAX,
        /// Values with a TTL below this are written to separate pages. 0 disables this.
        pub low_ttl_s: u32,
        /// When values on flash are read repeatedly, one in this many reads moves the value back to memory. 0 disables
        /// this.
        pub recache_rate: u32 = 2000,
        /// A page is compacted if less than this fraction of it is in use.
        pub max_frag: f64 = 0.8,
        pub drop_unread: bool,
        /// Compaction starts when fewer than this many flash pages are free; 0 means 1 % of the pages. `drop_under` is
        /// the corresponding threshold for dropping values that were never read.
        pub compact_under: u32,
        pub drop_under: u32,
        pub max_sleep_us: u32 = 1_000_000,
    }
}

with_defaults! {
    #[derive(Clone, Debug, PartialEq)]
    pub struct FlashConfig {
        /// Empty without a flash tier.
        pub files: Vec<FlashFile>,
        /// In bytes.
        pub page_size: u64 = 64 << 20,
        /// In bytes.
        pub write_buffer_size: u64 = 4 << 20,
        pub threads: u32 = 1,
        /// Ignored: each thread reads one value at a time.
        pub io_depth: u32 = 1,
        pub tuning: FlashTuning,
    }
}

/// The budgeted size of each of the two pools for values from flash, in bytes. See `session/flash/read_pool.rs`.
pub(crate) fn read_pool_size(memory_limit: u64) -> u64 {
    (memory_limit / 128).clamp(2 << 20, FLASH_READ_AHEAD_MAX / 2)
}

impl FlashConfig {
    /// The number of reader threads. They spend most of their time waiting for the SSD.
    pub(crate) fn reader_count(&self) -> u32 {
        self.threads.max(4)
    }

    /// The memory that the flash tier takes outside the memory limit, in bytes, with any number of clients.
    pub(crate) fn memory_overhead(&self, memory_limit: u64, item_size_max: u32) -> u64 {
        if self.files.is_empty() {
            return 0;
        }
        let item = u64::from(item_size_max);
        let pool = read_pool_size(memory_limit);
        let writing = self.write_buffer_size + item;
        // The window, and the records that start in it.
        let compaction = 2 * FLASH_WINDOW_SIZE + item;
        let reading = 2 * pool.max(item);
        // The allocator keeps some freed buffers for each thread. Measured: 6 MiB with the smallest pools.
        let retained = 2 * pool + (u64::from(self.reader_count()) << 20);
        writing + compaction + reading + retained
    }

    /// Rejects files that are smaller than a page, and pages that are too small for the largest item.
    pub fn check(&self, item_size_max: u32) -> std::result::Result<(), String> {
        if self.files.is_empty() {
            return Ok(());
        }
        let page_mb = self.page_size >> 20;
        if self.page_size < u64::from(item_size_max) + (1 << 20) {
            return Err(format!(
                "-o ext_page_size={page_mb}: must be above the maximum item size, -I {}",
                show_bytes(item_size_max.into())
            ));
        }
        match self.files.iter().find(|file| file.size < self.page_size) {
            Some(file) => Err(format!(
                "-o ext_path={file}: smaller than a page, ext_page_size={page_mb}"
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_overhead_suits_a_small_container_and_is_capped() {
        let mut config = FlashConfig::default();
        assert_eq!(config.memory_overhead(128 << 20, 1 << 20), 0);
        config.files.push(FlashFile::parse("flash:1g").unwrap());
        let overhead = |limit| config.memory_overhead(limit, 1 << 20);
        assert!(overhead(128 << 20) <= 20 << 20);
        assert_eq!(overhead(4 << 30), overhead(1 << 40));
    }
}
