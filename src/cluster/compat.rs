//! Deprecated aliases for public items of this layer, so that programs written against an earlier release still
//! compile.

#[deprecated(
    since = "0.6.0",
    note = "the daemon no longer uses this engine; rules and status are in `cluster::replication`"
)]
pub mod copies {
    pub use crate::compat::replication::*;
}
