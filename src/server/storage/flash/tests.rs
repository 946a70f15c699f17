//! Tests that drive the flash writer step by step, without its thread.

use super::writer::FlashWriter;
use super::*;
use crate::config::flash::FlashFile;
use crate::store::Put;
use crate::store::testing::{NOW, fetch};

#[test]
fn the_oldest_values_go_first_when_the_file_is_full() {
    /// Values of 4,000 bytes: 32 MB.
    const KEY_COUNT: usize = 8_000;
    let directory = tempfile::tempdir().unwrap();
    let mut config = Config::default();
    config.store.memory_limit = 8 << 20;
    config.flash.page_size = 2 << 20;
    // Nearly all pages are fragmented.
    config.flash.tuning.max_frag = 0.99;
    let file = format!("{}:24m", directory.path().join("flash").display());
    config.flash.files = vec![FlashFile::parse(&file).unwrap()];
    let shared = Arc::new(Shared::in_process(config).unwrap());
    let store = &shared.store;
    let parts = FlashReader::open(shared.settings.at_startup(), None, store);
    let parts = parts.unwrap().unwrap();
    let tier = parts.tier;
    let files = parts.files;
    let mut writer = FlashWriter::new(Arc::clone(&shared), tier, files, parts.lease);

    let mut written_at = vec![0; KEY_COUNT];
    let mut random = 1_u64;
    for at in 0..30_000 {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        // Write each key once, then overwrite random keys.
        let number = match at {
            ..KEY_COUNT => at,
            _ => usize::try_from(random >> 11).unwrap() % KEY_COUNT,
        };
        let key = format!("{number}");
        store.put(&store.key(key.as_bytes()), &Put::SET, &[b'v'; 4000], NOW);
        written_at[number] = at;
        // One call to `step` moves at most 32 values to flash.
        if at % 30 == 0 {
            writer.step(NOW);
        }
    }
    let mut keys: Vec<_> = (0..KEY_COUNT).collect();
    keys.sort_by_key(|number| written_at[*number]);
    for number in &keys[KEY_COUNT / 2..] {
        let key = format!("{number}");
        let hash = store.hash(key.as_bytes());
        let is_on_flash = store
            .flash_place(key.as_bytes(), hash, false, NOW)
            .is_some();
        let is_there = is_on_flash || fetch(store, key.as_bytes(), NOW, |_| ()).is_ok();
        assert!(is_there, "written at {}", written_at[*number]);
    }
}
