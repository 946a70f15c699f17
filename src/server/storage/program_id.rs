//! Tells builds of larderd apart, because a warm restart trusts the index in the memory file only if the same build has
//! saved it. The version is not enough: builds from different commits can have the same one.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader};
use std::sync::LazyLock;

/// The version and a checksum of the running program. If the program cannot be read, no other process has this value.
pub(super) static PROGRAM_ID: LazyLock<String> = LazyLock::new(|| {
    // This link leads to the running program even after an upgrade has replaced its file.
    let checksum = File::open("/proc/self/exe").and_then(checksum);
    let checksum = checksum.unwrap_or_else(|_| RandomState::new().hash_one(0));
    format!("{}+{checksum:x}", crate::VERSION)
});

/// The size and the CRC-32 of a file.
fn checksum(file: File) -> io::Result<u64> {
    let size = file.metadata()?.len();
    let mut reader = BufReader::with_capacity(64 << 10, file);
    let mut crc = crc32fast::Hasher::new();
    loop {
        let part = reader.fill_buf()?;
        if part.is_empty() {
            return Ok((size << u32::BITS) | u64::from(crc.finalize()));
        }
        crc.update(part);
        let part_size = part.len();
        reader.consume(part_size);
    }
}
