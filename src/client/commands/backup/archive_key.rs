//! Finds the key of an archive.
//!
//! A key never crosses the network. A server that encrypts its files reports only the path of its key, and a dump reads
//! the file of that name on its own host. The archive records the path, so that a load finds the key in the same way.
//! `--key-file` overrides both.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult};
use crate::encryption::StorageSecret;
use crate::util::key_text::{key_text, parse_key_text};

pub(super) struct ArchiveKey {
    /// Absolute.
    pub(super) path: PathBuf,
    pub(super) secret: StorageSecret,
}

impl ArchiveKey {
    /// Reads the argument of `--key-file`.
    pub(super) fn named(path: &Path) -> ClientResult<Self> {
        Self::read(path)
            .map_err(|error| ClientError::local(format!("--key-file: {}: {error}", path.display())))
    }

    /// Reads a key whose path comes from a server or an archive, which must not make the client wait for a terminal, a
    /// pipe or a file in `/proc`.
    pub(super) fn reported(path: &Path) -> io::Result<Self> {
        let metadata = path.metadata()?;
        if !metadata.is_file() || metadata.len() == 0 {
            return Err(io::Error::other("not a key file"));
        }
        Self::read(path)
    }

    fn read(path: &Path) -> io::Result<Self> {
        Ok(Self {
            secret: StorageSecret::read(path)?,
            path: std::path::absolute(path)?,
        })
    }

    /// The first readable key that the servers report. `None` if no reachable server encrypts its files.
    pub(super) fn of_servers(context: &CliContext) -> ClientResult<Option<Self>> {
        let mut unreadable = None;
        for node in context.nodes()? {
            context.progress.show(format!("waiting for {node}"));
            // The dump reports a server that fails, and asks it again before it reads any item.
            let connection = ClientConnection::open(&node, &context.access);
            let Ok(Some(path)) = connection.and_then(|mut it| server_key_path(&mut it)) else {
                continue;
            };
            match Self::reported(&path) {
                Ok(key) => return Ok(Some(key)),
                Err(error) => {
                    unreadable.get_or_insert(ClientError::local(format!(
                        "{node} encrypts its files, and its key {} cannot be read here: {error}. Name a key with \
                         --key-file FILE, or write plain text with --unencrypted",
                        shown_path(&path)
                    )));
                }
            }
        }
        unreadable.map_or(Ok(None), Err)
    }
}

/// Fails if the server encrypts its files. It may have started or joined after the dump has looked for a key.
pub(super) fn require_no_key(context: &CliContext, node: &Address) -> ClientResult<()> {
    match context.ask(node, server_key_path)? {
        None => Ok(()),
        Some(_) => Err(ClientError::local(format!(
            "{node} encrypts its files, but did not answer when this unencrypted dump began; run the dump again"
        ))),
    }
}

fn server_key_path(connection: &mut ClientConnection) -> ClientResult<Option<PathBuf>> {
    let stats = connection.stats_if_any(&[b"larder"])?;
    let Some(text) = stats.get("encryption_key_file").map(str::as_bytes) else {
        return Ok(None);
    };
    let path = parse_key_text(text).ok_or_else(|| ClientError::unexpected(text))?;
    Ok(Some(OsStr::from_bytes(&path).into()))
}

pub(super) fn shown_path(path: &Path) -> String {
    key_text(path.as_os_str().as_bytes()).into_owned()
}
