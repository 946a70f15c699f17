//! Commands that report on a running server.
//!
//! Most of them read a `stats` group and print it as a list defined in `src/report`. Each file is named after its
//! command, except that `diagnosis/` has `doctor`, `info.rs` also has `ping`, and `stats.rs` also has `version`,
//! `hotkeys`, `bigkeys`, `slow` and `threads`. Start reading at `stats.rs`.

pub(super) mod clients;
pub(crate) mod diagnosis;
pub(crate) mod info;
pub(super) mod latency;
pub(crate) mod monitor;
pub(super) mod size;
pub(crate) mod stats;
pub(super) mod top;
