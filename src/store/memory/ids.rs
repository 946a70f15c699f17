//! The numbers that identify pages and chunk classes, and a table that is indexed by chunk class.

use std::fmt;
use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

/// The position of a memory page in the arena. Pages of the flash tier are numbered separately.
#[derive(
    Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(transparent)]
pub(crate) struct PageId(u32);

impl PageId {
    /// Page 0 is never lent to a shard, so its number can stand for "no page", as at the end of a list.
    pub(crate) const NONE: Self = Self(0);

    #[inline(always)]
    pub(crate) const fn new(number: u32) -> Self {
        Self(number)
    }

    /// The page number, for computing an address or for storing it in a page header.
    #[inline(always)]
    pub(crate) const fn number(self) -> u32 {
        self.0
    }

    #[inline(always)]
    pub(super) const fn index(self) -> usize {
        self.0 as usize
    }

    #[inline(always)]
    pub(crate) const fn is_none(self) -> bool {
        self.0 == 0
    }

    /// The page that follows this one in the arena.
    pub(super) const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for PageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A page in any arena of a store. A [`PageId`] alone is relative to the arena of its shard.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ArenaPage {
    pub(crate) arena: usize,
    pub(crate) page: PageId,
}

/// Identifies a chunk class: one of the chunk sizes that the store allocates. Clients never see this number. They see
/// memcached's slab classes, which are coarser and have a `u8` as their id.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(transparent)]
pub(crate) struct ChunkClassId(u16);

impl ChunkClassId {
    pub(crate) const FIRST: Self = Self(0);

    #[inline(always)]
    pub(crate) const fn new(number: u16) -> Self {
        Self(number)
    }

    #[inline(always)]
    pub(super) const fn number(self) -> u16 {
        self.0
    }

    /// The id after this one. After the last chunk class, that id belongs to no class.
    pub(crate) const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    #[inline(always)]
    pub(super) const fn previous(self) -> Self {
        Self(self.0 - 1)
    }
}

/// A range of consecutive chunk classes, which excludes `end`.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkClassIds {
    pub(crate) start: ChunkClassId,
    pub(crate) end: ChunkClassId,
}

impl Iterator for ChunkClassIds {
    type Item = ChunkClassId;

    #[inline]
    fn next(&mut self) -> Option<ChunkClassId> {
        if self.start >= self.end {
            return None;
        }
        let id = self.start;
        self.start = id.next();
        Some(id)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.start.0..self.end.0).size_hint()
    }
}

impl DoubleEndedIterator for ChunkClassIds {
    fn next_back(&mut self) -> Option<ChunkClassId> {
        if self.start >= self.end {
            return None;
        }
        self.end = self.end.previous();
        Some(self.end)
    }
}

/// A table with one entry per chunk class.
#[derive(Clone, Debug)]
pub(crate) struct ByChunkClass<T>(Vec<T>);

impl<T> ByChunkClass<T> {
    /// A table for the same chunk classes, in which every entry is `value`.
    pub(crate) fn with_each<U: Clone>(&self, value: U) -> ByChunkClass<U> {
        ByChunkClass(vec![value; self.0.len()])
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn ids(&self) -> ChunkClassIds {
        ChunkClassIds {
            start: ChunkClassId::FIRST,
            end: ChunkClassId(u16::try_from(self.0.len()).unwrap_or(u16::MAX)),
        }
    }

    /// Whether `id` is one of the chunk classes. An id from a saved file may not be.
    pub(crate) fn has(&self, id: ChunkClassId) -> bool {
        usize::from(id.0) < self.0.len()
    }

    /// The chunk class after `id`, or the first one after the last.
    pub(crate) fn next_wrapping(&self, id: ChunkClassId) -> ChunkClassId {
        if self.has(id.next()) {
            id.next()
        } else {
            ChunkClassId::FIRST
        }
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> std::slice::IterMut<'_, T> {
        self.0.iter_mut()
    }
}

impl<T> FromIterator<T> for ByChunkClass<T> {
    fn from_iter<I: IntoIterator<Item = T>>(entries: I) -> Self {
        Self(entries.into_iter().collect())
    }
}

impl<T> Index<ChunkClassId> for ByChunkClass<T> {
    type Output = T;

    #[inline(always)]
    fn index(&self, id: ChunkClassId) -> &T {
        &self.0[usize::from(id.0)]
    }
}

impl<T> IndexMut<ChunkClassId> for ByChunkClass<T> {
    #[inline(always)]
    fn index_mut(&mut self, id: ChunkClassId) -> &mut T {
        &mut self.0[usize::from(id.0)]
    }
}
