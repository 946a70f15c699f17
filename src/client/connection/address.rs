//! Address of a server: host and port, or the path of a Unix socket.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use crate::limits::PORT_DEFAULT;
use crate::util::host_port;

const HOST_DEFAULT: &str = "127.0.0.1";

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Address {
    Tcp {
        /// Name or IP address, without brackets.
        host: String,
        port: u16,
    },
    /// Path of a unix socket.
    Unix(PathBuf),
}

impl Address {
    /// Returns the loopback address with this port.
    pub(in crate::client) fn of_port(port: u16) -> Self {
        Self::Tcp {
            host: HOST_DEFAULT.to_owned(),
            port,
        }
    }

    /// True for unix sockets and loopback addresses.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Unix(_) => true,
            Self::Tcp { host, .. } => host_port::is_local(host),
        }
    }
}

pub(crate) fn port(text: &str) -> Result<u16, String> {
    let port = text.parse::<u16>().ok().filter(|port| *port != 0);
    port.ok_or_else(|| "expected a port from 1 to 65535".to_owned())
}

impl FromStr for Address {
    type Err = String;

    /// Parses `HOST`, `HOST:PORT`, `[IPV6]:PORT`, `PORT` on this host, or a path, which contains a slash.
    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains("://") {
            return Err("expected HOST:PORT or the path of a socket, not a URL".to_owned());
        }
        if text.contains('/') {
            return Ok(Self::Unix(text.into()));
        }
        let (host, port) =
            host_port::split(text).map_err(|expected| format!("expected {expected}"))?;
        let port = port.unwrap_or(PORT_DEFAULT);
        if port == 0 {
            return Err("expected a port from 1 to 65535".to_owned());
        }
        let host = if host.is_empty() { HOST_DEFAULT } else { host };
        Ok(Self::Tcp {
            host: host.to_owned(),
            port,
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } => f.write_str(&host_port::join(host, *port)),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}
