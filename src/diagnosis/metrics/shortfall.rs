//! Notices a standby that holds far fewer items than its primary, although replication is current.
//!
//! The counts differ for harmless reasons too: they are up to a second old, they include expired items until those are
//! freed, and full nodes evict different items. So only a large difference counts, and its duration is reported.

use crate::cluster::replication::{CopyState, MemberStatus, PairRole, PairStatus};

/// The standby may lack this share of the primary's items, in percent.
const TOLERANCE_PERCENT: u64 = 25;

/// The standby may always lack this many items.
const TOLERANCE_MIN: u64 = 100;

#[derive(Debug, Default)]
pub(crate) struct Shortfall {
    /// The uptime since which the standby has been short of items, in seconds.
    since_s: Option<u32>,
}

impl Shortfall {
    /// Must be called once a second.
    pub(crate) fn record(&mut self, status: &PairStatus, now_s: u32) {
        self.since_s = self
            .duration_s(status, now_s)
            .map(|seconds| now_s - seconds);
    }

    /// Returns for how many seconds the standby has been short of items, if it is.
    pub(crate) fn duration_s(&self, status: &PairStatus, now_s: u32) -> Option<u32> {
        let members = PairRole::ALL.map(|role| status.status_of(role));
        let is_short = status.link.state == CopyState::Current
            && matches!(members, [Some(primary), Some(standby)] if lacks_items(&primary, &standby));
        is_short.then(|| now_s.saturating_sub(self.since_s.unwrap_or(now_s)))
    }
}

fn lacks_items(primary: &MemberStatus, standby: &MemberStatus) -> bool {
    let (Some(wanted), Some(held)) = (primary.item_count, standby.item_count) else {
        return false;
    };
    // Each skipped value may still be an item on the primary.
    let wanted = wanted.saturating_sub(primary.skipped);
    wanted.saturating_sub(held) > TOLERANCE_MIN.max(wanted / 100 * TOLERANCE_PERCENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_difference_without_an_explanation_counts() {
        for (primary, skipped, standby, expected) in [
            (4000, 0, Some(1018), true),
            (4000, 0, Some(2999), true),
            (4000, 0, Some(3000), false),
            (4000, 3000, Some(1000), false),
            (4000, u64::MAX, Some(0), false),
            (100, 0, Some(0), false),
            (1000, 0, Some(4000), false),
            (4000, 0, None, false),
        ] {
            let status = |item_count, skipped| MemberStatus {
                item_count,
                skipped,
                ..MemberStatus::default()
            };
            let is_short = lacks_items(&status(Some(primary), skipped), &status(standby, 0));
            assert_eq!(is_short, expected, "{primary} {skipped} {standby:?}");
        }
    }
}
