//! Errors that abort the startup of the daemon.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::Path;

/// A startup error. Its message tells the operator the option, the problem and the fix.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another process is bound to the address, so retrying is pointless while that process runs.
    #[error("{0}")]
    AddressInUse(String),
    #[error("{0}")]
    Other(String),
}

impl StartError {
    pub fn new(text: impl Display) -> Self {
        Self::Other(text.to_string())
    }

    /// The file given in `option` cannot be used.
    pub fn file(option: &str, path: &Path, cause: impl Display) -> Self {
        Self::Other(format!("{option}: {}: {cause}", path.display()))
    }

    /// An address or Unix socket cannot be bound.
    pub fn listen(address: impl Display, options: &str, error: &io::Error) -> Self {
        let advice = match error.kind() {
            ErrorKind::AddrInUse => {
                "; another process uses it: stop that process or choose another address"
            }
            ErrorKind::AddrNotAvailable => "; choose an address of this host",
            ErrorKind::PermissionDenied => "; start as root with -u, or choose a port above 1023",
            ErrorKind::AlreadyExists => "; the file there is not a socket",
            ErrorKind::NotFound => "; its directory does not exist",
            _ => "",
        };
        let text = format!("cannot listen on {address} ({options}): {error}{advice}");
        match error.kind() {
            ErrorKind::AddrInUse => Self::AddressInUse(text),
            _ => Self::Other(text),
        }
    }

    /// A thread, poll instance or file descriptor could not be created.
    pub fn system(error: io::Error) -> Self {
        Self::Other(format!("cannot start threads (-t): {error}"))
    }
}
