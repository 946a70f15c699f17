//! Decides how a snapshot is decrypted, and whether an unencrypted one may be read.
//!
//! With a key, an unencrypted snapshot is refused, because whoever can write the file could otherwise plant values.
//! larderd then does not start, as with a wrong key. Starting empty would lose the items, and leave their plain text on
//! the disk as a preserved snapshot.
//!
//! While a process serves, its snapshot is an empty file. That file announces the key of the final snapshot in an
//! extended attribute, so that `--check-config` finds a mismatch before the restart does.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

use super::super::encryption::cipher_of;
use super::super::lock::lock_holder;
use crate::config::Config;
use crate::config::date::Date;
use crate::encryption::{Cipher, KeyId, StorageSecret};
use crate::store::snapshot::{MARK_SIZE, is_snapshot};
use crate::util::atomic_file;

/// Its value is the id of the key, or empty without one.
const KEY_ATTRIBUTE: &str = "user.larder.key";

pub(super) struct SnapshotKey {
    pub(super) secret: Option<Arc<StorageSecret>>,
    /// Decided once, so that a start cannot pass the check before midnight and fail to load after it.
    accepts_unencrypted: bool,
}

impl SnapshotKey {
    pub(super) fn new(config: &Config, secret: Option<Arc<StorageSecret>>) -> Self {
        let today = Date::of(SystemTime::now());
        let is_converting = config
            .snapshot_unencrypted_until
            .is_some_and(|last| today <= last);
        Self {
            accepts_unencrypted: secret.is_none() || is_converting,
            secret,
        }
    }

    /// Returns `None` if the file can be read without decryption. Fails if it belongs to another program, or does not
    /// match the key.
    pub(super) fn cipher_of(&self, file: &File) -> io::Result<Option<Cipher>> {
        if let Some(cipher) = cipher_of(file, self.secret.as_deref())? {
            return Ok(Some(cipher));
        }
        let mut mark = [0; MARK_SIZE];
        let size = file.read_at(&mut mark, 0)?;
        if size > 0 && !is_snapshot(&mark[..size]) {
            return Err(io::Error::other(atomic_file::FOREIGN));
        }
        if size > 0 {
            self.check_unencrypted()?;
        }
        Ok(None)
    }

    /// Does nothing on a file system without extended attributes.
    pub(super) fn announce(&self, emptied: &File) {
        let id = match self.secret.as_deref().map(StorageSecret::new_cipher) {
            Some(Ok(cipher)) => cipher.id.to_bytes(),
            Some(Err(_)) => return,
            None => Vec::new(),
        };
        let _ = fsetxattr(emptied, KEY_ATTRIBUTE, &id, XattrFlags::empty());
    }

    /// Fails unless this key can read the snapshot that a running process will write in place of the emptied file.
    pub(super) fn check_announced(&self, emptied: &File, path: &Path) -> io::Result<()> {
        let mut id = [0; KeyId::SIZE];
        let Ok(size) = fgetxattr(emptied, KEY_ATTRIBUTE, &mut id) else {
            return Ok(());
        };
        let checked = match KeyId::from_bytes(&id[..size]) {
            Some(id) => StorageSecret::find_cipher(self.secret.as_deref(), &id).map(drop),
            None => self.check_unencrypted(),
        };
        match checked {
            // After a crash, nobody holds the lock, and no snapshot will follow.
            Err(error) if lock_holder(path).is_some() => Err(io::Error::other(format!(
                "once the running larderd has stopped and written it, {error}"
            ))),
            _ => Ok(()),
        }
    }

    fn check_unencrypted(&self) -> io::Result<()> {
        if self.accepts_unencrypted {
            return Ok(());
        }
        let tomorrow = Date::of(SystemTime::now()).next();
        Err(io::Error::other(format!(
            "it is not encrypted, although ext-key-file is set; if you have just added the key, also set \
             --snapshot-unencrypted-until={tomorrow} to convert it, or remove the file to start empty"
        )))
    }
}
