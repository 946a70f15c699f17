//! Cluster settings: the source of the node list, etcd, DNS and replication.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::defaults::with_defaults;
use crate::cluster::Pair;
use crate::cluster::dns::DnsSubject;
use crate::cluster::replication::CopyRule;
use crate::util::named_enum::named_enum;

named_enum! {
    /// Source of the node list.
    #[derive(Default)]
    pub enum ClusterSource {
        /// The list contains only this node, until a client stores another list.
        #[default]
        None = "none",
        Etcd = "etcd",
        File = "file",
        Dns = "dns",
    }
}

/// Authentication and TLS settings for an outgoing connection.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ClientCredentials {
    pub user: Option<String>,
    pub password_file: Option<PathBuf>,
    pub ca_file: Option<PathBuf>,
    /// Client certificate.
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
}

impl ClientCredentials {
    /// Returns the name suffix, such as `user`, of the first credential option that is set.
    fn first_given(&self) -> Option<&'static str> {
        let given = [
            (self.user.is_some(), "user"),
            (self.password_file.is_some(), "password-file"),
            (self.ca_file.is_some(), "ca"),
            (self.cert_file.is_some(), "cert"),
            (self.key_file.is_some(), "key"),
        ];
        given
            .into_iter()
            .find_map(|(is_given, name)| is_given.then_some(name))
    }

    /// Checks that paired options are set together. `option` is the common prefix of their names, for the message.
    fn check(&self, option: &str) -> Result<(), String> {
        let (given, needed) = match self {
            _ if self.user.is_some() && self.password_file.is_none() => ("user", "password-file"),
            _ if self.password_file.is_some() && self.user.is_none() => ("password-file", "user"),
            _ if self.cert_file.is_some() && self.key_file.is_none() => ("cert", "key"),
            _ if self.key_file.is_some() && self.cert_file.is_none() => ("key", "cert"),
            _ => return Ok(()),
        };
        Err(format!("{option}-{given}: needs {option}-{needed}"))
    }
}

with_defaults! {
    #[derive(Clone, Debug, Eq, PartialEq)]
    pub struct EtcdConfig {
        /// `http://` or `https://` with host and port; empty if etcd is not used.
        pub urls: Vec<String>,
        pub prefix: String = "/larder".to_owned(),
        pub credentials: ClientCredentials,
        pub interval_ms: u32 = 1000,
    }
}

impl EtcdConfig {
    fn needs_ca(&self) -> bool {
        let is_https = |url: &String| url.starts_with("https://");
        self.credentials.ca_file.is_none() && self.urls.iter().any(is_https)
    }
}

with_defaults! {
    #[derive(Clone, Debug, Eq, PartialEq)]
    pub struct ClusterConfig {
        /// See [`ClusterConfig::source`].
        pub source: Option<ClusterSource>,
        pub etcd: EtcdConfig,
        pub file: Option<PathBuf>,
        pub dns: Option<DnsSubject>,
        /// File that lists the DNS names of the nodes, one per line.
        pub dns_names: Option<PathBuf>,
        pub dns_server: Option<SocketAddr>,
        pub dns_interval_s: u32 = 30,
        pub nodes_min: usize = 1,
        pub state_file: Option<PathBuf>,
        /// Nobody has asked for `state_file`, so the server must start without being able to write it.
        pub is_state_file_default: bool,
        /// Join the list only when an administrator adds this node.
        pub standby: bool,
        pub leave: bool,
        pub leave_grace_s: u32 = 90,
        pub copies: Vec<CopyRule>,
        pub copies_unhashed: Vec<String>,
        /// These apply to `pair` as well.
        pub copies_credentials: ClientCredentials,
        pub pair: Option<Pair>,
    }
}

impl ClusterConfig {
    /// Returns the explicitly configured source, or else the one that the other settings imply.
    pub fn source(&self) -> ClusterSource {
        self.source.unwrap_or_else(|| {
            if self.file.is_some() {
                ClusterSource::File
            } else if self.dns.is_some() || self.dns_names.is_some() {
                ClusterSource::Dns
            } else if !self.etcd.urls.is_empty() {
                ClusterSource::Etcd
            } else {
                ClusterSource::None
            }
        })
    }

    /// The option that enables replication, if one is set.
    pub(crate) fn replication_option(&self) -> Option<&'static str> {
        match self.pair {
            Some(_) => Some("--pair"),
            None => (!self.copies.is_empty()).then_some("--copies"),
        }
    }

    pub(crate) fn replicates(&self) -> bool {
        self.replication_option().is_some()
    }

    /// Whether this node has a node list, or can be added to one while it runs.
    pub(crate) fn may_have_peers(&self) -> bool {
        !self.has_volatile_list() || self.replicates()
    }

    /// Whether only this process has the node list, so that a restart loses it.
    pub(crate) fn has_volatile_list(&self) -> bool {
        self.source() == ClusterSource::None && self.state_file.is_none() && self.pair.is_none()
    }

    /// Keeps the list and the state of a rebalance in `directory`. A line in the packaged configuration could not do
    /// that: an upgrade leaves an edited file alone, and a copy for another instance would name the same state file.
    pub(super) fn default_state_file(&mut self, directory: &Path) {
        if self.state_file.is_none() && self.pair.is_none() {
            // A node whose source is removed must not go on serving the list of its former cluster.
            let name = match self.source() {
                ClusterSource::None => "cluster".to_owned(),
                source => format!("cluster-{}", source.name()),
            };
            self.state_file = Some(directory.join(name));
            self.is_state_file_default = true;
        }
    }

    /// Rejects the options of a sharded cluster on a member of a pair.
    fn check_pair(&self) -> Result<(), String> {
        const NO_LIST: &str = "a pair has no node list";
        let source = format!("--cluster-{}", self.source().name());
        let (option, reason) = match self.source() {
            _ if self.pair.is_none() => return Ok(()),
            _ if !self.copies.is_empty() => ("--copies", "a pair replicates every key"),
            ClusterSource::Dns if self.dns_names.is_some() => ("--cluster-dns-names", NO_LIST),
            ClusterSource::Dns | ClusterSource::Etcd | ClusterSource::File => (&*source, NO_LIST),
            ClusterSource::None if self.state_file.is_some() => ("--cluster-state", NO_LIST),
            ClusterSource::None if self.leave => ("--leave", NO_LIST),
            ClusterSource::None => return Ok(()),
        };
        Err(format!(
            "--pair: cannot be combined with {option}, because {reason}; remove one of them"
        ))
    }

    pub(super) fn check_replication(&self) -> Result<(), String> {
        let credentials = &self.copies_credentials;
        let wrong = match credentials.first_given() {
            Some(given) if !self.replicates() => {
                return Err(format!("--replication-{given}: needs --copies or --pair"));
            }
            _ if !self.copies_unhashed.is_empty() && self.copies.is_empty() => {
                "--copies-unhashed-prefix: needs --copies"
            }
            _ if credentials.cert_file.is_some() && credentials.ca_file.is_none() => {
                "--replication-cert: needs --replication-ca"
            }
            _ if self.replication_option() == Some("--copies")
                && self.source() == ClusterSource::None
                && self.state_file.is_none() =>
            {
                "--copies: replication needs the node list at startup; add --cluster-state FILE"
            }
            _ => return credentials.check("--replication"),
        };
        Err(wrong.to_owned())
    }

    /// Rejects settings that contradict each other.
    pub fn check(&self) -> Result<(), String> {
        self.check_pair()?;
        let source = self.source();
        let etcd = ClusterSource::Etcd;
        let file = ClusterSource::File;
        let dns = ClusterSource::Dns;
        let credential = self.etcd.credentials.first_given();
        let credential_option = format!("--cluster-etcd-{}", credential.unwrap_or_default());
        let given = [
            (!self.etcd.urls.is_empty(), etcd, "--cluster-etcd"),
            (credential.is_some(), etcd, &credential_option),
            (self.leave, etcd, "--leave"),
            (self.file.is_some(), file, "--cluster-file"),
            (self.dns.is_some(), dns, "--cluster-dns"),
            (self.dns_names.is_some(), dns, "--cluster-dns-names"),
            (self.dns_server.is_some(), dns, "--cluster-dns-server"),
            (self.nodes_min > 1, dns, "--cluster-min-nodes"),
        ];
        let misplaced = given
            .iter()
            .find(|(is_given, needed, _)| *is_given && *needed != source);
        if let Some((_, needed, option)) = misplaced {
            let name = source.name();
            let needed = needed.name();
            return Err(match self.source {
                None if source == ClusterSource::None => {
                    format!("{option}: needs --cluster-{needed}")
                }
                _ => format!(
                    "{option}: has no effect with --cluster-source {name}; remove one of them"
                ),
            });
        }
        let settings = &self.etcd;
        let wrong = match source {
            ClusterSource::Etcd if settings.urls.is_empty() => {
                "--cluster-source etcd: needs --cluster-etcd"
            }
            ClusterSource::Etcd if settings.needs_ca() => {
                "--cluster-etcd: https:// needs --cluster-etcd-ca"
            }
            ClusterSource::File if self.file.is_none() => {
                "--cluster-source file: needs --cluster-file"
            }
            ClusterSource::Dns if self.dns.is_some() && self.dns_names.is_some() => {
                "--cluster-dns-names: cannot be combined with --cluster-dns; remove one of them"
            }
            ClusterSource::Dns if self.dns.is_none() && self.dns_names.is_none() => {
                "--cluster-source dns: needs --cluster-dns or --cluster-dns-names"
            }
            _ => return settings.credentials.check("--cluster-etcd"),
        };
        Err(wrong.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::{load_file, load_with};

    #[test]
    fn an_option_that_conflicts_with_a_pair_is_named() {
        for (arguments, named) in [
            ("--copies s:=dalli", "with --copies,"),
            ("--cluster-file /n", "with --cluster-file,"),
            ("--cluster-dns cache.lan", "with --cluster-dns,"),
            ("--cluster-dns-names /n", "with --cluster-dns-names,"),
            ("--cluster-etcd http://etcd:2379", "with --cluster-etcd,"),
            ("--cluster-state /s", "with --cluster-state,"),
            ("--leave", "with --leave,"),
            ("-o ext_path=/f:1g", "with -o ext_path,"),
            ("-o drop_privileges", "-o drop_privileges"),
            ("-B binary", "-B auto"),
            ("-s /socket", "with -p"),
        ] {
            let error = load_with(&format!("--pair a,b {arguments}"), &[]).unwrap_err();
            assert_eq!(error.lines().count(), 1, "{error}");
            assert!(
                error.contains("--pair: ") && error.contains(named),
                "{error}"
            );
        }
        let error = load_with("--pair a,b --copies-unhashed-prefix p", &[]).unwrap_err();
        assert!(error.ends_with("needs --copies"), "{error}");
    }

    #[test]
    fn a_service_keeps_its_list_in_its_state_directory() {
        let service = [("STATE_DIRECTORY", "/a:/b"), ("NOTIFY_SOCKET", "/n")];
        for (arguments, environment, expected) in [
            ("-v", &service[..], Some("/a/cluster")),
            ("--cluster-state /s", &service, Some("/s")),
            ("--pair a,b", &service, None),
            (
                "--cluster-etcd http://etcd:2379",
                &service,
                Some("/a/cluster-etcd"),
            ),
            ("-v", &service[..1], None),
        ] {
            let cluster = load_with(arguments, environment).unwrap().config.cluster;
            assert_eq!(
                cluster.state_file,
                expected.map(PathBuf::from),
                "{arguments}"
            );
        }
    }

    #[test]
    fn a_pair_warns_that_standby_has_no_effect() {
        let warnings = load_with("--pair a,b --standby", &[]).unwrap().warnings;
        let is_warned = warnings
            .iter()
            .any(|it| it.starts_with("--standby: no effect"));
        assert!(is_warned, "{warnings:?}");
    }

    #[test]
    fn replication_needs_a_users_file_to_hide_the_keys() {
        for option in ["--pair a,b", "--copies s:=dalli --cluster-state /s"] {
            let error = load_with(&format!("{option} -X"), &[]).unwrap_err();
            assert!(error.ends_with("-Y FILE, or remove -X"), "{error}");
            load_with(&format!("{option} -X -Y /y"), &[]).unwrap();
            load_with(&format!("{option} -F"), &[]).unwrap();
        }
        load_with("-X --cluster-state /s", &[]).unwrap();
    }

    #[test]
    fn the_credentials_of_replication_have_two_names() {
        let values = [
            ("user", "node"),
            ("password-file", "/p"),
            ("ca", "/a"),
            ("cert", "/c"),
            ("key", "/k"),
        ];
        let expected = ClientCredentials {
            user: Some("node".to_owned()),
            password_file: Some("/p".into()),
            ca_file: Some("/a".into()),
            cert_file: Some("/c".into()),
            key_file: Some("/k".into()),
        };
        for prefix in ["replication", "copies"] {
            let lines = values.map(|(name, value)| format!("{prefix}-{name} {value}"));
            let names = values.map(|(name, _)| format!("larder_{prefix}_{name}"));
            let names = names.map(|name| name.to_uppercase().replace('-', "_"));
            let environment: Vec<_> = names
                .iter()
                .zip(values)
                .map(|(name, it)| (&**name, it.1))
                .collect();
            for loaded in [
                load_with(&format!("--pair a,b --{}", lines.join(" --")), &[]),
                load_file(&lines.join("\n"), "--pair a,b", &[]),
                load_with("--pair a,b", &environment),
            ] {
                let loaded = loaded.unwrap();
                assert_eq!(loaded.config.cluster.copies_credentials, expected);
                assert!(!loaded.warnings.iter().any(|it| it.contains("unknown")));
            }
        }
    }

    #[test]
    fn the_source_follows_from_what_is_given() {
        let with = |change: fn(&mut ClusterConfig)| {
            let mut config = ClusterConfig::default();
            change(&mut config);
            (config.source(), config.check().is_ok())
        };
        assert_eq!(with(|_| ()), (ClusterSource::None, true));
        let file = with(|c| c.file = Some("nodes".into()));
        assert_eq!(file, (ClusterSource::File, true));
        let dns = with(|c| c.dns = Some("cache.lan".parse().unwrap()));
        assert_eq!(dns, (ClusterSource::Dns, true));
        assert!(!with(|c| c.source = Some(ClusterSource::Dns)).1);
        assert!(!with(|c| c.nodes_min = 2).1);
        let etcd = with(|c| c.etcd.urls = vec!["http://127.0.0.1:2379".to_owned()]);
        assert_eq!(etcd, (ClusterSource::Etcd, true));
        assert!(!with(|c| c.etcd.credentials.user = Some("larder".to_owned())).1);
        assert!(!with(|c| c.leave = true).1);
        // `--standby` is valid with any source, so that container images and units can always set it.
        assert!(with(|c| c.standby = true).1);
        assert!(!with(|c| c.source = Some(ClusterSource::File)).1);
    }
}
