//! The names that `--silence` accepts, in larderd and in `larder doctor`.

use crate::config::value::{Result, or_expected};
use crate::util::named_enum::named_enum;

named_enum! {
    /// The names of the checks, in alphabetical order. The compiler demands a row for each in `diagnosis/checks`.
    pub(crate) enum CheckName {
        Access = "access",
        Bandwidth = "bandwidth",
        Certificate = "certificate",
        Cluster = "cluster",
        Commands = "commands",
        Compression = "compression",
        Conflicts = "conflicts",
        Connections = "connections",
        Contention = "contention",
        Copies = "copies",
        Evictions = "evictions",
        Failures = "failures",
        Files = "files",
        Flash = "flash",
        Hits = "hits",
        Latency = "latency",
        Load = "load",
        Logins = "logins",
        Memory = "memory",
        Pair = "pair",
        Reload = "reload",
        Restart = "restart",
        Reuse = "reuse",
        Settings = "settings",
        Shards = "shards",
        Size = "size",
        Slabs = "slabs",
        Snapshot = "snapshot",
        Stalls = "stalls",
        Stores = "stores",
        Threads = "threads",
        Tls = "tls",
        Traffic = "traffic",
        Udp = "udp",
        Waiting = "waiting",
        Watchers = "watchers",
    }
}

/// Adds the checks in a comma-separated list to `silenced`, which stays sorted and free of duplicates.
pub(super) fn add_checks(silenced: &mut Vec<String>, list: &str) -> Result<()> {
    let all = CheckName::ALL.map(CheckName::name);
    for name in list.split(',').map(str::trim) {
        let known = all.iter().find(|known| **known == name);
        let names = all.join(", ");
        let name = or_expected(known, format!("the name of a check: {names}"))?;
        silenced.push((*name).to_owned());
    }
    silenced.sort();
    silenced.dedup();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelled_check_is_an_error_that_lists_the_names() {
        let mut silenced = Vec::new();
        add_checks(&mut silenced, "udp, access,udp").unwrap();
        assert_eq!(silenced, ["access", "udp"]);
        for wrong in ["acess", "", "udp,"] {
            let error = format!("{:?}", add_checks(&mut silenced, wrong).unwrap_err());
            assert!(error.contains("access, bandwidth"), "{error}");
        }
    }
}
