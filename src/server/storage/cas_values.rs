//! Decides at startup whether CAS values continue, or start anew at a random number (`store/renumbering.rs`).

use std::hash::{BuildHasher, RandomState};

use super::warm_restart::for_each_shard;
use crate::cluster::replication::FileKind;
use crate::session::Shared;

/// Must directly follow the load of the items, which came from a file of this kind.
pub(super) fn prepare(shared: &Shared, file: Option<FileKind>) {
    let store = &shared.store;
    // A client that fails over, or switches to a new node list, presents the value of another node.
    let may_have_peers = shared.settings.at_startup().cluster.may_have_peers();
    let may_meet_foreign_values = match file {
        // A memory file is loaded once, and has the last value that was handed out. It may predate the cluster.
        Some(FileKind::Memory) => may_have_peers && store.has_common_cas_values(),
        // A snapshot may be loaded twice, or on two nodes, and its process may have gone on.
        Some(FileKind::Snapshot) => true,
        None => may_have_peers,
    };
    if may_meet_foreign_values || store.has_large_cas_values() {
        let random = RandomState::new().hash_one(0);
        let renumbering = store.renumber(random, |work| for_each_shard(store.shard_count(), work));
        shared.renumber_saved_state(&renumbering);
    }
}
