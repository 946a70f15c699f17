//! The trait for sources of the node list, which the loop in `mod.rs` drives.

use std::time::Duration;

use super::served_list::ServedList;
use crate::cluster::{ListChange, NodeLoad};
use crate::session::Shared;

/// How often the cluster thread checks whether the node list file, or the list that clients have set, has changed.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// This node could not be removed from the node list.
#[derive(Debug)]
pub(crate) struct StillListed;

pub(super) trait NodeSource: Send {
    /// Publishes the source's current list. On error, logs it and keeps the last list. Returns the longest time to wait
    /// before the next call.
    fn poll(&mut self, list: &mut ServedList, shared: &Shared) -> Duration;

    /// Whether a coming poll will add this node to the list, which may flush its items.
    fn is_about_to_join(&self) -> bool {
        false
    }

    /// Receives this node's current load before each call of [`Self::poll`].
    fn set_load(&mut self, _: NodeLoad) {}

    /// Called before [`Self::poll`] while replication cannot reach a peer, which may have a new address.
    fn suspect_addresses(&mut self) {}

    /// Called on SIGHUP. The next poll, which follows immediately, must reload the source's files.
    fn reload(&mut self) {}

    /// Stores or refuses a list that a client has sent. Only used for a [`crate::cluster::ListSource::Shared`].
    fn set_list(&mut self, _: &mut ServedList, _: &Shared, _: &ListChange) {}

    /// Removes this node from the list.
    fn leave(&mut self, _: &mut ServedList, _: &Shared) -> Result<(), StillListed> {
        Err(StillListed)
    }

    /// Called last, when the server shuts down.
    fn stop(&mut self) {}
}
