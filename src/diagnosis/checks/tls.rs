//! The check for hosts that send requests without TLS, although the server offers it.

use crate::diagnosis::Severity::{Note, Warning};
use crate::diagnosis::metrics::hosts::{
    HOST_COUNT_MAX, Host, PLAINTEXT_MEMORY_S, PlaintextHost, PlaintextMetrics,
};
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::{count, duration_words};

/// Maximum number of hosts that a diagnosis names.
const NAMED_COUNT_MAX: usize = 5;

/// Names the hosts, as in `10.0.0.7 (3 seconds ago), 10.0.0.9 (2 hours ago, still connected) and 4 more`.
fn names(plaintext: &PlaintextMetrics) -> String {
    let other = Host::Other.to_string();
    let name = |host: &PlaintextHost| {
        let idle = duration_words(host.idle_s);
        let state = if host.connections > 0 {
            ", still connected"
        } else {
            ""
        };
        format!("{} ({idle} ago{state})", host.addr)
    };
    let named = plaintext.hosts.iter().filter(|host| host.addr != other);
    let named: Vec<String> = named.take(NAMED_COUNT_MAX).map(name).collect();
    let all = plaintext.active.saturating_add(plaintext.inactive);
    let more = all.saturating_sub(named.len() as u64 + u64::from(plaintext.has_overflow));
    let mut parts = Vec::new();
    if !named.is_empty() {
        parts.push(named.join(", "));
    }
    if more > 0 {
        parts.push(format!("{} more in `larder clients`", count(more)));
    }
    if plaintext.has_overflow {
        let limit = count(HOST_COUNT_MAX as u64);
        parts.push(format!(
            "others that did not fit the table of {limit} hosts"
        ));
    }
    parts.join(" and ")
}

fn preferred(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let meaning = "until TLS is required, any client can send passwords and items unencrypted";
    let require = "set `tls required`, and run `systemctl reload larderd`";
    let Some(plaintext) = &metrics.plaintext else {
        return report! { out, Warning; "TLS is only preferred"; meaning;
        format!("once `larder clients` shows no host without TLS, {require}") };
    };
    let names = names(plaintext);
    if plaintext.active > 0 {
        report! { out, Warning; "TLS is only preferred, and requests without it still come from {names}"; meaning;
        "enable TLS in the clients on these hosts, unless they use a `notls:` address; `larder` itself needs `--tls-ca`, and a peer `replication-ca`" }
    } else if plaintext.inactive > 0 {
        report! { out, Warning; "TLS is only preferred; requests without it have stopped, and last came from {names}"; meaning;
        format!("unless a job on these hosts still lacks TLS, {require}") }
    } else {
        let period = duration_words(metrics.general.uptime_s.min(PLAINTEXT_MEMORY_S.into()));
        report! { out, Warning; "TLS is only preferred, but no host has sent a request without it in the last {period}";
        meaning; require }
    }
}

pub(super) fn tls(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let mode = metrics
        .larder
        .setup
        .as_ref()
        .and_then(|it| it.tls_mode.as_deref());
    if mode == Some("preferred") {
        return preferred(metrics, out);
    }
    if mode != Some("off")
        && metrics.larder.certificate.is_some()
        && let Some(plaintext) = &metrics.plaintext
        && !plaintext.hosts.is_empty()
    {
        let names = names(plaintext);
        report! { out, Note; "the server offers TLS, but requests without it came from {names}";
        "their passwords and items were not encrypted";
        "if these hosts still use a `notls:` address over a network that you do not trust, enable TLS in their clients" }
    }
}
