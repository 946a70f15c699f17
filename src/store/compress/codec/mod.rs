//! The codecs, which turn bytes into bytes and know nothing of shards.
//!
//! * `lz4.rs`: small values, with a dictionary.
//! * `blocks.rs`: large values, in independent blocks.

pub(crate) mod blocks;
pub(crate) mod lz4;
