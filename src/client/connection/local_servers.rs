//! Finds the addresses of the larderd and memcached processes on this host, using `/proc`.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The port that the packages and the manual give to the admin listener, which does not speak the cache's protocols.
const ADMIN_PORT: u16 = 9150;

/// Returns one description per listening port, such as `larderd at 127.0.0.1:11311`. Only root can see the sockets of
/// other users' processes.
pub(crate) fn local_servers() -> Vec<String> {
    let tables = ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/net/{name}")));
    let tables = tables.map(Result::unwrap_or_default).concat();
    let listeners: Vec<(SocketAddr, String)> = tables.lines().filter_map(listener).collect();
    let mut found = BTreeMap::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
        let name = name.trim();
        if !["larderd", "memcached"].contains(&name) {
            continue;
        }
        for file in fs::read_dir(process.path().join("fd"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let target = fs::read_link(file.path()).unwrap_or_default();
            let mut listeners = listeners.iter();
            if let Some((address, _)) = listeners.find(|(_, link)| target.as_os_str() == &**link) {
                let words = || format!("{name} at {address}");
                found.entry(address.port()).or_insert_with(words);
            }
        }
    }
    found.remove(&ADMIN_PORT);
    found.into_values().collect()
}

/// Parses a line of `/proc/net/tcp`. For a listening socket, returns its address and its link target in `/proc/PID/fd`.
fn listener(line: &str) -> Option<(SocketAddr, String)> {
    const LISTEN: &str = "0A";
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (ip, port) = fields.get(1)?.split_once(':')?;
    // The address is printed as 32-bit words in host byte order.
    let words =
        (0..ip.len() / 8).map(|word| u32::from_str_radix(ip.get(8 * word..8 * word + 8)?, 16).ok());
    let bytes: Vec<u8> = words
        .collect::<Option<Vec<u32>>>()?
        .into_iter()
        .flat_map(u32::to_ne_bytes)
        .collect();
    let ip = match <[u8; 4]>::try_from(&*bytes) {
        Ok(v4) => IpAddr::from(Ipv4Addr::from(v4)),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(&*bytes).ok()?).into(),
    };
    let address = SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?);
    (*fields.get(3)? == LISTEN).then_some((address, format!("socket:[{}]", fields.get(9)?)))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn listening_sockets_are_found() {
        for host in ["127.0.0.1", "::1"] {
            // Some hosts have no IPv6.
            let Ok(socket) = TcpListener::bind((host, 0)) else {
                continue;
            };
            let address = socket.local_addr().unwrap();
            let table = if address.is_ipv4() {
                "/proc/net/tcp"
            } else {
                "/proc/net/tcp6"
            };
            let table = fs::read_to_string(table).unwrap();
            assert!(
                table
                    .lines()
                    .filter_map(listener)
                    .any(|(found, _)| found == address)
            );
        }
    }
}
