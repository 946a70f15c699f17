//! The check for time in which the daemon could not run: pauses, CPU throttling, CPU contention and swapping.

use super::{mib, percent};
use crate::diagnosis::Severity::{Critical, Warning};
use crate::diagnosis::fix::FixSetting::LockMemory;
use crate::diagnosis::fix::{Fix, fix};
use crate::diagnosis::metrics::pressure::stalls::StallMetrics;
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_us, duration_words};

/// A single pause of this length reaches the timeout of most clients, in microseconds.
const LONG_PAUSE_US: u64 = 800_000;

/// Minimum total of shorter delays, in microseconds. Less than this is a few hiccups of a busy host.
const LOST_MIN_US: u64 = 2_000_000;

/// Shares of the elapsed time, in percent, above which each kind of delay is a stall.
const PAUSED_PERCENT: u64 = 3;
const THROTTLED_PERCENT: u64 = 10;
const CONTENDED_PERCENT: u64 = 20;

/// Workers on a shared host often wait briefly for a CPU. That is harmful only if it goes on for this long in total,
/// and if the average wait is noticeable in a request's latency. Both are in microseconds.
const CONTENDED_MIN_US: u64 = 5_000_000;
const CONTENDED_WAIT_MIN_US: u64 = 5000;

/// Major page faults in a minute that indicate that swapped-out memory is in use.
const SWAP_FAULTS_MIN: u64 = 300;

/// A stall is critical if it takes this share of the time, in percent, and at least [`CRITICAL_MIN_US`].
const CRITICAL_PERCENT: u64 = 50;
const CRITICAL_MIN_US: u64 = 20_000_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Stall {
    Throttling,
    Swapping,
    Pause,
    Contention,
}

impl Stall {
    pub(super) fn find(stalls: &StallMetrics) -> Option<Self> {
        let exceeds = |lost_us: u64, percent: u64| {
            lost_us >= LOST_MIN_US
                && lost_us.saturating_mul(100) > stalls.elapsed_us.saturating_mul(percent)
        };
        let lost_us = lost_us(stalls);
        let wait_us = stalls.run_queue_us / stalls.timeslices.max(1);
        let is_paused = stalls.longest_pause_us >= Some(LONG_PAUSE_US)
            || exceeds(stalls.paused_us, PAUSED_PERCENT);
        // Other processes can share the cgroup, so its throttling counts only as far as it has delayed this one.
        let is_throttled = lost_us >= LONG_PAUSE_US && stalls.throttled_us >= lost_us / 2;
        if is_throttled && (is_paused || exceeds(lost_us, THROTTLED_PERCENT)) {
            Some(Self::Throttling)
        } else if stalls.swapped_bytes > 0 && stalls.major_faults >= SWAP_FAULTS_MIN {
            Some(Self::Swapping)
        } else if is_paused {
            Some(Self::Pause)
        } else if exceeds(stalls.run_queue_us, CONTENDED_PERCENT)
            && stalls.run_queue_us >= CONTENDED_MIN_US
            && wait_us >= CONTENDED_WAIT_MIN_US
        {
            Some(Self::Contention)
        } else {
            None
        }
    }

    /// Returns what has delayed the workers noticeably, even if it is not a stall by itself.
    pub(super) fn suspect(stalls: &StallMetrics) -> Option<Self> {
        let is_notable = |lost_us| percent(lost_us, stalls.elapsed_us) >= THROTTLED_PERCENT;
        match Self::find(stalls) {
            None if !is_notable(stalls.run_queue_us) => None,
            None if is_notable(stalls.throttled_us) => Some(Self::Throttling),
            None => Some(Self::Contention),
            stall => stall,
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Throttling => "CPU throttling",
            Self::Swapping => "swapping",
            Self::Pause => "pauses of the process",
            Self::Contention => "CPU contention on the host",
        }
    }

    pub(super) fn fix(self) -> Fix {
        match self {
            Self::Throttling => {
                "raise or remove the CPU limit of the container, or CPUQuota in the systemd unit".into()
            }
            Self::Swapping => {
                fix!("free memory on this host or raise the container's memory limit; {} prevents swapping", LockMemory)
            }
            Self::Pause => {
                "look for SIGSTOP or a debugger, a frozen container, and a virtual machine that was paused or migrated".into()
            }
            Self::Contention => {
                "find the competing processes with `top` and move them, or give larderd cores of its own".into()
            }
        }
    }
}

fn lost_us(stalls: &StallMetrics) -> u64 {
    let lost_us = stalls.paused_us.saturating_add(stalls.run_queue_us);
    lost_us.min(stalls.elapsed_us)
}

/// Describes a part of the elapsed time, as in `12 s of the last 60 s (20 %)`.
fn share(part_us: u64, stalls: &StallMetrics) -> String {
    let part = duration_us(part_us as f64);
    let elapsed = duration_us(stalls.elapsed_us as f64);
    let percent = percent(part_us, stalls.elapsed_us);
    format!("{part} of the last {elapsed} ({percent} %)")
}

fn describe_pauses(stalls: &StallMetrics) -> String {
    let longest_us = stalls.longest_pause_us.unwrap_or(0);
    let longest = duration_us(longest_us as f64);
    let age = duration_words(stalls.longest_pause_age_s.unwrap_or(0));
    let pauses = if stalls.paused_us > longest_us.saturating_mul(3) / 2 {
        let paused = share(stalls.paused_us, stalls);
        format!("at least {paused}, for up to {longest} at a time")
    } else {
        format!("{longest}, {age} ago")
    };
    format!("the process was paused and could not run for {pauses}; the pause is unexplained")
}

pub(super) fn stalls(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(stalls) = metrics.pressure.as_ref().map(|it| &it.stalls) else {
        return;
    };
    let Some(stall) = Stall::find(stalls) else {
        return;
    };
    let lost_us = lost_us(stalls);
    let lost = share(lost_us, stalls);
    let seen = match stall {
        Stall::Throttling => {
            format!("CPU throttling by its cgroup kept the process from running for {lost}")
        }
        Stall::Swapping => format!(
            "the process is swapping: {} major page faults in the last minute, with {} in swap",
            count(stalls.major_faults),
            mib(stalls.swapped_bytes)
        ),
        Stall::Pause => describe_pauses(stalls),
        Stall::Contention => format!("CPU contention on the host kept a worker waiting for {lost}"),
    };
    let is_critical =
        lost_us >= CRITICAL_MIN_US && percent(lost_us, stalls.elapsed_us) >= CRITICAL_PERCENT;
    let severity = if is_critical { Critical } else { Warning };
    let meaning = "requests wait while the server cannot run, and clients may time out";
    out.add(severity, seen, meaning, stall.fix());
}
