//! Recognizes the files that memcached leaves on a volume: its extstore file, and the memory file of `-e`.
//!
//! larderd never overwrites a file of another program, but it has to start where memcached ran before with the same
//! options. Neither file has a magic number, so they are recognized by the item headers in them. This is the header of
//! a 64-bit memcached 1.5 or 1.6, in the byte order of the host:
//!
//! ```text
//!    0              24      32           36   38      40           41         42   48
//!    +--------------+-------+------------+----+-------+------------+----------+----+-------+-----+---+-------+
//!    | 3 list links | times | value size | .. | flags | slab class | key size | .. | [CAS] | key | . | value |
//!    +--------------+-------+------------+----+-------+------------+----------+----+-------+-----+---+-------+
//! ```
//!
//! Four bytes of client flags may precede the value. The value ends with CR LF, which its size includes.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::{major, minor};
use rustix::process::{Flock, FlockType, fcntl_getlk};

use super::sparse_file::first_data;
use crate::protocol::key;
use crate::protocol::tokens::CRLF;

/// Size of a slab page. Pages and write buffers of extstore are multiples of it.
const PAGE_SIZE: u64 = 1 << 20;

const HEADER_SIZE: usize = 48;

/// An 8-byte CAS follows the header.
const FLAG_CAS: u16 = 1 << 1;

/// Four bytes of client flags precede the value.
const FLAG_CLIENT_FLAGS: u16 = 1 << 8;

/// memcached 1.6 defines the lowest 13 flags.
const FLAGS_DEFINED: u16 = (1 << 13) - 1;

/// The upper two bits of the slab class byte name an LRU queue.
const CLASS_BITS: u8 = 0x3f;

/// Addresses at which a 64-bit Linux maps files.
const MAPPED_ADDRESSES: std::ops::Range<u64> = 1 << 32..1 << 57;

/// The first section of the FILE.meta that memcached writes, and the start of its first entry.
const META_START: &[u8] = b"Tmain\nK";

struct MemcachedHeader([u8; HEADER_SIZE]);

impl MemcachedHeader {
    fn read(file: &File, at: u64) -> io::Result<Self> {
        read_array(file, at).map(Self)
    }

    fn field<const SIZE: usize>(&self, at: usize) -> [u8; SIZE] {
        std::array::from_fn(|index| self.0[at + index])
    }

    fn links(&self) -> [u64; 3] {
        [0, 8, 16].map(|at| u64::from_ne_bytes(self.field(at)))
    }

    fn value_size(&self) -> u64 {
        u32::from_ne_bytes(self.field(32)).into()
    }

    fn flags(&self) -> u16 {
        u16::from_ne_bytes(self.field(38))
    }

    fn key_size(&self) -> u8 {
        self.0[41]
    }

    fn has_valid_flags_and_class(&self) -> bool {
        self.flags() & !FLAGS_DEFINED == 0 && self.0[40] & CLASS_BITS != 0
    }

    /// Size of the item, from the start of this header to the end of the value.
    fn item_size(&self) -> u64 {
        let optional = |flag: u16, size: u64| if self.flags() & flag == 0 { 0 } else { size };
        let key_end = HEADER_SIZE as u64 + optional(FLAG_CAS, 8) + u64::from(self.key_size());
        key_end + 1 + optional(FLAG_CLIENT_FLAGS, 4) + self.value_size()
    }
}

fn read_array<const SIZE: usize>(file: &File, at: u64) -> io::Result<[u8; SIZE]> {
    let mut bytes = [0; SIZE];
    file.read_exact_at(&mut bytes, at)?;
    Ok(bytes)
}

/// Logs that larderd is about to replace one of these files.
pub(crate) fn warn_replaced(path: &Path) {
    log::warn!(
        "replacing the file that memcached left; larderd cannot read its items and starts empty  file={}",
        path.display()
    );
}

/// Checks whether this is an extstore file with at least one item.
///
/// memcached fills the pages of the file in any order, and each write buffer begins with a complete item.
pub(crate) fn is_extstore_file(file: &File) -> io::Result<bool> {
    let Some(data) = first_data(file, 0)? else {
        return Ok(false);
    };
    let at = data - data % PAGE_SIZE;
    let is_item = MemcachedHeader::read(file, at).and_then(|header| {
        Ok(header.has_valid_flags_and_class()
            && key::is_size(header.key_size().into())
            && header.value_size() >= 2
            && read_array::<2>(file, at + header.item_size() - 2)? == CRLF)
    });
    match is_item {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        other => other,
    }
}

/// Fails if a running memcached uses this extstore file. It holds a POSIX record lock, which `flock` ignores.
///
/// Must be called before larderd locks the file, because NFS turns that lock into a record lock.
pub(crate) fn check_extstore_unused(path: &Path) -> io::Result<()> {
    let is_locked = |file: File| {
        let conflicting_lock = fcntl_getlk(file, &Flock::from(FlockType::WriteLock));
        matches!(conflicting_lock, Ok(Some(_)))
    };
    if path.is_file() && File::open(path).is_ok_and(is_locked) {
        let text =
            "memcached or another process uses this file; stop that process or use another name";
        return Err(io::Error::new(ErrorKind::ResourceBusy, text));
    }
    Ok(())
}

/// Fails if a running memcached uses this memory file.
///
/// memcached does not lock the file, so this looks for its mapping in `/proc`. That misses a process in another PID
/// namespace, and one that larderd's user may not inspect.
pub(crate) fn check_memory_file_unused(file: &File) -> io::Result<()> {
    let file = file.metadata()?;
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    match pids.find(|pid| is_mapped_by(*pid, &file)) {
        None => Ok(()),
        Some(pid) => Err(io::Error::new(
            ErrorKind::ResourceBusy,
            format!(
                "memcached or another process (pid {pid}) uses this file; stop that process or use another name"
            ),
        )),
    }
}

/// Whether the process has a shared, writable mapping of the file.
fn is_mapped_by(pid: u32, file: &Metadata) -> bool {
    let maps = fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    let file_device = format!("{:02x}:{:02x}", major(file.dev()), minor(file.dev()));
    // On btrfs and overlayfs, `maps` can show another device than `stat` does.
    let is_same_file = |path: &str| {
        let mapped = fs::metadata(format!("/proc/{pid}/root{}", path.trim_start()));
        mapped.is_ok_and(|mapped| (mapped.dev(), mapped.ino()) == (file.dev(), file.ino()))
    };
    String::from_utf8_lossy(&maps).lines().any(|line| {
        let fields: Vec<&str> = line.splitn(6, ' ').collect();
        let [_range, "rw-s", _offset, device, inode, path] = fields[..] else {
            return false;
        };
        inode.parse() == Ok(file.ino()) && (device == file_device || is_same_file(path))
    })
}

/// Checks whether `file` and `meta` are the FILE and FILE.meta of `memcached -e FILE`.
///
/// memcached writes FILE.meta only when it is stopped with SIGUSR1. Without it, FILE has to be recognized by its slab
/// pages.
pub(crate) fn is_memory_file(file: &File, meta: &Path) -> io::Result<bool> {
    let size = file.metadata()?.len();
    if !size.is_multiple_of(PAGE_SIZE) {
        return Ok(false);
    }
    let mut meta_start = Vec::new();
    if meta.exists() {
        let mut start = File::open(meta)?.take(META_START.len() as u64);
        start.read_to_end(&mut meta_start)?;
    }
    if meta_start == META_START {
        return Ok(true);
    }
    // A full disk or a kill during shutdown leaves a truncated FILE.meta.
    let is_missing_or_truncated = META_START.starts_with(&meta_start);
    Ok(is_missing_or_truncated && size > 0 && has_only_slab_pages(file, size)?)
}

/// Whether the file looks like memcached's slab memory. Each slab page must begin with an item header, or with zeros if
/// it is unused. The list pointers in those headers must span less than the file size, as addresses in one mapping of
/// the file do. If there are fewer than two pointers, the file must be all zeros.
fn has_only_slab_pages(file: &File, size: u64) -> io::Result<bool> {
    let mut links = Vec::new();
    for page in 0..size / PAGE_SIZE {
        let header = MemcachedHeader::read(file, page * PAGE_SIZE)?;
        if header.0 == [0; HEADER_SIZE] {
            continue;
        }
        if !header.has_valid_flags_and_class() {
            return Ok(false);
        }
        links.extend(header.links().into_iter().filter(|link| *link != 0));
    }
    links.sort_unstable();
    match links[..] {
        [lowest, .., highest] => Ok(MAPPED_ADDRESSES.contains(&lowest) && highest - lowest < size),
        _ => Ok(first_data(file, 0)?.is_none()),
    }
}
