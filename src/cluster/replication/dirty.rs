//! The dirty sets: the keys that clients have changed on this node, and that the peer has not yet acknowledged.
//!
//! Keys are spread over *stripes* by their hash. A stripe holds its part of every link's dirty set behind one lock, so
//! a write takes no lock that all workers share.
//!
//! A full set *overflows*: it notes the store's serial number, and every unmarked item with a higher one then counts as
//! changed until a scan has sent it. Deletions leave no item to find, so tombstones have a reserve. So do the changes
//! of a replica node that shorten the life of an item, which may have expired by the time of the scan.
//!
//! **Invariant:** a replicated key changes only under the lock of its stripe, whether a client or the peer changes it.
//!
//! # Limits
//!
//! During an outage, undelivered changes pile up in the dirty sets. A node has two dirty sets for each combination of
//! rule and peer, one for each direction. A pair counts as one rule. All dirty sets of a node share 1% of `-m`. On a
//! small server they can use more, because each set is allowed at least 4 MiB.
//!
//! If a set overflows, the node later finds the changed items by scanning its keys. After an overflow on the primary,
//! the nodes cannot tell which of them has the newer value. The keys that clients wrote on the failover node during the
//! outage then become misses.
//!
//! A set can grow to twice its limit to record shortened lives, and to four times to record deletions. Further ones
//! are lost, as are the touches that extend a life.

use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::items::Stamp;
use super::routing::{LinkId, Routing};
use crate::util::owned_key::Key;

/// Bytes that an entry takes in addition to its key, about.
pub(super) const ENTRY_OVERHEAD: usize = 56;

/// What a client has done to a key.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Change {
    /// Only the expiry has changed.
    Touched,
    Stored,
    /// The key was deleted, whether or not it existed on this node.
    Deleted,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct DirtyKey {
    change: Change,
    /// The key's current state is in a batch.
    is_offered: bool,
    /// For a touch, when the item expires by [`Items::now`](super::Items::now). It may be gone before it is sent.
    expires_at_s: u32,
}

impl DirtyKey {
    /// Records that the key's current state is being put into a batch.
    pub(super) const fn offer(&mut self) -> Change {
        self.is_offered = true;
        self.change
    }

    /// See [`DirtySet::touched_ttl_s`].
    pub(super) fn touched_ttl_s(self, now: Duration) -> Option<u32> {
        let now_s = u32::try_from(now.as_secs()).ok()?;
        (self.expires_at_s != u32::MAX).then(|| self.expires_at_s.saturating_sub(now_s))
    }
}

/// Bytes that one stripe of a dirty set may use.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Capacity {
    pub(super) writes: usize,
    pub(super) shortened: usize,
    pub(super) tombstones: usize,
}

/// One stripe of the dirty set of a link.
#[derive(Debug, Default)]
pub(super) struct DirtySet {
    keys: BTreeMap<Key, DirtyKey>,
    size: usize,
    capacity: Capacity,
    /// The serial number at an overflow that no scan covers yet, and at one that the running scan covers.
    overflow: Option<u64>,
    scanned_overflow: Option<u64>,
    /// Client writes since the last survey.
    pub(super) write_count: u64,
}

impl DirtySet {
    pub(super) fn new(capacity: Capacity) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Forgets all changes, and that any are missing.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.capacity);
    }

    pub(super) fn has_room(&self, key: &[u8], change: Change) -> bool {
        let capacity = match change {
            Change::Deleted => self.capacity.tombstones,
            Change::Stored | Change::Touched => self.capacity.writes,
        };
        self.size < capacity || self.keys.contains_key(key)
    }

    /// Whether a change that shortens the life of an item fits, although the set is full.
    pub(super) const fn has_reserve(&self) -> bool {
        self.size < self.capacity.shortened
    }

    /// Marks a key dirty, regardless of the capacity.
    pub(super) fn insert(&mut self, key: &[u8], change: Change) {
        self.insert_expiring(key, change, u32::MAX);
    }

    /// Like [`Self::insert`], and notes when the item expires.
    pub(super) fn insert_expiring(&mut self, key: &[u8], change: Change, expires_at_s: u32) {
        let mut new = DirtyKey {
            change,
            is_offered: false,
            expires_at_s,
        };
        match self.keys.entry(Key::new(key)) {
            Entry::Occupied(mut entry) => {
                if change == Change::Touched {
                    new.change = entry.get().change;
                }
                entry.insert(new);
            }
            Entry::Vacant(entry) => {
                self.size += key.len() + ENTRY_OVERHEAD;
                entry.insert(new);
            }
        }
    }

    /// Adds the changes of another set, regardless of the capacity.
    pub(super) fn absorb(&mut self, other: &Self) {
        for (key, change) in other.iter() {
            self.insert(key, change);
        }
        self.overflow = earlier(self.overflow, other.inferred_above());
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        if self.keys.remove(key).is_some() {
            self.size -= key.len() + ENTRY_OVERHEAD;
        }
    }

    /// Whether a client has stored or deleted the key. A touch conflicts with nothing.
    pub(super) fn has_changed(&self, key: &[u8]) -> bool {
        let dirty = self.keys.get(key);
        dirty.is_some_and(|dirty| dirty.change != Change::Touched)
    }

    /// Whether a client has touched the key, and has not otherwise changed it.
    pub(super) fn is_touched(&self, key: &[u8]) -> bool {
        let dirty = self.keys.get(key);
        dirty.is_some_and(|dirty| dirty.change == Change::Touched)
    }

    /// The time to live that is left of a touch, even if its item is gone. `None` if it is unlimited or unknown.
    pub(super) fn touched_ttl_s(&self, key: &[u8], now: Duration) -> Option<u32> {
        self.keys.get(key)?.touched_ttl_s(now)
    }

    /// Declares that every touched item has been loaded, so that a missing one has expired.
    pub(super) fn trust_touches(&mut self) {
        self.keys
            .values_mut()
            .for_each(|dirty| dirty.expires_at_s = 0);
    }

    /// The keys in a range, in ascending order.
    pub(super) fn range(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl Iterator<Item = (&[u8], Change)> {
        let keys = self.keys.range::<[u8], _>(range);
        keys.map(|(key, dirty)| (&**key, dirty.change))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Change)> {
        self.range((Bound::Unbounded, Bound::Unbounded))
    }

    /// Like [`Self::range`], for offering the keys.
    pub(super) fn range_mut(
        &mut self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl Iterator<Item = (&Key, &mut DirtyKey)> + use<'_> {
        self.keys.range_mut::<[u8], _>(range)
    }

    /// Removes an offered key, unless it has changed again.
    pub(super) fn confirm(&mut self, key: &Key) -> Option<Change> {
        match self.keys.entry(key.clone()) {
            Entry::Occupied(entry) if entry.get().is_offered => {
                self.size -= key.len() + ENTRY_OVERHEAD;
                Some(entry.remove().change)
            }
            Entry::Occupied(_) | Entry::Vacant(_) => None,
        }
    }

    /// Whether changes are missing that the running scan will not send.
    pub(super) const fn needs_scan(&self) -> bool {
        self.overflow.is_some()
    }

    pub(super) fn overflow_at(&mut self, serial: u64) {
        self.overflow = earlier(self.overflow, Some(serial));
    }

    /// The serial number above which unmarked items count as changed.
    pub(super) fn inferred_above(&self) -> Option<u64> {
        earlier(self.overflow, self.scanned_overflow)
    }

    pub(super) fn infers_change(&self, stamp: Stamp) -> bool {
        is_inferred(self.inferred_above(), stamp)
    }

    pub(super) fn begin_scan(&mut self) {
        self.scanned_overflow = self.inferred_above();
        self.overflow = None;
    }

    pub(super) fn abort_scan(&mut self) {
        self.overflow = self.inferred_above();
        self.scanned_overflow = None;
    }

    pub(super) fn finish_scan(&mut self) {
        self.scanned_overflow = None;
    }
}

/// Whether an item counts as changed, given [`DirtySet::inferred_above`].
pub(super) fn is_inferred(above: Option<u64>, stamp: Stamp) -> bool {
    !stamp.is_replica && above.is_some_and(|serial| stamp.serial > serial)
}

fn earlier(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).min()
}

/// What a client write needs, for the keys of one stripe.
#[derive(Debug, Default)]
pub(super) struct Stripe {
    /// `None` while the node has no peers.
    pub(super) routing: Option<Arc<Routing>>,
    /// By [`LinkId::index`].
    pub(super) sets: Vec<DirtySet>,
    /// The changes that were made without peers. They are assigned to links once there are some.
    pub(super) unrouted: DirtySet,
    pub(super) is_paused: bool,
    /// For each rule, the client writes since the last survey.
    pub(super) write_counts: Vec<u64>,
}

impl Stripe {
    pub(super) fn set(&mut self, link: LinkId) -> &mut DirtySet {
        &mut self.sets[link.index()]
    }
}

/// The alignment keeps the locks of two stripes out of the same cache line.
#[derive(Debug)]
#[repr(align(128))]
struct StripeLock(Mutex<Stripe>);

#[derive(Debug)]
pub(super) struct Stripes(Box<[StripeLock]>);

impl Stripes {
    pub(super) fn new(count: usize, stripe: impl Fn() -> Stripe) -> Self {
        Self(
            (0..count)
                .map(|_| StripeLock(Mutex::new(stripe())))
                .collect(),
        )
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn lock(&self, index: usize) -> MutexGuard<'_, Stripe> {
        self.0[index].0.lock()
    }

    pub(super) fn lock_key(&self, key: &[u8]) -> MutexGuard<'_, Stripe> {
        self.lock(stripe_of(key, self.count()))
    }

    /// Locks the stripes in order, each when the iterator reaches it.
    pub(super) fn each(&self) -> impl Iterator<Item = MutexGuard<'_, Stripe>> {
        self.0.iter().map(|stripe| stripe.0.lock())
    }

    pub(super) fn any_set(&self, link: LinkId, test: impl Fn(&DirtySet) -> bool) -> bool {
        self.each().any(|mut stripe| test(stripe.set(link)))
    }

    /// The number of dirty keys of a link.
    pub(super) fn key_count(&self, link: LinkId) -> usize {
        self.each().map(|mut stripe| stripe.set(link).len()).sum()
    }
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "some bits of the hash are enough"
)]
pub(super) fn stripe_of(key: &[u8], stripe_count: usize) -> usize {
    XxHash64::oneshot(0, key) as u32 as usize % stripe_count
}
