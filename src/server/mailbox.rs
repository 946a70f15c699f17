//! Mailbox of a thread that accepts or serves connections: messages from other threads, and its load.
//!
//! Messages go through a channel. The thread's poll is woken only when it may be asleep.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::task::Wake;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender};
use mio::unix::SourceFd;
use mio::{Interest, Poll, Token, Waker};

use super::connection_table::ConnectionInfo;
use crate::net::stream::Stream;
use crate::stats::Counter;

/// Token of the mailbox. Sockets have their index or slab key.
pub(super) const WAKE: Token = Token(usize::MAX);

pub(super) enum WorkerMessage {
    /// Serve this connection, or make its TLS handshake. The socket is non-blocking.
    Add(Stream, Arc<ConnectionInfo>),
    /// Close the connection with this slab key if its closing was requested.
    Kill(usize),
    /// Drive the session of the connection with this slab key again, if it waits.
    Wake(usize),
    /// Finish the requests in progress, close all connections and end. `until` is the deadline for clients that do
    /// not read.
    Stop { until: Instant },
}

/// The end of a mailbox at its thread, which waits there for messages and for events of sockets.
pub(super) struct Inbox {
    pub(super) poll: Poll,
    pub(super) messages: Receiver<WorkerMessage>,
}

impl Inbox {
    /// Sets the events of a connection. False, with a log line, if the system refuses.
    pub(super) fn set_interest(
        &self,
        descriptor: i32,
        key: usize,
        interest: Interest,
        is_registered: bool,
    ) -> bool {
        let (registry, mut source) = (self.poll.registry(), SourceFd(&descriptor));
        let result = if is_registered {
            registry.reregister(&mut source, Token(key), interest)
        } else {
            registry.register(&mut source, Token(key), interest)
        };
        if let Err(error) = &result {
            log::error!("cannot wait for events of a connection: {error}  fd={descriptor}");
        }
        result.is_ok()
    }
}

pub(super) struct Mailbox {
    /// Name of the thread.
    pub(super) name: String,
    sender: Sender<WorkerMessage>,
    waker: Waker,
    /// Set from a wake-up until the thread reads its messages: a burst costs one system call.
    signalled: AtomicBool,
    /// Open connections of this worker, including those on their way.
    load: AtomicUsize,
    /// Connections of this worker in `watch` mode.
    pub(super) watchers: Counter,
    /// Descriptor of the connection that is being served; -1 for none.
    current: AtomicI32,
    pub(super) heartbeat: Counter,
}

/// Makes a worker drive a session again.
pub(super) struct WakeConnection {
    pub(super) worker: Arc<Mailbox>,
    pub(super) key: usize,
}

impl Wake for WakeConnection {
    fn wake(self: Arc<Self>) {
        self.worker.post(WorkerMessage::Wake(self.key));
    }
}

impl Mailbox {
    pub(super) fn new(name: String) -> io::Result<(Arc<Self>, Inbox)> {
        let poll = Poll::new()?;
        // Limited by the connection limit: one message for each new connection, for each that another thread closes,
        // and for each wake-up of one that waits, and one to stop.
        let (sender, messages) = crossbeam_channel::unbounded();
        let mailbox = Self {
            name,
            sender,
            waker: Waker::new(poll.registry(), WAKE)?,
            signalled: AtomicBool::new(false),
            load: AtomicUsize::new(0),
            watchers: Counter::default(),
            current: AtomicI32::new(-1),
            heartbeat: Counter::default(),
        };
        Ok((Arc::new(mailbox), Inbox { poll, messages }))
    }

    /// Sends a message and wakes the thread. False when the thread has ended.
    pub(super) fn post(&self, message: WorkerMessage) -> bool {
        let posted = self.sender.send(message).is_ok();
        self.wake();
        posted
    }

    /// Wakes the thread, even without a message.
    pub(super) fn wake(&self) {
        if !self.signalled.swap(true, Ordering::AcqRel)
            && let Err(error) = self.waker.wake()
        {
            log::error!("cannot wake a worker: {error}");
        }
    }

    /// Called by the thread before it reads its messages. Later messages wake it again.
    pub(super) fn begin_reading(&self) {
        self.signalled.swap(false, Ordering::AcqRel);
        self.heartbeat.add(1);
    }

    pub(super) fn load(&self) -> usize {
        self.load.load(Ordering::Relaxed)
    }

    pub(super) fn load_up(&self) {
        self.load.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn load_down(&self) {
        self.load.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn current(&self) -> i32 {
        self.current.load(Ordering::Relaxed)
    }

    pub(super) fn set_current(&self, descriptor: i32) {
        self.current.store(descriptor, Ordering::Relaxed);
    }
}
