//! A connection of the admin listener: reads requests, sends responses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::admin::http::{self, HttpRequest, Method, Persistence, Response};
use crate::config::tls::verify;
use crate::limits::{ADMIN_HEAD_SIZE_MAX, ADMIN_KEEP_ALIVE_S, ADMIN_REQUEST_TIMEOUT_S};
use crate::net::socket::{Received, Sent};
use crate::net::stream::Stream;
use crate::net::tls::{HANDSHAKE_RECORD, ServerTls};
use crate::time::FIRST_UPTIME_S;

/// Next step for a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ConnectionFate {
    /// Serve it again after the next poll event.
    Wait,
    /// Serve the connection again as soon as the others have been served, without waiting for a poll event.
    Again,
    Close,
}

/// How the listener answers a request.
pub(super) enum Answer {
    Now(Response),
    /// The report thread has the request. Its response must be passed to [`AdminConnection::deliver`].
    Later,
}

/// What a connection is used for, which decides whose share of the connection limit it counts against.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Usage {
    /// Includes new connections, because a health check cannot be recognized before its request has arrived.
    HealthChecks,
    /// The connection has sent a request to the report thread.
    Reports,
}

pub(super) struct AdminConnection {
    stream: Stream,
    /// `None` for unix sockets.
    pub(super) client: Option<SocketAddr>,
    /// Until the first input, which decides whether the client uses TLS.
    offered_tls: Option<Arc<ServerTls>>,
    /// Received bytes that have not been answered yet, at most `ADMIN_HEAD_SIZE_MAX`.
    input: Vec<u8>,
    output: Vec<u8>,
    /// How many bytes of `output` have been sent.
    sent: usize,
    /// When the connection last made progress. Timeouts are measured from here.
    pub(super) last_progress_at: Instant,
    /// The connection closes after this response.
    closing: bool,
    /// The last response was sent. Input is read and discarded: closing a socket with unread input would reset the
    /// connection, and the client could lose the response.
    draining: bool,
    pub(super) usage: Usage,
    /// The method of the request that the report thread has yet to answer.
    awaited: Option<Method>,
    /// Nothing can be done until [`Self::wake`] is called.
    is_waiting: bool,
}

impl AdminConnection {
    pub(super) fn new(stream: Stream, client: Option<SocketAddr>, now: Instant) -> Self {
        Self {
            stream,
            client,
            offered_tls: None,
            input: Vec::new(),
            output: Vec::new(),
            sent: 0,
            last_progress_at: now,
            closing: false,
            draining: false,
            usage: Usage::HealthChecks,
            awaited: None,
            is_waiting: false,
        }
    }

    /// Lets the client begin a handshake, if the server has a certificate by then.
    pub(super) fn offer_tls(&mut self, tls: Arc<ServerTls>) {
        self.offered_tls = Some(tls);
    }

    /// Treats all input, including what has been received, as TLS.
    pub(super) fn begin_tls(&mut self, tls: &ServerTls) -> ConnectionFate {
        let received = std::mem::take(&mut self.input);
        match tls.begin(verify::NONE, received, FIRST_UPTIME_S) {
            Ok(tls) => {
                self.stream.secure(tls);
                ConnectionFate::Again
            }
            Err(error) => {
                log::debug!("admin connection closed: cannot start TLS: {error}");
                ConnectionFate::Close
            }
        }
    }

    /// Whether requests and responses cross the network in plain text.
    pub(super) fn is_exposed(&self) -> bool {
        let is_remote = |client: SocketAddr| !client.ip().to_canonical().is_loopback();
        self.client.is_some_and(is_remote) && !self.stream.is_secured()
    }

    /// Whether the last response has been sent.
    pub(super) const fn is_finished(&self) -> bool {
        self.draining
    }

    pub(super) const fn awaits_report(&self) -> bool {
        self.awaited.is_some()
    }

    /// Must be called for each poll event of the socket.
    pub(super) const fn wake(&mut self) {
        self.is_waiting = false;
    }

    /// Takes the response to a request that was answered with [`Answer::Later`].
    pub(super) fn deliver(&mut self, response: &Response, now: Instant) {
        if let Some(method) = self.awaited.take() {
            self.write(response, method);
            self.last_progress_at = now;
            self.wake();
        }
    }

    pub(super) fn has_timed_out(&self, now: Instant) -> bool {
        let is_idle = self.input.is_empty() && self.output.is_empty() && !self.draining;
        let limit_s = if is_idle || self.awaits_report() {
            ADMIN_KEEP_ALIVE_S
        } else {
            ADMIN_REQUEST_TIMEOUT_S
        };
        now.saturating_duration_since(self.last_progress_at) >= Duration::from_secs(limit_s)
    }

    /// Sends at most one response, so that other connections are not starved. `answer` gets each request both parsed
    /// and as it was received.
    pub(super) fn serve(
        &mut self,
        now: Instant,
        answer: &dyn Fn(&HttpRequest<'_>, &[u8]) -> Answer,
    ) -> ConnectionFate {
        if self.is_waiting || self.awaits_report() {
            return ConnectionFate::Wait;
        }
        let fate = if !self.output.is_empty() {
            self.send(now)
        } else if self.draining {
            self.receive(now)
        } else {
            self.serve_request(now, answer)
        };
        self.is_waiting = fate == ConnectionFate::Wait;
        fate
    }

    fn serve_request(
        &mut self,
        now: Instant,
        answer: &dyn Fn(&HttpRequest<'_>, &[u8]) -> Answer,
    ) -> ConnectionFate {
        let (answer, method, size) = match http::parse(&self.input) {
            Ok(None) => return self.receive(now),
            Ok(Some((request, size))) => {
                self.closing = !request.keep_alive;
                (answer(&request, &self.input[..size]), request.method, size)
            }
            Err(status) => {
                self.closing = true;
                let refusal = Answer::Now(Response::refusal(status));
                (refusal, Method::Get, self.input.len())
            }
        };
        self.input.drain(..size);
        self.last_progress_at = now;
        match answer {
            Answer::Now(response) => {
                self.write(&response, method);
                self.send(now)
            }
            Answer::Later => {
                self.usage = Usage::Reports;
                self.awaited = Some(method);
                ConnectionFate::Wait
            }
        }
    }

    fn write(&mut self, response: &Response, method: Method) {
        let persistence = if self.closing {
            Persistence::Close
        } else {
            Persistence::KeepAlive
        };
        response.write(method, persistence, &mut self.output);
    }

    fn send(&mut self, now: Instant) -> ConnectionFate {
        while self.sent < self.output.len() || self.stream.is_blocked() {
            let sending = self.stream.send(&self.output[self.sent..]);
            self.sent += sending.count;
            if sending.moved {
                self.last_progress_at = now;
            }
            match sending.result {
                Sent::All => {}
                // Polling is edge-triggered, so keep sending until the socket is full.
                Sent::Part if sending.moved => {}
                Sent::Part => return ConnectionFate::Wait,
                Sent::Broken => return ConnectionFate::Close,
            }
        }
        // Drop the buffer instead of clearing it, to free the memory of a large response.
        self.output = Vec::new();
        self.sent = 0;
        if !self.closing {
            return ConnectionFate::Again;
        }
        self.draining = true;
        self.input.clear();
        self.stream.close_write();
        ConnectionFate::Again
    }

    fn receive(&mut self, now: Instant) -> ConnectionFate {
        let filled = self.input.len();
        let mut room = [0; ADMIN_HEAD_SIZE_MAX];
        match self.stream.receive(&mut room[filled..]) {
            Received::Bytes { .. } if self.draining => ConnectionFate::Again,
            Received::Bytes { count, more: _ } => {
                // The timeout runs from the first byte of a request, so that a slow sender cannot extend it.
                if filled == 0 {
                    self.last_progress_at = now;
                }
                self.input.extend_from_slice(&room[filled..filled + count]);
                match self.offered_tls.take() {
                    Some(tls) if room[0] == HANDSHAKE_RECORD => self.begin_tls(&tls),
                    _ => ConnectionFate::Again,
                }
            }
            Received::Nothing => ConnectionFate::Wait,
            Received::Progress => ConnectionFate::Again,
            Received::End | Received::Broken => ConnectionFate::Close,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use socket2::Socket;

    use super::*;
    use crate::admin::http::HttpStatus;

    fn pair() -> (AdminConnection, Socket, Instant) {
        let (ours, theirs) =
            Socket::pair(socket2::Domain::UNIX, socket2::Type::STREAM, None).expect("two ends");
        ours.set_nonblocking(true).unwrap();
        let now = Instant::now();
        let connection = AdminConnection::new(Stream::plain(ours.into()), None, now);
        (connection, theirs, now)
    }

    fn serve(connection: &mut AdminConnection, now: Instant) -> ConnectionFate {
        connection.wake();
        loop {
            let fate = connection.serve(now, &|request, _| {
                Answer::Now(Response::text(HttpStatus::Ok, request.path))
            });
            if fate != ConnectionFate::Again {
                return fate;
            }
        }
    }

    fn received(client: &Socket) -> String {
        let mut room = vec![0; 1 << 16];
        let count = { client }.read(&mut room).unwrap();
        String::from_utf8_lossy(&room[..count]).into_owned()
    }

    #[test]
    fn pipelined_requests_are_answered_in_order_until_the_last() {
        let (mut connection, client, now) = pair();
        let get = |path: &str, more: &str| format!("GET {path} HTTP/1.1\r\nHost: a\r\n{more}\r\n");
        let both = get("/1", "") + &get("/2", "Connection: close\r\n") + "never looked at";
        client.send(both.as_bytes()).unwrap();
        assert_eq!(serve(&mut connection, now), ConnectionFate::Wait);
        let answers = received(&client);
        let bodies: Vec<&str> = answers
            .split("HTTP/1.1 200 OK")
            .filter_map(|answer| answer.split("\r\n\r\n").nth(1))
            .collect();
        assert_eq!(bodies, ["/1", "/2"]);
        assert_eq!({ &client }.read(&mut [0]).unwrap(), 0, "the end");
        drop(client);
        assert_eq!(serve(&mut connection, now), ConnectionFate::Close);
    }

    #[test]
    fn an_invalid_request_gets_one_error_and_closes() {
        let (mut connection, client, now) = pair();
        client.send(b"stats\r\n\r\nstats\r\n\r\n").unwrap();
        assert_eq!(serve(&mut connection, now), ConnectionFate::Wait);
        let answer = received(&client);
        assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
        assert_eq!(answer.matches("HTTP/1.1").count(), 1);
    }

    #[test]
    fn the_timeout_counts_from_the_first_byte_of_a_head() {
        let (mut connection, client, now) = pair();
        let after = |seconds| now + Duration::from_secs(seconds);
        assert!(!connection.has_timed_out(after(ADMIN_KEEP_ALIVE_S - 1)));
        assert!(connection.has_timed_out(after(ADMIN_KEEP_ALIVE_S)));
        client.send(b"G").unwrap();
        assert_eq!(serve(&mut connection, after(20)), ConnectionFate::Wait);
        client.send(b"E").unwrap();
        assert_eq!(serve(&mut connection, after(25)), ConnectionFate::Wait);
        assert!(!connection.has_timed_out(after(20 + ADMIN_REQUEST_TIMEOUT_S - 1)));
        assert!(connection.has_timed_out(after(20 + ADMIN_REQUEST_TIMEOUT_S)));
    }
}
