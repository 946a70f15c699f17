//! Commands that report on a running server.
//!
//! Most of them read a `stats` group and print it as a list defined in `src/report`. Each file is named after its
//! command, except that `diagnosis/` has `doctor`, `info.rs` also has `ping`, and `stats.rs` also has `version`,
//! `hotkeys`, `bigkeys`, `slow` and `threads`. `overview.rs` reads what several of them show of a server, and
//! `merge.rs` adds up the lists of several servers. Start reading at `stats.rs`.

pub(super) mod clients;
pub(crate) mod diagnosis;
pub(crate) mod info;
pub(super) mod latency;
mod merge;
pub(crate) mod monitor;
pub(super) mod overview;
pub(super) mod size;
pub(crate) mod stats;
pub(super) mod status;
pub(super) mod top;
