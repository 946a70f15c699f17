//! The parts of authentication that need files or threads. The logic itself is in `src/auth`.
//!
//! The two files are independent: `hash_thread.rs` hashes the passwords of clients off the workers, and
//! `credentials.rs` loads the credentials that this daemon presents to etcd and to replication peers.

pub(super) mod credential_watch;
pub(super) mod credentials;
pub(super) mod hash_thread;
