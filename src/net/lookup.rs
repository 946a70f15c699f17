//! Name lookups with a deadline. The system resolver takes no timeout, so each lookup runs on its own thread.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

/// A timeout that leaves the resolver time to try its other name servers.
pub(crate) const SLOW_LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn resolve(host: &str, port: u16, until: Instant) -> io::Result<Vec<SocketAddr>> {
    let found = PendingLookup::start(host, port).wait(until);
    found.unwrap_or_else(|| Err(timed_out()))
}

pub(crate) fn timed_out() -> io::Error {
    io::Error::new(ErrorKind::TimedOut, "the name was not resolved in time")
}

pub(crate) struct PendingLookup(Receiver<io::Result<Vec<SocketAddr>>>);

impl PendingLookup {
    /// An IP address needs no thread, and its result is ready at once.
    pub(crate) fn start(host: &str, port: u16) -> Self {
        let (sender, result) = mpsc::channel();
        // Sending fails only if the caller has lost interest.
        let finish = move |found| drop(sender.send(found));
        if let Ok(ip) = host.parse() {
            finish(Ok(vec![SocketAddr::new(ip, port)]));
            return Self(result);
        }
        let host = host.to_owned();
        let finish_in_thread = finish.clone();
        let look_up = move || {
            let found = (host.as_str(), port).to_socket_addrs();
            finish_in_thread(found.map(Iterator::collect));
        };
        let builder = thread::Builder::new().name("larder-resolve".to_owned());
        if let Err(error) = builder.spawn(look_up) {
            finish(Err(error));
        }
        Self(result)
    }

    /// Returns `None` if the lookup is still running at `until`. It can then be awaited again.
    pub(crate) fn wait(&self, until: Instant) -> Option<io::Result<Vec<SocketAddr>>> {
        let left = until.saturating_duration_since(Instant::now());
        self.0.recv_timeout(left).ok()
    }
}
