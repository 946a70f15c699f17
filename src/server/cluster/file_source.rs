//! Node list from a file, which is read at startup, when it changes, and on SIGHUP. An invalid or missing file leaves
//! the list unchanged, and the error is logged with the offending line.
//!
//! **Invariant:** a file without a `version` line uses its modification time, in seconds, as the version. A file can be
//! written several times within one second. `WatchedFile` reads it only after that second has passed, so all daemons
//! see its final contents, and the same version means the same list everywhere.

use std::time::Duration;

use super::node_source::{CHECK_INTERVAL, NodeSource};
use super::served_list::ServedList;
use super::watched_file::WatchedFile;
use crate::cluster::ConfigEndpoint;
use crate::cluster::nodes_file::NodesFile;
use crate::config::cluster::ClusterConfig;
use crate::start_error::StartError;

pub(super) struct FileSource(WatchedFile);

impl FileSource {
    /// Reads the file.
    pub(super) fn open(config: &ClusterConfig, list: &mut ServedList) -> Result<Self, StartError> {
        // Validation of the configuration guarantees that this is set.
        let path = config.file.clone().unwrap_or_default();
        let mut file = WatchedFile::new("--cluster-file", path);
        let last = list.last.as_ref();
        match file.read_first(|text, modified| NodesFile::parse(text)?.node_list(last, modified)) {
            Ok(new) => list.last = Some(new),
            Err(error) if list.last.is_some() => {
                log::error!("cluster: keeping the old list: {error}")
            }
            Err(error) => return Err(error),
        }
        Ok(Self(file))
    }
}

impl NodeSource for FileSource {
    fn poll(&mut self, list: &mut ServedList, endpoint: &ConfigEndpoint) -> Duration {
        let last = list.last.as_ref();
        let parse = |text: &str, modified| NodesFile::parse(text)?.node_list(last, modified);
        match self.0.read_changed(parse) {
            None => {}
            Some(Ok(new)) => list.publish(new, endpoint),
            Some(Err(error)) => log::error!("cluster: keeping the old list: {error}"),
        }
        CHECK_INTERVAL
    }

    fn reload(&mut self) {
        self.0.forget();
    }
}
