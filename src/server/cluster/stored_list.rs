//! Node list that clients have stored with `config set`. Such a list is served as soon as it is set, so this source
//! only writes it to the state file for the next start.

use std::time::Duration;

use super::node_source::{CHECK_INTERVAL, NodeSource};
use super::served_list::ServedList;
use crate::session::Shared;

pub(super) struct StoredList;

impl NodeSource for StoredList {
    fn poll(&mut self, list: &mut ServedList, shared: &Shared) -> Duration {
        let stored = shared.endpoint.view().node_list().cloned();
        if stored.is_some() && stored != list.last {
            // The next start discards the initial list, so a single server need not touch its disk for a default.
            let is_initial = stored.as_ref().is_some_and(|it| it.version() == 1);
            list.last = stored;
            if !(is_initial && shared.settings.at_startup().cluster.is_state_file_default) {
                list.save();
            }
        }
        CHECK_INTERVAL
    }
}
