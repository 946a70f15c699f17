//! Lists a bounded part of a memcached's items, and extrapolates from it to all of them.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use super::sample::Sampler;
use crate::client::connection::key_listing::{Coverage, KeyListing};
use crate::client::key::is_nameable;
use crate::client::{Address, CliContext, ClientResult};
use crate::report::figures::Report;
use crate::report::units;

/// The limits of a whole run, which its servers share.
const LISTED_COUNT_MAX: usize = 2_000_000;
const LISTING_TIME_MAX: Duration = Duration::from_secs(15);
const SAMPLE_COUNT_MAX: usize = 10_000;

/// An LRU walk that has listed a smaller share of the server's bytes may have missed too many items.
const LISTED_SHARE_MIN: f64 = 0.95;

/// In memcached: the size of a slab page, and an item's share of the hash table.
const PAGE_SIZE: u64 = 1 << 20;
const HASH_ENTRY_SIZE: u64 = 8;

/// The replies to `stats`, and to its groups `settings`, `slabs` and `items`.
pub(super) struct ServerStats {
    pub(super) general: Report,
    pub(super) settings: Report,
    pub(super) slabs: Report,
    pub(super) items: Report,
}

impl ServerStats {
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

/// What has been read of a listing.
pub(super) struct Listed {
    pub(super) sampler: Sampler,
    pub(super) count: usize,
    /// What all items of the server take, in bytes.
    pub(super) memory: f64,
    /// For each slab class, the number of items that a listed one stands for.
    pub(super) class_weights: BTreeMap<u64, f64>,
    pub(super) is_biased: bool,
}

/// What has been listed of a slab class.
#[derive(Default)]
struct ListedClass {
    /// A chunk's share of a page, in bytes.
    page_share: u64,
    flash_threshold: u64,
    count: u64,
    memory: u64,
}

/// `share` is the number of servers that share the limits of the run.
pub(super) fn list(
    context: &CliContext,
    server: &Address,
    stats: &ServerStats,
    share: u32,
) -> ClientResult<Listed> {
    let mut listing = KeyListing::begin(context, server, Coverage::Sample)?;
    let is_random = listing.is_in_hash_order();
    let until = Instant::now() + LISTING_TIME_MAX / share;
    let mut sampler = Sampler::new(
        SAMPLE_COUNT_MAX.div_ceil(share as usize),
        RandomState::new().hash_one(0),
    );
    let mut classes = BTreeMap::new();
    let mut count = 0_usize;
    let mut size = 0.0;
    let mut is_cut_short = false;
    while !is_cut_short && let Some(item) = listing.next()? {
        let class = classes.entry(item.class).or_insert_with(|| {
            let name = format!("{}:chunks_per_page", item.class);
            ListedClass {
                page_share: PAGE_SIZE
                    .checked_div(stats.slabs.number(&name))
                    .unwrap_or(0),
                flash_threshold: stats.flash_threshold(item.class),
                ..ListedClass::default()
            }
        });
        let is_on_flash = item.size > class.flash_threshold;
        let size_in_memory = item.size.min(class.flash_threshold);
        // An item above the largest chunk is a chain, which wastes little.
        let memory = size_in_memory.max(class.page_share) + HASH_ENTRY_SIZE;
        class.count += 1;
        class.memory += memory;
        count += 1;
        size += size_in_memory as f64;
        if is_nameable(&item.key) {
            sampler.offer(
                item.key,
                (!is_on_flash).then_some(item.size),
                memory,
                item.class,
            );
        }
        if count.is_multiple_of(1000) {
            let shown = units::count(count as u64);
            context
                .progress
                .show(format!("{server}: {shown} keys listed"));
            // An LRU walk has the newest items last, so it is read for as long as time allows.
            let has_enough = is_random && count >= LISTED_COUNT_MAX / share as usize;
            is_cut_short = has_enough || Instant::now() >= until;
        }
    }

    let listed_share = size / stats.general.number("bytes") as f64;
    let mut memory = 0.0;
    let mut class_weights = BTreeMap::new();
    for (id, class) in classes {
        let weight = if !is_cut_short {
            1.0
        } else if is_random {
            listed_share.recip().max(1.0)
        } else {
            // The classes take turns, so the small ones are complete long before the large ones.
            let stored = stats.items.number(&format!("items:{id}:number"));
            (stored as f64 / class.count as f64).max(1.0)
        };
        memory += weight * class.memory as f64;
        class_weights.insert(id, weight);
    }
    Ok(Listed {
        sampler,
        count,
        memory,
        class_weights,
        is_biased: !is_random && (is_cut_short || listed_share < LISTED_SHARE_MIN),
    })
}
