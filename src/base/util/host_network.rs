//! Tells whether an address, or any address of a host, is routable on the internet.
//!
//! A host's addresses are read from `/proc`, because `getifaddrs` needs a netlink socket, which the systemd units
//! forbid.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::util::named_enum::named_enum;

named_enum! {
    /// From where an address can be reached. The variants are ordered by risk.
    #[derive(Default, Ord, PartialOrd)]
    pub enum AddressScope {
        /// Loopback, RFC 1918, carrier-grade NAT, link-local, or an IPv6 unique local address.
        Private = "private",
        /// A wildcard or a name, on a host whose addresses could not be read.
        Unknown = "unknown",
        #[default]
        Public = "public",
    }
}

impl AddressScope {
    pub fn of(address: IpAddr) -> Self {
        let is_private = match address.to_canonical() {
            IpAddr::V4(address) => {
                let is_carrier_nat = matches!(address.octets(), [100, 64..=127, ..]);
                address.is_loopback()
                    || address.is_private()
                    || address.is_link_local()
                    || is_carrier_nat
            }
            IpAddr::V6(address) => {
                address.is_loopback()
                    || address.is_unique_local()
                    || address.is_unicast_link_local()
            }
        };
        if is_private {
            Self::Private
        } else {
            Self::Public
        }
    }
}

/// The widest scope among a host's addresses, for each address family.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct HostNetwork {
    pub ipv4: AddressScope,
    pub ipv6: AddressScope,
}

impl HostNetwork {
    pub const UNKNOWN: Self = Self {
        ipv4: AddressScope::Unknown,
        ipv6: AddressScope::Unknown,
    };

    /// Reads the addresses in the network namespace of a process. `process` is a process ID or `self`.
    pub fn of_process(process: &str) -> Self {
        let read = |name: &str| fs::read_to_string(format!("/proc/{process}/net/{name}"));
        let Ok(routes) = read("fib_trie") else {
            return Self::UNKNOWN;
        };
        // A kernel without IPv6 has no such file.
        Self::parse(&routes, &read("if_inet6").unwrap_or_default())
    }

    fn parse(fib_trie: &str, if_inet6: &str) -> Self {
        let mut ipv4 = AddressScope::Private;
        // A leaf of the trie is a line with an address, followed by a line for each of its routes.
        let mut leaf: Option<Ipv4Addr> = None;
        for line in fib_trie.lines().map(str::trim) {
            if let Some(address) = line.strip_prefix("|-- ") {
                leaf = address.parse().ok();
            } else if let Some(address) = leaf
                && line.ends_with("host LOCAL")
            {
                ipv4 = ipv4.max(AddressScope::of(address.into()));
            }
        }
        let ipv6 = if_inet6.lines().filter_map(|line| {
            let bits = u128::from_str_radix(line.split(' ').next()?, 16).ok()?;
            Some(AddressScope::of(Ipv6Addr::from_bits(bits).into()))
        });
        Self {
            ipv4,
            ipv6: ipv6.max().unwrap_or(AddressScope::Private),
        }
    }

    /// Returns the scope of a listener on this host. A wildcard or a name stands for any of the host's addresses.
    pub fn scope_of(self, listen_host: &str) -> AddressScope {
        match listen_host.parse::<IpAddr>() {
            Ok(address) if !address.is_unspecified() => AddressScope::of(address),
            Ok(IpAddr::V4(_)) => self.ipv4,
            Ok(IpAddr::V6(_)) | Err(_) => self.ipv4.max(self.ipv6),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::AddressScope::{Private, Public, Unknown};
    use super::*;

    #[test]
    fn private_ranges_end_at_their_limits() {
        let private = "10.0.0.5 172.16.0.1 172.31.255.255 192.168.1.1 100.64.0.0 100.127.255.255 169.254.0.9 \
                       fd00::1 fc00::1 fe80::1 ::ffff:10.0.0.5";
        let public = "11.0.0.1 172.32.0.1 100.63.255.255 100.128.0.0 203.0.113.5 2001:db8::1 ::ffff:203.0.113.5";
        for (addresses, scope) in [(private, Private), (public, Public)] {
            for address in addresses.split(' ') {
                assert_eq!(HostNetwork::UNKNOWN.scope_of(address), scope, "{address}");
            }
        }
    }

    #[test]
    fn a_wildcard_has_the_scope_of_the_addresses_of_its_host() {
        let routes = "  |-- 0.0.0.0\n /0 universe UNICAST\n  |-- 10.0.0.5\n /32 host LOCAL\n  \
                      |-- 203.0.113.5\n /32 link UNICAST\n";
        let ipv6 = "20010db8000000000000000000000001 02 40 00 80     eth0\n";
        let scopes =
            |host: HostNetwork| ["0.0.0.0", "::", "*", "cache"].map(|it| host.scope_of(it));
        assert_eq!(scopes(HostNetwork::parse(routes, "")), [Private; 4]);
        let dual_stack = HostNetwork::parse(routes, ipv6);
        assert_eq!(scopes(dual_stack), [Private, Public, Public, Public]);
        let routes = routes.replace("link UNICAST", "host LOCAL");
        assert_eq!(scopes(HostNetwork::parse(&routes, "")), [Public; 4]);
        assert_eq!(scopes(HostNetwork::of_process("none")), [Unknown; 4]);
    }
}
