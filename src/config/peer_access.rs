//! Checks that a node with `--copies` or `--pair` has the credentials that its peers will demand.
//!
//! The peers' settings are unknown, so they are assumed to equal this node's. That is wrong while TLS or authentication
//! is being rolled out one node at a time, which is why a mismatch is a warning and not an error.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::tls::{TlsUse, verify};
use super::{Config, Listen};

/// Returns a warning for each replication credential that is missing or cannot work.
pub(super) fn warnings(config: &Config) -> Vec<String> {
    let listeners = peer_listeners(config);
    let (Some(option), [_, ..]) = (config.cluster.replication_option(), &*listeners) else {
        return Vec::new();
    };
    // `None` is plaintext, which sorts before the client certificate modes.
    let uses = listeners.iter().map(|listen| tls_use(config, listen));
    let weakest = uses.clone().map(TlsUse::required).min().flatten();
    let strongest = uses.map(TlsUse::offered).max().flatten();

    let credentials = &config.cluster.copies_credentials;
    let has_certificate = credentials.cert_file.is_some();
    let warnings = [
        (
            weakest.is_some() && credentials.ca_file.is_none(),
            "it requires TLS; set --replication-ca FILE",
        ),
        (
            strongest.is_none() && credentials.ca_file.is_some(),
            "it has no TLS on its advertised port; enable TLS there (--tls), or remove --replication-ca",
        ),
        (
            weakest >= Some(verify::REQUIRE) && !has_certificate,
            "it requires a client certificate; set --replication-cert FILE and --replication-key FILE",
        ),
        (
            config.users_file().is_some()
                && credentials.user.is_none()
                && !may_authenticate_by_certificate(config, &listeners),
            "it requires authentication; set --replication-user NAME and --replication-password-file FILE",
        ),
    ];
    let causes = warnings.into_iter().filter(|(applies, _)| *applies);
    causes
        .map(|(_, cause)| {
            format!("{option}: cannot replicate to a peer with this node's settings: {cause}")
        })
        .collect()
}

impl Config {
    /// The `ADDRESS:PORT` of each listener on which peers may have to log in with the password of `--replication-user`.
    pub(crate) fn peer_login_listeners(&self) -> Vec<String> {
        let listeners = peer_listeners(self);
        if self.cluster.copies_credentials.user.is_none()
            || may_authenticate_by_certificate(self, &listeners)
        {
            return Vec::new();
        }
        listeners
            .iter()
            .map(|listen| unresolved_address(listen).to_string())
            .collect()
    }
}

/// The users file can map a certificate to a user, but only a listener that asks for certificates ever sees one.
fn may_authenticate_by_certificate(config: &Config, listeners: &[Listen]) -> bool {
    config.cluster.copies_credentials.cert_file.is_some()
        && listeners
            .iter()
            .any(|listen| tls_use(config, listen).offered() >= Some(verify::REQUEST))
}

const fn tls_use(config: &Config, listen: &Listen) -> TlsUse {
    config.tls.policy().of_listener(listen.tls)
}

/// Returns the listeners that peers may connect to: those on the advertised port, and among them the ones that other
/// hosts can reach. A criterion that no listener meets is skipped, as with a port mapping or a cluster on one host.
fn peer_listeners(config: &Config) -> Vec<Listen> {
    let mut listeners = config.tcp_listen();
    let addresses: Vec<SocketAddr> = listeners.iter().map(unresolved_address).collect();
    let port = config.advertise.node(&addresses, None).port();
    prefer(&mut listeners, |listen| listen.port == Some(port));
    prefer(&mut listeners, |listen| !listen.is_local());
    listeners
}

/// Approximates the address of a listener without a DNS lookup. A host name counts as an IPv4 address.
fn unresolved_address(listen: &Listen) -> SocketAddr {
    let any = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    SocketAddr::new(listen.host.parse().unwrap_or(any), listen.port.unwrap_or(0))
}

/// Keeps only the preferred listeners, if there are any.
fn prefer(listeners: &mut Vec<Listen>, is_preferred: impl Fn(&Listen) -> bool) {
    if listeners.iter().any(&is_preferred) {
        listeners.retain(is_preferred);
    }
}

#[cfg(test)]
mod tests {
    use crate::config::tests::load_with;

    const TLS: &str = "-Z -o ssl_chain_cert=/c,ssl_ca_cert=/a";
    const CERTIFICATE: &str = "--replication-ca /a --replication-cert /c --replication-key /k";
    const USER: &str = "--replication-user node --replication-password-file /p";

    /// Returns the first replication option that each warning tells the operator to set or remove.
    fn advised(arguments: &str) -> Vec<String> {
        let arguments = format!("--copies s:=dalli --cluster-state /s {arguments}");
        let loaded = load_with(&arguments, &[]).unwrap();
        let options = loaded.warnings.iter().filter_map(|warning| {
            let mut words = warning.strip_prefix("--copies: ")?.split(' ');
            words.find_map(|word| word.strip_prefix("--replication-"))
        });
        let options: Vec<String> = options.map(str::to_owned).collect();
        // `--check-config` must not call such a configuration valid.
        assert_eq!(loaded.ignored.is_empty(), options.is_empty(), "{arguments}");
        options
    }

    #[test]
    fn missing_credentials_are_named() {
        assert_eq!(advised(""), [""; 0]);
        assert_eq!(advised(TLS), ["ca"]);
        assert_eq!(advised("-Y /y"), ["user"]);
        assert_eq!(advised(&format!("{TLS} -Y /y")), ["ca", "user"]);
        assert_eq!(
            advised(&format!("{TLS} -Y /y --replication-ca /a {USER}")),
            [""; 0]
        );
        assert_eq!(advised("--replication-ca /a"), ["ca"]);
        let without_replication = load_with(&format!("{TLS} -Y /y"), &[]).unwrap();
        assert_eq!(without_replication.warnings, [""; 0]);
    }

    #[test]
    fn a_pair_needs_the_same_credentials() {
        let loaded = load_with("--pair a,b -Y /y", &[]).unwrap();
        assert_eq!(loaded.ignored, ["--pair"]);
        let [warning] = &*loaded.warnings else {
            panic!("{:?}", loaded.warnings);
        };
        assert!(warning.starts_with("--pair: ") && warning.contains("--replication-user"));
        let loaded = load_with(&format!("--pair a,b -Y /y {USER}"), &[]).unwrap();
        assert_eq!(loaded.warnings, [""; 0]);
    }

    #[test]
    fn a_client_certificate_replaces_the_password_only_where_it_is_requested() {
        let required = format!("{TLS} -o ssl_verify_mode=2");
        assert_eq!(
            advised(&format!("{required} --replication-ca /a")),
            ["cert"]
        );
        assert_eq!(advised(&format!("{required} -Y /y {CERTIFICATE}")), [""; 0]);
        let optional = format!("{TLS} -o ssl_verify_mode=1");
        assert_eq!(advised(&format!("{optional} --replication-ca /a")), [""; 0]);
        assert_eq!(advised(&format!("{optional} -Y /y {CERTIFICATE}")), [""; 0]);
        assert_eq!(advised(&format!("{TLS} -Y /y {CERTIFICATE}")), ["user"]);
    }

    #[test]
    fn only_the_listener_that_peers_use_counts() {
        for (listeners, expected) in [
            ("-l notls:10.0.0.1:1,10.0.0.1:2", &[][..]),
            ("-l notls:10.0.0.1:1,10.0.0.1:2 --advertise ||2", &["ca"]),
            ("-l 10.0.0.1:2,notls:10.0.0.1:1", &["ca"]),
            ("-l notls:[fd00::1]:1,cache.lan:2", &["ca"]),
            ("-l notls:127.0.0.1,10.0.0.1 --advertise 10.0.0.1", &["ca"]),
            ("-l mtls:10.0.0.1", &["ca", "cert"]),
            // Behind a port mapping, either listener may be the one.
            ("-l notls:10.0.0.1:1,10.0.0.1:2 --advertise ||3", &[]),
        ] {
            assert_eq!(
                advised(&format!("{TLS} {listeners}")),
                expected,
                "{listeners}"
            );
        }
    }
}
