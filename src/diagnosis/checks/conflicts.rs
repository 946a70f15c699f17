//! Checks for settings that another setting cancels.

use super::memory::{self, MemoryNeed, memory_need};
use crate::diagnosis::Severity::{Note, Warning};
use crate::diagnosis::fix::FixSetting::{
    FlashItemSize, GrowthFactor, LruPolicy, NoEvictions, NoMaintainer, SlabSizes, TemporaryTtl,
};
use crate::diagnosis::fix::{Fix, fix};
use crate::diagnosis::metrics::setup::{SettingConflict, SetupStats};
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::stats::recent::RecentCounter::Evictions;

pub(super) const ACL_FIX: &str = "if the applications may see each other's data, remove the ~PREFIX* patterns from the \
    users file, give +@read to every user with +@write, and `systemctl reload larderd`; otherwise give each application its own larderd";

/// Reports an ACL that disables the compression of small values. Without one, advises compression where it would help.
pub(super) fn compression(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(block) = &metrics.sizing.block else {
        return memory::compression(metrics, out);
    };
    let is_harmful = metrics.events[Evictions].recent > 0
        && memory_need(metrics) == MemoryNeed::More
        && block.is_costly();
    let (severity, meaning) = if is_harmful {
        (
            Warning,
            "the cache evicts items that clients still need, and that would fit if they were compressed",
        )
    } else {
        (
            Note,
            "small values share a dictionary, so their compressed size could reveal what other users have stored",
        )
    };
    out.add(severity, block.describe(), meaning, ACL_FIX);
}

pub(super) fn conflicts(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    for conflict in metrics.larder.setup.iter().flat_map(SetupStats::conflicts) {
        let (seen, meaning, fix) = explain(conflict);
        out.add(Note, seen, meaning, fix);
    }
}

/// Returns the observation, why it matters, and the fix.
fn explain(conflict: SettingConflict) -> (&'static str, &'static str, Fix) {
    match conflict {
        SettingConflict::PolicyWithoutEviction => (
            "--lru-policy evicts nothing, because -M disables evictions",
            "once the cache is full, writes fail instead of evicting by that policy",
            fix!("remove {} if the policy should apply", NoEvictions),
        ),
        SettingConflict::S3FifoWithoutQueues => (
            "--lru-policy s3fifo has no effect, because the segmented LRU is disabled",
            "S3-FIFO needs the HOT and WARM queues, so items are evicted in plain LRU order",
            fix!(
                "remove {}, or run `larder tune lru mode segmented`",
                NoMaintainer
            ),
        ),
        SettingConflict::TemporaryTtlWithVolatileTtl => (
            "-o temporary_ttl has no effect with --lru-policy volatile-ttl",
            "items with a short TTL are evicted first instead of being protected",
            fix!("remove {}, or choose another {}", TemporaryTtl, LruPolicy),
        ),
        SettingConflict::GrowthFactorWithSlabSizes => (
            "-f has no effect, because -o slab_sizes replaces it",
            "the slab classes are not those that the growth factor would give",
            fix!("remove {} or {}", GrowthFactor, SlabSizes),
        ),
        SettingConflict::CompressionWithFlash => (
            "nothing is compressed, because -o ext_item_size is below the smallest compressible value of 48 bytes",
            "with a flash tier, only values of up to ext_item_size bytes are compressed",
            fix!(
                "raise {} to keep small values in memory, compressed",
                FlashItemSize
            ),
        ),
    }
}
