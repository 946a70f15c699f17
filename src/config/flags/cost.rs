//! What it costs to change each setting on a running server.

use super::Setting;

/// The nodes of a pair cannot replicate while they differ in one of these settings.
const PEER_SETTINGS: [&str; 3] = ["auth-file", "enable-sasl", "pair"];

/// These determine how items are laid out in memory, so a warm restart cannot change them.
const LAYOUT_SETTINGS: [&str; 5] = [
    "disable-cas",
    "slab-chunk-max",
    "slab-growth-factor",
    "slab-min-size",
    "slab-sizes",
];

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum ChangeCost {
    Reload,
    Restart,
    /// A restart that only a snapshot or a peer can bring the items through.
    ColdRestart,
    /// A restart that interrupts replication until the peer has the change too.
    RestartOfPeers,
}

impl Setting {
    pub(crate) fn change_cost(&self) -> ChangeCost {
        if self.reload {
            ChangeCost::Reload
        } else if LAYOUT_SETTINGS.contains(&self.name) {
            ChangeCost::ColdRestart
        } else if PEER_SETTINGS.contains(&self.name) {
            ChangeCost::RestartOfPeers
        } else {
            ChangeCost::Restart
        }
    }
}
