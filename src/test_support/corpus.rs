//! The inputs in `tests/fuzz/corpus`, which the unit tests replay.

use std::fs;
use std::path::Path;

/// The inputs of one fuzz target.
pub fn corpus(target: &str) -> Vec<Vec<u8>> {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fuzz/corpus");
    let files = fs::read_dir(corpus.join(target)).expect("the corpus");
    let inputs: Vec<_> = files
        .map(|file| fs::read(file.expect("an entry").path()).expect("an input"))
        .collect();
    assert!(!inputs.is_empty(), "{target}");
    inputs
}
