//! Commands that save and restore items.
//!
//! `dump.rs` and `load/` stream items to and from an archive over an ordinary connection, so they also work with
//! memcached. `snapshot.rs` only asks larderd to write its own snapshot file. Start reading at `dump.rs`.

mod archive_key;
mod checksum;
pub(super) mod dump;
mod encoding;
mod encryption;
mod gzip;
pub(super) mod load;
mod reader;
mod resume;
pub(super) mod snapshot;
