//! The thread that looks after a node's shares during a rebalance, and their file beside `--cluster-state`.
//!
//! The file exists only while the node has shares. It is a line with its format, and a line of JSON.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crossbeam_channel::{Receiver, select};

use super::drop_all_items;
use crate::cluster::nodes_file::LISTING_SIZE_MAX;
use crate::cluster::rebalance::SavedChange;
use crate::session::Shared;
use crate::util::atomic_file::{self, STATE_MODE};

const TITLE: &[u8] = b"larder shares 1\n";

/// Held requests time out, and a new list is noticed, with this precision.
const TICK: Duration = Duration::from_millis(10);

pub(in crate::server) struct SharesFile(PathBuf);

impl SharesFile {
    pub(in crate::server) fn beside(state_file: &Path) -> Self {
        let mut path = state_file.as_os_str().to_owned();
        path.push(".shares");
        Self(path.into())
    }

    /// Closes the shares of the last process. Must be called after the items are loaded.
    pub(in crate::server) fn restore(&self, shared: &Shared) {
        let file = self.0.display();
        match self.read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(saved) => {
                log::warn!(
                    "cluster: this node stopped during a rebalance, so its moving keys are lost  file={file}"
                );
                shared.rebalance.shares.restore(saved, shared);
            }
            Err(error) => {
                log::error!(
                    "cluster: cannot tell which keys were moving, flushing all items  file={file} error={error}"
                );
                drop_all_items(shared);
                if let Err(error) = self.write(None) {
                    log::error!(
                        "cluster: remove this file, or each start flushes all items  file={file} error={error}"
                    );
                }
            }
        }
    }

    fn read(&self) -> io::Result<SavedChange> {
        let bytes = atomic_file::read(&self.0, 4 * LISTING_SIZE_MAX)?;
        let json = (bytes.strip_prefix(TITLE)).ok_or_else(|| io::Error::other("unknown format"))?;
        Ok(serde_json::from_slice(json)?)
    }

    fn write(&self, saved: Option<&SavedChange>) -> io::Result<()> {
        match saved {
            Some(saved) => {
                let bytes = [TITLE, &serde_json::to_vec(saved)?, b"\n"].concat();
                atomic_file::replace(&self.0, &bytes, STATE_MODE)
            }
            None if !self.0.try_exists()? => Ok(()),
            None => atomic_file::remove(&self.0),
        }
    }

    /// Runs until `stop` is disconnected, and sleeps while the node has no shares.
    pub(in crate::server) fn run(&self, shared: &Shared, stop: &Receiver<()>) {
        let (shares, changes) = (&shared.rebalance.shares, &shared.rebalance.changes);
        let mut has_failed = false;
        let mut is_stopping = false;
        loop {
            let is_gated = shares.tick(shared);
            shares.save(|saved| {
                let result = self.write(saved);
                if let (Err(error), false) = (&result, has_failed) {
                    let file = self.0.display();
                    log::error!(
                        "cluster: cannot save the state of the rebalance  file={file} error={error}"
                    );
                }
                has_failed = result.is_err();
                !has_failed
            });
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
