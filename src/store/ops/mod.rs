//! Operations on items: reads, writes, transfers of large values, and scans.
//!
//! Most operations have two halves. The `Store` method locks the shard, and retries after freeing memory if necessary.
//! The `Shard` method does the work under the lock. Start reading at `get.rs` and `put.rs`.
//!
//! * `get.rs`: lookups.
//! * `pins.rs`: pins, which keep a large value unchanged while it is sent in parts.
//! * `put.rs`: set, add, replace and cas.
//! * `chain_rewrite.rs` and `tight_rewrite.rs`: their fallbacks in a full store that may not evict.
//! * `delete.rs`, `arithmetic.rs` and `touch.rs`: delete, incr and decr, and changes of the expiry.
//! * `append.rs`: append and prepend.
//! * `backdate.rs`: the idle time of items that come from another node.
//! * `upload.rs` and `upload_state.rs`: large values that are received in parts.
//! * `loans.rs`: lends pinned values and uploads to system calls.
//! * `rewrite.rs`: converting a stored value to or from its compressed form or a flash stub.
//! * `overdraft.rs`: a few pages above the limit, for larder's own items.
//! * `scan.rs`: incremental scans for the largest items, the size histogram, and random samples.

pub(super) mod append;
mod arithmetic;
mod backdate;
mod chain_rewrite;
mod delete;
pub(super) mod get;
pub(super) mod holds;
#[cfg(test)]
mod lending_tests;
mod loans;
mod overdraft;
pub(super) mod pins;
pub(super) mod put;
pub(super) mod rewrite;
pub(super) mod scan;
#[cfg(test)]
mod tests;
pub(super) mod tight_rewrite;
mod touch;
pub(super) mod upload;
pub(super) mod upload_state;
