//! A blocking client for workloads that the load generator cannot express. It sends a batch of requests, then reads
//! and verifies all replies.

use std::io::{self, Write};

use larder::protocol::client::ClientReply;

use crate::dataset::Items;
use crate::load::connection::Connection;
use crate::load::server::Server;

/// Keys per batch.
pub(crate) const BATCH_COUNT: usize = 250;

/// Keys per get command.
const MULTIGET_COUNT: usize = 50;

pub(crate) struct Client {
    connection: Connection,
    /// memcached refuses a few sets while it moves a page. larderd must store everything.
    may_refuse: bool,
    /// Sets whose replies have not been read.
    queued: usize,
    key: Vec<u8>,
}

impl Client {
    pub(crate) fn connect(server: &Server) -> io::Result<Self> {
        let connection = Connection::open(server)?;
        Ok(Self::new(connection, server))
    }

    /// Opens `count` connections with no other in between, so that round robin gives each to another worker.
    pub(crate) fn connect_many(server: &Server, count: usize) -> io::Result<Vec<Self>> {
        let connections = (0..count).map(|_| Connection::open(server));
        let connections = connections.collect::<io::Result<Vec<_>>>()?;
        let clients = connections.into_iter().map(|it| Self::new(it, server));
        Ok(clients.collect())
    }

    fn new(connection: Connection, server: &Server) -> Self {
        Self {
            connection,
            may_refuse: server.compressed_items().is_err(),
            queued: 0,
            key: Vec::new(),
        }
    }

    /// Queues a set for [`Self::send_queued`].
    pub(crate) fn queue_set(&mut self, items: &impl Items, number: u64) -> io::Result<()> {
        let value = items.value(number);
        self.connection.output.extend_from_slice(b"set ");
        items.write_key(number, &mut self.connection.output);
        write!(
            self.connection.output,
            " 0 {} {}\r\n",
            items.ttl_s(number),
            value.len()
        )?;
        self.connection.output.extend_from_slice(value);
        self.connection.output.extend_from_slice(b"\r\n");
        self.queued += 1;
        Ok(())
    }

    /// Sends the queued sets, and verifies their replies.
    pub(crate) fn send_queued(&mut self) -> io::Result<()> {
        let count = std::mem::take(&mut self.queued);
        let may_refuse = self.may_refuse;
        self.connection.exchange(count, |reply| match reply {
            ClientReply::Stored | ClientReply::Other(b"NOT_STORED") => Ok(true),
            ClientReply::Other(line) if may_refuse && line.starts_with(b"SERVER_ERROR") => Ok(true),
            other => Err(unexpected(&other)),
        })
    }

    /// Stores these items, in batches.
    pub(crate) fn store(
        &mut self,
        items: &impl Items,
        numbers: impl IntoIterator<Item = u64>,
    ) -> io::Result<()> {
        for number in numbers {
            self.queue_set(items, number)?;
            if self.queued == BATCH_COUNT {
                self.send_queued()?;
            }
        }
        self.send_queued()
    }

    /// Reads these items with multigets, and returns those that were missing.
    pub(crate) fn get(&mut self, items: &impl Items, numbers: &[u64]) -> io::Result<Vec<u64>> {
        self.queue_get(items, numbers);
        self.receive_values(items, numbers)
    }

    /// Queues multigets for [`Self::receive_values`].
    pub(crate) fn queue_get(&mut self, items: &impl Items, numbers: &[u64]) {
        for multiget in numbers.chunks(MULTIGET_COUNT) {
            self.connection.output.extend_from_slice(b"get");
            for &number in multiget {
                self.connection.output.push(b' ');
                items.write_key(number, &mut self.connection.output);
            }
            self.connection.output.extend_from_slice(b"\r\n");
        }
    }

    /// Sends what is queued, without waiting for the replies.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.connection.flush()
    }

    /// Verifies the replies to the queued multigets, and returns the items that were missing.
    pub(crate) fn receive_values(
        &mut self,
        items: &impl Items,
        numbers: &[u64],
    ) -> io::Result<Vec<u64>> {
        let mut multigets = numbers.chunks(MULTIGET_COUNT);
        let count = multigets.len();
        let mut unanswered = multigets.next().unwrap_or_default().iter();
        let mut expected_key = std::mem::take(&mut self.key);
        let mut missed = Vec::new();
        self.connection.exchange(count, |reply| match reply {
            ClientReply::Value { key, value } => {
                for &number in unanswered.by_ref() {
                    expected_key.clear();
                    items.write_key(number, &mut expected_key);
                    if expected_key != key {
                        missed.push(number);
                    } else if value == items.value(number) {
                        return Ok(false);
                    } else {
                        break;
                    }
                }
                Err(io::Error::other("the server returned a wrong key or value"))
            }
            ClientReply::End => {
                missed.extend(unanswered.by_ref());
                unanswered = multigets.next().unwrap_or_default().iter();
                Ok(true)
            }
            other => Err(unexpected(&other)),
        })?;
        self.key = expected_key;
        Ok(missed)
    }
}

fn unexpected(reply: &ClientReply<'_>) -> io::Error {
    match reply {
        ClientReply::Other(line) => {
            io::Error::other(format!("unexpected reply: {}", line.escape_ascii()))
        }
        other => io::Error::other(format!("unexpected reply: {other:?}")),
    }
}
