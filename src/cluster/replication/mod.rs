//! Replication of selected keys to their failover node (`--copies`).

mod rule;
mod status;

pub use rule::CopyRule;
pub use status::{CopyState, CopyStatus};
