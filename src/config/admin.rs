//! Settings of the admin listener.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use super::value::{Result, ValueError, expected};
use crate::limits::ADMIN_DESCRIPTORS;
use crate::util::host_port;

/// Default port. The same as memcached_exporter, so that existing scrape configurations work.
pub const ADMIN_PORT: u16 = 9150;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum AdminListen {
    #[default]
    Off,
    Tcp {
        /// Name or address without brackets.
        host: String,
        /// 0 selects a free port.
        port: u16,
        /// Start without this listener if another process uses the port. The container image does this by default,
        /// because an exporter may be running next to it.
        optional: bool,
    },
    Unix(PathBuf),
}

impl AdminListen {
    /// Parses `off`, `HOST[:PORT]`, `[IPV6][:PORT]`, `PORT` on loopback, or a path, which contains a slash. A `-`
    /// before an address makes it optional, as for files in systemd units.
    pub fn parse(text: &str) -> Result<Self> {
        let wrong = || {
            let forms = "HOST, HOST:PORT, PORT, the path of a Unix socket, or off";
            ValueError::Expected(forms.to_owned())
        };
        if text.is_empty() {
            return Err(wrong());
        }
        if text == "off" {
            return Ok(Self::Off);
        }
        if text.contains('/') {
            return Ok(Self::Unix(PathBuf::from(text)));
        }
        let address = text.strip_prefix('-');
        let (host, port) = host_port::split(address.unwrap_or(text)).or_else(expected)?;
        let port = port.unwrap_or(ADMIN_PORT);
        let is_host = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:%".contains(&byte);
        if !host.bytes().all(is_host) {
            return Err(wrong());
        }
        let host = if host.is_empty() { "127.0.0.1" } else { host };
        Ok(Self::Tcp {
            host: host.to_owned(),
            port,
            optional: address.is_some(),
        })
    }

    /// File descriptors that the listener needs.
    pub const fn descriptors(&self) -> u64 {
        match self {
            Self::Off => 0,
            Self::Tcp { .. } | Self::Unix(_) => ADMIN_DESCRIPTORS,
        }
    }

    /// Returns the URL at which other hosts reach the web page, or `None` if they cannot. `ip` is this host's address.
    pub fn url(&self, is_tls: bool, ip: Option<IpAddr>) -> Option<String> {
        let Self::Tcp { host, port, .. } = self else {
            return None;
        };
        let is_any = host
            .parse::<IpAddr>()
            .is_ok_and(|address| address.is_unspecified());
        if self.is_local() || *port == 0 {
            return None;
        }
        let authority = match is_any {
            true => host_port::join(&ip?.to_string(), *port),
            false => host_port::join(host, *port),
        };
        let scheme = if is_tls { "https" } else { "http" };
        Some(format!("{scheme}://{authority}/"))
    }

    /// Returns whether only processes on this host can connect.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Off | Self::Unix(_) => true,
            Self::Tcp { host, .. } => host_port::is_local(host),
        }
    }
}

impl fmt::Display for AdminListen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Unix(path) => write!(f, "{}", path.display()),
            Self::Tcp {
                host,
                port,
                optional,
            } => {
                let mark = if *optional { "-" } else { "" };
                write!(f, "{mark}{}", host_port::join(host, *port))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_path_and_off_are_parsed_and_formatted() {
        for (text, written, is_local) in [
            ("off", "off", true),
            ("127.0.0.1", "127.0.0.1:9150", true),
            ("9151", "127.0.0.1:9151", true),
            ("localhost:0", "localhost:0", true),
            ("::1", "[::1]:9150", true),
            ("[::1]:80", "[::1]:80", true),
            ("[fe80::1]", "[fe80::1]:9150", false),
            ("0.0.0.0:9150", "0.0.0.0:9150", false),
            ("-[::]", "-[::]:9150", false),
            ("cache1.example:9150", "cache1.example:9150", false),
            ("./admin", "./admin", true),
            ("/run/larder/admin", "/run/larder/admin", true),
        ] {
            let listen = AdminListen::parse(text).unwrap();
            assert_eq!(listen.to_string(), written);
            assert_eq!(AdminListen::parse(written).unwrap(), listen);
            assert_eq!(listen.is_local(), is_local, "{text}");
        }
    }

    #[test]
    fn the_url_is_one_that_other_hosts_can_open() {
        let ip = Some([10, 0, 0, 1].into());
        let url = |text| AdminListen::parse(text).unwrap().url(false, ip);
        assert_eq!(url("0.0.0.0").as_deref(), Some("http://10.0.0.1:9150/"));
        assert_eq!(url("[fe80::1]:1").as_deref(), Some("http://[fe80::1]:1/"));
        assert_eq!(url("-0.0.0.0:1").as_deref(), Some("http://10.0.0.1:1/"));
        for local in ["off", "127.0.0.1:9150", "/run/larder/admin"] {
            assert_eq!(url(local), None, "{local}");
        }
        let any = AdminListen::parse("0.0.0.0").unwrap();
        assert_eq!(any.url(true, None), None);
    }

    #[test]
    fn invalid_addresses_are_refused() {
        for text in [
            "",
            ":",
            ":9150",
            "host:",
            "host:x",
            "host:65536",
            "[::1",
            "[::1]x",
            "[]:1",
            "a b",
            "*",
        ] {
            assert!(AdminListen::parse(text).is_err(), "{text}");
        }
    }
}
