//! Fuzz target for snapshots, also called by unit tests.

use std::io::Cursor;

use larder_base::time::Now;

use super::super::{Store, testing};
use super::compression::{Contents, decompress};
use super::format::{BLOCK_SIZE, BLOCK_SIZE_MAX, Block, Blocks, RecordKind};
use super::{BlockReader, Restorer, SnapshotError, TimeShift, Trailer};
use crate::compress::codec::blocks::CopiedBlock;

const NOW: Now = Now {
    uptime_s: 100,
    unix_s: 1_700_000_000,
};

/// Loads arbitrary bytes, both as a whole snapshot and as the payload of blocks with valid checksums, plain and
/// compressed. Nothing may panic, and the store must stay consistent.
pub fn snapshot(input: &[u8]) {
    let store = Store::new(&testing::config(4)).expect("a store");
    let _ = read(&store, input);
    let input = &input[..input.len().min(BLOCK_SIZE)];
    let (first, rest) = input.split_at(input.len() / 2);
    let (second, third) = rest.split_at(rest.len() / 2);
    let block = |kind, is_compressed, contents: &[u8]| Block {
        kind,
        shard: 0,
        is_compressed,
        contents: contents.to_vec(),
    };
    let large = [
        block(RecordKind::Begin, false, first),
        block(RecordKind::Rest, false, second),
        block(RecordKind::Rest, true, &compress(third)),
    ];
    read_blocks(&store, &large);
    let damaged = damage(compress(input), input);
    for kind in [RecordKind::Begin, RecordKind::Items] {
        let shard = u32::from(input.first().copied().unwrap_or(0) & 1);
        read_blocks(
            &store,
            &[Block {
                shard,
                ..block(kind, false, input)
            }],
        );
    }
    for contents in [input, &damaged] {
        assert!(decompress(contents).is_none_or(|plain| plain.capacity() <= BLOCK_SIZE_MAX));
        read_blocks(&store, &[block(RecordKind::Items, true, contents)]);
    }
    store.check();
}

/// Compresses bytes as if their middle were part of a compressed value, and checks the result.
fn compress(plain: &[u8]) -> Vec<u8> {
    let (first, rest) = plain.split_at(plain.len() / 3);
    let (middle, last) = rest.split_at(rest.len() / 2);
    let mut contents = Contents::default();
    contents.plain.extend_from_slice(first);
    contents.push_compressed(CopiedBlock {
        bytes: lz4_flex::block::compress(middle),
        plain_size: middle.len(),
        wanted: 0..middle.len(),
    });
    contents.plain.extend_from_slice(last);
    let compressed = contents.compress();
    assert_eq!(decompress(&compressed).as_deref(), Some(plain));
    compressed
}

/// Changes one byte, which the end of the input selects.
fn damage(mut bytes: Vec<u8>, input: &[u8]) -> Vec<u8> {
    if let [.., low, high, mask] = *input {
        let at = usize::from(u16::from_le_bytes([low, high])) % bytes.len();
        bytes[at] ^= mask;
    }
    bytes
}

fn read_blocks(store: &Store, blocks: &[Block]) {
    let _ = read(store, &file_of(blocks));
}

/// A snapshot of one shard, with valid checksums.
pub(super) fn file_of(blocks: &[Block]) -> Vec<u8> {
    let mut file = Blocks::new();
    for block in blocks {
        file.append(block);
    }
    file.end(Trailer {
        flushed: vec![0],
        ..Trailer::default()
    });
    file.ready
}

/// Loads a snapshot into a store as the server does, but on a single thread.
pub fn read(store: &Store, bytes: &[u8]) -> Result<super::Restored, SnapshotError> {
    let mut blocks = BlockReader::new(Cursor::new(bytes))?;
    let shift = TimeShift::new(blocks.end(), NOW);
    store.begin_restore(&shift, 0);
    let mut restorer = Restorer::new(store, &shift);
    while let Some(block) = blocks.next_block()? {
        if let Err(error) = restorer.take(&block, NOW) {
            let _ = restorer.finish();
            return Err(error);
        }
    }
    let restored = restorer.finish()?;
    store.end_restore_of(&shift, NOW);
    Ok(restored)
}
