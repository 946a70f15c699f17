//! Corrects the expiry times of restored items, if the system clock was behind at startup.

use larder_base::time::{Expiry, FIRST_UPTIME_S, Now};

use crate::Store;
use crate::index::scan::ScanCursor;
use crate::item::ItemHeader;
use crate::shard::Shard;

impl Store {
    /// Makes all restored items expire `by_s` seconds earlier, including those of a warm restart. Locks a shard for one
    /// bucket at a time.
    ///
    /// If the system clock was behind at startup, the downtime could not be subtracted from the TTLs. This catches up
    /// once the clock has been corrected.
    pub fn expire_restored_earlier(&self, by_s: u32, now: Now) {
        let mut cursor = ScanCursor::default();
        while let Some(slot) = self.slots.get(cursor.shard()) {
            slot.lock(now).expire_earlier(&mut cursor, by_s, now);
        }
    }
}

impl Shard {
    fn expire_earlier(&mut self, cursor: &mut ScanCursor, by_s: u32, now: Now) {
        let mut handles = Vec::new();
        self.items
            .scan_bucket(cursor, |handle| handles.push(handle));
        for handle in handles {
            let chunk = self.items.chunk(handle);
            let header = ItemHeader::read(chunk);
            let expiry_s = header.expiry(chunk).uptime_s();
            if expiry_s <= FIRST_UPTIME_S
                || self.items.sequence_of(header.sequence) > self.restored_sequence
            {
                continue;
            }
            let expiry = Expiry::at(expiry_s.saturating_sub(by_s).max(FIRST_UPTIME_S));
            let hash = self.items.common().hash(header.key(chunk));
            // Cannot fail: the item already has an expiry field, so no memory is needed.
            let _ = self.touch(handle, hash, expiry, None, now);
        }
    }
}
