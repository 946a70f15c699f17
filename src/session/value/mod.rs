//! Values that are not received or sent in one piece.
//!
//! * `data_block.rs`: receives or skips the data block of a storage command. Start reading here.
//! * `buffered_value.rs`: collects a large value for a full store that may not evict.
//! * `large_value.rs`: moves large values directly between the socket and the store.
//! * `pinned_reply.rs`: gathers the large values of a reply for one system call.
//! * `out_of_sync.rs`: keeps a data block of unknown length from being executed as commands.

mod buffered_value;
pub(super) mod data_block;
pub(super) mod large_value;
pub(super) mod out_of_sync;
pub(super) mod pinned_reply;
#[cfg(test)]
mod tests;
