//! Runs the inputs in `tests/fuzz/corpus` through their fuzz targets. When an input crashes a target, add it to that
//! directory.

use std::fs;
use std::path::Path;

use crate::{auth, protocol, store};

/// Replacement bytes for mutating an input. Each has a special meaning in one of the parsed formats.
const CHANGES: &[u8] = b"\0\n\r ,=:$\x7f\xff";

type Target = fn(&[u8]);

fn corpus(target: &str) -> Vec<Vec<u8>> {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus");
    let files = fs::read_dir(corpus.join(target)).unwrap();
    let inputs: Vec<_> = files
        .map(|file| fs::read(file.unwrap().path()).unwrap())
        .collect();
    assert!(!inputs.is_empty(), "{target}");
    inputs
}

#[test]
fn parsers_take_the_corpus_whole_cut_and_with_changed_bytes() {
    let targets: [(&str, Target); 3] = [
        ("auth", auth::fuzz::text),
        ("binary", protocol::fuzz::packets),
        ("text", protocol::fuzz::text),
    ];
    for (name, target) in targets {
        for input in corpus(name) {
            target(&input);
            for at in 0..input.len() {
                target(&input[..at]);
                let mut changed = input.clone();
                for &byte in CHANGES {
                    changed[at] = byte;
                    target(&changed);
                }
            }
        }
    }
}

#[test]
fn the_store_takes_the_corpus() {
    for input in corpus("snapshot") {
        store::snapshot::fuzz::snapshot(&input);
    }
    for input in corpus("store") {
        for compress in [false, true] {
            let config = store::StoreConfig {
                compress,
                ..store::testing::config(4)
            };
            store::model::fuzz_store(&config, &input);
        }
    }
}
