//! The status of replication, as reported by `stats`.

use std::time::Duration;

use crate::named_enum::named_enum;

named_enum! {
    /// The state of replication from this node to a peer, ordered from best to worst.
    #[derive(Ord, PartialOrd)]
    pub enum CopyState {
        Current = "current",
        /// An initial sync or a resync is in progress.
        Filling = "filling",
        Unproven = "unproven",
        Paused = "paused",
        OtherSettings = "other-settings",
        /// The peer is unreachable.
        Apart = "apart",
    }
}

/// The combined status of the links with one peer.
#[derive(Clone, Copy, Debug)]
pub struct CopyStatus {
    pub state: CopyState,
    /// The replication lag: the time since both nodes last had all of each other's changes, or since the link was
    /// created. Zero until client writes have shown that the rule names the right client library.
    pub behind: Duration,
    /// The number of dirty keys: changed here by clients, and not yet acknowledged by the peer.
    pub waiting_count: usize,
}
