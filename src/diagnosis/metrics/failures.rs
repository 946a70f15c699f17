//! `stats failures`: failed requests and closed connections of the last few minutes, and who caused them.
//!
//! An error counts even if `noreply` suppresses it. Misses, `NOT_STORED` and `EXISTS` are not failures, except for an
//! append that exceeds `-I`. Neither is a refused `stats`, `config get` or SASL negotiation, because clients use those
//! to detect features.

use super::table::{KeyName, Row, named_fields, stats_table};
use crate::stats::Registry;
use crate::stats::failures::{
    ByKind, Culprit, FailureCause, FailureKind, MergedFailures, failed_requests,
};
use crate::stats::recent::{INTERVAL_S, PERIOD_S, RecentCounter, RecentCounts};
use crate::stats::top_k::Entry;

const SHORT_PERIOD_S: u32 = 60;

stats_table! {
    struct FailureMetrics {
        /// The last five minutes.
        long: FailedShare = "",
        /// The last minute.
        short: FailedShare = "short_",
        /// The kinds that occurred in the last five minutes, except those that only a newer daemon knows.
        kinds: Vec<KindMetrics> = "kind:",
    }

    #[derive(Copy)]
    struct FailedShare {
        period_s: u64,
        /// All requests, including the failed ones. A text multiget is one request.
        requests: u64,
        failed: u64,
    }

    /// The culprits are those with the most failures in the last minute, or in five minutes if it had none.
    struct KindMetrics {
        count: u64,
        short_count: u64,
        /// Seconds since the last failure.
        last_s: u64,
        /// The specific reason for one of the last failures, if the server knows it.
        cause: Option<FailureCause>,
        /// The names are missing if the reader may not see them.
        user: Option<String>,
        user_failures: Option<CulpritMetrics> = "user_",
        client: Option<String>,
        client_failures: Option<CulpritMetrics> = "client_",
        key: Option<KeyName>,
        key_failures: Option<CulpritMetrics> = "key_",
        /// The size of the key's value, if the request had one.
        value_size: Option<u64>,
    } + local {
        kind: FailureKind,
    }

    #[derive(Copy)]
    struct CulpritMetrics {
        /// A lower bound if many others also fail.
        count: u64,
        /// For how long it had failures, in steps of ten seconds.
        active_s: u64,
        /// For a user or host: the estimated requests on its connections that had a failure.
        requests: Option<u64>,
    }
}

named_fields!(FailureCause);

impl Row for KindMetrics {
    fn id(&self, _index: usize) -> String {
        self.kind.name().to_owned()
    }

    fn with_id(self, id: &str) -> Option<Self> {
        let kind = FailureKind::ALL.into_iter().find(|it| it.name() == id)?;
        Some(Self { kind, ..self })
    }
}

impl FailureMetrics {
    pub(crate) fn measure(registry: &Registry, recent: &RecentCounts, now_s: u32) -> Self {
        let merge = |length_s| {
            let mut kinds = ByKind::<MergedFailures>::default();
            for worker in registry.workers() {
                worker
                    .failures
                    .merge_into(&mut kinds, now_s.saturating_sub(length_s));
            }
            let answered = recent.report_last(length_s);
            let failed = failed_requests(&kinds.each_ref().map(|kind| kind.count));
            let share = FailedShare {
                period_s: answered.period_s.min(length_s + now_s % INTERVAL_S).into(),
                // A request that is dropped is not among the answered ones.
                requests: answered.counts[RecentCounter::Requests as usize].max(failed),
                failed,
            };
            (share, kinds)
        };
        let (long, long_kinds) = merge(PERIOD_S);
        let (short, short_kinds) = merge(SHORT_PERIOD_S);
        let kinds = FailureKind::ALL
            .into_iter()
            .zip(long_kinds.iter().zip(&short_kinds));
        let kinds = kinds.map(|(kind, (long, short))| {
            let mut metrics = KindMetrics::of(kind, long, short, now_s);
            let (count, period_s) = match metrics.short_count {
                0 => (metrics.count, PERIOD_S),
                count => (count, SHORT_PERIOD_S),
            };
            metrics.cause = registry
                .causes
                .main(kind, count, now_s.saturating_sub(period_s));
            metrics
        });
        let kinds = kinds.filter(|kind| kind.count > 0).collect();
        Self { long, short, kinds }
    }

    pub(crate) fn of(&self, kind: FailureKind) -> Option<&KindMetrics> {
        self.kinds.iter().find(|metrics| metrics.kind == kind)
    }
}

impl KindMetrics {
    fn of(kind: FailureKind, long: &MergedFailures, short: &MergedFailures, now_s: u32) -> Self {
        type Top = Entry<Vec<u8>, Culprit>;
        let latest = if short.count > 0 { short } else { long };
        let name = |top: &Top| String::from_utf8_lossy(&top.name).into_owned();
        let failures = |top: &Top| CulpritMetrics {
            count: top.count,
            active_s: top.details.active_s().into(),
            requests: Some(top.details.requests.max(top.count)),
        };
        let key = latest.keys.top();
        Self {
            kind,
            count: long.count,
            short_count: short.count,
            last_s: now_s.saturating_sub(long.last_s).into(),
            cause: None,
            user: latest.users.top().map(name),
            user_failures: latest.users.top().map(failures),
            client: latest.hosts.top().map(name),
            client_failures: latest.hosts.top().map(failures),
            key: key.map(|top| KeyName::new(&top.name)),
            key_failures: key.map(|top| CulpritMetrics {
                requests: None,
                ..failures(top)
            }),
            value_size: key
                .map(|top| top.details.value_size.into())
                .filter(|size| *size > 0),
        }
    }
}
