//! Settings of the cluster and its node list.

use std::net::{IpAddr, SocketAddr};

use super::{ROW, Reloading, Setting, SettingKind};
use crate::cluster::replication::CopyRule;
use crate::config::cluster::ClusterSource;
use crate::config::value::{self, Result, ValueError, expected, show_option};

const DNS_PORT: u16 = 53;

/// Maximum number of `--copies` rules. It is small because each rule needs its own request to every node.
const REPLICATION_RULE_COUNT_MAX: usize = 8;

pub(super) const ROWS: &[Setting] = &[
    Setting {
        name: "advertise",
        help: "Name, IP address and port of this node in the node list that clients read for auto discovery. A part \
               that you leave empty is filled in from the first listen address, preferring IPv4 to IPv6. Clients must \
               be able to resolve the name, and with TLS the name must be in the certificate. Choose a name that \
               remains the same when the address changes. With --pair, this option says which of the two entries is \
               this node.",
        ..field! { "NAME|IP|PORT", advertise,
            |value| value.parse().map_err(|error| ValueError::Refused(format!("{error}; each part can be empty")))?,
            |node| node.to_string()
        }
    },
    Setting {
        name: "cluster-source",
        help: "Source of the node list that clients read: `none` lists only this node, `etcd` keeps the list in etcd, \
               `file` reads it from a file, and `dns` looks it up.",
        default: Some("inferred from the other cluster settings, or `none`"),
        choices: || ClusterSource::ALL.map(ClusterSource::name).to_vec(),
        ..field! { "SOURCE", cluster.source,
            |text| Some(value::choice(&ClusterSource::ALL, ClusterSource::name, text)?),
            |source| source.map_or("", ClusterSource::name).to_owned()
        }
    },
    Setting {
        name: "cluster-etcd",
        help: "Members of the etcd cluster that stores the node list, such as http://10.0.0.1:2379. If a member does \
               not respond, larderd tries the next. Each node adds itself to the list at startup. A node that was \
               removed from the list flushes its items first.",
        ..field! { "URL[,URL...]", cluster.etcd.urls, |value| urls(value)?, |urls| urls.join(",") }
    },
    Setting {
        name: "cluster-etcd-prefix",
        help: "Prefix of the keys in etcd. Clusters that share an etcd need different prefixes.",
        ..field! { "PREFIX", cluster.etcd.prefix,
            |text| value::text(text)?.trim_end_matches('/').to_owned(), |prefix| prefix.clone()
        }
    },
    Setting {
        name: "cluster-etcd-user",
        help: "etcd user with read and write access to the keys below the prefix.",
        ..text!("NAME", cluster.etcd.credentials.user)
    },
    Setting {
        name: "cluster-etcd-password-file",
        help: "File with the password of the etcd user on its first line.",
        ..text!("FILE", cluster.etcd.credentials.password_file)
    },
    Setting {
        name: "cluster-etcd-ca",
        help: "PEM file with the CA certificates that verify etcd's certificate. Required for https:// URLs.",
        ..text!("FILE", cluster.etcd.credentials.ca_file)
    },
    Setting {
        name: "cluster-etcd-cert",
        help: "PEM file with the client certificate for etcd. Required if etcd runs with --client-cert-auth. A \
               changed file takes effect within seconds.",
        ..text!("FILE", cluster.etcd.credentials.cert_file)
    },
    Setting {
        name: "cluster-etcd-key",
        help: "PEM file with the private key for --cluster-etcd-cert.",
        ..text!("FILE", cluster.etcd.credentials.key_file)
    },
    Setting {
        name: "cluster-etcd-interval",
        help: "Interval between reads of the node list from etcd.",
        ..integer!("MILLISECONDS", cluster.etcd.interval_ms, 50..=60_000)
    },
    Setting {
        name: "cluster-file",
        help: "File with the node list, one NAME|IP|PORT or HOST:PORT per line. An optional line `version NUMBER` sets \
               the version of the list, which must increase with each change. Without that line, the version is the \
               file's modification time. The file is read again when it changes and on SIGHUP. Names are not \
               resolved, so HOST:PORT lists no IP address, which some clients need.",
        ..text!("FILE", cluster.file)
    },
    Setting {
        name: "cluster-dns",
        help: "DNS name of the nodes. A name that starts with an underscore, such as `_memcache._tcp.cache.example`, \
               is looked up as SRV records, which have host names and ports. For any other name, each IPv4 address is \
               a node. A node is dropped once three lookups in a row have lacked it. If a lookup fails, larderd keeps \
               the last node list.",
        ..field! { "NAME[:PORT]", cluster.dns,
            |value| Some(value.parse().or_else(expected)?), |name| show_option(name.as_ref())
        }
    },
    Setting {
        name: "cluster-dns-names",
        help: "File with the DNS names of the nodes, one NAME[:PORT] per line. Use it instead of --cluster-dns. A node \
               remains listed until you remove its name. If the name stops resolving, the node keeps its last address. \
               The file is read again when it changes and on SIGHUP. Mount a ConfigMap as a directory, because \
               Kubernetes never updates a subPath mount.",
        ..text!("FILE", cluster.dns_names)
    },
    Setting {
        name: "cluster-dns-server",
        help: "DNS server for looking up the node list.",
        default: Some("the servers in /etc/resolv.conf"),
        ..field! { "IP[:PORT]", cluster.dns_server,
            |value| Some(dns_server(value)?), |address| show_option(address.as_ref())
        }
    },
    Setting {
        name: "cluster-dns-interval",
        help: "Interval between DNS lookups. While replication cannot reach a peer, the names in \
               --cluster-dns-names are looked up every two seconds.",
        ..integer!("SECONDS", cluster.dns_interval_s, 1..=86_400)
    },
    Setting {
        name: "cluster-min-nodes",
        help: "Ignore DNS responses with fewer nodes than this, and keep the last node list. Some DNS servers drop \
               the records of hosts that are restarting.",
        ..integer!("COUNT", cluster.nodes_min, 1..=1000)
    },
    Setting {
        name: "cluster-state",
        help: "File that stores the node list and its version. After a restart the list is \
               available immediately, even if its source does not respond. `larder cluster join`, `leave` and \
               `replace` need it, and a node keeps the state of a rebalance beside it, in FILE.shares. Under systemd, \
               it defaults to `cluster` in the unit's StateDirectory=, such as /var/lib/larder/cluster, or to \
               `cluster-SOURCE` with a --cluster-source other than `none`. A pair has no default.",
        ..text!("FILE", cluster.state_file)
    },
    Setting {
        name: "standby",
        help: "Do not add this node to the node list in etcd at startup, so that `larder cluster join` can migrate \
               keys to it first. The list must already contain another node. Before this node joins, it already \
               answers requests and serves the node list. Once it has joined, it remains listed across restarts. This \
               option has no effect without --cluster-etcd, because nodes add themselves only to a list in etcd. It is \
               unrelated to the standby of --pair.",
        ..switch!(cluster.standby)
    },
    Setting {
        name: "leave",
        help: "At a shutdown by SIGTERM, SIGINT or SIGUSR1, remove this node from the node list and keep serving for \
               --leave-grace seconds, so that clients switch to the other nodes without errors. A second signal makes \
               larderd exit immediately. Needs --cluster-etcd. Do not use this option for restarts, because the \
               node's keys would be remapped to other nodes and back.",
        ..switch!(cluster.leave)
    },
    Setting {
        name: "leave-grace",
        help: "Time between leaving the node list and shutting down. Most clients read the list every \
               60 seconds.",
        ..integer!("SECONDS", cluster.leave_grace_s, 0..=3600)
    },
    Setting {
        name: "pair",
        help: "High availability: replicate every key from a primary to a standby. Clients connect through HAProxy, \
               which fails over to the standby while the primary's /readyz check fails. Each entry is a host name or \
               an IP address, with an optional :PORT that defaults to this node's port. Use the same value on both \
               nodes. A node takes the role of the entry that --advertise names, or otherwise of the entry that \
               resolves to the node's own address and port. For authentication and TLS between the nodes, see \
               --replication-user and --replication-ca. Cannot be combined with --copies, a node list, --ext-path, \
               --protocol=binary or --drop-privileges.",
        reload: Reloading::NeedsRestartOfPeers,
        ..field! { "PRIMARY,STANDBY", cluster.pair,
            |value| Some(value.parse().or_else(expected)?), |pair| show_option(pair.as_ref())
        }
    },
    Setting {
        name: "copies",
        kind: SettingKind::Value("PREFIX=CLIENT"),
        help: "Replication in a sharded cluster: replicate each key that begins with PREFIX to its failover node. \
               CLIENT names your client library, which determines that node. PREFIX includes the namespace that the \
               client adds. For example, `shop:_session_id:=dalli` covers the sessions of a Rails application with the \
               namespace shop. `larder keys` shows your keys, and `larder cluster owner --help` lists the client \
               libraries. A restarted or replaced node recovers its items from the replicas. In a rolling restart, \
               wait for /readyz after each node. Shutdown waits up to 10 minutes for replication to catch up. Can be \
               repeated; the longest matching prefix applies. Use the same rules on all nodes.",
        apply: |config, text| {
            text.split(',')
                .try_for_each(|rule| add_rule(&mut config.cluster.copies, rule))
        },
        clear: Some(|config| config.cluster.copies.clear()),
        show: |config| value::join(&config.cluster.copies, ","),
        ..ROW
    },
    Setting {
        name: "copies-unhashed-prefix",
        help: "Prefixes that clients add to keys but leave out of the hash, such as PHP's OPT_PREFIX_KEY. Replication \
               needs them to find the failover node of a key. Include them in the PREFIX of --copies too.",
        ..field! { "PREFIX[,PREFIX...]", cluster.copies_unhashed,
            |text| value::text(text)?.split(',').map(|prefix| prefix.trim().to_owned()).collect(), |all| all.join(",")
        }
    },
    Setting {
        name: "replication-user",
        help: "User that this node authenticates as for replication, if its peers require authentication (-Y). The \
               user's ACL must grant +@all and must not be limited to key prefixes. When a reload changes \
               the credentials, replication keeps its old connection until it has opened a new one.",
        reload: Reloading::InOwnStep,
        ..text!("NAME", cluster.copies_credentials.user)
    },
    Setting {
        name: "replication-password-file",
        help: "File with the password of the replication user on its first line. Read again for each new \
               connection.",
        reload: Reloading::InOwnStep,
        ..text!("FILE", cluster.copies_credentials.password_file)
    },
    Setting {
        name: "replication-ca",
        help: "Use TLS for replication, and verify the certificates of peers with the CA certificates in this \
               PEM file. Required if peers use TLS (-Z). Each certificate must be valid for the peer's name in the \
               node list or in --pair.",
        reload: Reloading::InOwnStep,
        ..text!("FILE", cluster.copies_credentials.ca_file)
    },
    Setting {
        name: "replication-cert",
        help: "PEM file with the client certificate for replication, if peers require one. A renewed \
               certificate is used within seconds.",
        reload: Reloading::InOwnStep,
        ..text!("FILE", cluster.copies_credentials.cert_file)
    },
    Setting {
        name: "replication-key",
        help: "PEM file with the private key for --replication-cert.",
        reload: Reloading::InOwnStep,
        ..text!("FILE", cluster.copies_credentials.key_file)
    },
];

/// Adds a replication rule, replacing any rule with the same prefix.
fn add_rule(rules: &mut Vec<CopyRule>, text: &str) -> Result<()> {
    let rule: CopyRule = text
        .trim()
        .parse()
        .or_else(|what: String| expected(&what))?;
    rules.retain(|other| other.prefix != rule.prefix);
    rules.push(rule);
    match rules.len() > REPLICATION_RULE_COUNT_MAX {
        true => expected(format!("at most {REPLICATION_RULE_COUNT_MAX} prefixes")),
        false => Ok(()),
    }
}

fn urls(text: &str) -> Result<Vec<String>> {
    let urls = text.split(',').map(|url| url.trim().trim_end_matches('/'));
    let is_url = |url: &str| {
        let host = url.strip_prefix("http://");
        let host = host.or_else(|| url.strip_prefix("https://"));
        host.is_some_and(|host| !host.is_empty() && !host.contains(['/', ' ', '@']))
    };
    if !urls.clone().all(is_url) {
        return expected("http://HOST:PORT or https://HOST:PORT");
    }
    Ok(urls.map(str::to_owned).collect())
}

fn dns_server(text: &str) -> Result<SocketAddr> {
    let with_port = |ip: IpAddr| SocketAddr::new(ip, DNS_PORT);
    let address = text.parse().or_else(|_| text.parse().map(with_port));
    address.or_else(|_| expected("an IP address, with or without :PORT"))
}
