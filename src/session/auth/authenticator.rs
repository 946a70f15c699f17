//! The currently loaded users file, and the jobs for the password hashing thread.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use arc_swap::{ArcSwap, Guard};
use zeroize::Zeroizing;

use super::failed_login_log::FailedLoginLog;
use crate::auth::users_file::{self, UsersFormat};
use crate::auth::{FileError, HashTask, LoginSuccess, Users};
use crate::config::Config;
use crate::diagnosis::metrics::sizing::CompressionBlock;

struct UserDatabase {
    path: PathBuf,
    format: UsersFormat,
    /// Secret key for the keyed hashes in `users`. Unknown user names get a fake SCRAM salt that is derived from this
    /// key. The key survives a reload, so that those salts stay the same, like real ones.
    key: Zeroizing<[u8; 32]>,
    /// Whether to keep SCRAM credentials, which only SASL uses.
    scram: bool,
    users: ArcSwap<Users>,
}

impl UserDatabase {
    fn open(path: &Path, format: UsersFormat, scram: bool) -> Result<Self, FileError> {
        let mut key = Zeroizing::new([0; 32]);
        getrandom::fill(&mut *key).map_err(|error| FileError {
            path: path.to_owned(),
            line: None,
            reason: format!("cannot read random bytes from the system: {error}"),
        })?;
        Ok(Self {
            users: ArcSwap::new(ReadUsers::of(path, format, &key, scram, None)?.accept()),
            path: path.to_owned(),
            format,
            key,
            scram,
        })
    }
}

/// A users file that has been read, and is not in use yet.
pub(crate) struct ReadUsers {
    users: Users,
    warning: Option<String>,
}

impl ReadUsers {
    /// On a reload, `before` is the table that is being replaced.
    fn of(
        path: &Path,
        format: UsersFormat,
        key: &[u8; 32],
        scram: bool,
        before: Option<&Users>,
    ) -> Result<Self, FileError> {
        let loaded = users_file::load(path, format, *key, before)?;
        Ok(Self {
            warning: loaded.warning,
            users: if scram {
                loaded.users
            } else {
                loaded.users.without_scram()
            },
        })
    }

    fn accept(self) -> Arc<Users> {
        if let Some(warning) = &self.warning {
            log::warn!("{warning}");
        }
        Arc::new(self.users)
    }
}

const fn users_format(config: &Config) -> UsersFormat {
    match config.auth_file {
        Some(_) => UsersFormat::AuthFile,
        None => UsersFormat::SaslPwdb,
    }
}

/// The users of `config`, for a warning about their ACLs. The caller reports a file that cannot be loaded.
fn users_to_inspect(config: &Config) -> Option<Users> {
    // Nobody logs in with this table, so its key is no secret.
    let loaded = users_file::load(config.users_file()?, users_format(config), [0; 32], None);
    Some(loaded.ok()?.users)
}

/// The known users, and the protocols over which they can authenticate.
#[derive(Default)]
pub struct Authenticator {
    /// `None` if authentication is disabled.
    database: Option<UserDatabase>,
    /// Authentication over the text protocol is enabled (`-Y`).
    pub(crate) text: bool,
    /// SASL authentication is enabled (`-S`).
    pub(crate) sasl: bool,
    /// Version of the loaded users file. Each reload increments it.
    generation: AtomicU32,
    pub failed_logins: FailedLoginLog,
}

impl Authenticator {
    pub fn open(config: &Config) -> Result<Self, FileError> {
        let format = users_format(config);
        Ok(Self {
            database: config
                .users_file()
                .map(|path| UserDatabase::open(path, format, config.sasl))
                .transpose()?,
            text: config.auth_file.is_some(),
            sasl: config.sasl,
            generation: AtomicU32::new(0),
            failed_logins: FailedLoginLog::default(),
        })
    }

    /// Returns a warning if a `user *` line in the users file of `config` stops replication by password. A node logs
    /// in only where its peer demands it, because the peer could otherwise store the password as an item.
    pub(crate) fn replication_warning(config: &Config) -> Option<String> {
        let option = config.cluster.replication_option()?;
        let listeners = config.peer_login_listeners();
        let first = listeners.first()?;
        let users = users_to_inspect(config)?;
        let restricting = |listener: &str| {
            users
                .guest(listener)
                .filter(|it| !it.permissions().is_all())
        };
        let pattern = restricting(first)?.name();
        listeners.iter().all(|it| restricting(it).is_some()).then(|| {
            format!(
                "{option}: cannot replicate to a peer with this node's settings: the line `user {pattern}` admits nodes \
                 without their password, and denies replication; remove the line, move it to another port, or grant \
                 `+@all` on this port until all clients have passwords"
            )
        })
    }

    /// Returns a warning if an ACL in the users file of `config` turns off the compression of small values.
    pub(crate) fn compression_warning(config: &Config) -> Option<String> {
        if !config.store.compress {
            return None;
        }
        let users = users_to_inspect(config)?;
        let summary = users.acl_summary();
        let block = CompressionBlock {
            users: summary.prefix_users as u64,
            user: Some(summary.prefix_user.as_deref()?.to_owned()),
            items: 0,
            compressed_items: None,
        };
        Some(format!(
            "{}, so the whole cache may hold only a quarter as many items. If the users may see each other's data, add \
             +@read to each +@write and remove the prefixes. Otherwise raise -m, or give each application its own \
             larderd",
            block.describe()
        ))
    }

    pub fn is_locked(&self) -> bool {
        self.database.is_some()
    }

    /// Returns the version of the loaded users file. Each reload increments it.
    pub(crate) fn generation(&self) -> u32 {
        self.generation.load(Ordering::Acquire)
    }

    pub(crate) fn has_sasl(&self) -> bool {
        self.sasl && self.is_locked()
    }

    pub(crate) fn users(&self) -> Option<Guard<Arc<Users>>> {
        self.database.as_ref().map(|database| database.users.load())
    }

    /// Reads the users file again, without logging or changing anything. `None` if authentication is disabled.
    pub(crate) fn read(&self) -> Result<Option<ReadUsers>, FileError> {
        let read = |it: &UserDatabase| {
            ReadUsers::of(
                &it.path,
                it.format,
                &it.key,
                it.scram,
                Some(&it.users.load()),
            )
        };
        self.database.as_ref().map(read).transpose()
    }

    pub(crate) fn sign_of_truncation(&self, read: &ReadUsers) -> Option<&'static str> {
        read.users.sign_of_truncation(&*self.users()?)
    }

    /// Each session picks up the new users at its next request, see `Session::refresh_user`.
    pub(crate) fn install(&self, read: Option<ReadUsers>) {
        if let Some((database, read)) = self.database.as_ref().zip(read) {
            database.users.store(read.accept());
            // Increment last: a session that sees the new generation must also see the new users.
            self.generation.fetch_add(1, Ordering::Release);
        }
    }

    /// Reloads the users file. On error the previous users remain in effect.
    pub fn reload(&self) -> Result<(), FileError> {
        self.read().map(|read| self.install(read))
    }
}

/// A password hash to be computed outside of the workers.
pub struct HashJob {
    task: parking_lot::Mutex<Option<HashTask>>,
    pub(crate) result: OnceLock<Option<LoginSuccess>>,
    waker: Waker,
}

impl HashJob {
    pub(crate) fn new(task: HashTask, waker: Waker) -> Arc<Self> {
        Arc::new(Self {
            task: parking_lot::Mutex::new(Some(task)),
            result: OnceLock::new(),
            waker,
        })
    }

    /// Computes the hash and wakes the client. This can take seconds, so it must never run on a worker.
    pub fn run(&self) {
        let task = self.task.lock().take();
        if let Some(task) = task {
            let _ = self.result.set(task.run());
            self.waker.wake_by_ref();
        }
    }
}

impl std::fmt::Debug for HashJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HashJob")
    }
}
