//! What it costs to change each setting on a running server.

use super::{Reloading, Setting};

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
        match self.reload {
            Reloading::Always | Reloading::InOwnStep | Reloading::WithTls => ChangeCost::Reload,
            Reloading::NeedsRestart => ChangeCost::Restart,
            Reloading::NeedsColdRestart => ChangeCost::ColdRestart,
            Reloading::NeedsRestartOfPeers => ChangeCost::RestartOfPeers,
        }
    }
}
