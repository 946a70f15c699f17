//! Finds this node's role in its pair (`--pair`), and warns about listeners with which the pair cannot work.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use crate::cluster::pair::{HostAddress, Lookup};
use crate::cluster::replication::PairMember;
use crate::config::Config;
use crate::config::admin::AdminListen;
use crate::net::lookup::{self, SLOW_LOOKUP_TIMEOUT};
use crate::start_error::StartError;

/// Timeout for resolving each name. It is short, because the peer's name is not needed, and its lookup may hang while
/// the peer or the name server is down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct PairMembership {
    pub(crate) member: PairMember,
    pub(crate) warnings: Vec<String>,
}

impl PairMembership {
    /// Returns `None` without `--pair`. `listeners` are the TCP addresses of the cache.
    ///
    /// An error is not a usage error: names and addresses can be missing shortly after boot, so a service manager
    /// should try again.
    pub(crate) fn find(
        config: &Config,
        listeners: &[SocketAddr],
    ) -> Result<Option<Self>, StartError> {
        let Some(pair) = &config.cluster.pair else {
            return Ok(None);
        };
        let identify =
            |timeout| pair.identify(&config.advertise, listeners, &|host| look_up(host, timeout));
        let identity = identify(LOOKUP_TIMEOUT)
            .or_else(|_| identify(SLOW_LOOKUP_TIMEOUT))
            .map_err(|error| StartError::new(format!("--pair: {error}")))?;
        Ok(Some(Self {
            member: identity.member,
            warnings: warnings(&config.admin, listeners, identity.is_peer_remote),
        }))
    }
}

fn look_up(host: &str, timeout: Duration) -> Lookup {
    let found = lookup::resolve(host, 0, Instant::now() + timeout).map_err(|error| {
        let cause = error.to_string();
        let detail = cause.strip_prefix("failed to lookup address information: ");
        detail.unwrap_or(&cause).to_owned()
    })?;
    let addresses = found.iter().map(|address| HostAddress {
        ip: address.ip(),
        is_own: is_own_address(address.ip()),
    });
    Ok(addresses.collect())
}

/// Asks the routing table whether this host has an address. No packet is sent.
///
/// Listing the interfaces would need a netlink socket, which the systemd units forbid. Binding alone proves nothing on
/// hosts with `ip_nonlocal_bind`, which is common where HAProxy runs.
fn is_own_address(ip: IpAddr) -> bool {
    const DISCARD_PORT: u16 = 9;
    let bound = match ip {
        // IPv4 finds no route from an address that the host does not have.
        IpAddr::V4(_) => ip,
        // IPv6 does find one, but it selects the destination as the source address only if the host has it.
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source = UdpSocket::bind((bound, 0)).and_then(|socket| {
        socket.connect((ip, DISCARD_PORT))?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == ip)
}

/// Loopback listeners are fine for a pair on one host, where HAProxy presumably runs too.
fn warnings(admin: &AdminListen, listeners: &[SocketAddr], is_peer_remote: bool) -> Vec<String> {
    let has_admin_port = matches!(admin, AdminListen::Tcp { .. });
    let warnings = [
        (
            is_peer_remote && listeners.iter().all(|it| it.ip().is_loopback()),
            "--pair: the other node cannot connect, because the cache listens only on loopback; set -l to an address \
             that it can reach",
        ),
        (
            !has_admin_port,
            "--pair: HAProxy needs /readyz for its health check, but there is no admin port; add --admin 0.0.0.0:9150 \
             and --public-metrics",
        ),
        (
            has_admin_port && is_peer_remote && admin.is_local(),
            "--pair: HAProxy on other hosts cannot reach /readyz for its health check, because the admin port is on \
             loopback; use --admin 0.0.0.0:9150 and --public-metrics",
        ),
    ];
    let warnings = warnings.into_iter().filter(|(applies, _)| *applies);
    warnings.map(|(_, text)| text.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_loopback_address_belongs_to_this_host() {
        for host in ["127.0.0.1", "127.0.1.1"] {
            let ip = host.parse().unwrap();
            let own = HostAddress { ip, is_own: true };
            assert_eq!(look_up(host, LOOKUP_TIMEOUT), Ok(vec![own]));
        }
    }

    #[test]
    fn listeners_that_the_peer_or_haproxy_cannot_reach_are_reported() {
        const CACHE: &str = "the cache listens only on loopback";
        const ADMIN: &str = "the admin port is on loopback";
        const NO_ADMIN: &str = "there is no admin port";
        for (admin, cache, is_peer_remote, expected) in [
            ("0.0.0.0", "0.0.0.0:1", true, &[][..]),
            ("9150", "127.0.0.1:1", false, &[]),
            ("9150", "10.0.0.1:1", true, &[ADMIN]),
            ("9150", "127.0.0.1:1", true, &[CACHE, ADMIN]),
            ("off", "127.0.0.1:1", false, &[NO_ADMIN]),
            ("/run/admin", "0.0.0.0:1", true, &[NO_ADMIN]),
        ] {
            let admin = AdminListen::parse(admin).unwrap();
            let found = warnings(&admin, &[cache.parse().unwrap()], is_peer_remote);
            assert_eq!(found.len(), expected.len(), "{found:?}");
            for (warning, cause) in found.iter().zip(expected) {
                assert!(warning.contains(cause), "{warning}");
            }
        }
    }
}
