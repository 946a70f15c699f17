//! The CAS values given to migrated items, which distinguish them from items that a client has written.
//!
//! ```text
//!   1 ..           assigned by the node's counter to each client write
//!   10^15 .. 2^53  assigned to migrated items, starting at the Unix time in microseconds:
//!                  higher than the node's counter, and still exact as a JSON number
//!   2^62 ..        assigned to migrated items by an earlier release
//! ```
//!
//! **Invariant:** all items of a key that have a CAS value from this rebalance's range are identical.

/// An upper bound on how far a node's CAS counter advances during a rebalance, even if the node restarts and skips some
/// values.
const CAS_ADVANCE_MAX: u64 = 1 << 44;

/// An upper bound on the number of items that one rebalance migrates.
const MIGRATED_ITEM_COUNT_MAX: u64 = 1 << 32;

/// The CAS values of migrated items are below this limit, so that a JSON number or a `double` holds them exactly.
pub(crate) const MIGRATION_CAS_END: u64 = 1 << 53;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct MigrationCasRange {
    pub(crate) first: u64,
    /// The first unused CAS value. This rebalance has assigned its CAS values from `first..next`.
    pub(crate) next: u64,
}

impl MigrationCasRange {
    /// Starts the range of CAS values for a new rebalance. `highest` is the highest CAS value of any existing item.
    pub(crate) fn begin(unix_us: u64, highest: u64) -> Self {
        // Start above the existing items, in case this machine's clock is slow.
        let first = match highest < MIGRATION_CAS_END - CAS_ADVANCE_MAX {
            true => unix_us.max(highest + 1),
            false => unix_us,
        };
        Self { first, next: first }
    }

    /// Continues the range of CAS values of an interrupted rebalance. More values may have been used since its progress
    /// record was last stored, so the range skips far enough ahead to avoid them.
    pub(crate) fn after(self, interrupted: Self) -> Self {
        Self {
            first: interrupted.first,
            next: self.next.max(interrupted.next + MIGRATED_ITEM_COUNT_MAX),
        }
    }

    /// Allocates the CAS value for a migrated item: a multiple of four.
    pub(crate) fn take(&mut self) -> u64 {
        let cas = self.next.next_multiple_of(4);
        self.next = cas + 1;
        cas
    }

    /// Allocates the CAS value for a migrated item whose key is missing on the target, where a client may have just
    /// deleted it. The value is even, but not a multiple of four.
    pub(crate) fn take_unconfirmed(&mut self) -> u64 {
        let cas = self.take() + 2;
        self.next = cas + 1;
        cas
    }

    /// Allocates a new CAS value for the original item on the old node, to mark it as migrated: an odd number.
    pub(crate) fn take_for_original(&mut self) -> u64 {
        let cas = self.next | 1;
        self.next = cas + 1;
        cas
    }

    /// Whether the CAS value belongs to an item that this rebalance has written to a target node.
    pub(crate) fn is_migrated(self, cas: u64) -> bool {
        self.contains(cas) && cas.is_multiple_of(2)
    }

    /// Whether the CAS value came from `take_unconfirmed` and is below `end`. The migration may have recreated such an
    /// item just after a client deleted its key.
    pub(crate) fn is_unconfirmed(self, cas: u64, end: u64) -> bool {
        self.is_migrated(cas) && !cas.is_multiple_of(4) && cas < end
    }

    /// Whether this rebalance assigned the CAS value, either to a migrated item or to its original on the old node.
    pub(crate) fn contains(self, cas: u64) -> bool {
        (self.first..self.next).contains(&cas)
    }

    /// Whether a client has written the item after the node's CAS counter passed `start_cas`, and the item has not been
    /// migrated since.
    pub(crate) fn is_changed(self, cas: u64, start_cas: u64) -> bool {
        // Clients can also set a CAS value of their own, such as a timestamp.
        let is_chosen = (self.next..MIGRATION_CAS_END).contains(&cas);
        !self.contains(cas) && (is_counted(cas, start_cas) || is_chosen)
    }
}

/// Whether a node's counter has assigned this CAS value after it passed `start_cas`.
pub(super) fn is_counted(cas: u64, start_cas: u64) -> bool {
    cas > start_cas && cas - start_cas < CAS_ADVANCE_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cas_values_of_later_writes_are_changes() {
        const NOW: u64 = 1_766_000_000_000_000;
        let mut cas_range = MigrationCasRange::begin(NOW, 2000);
        let migrated = cas_range.take();
        for (cas, is_changed) in [
            (1, false),
            (1000, false),
            (1001, true),
            (1000 + (1 << 40), true),
            // Assigned by an earlier rebalance.
            (NOW - 1, false),
            (migrated, false),
            // Chosen by a client.
            (NOW + 2, true),
            // Assigned by an earlier release.
            ((1 << 62) + NOW, false),
        ] {
            assert_eq!(cas_range.is_changed(cas, 1000), is_changed, "{cas}");
        }
        assert!(
            cas_range.contains(migrated)
                && !cas_range.contains(NOW + 2)
                && !cas_range.contains(NOW - 1)
        );
    }

    #[test]
    fn cas_values_exceed_those_of_earlier_migrations_if_the_clock_is_slow() {
        let mut cas_range = MigrationCasRange::begin(1_000, 5_000);
        assert_eq!(
            (cas_range.take(), cas_range.take_for_original()),
            (5_004, 5_005)
        );
        assert!(!cas_range.contains(5_000));
        assert!(cas_range.is_migrated(5_004) && !cas_range.is_migrated(5_005));
        // Assigned by an earlier release.
        assert_eq!(MigrationCasRange::begin(1_000, 1 << 62).take(), 1_000);
        let interrupted = MigrationCasRange {
            first: 700,
            next: 800,
        };
        let mut continued = MigrationCasRange::begin(500, 0).after(interrupted);
        assert!(!continued.contains(699) && continued.contains(700) && continued.contains(9_000));
        assert_eq!(continued.take(), 800 + MIGRATED_ITEM_COUNT_MAX);
    }
}
