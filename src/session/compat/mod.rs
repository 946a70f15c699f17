//! Deprecated aliases for this layer's public items, so that programs written against an earlier release still compile.
//!
//! `copies.rs` connects the replication engine of release 0.5.0 to the store, for programs that start it themselves.

pub(super) mod copies;
#[cfg(test)]
mod tests;

use super::flash::tier::FlashCounters;

#[deprecated(since = "0.5.0", note = "renamed to `FlashCounters`")]
pub type FlashCounts = FlashCounters;
