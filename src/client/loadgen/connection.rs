//! A connection of the load generator: requests in flight, unsent requests and incomplete replies.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::ops::ControlFlow;
use std::os::fd::AsRawFd;

use mio::event::Source;
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};

use super::LoadSpec;
use super::keys::number_of;
use crate::client::connection::stream::ClientStream;
use crate::client::{ClientError, ClientResult};
use crate::protocol::client::{ClientDialect, ClientReply};

/// A request without a complete reply.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InFlight {
    /// When the request was sent (or was due, in an open loop), in nanoseconds since the start of the run.
    pub(super) begun_ns: u64,
    /// The key's number; for a multiget, that of the first key.
    pub(super) number: u64,
    /// How many keys were requested; zero for a set.
    pub(super) keys: u32,
    /// How many values have been received.
    pub(super) hits: u32,
    pub(super) value_bytes: u64,
    pub(super) failed: bool,
}

pub(super) struct LoadConnection {
    stream: ClientStream,
    output: Vec<u8>,
    sent: usize,
    /// Start of an incomplete reply.
    partial: Vec<u8>,
    /// Requests in flight, oldest first.
    pub(super) flights: VecDeque<InFlight>,
    /// Due times of requests that wait because the connection already has the maximum number in flight. Only used for a
    /// fixed request rate (open loop).
    pub(super) backlog: VecDeque<u64>,
    /// Keys to store after a miss. Cache-aside only.
    pub(super) missed: VecDeque<u64>,
}

impl LoadConnection {
    /// Registers a connection for events with `token`.
    pub(super) fn new(stream: ClientStream, registry: &Registry, token: Token) -> io::Result<Self> {
        stream.socket.set_nonblocking(true)?;
        SourceFd(&stream.socket.as_raw_fd()).register(
            registry,
            token,
            Interest::READABLE | Interest::WRITABLE,
        )?;
        Ok(Self {
            stream,
            output: Vec::new(),
            sent: 0,
            partial: Vec::new(),
            flights: VecDeque::new(),
            backlog: VecDeque::new(),
            missed: VecDeque::new(),
        })
    }

    pub(super) fn is_idle(&self) -> bool {
        self.flights.is_empty() && self.backlog.is_empty() && self.missed.is_empty()
    }

    /// Registers a request as in flight, and returns the buffer to write it to.
    pub(super) fn begin(&mut self, begun_ns: u64, number: u64, keys: u32) -> &mut Vec<u8> {
        self.flights.push_back(InFlight {
            begun_ns,
            number,
            keys,
            ..InFlight::default()
        });
        &mut self.output
    }

    /// Sends what the socket accepts; the rest follows when it is writable.
    pub(super) fn flush(&mut self) -> ClientResult<()> {
        while self.sent < self.output.len() {
            match self.stream.write(&self.output[self.sent..]) {
                Ok(0) => return Err(ClientError::Broken(io::ErrorKind::WriteZero.into())),
                Ok(size) => self.sent += size,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(ClientError::Broken(error)),
            }
        }
        self.output.clear();
        self.sent = 0;
        match self.stream.flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                Err(ClientError::Broken(error))
            }
            _ => Ok(()),
        }
    }

    /// Reads replies, using `scratch` as the buffer, and calls `done` for each completed request.
    pub(super) fn receive(
        &mut self,
        spec: &LoadSpec,
        scratch: &mut [u8],
        mut done: impl FnMut(InFlight),
    ) -> ClientResult<()> {
        loop {
            let size = match self.stream.read(scratch) {
                Ok(0) => {
                    return Err(ClientError::Broken(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "closed by the server",
                    )));
                }
                Ok(size) => size,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(ClientError::Broken(error)),
            };
            let received = &scratch[..size];
            let flights = &mut self.flights;
            if self.partial.is_empty() {
                let taken = spec.consume(received, flights, &mut done)?;
                self.partial.extend_from_slice(&received[taken..]);
            } else {
                self.partial.extend_from_slice(received);
                let taken = spec.consume(&self.partial, flights, &mut done)?;
                self.partial.drain(..taken);
            }
            // Without TLS, a short read means that the socket is drained. More data will trigger a new event.
            if size < scratch.len() && !self.stream.is_encrypted() {
                return Ok(());
            }
        }
    }
}

impl LoadSpec {
    /// Processes all complete replies in `bytes`, and returns the number of bytes consumed.
    fn consume(
        &self,
        bytes: &[u8],
        flights: &mut VecDeque<InFlight>,
        done: &mut impl FnMut(InFlight),
    ) -> ClientResult<usize> {
        let mut at = 0;
        while at < bytes.len() {
            let rest = &bytes[at..];
            let answer = self.dialect.answer(rest);
            let Some((answer, size)) = answer.map_err(|_| ClientError::unexpected(rest))? else {
                break;
            };
            let flight = flights.front_mut();
            let flight = flight.ok_or_else(|| ClientError::unexpected(rest))?;
            if self
                .apply_reply(flight, answer)
                .ok_or_else(|| ClientError::unexpected(rest))?
                .is_break()
                && let Some(flight) = flights.pop_front()
            {
                done(flight);
            }
            at += size;
        }
        Ok(at)
    }

    /// Applies a reply to its request. Breaks if the request is complete. Returns `None` if the reply does not match
    /// the request.
    fn apply_reply(
        &self,
        flight: &mut InFlight,
        answer: ClientReply<'_>,
    ) -> Option<ControlFlow<()>> {
        let is_complete = match answer {
            ClientReply::Value { key, value } => {
                flight.hits += 1;
                flight.value_bytes += value.len() as u64;
                if flight.hits > flight.keys {
                    return None;
                }
                let is_single = key.is_empty();
                if self.verify {
                    let number = if flight.keys == 1 {
                        flight.number
                    } else {
                        number_of(key)?
                    };
                    let key_fits = is_single || number_of(key) == Some(number);
                    if !key_fits || !self.keys.is_value(number, value) {
                        return None;
                    }
                }
                is_single
            }
            ClientReply::End if flight.keys > 0 => true,
            ClientReply::Miss if flight.keys == 1 => true,
            ClientReply::Stored if flight.keys == 0 => true,
            ClientReply::End | ClientReply::Miss | ClientReply::Stored => return None,
            ClientReply::Other(_) => {
                flight.failed = true;
                // In the meta and binary protocols, a multiget is one request per key plus a terminator, so more
                // replies follow.
                flight.keys <= 1 || self.dialect == ClientDialect::Text
            }
        };
        Some(if is_complete {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    }
}
