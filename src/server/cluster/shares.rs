//! The thread that looks after a node's shares during a rebalance, and its two files beside `--cluster-state`.
//!
//! `FILE.shares` exists only while the node has shares. `FILE.scheme` has the hashing scheme of the last rebalance.
//! Each is a line with its format, and a line of JSON.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, select};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::drop_all_items;
use crate::cluster::nodes_file::LISTING_SIZE_MAX;
use crate::cluster::rebalance::SavedChange;
use crate::session::Shared;
use crate::util::atomic_file::{self, STATE_MODE};

/// Held requests time out, and a new list is noticed, with this precision.
const TICK: Duration = Duration::from_millis(10);

struct JsonFile {
    path: PathBuf,
    title: String,
}

impl JsonFile {
    fn beside(state_file: &Path, name: &str) -> Self {
        let mut path = state_file.as_os_str().to_owned();
        path.push(format!(".{name}"));
        Self {
            path: path.into(),
            title: format!("larder {name} 1\n"),
        }
    }

    fn read<T: DeserializeOwned>(&self) -> io::Result<T> {
        let bytes = atomic_file::read(&self.path, 4 * LISTING_SIZE_MAX)?;
        let json = bytes.strip_prefix(self.title.as_bytes());
        let json = json.ok_or_else(|| io::Error::other("unknown format"))?;
        Ok(serde_json::from_slice(json)?)
    }

    /// `None` removes the file.
    fn write(&self, value: Option<&impl Serialize>) -> io::Result<()> {
        match value {
            Some(value) => {
                let bytes = [self.title.as_bytes(), &serde_json::to_vec(value)?, b"\n"].concat();
                atomic_file::replace(&self.path, &bytes, STATE_MODE)
            }
            None if !self.path.try_exists()? => Ok(()),
            None => atomic_file::remove(&self.path),
        }
    }
}

pub(in crate::server) struct SharesFile {
    shares: JsonFile,
    scheme: JsonFile,
}

impl SharesFile {
    pub(in crate::server) fn beside(state_file: &Path) -> Self {
        Self {
            shares: JsonFile::beside(state_file, "shares"),
            scheme: JsonFile::beside(state_file, "scheme"),
        }
    }

    /// Takes over the shares of the last process. Must be called after the items are loaded.
    pub(in crate::server) fn restore(&self, shared: &Shared) {
        // Without the scheme, `larder` only has to ask for it.
        let scheme = self.scheme.read().ok().map(Arc::new);
        shared.rebalance.shares.last_scheme.store(scheme);
        let file = self.shares.path.display();
        match self.shares.read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(saved) => {
                if !SavedChange::has_settled(&saved) {
                    log::warn!(
                        "cluster: this node stopped during a rebalance, so its moving keys are lost  file={file}"
                    );
                }
                shared.rebalance.shares.restore(saved, shared);
            }
            Err(error) => {
                log::error!(
                    "cluster: cannot tell which keys were moving, flushing all items  file={file} error={error}"
                );
                drop_all_items(shared);
                if let Err(error) = self.shares.write(None::<&()>) {
                    log::error!(
                        "cluster: remove this file, or each start flushes all items  file={file} error={error}"
                    );
                }
            }
        }
    }

    /// Runs until `stop` is disconnected, and sleeps while the node has no shares.
    pub(in crate::server) fn run(&self, shared: &Shared, stop: &Receiver<()>) {
        let (shares, changes) = (&shared.rebalance.shares, &shared.rebalance.changes);
        let mut has_failed = false;
        let mut is_stopping = false;
        let mut saved_scheme = self.scheme.read().ok().map(Arc::new);
        loop {
            let is_gated = shares.tick(shared);
            shares.save(|saved| {
                let result = self.shares.write(saved);
                if let (Err(error), false) = (&result, has_failed) {
                    let file = self.shares.path.display();
                    log::error!(
                        "cluster: cannot save the state of the rebalance  file={file} error={error}"
                    );
                }
                has_failed = result.is_err();
                !has_failed
            });
            let scheme = shares.last_scheme.load_full();
            if scheme != saved_scheme
                && let Err(error) = self.scheme.write(scheme.as_deref())
            {
                let file = self.scheme.path.display();
                log::warn!("cluster: cannot save the hashing scheme  file={file} error={error}");
            }
            saved_scheme = scheme;
            if is_stopping {
                return;
            }
            let timer = match is_gated {
                true => crossbeam_channel::after(TICK),
                false => crossbeam_channel::never(),
            };
            select! {
                recv(stop) -> _ => is_stopping = true,
                recv(changes) -> _ => {}
                recv(timer) -> _ => {}
            }
        }
    }
}
