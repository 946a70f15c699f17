//! Gives an item that has moved here the idle time that it had elsewhere, so that the retention rule still covers it.
//!
//! Moved items arrive in the order of a hash table, and stay in their queues in that order. That is enough for the
//! rule: the access time alone decides whether an item is recent, and sweeps find the old items behind a recent one
//! (see `evict/donors.rs`).

use crate::store::Store;
use crate::store::api::HashedKey;
use crate::store::item::{self, Flag};
use crate::time::Now;

impl Store {
    /// Seconds since the last use of a live item. Does not count as an access.
    pub(crate) fn idle_s(&self, key: &HashedKey<'_>, now: Now) -> Option<u32> {
        let found = self.slot(key.hash).lock(now).peek_live(key, now)?;
        Some(found.header.idle_s(now.uptime()))
    }

    /// Sets the idle time of an item that has just been stored, unless a client has read it since. A caller that cannot
    /// rule out a later write must pass the item's CAS value. Returns false if there is no such item.
    pub(crate) fn backdate(
        &self,
        key: &HashedKey<'_>,
        cas: Option<u64>,
        idle_s: u32,
        now: Now,
    ) -> bool {
        let mut shard = self.slot(key.hash).lock(now);
        let Some(found) = shard.peek_live(key, now) else {
            return false;
        };
        if cas.is_some_and(|cas| cas != shard.cas_of(&found.header, shard.memory.at(found.handle)))
        {
            return false;
        }
        if !found.header.is(Flag::FETCHED) {
            item::set_idle(
                shard.memory.item_header_mut(found.handle),
                idle_s,
                now.uptime(),
            );
        }
        true
    }
}
