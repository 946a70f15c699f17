//! Runs tests of this program again as on a kernel with pages of 64 KiB.
//!
//! `large_pages.c` is preloaded into the tests and the servers that they start.

use std::process::Command;

/// Runs the tests whose names contain one of `names`, with fewer random operations. Panics if one fails.
pub fn run_with_large_pages(names: &[&str]) {
    let folder = tempfile::tempdir().expect("a folder");
    let library = folder.path().join("large_pages.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/large_pages.c");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).arg(&library);
    let compiled = compiler.arg(source).status().expect("a C compiler");
    assert!(compiled.success(), "{compiler:?}");

    let mut tests = Command::new(std::env::current_exe().expect("this program"));
    tests.args(names).env("LD_PRELOAD", &library);
    let output = tests.env("PROPTEST_CASES", "1").env_remove("LARDER_SCALE");
    let output = output.output().expect("the tests");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert!(!text.contains("running 0 tests"), "{names:?}");
}
