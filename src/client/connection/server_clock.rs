//! The clock of a server, and that of this host.

use std::time::Instant;

use crate::client::ClientConnection;
use crate::time::unix_us;

/// The clock of a server, on which the expiries of its items depend.
pub(crate) struct ServerClock {
    /// The server's Unix time at the instant `read`.
    unix_s: u64,
    read: Instant,
}

impl ServerClock {
    /// Reads the server's time, falling back to the local clock if the server does not report it.
    pub(crate) fn read(connection: &mut ClientConnection) -> Self {
        let time_s = connection.stats(&[]).unwrap_or_default().number("time");
        Self {
            unix_s: if time_s > 0 { time_s } else { unix_now() },
            read: Instant::now(),
        }
    }

    /// Seconds since 1970.
    pub(crate) fn now(&self) -> u64 {
        self.unix_s + self.read.elapsed().as_secs()
    }
}

/// Seconds since 1970.
pub(crate) fn unix_now() -> u64 {
    unix_us() / 1_000_000
}
