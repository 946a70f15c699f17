//! `stats failures`: failed requests and closed connections of the last few minutes, and who caused them.
//!
//! # Fields
//!
//! This group counts failed or dropped requests, and connections that the server closed. It reports two windows: the
//! last five minutes and the last minute. `stats reset` does not affect it.
//!
//! An error counts even if `noreply` suppresses it. Misses, `NOT_STORED` and `EXISTS` are not failures. Neither is a
//! refused `stats`, `config get` or SASL negotiation, because clients use those to detect features. In the list below,
//! `<kind>` is a value of the `kind` label of `larder_failed_requests_total` and `larder_dropped_connections_total` in
//! the Prometheus metrics.
//!
//! * `period_s`: length of the five-minute window.
//! * `requests`, `failed`: all requests in that window, and the failed ones. A text multiget is one request.
//! * `short_period_s`, `short_requests`, `short_failed`: the same three fields for the last minute.
//! * `kind:<kind>:count`, `short_count`: failures of this kind in five minutes, and in the last minute.
//! * `kind:<kind>:last_s`: seconds since the last failure of this kind.
//! * `kind:<kind>:user`, `client`: user and host with the most failures in the last minute, or in five minutes if the
//!   last minute had none. Shown to users with `+@admin`.
//! * `kind:<kind>:key`, `value_size`: key with the most failures, and the size of its value. The key is shown to users
//!   who may list keys.
//! * `kind:<kind>:user_count`, `client_count`, `key_count`: failure counts of that user, host and key. If many other
//!   users, hosts or keys also fail, the counts are lower bounds.
//! * `kind:<kind>:user_active_s`, `client_active_s`, `key_active_s`: how long that user, host and key have been
//!   failing, in steps of ten seconds.
//! * `kind:<kind>:user_requests`, `client_requests`: estimated total requests of that user and host. Only connections
//!   that had a failure are counted.

use crate::auth::Permission;
use crate::config::Config;
use crate::session::Shared;
use crate::session::request_context::RequestContext;
use crate::session::stats::writer::{StatValue, StatsWriter};
use crate::stats::failures::{Culprit, FailureKind, LONG_WINDOW_S, SHORT_WINDOW_S};
use crate::time::Now;

/// What the reader of the report may see besides the counts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disclosure {
    /// User names and client addresses.
    clients: bool,
    keys: bool,
}

impl Disclosure {
    pub(in crate::session) fn to_client(ctx: &RequestContext<'_>) -> Self {
        let rights = ctx.rights.as_ref();
        let may = |need| rights.is_none_or(|rights| rights.permissions().allows(need));
        Self {
            clients: may(Permission::Admin),
            keys: may(Permission::List) && ctx.shared().start_config.dump_enabled,
        }
    }

    pub(crate) fn to_admin_page(config: &Config) -> Self {
        Self {
            clients: true,
            keys: config.admin_shows_keys(),
        }
    }
}

pub(crate) fn failures(
    shared: &Shared,
    now: Now,
    disclosure: Disclosure,
    out: &mut StatsWriter<'_>,
) {
    let registry = &shared.registry;
    registry.record_requests(now.uptime_s);
    let long = registry.failures(LONG_WINDOW_S, now.uptime_s);
    let short = registry.failures(SHORT_WINDOW_S, now.uptime_s);
    for (prefix, window) in [("", &long), ("short_", &short)] {
        out.add(&format!("{prefix}period_s"), window.period_s);
        out.add(&format!("{prefix}requests"), window.requests);
        out.add(&format!("{prefix}failed"), window.failed);
    }
    for kind in FailureKind::ALL {
        let long = &long.kinds[kind as usize];
        let short = &short.kinds[kind as usize];
        if long.count == 0 {
            continue;
        }
        let mut out = out.row("kind", kind.name());
        out.add("count", long.count);
        out.add("short_count", short.count);
        out.add("last_s", now.uptime_s.saturating_sub(long.last_s));
        let latest = if short.count > 0 { short } else { long };
        for (role, culprits) in [("user", &latest.users), ("client", &latest.hosts)] {
            if let Some((name, culprit)) = culprits.top() {
                if disclosure.clients {
                    out.add(role, &*String::from_utf8_lossy(name));
                }
                counts(role, culprit, &mut out);
                out.add(
                    &format!("{role}_requests"),
                    culprit.requests.max(culprit.count),
                );
            }
        }
        if let Some((key, culprit)) = latest.keys.top() {
            if disclosure.keys {
                out.add("key", StatValue::Key(key));
            }
            counts("key", culprit, &mut out);
            if culprit.value_size > 0 {
                out.add("value_size", culprit.value_size);
            }
        }
    }
}

fn counts(role: &str, culprit: &Culprit, out: &mut StatsWriter<'_>) {
    out.add(&format!("{role}_count"), culprit.count);
    out.add(&format!("{role}_active_s"), culprit.active_s());
}
