//! Anonymous memory that costs only the pages that have been written.

use std::io;

use memmap2::{Advice, MmapMut};

/// Maps `size` zeroed bytes that never get huge pages.
///
/// Where transparent huge pages are `always`, as on Debian, the kernel fills every aligned range of 2 MiB in which one
/// page is in use. A table that is mostly empty would then take its full size. So would small mappings, because the
/// kernel merges adjacent ones. Memory from the allocator cannot be protected from that.
pub fn map_sparse(size: usize) -> io::Result<MmapMut> {
    let memory = MmapMut::map_anon(size)?;
    // This fails only if the kernel has no huge pages.
    let _ = memory.advise(Advice::NoHugePage);
    Ok(memory)
}
