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

/// The kernel gives up a host that acknowledges nothing for this long. A flight never waits for the client's program.
const DRAINING_TIMEOUT: Duration = Duration::from_mins(1);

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
    ) {
        self.thread.server.unlist(info);
        stream.finish_without_closing(DRAINING_TIMEOUT);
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
