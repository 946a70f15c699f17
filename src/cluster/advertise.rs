//! This node's entry in the node list. Parts that `--advertise` leaves empty are derived from the listeners.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use larder_base::limits::PORT_DEFAULT;

use super::node_list::{Node, NodeError};

/// The value of `--advertise`: `name|ip|port`, where each part is optional.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Advertise {
    name: Option<Box<str>>,
    ip: Option<IpAddr>,
    port: Option<u16>,
}

impl FromStr for Advertise {
    type Err = NodeError;

    fn from_str(text: &str) -> Result<Self, NodeError> {
        let parts: Vec<&str> = text.split('|').collect();
        let (name, ip, port) = match *parts {
            [name] => (name, "", ""),
            [name, ip] => (name, ip, ""),
            [name, ip, port] => (name, ip, port),
            _ => return Err(NodeError::Form),
        };
        // The node parser needs all three parts. Fill the missing ones with valid placeholders, which are discarded
        // below.
        let whole = format!(
            "{}|{ip}|{}",
            if name.is_empty() { "x" } else { name },
            if port.is_empty() { "1" } else { port }
        );
        let node: Node = whole.parse()?;
        Ok(Self {
            name: (!name.is_empty()).then(|| node.name().into()),
            ip: node.ip(),
            port: (!port.is_empty()).then(|| node.port()),
        })
    }
}

impl fmt::Display for Advertise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::default() {
            return Ok(());
        }
        let ip = self.ip.map(|ip| ip.to_string()).unwrap_or_default();
        let port = self.port.map(|port| port.to_string()).unwrap_or_default();
        write!(
            f,
            "{}|{ip}|{port}",
            self.name.as_deref().unwrap_or_default()
        )
    }
}

impl Advertise {
    pub(super) fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// The configured IP address, which may be given in place of the name.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.ip.or_else(|| self.name()?.parse().ok())
    }

    pub(super) const fn port(&self) -> Option<u16> {
        self.port
    }

    pub(super) const fn has_host(&self) -> bool {
        self.name.is_some() || self.ip.is_some()
    }

    /// Whether [`Self::node`] needs the address of this host. It does when no IP is configured and the advertised
    /// listener is bound to all interfaces.
    pub fn needs_address(&self, listeners: &[SocketAddr]) -> bool {
        self.ip.is_none() && first(listeners).is_some_and(|address| address.ip().is_unspecified())
    }

    /// Builds the entry from the TCP listeners, given in configured order. `outward` is the address of this host; see
    /// [`Self::needs_address`].
    ///
    /// If no name is configured, the IP address serves as the name, because every client can parse and reach it, which
    /// is not true of the host name. IPv4 listeners are preferred, because many clients support nothing else.
    pub fn node(&self, listeners: &[SocketAddr], outward: Option<IpAddr>) -> Node {
        let listener = first(listeners);
        let port = listener.map_or(PORT_DEFAULT, SocketAddr::port);
        let listened = listener.map(SocketAddr::ip);
        let ip = match listened {
            Some(ip) if ip.is_unspecified() => outward,
            listened => listened,
        };
        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let ip = self.ip().or(ip).unwrap_or(loopback);
        let name = match (&self.name, ip) {
            (Some(name), _) => name.to_string(),
            (None, IpAddr::V4(ip)) => ip.to_string(),
            // An IPv6 address cannot serve as the name, because it contains colons. For loopback, use `localhost`.
            (None, IpAddr::V6(ip)) if ip.is_loopback() => "localhost".to_owned(),
            (None, IpAddr::V6(ip)) => ipv6_name(&ip.to_string()),
        };
        let port = self.port.unwrap_or(port);
        // All parts are valid here, and a bound port is not 0.
        Node::new(&name, Some(ip), port).unwrap_or_else(|_| loopback_node(port))
    }
}

/// The listener to advertise.
fn first(listeners: &[SocketAddr]) -> Option<&SocketAddr> {
    let mut all = listeners.iter();
    all.find(|address| address.is_ipv4()).or(listeners.first())
}

/// Derives a node name from an IPv6 address, which is not a valid name itself because of its colons.
pub(super) fn ipv6_name(ip: &str) -> String {
    format!("ip6-{}", ip.replace(':', "-").trim_matches('-'))
}

fn loopback_node(port: u16) -> Node {
    let text = format!("127.0.0.1|127.0.0.1|{}", port.max(1));
    text.parse()
        .unwrap_or_else(|_| unreachable!("the node is valid"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(advertise: &str, listeners: &[&str], outward: Option<&str>) -> String {
        let advertise: Advertise = advertise.parse().unwrap();
        let listeners: Vec<_> = listeners.iter().map(|text| text.parse().unwrap()).collect();
        let outward = outward.map(|text| text.parse().unwrap());
        assert_eq!(advertise.needs_address(&listeners), outward.is_some());
        advertise.node(&listeners, outward).to_string()
    }

    #[test]
    fn a_daemon_without_settings_advertises_its_first_ipv4_listener() {
        let both = ["[::1]:11211", "127.0.0.1:11211"];
        assert_eq!(node("", &both, None), "127.0.0.1|127.0.0.1|11211");
        assert_eq!(node("", &["10.0.0.5:7"], None), "10.0.0.5|10.0.0.5|7");
        assert_eq!(node("", &["[::1]:7"], None), "localhost|::1|7");
        assert_eq!(node("", &["[fd00::7]:7"], None), "ip6-fd00--7|fd00::7|7");
        assert_eq!(node("", &[], None), "127.0.0.1|127.0.0.1|11211");
    }

    #[test]
    fn a_daemon_on_all_interfaces_advertises_the_address_of_the_host() {
        let any = ["0.0.0.0:5"];
        assert_eq!(node("", &any, Some("10.1.2.3")), "10.1.2.3|10.1.2.3|5");
        let advertise = Advertise::default();
        let any = [any[0].parse().unwrap()];
        let alone = advertise.node(&any, None);
        assert_eq!(alone.to_string(), "127.0.0.1|127.0.0.1|5");
    }

    #[test]
    fn each_configured_part_replaces_that_of_the_listener() {
        let listeners = ["127.0.0.1:5"];
        for (advertise, expected) in [
            ("cache-1.lan", "cache-1.lan|127.0.0.1|5"),
            ("cache-1.lan|10.0.0.1", "cache-1.lan|10.0.0.1|5"),
            ("cache-1.lan||6", "cache-1.lan|127.0.0.1|6"),
            ("|10.0.0.1", "10.0.0.1|10.0.0.1|5"),
            ("||6", "127.0.0.1|127.0.0.1|6"),
            ("10.0.0.9", "10.0.0.9|10.0.0.9|5"),
            ("a|10.0.0.1|6", "a|10.0.0.1|6"),
        ] {
            assert_eq!(node(advertise, &listeners, None), expected, "{advertise}");
        }
    }

    #[test]
    fn formatted_text_can_be_parsed() {
        for text in ["", "cache-1.lan||", "|10.0.0.1|", "||6", "a|::1|6"] {
            let advertise: Advertise = text.parse().unwrap();
            assert_eq!(advertise.to_string(), text);
        }
        for wrong in ["a|b|c|d", "a_b", "a|b", "||0", "||x", "a:11211"] {
            assert!(wrong.parse::<Advertise>().is_err(), "{wrong}");
        }
    }
}
