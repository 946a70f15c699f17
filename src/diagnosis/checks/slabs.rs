//! Checks for wasted slab memory: free chunks, and padding at the end of used chunks.

use super::miss_causes::fix_for_frozen_pages;
use super::misses::HISTORY_S_MIN;
use super::{mib, percent};
use crate::diagnosis::Severity::{Note, Warning};
use crate::diagnosis::fix::FixSetting::{GrowthFactor, SlabReassign, SlabSizes};
use crate::diagnosis::fix::{Fix, fix};
use crate::diagnosis::{Diagnoses, ServerMetrics, ServerSettings, SlabClassMetrics};
use crate::stats::recent::RecentCounter::{Evictions, StoreNoMemory};

/// Wasted memory is only reported if it is at least the memory limit divided by this number.
const MEMORY_WORTH_ONE_IN: u64 = 50;

/// The smallest growth factor (`-f`) to recommend. A smaller one reduces the padding in each chunk, but creates so many
/// slab classes that their pages cost more memory than it saves.
const GROWTH_FACTOR_MIN: f64 = 1.08;

/// larderd enlarges its chunks until they fill a small page. For items above this size, that causes the padding, and
/// other classes would not reduce it.
const FITTED_SIZE_MAX: u64 = 1024;

/// Reports slab classes that waste memory while the cache is short of it.
pub(super) fn slabs(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let sum = |of: fn(&SlabClassMetrics) -> u64| metrics.classes.iter().map(of).sum::<u64>();
    let items = sum(|class| class.item_bytes);
    let memory = sum(|class| class.memory_bytes);
    let in_use = percent(items, memory);
    let is_short_of_memory = sum(|class| class.evicted + class.out_of_memory) > 0;
    // Free chunks do harm only while other classes evict. memcached cannot tell whether they still do.
    let is_still_short = metrics.period_s < HISTORY_S_MIN
        || metrics.events[Evictions].recent + metrics.events[StoreNoMemory].recent > 0;
    let worth = metrics.general.memory_limit / MEMORY_WORTH_ONE_IN;
    let diagnoses_before = out.diagnoses.len();
    // Waste only matters if the cache is short of memory.
    let examined = if is_short_of_memory {
        &metrics.classes[..]
    } else {
        &[]
    };
    for class in examined {
        let id = class.id;
        let free = class.free_bytes;
        let memory = class.memory_bytes;
        if is_still_short && free >= worth && free * 4 >= memory {
            idle_memory(id, &mib(free), &mib(memory), metrics.settings.as_ref(), out);
        }
        let rounding = class.rounding_bytes;
        let used = class.item_bytes + class.rounding_bytes;
        let is_curable =
            !metrics.is_larderd || class.requested_bytes <= class.items * FITTED_SIZE_MAX;
        if is_curable
            && rounding >= worth
            && rounding * 10 >= used
            && let Some(fix) = better_sizes(class, metrics.settings.as_ref())
        {
            let share = percent(rounding, used);
            let size = mib(rounding);
            report! { out, Note; "class {id} wastes {share} % of its used chunks on padding ({size})";
            "this memory cannot hold other items"; fix }
        }
    }
    if !is_short_of_memory {
        report! { out, Fine; "nothing has been evicted or refused: memory is not short, and items fill {in_use} % of the pages in use" }
    } else if out.diagnoses.len() == diagnoses_before && fix_for_frozen_pages(metrics).is_none() {
        report! { out, Fine; "nothing to gain: items fill {in_use} % of the pages in use" }
    }
}

fn idle_memory(
    id: u64,
    free: &str,
    memory: &str,
    settings: Option<&ServerSettings>,
    out: &mut Diagnoses<'_>,
) {
    let meaning = "other classes evict items while this memory is unused";
    match settings {
        Some(settings) if !settings.slab_reassign => {
            report! { out, Warning; "class {id} holds {free} of its {memory} in free chunks"; meaning;
            fix!("set {},slab_automove=1 so that pages can move between classes", SlabReassign) }
        }
        Some(settings) if !settings.slab_automove => {
            report! { out, Warning; "class {id} holds {free} of its {memory} in free chunks"; meaning;
            format!("run `larder tune slabs automove 1`, or `larder tune slabs reassign {id} 0` to move one page") }
        }
        // Its pages move to other classes automatically.
        _ => {}
    }
}

/// Suggests slab class sizes that would fit this class's items better, if any would save more than they cost.
fn better_sizes(class: &SlabClassMetrics, settings: Option<&ServerSettings>) -> Option<Fix> {
    let mean = (class.requested_bytes / class.items.max(1)).next_multiple_of(8);
    let room = class.chunk_size;
    let items = format!("the items average {mean} bytes in chunks of {room}");
    Some(match settings {
        Some(settings) if settings.slab_sizes => {
            fix!("{items}; add {mean} to {}", SlabSizes)
        }
        Some(settings) if settings.growth_factor > GROWTH_FACTOR_MIN => {
            let factor = (1.0 + (settings.growth_factor - 1.0) / 2.0).max(GROWTH_FACTOR_MIN);
            fix!(
                "{items}; use {} {factor:.2} for finer classes",
                GrowthFactor
            )
        }
        // A list of `slab_sizes` would replace all other classes, which can waste far more.
        _ => return None,
    })
}
