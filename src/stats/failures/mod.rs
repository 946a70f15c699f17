//! Failed requests and closed connections of the last five minutes, by kind, user, client host and key.
//!
//! Each worker records into its own [`FailureLog`], whose lock only reports contend for. Time is divided into intervals
//! of ten seconds, and each interval has tables of a fixed size. Successful requests never come here, and `stats reset`
//! changes nothing.
//!
//! `kind.rs` has the kinds of failures, and `cause.rs` more specific reasons. Start reading at [`FailureLog`].

mod cause;
mod kind;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::recent::{INTERVAL_S, PERIOD_S};
use super::top_k::TopK;
use super::window::Window;
pub(crate) use cause::{FailureCause, RecentCauses};
pub(crate) use kind::{ByKind, FailureKind, FailureUnit, failed_requests};

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Culprit {
    /// For a user or host: all requests on its failing connections.
    pub(crate) requests: u64,
    /// For a key: the size of its value, in bytes.
    pub(crate) value_size: u32,
    /// After a merge: one bit for each interval in which it had failures.
    intervals: u64,
}

impl Culprit {
    /// For how many seconds it had failures, in whole intervals.
    pub(crate) const fn active_s(&self) -> u32 {
        self.intervals.count_ones() * INTERVAL_S
    }
}

/// The failures of one kind, with up to `SIZE` of the users, hosts and keys that caused them.
#[derive(Debug, Default)]
pub(crate) struct Failures<const SIZE: usize> {
    pub(crate) count: u64,
    /// Uptime of the last failure.
    pub(crate) last_s: u32,
    pub(crate) users: TopK<Vec<u8>, Culprit, SIZE>,
    pub(crate) hosts: TopK<Vec<u8>, Culprit, SIZE>,
    pub(crate) keys: TopK<Vec<u8>, Culprit, SIZE>,
}

type IntervalFailures = Failures<6>;
pub(crate) type MergedFailures = Failures<32>;

impl MergedFailures {
    fn merge(&mut self, part: &IntervalFailures, at_s: u32) {
        self.count += part.count;
        self.last_s = self.last_s.max(part.last_s);
        for (merged, part) in [
            (&mut self.users, &part.users),
            (&mut self.hosts, &part.hosts),
            (&mut self.keys, &part.keys),
        ] {
            for entry in part.entries() {
                let culprit = merged.add(&entry.name, entry.count);
                culprit.requests += entry.details.requests;
                culprit.value_size = culprit.value_size.max(entry.details.value_size);
                culprit.intervals |= 1 << (at_s / INTERVAL_S % u64::BITS);
            }
        }
    }
}

#[derive(Debug, Default)]
struct LogState {
    totals: ByKind<u64>,
    intervals: Window<BTreeMap<FailureKind, IntervalFailures>, INTERVAL_S, PERIOD_S>,
    /// Failures since the last call of [`FailureLog::attribute`].
    unattributed: ByKind<u64>,
    /// See [`FailureLog::name_user`].
    named_user: Option<Arc<str>>,
}

/// The key of a failed request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedKey<'a> {
    pub(crate) key: &'a [u8],
    /// Zero for a request without a value.
    pub(crate) value_size: u32,
}

/// The client that caused failures.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailingClient<'a> {
    pub(crate) user: Option<&'a str>,
    /// Empty if it is unknown.
    pub(crate) host: &'a str,
    /// Requests on the connection that no earlier call has reported.
    pub(crate) requests: u64,
}

/// The failures of one worker.
///
/// Recording takes two steps, because the code that executes a request does not know its client, and passing the client
/// along would slow down successful requests: [`Self::add`] counts each failure, and [`Self::attribute`] names their
/// client before the worker serves another.
#[derive(Debug, Default)]
pub(crate) struct FailureLog(Mutex<LogState>);

impl FailureLog {
    #[cold]
    pub(crate) fn add(&self, kind: FailureKind, key: Option<FailedKey<'_>>, now_s: u32) {
        let mut state = self.0.lock();
        state.totals[kind as usize] += 1;
        state.unattributed[kind as usize] += 1;
        let record = state.intervals.entry(now_s).entry(kind).or_default();
        record.count += 1;
        record.last_s = now_s;
        if let Some(FailedKey { key, value_size }) = key {
            record.keys.add(key, 1).value_size = value_size;
        }
    }

    /// Names the user for the next [`Self::attribute`], when a client has failed to authenticate as that user.
    pub(crate) fn name_user(&self, user: Option<Arc<str>>) {
        self.0.lock().named_user = user;
    }

    /// Attributes the failures since the last call to `client`, and returns their number.
    #[cold]
    pub(crate) fn attribute(&self, client: FailingClient<'_>, now_s: u32) -> u64 {
        let mut state = self.0.lock();
        let counts = std::mem::take(&mut state.unattributed);
        let named_user = state.named_user.take();
        let user = named_user.as_deref().or(client.user).unwrap_or_default();
        for (kind, count) in FailureKind::ALL.into_iter().zip(counts) {
            if count == 0 {
                continue;
            }
            let record = state.intervals.entry(now_s).entry(kind).or_default();
            for (names, name) in [(&mut record.users, user), (&mut record.hosts, client.host)] {
                if !name.is_empty() {
                    names.add(name.as_bytes(), count).requests += client.requests;
                }
            }
        }
        counts.iter().sum()
    }

    /// Records a failure of a client that has no session.
    pub(crate) fn add_of_host(&self, kind: FailureKind, host: &str, now_s: u32) {
        self.add(kind, None, now_s);
        let client = FailingClient {
            user: None,
            host,
            requests: 0,
        };
        self.attribute(client, now_s);
    }

    /// Adds the failures from the interval of `first_s` on to `merged`.
    pub(crate) fn merge_into(&self, merged: &mut ByKind<MergedFailures>, first_s: u32) {
        for (at_s, kinds) in self.0.lock().intervals.since(first_s) {
            for (kind, failures) in kinds {
                merged[*kind as usize].merge(failures, at_s);
            }
        }
    }

    /// Adds the counts since startup to `totals`.
    pub(super) fn add_to(&self, totals: &mut ByKind<u64>) {
        for (total, count) in totals.iter_mut().zip(self.0.lock().totals) {
            *total += count;
        }
    }
}
