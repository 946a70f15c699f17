//! Finds data in large files that consist mostly of holes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

/// Returns the offset of the first non-zero byte at or after `at`.
pub(crate) fn first_data(file: &File, mut at: u64) -> io::Result<Option<u64>> {
    let mut bytes = vec![0; 1 << 20];
    loop {
        match seek(file, SeekFrom::Data(at)) {
            Ok(data) => at = data,
            Err(Errno::NXIO) => return Ok(None),
            // Some file systems cannot skip holes.
            Err(_) => {}
        }
        let count = file.read_at(&mut bytes, at)?;
        if count == 0 {
            return Ok(None);
        }
        if let Some(index) = bytes[..count].iter().position(|byte| *byte != 0) {
            return Ok(Some(at + index as u64));
        }
        at += count as u64;
    }
}
