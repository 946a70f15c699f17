//! Node list from a file, which is read at startup, when it changes, and on SIGHUP. An invalid or missing file leaves
//! the list unchanged, and the error is logged with the offending line, and reported in `stats cluster`.
//!
//! **Invariant:** a file without a `version` line uses its modification time, in seconds, as the version. A file can be
//! written several times within one second. `WatchedFile` reads it only after that second has passed, so all daemons
//! see its final contents, and the same version means the same list everywhere.

use std::time::Duration;

use super::node_source::{CHECK_INTERVAL, NodeSource};
use super::served_list::ServedList;
use super::watched_file::WatchedFile;
use crate::cluster::nodes_file::NodesFile;
use crate::config::cluster::ClusterConfig;
use crate::session::Shared;
use crate::start_error::StartError;

/// An error can quote a line of any length, and has to fit into a line of `stats`.
const ERROR_CHARS_MAX: usize = 400;

pub(super) struct FileSource {
    file: WatchedFile,
    /// Why the file was refused when it was last read.
    error: Option<String>,
}

impl FileSource {
    /// Reads the file.
    pub(super) fn open(config: &ClusterConfig, list: &mut ServedList) -> Result<Self, StartError> {
        // Validation of the configuration guarantees that this is set.
        let path = config.file.clone().unwrap_or_default();
        let mut file = WatchedFile::new("--cluster-file", path);
        let last = list.last.as_ref();
        let mut refusal = None;
        match file.read_first(|text, modified| NodesFile::parse(text)?.node_list(last, modified)) {
            Ok(new) => list.last = Some(new),
            Err(error) if list.last.is_some() => refusal = Some(log_refusal(&error)),
            Err(error) => return Err(error),
        }
        Ok(Self {
            file,
            error: refusal,
        })
    }
}

impl NodeSource for FileSource {
    fn poll(&mut self, list: &mut ServedList, shared: &Shared) -> Duration {
        let endpoint = &shared.endpoint;
        let last = list.last.as_ref();
        let parse = |text: &str, modified| NodesFile::parse(text)?.node_list(last, modified);
        match self.file.read_changed(parse) {
            None => {}
            Some(Ok(new)) => {
                self.error = None;
                list.publish(new, endpoint);
            }
            Some(Err(error)) => self.error = Some(log_refusal(&error)),
        }
        endpoint.set_trouble(self.error.clone());
        CHECK_INTERVAL
    }

    fn reload(&mut self) {
        self.file.forget();
    }
}

/// Returns the error as `stats cluster` shows it.
fn log_refusal(error: &StartError) -> String {
    log::error!("cluster: keeping the old list: {error}");
    let text = error.to_string().replace(char::is_control, " ");
    text.chars().take(ERROR_CHARS_MAX).collect()
}
