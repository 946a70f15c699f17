//! Sessions in process, without sockets and with a stopped clock.
//!
//! Input arrives in pieces that the test chooses. As in the server, a session is driven only when it has
//! the number of bytes that it asked for.

#[path = "../../../src/session/test_driver.rs"]
mod test_driver;

use std::collections::BTreeMap;
use std::ffi::OsString;

use larder::config::Config;
use larder::config::parse::{StartAction, parse};
use larder::session::{
    CloseReason, Context, Dialect, FirstRequest, Next, Peer, Session, Shared, WaitLimit,
};

use super::transcript::Wire;
use test_driver::Driver;

/// Splits the bytes of a block.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Arrival {
    Whole,
    /// Two pieces; the first has this size.
    SplitAt(usize),
    /// Pieces of this size.
    Pieces(usize),
}

/// A server without threads and sockets.
pub(crate) struct InProcess {
    shared: Shared,
    conversations: BTreeMap<char, Conversation>,
    arrival: Arrival,
}

struct Conversation {
    driver: Driver,
    peer: Peer,
    output: Vec<u8>,
}

/// The settings of these options. It takes longer than a short conversation.
pub(crate) fn config(flags: &[&str]) -> Config {
    let arguments = ["larderd", "-t1"].iter().chain(flags).map(OsString::from);
    let debug = ("LARDER_DEBUG_COMMANDS".to_owned(), "1".to_owned());
    match parse(arguments, &[debug]) {
        Ok(StartAction::Run(loaded)) => loaded.config,
        other => panic!("{flags:?}: {other:?}"),
    }
}

impl InProcess {
    pub(crate) fn start(config: &Config, arrival: Arrival) -> Self {
        let shared = Shared::in_process(config.clone()).expect("memory and users");
        shared.clock.pause(true);
        Self {
            shared,
            conversations: BTreeMap::new(),
            arrival,
        }
    }

    /// Passes input to a session and collects its output.
    fn deliver(&mut self, connection: char, bytes: &[u8]) {
        let counters = self.shared.registry.worker(0);
        let context = Context {
            shared: &self.shared,
            counters: &counters,
            now: self.shared.clock.now(),
            worker: 0,
            connection: 0,
        };
        let number = 30 + self.conversations.len() as u64;
        let conversation = self.conversations.entry(connection).or_insert_with(|| {
            let peer = Peer {
                id: number,
                fd: number,
                transport: "tcp",
                address: "127.0.0.1".to_owned(),
                port: 40_000,
                dialect: Dialect::Auto,
                listener: "".into(),
                certificate: None,
            };
            context.log_opened(&peer);
            Conversation::new(peer)
        });
        conversation.receive(&context, bytes);
    }

    /// The work of the maintenance thread.
    fn maintenance(&mut self) {
        let now = self.shared.clock.now();
        let Shared {
            hub,
            store,
            clock,
            settings,
            ..
        } = &self.shared;
        hub.pump(store, clock, settings.at_startup());
        for conversation in self.conversations.values_mut() {
            if conversation.driver.is_watching() {
                self.shared
                    .hub
                    .take(conversation.peer.fd, &mut conversation.output);
            }
        }
        // Bounded, because maintenance may always find more work.
        for _ in 0..1_000 {
            if !self.shared.store.maintenance(now) {
                break;
            }
        }
    }
}

impl Conversation {
    fn new(peer: Peer) -> Self {
        Self {
            driver: Driver::new(&peer),
            peer,
            output: Vec::new(),
        }
    }

    fn receive(&mut self, context: &Context<'_>, bytes: &[u8]) {
        if self.driver.is_closed() {
            return;
        }
        self.driver.receive(context, bytes, &mut self.output);
        if self.driver.is_closed() {
            self.driver.session.close(context);
            let reason = match self.driver.last {
                Some(Next::Close) => CloseReason::Normal,
                _ => CloseReason::Error,
            };
            context.log_closed(&self.peer, reason);
        }
    }
}

impl Wire for InProcess {
    fn send(&mut self, connection: char, bytes: &[u8]) {
        match self.arrival {
            Arrival::Whole => self.deliver(connection, bytes),
            Arrival::SplitAt(at) => {
                let (first, second) = bytes.split_at(at.min(bytes.len()));
                self.deliver(connection, first);
                self.deliver(connection, second);
            }
            Arrival::Pieces(size) => {
                for piece in bytes.chunks(size) {
                    self.deliver(connection, piece);
                }
            }
        }
        self.maintenance();
    }

    fn take(&mut self, connection: char, count: usize) -> Vec<u8> {
        let Some(conversation) = self.conversations.get_mut(&connection) else {
            return Vec::new();
        };
        let count = count.min(conversation.output.len());
        conversation.output.drain(..count).collect()
    }

    fn take_line(&mut self, connection: char) -> Vec<u8> {
        let Some(conversation) = self.conversations.get(&connection) else {
            return Vec::new();
        };
        let output = &conversation.output;
        let end = output.iter().position(|&byte| byte == b'\n');
        let count = end.map_or(output.len(), |at| at + 1);
        self.take(connection, count)
    }

    fn closed(&mut self, connection: char) -> bool {
        let conversation = self.conversations.get(&connection);
        conversation.is_some_and(|it| it.driver.is_closed() && it.output.is_empty())
    }

    fn advance(&mut self, seconds: i64) -> bool {
        self.shared.clock.shift(seconds);
        self.maintenance();
        true
    }
}

impl Drop for InProcess {
    fn drop(&mut self) {
        let counters = self.shared.registry.worker(0);
        let context = Context {
            shared: &self.shared,
            counters: &counters,
            now: self.shared.clock.now(),
            worker: 0,
            connection: 0,
        };
        for conversation in self.conversations.values_mut() {
            if !conversation.driver.is_closed() {
                conversation.driver.session.close(&context);
            }
        }
    }
}
