//! Closed connections whose last replies the kernel still sends from the store.
//!
//! Only an open socket can report, so it stays in the poll and keeps its place under the connection limit. To its
//! client, it behaves like a closed one.

use std::time::Duration;

use mio::Interest;

use super::flights::Flights;
use crate::net::stream::Stream;
use crate::server::worker::connection_table::ConnectionInfo;
use crate::server::worker::{FIRST_DRAINING_TOKEN, Worker};
use crate::session::CloseReason;

/// The kernel gives up a client that takes no byte for this long. It waits less for that of a closed socket.
const DRAINING_TIMEOUT: Duration = Duration::from_mins(5);

const STUCK_AFTER: Duration = Duration::from_millis(500);

pub(in crate::server::worker) struct Draining {
    stream: Stream,
    flights: Box<Flights>,
    is_above_limit: bool,
}

impl Worker {
    /// Takes the place of `RunningServer::release` for a connection with flights.
    #[cold]
    pub(in crate::server::worker) fn begin_draining(
        &mut self,
        mut stream: Stream,
        flights: Box<Flights>,
        info: &ConnectionInfo,
        reason: CloseReason,
    ) {
        self.thread.server.unlist(info);
        // A timeout or an operator closes a stuck client in order to free its place.
        let is_stuck = !matches!(reason, CloseReason::Normal | CloseReason::Shutdown)
            && stream.time_without_output() >= Some(STUCK_AFTER);
        if is_stuck {
            stream.abort();
        }
        stream.finish_without_closing(if is_stuck {
            STUCK_AFTER
        } else {
            DRAINING_TIMEOUT
        });
        let index = self.draining.insert(Draining {
            stream,
            flights,
            is_above_limit: info.accepted.above_limit,
        });
        // The poll reports the socket again if reports are waiting.
        let token = FIRST_DRAINING_TOKEN + index;
        if self
            .inbox
            .set_interest(info.descriptor, token, Interest::READABLE)
            .is_err()
        {
            self.end_draining(index);
        }
    }

    #[cold]
    pub(in crate::server::worker) fn continue_draining(&mut self, index: usize) {
        let Some(Draining {
            stream, flights, ..
        }) = self.draining.get_mut(index)
        else {
            return;
        };
        let context = self.thread.context(self.now);
        flights.collect_reports(stream, &mut self.zero_copy, &context);
        if flights.is_empty() {
            self.end_draining(index);
        }
    }

    fn end_draining(&mut self, index: usize) {
        let draining = self.draining.remove(index);
        self.thread
            .server
            .close_socket(draining.stream, draining.is_above_limit);
    }
}
