//! Parser for `HOST`, `HOST:PORT`, `IPV6`, `[IPV6]:PORT` and `PORT`.

use std::net::IpAddr;

/// Returns the host without brackets, and the port. A port alone has an empty host. The error says what was expected.
pub fn split(text: &str) -> Result<(&str, Option<u16>), &'static str> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']').ok_or("a ] after the IPv6 address")?,
        None if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) => {
            return text
                .parse()
                .map(|port| ("", Some(port)))
                .map_err(|_| "a port from 1 to 65535, or a host");
        }
        // More than one colon without brackets is a bare IPv6 address.
        None if text.matches(':').count() > 1 => (text, ""),
        None => text
            .find(':')
            .map_or((text, ""), |colon| text.split_at(colon)),
    };
    if host.is_empty() {
        return Err("HOST, HOST:PORT, [IPV6]:PORT or PORT");
    }
    match port.strip_prefix(':') {
        None if port.is_empty() => Ok((host, None)),
        None => Err("nothing but :PORT after the IPv6 address"),
        Some(port) => {
            let port = port
                .parse()
                .map_err(|_| "a port from 0 to 65535 after the last colon")?;
            Ok((host, Some(port)))
        }
    }
}

/// Formats a host and port in the form that [`split`] parses.
pub fn join(host: &str, port: u16) -> String {
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

/// Returns whether `host` is a loopback address or `localhost`.
pub fn is_local(host: &str) -> bool {
    host.parse()
        .map_or(host == "localhost", |address: IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_follows_a_host_or_brackets() {
        for (text, expected) in [
            ("localhost", ("localhost", None)),
            ("10.0.0.1:7", ("10.0.0.1", Some(7))),
            ("::1", ("::1", None)),
            ("[::1]", ("::1", None)),
            ("[::1]:65535", ("::1", Some(65535))),
            ("7", ("", Some(7))),
        ] {
            assert_eq!(split(text), Ok(expected), "{text}");
        }
        for wrong in [
            "",
            ":7",
            "[]:7",
            "65536",
            "host:",
            "host:x",
            "host:65536",
            "host:-1",
            "[::1",
            "[::1]7",
            "[::1]x:7",
        ] {
            assert!(split(wrong).is_err(), "{wrong}");
        }
    }
}
