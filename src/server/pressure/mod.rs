//! Measures the pressure on the daemon for diagnosis, as a part of the maintenance thread's loop.
//!
//! A pause of the process is detected as a late tick of that loop, so it needs no thread or timer of its own. The
//! kernel's accounting, which `kernel.rs` reads once a second unless the server is idle, explains the delay.
//!
//! Other processes can share the cgroup, so throttling does not prove that larderd was delayed. Throttling is reported
//! only to explain a measured stall.

mod kernel;

use std::path::Path;
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use rustix::time::{ClockId, clock_gettime};

use super::control::RunningServer;
use crate::diagnosis::metrics::pressure::connections::ConnectionCounts;
use crate::diagnosis::metrics::pressure::stalls::{StallMetrics, ThreadTime};
use crate::session::Shared;
use crate::session::stats::workers::workers;
use kernel::KernelFiles;

/// A tick that is late by less than this is ordinary timer and scheduling jitter, in microseconds.
const PAUSE_MIN_US: u64 = 20_000;

/// Longest time between two samples, in microseconds. A sample is normally taken when the uptime advances, and this
/// interval applies while `debugtime` has paused it.
const SAMPLE_INTERVAL_US: u64 = 1_200_000;

/// An idle server reads the kernel's accounting in only one of this many samples. That keeps the baselines fresh, so
/// that hours of small delays are not taken for the cause of the next pause.
const IDLE_SAMPLES_PER_READING: u32 = 10;

/// The clocks at a tick of the maintenance loop.
#[derive(Clone, Copy)]
struct Tick {
    /// Time since boot. It includes a suspension of the host, and setting the system time does not change it.
    real_us: u64,
    /// CPU time of the calling thread.
    cpu_us: u64,
}

impl Tick {
    fn now() -> Self {
        let read_us = |clock| {
            let time = clock_gettime(clock);
            time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
        };
        Self {
            real_us: read_us(ClockId::Boottime),
            cpu_us: read_us(ClockId::ThreadCPUTime),
        }
    }

    /// Returns the time since `earlier` in which the thread neither ran nor slept on purpose, or 0 if it is short.
    fn lateness_us(self, earlier: Self, slept: Duration) -> u64 {
        let slept_us = u64::try_from(slept.as_micros()).unwrap_or(u64::MAX);
        let late_us = (self.real_us.saturating_sub(earlier.real_us))
            .saturating_sub(self.cpu_us.saturating_sub(earlier.cpu_us))
            .saturating_sub(slept_us);
        if late_us >= PAUSE_MIN_US { late_us } else { 0 }
    }
}

/// The last known value of a counter that cannot always be read.
#[derive(Default)]
struct Baseline(Option<u64>);

impl Baseline {
    /// Returns the increase since the last known value.
    fn advance(&mut self, value: Option<u64>) -> u64 {
        let increase = value
            .zip(self.0)
            .map(|(now, last)| now.saturating_sub(last));
        self.0 = value.or(self.0);
        increase.unwrap_or(0)
    }
}

#[derive(Default)]
struct Baselines {
    iterations: Baseline,
    own_waiting_us: Baseline,
    throttled_us: Baseline,
    major_faults: Baseline,
    listen_overflows: Baseline,
    accepted: Baseline,
    descriptor_shortages: Baseline,
    workers: Vec<ThreadTime>,
}

pub(super) struct PressureSampler<'a> {
    shared: &'a Shared,
    server: &'a RunningServer,
    files: KernelFiles,
    /// Whether the kernel reports the times of the workers. Otherwise, only their CPU time is known.
    has_schedstat: bool,
    /// The capacity of an accept queue.
    backlog: u64,
    last_tick: Tick,
    /// The real time and the uptime of the last sample.
    sampled_us: u64,
    sampled_s: u32,
    /// The sample in progress, which so far has only the late ticks.
    sample: StallMetrics,
    baselines: Baselines,
    samples_since_reading: u32,
    /// Overflows of an accept queue in the previous sample that were not attributed to this server.
    unattributed_overflows: u64,
}

impl<'a> PressureSampler<'a> {
    /// Returns `None` until startup is complete, because loading items and faulting in memory are not stalls.
    pub(super) fn start(shared: &'a Shared, server: &'a RunningServer) -> Option<Self> {
        drop(server.listeners.get()?);
        let files = KernelFiles::find(Path::new("/"));
        let backlog = u64::from(shared.settings.at_startup().backlog);
        let tick = Tick::now();
        let mut sampler = Self {
            shared,
            server,
            has_schedstat: files.own_time().is_some(),
            backlog: backlog.min(files.backlog_max().unwrap_or(backlog)),
            files,
            last_tick: tick,
            sampled_us: tick.real_us,
            sampled_s: shared.clock.now().uptime_s,
            sample: StallMetrics::default(),
            baselines: Baselines::default(),
            samples_since_reading: 0,
            unattributed_overflows: 0,
        };
        // The first readings only set the baselines.
        sampler.read_scheduling(&mut StallMetrics::default());
        sampler.read_accept_failures(sampler.sampled_s);
        Some(sampler)
    }

    /// Must be called in each iteration of the maintenance loop. `slept` is the timeout of the preceding sleep.
    pub(super) fn tick(&mut self, slept: Duration, now_s: u32) {
        let tick = Tick::now();
        let late_us = tick.lateness_us(self.last_tick, slept);
        self.last_tick = tick;
        self.sample.paused_us += late_us;
        self.sample.longest_pause_us = self.sample.longest_pause_us.max(Some(late_us));
        let elapsed_us = tick.real_us.saturating_sub(self.sampled_us);
        if now_s != self.sampled_s || elapsed_us >= SAMPLE_INTERVAL_US {
            self.sampled_us = tick.real_us;
            self.sampled_s = now_s;
            self.finish_sample(elapsed_us, now_s);
            self.count_connections(now_s);
        }
    }

    fn finish_sample(&mut self, elapsed_us: u64, now_s: u32) {
        let mut sample = std::mem::take(&mut self.sample);
        sample.elapsed_us = elapsed_us;
        let iterations = workers(self.shared).iter().map(|it| it.passes.get()).sum();
        let is_idle = self.baselines.iterations.0.replace(iterations) == Some(iterations);
        self.samples_since_reading += 1;
        if !is_idle
            || sample.paused_us > 0
            || self.samples_since_reading >= IDLE_SAMPLES_PER_READING
        {
            self.samples_since_reading = 0;
            self.read_scheduling(&mut sample);
            self.read_accept_failures(now_s);
        }
        self.shared.collector.lock().stalls.record(&sample, now_s);
    }

    fn read_scheduling(&mut self, sample: &mut StallMetrics) {
        let worker_times = self.worker_times();
        let last = &mut self.baselines;
        // Time in the run queue is not a pause of the process. It matters only if the workers have to wait too.
        let own_waiting_us = self.files.own_time().map(|time| time.waiting_us);
        let waited_us = last.own_waiting_us.advance(own_waiting_us);
        sample.paused_us = sample.paused_us.saturating_sub(waited_us);
        sample.longest_pause_us = sample.longest_pause_us.min(Some(sample.paused_us));
        sample.throttled_us = last.throttled_us.advance(self.files.throttled_us());
        sample.major_faults = last.major_faults.advance(major_faults());
        // After a failed read, the next one only sets the baseline, so that a sample never covers a longer time.
        let times = worker_times.unwrap_or_default();
        let pairs = times.iter().zip(&last.workers);
        sample.set_workers(
            &pairs
                .map(|(now, last)| now.since(*last))
                .collect::<Vec<_>>(),
        );
        last.workers = times;
        if sample.major_faults > 0 {
            sample.swapped_bytes = self.files.swapped_bytes().unwrap_or(0);
        }
    }

    fn worker_times(&self) -> Option<Vec<ThreadTime>> {
        if self.has_schedstat {
            return self.files.worker_times();
        }
        let times = workers(self.shared).iter().map(|worker| ThreadTime {
            running_us: worker.load.total().cpu_us,
            ..ThreadTime::default()
        });
        Some(times.collect())
    }

    fn read_accept_failures(&mut self, now_s: u32) {
        let last = &mut self.baselines;
        let shortages = self.server.connection_limit.descriptor_shortages();
        let shortages = last.descriptor_shortages.advance(Some(shortages));
        let accepted = self.server.connection_table.accepted_count();
        let accepted = last.accepted.advance(Some(accepted));
        let overflows = last.listen_overflows.advance(self.files.listen_overflows());
        let connections = &mut self.shared.collector.lock().connections;
        connections.descriptor_shortages.add(shortages, now_s);
        // The kernel's counter includes other programs. It is attributed to this server only if the server has also
        // accepted enough connections to fill a queue, in the same sample or in the next one.
        if accepted >= self.backlog {
            let earlier = std::mem::take(&mut self.unattributed_overflows);
            connections.queue_overflows.add(earlier + overflows, now_s);
        } else {
            self.unattributed_overflows = overflows;
        }
    }

    fn count_connections(&self, now_s: u32) {
        let open = self.server.connection_limit.open() as u64;
        let collector = &self.shared.collector;
        if !collector.lock().connections.needs_census(open, now_s) {
            return;
        }
        let table = &self.server.connection_table;
        let mut connection_counts = ConnectionCounts::default();
        table.for_each_client(|client, _| {
            // A connection above the limit has been refused, and takes no place from other clients.
            if client.accepted.above_limit {
                return;
            }
            let host = client.host();
            let age_s = now_s.saturating_sub(client.accepted.now_s);
            connection_counts.add(host, age_s, now_s.saturating_sub(client.active_s()));
        });
        collector
            .lock()
            .connections
            .record(&connection_counts, now_s);
    }
}

fn major_faults() -> Option<u64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    u64::try_from(usage.major_page_faults()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_work_and_jitter_do_not_make_a_tick_late() {
        let tick = |real_ms: u64, cpu_ms: u64| Tick {
            real_us: real_ms * 1000,
            cpu_us: cpu_ms * 1000,
        };
        let late_us = |now: Tick| now.lateness_us(tick(0, 0), Duration::from_millis(100));
        assert_eq!(late_us(tick(119, 0)), 0);
        assert_eq!(late_us(tick(2100, 2000)), 0);
        assert_eq!(late_us(tick(2100, 0)), 2_000_000);
    }
}
