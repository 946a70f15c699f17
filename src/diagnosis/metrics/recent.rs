//! `stats recent` and `stats traffic`, which describe the last few minutes. `stats reset` affects neither.
//!
//! `stats recent` has the measurements, so that all administrators get the same verdict. `stats traffic` has everything
//! that reveals a key, and requires the same permissions as `stats hotkeys`.

use std::ops::{Index, IndexMut};

use super::bandwidth::{ReplyGrowth, ReplyKeys};
use super::client_certificates::ClientCertificateMetrics;
use super::command_mix::CommandChange;
use super::contention::{ContentionKeys, ContentionMetrics};
use super::hosts::PlaintextMetrics;
use super::pressure::PressureMetrics;
use super::startup::StartupMetrics;
use super::table::{Field, Sink, stats_table};
use super::traffic::KeyGroup;
use super::traffic::flushes::PrefixFlushes;
use super::trends::Trends;
use crate::report::figures::Report;
use crate::report::units::{count, duration_words};
use crate::stats::recent::{ByCounter, RecentCounter};

stats_table! {
    /// Fields that describe an incident are present only during that incident.
    struct RecentStats {
        /// Five minutes, or less shortly after startup.
        period_s: u64,
        /// Counters of `stats` over that period.
        events: Events = "",
        /// Seconds since the memory limit was last raised.
        limit_raised_s: Option<u64>,
        /// Includes the hits of `gat`.
        touch_hits: u64,
        /// Whether a value was given an expiry in the past. `store_expired` counts it only once it is freed.
        has_expired_stores: Option<bool>,
        /// The rate of `store_expired` in the window of `traffic`.
        expired_stores_per_s: f64,
        /// Absent if there were too few gets.
        get_p99_us: Option<u64>,
        pressure: Option<PressureMetrics> = "",
        trends: Trends = "",
        command_changes: Vec<CommandChange> = "change:",
        startup: Option<StartupMetrics> = "startup:",
        reply_growth: Option<ReplyGrowth> = "replies:",
        traffic: Option<KeyGroup> = "traffic:all:",
        flushes: Option<PrefixFlushes> = "flush:all:",
        contention: ContentionMetrics = "",
        plaintext: Option<PlaintextMetrics> = "plaintext:",
        client_certificates: Vec<ClientCertificateMetrics> = "client_certificate:",
    }

    struct TrafficStats {
        prefixes: Vec<KeyGroup> = "prefix:",
        replies: ReplyKeys = "replies:",
        contention: ContentionKeys = "",
        flushes: Vec<PrefixFlushes> = "flush:",
    }

    /// How often an event has occurred, recently and in total.
    struct EventCounts {
        recent: u64 = "",
        /// Seconds since the last occurrence.
        last_s: Option<u64> = ":last_s",
        /// The client that caused the last occurrence, which is empty for the dashboard. An address without a port
        /// stands for a whole host.
        client: Option<String> = ":client",
        /// For `requests`, the client is the one with the most in the last ten seconds, with its share and its rate.
        client_percent: Option<f64> = ":client_percent",
        client_per_s: Option<f64> = ":client_per_s",
        /// For `rejected_connections`, the client is the host that had the most connections, and this is their number.
        client_connections: Option<u64> = ":client_connections",
    } + local {
        /// The count since startup.
        total: u64,
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Events(pub(crate) ByCounter<EventCounts>);

impl Events {
    /// Adds the counts since startup from the groups that have them.
    pub(super) fn with_totals(mut self, groups: &[Report]) -> Self {
        for (counter, event) in RecentCounter::ALL.into_iter().zip(&mut self.0) {
            event.total = groups
                .iter()
                .map(|it| it.number(counter.name()))
                .fold(0, u64::max);
        }
        self
    }
}

impl Index<RecentCounter> for Events {
    type Output = EventCounts;

    fn index(&self, counter: RecentCounter) -> &EventCounts {
        &self.0[counter as usize]
    }
}

impl IndexMut<RecentCounter> for Events {
    fn index_mut(&mut self, counter: RecentCounter) -> &mut EventCounts {
        &mut self.0[counter as usize]
    }
}

impl Field for Events {
    fn write(&self, _prefix: &str, out: Sink<'_>) {
        for (counter, counts) in RecentCounter::ALL.into_iter().zip(&self.0) {
            counts.write(counter.name(), out);
        }
    }

    fn read(_prefix: &str, report: &Report) -> Option<Self> {
        let read = |it: RecentCounter| EventCounts::read(it.name(), report).unwrap_or_default();
        Some(Self(RecentCounter::ALL.map(read)))
    }
}

impl EventCounts {
    /// Treats these events as failures of an operation, and returns true if it has not succeeded since it last failed.
    /// `success_s` is the number of seconds since its last success. If either time is unknown, any failure counts as
    /// unresolved.
    pub(crate) fn is_unresolved(&self, success_s: Option<u64>) -> bool {
        let is_solved = matches!((self.last_s, success_s), (Some(last_s), Some(success_s)) if success_s < last_s);
        self.recent + self.total > 0 && !is_solved
    }

    /// Describes the counts, as in `12 in the last 5 minutes, 34 in total` or `34 in total, most recently 3 days ago`.
    pub(crate) fn describe(&self, period_s: u64) -> String {
        let all = count(self.total);
        let recent = count(self.recent);
        let period = duration_words(period_s);
        match self.last_s {
            _ if self.recent > 0 && self.recent >= self.total => {
                format!("{recent} in the last {period}")
            }
            _ if self.recent > 0 => format!("{recent} in the last {period}, {all} in total"),
            Some(last_s) => format!(
                "{all} in total, most recently {} ago",
                duration_words(last_s)
            ),
            None => format!("{all} since startup"),
        }
    }
}
