//! Libraries for `LD_PRELOAD`, which imitate clocks, disks and file systems.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use super::path_text;

/// `REAL(f)` is the function that a library replaces.
const PRELUDE: &str = "
#define _GNU_SOURCE
#include <dlfcn.h>
#define REAL(f) ((__typeof__(f) *)dlsym(RTLD_NEXT, #f))
";

/// Compiles C code into a library in this directory, and returns its path. Needs `cc`.
pub(crate) fn compile(directory: &Path, source: &str) -> String {
    let library = directory.join("preload.so");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-x", "c", "-", "-o"]);
    let compiler = compiler.arg(&library).stdin(Stdio::piped()).spawn();
    let mut compiler = compiler.expect("a compiler");
    let input = compiler.stdin.take().expect("a pipe");
    write!({ input }, "{PRELUDE}{source}").expect("a reader");
    assert!(compiler.wait().expect("a child").success());
    path_text(&library).to_owned()
}
