//! The `stats` command and its reports. `stats`, the JSON API, `/metrics` and the admin page all use the same reports.
//!
//! Start reading at `report.rs`, which dispatches the `stats` subcommands. Reports emit their fields through
//! `writer.rs`, and `incremental.rs` streams the long ones. The other files and directories each cover one subject.

pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod daemon;
pub(crate) mod diagnosis;
pub(crate) mod flash;
#[cfg(test)]
pub(crate) mod generated_docs;
pub(super) mod incremental;
pub(crate) mod keys;
mod pace;
pub(crate) mod pair;
pub(crate) mod replication;
pub(crate) mod report;
pub(crate) mod sizing;
pub(crate) mod slabs;
pub(crate) mod workers;
pub(crate) mod writer;
