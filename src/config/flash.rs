//! Settings of the flash tier, with the names and defaults of memcached's extstore.

use std::fmt;
use std::path::PathBuf;

use super::defaults::with_defaults;
use super::value::{Result, bytes, choice, expected, or_expected, show_bytes};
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

impl FlashConfig {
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
