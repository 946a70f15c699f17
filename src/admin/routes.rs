//! Routes of the admin listener: one table row for each path.

use serde_json::Value;

use super::actions;
use super::auth::{AccessLevel, AccessRefusal, AdminAuth};
use super::http::{HttpRequest, HttpStatus, Method, Response};
use super::prometheus_text::{self, Page};
use super::state::{AdminState, NotReady, Phase};
use super::{api, larder_metrics, memcached_metrics, page};
use crate::session::stats::daemon::DaemonReport;
use crate::session::stats::report::Stats;
use crate::session::stats::slabs::SlabsReport;
use crate::stats::history::Span;
use crate::time::Now;

/// An authorized GET or HEAD request.
struct Call<'r> {
    state: &'r AdminState,
    request: &'r HttpRequest<'r>,
    now: Now,
    /// The request was authenticated with the token, as opposed to being allowed because no token is configured.
    is_token_authenticated: bool,
}

struct Route<H> {
    path: &'static str,
    /// Shown in the index at `/api`.
    description: &'static str,
    handler: H,
}

type PageHandler = fn(&Call<'_>) -> Response;

/// Builds a table with one route on each line.
macro_rules! routes {
    ($($path:literal $description:literal $handler:expr;)*) => {
        &[$(Route { path: $path, description: $description, handler: $handler },)*]
    };
}

/// Routes for GET and HEAD.
const PAGES: &[Route<PageHandler>] = routes! {
    "/" "the dashboard" document;
    "/api" "this list" |_| Response::text(HttpStatus::Ok, paths());
    "/metrics" "metrics for Prometheus, text format 0.0.4" |call| Response::of(prometheus_text::CONTENT_TYPE, metrics(call.state, call.now));
    "/healthz" "200, or 503 with the threads that have not responded for 5 seconds" |call| health(call.state);
    "/readyz" "200 `ready`, or 503 `loading` or `draining`, with the progress of a snapshot in a second line; in a pair also 503 when `/healthz` fails" |call| readiness(call.state, call.request);
    "/api/v1/stats" "counters: `stats`, `stats larder`" |call| json(&api::stats(call.state, call.now));
    "/api/v1/slabs" "slab classes and their items: `stats slabs`, `stats items`" |call| json(&api::slabs(call.state, call.now));
    "/api/v1/latency" "latency by command: `stats latency`" |call| json(&api::latency(call.state));
    "/api/v1/hotkeys" "most requested keys and prefixes: `stats hotkeys`" |call| keys(call, |state, now| api::group(state, now, Stats::HotKeys, &[("key", "keys", ""), ("prefix", "prefixes", "")]));
    "/api/v1/bigkeys" "largest items: `stats bigkeys`" |call| keys(call, api::big_keys);
    "/api/v1/sizing" "hit ratio with less or more memory: `stats sizing`" |call| group(call, Stats::Sizing, &[("", "sizes", "percent")]);
    "/api/v1/prefixes" "memory by key prefix: `stats prefixes`" |call| keys(call, |state, now| api::group(state, now, Stats::Prefixes, &[("prefix", "prefixes", "")]));
    "/api/v1/ttl" "hits, sets and memory by TTL: `stats ttl`" |call| group(call, Stats::Ttl, &[("", "bands", "ttl")]);
    "/api/v1/waste" "unused memory, with advice: `stats waste`" |call| group(call, Stats::Waste, &[("", "classes", "id"), ("advice", "advice", "")]);
    "/api/v1/clients" "connections: `stats clients`; the first 100, or ?limit=COUNT up to 1000; ?after=ID for the next page" |call| clients(call.state, call.now, call.request);
    "/api/v1/slow" "slow log, newest first: `stats slow`" |call| group(call, Stats::Slow, &[("", "slow", "number")]);
    "/api/v1/threads" "load of each worker: `stats threads`" |call| group(call, Stats::Threads, &[("", "threads", "worker")]);
    "/api/v1/cluster" "nodes of the cluster: `stats cluster`" |call| json(&api::cluster(call.state));
    "/api/v1/settings" "current settings and their sources" |call| json(&api::settings(call.state));
    "/api/v1/history" "time series of the last minute, or of ?span=15m (every second), ?span=1h (every 10 seconds) or ?span=24h (every minute)" |call| history(call.state, call.request);
    "/api/v1/page" "parts of the dashboard; their format may change" parts;
};

/// Routes for POST.
const ACTIONS: &[Route<actions::AdminAction>] = routes! {
    "/api/v1/cache_memlimit" "POST ?megabytes=N: change the memory limit" actions::cache_memlimit;
    "/api/v1/client_kill" "POST ?client=ID or ADDRESS[:PORT]: close connections of `stats clients`" actions::client_kill;
    "/api/v1/flush_all" "POST: empty the cache" actions::flush_all;
    "/api/v1/flush_prefix" "POST ?prefix=TEXT: delete all items with this key prefix" actions::flush_prefix;
    "/api/v1/snapshot" "POST: write a snapshot; 409 if one is in progress, 403 without --snapshot" actions::snapshot;
    "/api/v1/verbosity" "POST ?level=N: set the log level, 0 to 2" actions::verbosity;
};

/// Counts and authorizes a request, and answers it if it is refused or is a health check. This takes no lock that a
/// report can hold. All other requests must then be passed to [`answer`]. `is_exposed` says that the request has come
/// from another host without TLS.
pub(super) fn answer_at_once(
    state: &AdminState,
    auth: &AdminAuth,
    request: &HttpRequest<'_>,
    is_exposed: bool,
) -> Option<Response> {
    let is_health_check = matches!(request.path, "/healthz" | "/readyz");
    let level = match request.path {
        _ if is_health_check => AccessLevel::Public,
        "/metrics" if state.shared.settings.at_startup().public_metrics => AccessLevel::Public,
        path if ACTIONS.iter().any(|route| route.path == path) => AccessLevel::Change,
        // Unknown paths also require authorization, so that probing for paths reveals nothing.
        _ => AccessLevel::Read,
    };
    state.requests.add(1);
    // This comes first, because the other refusal would make a browser ask for the token, and send it.
    let lacks_tls = is_exposed
        && level != AccessLevel::Public
        && state.shared.settings.effective().tls.is_required();
    let access = if lacks_tls {
        Err(AccessRefusal::PlainText)
    } else {
        auth.authorize(request, level)
    };
    if let Err(refusal) = access {
        state.denied.add(1);
        return Some(refusal.answer(request));
    }
    is_health_check.then(|| answer(state, auth, request))
}

/// Runs the handler of a request that [`answer_at_once`] has authorized.
pub(super) fn answer(state: &AdminState, auth: &AdminAuth, request: &HttpRequest<'_>) -> Response {
    let page = PAGES.iter().find(|route| route.path == request.path);
    let action = ACTIONS.iter().find(|route| route.path == request.path);
    match (page, action, request.method) {
        (Some(page), _, Method::Get | Method::Head) => (page.handler)(&Call {
            state,
            request,
            now: state.shared.clock.now(),
            is_token_authenticated: auth.has_token(),
        }),
        (_, Some(action), Method::Post) => actions::act(state, action.handler, request),
        (None, None, _) => Response::refusal(HttpStatus::NotFound),
        _ => Response::refusal(HttpStatus::MethodNotAllowed),
    }
}

fn document(call: &Call<'_>) -> Response {
    let stuck = call.state.stuck();
    let document = page::document(call.state, call.now, &stuck, call.is_token_authenticated);
    Response {
        policy: &page::POLICY,
        ..Response::of(page::CONTENT_TYPE, document)
    }
}

fn group(call: &Call<'_>, group: Stats<'_>, lists: &[(&str, &str, &str)]) -> Response {
    json(&api::group(call.state, call.now, group, lists))
}

fn keys(call: &Call<'_>, report: fn(&AdminState, Now) -> Value) -> Response {
    if call.state.shared.admin_shows_keys() {
        json(&report(call.state, call.now))
    } else {
        Response::text(
            HttpStatus::Forbidden,
            "keys are not shown: -X is set, or access to the cache is restricted and --admin-token-file is not set\n",
        )
    }
}

fn parts(call: &Call<'_>) -> Response {
    let state = call.state;
    let now = call.now;
    let parts = match (
        call.request.text("part").as_deref(),
        call.request.bytes("key"),
    ) {
        (Some("insight"), _) => page::details(state, now, call.is_token_authenticated),
        (_, Some(key)) => page::key(state, now, &key, call.is_token_authenticated),
        _ => page::live(state, now, &state.stuck(), call.is_token_authenticated),
    };
    let html = parts.into_iter().map(|(_, html)| html);
    Response::of(page::CONTENT_TYPE, html.collect::<String>())
}

fn history(state: &AdminState, request: &HttpRequest<'_>) -> Response {
    let span = request
        .text("span")
        .as_deref()
        .map_or(Some(Span::default()), Span::parse);
    match (span, request.number("since", Some(0))) {
        (Some(span), Some(since)) => json(&page::history(state, span, since)),
        _ => Response::refusal(HttpStatus::BadRequest),
    }
}

fn clients(state: &AdminState, now: Now, request: &HttpRequest<'_>) -> Response {
    let limit = request.number("limit", Some(api::CLIENT_COUNT_DEFAULT));
    let limit = limit.filter(|limit| (1..=api::CLIENT_COUNT_MAX).contains(limit));
    match (limit, request.number("after", Some(0))) {
        (Some(limit), Some(after)) => json(&api::clients(state, now, after, limit)),
        _ => Response::refusal(HttpStatus::BadRequest),
    }
}

/// Text of `/api`.
pub(super) fn paths() -> String {
    let line = |path, description| format!("{path:<22} {description}\n");
    let pages = PAGES.iter().map(|page| line(page.path, page.description));
    let actions = ACTIONS
        .iter()
        .map(|action| line(action.path, action.description));
    pages.chain(actions).collect()
}

fn json(value: &Value) -> Response {
    Response::of(api::CONTENT_TYPE, format!("{value}\n"))
}

fn metrics(state: &AdminState, now: Now) -> String {
    let mut page = Page::default();
    let daemon = DaemonReport::take(&state.shared, now);
    let slabs = SlabsReport::take(&state.shared, now);
    memcached_metrics::write(&mut page, &daemon, &slabs);
    larder_metrics::write(&mut page, state, &daemon, &slabs);
    page.finish()
}

fn health(state: &AdminState) -> Response {
    let stuck = state.stuck();
    if stuck.is_empty() {
        return Response::text(HttpStatus::Ok, "ok\n");
    }
    stuck_threads(&stuck)
}

fn stuck_threads(stuck: &[String]) -> Response {
    let names = stuck.join(", ");
    Response::text(HttpStatus::Unavailable, format!("stuck: {names}\n"))
}

fn readiness(state: &AdminState, request: &HttpRequest<'_>) -> Response {
    // The probes of Kubernetes would hide that no check of HAProxy arrives.
    let may_pass = request.is_kubelet || state.shared.note_health_check(request.report);
    let (status, phase) = match state.readiness() {
        Ok(()) if !may_pass => (HttpStatus::Unavailable, Phase::Loading),
        Ok(()) => (HttpStatus::Ok, Phase::Ready),
        Err(NotReady::Phase(phase)) => (HttpStatus::Unavailable, phase),
        Err(NotReady::Stuck(names)) => return stuck_threads(&names),
    };
    let mut text = format!("{}\n", phase.name());
    if phase == Phase::Loading
        && let Some(load) = state
            .shared
            .server
            .stats()
            .snapshot
            .and_then(|snapshot| snapshot.load)
    {
        text += &format!(
            "snapshot: {}% loaded, about {} s left\n",
            load.percent, load.remaining_s
        );
    }
    Response::text(status, text)
}
