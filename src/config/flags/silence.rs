//! The names that `--silence` accepts, in larderd and in `larder doctor`.

use crate::config::value::{Result, or_expected};

/// The names of the health checks, in alphabetical order. The checks themselves are in `diagnosis`, which this layer
/// cannot import; a test there compares the two lists.
pub(crate) const CHECK_NAMES: &[&str] = &[
    "access",
    "bandwidth",
    "certificate",
    "cluster",
    "compression",
    "conflicts",
    "connections",
    "contention",
    "copies",
    "evictions",
    "failures",
    "files",
    "flash",
    "hits",
    "latency",
    "load",
    "logins",
    "memory",
    "pair",
    "restart",
    "reuse",
    "settings",
    "shards",
    "size",
    "slabs",
    "snapshot",
    "stalls",
    "stores",
    "threads",
    "udp",
    "waiting",
    "watchers",
];

/// Adds the checks in a comma-separated list to `silenced`, which stays sorted and free of duplicates.
pub(super) fn add_checks(silenced: &mut Vec<String>, list: &str) -> Result<()> {
    for name in list.split(',').map(str::trim) {
        let known = CHECK_NAMES.iter().find(|known| **known == name);
        let names = CHECK_NAMES.join(", ");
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
