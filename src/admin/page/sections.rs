//! The sections of the admin page, built from the same reports that `stats` returns.

use std::collections::BTreeMap;

use super::drawings::{CurvePoint, Segment, curve, memory_map};
use super::html::Section;
use crate::admin::api;
use crate::admin::state::AdminState;
use crate::report::figures::{Report, ReportRow};
use crate::report::{List, lists, units};
use crate::session::stats::daemon::DaemonReport;
use crate::session::stats::flash::FlashReport;
use crate::session::stats::report::{Stats, group_report};
use crate::session::stats::slabs::SlabsReport;
use crate::session::stats::writer::{StatValue, report};
use crate::session::{Choice, Shared};
use crate::store::ClassStats;
use crate::time::Now;

/// Maximum number of rows in the tables of keys, prefixes and slow log entries.
const ROW_COUNT_MAX: usize = 20;

/// Maximum number of rows in the table of clients.
const CLIENT_COUNT_MAX: usize = 50;

/// Number of slab class colours defined in the style sheet.
const CLASS_COLOURS: usize = 6;

pub(super) const KEYS_NOT_SHOWN: &str = "Keys are not shown: -X is set, or access to the cache is restricted and --admin-token-file is not set.";

/// Sections that are updated every second.
pub(super) fn live(shared: &Shared, now: Now) -> Vec<Section> {
    let group = |name| group_report(shared, now, name);
    let latency = group(Stats::Latency);
    let mut commands = latency.rows("");
    // Commands without samples have no mean; leave them out.
    commands.retain(|row| row.get("mean_us").is_some());
    let flash = report(|out| {
        if let Some(tier) = &shared.flash {
            FlashReport::take(tier).general(0, &mut out.row("", 0_u64));
        }
    });
    vec![
        Section::new(&lists::LATENCY, &latency, &commands, now.unix_s),
        section(&lists::WORKERS, &group(Stats::Threads), "", now),
        memory(shared, now),
        sizes(shared, now),
        grace(shared, now),
        stampede_counters(shared, now),
        section(&lists::FLASH, &flash, "", now),
    ]
}

/// Sections that are updated every ten seconds, since they cost more than reading counters.
pub(super) fn details(state: &AdminState, now: Now, can_change: bool) -> Vec<Section> {
    let shared = &*state.shared;
    let are_keys_shown = shared.admin_shows_keys();
    let group = |name| group_report(shared, now, name);
    let keys = |name| are_keys_shown.then(|| group(name));
    let hot = keys(Stats::HotKeys).map(|report| report.without_chance_samples());
    let big = keys(Stats::BigKeys);
    let prefixes = keys(Stats::Prefixes);
    let [settings, all_settings] = settings(state, now);
    vec![
        key_list(&lists::HOT_KEYS, hot.as_ref(), "key", now),
        key_list(&lists::HOT_PREFIXES, hot.as_ref(), "prefix", now),
        key_list(&lists::BIG_KEYS, big.as_ref(), "key", now),
        key_list(&lists::PREFIX_MEMORY, prefixes.as_ref(), "prefix", now),
        section(&lists::TTL, &group(Stats::Ttl), "", now),
        first_rows(&lists::SLOW_LOG, &group(Stats::Slow), "", now),
        clients(state, now, can_change),
        settings,
        all_settings,
    ]
}

fn section(list: &'static List, report: &Report, rows: &str, now: Now) -> Section {
    Section::new(list, report, &report.rows(rows), now.unix_s)
}

fn first_rows(list: &'static List, report: &Report, rows: &str, now: Now) -> Section {
    let mut rows = report.rows(rows);
    rows.truncate(ROW_COUNT_MAX);
    Section::new(list, report, &rows, now.unix_s)
}

/// Builds a section that lists keys or prefixes. `report` is `None` if keys must not be shown.
fn key_list(list: &'static List, report: Option<&Report>, rows: &str, now: Now) -> Section {
    match report {
        Some(report) => first_rows(list, report, rows, now),
        None => Section {
            note: String::new(),
            empty: KEYS_NOT_SHOWN,
            ..section(list, &Report::default(), rows, now)
        },
    }
}

/// Builds the table of slab classes, with the memory map above it.
fn memory(shared: &Shared, now: Now) -> Section {
    let store = shared.store.totals();
    let slabs = SlabsReport::take(shared, now);
    let free = store.free_pages * store.page_size;
    let rest = store.memory_limit.saturating_sub(store.malloced_bytes);
    let size = |bytes: u64| units::size(bytes as f64);
    let segment = |colour: &str, label: String, what: String, bytes| Segment {
        colour: colour.to_owned(),
        label,
        title: format!("{what}: {}", size(bytes)),
        bytes,
    };
    let mut map = Vec::new();
    let classes = report(|out| {
        for slab in slabs.with_pages() {
            let stats = &slab.stats;
            let mut out = out.row("", slab.id);
            let bytes = stats.memory_bytes;
            slab.memory(&mut out);
            if slab.items() > 0 {
                slabs.items_of(slab, &mut out);
            }
            out.add("memory_bytes", bytes);
            out.add(
                "used_percent",
                StatValue::Tenths(1000 * stats.used_chunks / stats.total_chunks.max(1)),
            );
            let what = format!("class {}, up to {}", slab.id, size(stats.chunk_size.into()));
            map.push(segment(
                &format!("c{}", slab.id % CLASS_COLOURS),
                slab.id.to_string(),
                what,
                bytes,
            ));
        }
    });
    for (colour, what, bytes) in [
        ("index", "index", store.index_bytes),
        ("raised", "free", free),
        ("raised", "not allocated", rest),
    ] {
        map.push(segment(colour, what.to_owned(), what.to_owned(), bytes));
    }
    let saved = match store.compression_saves {
        0 => String::new(),
        saved => format!(" Compression saves {}.", size(saved)),
    };
    let sum =
        |of: fn(&ClassStats) -> u64| size(slabs.with_pages().map(|slab| of(&slab.stats)).sum());
    Section {
        note: format!(
            "Items {}, free chunks {}, index {}, free pages {}, not allocated {}, limit {}.{saved}",
            sum(|stats| stats.used_bytes),
            sum(|stats| stats.free_bytes),
            size(store.index_bytes),
            size(free),
            size(rest),
            size(store.memory_limit),
        ),
        drawing: memory_map(&map),
        ..section(&lists::SLAB_CLASSES, &classes, "", now)
    }
}

fn sizes(shared: &Shared, now: Now) -> Section {
    let report = group_report(shared, now, Stats::Sizing);
    let rows = report.rows("");
    let point = |row: &ReportRow<'_>| CurvePoint {
        memory_bytes: row.number("memory_bytes"),
        hit_percent: row.number("hit_percent"),
        is_current: row.id == "100",
    };
    let points: Vec<CurvePoint> = rows.iter().map(point).collect();
    let mut section = Section::new(&lists::SIZES, &report, &rows, now.unix_s);
    if !points.is_empty() {
        section.drawing = curve(&points);
    }
    section
}

/// Builds the section on stampede protection: the `--grace` and `--wait` rules.
fn grace(shared: &Shared, now: Now) -> Section {
    let report = report(|out| {
        let grace = shared.store.grace();
        let wait = shared.wait();
        let mut prefixes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (rules, name, factor) in [(&grace.periods, "grace_s", 1), (&*wait, "wait_us", 1000)] {
            for rule in rules.rules() {
                let times = prefixes.entry(&rule.prefix).or_default();
                times.push((name, u64::from(rule.time) * factor));
            }
        }
        for (index, (prefix, times)) in prefixes.into_iter().enumerate() {
            let mut out = out.row("grace", index);
            out.add("prefix", StatValue::Key(prefix));
            for (name, time) in times {
                out.add(name, time);
            }
        }
    });
    section(&lists::GRACE, &report, "grace", now)
}

/// Builds the table of stampede counters from `stats larder`. It is empty while stampede protection is unused.
fn stampede_counters(shared: &Shared, now: Now) -> Section {
    const COUNTERS: [(&str, &str); 5] = [
        ("grace_hits", "Stale values served"),
        ("grace_misses", "Clients chosen to recompute"),
        ("wait_hits", "Waits that got a value"),
        ("wait_misses", "Waits that got no value"),
        ("waiting_clients", "Clients waiting now"),
    ];
    let stats = report(|out| DaemonReport::take(shared, now).larder(&shared.store, out));
    let has_rules =
        !shared.store.grace().periods.rules().is_empty() || !shared.wait().rules().is_empty();
    let is_used = has_rules || COUNTERS.iter().any(|(field, _)| stats.number(field) > 0);
    let counters = report(|out| {
        if is_used {
            for (index, (field, name)) in COUNTERS.into_iter().enumerate() {
                let mut out = out.row("", index);
                out.add("name", name);
                out.add("count", stats.number(field));
            }
        }
    });
    section(&lists::STAMPEDE_COUNTERS, &counters, "", now)
}

fn clients(state: &AdminState, now: Now, can_close: bool) -> Section {
    let chosen = state
        .shared
        .server
        .chosen_clients(now, Choice::Busiest, CLIENT_COUNT_MAX);
    let mut rates = state.client_rates.lock();
    rates.update(now.uptime_s, &chosen.clients);
    let report = report(|out| {
        out.add("connected", chosen.connected);
        for client in &chosen.clients {
            client.client(out);
            if let Some(rate) = rates.of(client) {
                out.row("", client.id)
                    .add("requests_per_s", StatValue::tenths(rate));
            }
        }
    });
    let mut section = section(&lists::CLIENTS, &report, "", now);
    section.note += " Sorted by the number of requests.";
    section.can_close = can_close;
    section
}

/// Settings that were set explicitly, and all settings.
fn settings(state: &AdminState, now: Now) -> [Section; 2] {
    let all = api::effective_settings(state);
    [(&lists::SETTINGS, false), (&lists::ALL_SETTINGS, true)].map(|(list, is_all)| {
        let shown = all
            .iter()
            .filter(|setting| is_all || setting.source != "default");
        let report = report(|out| {
            for (index, setting) in shown.enumerate() {
                let mut out = out.row("", index);
                let value = if setting.value.is_empty() {
                    &setting.default
                } else {
                    &setting.value
                };
                out.add("name", setting.name);
                out.add("value", setting.with_unit(value).as_str());
                out.add("default", setting.with_unit(&setting.default).as_str());
                out.add("source", setting.source.as_str());
            }
        });
        section(list, &report, "", now)
    })
}
