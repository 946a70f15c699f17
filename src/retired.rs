//! Options and commands that larderd and larder no longer accept, or never supported, each with migration advice.
//!
//! **Rule:** a name may be removed from `tests/public-names.txt` only if a row is added here. Error messages and
//! `docs/reference/configuration.md` are generated from the rows.

pub struct RetiredName {
    /// The name in the notation of `tests/public-names.txt`. A trailing `*` matches any suffix.
    pub name: &'static str,
    /// What the user should do instead, as a sentence. Messages never quote the option's value, which can be a secret.
    pub step: &'static str,
}

/// The retired option that made nodes find each other by gossip. It cannot simply be ignored: unless the node list is
/// configured in another way, the node would list only itself.
pub const CLUSTER_SEEDS: &str = "option --cluster-seeds";

const GOSSIP: &str = "larderd does not find other nodes by gossip. Set --cluster-etcd, --cluster-file or \
                      --cluster-dns, or use `larder cluster join`.";

pub const RETIRED: &[RetiredName] = &[
    row(CLUSTER_SEEDS, GOSSIP),
    row("option --cluster-source=gossip", GOSSIP),
    row("option --cluster-key-file", GOSSIP),
    row("option --cluster-name", GOSSIP),
    row("option --cluster-listen", GOSSIP),
    row("option --eject-after", GOSSIP),
    row(
        "option -o proxy_*",
        "larderd is not a proxy. Keep memcached as the proxy in front of it.",
    ),
    row(
        "option -o sock_cookie_id",
        "larderd does not mark its sockets. Match its port in the firewall.",
    ),
    #[cfg(test)]
    row("command cluster nodes --retired", "Use --json."),
    #[cfg(test)]
    row("command cluster retired", "Use `larder cluster nodes`."),
];

const fn row(name: &'static str, step: &'static str) -> RetiredName {
    RetiredName { name, step }
}

pub fn find(name: &str) -> Option<&'static RetiredName> {
    RETIRED.iter().find(|row| match row.name.strip_suffix('*') {
        Some(start) => name.starts_with(start),
        None => row.name == name,
    })
}

/// Finds the retired option that corresponds to a `LARDER_*` environment variable.
pub fn find_variable(name: &str) -> Option<&'static RetiredName> {
    let option = name.strip_prefix("LARDER_")?.to_lowercase();
    find(&format!("option --{}", option.replace('_', "-")))
}

/// Retired long options of larderd, without dashes.
pub fn long_options() -> impl Iterator<Item = &'static str> {
    let names = RETIRED
        .iter()
        .filter_map(|row| row.name.strip_prefix("option --"));
    names.filter(|name| !name.contains('='))
}
