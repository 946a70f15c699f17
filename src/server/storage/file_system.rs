//! Recognizes the kinds of file systems that need their own treatment.

use std::io;
use std::path::Path;

use rustix::fs::{StatFs, major, minor};

/// The types that `statfs` reports for SMB 1, and for later versions.
const SMB: [u32; 2] = [0xff53_4d42, 0xfe53_4d42];

/// The types of tmpfs, ramfs and hugetlbfs.
const MEMORY: [u32; 3] = [0x0102_1994, 0x8584_58f6, 0x9584_58f6];

/// Whether the contents of this file or directory vanish with the power. Those of a DAX file system do not.
pub(super) fn is_in_memory(path: &Path) -> io::Result<bool> {
    if has_type(rustix::fs::statfs(path)?, &MEMORY) {
        return Ok(true);
    }
    let device = rustix::fs::stat(path)?.st_dev;
    let link = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    Ok(std::fs::read_link(link).is_ok_and(|device| is_ram_disk(&device.to_string_lossy())))
}

fn is_ram_disk(path_in_sysfs: &str) -> bool {
    ["/virtual/block/ram", "/virtual/block/zram"]
        .iter()
        .any(|driver| path_in_sysfs.contains(driver))
}

pub(super) fn is_smb(system: StatFs) -> bool {
    has_type(system, &SMB)
}

fn has_type(system: StatFs, types: &[u32]) -> bool {
    // The size and the sign of this field depend on the platform.
    let found = i128::from(system.f_type) & i128::from(u32::MAX);
    types.iter().any(|known| i128::from(*known) == found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ram_disks_are_in_memory_and_persistent_memory_is_not() {
        for (device, expected) in [
            ("virtual/block/ram0", true),
            ("virtual/block/ram0/ram0p1", true),
            ("virtual/block/zram3", true),
            ("virtual/block/loop0", false),
            (
                "platform/e820_pmem/ndbus0/region0/namespace0.0/block/pmem0",
                false,
            ),
            ("pci0000:00/0000:00:04.0/nvme/nvme0/nvme0n1", false),
        ] {
            assert_eq!(
                is_ram_disk(&format!("../../devices/{device}")),
                expected,
                "{device}"
            );
        }
    }
}
