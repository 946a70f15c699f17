//! Reports about keys. Start reading in this file, which has `stats hotkeys`, `stats bigkeys` and `stats ttl`.
//! `prefix_memory.rs` has `stats prefixes`, and `prefix_stats.rs` has the counters of `stats detail`.
//!
//! Hot keys and TTLs are estimated from samples. Big keys are found by scanning the largest slab classes
//! incrementally, so that the worker can serve other clients during the scan.

pub(crate) mod prefix_memory;
pub(in crate::session) mod prefix_stats;
#[cfg(test)]
mod tests;

use crate::diagnosis::metrics::hot_keys::{HotKeyStats, HotPrefix, HotRates, KeyTraffic};
use crate::diagnosis::metrics::table::KeyName;
use crate::limits::{BIG_KEY_COUNT, ITEM_SAMPLE_COUNT};
use crate::protocol::ReplyFormat;
use crate::report::figures::is_remainder;
use crate::session::request_context::RequestContext;
use crate::session::stats::writer::{StatValue, StatsWriter, add_fields, yes_no};
use crate::session::{DatagramReply, Session, Shared};
use crate::stats::hot_keys::{HotKey, KeyAccess};
use crate::stats::key_prefix::split_delimiter;
use crate::stats::sampler::{ByBand, HotKeyReport, TtlBucket};
use crate::store::{Largest, Progress};
use crate::time::Now;

/// `stats hotkeys`.
pub(crate) fn hot_keys(hottest: &HotKeyReport, out: &mut StatsWriter<'_>) {
    let key = |hot: &HotKey| KeyTraffic {
        key: KeyName::new(&hot.name),
        rates: hot_rates(hot, hottest),
    };
    let prefix = |hot: &HotKey| {
        let (name, delimiter) = split_delimiter(&hot.name);
        HotPrefix {
            prefix: KeyName::new(name),
            delimiter: KeyName::new(delimiter),
            is_remainder: None,
            rates: hot_rates(hot, hottest),
        }
    };
    let names = || hottest.prefixes.iter().map(|hot| &*hot.name);
    let row = |hot: &HotKey| HotPrefix {
        is_remainder: is_remainder(&hot.name, names()).then_some(true),
        ..prefix(hot)
    };
    out.table(&HotKeyStats {
        sampled_one_in: hottest.one_in.into(),
        window_s: hottest.window_s.into(),
        samples: hottest.samples,
        keys: hottest.keys.iter().map(key).collect(),
        prefixes: hottest.prefixes.iter().map(row).collect(),
        subtotal: hottest.prefix_subtotal.as_ref().map(prefix),
        is_subtotal: hottest.prefix_subtotal.is_some().then_some(true),
    });
}

fn hot_rates(hot: &HotKey, hottest: &HotKeyReport) -> HotRates {
    let rate = |samples| hottest.rate_tenths(samples) as f64 / 10.0;
    let rate_of = |access: KeyAccess| rate(hot.samples[access as usize].into());
    HotRates {
        requests_per_s: rate(hot.total()),
        share_percent: hottest.share_thousandths(hot.total()) as f64 / 10.0,
        hits_per_s: rate_of(KeyAccess::Hit),
        misses_per_s: rate_of(KeyAccess::Miss),
        writes_per_s: rate_of(KeyAccess::Write),
        deletes_per_s: rate_of(KeyAccess::Delete),
        value_size_max: hot.value_size.into(),
        samples: hot.total(),
    }
}

/// `stats ttl`: the distribution of TTLs, estimated from samples of requests and items.
pub(crate) fn ttl(shared: &Shared, now: Now, out: &mut StatsWriter<'_>) {
    let ttl = shared.registry.totals().ttl;
    let mut items = ByBand::<u64>::default();
    let mut bytes = ByBand::<u64>::default();
    let store = &shared.store;
    store.sample(now.uptime_s, ITEM_SAMPLE_COUNT, now, &mut |item| {
        let band = TtlBucket::of(item.expiry.ttl_s(now)) as usize;
        items[band] += 1;
        bytes[band] += u64::from(item.memory_size);
    });
    out.add("sampled_one_in", ttl.one_in);
    out.add("sampled_items", items.iter().sum::<u64>());
    for band in TtlBucket::ALL {
        let mut out = out.row("", band.name());
        let of = |counts: &ByBand<u64>| counts[band as usize];
        let share =
            |counts| StatValue::Tenths(1000 * of(counts) / counts.iter().sum::<u64>().max(1));
        out.add("hits", of(&ttl.hits));
        out.add("hits_percent", share(&ttl.hits));
        out.add("sets", of(&ttl.stores));
        out.add("sets_percent", share(&ttl.stores));
        out.add("items_percent", share(&items));
        out.add("bytes_percent", share(&bytes));
    }
}

/// Finds the largest items in one blocking call, which takes milliseconds. Workers use [`search`] instead.
pub(crate) fn find_big_keys(shared: &Shared, now: Now) -> Largest {
    let mut search = shared.store.begin_search(BIG_KEY_COUNT);
    while !shared.store.search(&mut search, now) {}
    shared.store.end_search(search, now)
}

/// `stats bigkeys`.
pub(crate) fn big_keys(largest: &Largest, now: Now, out: &mut StatsWriter<'_>) {
    out.add("looked_at", largest.looked_at);
    out.add("complete", yes_no(largest.complete));
    for (index, item) in largest.items.iter().enumerate() {
        let mut out = out.row("key", index + 1);
        out.add("key", StatValue::Key(&item.key));
        add_fields! { out, item; size value_size class }
        out.add("idle_s", item.idle_s);
        out.add("ttl_s", item.expiry.ttl_s(now).map_or(-1, i64::from));
        out.add("fetched", yes_no(item.fetched));
    }
}

/// Answers `stats bigkeys` with an incremental scan, which yields to other clients.
pub(in crate::session) fn search(
    session: &mut Session,
    ctx: &RequestContext<'_>,
    format: ReplyFormat,
) {
    let mut search = Some(ctx.store().begin_search(BIG_KEY_COUNT));
    session.start_steps(DatagramReply::Refused, move |ctx| {
        let store = ctx.store();
        let now = ctx.now();
        let Some(finished) = search.take_if(|search| store.search(search, now)) else {
            return Progress::More;
        };
        let found = store.end_search(finished, now);
        format.list(ctx.out, |out| big_keys(&found, now, out));
        Progress::Done
    });
}
