//! Released code that has been superseded, and is kept so that programs written against a release keep working.
//!
//! * `replication/`: the replication engine of release 0.5.0.
//! * `upgrade.rs`: converts the state which that engine has saved.

pub mod replication;
pub mod upgrade;
