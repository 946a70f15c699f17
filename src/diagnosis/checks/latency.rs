//! The check for high latency in the server, which names the cause if one was measured.

use super::load::{self, LoadOrigin};
use super::percent;
use super::stalls::Stall;
use crate::diagnosis::Severity::Warning;
use crate::diagnosis::metrics::pressure::slow_commands::{HIGH_LATENCY_US, SlowLogMetrics};
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_us, size};

/// Slow request batches are harmful if there are several that block the workers for this many microseconds in a minute.
/// Sampled latencies can miss them, because they are few.
const BLOCKED_MIN_US: u64 = 2_000_000;
const SLOW_BATCHES_MIN: u64 = 5;

/// This many slow batches are harmful whatever their total, because the slow log holds hardly more.
const SLOW_BATCHES_FULL: u64 = 120;

/// A batch with this many bytes or requests is slow because of its size. A long request is read in several batches,
/// so the byte count must be well below the size of one read.
const LARGE_BATCH_BYTES: u64 = 32 << 10;
const LARGE_BATCH_REQUESTS: u64 = 500;

/// Commands that can be slow although their request and reply are small.
const EXPENSIVE_COMMANDS: [&str; 7] = [
    "cache_memlimit",
    "client",
    "flush_all",
    "flush_prefix",
    "lru_crawler",
    "slabs",
    "stats",
];

/// Describes the high latency, if there is any.
pub(super) fn symptom(metrics: &ServerMetrics) -> Option<String> {
    let p99 =
        |command: &str, us: u64| format!("{command} p99 latency is {}", duration_us(us as f64));
    let Some(pressure) = &metrics.pressure else {
        let p99_us = metrics.get_p99_us.filter(|us| *us > HIGH_LATENCY_US)?;
        return Some(p99("get", p99_us));
    };
    if let Some(slow) = &pressure.slow_command {
        return Some(p99(&slow.command, slow.p99_us));
    }
    let slow = pressure.slow_log.as_ref()?;
    let is_blocking = slow.batches >= SLOW_BATCHES_MIN && slow.duration_us >= BLOCKED_MIN_US;
    (is_blocking || slow.batches >= SLOW_BATCHES_FULL).then(|| {
        let batches = count(slow.batches);
        let mean = duration_us((slow.duration_us / slow.batches) as f64);
        format!("{batches} request batches in the last minute had a mean latency of {mean}")
    })
}

/// Names the client and command that account for most of the slow log, if the requests themselves explain the time.
/// A small request is in the slow log only because its worker was interrupted.
pub(super) fn slow_requests(metrics: &ServerMetrics) -> Option<LoadOrigin> {
    let slow = metrics.pressure.as_ref()?.slow_log.as_ref()?;
    let SlowLogMetrics {
        client,
        client_command: command,
        ..
    } = slow;
    let share = percent(slow.client_duration_us, slow.duration_us);
    if share < 50 || slow.client_batches < SLOW_BATCHES_MIN {
        return None;
    }
    let bytes = slow.client_bytes / slow.client_batches;
    let requests = slow.client_requests / slow.client_batches;
    let (detail, fix) = if requests >= LARGE_BATCH_REQUESTS {
        let detail = format!(", in pipelines of {} requests", count(requests));
        (detail, "make this client send shorter pipelines")
    } else if bytes >= LARGE_BATCH_BYTES {
        let detail = format!(", with {} per batch", size(bytes as f64));
        let fix = "make this client use smaller values or fewer keys per multiget";
        (detail, fix)
    } else if EXPENSIVE_COMMANDS.contains(&command.as_str()) {
        let fix = "make this client send the command less often";
        (String::new(), fix)
    } else {
        return None;
    };
    // The command is not known for a batch that starts in the middle of a request.
    let what = match command.as_str() {
        "none" | "unknown" => "requests".to_owned(),
        command => format!("`{command}`"),
    };
    Some(LoadOrigin {
        seen: format!("{share} % of the time in slow batches is for {what} from {client}{detail}"),
        fix: format!("{fix}; `larder slow` lists the requests").into(),
    })
}

fn cause(metrics: &ServerMetrics) -> Option<LoadOrigin> {
    let of_stall = |stall: Stall| LoadOrigin {
        seen: format!("the likely cause is {}", stall.name()),
        fix: stall.fix(),
    };
    let stalls = &metrics.pressure.as_ref()?.stalls;
    Stall::find(stalls)
        .map(of_stall)
        .or_else(|| slow_requests(metrics))
        .or_else(|| load::excess(metrics))
        .or_else(|| Stall::suspect(stalls).map(of_stall))
}

pub(super) fn latency(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(symptom) = symptom(metrics) else {
        return;
    };
    let LoadOrigin { seen, fix } = cause(metrics).unwrap_or_else(|| {
        // A dominant client or key is a lead, but no proof: most servers have one.
        let lead = load::source(metrics)
            .map_or_else(String::new, |source| format!("; of the requests, {}", source.seen));
        LoadOrigin {
            seen: format!("the cause is unexplained{lead}"),
            fix: "check the host for CPU contention and swapping, and look for clients that send long pipelines"
                .into(),
        }
    });
    report! { out, Warning; "{symptom}; {seen}"; "this is time spent in the server, excluding the network"; fix }
}
