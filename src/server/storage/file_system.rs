//! Recognizes the kinds of file systems that need their own treatment.

use rustix::fs::StatFs;

/// The types that `statfs` reports for SMB 1, and for later versions.
const SMB: [u32; 2] = [0xff53_4d42, 0xfe53_4d42];

pub(super) fn is_smb(system: StatFs) -> bool {
    has_type(system, &SMB)
}

fn has_type(system: StatFs, types: &[u32]) -> bool {
    // The size and the sign of this field depend on the platform.
    let found = i128::from(system.f_type) & i128::from(u32::MAX);
    types.iter().any(|known| i128::from(*known) == found)
}
