//! Lists a bounded part of a memcached's items, and extrapolates from it to all of them.
//!
//! Any beginning of the crawler's hash walk is a random sample, but only from 1.6.26 is it safe to abandon. Older
//! servers get `stats cachedump`, which is safe but biased.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use super::cachedump;
use super::sample::Sampler;
use crate::client::connection::key_listing::{KeyListing, SAFE_CLOSE_SINCE};
use crate::client::connection::server_version::ServerVersion;
use crate::client::key::is_nameable;
use crate::client::{Address, CliContext, ClientResult};
use crate::report::figures::Report;
use crate::report::units;

/// The limits of a whole run, which its servers share.
const LISTED_COUNT_MAX: usize = 2_000_000;
const LISTING_TIME_MAX: Duration = Duration::from_secs(15);
const SAMPLE_COUNT_MAX: usize = 10_000;

/// In memcached: the size of a slab page, and an item's share of the hash table.
const PAGE_SIZE: u64 = 1 << 20;
const HASH_ENTRY_SIZE: u64 = 8;

/// The replies to `stats`, and to its groups `settings` and `slabs`.
pub(super) struct ServerStats {
    pub(super) general: Report,
    pub(super) settings: Report,
    pub(super) slabs: Report,
}

impl ServerStats {
    pub(super) fn version(&self) -> Option<ServerVersion> {
        self.general.get("version").and_then(ServerVersion::parse)
    }

    pub(super) fn class(&self, id: u64) -> ChunkLayout {
        let chunks_per_page = self.slabs.number(&format!("{id}:chunks_per_page"));
        ChunkLayout {
            page_share: PAGE_SIZE.checked_div(chunks_per_page).unwrap_or(0),
            flash_threshold: self.flash_threshold(id),
        }
    }

    pub(super) fn has_flash(&self) -> bool {
        self.general.get("extstore_limit_maxbytes").is_some()
    }

    /// The size above which a listed item of this class has only its header in memory. memcached lists the size with
    /// the value. The class with the largest chunk holds chains instead.
    fn flash_threshold(&self, class: u64) -> u64 {
        let chunk_size = self.slabs.number(&format!("{class}:chunk_size"));
        let largest = self
            .settings
            .get("slab_chunk_max")
            .and_then(|it| it.parse().ok());
        if self.has_flash() && (1..largest.unwrap_or(PAGE_SIZE / 2)).contains(&chunk_size) {
            chunk_size
        } else {
            u64::MAX
        }
    }
}

/// How a slab class stores its items. The methods take the size of an item's key, value and header.
pub(super) struct ChunkLayout {
    /// A chunk's share of a page, in bytes.
    page_share: u64,
    flash_threshold: u64,
}

impl ChunkLayout {
    /// What an item takes, in bytes. One above the largest chunk is a chain, which wastes little.
    pub(super) fn memory(&self, size: u64) -> u64 {
        size.min(self.flash_threshold).max(self.page_share) + HASH_ENTRY_SIZE
    }

    pub(super) fn size_unless_on_flash(&self, size: u64) -> Option<u64> {
        (size <= self.flash_threshold).then_some(size)
    }
}

/// What has been read of a listing. Memory is in bytes.
pub(super) struct Listed {
    pub(super) sampler: Sampler,
    pub(super) count: usize,
    /// The memory of all items that the sample stands for.
    pub(super) memory: f64,
    /// The memory of the other items, from whose slab classes nothing was listed.
    pub(super) unsampled_memory: f64,
    /// The memory of the items, in any class, that had no chance to be listed.
    pub(super) hidden_memory: f64,
}

impl Listed {
    pub(super) fn show_progress(&self, context: &CliContext, server: &Address) {
        let count = units::count(self.count as u64);
        context
            .progress
            .show(format!("{server}: {count} keys listed"));
    }
}

/// `share` is the number of servers that share the limits of the run.
pub(super) fn list(
    context: &CliContext,
    server: &Address,
    stats: &ServerStats,
    share: u32,
) -> ClientResult<Listed> {
    let mut listed = Listed {
        sampler: Sampler::new(
            SAMPLE_COUNT_MAX.div_ceil(share as usize),
            RandomState::new().hash_one(0),
        ),
        count: 0,
        memory: 0.0,
        unsampled_memory: 0.0,
        hidden_memory: 0.0,
    };
    if stats.version() >= Some(SAFE_CLOSE_SINCE) {
        walk_hash_table(context, server, stats, share, &mut listed)?;
    } else {
        cachedump::list(
            context,
            server,
            stats,
            LISTING_TIME_MAX / share,
            &mut listed,
        )?;
    }
    Ok(listed)
}

fn walk_hash_table(
    context: &CliContext,
    server: &Address,
    stats: &ServerStats,
    share: u32,
    listed: &mut Listed,
) -> ClientResult<()> {
    let mut listing = KeyListing::begin(context, server)?;
    let until = Instant::now() + LISTING_TIME_MAX / share;
    let mut classes = BTreeMap::new();
    let mut listed_bytes = 0.0;
    while let Some(item) = listing.next()? {
        let class = classes
            .entry(item.class)
            .or_insert_with(|| stats.class(item.class));
        let memory = class.memory(item.size);
        listed.count += 1;
        listed.memory += memory as f64;
        listed_bytes += item.size.min(class.flash_threshold) as f64;
        if is_nameable(&item.key) {
            let size = class.size_unless_on_flash(item.size);
            listed.sampler.offer(item.key, size, memory, memory);
        }
        if listed.count.is_multiple_of(1000) {
            listed.show_progress(context, server);
            if listed.count >= LISTED_COUNT_MAX / share as usize || Instant::now() >= until {
                listed.memory *= (stats.general.number("bytes") as f64 / listed_bytes).max(1.0);
                break;
            }
        }
    }
    Ok(())
}
