//! Runs the inputs in `tests/fuzz/corpus` through their fuzz targets. When an input crashes a target, add it to that
//! directory.

use larder_test_support::corpus::corpus;

use crate::{auth, protocol};

/// Replacement bytes for mutating an input. Each has a special meaning in one of the parsed formats.
const CHANGES: &[u8] = b"\0\n\r ,=:$\x7f\xff";

type Target = fn(&[u8]);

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
