//! Sessions and counters beside a job that needs their memory, and the one job that must get it nevertheless.
//!
//! These results vary with the seed, so each row is the mean of three.

use std::io;

use super::Order::{Even, Loop, Zipf};
use super::Usage::{CacheAside, Get, Set};
use super::rows::add_rows;
use super::{FamilyId, Site, Stream};
use crate::in_process::InProcess;
use crate::mix_client::MixCache;
use crate::mix_values::{noise, small_page};

type Load = (&'static str, fn(u64) -> io::Result<f64>);

pub(super) const LOADS: [Load; 7] = [
    ("sessions left after a job of 70 s", |seed| {
        after_job(512, seed, 10.0, 1500.0, 70.0)
    }),
    ("sessions left after a job of 15 minutes", |seed| {
        after_job(64, seed, 20.0, 100.0, 900.0)
    }),
    ("sessions left after bursts of 3 s", sessions_after_bursts),
    ("counters left after a job of 30 s", |seed| {
        counters_after_jobs(512, seed, 1, 30.0)
    }),
    ("counters left after bursts of 2 s", |seed| {
        counters_after_jobs(256, seed, 25, 2.0)
    }),
    ("idle logins beside compressible pages", idle_logins),
    ("a nightly job beside a trickle of reads", nightly_job),
];

/// Stores `count` keys, which then rest for ten minutes.
pub(super) fn store_all(site: &mut Site, family: FamilyId, count: usize) {
    site.run_for(50.0, &[family.stream(Set, Loop, count as f64 / 50.0)]);
    site.pause(600.0);
}

/// They take a quarter of the memory.
fn log_in(site: &mut Site) -> FamilyId {
    let count = (site.memory_size / 2580) as usize;
    let sessions = site.add_family(count, 300.0..900.0, 14 * 86_400);
    store_all(site, sessions, count);
    sessions
}

/// A loop over values that take 92% of the memory.
fn large_job(site: &mut Site, per_s: f64) -> Stream {
    let count = (site.memory_size / 15_884) as usize;
    site.add_family(count, 8000.0..24_000.0, 0)
        .stream(CacheAside, Loop, per_s)
}

fn after_job(
    memory_mib: u64,
    seed: u64,
    users_per_s: f64,
    job_per_s: f64,
    duration_s: f64,
) -> io::Result<f64> {
    let site = &mut Site::new(memory_mib, seed)?;
    let sessions = log_in(site);
    let job = large_job(site, job_per_s);
    site.run_for(duration_s, &[sessions.stream(Get, Even, users_per_s), job]);
    Ok(site.share_left(sessions))
}

/// Runs the job at the start of each minute.
pub(super) fn run_bursts(site: &mut Site, users: Stream, job: Stream, count: u32, duration_s: f64) {
    for _ in 0..count {
        site.run_for(duration_s, &[users, job]);
        site.run_for(60.0 - duration_s, &[users]);
    }
}

fn sessions_after_bursts(seed: u64) -> io::Result<f64> {
    let site = &mut Site::new(128, seed)?;
    let sessions = log_in(site);
    let job = large_job(site, 1500.0);
    run_bursts(site, sessions.stream(Get, Even, 10.0), job, 25, 3.0);
    Ok(site.share_left(sessions))
}

/// Daily quotas, which take a sixth of the memory in memcached.
fn counters_after_jobs(memory_mib: u64, seed: u64, count: u32, duration_s: f64) -> io::Result<f64> {
    let site = &mut Site::new(memory_mib, seed)?;
    let counter_count = (site.memory_size / 600) as usize;
    let counters = site.add_family(counter_count, 1.0..2.0, 86_400);
    store_all(site, counters, counter_count);
    let job = large_job(site, 4000.0);
    run_bursts(
        site,
        counters.stream(Get, Even, 10.0),
        job,
        count,
        duration_s,
    );
    Ok(site.share_left(counters))
}

/// The users stay away while the site stores eight times the memory in pages, which shrink to the size of a session.
fn idle_logins(seed: u64) -> io::Result<f64> {
    let mut cache = InProcess::compressing(&["-m", "64"])?;
    let sessions: Vec<_> = (0..1000)
        .map(|user| format!("session:{seed}:{user:032}"))
        .collect();
    for (user, key) in sessions.iter().enumerate() {
        cache.store(key.as_bytes(), noise(user, 430), 86_400);
    }
    for number in 0..256_000 {
        cache.store(
            format!("page:{seed}:{number}").as_bytes(),
            small_page(number),
            0,
        );
        if number % 1000 == 0 {
            cache.pause(u32::from(number % 10_000 == 0));
            cache.run_background_work();
        }
    }
    let found = sessions.iter().filter(|key| cache.is_hit(key.as_bytes()));
    Ok(found.count() as f64 / sessions.len() as f64)
}

/// By night, rows are read at a hundredth of the day's rate, and a job goes six times round two thirds of the memory.
/// Returns the job's hit ratio in the third night.
fn nightly_job(seed: u64) -> io::Result<f64> {
    let site = &mut Site::new(64, seed)?;
    let rows = add_rows(site, 400_000);
    let pages = site.add_family(3150, 8000.0..24_000.0, 0);
    let night = [
        pages.stream(CacheAside, Loop, 50.0),
        rows.stream(CacheAside, Zipf, 15.0),
    ];
    let mut hit_ratio = 0.0;
    for _ in 0..3 {
        site.run_for(300.0, &[rows.stream(CacheAside, Zipf, 1500.0)]);
        site.pause(3600.0);
        let counts = site.run_for(360.0, &night);
        hit_ratio = counts.first_stream_hits as f64 / (360.0 * 50.0);
        site.pause(3600.0);
    }
    Ok(hit_ratio)
}
