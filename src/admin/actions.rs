//! The admin listener's POST handlers, which change the daemon's state. They are named after the equivalent protocol
//! commands.
//!
//! `auth.rs` has already checked the token, and the report thread logs each change.

use super::http::{HttpRequest, HttpStatus, Response};
use super::state::{AdminState, Phase};
use crate::limits::KEY_SIZE_MAX;
use crate::session::{CURSOR_START, FlushRequest, LimitError, SnapshotReply};
use crate::store::StoreConfig;
use crate::util::key_text::key_text;

/// Highest log level.
const VERBOSITY_MAX: u8 = 2;

pub(super) fn act(state: &AdminState, action: AdminAction, request: &HttpRequest<'_>) -> Response {
    let done = match state.phase() {
        // Reject changes during startup: items that are restored afterwards could undo a change such as a flush.
        Phase::Loading => Err((
            HttpStatus::Unavailable,
            "the daemon is still loading, try again when /readyz returns 200",
        )),
        Phase::Ready | Phase::Draining => action(state, request),
    };
    match done {
        Ok(words) => Response::text(HttpStatus::Ok, format!("{words}\n")),
        Err((status, words)) => Response::text(status, format!("{words}\n")),
    }
}

/// A confirmation message, or an HTTP status with an error message.
type ActionResult = Result<String, (HttpStatus, &'static str)>;

pub(super) type AdminAction = fn(&AdminState, &HttpRequest<'_>) -> ActionResult;

pub(super) fn cache_memlimit(state: &AdminState, request: &HttpRequest<'_>) -> ActionResult {
    let megabytes = request.number("megabytes", None);
    let megabytes = megabytes.ok_or((HttpStatus::BadRequest, "?megabytes= must be a number"))?;
    match state.shared.change_memory_limit(megabytes) {
        Ok(()) => {
            let megabytes = state.shared.store.memory_limit() >> 20;
            Ok(format!("the memory limit is {megabytes} MiB"))
        }
        Err(LimitError::TooSmall) => Err((HttpStatus::BadRequest, "the limit is 8 MiB at least")),
        Err(LimitError::TooLarge) => Err((HttpStatus::BadRequest, "the limit is too large")),
        Err(LimitError::InUse) => Err((
            HttpStatus::BadRequest,
            "more memory is in use and evictions are disabled; delete items first",
        )),
        Err(LimitError::Fixed) if megabytes > StoreConfig::MEMORY_LIMIT_MAX >> 20 => Err((
            HttpStatus::BadRequest,
            "one server holds at most 4 TiB; run several instances",
        )),
        Err(LimitError::Fixed) => Err((
            HttpStatus::BadRequest,
            "larger than the limit at the start, or fixed by -L; restart with another -m",
        )),
    }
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
    match count {
        0 => Err((HttpStatus::NotFound, "no such client")),
        1 => Ok(format!("client {client} was closed")),
        _ => Ok(format!("{count} clients of {client} were closed")),
    }
}

pub(super) fn flush_all(state: &AdminState, _: &HttpRequest<'_>) -> ActionResult {
    let count = state.shared.store.totals().curr_items;
    flush(state, None)?;
    Ok(match count {
        1 => "1 item was flushed".to_owned(),
        _ => format!("{count} items were flushed"),
    })
}

pub(super) fn flush_prefix(state: &AdminState, request: &HttpRequest<'_>) -> ActionResult {
    const EXPECTED: &str = "?prefix= must have 1 to 250 bytes";
    let prefix = request
        .bytes("prefix")
        .filter(|prefix| (1..=KEY_SIZE_MAX).contains(&prefix.len()));
    let prefix = prefix.ok_or((HttpStatus::BadRequest, EXPECTED))?;
    if prefix.ends_with(b"*") {
        let words = "write the prefix without the star, such as ?prefix=user:42:";
        return Err((HttpStatus::BadRequest, words));
    }
    flush(state, Some(&prefix))?;
    let text = key_text(&prefix);
    // A pasted space would be invisible, and the flush would seem to have covered the keys without it.
    let quote = if text.contains(' ') { "\"" } else { "" };
    Ok(format!("the items of {quote}{text}{quote} were flushed"))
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
        SnapshotReply::Begun => Ok("a snapshot is being written".to_owned()),
        SnapshotReply::Busy => Err((HttpStatus::Conflict, "a snapshot is already in progress")),
        SnapshotReply::Off => Err((HttpStatus::Forbidden, "snapshots are disabled (--snapshot)")),
    }
}

pub(super) fn verbosity(state: &AdminState, request: &HttpRequest<'_>) -> ActionResult {
    let level = request.number("level", None);
    let level = level.filter(|level| *level <= VERBOSITY_MAX);
    let level = level.ok_or((HttpStatus::BadRequest, "?level= must be 0, 1 or 2"))?;
    state.shared.override_settings(|it| it.verbosity = level);
    Ok(format!("the log level is {level}"))
}
