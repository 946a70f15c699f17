//! Fuzz target for snapshots, also called by unit tests.

use std::sync::LazyLock;

use super::compression::decompress;
use super::format::{
    BLOCK_SIZE, BLOCK_SIZE_MAX, Block, BlockHead, BlockTally, MAGIC, RecordKind, Source, Trailer,
};
use super::in_memory::{read, write};
use crate::compress::SharedDictionaries;
use crate::index::scan::ScanCursor;
use crate::item::ItemHeader;
use crate::testing::{self, NOW};
use crate::{Put, PutMode, Store};

/// The kind of a block, whether it is compressed, and its contents.
pub(super) type RawBlock<'c> = (RecordKind, bool, &'c [u8]);

type PlainBlock = (RecordKind, Vec<u8>);

/// The source and the plain blocks of a snapshot that has values in every form.
static VALID: LazyLock<(Source, Vec<PlainBlock>)> = LazyLock::new(|| {
    let file = write(&store_with_all_forms(), NOW);
    let end = Trailer::find(&mut std::io::Cursor::new(&file)).expect("a trailer");
    let mut input = &file[MAGIC.len()..usize::try_from(end.at).expect("a small file")];
    let mut blocks = Vec::new();
    while !input.is_empty() {
        let mut block = Block::default();
        block.read(&mut input).expect("a block");
        blocks.push((
            block.kind,
            block.plain_contents().expect("contents").into_owned(),
        ));
    }
    (end.source.expect("a source"), blocks)
});

/// Has one shard, and seven items: plain, with a dictionary, and in blocks, both small and in parts.
pub(super) fn store_with_all_forms() -> Store {
    let store = Store::new(&testing::config(8)).expect("a store");
    let text = |count: u32| -> Vec<u8> {
        let line = |number: u32| {
            format!(
                "<li id={}>item</li>\n",
                number.wrapping_mul(0x9e37_79b9) >> 8
            )
        };
        (0..count)
            .flat_map(|number| line(number).into_bytes())
            .collect()
    };
    store.compress_with(text(40));
    for (key, count) in [("tiny", 1), ("small", 9), ("other", 30)] {
        store.put_compressed(&store.key(key.as_bytes()), &Put::SET, &text(count), NOW);
    }
    for (key, count) in [("block", 200), ("blocks", 3000), ("parts", 16_000)] {
        let key = store.key(key.as_bytes());
        store.put(&key, &Put::SET, &text(count), NOW);
        store.compress_large(&key, NOW);
        for mode in [PutMode::Append, PutMode::Prepend] {
            store.put(&key, &Put { mode, ..Put::SET }, b"plain", NOW);
        }
    }
    store.put(&store.key(b"plain"), &Put::SET, &text(3000), NOW);
    assert_eq!(store.totals().compressed_items, 5);
    store
}

/// Uses arbitrary bytes as a whole snapshot, as the contents of blocks with valid checksums, and as changes to a valid
/// snapshot. Nothing may panic, also not a get, and the store must stay consistent.
pub fn snapshot(input: &[u8]) {
    let store = Store::new(&testing::config(8)).expect("a store");
    if input.first().is_some_and(|byte| byte % 4 == 0) {
        store.set_compression(0, SharedDictionaries::Allowed);
    }
    let (source, valid) = &*VALID;
    let mut changed = valid.clone();
    for &[which, low, high, byte] in input.as_chunks().0.iter().take(1 + input.len() % 4) {
        let (_, contents) = &mut changed[usize::from(which) % valid.len()];
        // Most changes go to the start of a block, where the headers are.
        let at = usize::from(u16::from_le_bytes([low, high])) << (which >> 7) >> (which & 0xe);
        let size = contents.len();
        contents[at % size] = byte;
    }
    let changed: Vec<_> = changed
        .iter()
        .map(|(kind, contents)| (*kind, false, &contents[..]))
        .collect();
    let _ = read(&store, &file_of(&changed, Some(source)), NOW);

    let _ = read(&store, input, NOW);
    let input = &input[..input.len().min(BLOCK_SIZE)];
    assert!(decompress(input).is_none_or(|plain| plain.capacity() <= BLOCK_SIZE_MAX));
    let (first, rest) = input.split_at(input.len() / 2);
    for blocks in [
        &[(RecordKind::Items, false, input)][..],
        &[(RecordKind::Items, true, input)],
        &[(RecordKind::Begin, false, input)],
        &[
            (RecordKind::Begin, false, first),
            (RecordKind::Rest, false, rest),
        ],
    ] {
        for source in [None, Some(source)] {
            let _ = read(&store, &file_of(blocks, source), NOW);
        }
    }
    store.check();
    get_all(&store);
}

fn get_all(store: &Store) {
    let mut keys = Vec::new();
    let mut cursor = ScanCursor::default();
    while let Some(slot) = store.slots.get(cursor.shard()) {
        let items = &slot.inspect().items;
        items.scan_bucket(&mut cursor, |handle| {
            let chunk = items.chunk(handle);
            keys.push(ItemHeader::read(chunk).key(chunk).to_vec());
        });
    }
    for key in keys {
        let _ = testing::fetch(store, &key, NOW, |hit| testing::value_of(hit));
    }
}

/// A snapshot of one shard, with valid checksums. Without a source, its items have the format of version 3.
pub(super) fn file_of(blocks: &[RawBlock<'_>], source: Option<&Source>) -> Vec<u8> {
    let mut file = MAGIC.to_vec();
    for &(kind, is_compressed, contents) in blocks {
        file.extend(BlockHead::encode(kind, 0, is_compressed, contents));
        file.extend_from_slice(contents);
    }
    let mut tally = BlockTally::default();
    tally.add(&file[MAGIC.len()..]);
    let end = Trailer {
        ended_unix_s: NOW.unix_s.unsigned_abs(),
        flushed: vec![0],
        source: source.cloned(),
        ..Trailer::default()
    };
    file.extend(end.encode(&tally));
    file
}
