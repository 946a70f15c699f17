//! Small items that are abandoned, or only sleep, beside pages that need their memory. Each row has 64 MiB.

use std::io;

use super::Order::{Even, Loop, Zipf};
use super::Usage::{CacheAside, Get, Set};
use super::{FamilyId, Order, Site, Stream, sessions};

const WEEK_S: f64 = 604_800.0;

/// The result of a workload, by seed.
type Measure = Box<dyn Fn(u64) -> io::Result<f64> + Sync>;

/// The names of the workloads, and functions that measure their hit ratios.
pub(crate) fn all() -> impl Iterator<Item = (&'static str, impl Fn() -> io::Result<f64> + Sync)> {
    let single = PHASED_LOADS.iter().map(|(name, send)| {
        let measure: Measure = Box::new(|seed| Ok(send(&mut Site::new(64, seed)?)));
        (*name, measure, 1)
    });
    let repeated = sessions::LOADS.map(|(name, measure)| (name, Box::new(measure) as Measure, 3));
    single.chain(repeated).map(|(name, measure, seed_count)| {
        let mean = move || {
            Ok((1..=seed_count).map(&measure).sum::<io::Result<f64>>()? / seed_count as f64)
        };
        (name, mean)
    })
}

type PhasedLoad = (&'static str, fn(&mut Site) -> f64);

const PHASED_LOADS: &[PhasedLoad] = &[
    ("abandoned rows, a job", |site| {
        after_abandoned_rows(site, 3600, Loop, 180.0)
    }),
    ("abandoned rows, even reads", |site| {
        after_abandoned_rows(site, 3900, Even, 600.0)
    }),
    ("abandoned rows, zipf", |site| {
        after_abandoned_rows(site, 9000, Zipf, 600.0)
    }),
    ("abandoned and live rows", abandoned_and_live_rows),
    ("seldom read sessions that are left", seldom_read_sessions),
    ("rows after a night's job", rows_after_a_job),
    ("rows and a job take turns", turns),
];

pub(super) fn add_rows(site: &mut Site, count: usize) -> FamilyId {
    site.add_family(count, 201.0..400.0, 0)
}

fn read_pages(site: &mut Site, count: usize, order: Order) -> Stream {
    site.add_family(count, 8000.0..24_000.0, 0)
        .stream(CacheAside, order, 100.0)
}

fn fill_with_rows(site: &mut Site) {
    let rows = add_rows(site, 220_000);
    site.run_for(22.0, &[rows.stream(Set, Loop, 10_000.0)]);
}

fn after_abandoned_rows(site: &mut Site, page_count: usize, order: Order, warm_up_s: f64) -> f64 {
    fill_with_rows(site);
    site.pause(WEEK_S);
    let pages = [read_pages(site, page_count, order)];
    site.run_for(warm_up_s, &pages);
    site.run_for(180.0, &pages).hit_ratio()
}

/// A deployment has changed the keys of the rows, but not their sizes.
fn abandoned_and_live_rows(site: &mut Site) -> f64 {
    fill_with_rows(site);
    let rows = add_rows(site, 20_000).stream(CacheAside, Even, 300.0);
    let streams = [read_pages(site, 2900, Loop), rows];
    site.run_for(300.0, &streams);
    site.run_for(150.0, &streams).hit_ratio()
}

/// 15 MB of sessions get one lookup in a hundred.
fn seldom_read_sessions(site: &mut Site) -> f64 {
    let pages = read_pages(site, 4600, Even);
    let sessions = site.add_family(25_000, 300.0..900.0, 0);
    site.run_for(25.0, &[sessions.stream(Set, Loop, 1000.0)]);
    site.run_for(1400.0, &[pages, sessions.stream(Get, Even, 1.0)]);
    site.run_for(25.0, &[sessions.stream(Get, Loop, 1000.0)])
        .hit_ratio()
}

fn rows_after_a_job(site: &mut Site) -> f64 {
    let rows = [add_rows(site, 50_000).stream(CacheAside, Even, 1000.0)];
    let job = [read_pages(site, 3600, Loop)];
    site.run_for(200.0, &rows);
    site.run_for(360.0, &job);
    site.run_for(20.0, &rows).hit_ratio()
}

fn turns(site: &mut Site) -> f64 {
    let rows = [add_rows(site, 80_000).stream(CacheAside, Even, 1000.0)];
    let job = [read_pages(site, 3500, Loop)];
    site.run_for(200.0, &rows);
    site.run_for(140.0, &job);
    site.run_for(200.0, &rows);
    let night = site.run_for(140.0, &job);
    let day = site.run_for(200.0, &rows);
    (night.hits + day.hits) as f64 / (night.lookups + day.lookups) as f64
}
