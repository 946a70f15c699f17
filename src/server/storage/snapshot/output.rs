//! The file of a new snapshot. Threads take their places in it one after the other, and then encrypt and write at the
//! same time.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{Advice, fadvise};

use super::super::encryption::{Part, StorageSecret, head_of};
use super::super::store_lease::StoreLease;
use crate::encryption::Cipher;
use crate::store::snapshot::{BlockTally, MAGIC};
use crate::util::atomic_file::AtomicFile;

/// Bytes written between two syncs. The page cache has up to twice as many, which count against a container's memory.
const SYNC_SIZE: u64 = 8 << 20;

pub(super) const MODE: u32 = 0o600;

pub(super) struct SnapshotOutput<'s> {
    lease: &'s StoreLease,
    new: AtomicFile,
    cipher: Option<Cipher>,
    end: Mutex<End>,
    /// Is locked after `end`, so no thread adds anything while a second sync waits for the first.
    syncing: Mutex<()>,
}

/// The end of the file. Whoever has locked it adds the next blocks.
#[derive(Default)]
pub(super) struct End {
    pub(super) tally: BlockTally,
    /// Without encryption.
    size: u64,
    /// Unused without encryption.
    part: Part,
}

/// Bytes that have their place in the file.
#[must_use]
pub(super) struct Placed<'b> {
    at: u64,
    bytes: &'b [u8],
    /// With encryption, these are written instead.
    parts: Vec<Part>,
    /// Set if the file must be synced after these bytes.
    sync: Option<MutexGuard<'b, ()>>,
}

impl<'s> SnapshotOutput<'s> {
    /// Every snapshot begins as the temporary file of `path`, so that the next start finds what a crash has left. It is
    /// renamed to `target`.
    pub(super) fn new(
        path: &Path,
        target: &Path,
        secret: Option<&StorageSecret>,
        lease: &'s StoreLease,
    ) -> io::Result<Self> {
        let mut new = AtomicFile::begin(path, MODE)?;
        target.clone_into(&mut new.path);
        let cipher = secret.map(StorageSecret::new_cipher).transpose()?;
        if let Some(cipher) = &cipher {
            new.file.write_all_at(&head_of(cipher), 0)?;
        }
        let output = Self {
            lease,
            new,
            cipher,
            end: Mutex::default(),
            syncing: Mutex::default(),
        };
        output.write(output.place(&mut output.lock(), MAGIC))?;
        Ok(output)
    }

    pub(super) fn file(&self) -> &File {
        &self.new.file
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, End> {
        self.end.lock()
    }

    pub(super) fn place_blocks<'b>(&'b self, end: &mut End, blocks: &'b [u8]) -> Placed<'b> {
        end.tally.add(blocks);
        self.place(end, blocks)
    }

    fn place<'b>(&'b self, end: &mut End, bytes: &'b [u8]) -> Placed<'b> {
        let at = end.size;
        end.size += bytes.len() as u64;
        let parts = if self.cipher.is_some() {
            end.part.add(bytes)
        } else {
            Vec::new()
        };
        let sync = (at / SYNC_SIZE != end.size / SYNC_SIZE).then(|| self.syncing.lock());
        Placed {
            at,
            bytes,
            parts,
            sync,
        }
    }

    pub(super) fn write(&self, placed: Placed<'_>) -> io::Result<()> {
        let Placed {
            at,
            bytes,
            parts,
            sync,
        } = placed;
        let file = &self.new.file;
        self.lease.during_io(|| {
            match &self.cipher {
                Some(cipher) => parts
                    .into_iter()
                    .try_for_each(|part| part.write(cipher, file))?,
                None => file.write_all_at(bytes, at)?,
            }
            if sync.is_some() {
                file.sync_data()?;
                // Nothing reads the file before the next start. This is only a hint.
                let _ = fadvise(file, 0, None, Advice::DontNeed);
            }
            Ok(())
        })
    }

    /// Ends the file, and returns it with its size. `replace` must put it in the place of the old one.
    pub(super) fn finish(
        self,
        trailer: &[u8],
        replace: impl FnOnce(AtomicFile) -> io::Result<File>,
    ) -> io::Result<(File, u64)> {
        self.write(self.place(&mut self.lock(), trailer))?;
        let end = self.end.into_inner();
        self.lease.during_io(|| {
            if let Some(cipher) = &self.cipher {
                end.part.write(cipher, &self.new.file)?;
            }
            self.new.file.sync_data()
        })?;
        // Rename the file in a separate `during_io` call. If the sync above hangs and shutdown gives up on this thread,
        // the first `during_io` never returns, so the old snapshot is not replaced.
        self.lease.during_io(|| Ok((replace(self.new)?, end.size)))
    }
}
