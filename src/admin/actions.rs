//! The admin listener's POST handlers, which change the daemon's state. They are named after the equivalent protocol
//! commands.
//!
//! `auth.rs` has already checked the token, and the report thread logs each change.

use std::time::{Duration, Instant};

use super::http::{HttpRequest, HttpStatus, Response};
use super::scope::{self, Notice, Subject, quoted};
use super::state::{AdminState, Phase};
use crate::limits::KEY_SIZE_MAX;
use crate::session::{CURSOR_START, FlushRequest, LimitError, Shared, SnapshotReply};
use crate::stats::events::EventKind;
use crate::store::{ScanCursor, StoreConfig};
use crate::util::key_text::{key_label, key_word, prefix_text};

/// Highest log level.
const VERBOSITY_MAX: u8 = 2;

/// How long a flush from the page is delayed to find out whether its prefix matches any key.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of items that this search visits while it holds the lock of a shard.
const SEARCH_LOCKED_COUNT: usize = 256;

pub(super) fn act(state: &AdminState, action: AdminAction, request: &HttpRequest<'_>) -> Response {
    let done = match state.phase() {
        // Reject changes during startup: items that are restored afterwards could undo a change such as a flush.
        Phase::Loading => Err((
            HttpStatus::Unavailable,
            for_reader(
                request,
                "the daemon is still loading, try again when it is ready",
                "the daemon is still loading, try again when /readyz returns 200",
            ),
        )),
        Phase::Ready | Phase::Draining => action(state, request),
    };
    match done {
        Ok(outcome) => Response::text(HttpStatus::Ok, outcome.line(request)),
        Err((status, words)) => Response::text(status, format!("{words}\n")),
    }
}

/// The reply to an action that has run.
pub(super) struct Outcome {
    /// How the page introduces `words`.
    label: &'static str,
    words: String,
    notice: Option<Notice>,
}

impl Outcome {
    /// `arguments` make `larder` do the same.
    fn done(state: &AdminState, words: String, subject: Subject, arguments: &str) -> Self {
        Self {
            label: "Done",
            words,
            notice: scope::notice(&state.shared, subject, arguments),
        }
    }

    fn line(&self, request: &HttpRequest<'_>) -> String {
        let Self { label, words, .. } = self;
        match (&self.notice, request.is_from_script) {
            (None, false) => format!("{words}\n"),
            (None, true) => format!("{label}: {words}.\n"),
            (Some(Notice { lead, command }), false) => format!("{words}. {lead} {command}\n"),
            (Some(Notice { lead, command }), true) => {
                format!("{label} on this node: {words}. {lead} {command}\n")
            }
        }
    }
}

/// An outcome, or an HTTP status with an error message.
type ActionResult = Result<Outcome, (HttpStatus, &'static str)>;

pub(super) type AdminAction = fn(&AdminState, &HttpRequest<'_>) -> ActionResult;

/// The user of the page fills in a form, and never sees a URL.
const fn for_reader(
    request: &HttpRequest<'_>,
    page: &'static str,
    api: &'static str,
) -> &'static str {
    if request.is_from_script { page } else { api }
}

pub(super) fn cache_memlimit(state: &AdminState, request: &HttpRequest<'_>) -> ActionResult {
    let expected = for_reader(
        request,
        "the memory limit must be a whole number of MiB",
        "?megabytes= must be a number",
    );
    let megabytes = request.number("megabytes", None);
    let megabytes = megabytes.ok_or((HttpStatus::BadRequest, expected))?;
    let words = match state.shared.change_memory_limit(megabytes) {
        Ok(()) => {
            let limit = state.shared.store.memory_limit() >> 20;
            let words = format!("the memory limit is {limit} MiB");
            let arguments = format!("tune cache_memlimit {megabytes}");
            return Ok(Outcome::done(state, words, Subject::Process, &arguments));
        }
        Err(LimitError::TooSmall) => "the limit is 8 MiB at least",
        Err(LimitError::TooLarge) => "the limit is too large",
        Err(LimitError::InUse) => {
            "more memory is in use and evictions are disabled; delete items first"
        }
        Err(LimitError::Fixed) if megabytes > StoreConfig::MEMORY_LIMIT_MAX >> 20 => {
            "one server holds at most 4 TiB; run several instances"
        }
        Err(LimitError::Fixed) => {
            "larger than the limit at the start, or fixed by -L; restart with another -m"
        }
    };
    Err((HttpStatus::BadRequest, words))
}

pub(super) fn client_kill(state: &AdminState, request: &HttpRequest<'_>) -> ActionResult {
    let client = request.text("client").unwrap_or_default();
    let server = &state.shared.server;
    let mut count = 0;
    let mut next = Some(CURSOR_START);
    while let Some(after) = next {
        let killed = server.kill(&client, after).ok_or((
            HttpStatus::BadRequest,
            "?client= must be the ID or the address of a client",
        ))?;
        count += killed.count;
        next = killed.next;
    }
    let words = match count {
        0 if scope::notice(&state.shared, Subject::Process, "").is_some() => {
            return Err((
                HttpStatus::NotFound,
                "no such client on this node; `larder --cluster clients` lists those of all nodes",
            ));
        }
        0 => return Err((HttpStatus::NotFound, "no such client")),
        1 => format!("client {client} was closed"),
        _ => format!("{count} clients of {client} were closed"),
    };
    // On another node, the same ID belongs to another client.
    let is_id = client.parse::<u64>().is_ok();
    let address = if is_id { "ADDRESS" } else { &client };
    let arguments = format!("clients kill {}", quoted(address));
    Ok(Outcome::done(state, words, Subject::Process, &arguments))
}

pub(super) fn flush_all(state: &AdminState, _: &HttpRequest<'_>) -> ActionResult {
    let count = state.shared.store.totals().curr_items;
    flush(state, None)?;
    let words = match count {
        1 => "1 item was flushed".to_owned(),
        _ => format!("{count} items were flushed"),
    };
    Ok(Outcome::done(state, words, Subject::Items, "flush"))
}

pub(super) fn flush_prefix(state: &AdminState, request: &HttpRequest<'_>) -> ActionResult {
    let shared = &*state.shared;
    let prefix = prefix_of(shared, request).map_err(|words| (HttpStatus::BadRequest, words))?;
    // Applications flush routinely and must not wait for a search. Its result would also reveal hidden keys.
    let may_search = request.is_from_script && shared.admin_shows_keys();
    let found = may_search.then(|| search(shared, &prefix));
    // Flush in any case: a client may store such an item during the search, and a replication peer may have one.
    flush(state, Some(&prefix))?;
    let text = key_label(&prefix);
    let quote = if text.contains(' ') { "\"" } else { "" };
    let name = format!("{quote}{text}{quote}");
    if request.is_from_script {
        record_flush(shared, &name);
    }
    let argument = quoted(&prefix_text(&prefix, key_word));
    // After a space, the client would take a leading hyphen for an option.
    let separator = if prefix.starts_with(b"-") { '=' } else { ' ' };
    let arguments = format!("flush --prefix{separator}{argument}");
    let (label, words) = match found {
        None | Some(Search::Found) => ("Done", format!("the items of {name} were flushed")),
        Some(Search::Absent) => ("Nothing to delete", format!("no key begins with {name}")),
        Some(Search::TimedOut) => (
            "Done",
            format!("any items of {name} were flushed, but a partial search had found none"),
        ),
    };
    Ok(Outcome {
        label,
        ..Outcome::done(state, words, Subject::Items, &arguments)
    })
}

fn prefix_of(shared: &Shared, request: &HttpRequest<'_>) -> Result<Vec<u8>, &'static str> {
    let prefix = request.bytes("prefix").unwrap_or_default();
    if !(1..=KEY_SIZE_MAX).contains(&prefix.len()) {
        return Err(for_reader(
            request,
            "a prefix has 1 to 250 bytes",
            "?prefix= must have 1 to 250 bytes",
        ));
    }
    if prefix.ends_with(b"*") && shared.settings.at_startup().sampling().delimiter != b'*' {
        return Err(for_reader(
            request,
            "write the prefix without the star, which is not a wildcard",
            "write the prefix without the star, such as ?prefix=user:42:",
        ));
    }
    Ok(prefix)
}

#[derive(Clone, Copy)]
enum Search {
    Found,
    Absent,
    TimedOut,
}

fn search(shared: &Shared, prefix: &[u8]) -> Search {
    let now = shared.clock.now();
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let mut cursor = ScanCursor::default();
    loop {
        let mut is_found = false;
        let is_complete = shared.store.dump(
            &mut cursor,
            u64::MAX,
            now,
            SEARCH_LOCKED_COUNT,
            &mut |item, _| {
                is_found |= item.key.starts_with(prefix);
            },
        );
        if is_found {
            return Search::Found;
        } else if is_complete {
            return Search::Absent;
        } else if Instant::now() >= deadline {
            return Search::TimedOut;
        }
    }
}

/// Marks a flush from the page in the charts. The routine flushes of applications would crowd out all other events.
fn record_flush(shared: &Shared, name: &str) {
    let text = if shared.admin_shows_keys() {
        format!("flush_prefix {name} on the dashboard")
    } else {
        "flush_prefix on the dashboard".to_owned()
    };
    let unix_s = shared.clock.now().unix_s;
    let events = &mut shared.history.lock().events;
    events.add(EventKind::FlushPrefix, 1, unix_s, text);
}

fn flush(state: &AdminState, prefix: Option<&[u8]>) -> Result<(), (HttpStatus, &'static str)> {
    let shared = &*state.shared;
    if !shared.settings.at_startup().flush_enabled {
        return Err((HttpStatus::Forbidden, "flush_all is disabled (-F)"));
    }
    if shared.is_holding_deletes() {
        let words = "this primary is waiting for its standby, which clients may still be using";
        return Err((HttpStatus::Unavailable, words));
    }
    let flush = FlushRequest {
        prefix,
        at_uptime_s: None,
        at_uptime: None,
        worker: 0,
        connection: 0,
    };
    let flushed = shared.flush(&flush, shared.clock.now());
    flushed.map_err(|_| {
        let words = "too many prefixes are being flushed, try again in some seconds";
        (HttpStatus::Unavailable, words)
    })
}

pub(super) fn snapshot(state: &AdminState, _: &HttpRequest<'_>) -> ActionResult {
    match state.shared.server.snapshot() {
        SnapshotReply::Begun => {
            let words = "a snapshot is being written".to_owned();
            Ok(Outcome::done(state, words, Subject::Process, "snapshot"))
        }
        SnapshotReply::Busy => Err((HttpStatus::Conflict, "a snapshot is already in progress")),
        SnapshotReply::Off => Err((HttpStatus::Forbidden, "snapshots are disabled (--snapshot)")),
    }
}

pub(super) fn verbosity(state: &AdminState, request: &HttpRequest<'_>) -> ActionResult {
    let level = request.number("level", None);
    let level = level.filter(|level| *level <= VERBOSITY_MAX);
    let level = level.ok_or((HttpStatus::BadRequest, "?level= must be 0, 1 or 2"))?;
    state.shared.override_settings(|it| it.verbosity = level);
    let words = format!("the log level is {level}");
    let arguments = format!("tune verbosity {level}");
    Ok(Outcome::done(state, words, Subject::Process, &arguments))
}
