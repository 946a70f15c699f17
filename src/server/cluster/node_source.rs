//! Interface of a source of the node list. The loop in `mod.rs` calls it.

use std::time::Duration;

use super::served_list::ServedList;
use crate::cluster::{ConfigEndpoint, ListChange, NodeLoad};

/// Interval between two checks of a file, or of the list that clients have set.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) trait NodeSource: Send {
    /// Publishes the list of the source. After an error, logs it and keeps the last list. Returns the time until the
    /// next call, which can come earlier.
    fn poll(&mut self, list: &mut ServedList, endpoint: &ConfigEndpoint) -> Duration;

    /// The load of this node, before each call of [`Self::poll`].
    fn set_load(&mut self, _: NodeLoad) {}

    /// SIGHUP: the next call, which follows at once, reads files again.
    fn reload(&mut self) {}

    /// Stores the list of a client, or refuses it. Only for a [`crate::cluster::ListSource::Shared`].
    fn set_list(&mut self, _: &mut ServedList, _: &ConfigEndpoint, _: &ListChange) {}

    /// Removes this node from the list. False after an error.
    fn leave(&mut self, _: &mut ServedList, _: &ConfigEndpoint) -> bool {
        false
    }

    /// The last call before the server stops.
    fn stop(&mut self) {}
}
