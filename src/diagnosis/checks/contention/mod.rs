//! Checks for clients that compete for a key, which produces no error reply: stuck locks, `cas` conflicts and cache
//! stampedes.

#[cfg(test)]
mod tests;

use super::miss_causes::stampede_fix;
use super::percent;
use crate::diagnosis::Severity::{Note, Warning};
use crate::diagnosis::fix::FixSetting::NoCas;
use crate::diagnosis::fix::fix;
use crate::diagnosis::metrics::contention::locks::StuckLock;
use crate::diagnosis::metrics::contention::{CasConflicts, Stampede};
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_s};

/// Two writers that always collide and then retry lose a third of their attempts, and still make progress.
const CONFLICT_PERCENT_MIN: u64 = 40;

/// Fewer conflicts in a minute, or conflicts in fewer of its seconds, are occasional.
const CONFLICTS_MIN: u64 = 100;
const CONFLICT_S_MIN: u64 = 15;

/// Minimum number of duplicate misses in three minutes that makes a stampede worth a warning.
const DUPLICATE_MISSES_MIN: u64 = 60;

pub(super) fn contention(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let keys = &metrics.contended_keys;
    if let Some(lock) = &metrics.contention.lock {
        stuck_lock(lock, keys.lock.as_deref(), out);
    }
    if let Some(cas) = metrics.contention.cas {
        cas_conflicts(metrics, cas, out);
    }
    // The check `hits` reports a stampede that is continuous enough for the request sampler to see it.
    let sampled_key = metrics.stampede.as_ref().map(|sampled| &sampled.key);
    if let Some(bursts) = metrics.contention.stampede
        && (sampled_key.is_none() || sampled_key != keys.stampede.as_ref())
    {
        stampede(bursts, &name(keys.stampede.as_deref()), out);
    }
}

fn name(key: Option<&str>) -> String {
    key.map_or_else(|| "one key".to_owned(), |key| format!("`{key}`"))
}

/// Whether a key, which a client has chosen, means only itself when it is pasted into a shell.
fn is_plain_word(key: &str) -> bool {
    !key.starts_with('-')
        && key
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || "-_.:/".contains(it))
}

fn stuck_lock(lock: &StuckLock, key: Option<&str>, out: &mut Diagnoses<'_>) {
    let argument = key.filter(|key| is_plain_word(key)).unwrap_or("KEY");
    let key = name(key);
    let held = duration_s(lock.held_s);
    let failures = count(lock.failed_adds);
    let (expiry, ttl_fix) = match lock.ttl_s {
        0 => ("has no TTL".to_owned(), "a TTL"),
        ttl_s => (
            format!("expires only in {}", duration_s(ttl_s)),
            "a shorter TTL",
        ),
    };
    let fix = format!(
        "make sure that the holder is no longer running, and release the lock with `larder delete {argument}`; give locks \
         {ttl_fix} that still outlasts their work, so that they expire when their holder dies"
    );
    if lock.was_released > 0 {
        report! { out, Warning;
        "possibly stuck lock on {key}: it has been held for at least {held} and {expiry}; {failures} add commands failed";
        "clients used to acquire and release this lock, but now none can; its holder may have died";
        fix }
    } else {
        report! { out, Note;
        "every add of {key} has failed for {held} ({failures} commands): the item is unchanged, unread and {expiry}";
        "this is normal for a marker that is meant to stay, but a lock whose holder has died blocks clients forever";
        format!("if the key is a lock, {fix}") }
    }
}

fn cas_conflicts(metrics: &ServerMetrics, cas: CasConflicts, out: &mut Diagnoses<'_>) {
    let conflicts = cas.conflicts;
    let attempts = conflicts.saturating_add(cas.stored);
    let share = percent(conflicts, attempts);
    if share < CONFLICT_PERCENT_MIN || conflicts < CONFLICTS_MIN || cas.conflict_s < CONFLICT_S_MIN
    {
        return;
    }
    let attempts = count(attempts);
    if metrics
        .settings
        .as_ref()
        .is_some_and(|it| it.is_cas_disabled)
    {
        return report! { out, Warning; "{share} % of {attempts} cas commands in the last minute failed (EXISTS), and CAS is disabled (-C)";
        "without CAS values, no cas command succeeds, however often the client retries"; fix!("remove {}", NoCas) };
    }
    let key = match &metrics.contended_keys.cas {
        Some(key) => format!("; the most contended key is `{key}`"),
        None => String::new(),
    };
    report! { out, Warning; "{share} % of {attempts} cas commands in the last minute ended in a conflict (EXISTS){key}";
    "clients probably update the same key concurrently, or reuse old CAS values; an update is lost unless they retry";
    "use incr or decr for counters, split the key into several, or retry with a random backoff" }
}

fn stampede(stampede: Stampede, key: &str, out: &mut Diagnoses<'_>) {
    if stampede.duplicate_misses < DUPLICATE_MISSES_MIN {
        return;
    }
    let misses = count(stampede.duplicate_misses);
    let bursts = stampede.bursts;
    report! { out, Warning;
    "possible cache stampede on {key}: {misses} duplicate misses in {bursts} bursts in the last 3 minutes";
    "until the key is stored again, every client that misses it may recompute the same value";
    stampede_fix() }
}
