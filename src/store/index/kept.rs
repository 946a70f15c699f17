//! An index whose pages stay in a memory file through a restart.

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::Index;
use crate::memory::arena::{LINE_WORDS, ShardMemory};
use crate::memory::ids::PageId;

/// The fields of an [`Index`] that are not in its pages.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct KeptIndex {
    buckets: u32,
    items: usize,
    free_lines: u32,
    free_count: u32,
    fresh_lines: u32,
    bucket_pages: Vec<PageId>,
    overflow_pages: Vec<PageId>,
}

impl KeptIndex {
    pub(crate) fn pages(&self) -> impl Iterator<Item = PageId> {
        self.bucket_pages
            .iter()
            .chain(&self.overflow_pages)
            .copied()
    }
}

impl Index {
    pub(crate) fn kept(&self) -> KeptIndex {
        let pages = self.root.pages[..self.bucket_pages as usize].iter();
        KeptIndex {
            buckets: self.buckets,
            items: self.items,
            free_lines: self.free_lines,
            free_count: self.free_count,
            fresh_lines: self.fresh_lines,
            bucket_pages: pages
                .map(|page| PageId::new(page.load(Ordering::Relaxed)))
                .collect(),
            overflow_pages: self.overflow_pages.clone(),
        }
    }

    /// Like [`Self::new`]. `memory` must own the kept pages.
    pub(crate) fn resume(
        memory: &mut ShardMemory,
        kept: &KeptIndex,
        shard_count: u16,
    ) -> Option<Self> {
        let index = Self::in_pages(memory, &kept.bucket_pages, kept.buckets, shard_count)?;
        kept.overflow_pages
            .iter()
            .for_each(|page| memory.make_index(*page));
        Some(Self {
            items: kept.items,
            free_lines: kept.free_lines,
            free_count: kept.free_count,
            fresh_lines: kept.fresh_lines,
            overflow_pages: kept.overflow_pages.clone(),
            ..index
        })
    }

    /// The CRC-32 of all pages.
    pub(crate) fn checksum(&self) -> u32 {
        let line_count = self.root.arena.lines_per_page();
        let mut hasher = crc32fast::Hasher::new();
        // The words of an index are atomic, so they are copied, a page at a time.
        let mut lines = vec![[[0; 4]; LINE_WORDS]; line_count as usize];
        for page in self.kept().pages() {
            let first = page.number() * line_count;
            for (bytes, line) in lines.iter_mut().zip(0..) {
                *bytes = self
                    .line(first + line)
                    .each_ref()
                    .map(|word| word.load(Ordering::Relaxed).to_le_bytes());
            }
            hasher.update(lines.as_flattened().as_flattened());
        }
        hasher.finalize()
    }
}
