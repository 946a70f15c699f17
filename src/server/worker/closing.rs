//! Closing connections.
//!
//! Closing a socket takes as long as several requests, and thousands of clients can leave or time out together. An
//! event loop iteration therefore closes only some, and defers the others. Their input is not deferred, because a
//! client may rely on a last write with `noreply`.

use std::collections::VecDeque;

use super::Worker;
use super::connection::{Connection, Scheduling};
use crate::session::CloseReason;
use crate::stats::failures::FailureKind;

/// The number of connections that any iteration may close.
const CLOSE_COUNT_MIN: usize = 8;

#[derive(Default)]
pub(super) struct Closing {
    deferred: VecDeque<(usize, CloseReason)>,
    /// The connections that this iteration has added, and those that it has closed or deferred.
    added_count: usize,
    ended_count: usize,
}

impl Closing {
    pub(super) fn is_empty(&self) -> bool {
        self.deferred.is_empty()
    }

    /// Must be called for each new connection. Closes that lag behind them would exhaust the connection limit.
    pub(super) const fn allow_one_more(&mut self) {
        self.added_count += 1;
    }

    /// Must be called when a deferred connection is closed, which is normally the first.
    pub(super) fn forget(&mut self, key: usize) {
        let index = self.deferred.iter().position(|(other, _)| *other == key);
        self.deferred.remove(index.expect("the close was deferred"));
    }

    const fn allowance(&self) -> usize {
        CLOSE_COUNT_MIN + self.added_count
    }
}

impl Worker {
    /// Closes a connection now, or in a later iteration if this one has closed many. It executes no further request.
    #[inline(never)]
    pub(super) fn close_soon(&mut self, key: usize, reason: CloseReason) {
        let connection = &self.connections[key];
        self.closing.ended_count += 1;
        // A connection with a request in progress may hold memory that others are waiting for.
        let may_wait = connection.is_idle()
            && connection.registration.scheduling == Scheduling::Asleep
            && !connection.info.accepted.above_limit;
        if !may_wait || self.closing.ended_count <= self.closing.allowance() {
            return self.close(key, reason);
        }
        let connection = &mut self.connections[key];
        connection.session.release_user_slot();
        connection.registration.scheduling = Scheduling::Closing;
        self.closing.deferred.push_back((key, reason));
        self.thread.server.connection_limit.begin_deferred_close();
    }

    /// Ends an iteration that has served `ready_count` connections. It may close one more for each of those that
    /// remains, so that closing keeps up on a busy worker.
    #[inline]
    pub(super) fn close_deferred(&mut self, ready_count: usize) {
        let closing = &mut self.closing;
        let count = (closing.allowance() + ready_count).saturating_sub(closing.ended_count);
        closing.added_count = 0;
        closing.ended_count = 0;
        for _ in 0..count.min(closing.deferred.len()) {
            let (key, reason) = self.closing.deferred[0];
            self.close(key, reason);
        }
    }

    pub(super) fn close_if(&mut self, is_closed: impl Fn(&Connection) -> bool) {
        for key in self.keys_where(is_closed) {
            self.close(key, CloseReason::Shutdown);
        }
    }

    pub(super) fn keys_where(&self, is_chosen: impl Fn(&Connection) -> bool) -> Vec<usize> {
        let connections = self.connections.iter();
        let chosen = connections.filter(|(_, connection)| is_chosen(connection));
        chosen.map(|(key, _)| key).collect()
    }

    pub(super) fn close(&mut self, key: usize, reason: CloseReason) {
        if reason == CloseReason::Error && self.is_stuck_without_room(key) {
            self.report_long_pipeline(key);
        }
        let was_deferred = self.connections[key].registration.scheduling == Scheduling::Closing;
        let mut connection = self.remove_connection(key);
        let context = self.thread.context(self.now);
        // The pause after a failed authentication is also a wait, but no request is left unanswered.
        if connection.wait().is_some()
            && reason == CloseReason::Normal
            && !connection.session.must_log_in()
        {
            connection
                .session
                .count_failure(&context, FailureKind::Abandoned);
        }
        connection.session.close(&context);
        let unread = connection.inbound.unread_in_socket();
        connection.collect_reports(&mut self.zero_copy, &context);
        let Connection {
            stream,
            info,
            flights,
            ..
        } = connection;
        if let Some(flights) = flights.filter(|flights| !flights.is_empty()) {
            self.thread.report_closed(&context, &stream, &info, reason);
            self.begin_draining(stream, flights, &info);
        } else {
            self.thread.close(&context, stream, &info, reason, unread);
        }
        if was_deferred {
            self.thread.server.connection_limit.end_deferred_close();
        }
    }
}
