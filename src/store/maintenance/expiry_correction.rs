//! Corrects the expiry times of restored items, from a snapshot or a warm restart.
//!
//! If the system clock was behind at startup, the downtime could not be subtracted from the TTLs. Maintenance catches
//! up once the clock has been set. It visits every item, in steps, so that its thread still answers the watchdog.

use larder_base::time::{Expiry, FIRST_UPTIME_S, Now};

use crate::Store;
use crate::index::scan::ScanCursor;
use crate::item::ItemHeader;
use crate::progress::Progress;
use crate::shard::Shard;

/// Index buckets per step, which takes about a millisecond. A shard is locked for one bucket at a time.
const STEP_BUCKETS: u32 = 1024;

/// A correction in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryCorrection {
    by_s: u32,
    cursor: ScanCursor,
}

impl Store {
    /// Has maintenance make all restored items expire `by_s` seconds earlier. No other correction may be in progress.
    pub fn begin_expiry_correction(&self, by_s: u32) {
        let cursor = ScanCursor::default();
        self.maintenance.lock().expiry_correction = Some(ExpiryCorrection { by_s, cursor });
    }

    /// Must be called after maintenance has stopped and before the items are saved, because no file records an
    /// unfinished correction.
    pub fn finish_expiry_correction(&self, now: Now) {
        while self.correct_expiry_step(now).has_more() {}
    }

    /// Runs a whole correction.
    #[cfg(any(test, feature = "testing"))]
    pub fn expire_restored_earlier(&self, by_s: u32, now: Now) {
        self.begin_expiry_correction(by_s);
        self.finish_expiry_correction(now);
    }

    pub(super) fn correct_expiry_step(&self, now: Now) -> Progress {
        let Some(mut correction) = self.maintenance.lock().expiry_correction.take() else {
            return Progress::Done;
        };
        for _ in 0..STEP_BUCKETS {
            let Some(slot) = self.slots.get(correction.cursor.shard()) else {
                return Progress::Done;
            };
            let mut shard = slot.lock(now);
            shard.expire_earlier(&mut correction.cursor, correction.by_s, now);
        }
        self.maintenance.lock().expiry_correction = Some(correction);
        Progress::More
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Put;
    use crate::testing::{self, NOW};

    #[test]
    fn maintenance_corrects_each_item_once_and_in_steps() {
        const COUNT: usize = 30_000;
        let store = Store::new(&testing::config(16)).unwrap();
        let keys = || (0..COUNT).map(|number| number.to_string().into_bytes());
        let put = Put {
            expiry: Expiry::at(NOW.uptime_s + 1000),
            ..Put::SET
        };
        for key in keys() {
            store.put(&store.key(&key), &put, b"value", NOW);
        }
        // Marks the items as restored.
        testing::renumber(&store, 0);
        let corrected = || {
            let wanted = Ok(Expiry::at(NOW.uptime_s + 900));
            let expiry = |key: &[u8]| testing::fetch(&store, key, NOW, |hit| hit.expiry());
            keys().filter(|key| expiry(key) == wanted).count()
        };
        store.begin_expiry_correction(100);
        assert!(store.maintain(NOW).has_more());
        assert!((1..COUNT / 2).contains(&corrected()), "{}", corrected());
        while store.maintain(NOW).has_more() {}
        assert_eq!(corrected(), COUNT);
    }
}
