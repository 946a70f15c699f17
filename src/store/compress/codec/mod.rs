//! The codecs, which turn bytes into bytes and know nothing of shards.
//!
//! * `lz4.rs`: small values, with a dictionary.
//! * `blocks.rs`: large values, in independent blocks.
//! * `long_matches.rs`: the usual encoder of those blocks.
//! * `check.rs`: checks a block that comes from outside.
//! * `sequences.rs`: the LZ4 format, which all encoders write.

pub(crate) mod blocks;
pub(crate) mod check;
mod long_matches;
pub(crate) mod lz4;
mod sequences;
