//! The interface through which replication accesses the node's store and clock.

use std::time::Duration;

use super::message::CopiedItem;

/// The store of a node. `Position` is the cursor for scanning all keys.
pub trait NodeItems<Position> {
    /// Reads an item. Also returns `None` if the item cannot be replicated.
    fn read(&self, key: &[u8]) -> Option<CopiedItem>;
    /// Replaces an item, or deletes it if `item` is `None`. The old item is deleted even if the new one cannot be
    /// stored.
    fn write(&self, key: &[u8], item: Option<&CopiedItem>);
    /// Stores an item only if the key does not exist.
    fn add(&self, key: &[u8], item: &CopiedItem);
    /// Returns the next keys that have this prefix, or `None` at the end of the scan.
    fn list(&self, prefix: &[u8], position: &mut Position) -> Option<Vec<Vec<u8>>>;
    /// Reads an entry stored with `config set`.
    fn entry(&self, name: &[u8]) -> Option<Vec<u8>>;
    fn delete_entry(&self, name: &[u8]);
    /// The time since an arbitrary fixed point. The clock must keep running while the process is stalled.
    fn now(&self) -> Duration;
}
