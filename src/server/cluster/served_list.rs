//! The node list that this daemon serves, and its state file (`--cluster-state`), which lets a restarted node serve the
//! list before its source is reachable.

use std::io;
use std::path::PathBuf;

use crate::cluster::nodes_file::{LISTING_SIZE_MAX, StateError, decode_state, encode_state};
use crate::cluster::{ConfigEndpoint, NodeList};
use crate::config::cluster::{ClusterConfig, ClusterSource};
use crate::start_error::StartError;
use crate::util::atomic_file;
use crate::util::atomic_file::{AtomicFile, STATE_MODE};

const OPTION: &str = "--cluster-state";

/// Returns false if there is a state file that cannot be written. Must be called before the list is published.
///
/// Only a mistake in the option prevents the start. A node can serve without saving, as it does when its disk fails
/// later, and a rebalance waits until each node has saved its state.
pub(super) fn check_is_writable(config: &ClusterConfig) -> Result<bool, StartError> {
    let Some(path) = &config.state_file else {
        return Ok(true);
    };
    // Dropping the temporary file removes it again.
    let Err(error) = AtomicFile::begin(path, STATE_MODE) else {
        return Ok(true);
    };
    let is_full = matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    );
    if !config.is_state_file_default && !is_full {
        return Err(StartError::file(OPTION, path, error));
    }
    let file = path.display();
    log::warn!(
        "cannot write the state file, which only a node of a cluster needs  file={file} error={error}"
    );
    Ok(false)
}

pub(super) struct ServedList {
    /// The most recent list, from either the state file or the source.
    pub(super) last: Option<NodeList>,
    /// The list that the state file had at startup.
    pub(super) at_shutdown: Option<NodeList>,
    /// The state file was written by a node of the same cluster in etcd.
    pub(super) has_state_of_cluster: bool,
    /// The state file could not be written at startup.
    pub(super) is_unwritable: bool,
    /// The state file. `None` without `--cluster-state`.
    path: Option<PathBuf>,
    /// Identifies the cluster that the list belongs to: the etcd prefix, or empty for other sources.
    cluster: String,
}

impl ServedList {
    /// Reads the last list, if there is one.
    pub(super) fn open(config: &ClusterConfig) -> Result<Self, StartError> {
        let mut list = Self {
            last: None,
            at_shutdown: None,
            has_state_of_cluster: false,
            is_unwritable: false,
            path: config.state_file.clone(),
            cluster: match config.source() {
                ClusterSource::Etcd => config.etcd.prefix.clone(),
                ClusterSource::None | ClusterSource::File | ClusterSource::Dns => String::new(),
            },
        };
        list.read()?;
        Ok(list)
    }

    /// Reads the state file. A damaged file is ignored. If the file is unreadable or may belong to another program,
    /// saving is disabled too, so that it is never overwritten.
    fn read(&mut self) -> Result<(), StartError> {
        let Some(path) = &self.path else {
            return Ok(());
        };
        let text = atomic_file::read(path, LISTING_SIZE_MAX)
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let (error, is_foreign) = match text.as_deref().map(decode_state) {
            Ok(Ok((last, cluster))) => {
                // Refuse the state file of another cluster, or this node would add that cluster's nodes to this one.
                if !cluster.is_empty() && !self.cluster.is_empty() && cluster != self.cluster {
                    let cause = format!(
                        "it has the list of the cluster {cluster}; remove the file to move this node to {}",
                        self.cluster
                    );
                    return Err(StartError::file(OPTION, path, cause));
                }
                self.has_state_of_cluster = !cluster.is_empty() && cluster == self.cluster;
                self.at_shutdown = Some(last.clone());
                self.last = Some(last);
                return Ok(());
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => (error.to_string(), true),
            Ok(Err(error)) => (error.to_string(), error == StateError::Foreign),
        };
        let file = path.display();
        if is_foreign {
            log::error!(
                "cluster: the node list is not saved, remove this file or change {OPTION}  file={file} error={error}"
            );
            self.path = None;
        } else {
            log::warn!("cluster: starting without the last node list  file={file} error={error}");
        }
        Ok(())
    }

    /// Saves and serves a list, unless it is unchanged.
    pub(super) fn publish(&mut self, new: NodeList, endpoint: &ConfigEndpoint) {
        if self.last.as_ref() != Some(&new) {
            self.last = Some(new);
            self.save();
            self.serve(endpoint);
        }
    }

    /// Writes the state file.
    pub(super) fn save(&self) {
        let (Some(path), Some(last)) = (&self.path, &self.last) else {
            return;
        };
        let text = encode_state(last, &self.cluster);
        if let Err(error) = atomic_file::replace(path, text.as_bytes(), STATE_MODE) {
            let path = path.display();
            log::error!(
                "cluster: list not saved, a restart will load an older one  file={path} error={error}"
            );
        }
    }

    pub(super) fn serve(&self, endpoint: &ConfigEndpoint) {
        let Some(last) = &self.last else { return };
        for advice in last.advice() {
            log::warn!("cluster: {advice}");
        }
        let version = last.version();
        let count = last.nodes().len();
        match endpoint.publish(last) {
            Ok(()) => log::info!("cluster: new list  version={version} nodes={count}"),
            Err(error) => log::error!("cluster: the list cannot be served: {error}"),
        }
    }
}
