//! Snapshot file format: items in blocks with checksums, and a trailer.
//!
//! Numbers in parentheses are field sizes in bytes.
//!
//! ```text
//!   file     magic (16) | block | block | ... | trailer block | size of the trailer block (4)
//!   block    size of the contents (4) | kind (1), shard (3) | checksum (4) | contents
//!
//!   The contents of each kind of block:
//!   items    one item after another: header | key | value
//!   begin    an item too large for a block of many: header | key | first part of its value
//!   rest     the next part of that value, in the following blocks
//!   end      [`Trailer`]
//!   end 2    [`Trailer`] | flushed prefixes, if there are any
//! ```
//!
//! Block headers are little-endian; item headers and the trailer are in postcard format. A block's checksum is the
//! CRC-32 of the block, excluding the checksum field. The trailer holds a checksum of all block checksums, which
//! detects missing and repeated blocks. A reader seeks to the trailer first, because it lists the flushes that happened
//! during the snapshot. Versions that predate prefix flushes reject an `end 2` block, instead of restoring flushed
//! items.
//!
//! The high bit of the kind marks compressed contents (`compression.rs`). Version 3 sets it in every block except the
//! trailer. A block's size and checksum are those of the compressed bytes.
//!
//! Items may come in any order. Their headers record their recency: the idle time, the queue and the flags of hits.
//!
//! Nothing in a file is trusted: sizes are checked before memory is allocated, and a block is the
//! largest allocation, also after decompression.

use std::borrow::Cow;
use std::io::{self, Read, Seek, SeekFrom};

use larder_base::limits::{FLUSHED_PREFIX_COUNT_MAX, KEY_SIZE_MAX};
use serde::{Deserialize, Serialize};

use super::compression::decompress;

/// Magic bytes at the start of a snapshot. The number is the format version.
const MAGIC: &[u8; MARK_SIZE] = b"larder snap 003\n";

/// The uncompressed formats of releases up to 0.7.0. Stores with a flash tier wrote the second one, but both can have
/// items with [`ItemFlags::ON_FLASH`].
const EARLIER_MAGICS: [&[u8; MARK_SIZE]; 2] = [b"larder snap 001\n", b"larder snap 002\n"];

/// The bit that marks a compressed block, in the word with its kind and shard.
const COMPRESSED: u32 = 1 << 31;

pub const MARK_SIZE: usize = 16;

/// The part of the magic bytes that is the same in every format version.
const MAGIC_OF_ANY: &[u8] = b"larder snap ";

/// A block is sealed once its uncompressed payload reaches this many bytes.
pub(super) const BLOCK_SIZE: usize = 128 << 10;

/// Largest payload of a block, in bytes, both before and after decompression.
pub(super) const BLOCK_SIZE_MAX: usize = 256 << 10;

/// Largest payload of the trailer block, in bytes. Each prefix needs a few extra bytes for its length and write
/// sequence number.
const END_SIZE_MAX: usize = BLOCK_SIZE_MAX + FLUSHED_PREFIX_COUNT_MAX * (KEY_SIZE_MAX + 12);

/// Size of a block header, in bytes.
const BLOCK_HEAD_SIZE: usize = 12;

/// Largest header of an item, in bytes.
pub(super) const HEAD_SIZE_MAX: usize = 48;

/// Larger write sequence numbers are rejected, because the next ones could overflow.
const SEQUENCE_MAX: u64 = 1 << 62;

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("it has the format of another version")]
    Version,
    #[error("it is incomplete")]
    Size,
    #[error("a block does not match its checksum")]
    Block,
    #[error("its contents are invalid")]
    Contents,
    #[error("{0}")]
    System(io::Error),
    #[error("a compressed block is damaged")]
    Compression,
}

impl From<io::Error> for SnapshotError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Size,
            _ => Self::System(error),
        }
    }
}

/// Whether a file that starts with these bytes is a snapshot of any format version.
pub fn is_snapshot(beginning: &[u8]) -> bool {
    beginning.starts_with(MAGIC_OF_ANY)
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RecordKind {
    Items,
    Begin,
    Rest,
    End,
    EndWithPrefixes,
}

impl RecordKind {
    const ALL: [Self; 5] = [
        Self::Items,
        Self::Begin,
        Self::Rest,
        Self::End,
        Self::EndWithPrefixes,
    ];

    const fn is_end(self) -> bool {
        matches!(self, Self::End | Self::EndWithPrefixes)
    }

    const fn size_max(self) -> usize {
        match self {
            Self::EndWithPrefixes => END_SIZE_MAX,
            Self::Items | Self::Begin | Self::Rest | Self::End => BLOCK_SIZE_MAX,
        }
    }
}

/// A block with a valid checksum. Its contents are not validated yet.
#[derive(Debug)]
pub struct Block {
    pub(super) kind: RecordKind,
    pub(super) shard: u32,
    pub(super) is_compressed: bool,
    pub(super) contents: Vec<u8>,
}

impl Block {
    /// Whether this block continues the value of the previous one.
    pub fn is_rest(&self) -> bool {
        self.kind == RecordKind::Rest
    }

    pub(super) fn plain_contents(&self) -> Result<Cow<'_, [u8]>, SnapshotError> {
        if !self.is_compressed {
            return Ok(Cow::Borrowed(&self.contents));
        }
        let plain = decompress(&self.contents).ok_or(SnapshotError::Compression)?;
        Ok(Cow::Owned(plain))
    }

    /// Encodes the block header, except for its checksum.
    fn head(&self) -> [u8; 8] {
        let size = u32::try_from(self.contents.len()).expect("a block has a bounded size");
        let mut tag = (self.kind as u32) << 24 | self.shard & 0x00ff_ffff;
        if self.is_compressed {
            tag |= COMPRESSED;
        }
        (u64::from(tag) << 32 | u64::from(size)).to_le_bytes()
    }
}

/// Header of an item.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(in super::super) struct SnapshotHeader {
    pub(in super::super) flags: ItemFlags,
    pub(in super::super) key_size: u8,
    pub(in super::super) value_size: u32,
    pub(in super::super) client_flags: u32,
    /// Zero means that the item never expires.
    pub(in super::super) expiry_unix_s: u64,
    pub(in super::super) idle_s: u32,
    pub(in super::super) sequence: u64,
    /// The CAS value that a client assigned, or zero.
    pub(in super::super) assigned_cas: u64,
}

/// Flags and queue of an item.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(in super::super) struct ItemFlags(u8);

impl ItemFlags {
    pub(in super::super) const BINARY_KEY: u8 = 1 << 0;
    pub(in super::super) const STALE: u8 = 1 << 1;
    pub(in super::super) const TOKEN_SENT: u8 = 1 << 2;
    pub(in super::super) const FETCHED: u8 = 1 << 3;
    pub(in super::super) const ACTIVE: u8 = 1 << 4;
    /// The value is on flash, and the snapshot holds only its location.
    pub(in super::super) const ON_FLASH: u8 = 1 << 7;
    const QUEUE_SHIFT: u8 = 5;

    pub(in super::super) const fn of_queue(queue: u8) -> Self {
        Self((queue & 3) << Self::QUEUE_SHIFT)
    }

    pub(in super::super) fn add(&mut self, flag: u8, is_set: bool) {
        if is_set {
            self.0 |= flag;
        }
    }

    pub(in super::super) const fn has(self, flag: u8) -> bool {
        self.0 & flag != 0
    }

    pub(in super::super) const fn queue(self) -> u8 {
        self.0 >> Self::QUEUE_SHIFT & 3
    }
}

impl SnapshotHeader {
    pub(in super::super) fn push(&self, out: &mut Vec<u8>) {
        let mut space = [0; HEAD_SIZE_MAX];
        match postcard::to_slice(self, &mut space) {
            Ok(bytes) => out.extend_from_slice(bytes),
            // A test checks that the largest possible header fits into the buffer.
            Err(_) => debug_assert!(false, "a head fits"),
        }
    }

    /// Parses a header and the key after it. Returns both, and the remaining input.
    pub(super) fn read(input: &[u8]) -> Option<(Self, &[u8], &[u8])> {
        let (head, rest) = postcard::take_from_bytes::<Self>(input).ok()?;
        let key_size = usize::from(head.key_size);
        if !(1..=KEY_SIZE_MAX).contains(&key_size) {
            return None;
        }
        let (key, rest) = rest.split_at_checked(key_size)?;
        Some((head, key, rest))
    }
}

/// Last block of a snapshot.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Trailer {
    /// Unix time.
    pub began_unix_s: u64,
    pub ended_unix_s: u64,
    pub items: u64,
    pub(super) blocks: u64,
    /// CRC-32 over the checksums of all preceding blocks.
    pub(super) checksums: u32,
    /// Largest write sequence number of any shard.
    pub(super) sequence: u64,
    /// Unix time of a delayed flush; zero means none.
    pub(super) flush_at_unix_s: u64,
    /// Per shard, the write sequence number up to which items have been flushed.
    pub(super) flushed: Vec<u64>,
    /// Items with these prefixes have been flushed up to these write sequence numbers.
    #[serde(skip)]
    pub(super) prefixes: Vec<(Box<[u8]>, u64)>,
}

impl Trailer {
    /// Reads the trailer. The position of `input` does not matter.
    pub fn find(input: &mut (impl Read + Seek)) -> Result<Self, SnapshotError> {
        input.seek(SeekFrom::Start(0))?;
        read_magic(input)?;
        let size = input.seek(SeekFrom::End(0))?;
        let at = size.checked_sub(4).ok_or(SnapshotError::Size)?;
        input.seek(SeekFrom::Start(at))?;
        let mut bytes = [0; 4];
        input.read_exact(&mut bytes)?;
        let behind = u64::from(u32::from_le_bytes(bytes));
        let at = at.checked_sub(behind).filter(|at| *at >= MARK_SIZE as u64);
        input.seek(SeekFrom::Start(at.ok_or(SnapshotError::Size)?))?;
        let (block, _) = read_block(input)?;
        // The last four bytes of the file hold the size of the trailer block, which must end right before them.
        let at_end = input.stream_position()? == size - 4;
        if !block.kind.is_end() || !at_end {
            return Err(SnapshotError::Size);
        }
        Self::of(&block)
    }

    fn of(block: &Block) -> Result<Self, SnapshotError> {
        let invalid = |_| SnapshotError::Contents;
        let contents = block.plain_contents()?;
        let (mut end, prefixes): (Self, _) =
            postcard::take_from_bytes(&contents).map_err(invalid)?;
        if block.kind == RecordKind::EndWithPrefixes {
            end.prefixes = postcard::from_bytes(prefixes).map_err(invalid)?;
        }
        if end.sequence > SEQUENCE_MAX || end.ended_unix_s > SEQUENCE_MAX {
            return Err(SnapshotError::Contents);
        }
        Ok(end)
    }
}

/// Writes the blocks of a snapshot.
#[derive(Debug)]
pub(super) struct Blocks {
    /// Complete blocks. The caller writes them and clears the buffer.
    pub(super) ready: Vec<u8>,
    count: u64,
    checksums: crc32fast::Hasher,
}

impl Blocks {
    pub(super) fn new() -> Self {
        Self {
            ready: MAGIC.to_vec(),
            count: 0,
            checksums: crc32fast::Hasher::new(),
        }
    }

    pub(super) fn append(&mut self, block: &Block) {
        let contents = &block.contents;
        debug_assert!(
            contents.len() <= block.kind.size_max(),
            "a block can be read"
        );
        let head = block.head();
        let checksum = checksum(head, contents);
        self.ready.extend_from_slice(&head);
        self.ready.extend_from_slice(&checksum.to_le_bytes());
        self.ready.extend_from_slice(contents);
        self.checksums.update(&checksum.to_le_bytes());
        self.count += 1;
    }

    pub(super) fn end(&mut self, mut end: Trailer) {
        end.blocks = self.count;
        end.checksums = self.checksums.clone().finalize();
        // Serialization can only fail if allocation does, and that aborts the process.
        let mut contents = postcard::to_allocvec(&end).unwrap_or_default();
        let mut kind = RecordKind::End;
        if !end.prefixes.is_empty() {
            kind = RecordKind::EndWithPrefixes;
            contents.extend(postcard::to_allocvec(&end.prefixes).unwrap_or_default());
        }
        let size = contents.len() + BLOCK_HEAD_SIZE;
        self.append(&Block {
            kind,
            shard: 0,
            is_compressed: false,
            contents,
        });
        let size = u32::try_from(size).expect("a block has a bounded size");
        self.ready.extend_from_slice(&size.to_le_bytes());
    }
}

fn checksum(head: [u8; 8], contents: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&head);
    hasher.update(contents);
    hasher.finalize()
}

fn read_magic(input: &mut impl Read) -> Result<(), SnapshotError> {
    let mut magic = [0; MARK_SIZE];
    input.read_exact(&mut magic)?;
    if magic == *MAGIC || EARLIER_MAGICS.contains(&&magic) {
        Ok(())
    } else {
        Err(SnapshotError::Version)
    }
}

fn read_block(input: &mut impl Read) -> Result<(Block, u32), SnapshotError> {
    let (mut head, mut stated) = ([0; 8], [0; 4]);
    input.read_exact(&mut head)?;
    input.read_exact(&mut stated)?;
    let (size, tag) = head.split_at(4);
    let word = |bytes: &[u8]| bytes.iter().rev().fold(0, |n, b| n << 8 | u32::from(*b));
    let size = word(size) as usize;
    let tag = word(tag);
    let kind = RecordKind::ALL.get(((tag & !COMPRESSED) >> 24) as usize);
    let Some(&kind) = kind.filter(|kind| size <= kind.size_max()) else {
        return Err(SnapshotError::Block);
    };
    let mut contents = vec![0; size];
    input.read_exact(&mut contents)?;
    let stated = u32::from_le_bytes(stated);
    if checksum(head, &contents) != stated {
        return Err(SnapshotError::Block);
    }
    let shard = tag & 0x00ff_ffff;
    let block = Block {
        kind,
        shard,
        is_compressed: tag & COMPRESSED != 0,
        contents,
    };
    Ok((block, stated))
}

#[derive(Debug)]
pub struct BlockReader<R> {
    input: R,
    end: Trailer,
    end_at: u64,
    count: u64,
    checksums: crc32fast::Hasher,
}

impl<R: Read + Seek> BlockReader<R> {
    /// Reads the trailer and returns to the first block.
    pub fn new(mut input: R) -> Result<Self, SnapshotError> {
        let end = Trailer::find(&mut input)?;
        let end_at = input.stream_position()?;
        input.seek(SeekFrom::Start(MARK_SIZE as u64))?;
        Ok(Self {
            input,
            end,
            end_at,
            count: 0,
            checksums: crc32fast::Hasher::new(),
        })
    }

    pub fn end(&self) -> &Trailer {
        &self.end
    }

    /// Reads the next block. Returns `None` at the trailer, or an error if blocks were missing. Allocates at most
    /// `BLOCK_SIZE_MAX` bytes for a block of items.
    pub fn next_block(&mut self) -> Result<Option<Block>, SnapshotError> {
        let (block, checksum) = read_block(&mut self.input)?;
        if !block.kind.is_end() {
            self.count += 1;
            self.checksums.update(&checksum.to_le_bytes());
            return Ok(Some(block));
        }
        let is_all = Trailer::of(&block)? == self.end
            && self.input.stream_position()? == self.end_at
            && self.count == self.end.blocks
            && self.checksums.clone().finalize() == self.end.checksums;
        if is_all {
            Ok(None)
        } else {
            Err(SnapshotError::Size)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_head_fits_and_a_usual_one_is_small() {
        let largest = SnapshotHeader {
            flags: ItemFlags(u8::MAX),
            key_size: u8::MAX,
            value_size: u32::MAX,
            client_flags: u32::MAX,
            expiry_unix_s: u64::MAX,
            idle_s: u32::MAX,
            sequence: u64::MAX,
            assigned_cas: u64::MAX,
        };
        let mut out = Vec::new();
        largest.push(&mut out);
        assert!(out.len() <= HEAD_SIZE_MAX && out.len() > 40);
        let usual = SnapshotHeader {
            key_size: 20,
            value_size: 100,
            sequence: 1_000_000,
            ..SnapshotHeader::default()
        };
        out.clear();
        usual.push(&mut out);
        assert!(out.len() <= 12, "{}", out.len());
        assert!(SnapshotHeader::read(&out).is_none(), "its key is missing");
        out.extend_from_slice(&[b'k'; 20]);
        out.extend_from_slice(b"value");
        assert_eq!(
            SnapshotHeader::read(&out),
            Some((usual, &[b'k'; 20][..], &b"value"[..]))
        );
    }

    #[test]
    fn queue_and_flags_do_not_overlap() {
        for queue in 0..4 {
            let mut flags = ItemFlags::of_queue(queue);
            flags.add(ItemFlags::STALE, true);
            flags.add(ItemFlags::ACTIVE, false);
            assert_eq!(flags.queue(), queue);
            assert!(flags.has(ItemFlags::STALE) && !flags.has(ItemFlags::ACTIVE));
        }
    }
}
