//! The table of results: value, spread and goal of each measurement.

use std::fmt;

use crate::statistics::median;

pub(super) const TABLE_HEAD: &str = "\
| measurement | value | range (samples) | goal | result | details |
|---|---|---|---|---|---|";

#[derive(Clone, Copy)]
pub(super) enum Goal {
    AtLeast(f64),
    AtMost(f64),
    Below(f64),
    /// The value is only reported.
    None,
}

pub(super) struct Row {
    pub(super) name: String,
    pub(super) value: f64,
    pub(super) samples: Vec<f64>,
    pub(super) goal: Goal,
    pub(super) details: String,
}

impl Row {
    /// A row whose value is the median of its samples.
    pub(super) fn new(name: String, samples: Vec<f64>, goal: Goal, details: String) -> Self {
        Self {
            name,
            value: median(&samples).value,
            samples,
            goal,
            details,
        }
    }

    /// A row that compares the CPU microseconds per request of memcached and larderd.
    pub(super) fn cpu_ratio(what: &str, [peer, larderd]: &[Vec<f64>; 2], goal: Goal) -> Self {
        Self::new(
            format!("CPU {what}; memcached / larderd"),
            ratios(peer, larderd),
            goal,
            format!(
                "memcached {:.2} us, larderd {:.2} us",
                median(peer).value,
                median(larderd).value
            ),
        )
    }

    pub(super) fn misses_goal(&self) -> bool {
        let is_met = match self.goal {
            Goal::AtLeast(limit) => self.value >= limit,
            Goal::AtMost(limit) => self.value <= limit,
            Goal::Below(limit) => self.value < limit,
            Goal::None => true,
        };
        !is_met
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let low = self.samples.iter().copied().fold(f64::NAN, f64::min);
        let high = self.samples.iter().copied().fold(f64::NAN, f64::max);
        let goal = match self.goal {
            Goal::AtLeast(limit) => format!("at least {limit}"),
            Goal::AtMost(limit) => format!("at most {limit}"),
            Goal::Below(limit) => format!("below {limit}"),
            Goal::None => "-".to_owned(),
        };
        let result = match self.goal {
            Goal::None => "-",
            _ if self.misses_goal() => "**missed**",
            _ => "met",
        };
        write!(
            f,
            "| {} | **{:.2}** | {low:.2} to {high:.2} ({}) | {goal} | {result} | {} |",
            self.name,
            self.value,
            self.samples.len(),
            self.details
        )
    }
}

/// Divides the samples that were taken in the same round.
pub(super) fn ratios(above: &[f64], below: &[f64]) -> Vec<f64> {
    above.iter().zip(below).map(|(a, b)| a / b).collect()
}
