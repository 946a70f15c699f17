//! Checks for risky settings.

use crate::diagnosis::Severity::{Critical, Note, Warning};
use crate::diagnosis::fix::FixSetting::{
    Certificate, Listen, LruPolicy, NoCrawler, NoEvictions, NoFlushAll, Threads, Tls, TlsMode,
    UdpPort, UsersFile,
};
use crate::diagnosis::fix::{Fix, fix};
use crate::diagnosis::{Diagnoses, ServerMetrics};
use crate::report::units::duration_words;
use crate::stats::recent::RecentCounter::StoreNoMemory;
use crate::util::host_network::AddressScope;

pub(super) fn reload(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    if let Some(setup) = &metrics.larder.setup
        && !matches!(&*setup.failed_reload_parts, "" | "none")
    {
        let parts = setup.failed_reload_parts.replace(',', ", ");
        report! { out, Warning; "the last reload failed for: {parts}";
        "the previous credentials or settings still apply, and the next start may fail";
        "do what the log says (`journalctl -t larderd -p err`), then send SIGHUP with `systemctl reload larderd`, or `kill -HUP 1` in a container" }
    }
    let setup = metrics.larder.setup.as_ref();
    let Some(pending) = setup.and_then(|setup| setup.pending_settings.as_deref()) else {
        return;
    };
    let names = pending.replace(',', ", ");
    report! { out, Note; "changed settings need a restart: {names}"; "the previous values still apply";
    "run `systemctl restart larderd`, which empties a cache without persistence or replication" }
}

pub(super) fn access(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(settings) = &metrics.settings else {
        return;
    };
    if let Some(setup) = &metrics.larder.setup
        && let Some(pattern) = &setup.open_listener
    {
        let is_public = !settings.login
            && settings.public_address.is_some()
            && settings.scope == AddressScope::Public;
        let severity = if is_public { Critical } else { Note };
        let last = match setup.open_listener_idle_s {
            Some(idle_s) => format!("the last one connected {} ago", duration_words(idle_s)),
            None => "no anonymous client has used it since the start".to_owned(),
        };
        report! { out, severity; "the line `user {pattern}` lets clients write every key without a password; {last}";
        "this is meant for the time in which applications get their credentials";
        "`larder` itself counts as one, unless it has `--binary` and the server has `enable-sasl`; once no such client connects, and `larder --binary clients` lists none, remove that line from the users file, and `systemctl reload larderd`; before you close the listener too, see in `larder clients` when anybody last used it" }
        if !settings.login {
            return;
        }
    }
    let Some(address) = &settings.public_address else {
        return out.fine("reachable from this host only");
    };
    let tls = if settings.tls {
        Fix::default()
    } else {
        fix!(", with {} for TLS", Tls)
    };
    let mode = metrics
        .larder
        .setup
        .as_ref()
        .and_then(|it| it.tls_mode.as_deref());
    let enable_tls = match mode {
        Some("preferred") => fix!("set {} required, once all clients use TLS", TlsMode),
        Some("required") => fix!(
            "remove the `notls:` address from {}, once no client uses it",
            Listen
        ),
        Some(_) => fix!(
            "let the clients move to TLS: {} preferred {}=FILE,ssl_key=FILE",
            TlsMode,
            Certificate
        ),
        None => fix!("enable TLS: {} {}=FILE,ssl_key=FILE", Tls, Certificate),
    };
    let network = network(settings.scope);
    match (settings.login, settings.tls, settings.scope) {
        (true, true, _) => report! { out, Fine; "{address} requires authentication and TLS" },
        (false, _, AddressScope::Public) => {
            report! { out, Critical; "{address} is accessible without authentication";
            "anyone who can reach the port can read all items, and change or delete them unless an ACL prevents it";
            fix!("listen on a private address ({}), or require authentication ({} FILE{}); if a firewall already restricts access, silence the check `access`", Listen, UsersFile, tls) }
        }
        (false, _, AddressScope::Private | AddressScope::Unknown) => {
            report! { out, Note; "{address} is accessible without authentication, {network}";
            "every host that can reach the port can read all items, and change or delete them unless an ACL prevents it";
            fix!("unless only trusted hosts can reach it and no public address is forwarded to it, require authentication ({} FILE{})", UsersFile, tls) }
        }
        (true, false, AddressScope::Public) => {
            report! { out, Warning; "{address} requires authentication but not TLS";
            "passwords and items cross the network unencrypted"; enable_tls }
        }
        (true, false, AddressScope::Private | AddressScope::Unknown) => {
            report! { out, Note; "{address} requires authentication but not TLS, {network}";
            "passwords and items cross the network unencrypted"; fix!("unless you trust the network, {}", enable_tls) }
        }
    }
}

const fn network(scope: AddressScope) -> &'static str {
    match scope {
        AddressScope::Private => "on a private network",
        AddressScope::Unknown => "on a host whose addresses could not be checked",
        AddressScope::Public => "on a public address",
    }
}

pub(super) fn udp(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let settings = metrics.settings.clone().unwrap_or_default();
    let port = settings.public_udp_port;
    let network = network(settings.udp_scope);
    let severity = match settings.udp_scope {
        AddressScope::Public => Critical,
        AddressScope::Private | AddressScope::Unknown => Note,
    };
    if port > 0 {
        report! { out, severity; "UDP port {port} is open to other hosts, {network}";
        "UDP source addresses can be spoofed, so the port can be abused for amplification attacks"; fix!("disable UDP: {} 0", UdpPort) }
    }
}

pub(super) fn threads(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let threads = metrics.general.threads;
    let process = metrics.process.clone().unwrap_or_default();
    let cores = process.host_cores;
    if cores > 0 && threads > 2 * cores {
        report! { out, Note; "{threads} threads on {cores} cores"; "having more threads than cores does not increase throughput"; fix!("set {} {cores}", Threads) }
    }
}

pub(super) fn settings(metrics: &ServerMetrics, out: &mut Diagnoses<'_>) {
    let Some(settings) = &metrics.settings else {
        return;
    };
    // If values are being refused, the `stores` check already reports this.
    if !settings.eviction && metrics.events[StoreNoMemory].recent == 0 {
        report! { out, Note; "evictions are disabled"; "once the cache is full, writes fail with an out-of-memory error"; fix!("remove {} or {} noeviction, unless clients prefer such errors to losing items", NoEvictions, LruPolicy) }
    }
    if !settings.lru_threads {
        report! { out, Note; "the LRU crawler or the LRU maintainer is disabled";
        "expired items use memory until they are next requested";
        fix!("run `larder tune lru_crawler enable`, and remove {},no_lru_maintainer", NoCrawler) }
    }
    if settings.flush_all && settings.public_address.is_some() {
        report! { out, Note; "flush_all is enabled"; "unless an ACL prevents it, any client can delete all items by mistake"; fix!("if no application relies on it, disable the command: {}", NoFlushAll) }
    }
}
