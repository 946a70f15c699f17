//! `stats prefixes`: which key prefixes use the memory.

use std::cmp::Reverse;
use std::collections::HashMap;

use memchr::memchr;

use crate::limits::{MEMORY_PREFIX_COUNT, MEMORY_PREFIX_COUNT_MAX, PREFIX_SAMPLE_COUNT};
use crate::protocol::ReplyFormat;
use crate::report::figures::SUBTOTAL;
use crate::session::request_context::RequestContext;
use crate::session::stats::writer::{StatValue, StatsWriter};
use crate::session::{DatagramReply, ReplyProgress, Session, Shared};
use crate::stats::hot_keys::{HotKey, KeyAccess};
use crate::stats::key_prefix::{GroupTotal, count_prefixes, split_with_subtotal};
use crate::store::{DumpCursor, ItemInfo};
use crate::time::Now;

/// Number of items that a scan visits before the worker yields to other clients.
const STEP_COUNT: usize = 256;

/// The items of all keys with one prefix.
#[derive(Clone, Copy, Debug, Default)]
struct PrefixUse {
    items: u64,
    memory_bytes: u64,
    /// Total idle time of the items.
    idle_s: u64,
}

impl PrefixUse {
    fn add(&mut self, item: &ItemInfo<'_>, now: Now) {
        self.items += 1;
        self.memory_bytes += u64::from(item.memory_size);
        self.idle_s += u64::from(now.uptime_s.saturating_sub(item.last_access_s));
    }
}

impl GroupTotal for PrefixUse {
    fn amount(&self) -> u64 {
        self.memory_bytes
    }

    fn subtract(&mut self, part: &Self) {
        self.items -= part.items;
        self.memory_bytes -= part.memory_bytes;
        self.idle_s -= part.idle_s;
    }
}

/// Memory by key prefix.
#[derive(Debug, Default)]
struct PrefixMemory {
    delimiter: u8,
    /// Keys without a delimiter have the prefix `""`.
    found: HashMap<Box<[u8]>, PrefixUse>,
    /// Totals of all visited items, including those whose prefix did not fit into `found`.
    all: PrefixUse,
}

/// Estimates `stats prefixes` from a random sample, which takes milliseconds. Workers use [`sample_in_steps`].
pub(crate) fn sample(shared: &Shared, now: Now, out: &mut StatsWriter<'_>) {
    let store = &shared.store;
    let mut memory = PrefixMemory::new(shared);
    store.sample(now.uptime_s, PREFIX_SAMPLE_COUNT, now, &mut |item| {
        memory.add(item, now);
    });
    memory.write_estimate(shared, now, out);
}

pub(in crate::session) fn sample_in_steps(
    session: &mut Session,
    ctx: &RequestContext<'_>,
    format: ReplyFormat,
) {
    let draw = ctx.now().uptime_s;
    let mut walk = ctx.store().begin_sample(draw, PREFIX_SAMPLE_COUNT);
    let mut memory = PrefixMemory::new(ctx.shared());
    session.start_steps(DatagramReply::Joined, move |ctx| {
        let shared = ctx.shared();
        let now = ctx.now();
        let mut visit = |item: &ItemInfo<'_>| memory.add(item, now);
        if shared
            .store
            .sample_step(&mut walk, now, &mut visit)
            .has_more()
        {
            return ReplyProgress::More;
        }
        format.list(ctx.out, |out| memory.write_estimate(shared, now, out));
        ReplyProgress::Complete
    });
}

impl PrefixMemory {
    fn new(shared: &Shared) -> Self {
        Self {
            delimiter: shared.start_config.sampling().delimiter,
            ..Self::default()
        }
    }

    fn add(&mut self, item: &ItemInfo<'_>, now: Now) {
        self.all.add(item, now);
        let found = &mut self.found;
        let mut count_max = MEMORY_PREFIX_COUNT_MAX;
        let mut count = |prefix: &[u8]| {
            if found.len() < count_max && !found.contains_key(prefix) {
                found.insert(prefix.into(), PrefixUse::default());
            }
            // Later calls of this closure count nested prefixes of the same key, such as `a:b` within `a`. Add those
            // only while the table is less than half full, to leave room for top-level prefixes.
            count_max = MEMORY_PREFIX_COUNT_MAX / 2;
            found.get_mut(prefix).map_or(0, |used| {
                used.add(item, now);
                used.memory_bytes
            })
        };
        if memchr(self.delimiter, item.key).is_none() {
            count(b"");
        }
        count_prefixes(item.key, self.delimiter, self.all.memory_bytes, count);
    }

    fn write_estimate(&mut self, shared: &Shared, now: Now, out: &mut StatsWriter<'_>) {
        out.add("sampled_items", self.all.items);
        self.write(shared, now, shared.store.item_count(), out);
    }

    /// Writes the prefixes that use the most memory, largest first. The counts are scaled up from the visited items to
    /// a total of `items`.
    fn write(&mut self, shared: &Shared, now: Now, items: u64, out: &mut StatsWriter<'_>) {
        let visited = self.all.items.max(1);
        let scaled = |part: u64| {
            let whole = u128::from(part) * u128::from(items) / u128::from(visited);
            u64::try_from(whole).unwrap_or(u64::MAX)
        };
        out.add("items", items);
        out.add("memory_bytes", scaled(self.all.memory_bytes));
        let subtotal = split_with_subtotal(&mut self.found, self.delimiter, self.all.memory_bytes);
        let mut prefixes: Vec<_> = self
            .found
            .iter()
            .map(|(prefix, used)| (&**prefix, used))
            .collect();
        if prefixes.len() > MEMORY_PREFIX_COUNT {
            prefixes.select_nth_unstable_by_key(MEMORY_PREFIX_COUNT, rank);
            prefixes.truncate(MEMORY_PREFIX_COUNT);
        }
        prefixes.sort_by_key(rank);
        let write_row =
            |prefix: &[u8], used: &PrefixUse, hot: Option<&HotKey>, out: &mut StatsWriter<'_>| {
                out.add("prefix", StatValue::Key(prefix));
                out.add("items", scaled(used.items));
                out.add("memory_bytes", scaled(used.memory_bytes));
                let share = 1000 * used.memory_bytes / self.all.memory_bytes.max(1);
                out.add("memory_percent", StatValue::Tenths(share));
                if let Some(hot) = hot {
                    let of = |access| u64::from(hot.samples[access as usize]);
                    let hits = of(KeyAccess::Hit);
                    let misses = of(KeyAccess::Miss);
                    if let Some(hit_tenths) = (1000 * hits).checked_div(hits + misses) {
                        out.add("hit_percent", StatValue::Tenths(hit_tenths));
                    }
                }
                out.add("mean_idle_s", used.idle_s / used.items.max(1));
            };
        let (hottest, unsplit) = shared
            .registry
            .hottest_with_unsplit_prefixes(now.uptime_s, MEMORY_PREFIX_COUNT);
        // A prefix can be split by its memory, but not by its requests.
        let requests_of = |prefix: &[u8]| {
            hottest
                .prefixes_with_subtotal()
                .chain(&unsplit)
                .find(|hot| *hot.name == *prefix)
        };
        for (index, (prefix, used)) in prefixes.into_iter().enumerate() {
            // The row of a split prefix has only the keys that belong to none of its parts.
            let hot = if subtotal
                .as_ref()
                .is_some_and(|(split, _)| **split == *prefix)
            {
                hottest.prefixes.iter().find(|hot| *hot.name == *prefix)
            } else {
                requests_of(prefix)
            };
            write_row(prefix, used, hot, &mut out.row("prefix", index + 1));
        }
        if let Some((prefix, used)) = &subtotal {
            let mut out = out.row("", SUBTOTAL);
            write_row(prefix, used, requests_of(prefix), &mut out);
            out.add(SUBTOTAL, "yes");
        }
    }
}

/// Orders the prefixes by their memory, and then by name.
fn rank<'a>((prefix, used): &(&'a [u8], &PrefixUse)) -> (Reverse<u64>, &'a [u8]) {
    (Reverse(used.memory_bytes), prefix)
}

/// Computes `stats prefixes` exactly, with an incremental scan of all items that yields to other clients.
pub(in crate::session) fn scan(
    session: &mut Session,
    ctx: &RequestContext<'_>,
    format: ReplyFormat,
) {
    let mut cursor = DumpCursor::default();
    let mut memory = PrefixMemory::new(ctx.shared());
    session.start_steps(DatagramReply::Refused, move |ctx| {
        let shared = ctx.shared();
        let now = ctx.now();
        let mut visit = |item: &ItemInfo<'_>| memory.add(item, now);
        let store = &shared.store;
        let is_done = store.dump(&mut cursor, u64::MAX, now, STEP_COUNT, &mut visit);
        if !is_done {
            return ReplyProgress::More;
        }
        format.list(ctx.out, |out| {
            memory.write(shared, now, memory.all.items, out)
        });
        ReplyProgress::Complete
    });
}
