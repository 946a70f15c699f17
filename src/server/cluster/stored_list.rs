//! Node list that clients have stored with `config set`. Such a list is served as soon as it is set, so this source
//! only writes it to the state file for the next start.

use std::time::Duration;

use super::node_source::{CHECK_INTERVAL, NodeSource};
use super::served_list::ServedList;
use crate::session::Shared;

pub(super) struct StoredList;

impl NodeSource for StoredList {
    fn poll(&mut self, list: &mut ServedList, shared: &Shared) -> Duration {
        // The initial list would keep a later `--cluster-file` from using version 1.
        let stored =
            (shared.endpoint.view().node_list().cloned()).filter(|list| list.version() > 1);
        if stored.is_some() && stored != list.last {
            list.last = stored;
            list.save();
        }
        CHECK_INTERVAL
    }
}
