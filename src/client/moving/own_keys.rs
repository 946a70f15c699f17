//! Keys of the items that a node change stores for itself: its record (`record.rs`), its lock, and its probes.

/// Name of the record of a node change, for `config get`. The keys of its items, such as the lock, begin with it.
pub(in crate::client) const NODE_CHANGE: &[u8] = b"larder:node-change";

/// The item belongs to a node change, and not to an application.
pub(in crate::client) fn is_own_key(key: &[u8]) -> bool {
    key.starts_with(NODE_CHANGE)
}
