//! The cost of applying a fix: looks up whether the settings that it mentions can be reloaded or need a restart.

use crate::config::flags::{self, Setting};

/// Whether the server has a peer that holds all its items.
#[derive(Clone, Copy)]
pub(super) enum Topology {
    Pair,
    Other,
}

/// The nodes of a pair cannot replicate while they differ in one of these settings.
const PEER_SETTINGS: [&str; 4] = ["auth-file", "enable-sasl", "enable-ssl", "pair"];

/// Says what happens to the items in a restart that changes these settings.
fn restart_effect(settings: &[(String, &Setting)], topology: Topology) -> &'static str {
    let affects_peers = settings
        .iter()
        .any(|(_, setting)| PEER_SETTINGS.contains(&setting.name));
    match topology {
        Topology::Other => "empties the cache unless keep-memory is set",
        Topology::Pair if affects_peers => {
            "interrupts replication, and so empties the cache unless keep-memory is set"
        }
        Topology::Pair => "keeps all items if you restart one node at a time",
    }
}

/// Finds the settings that a fix mentions, such as `-m`, `--grace` or `-o idle_timeout`, each with the spelling that
/// the fix uses.
fn named_settings(fix: &str) -> Vec<(String, &'static Setting)> {
    let is_end = |letter: char| letter.is_whitespace() || "(),;:`=".contains(letter);
    let mut found: Vec<(String, &'static Setting)> = Vec::new();
    let mut before = "";
    for word in fix.split(is_end).filter(|word| !word.is_empty()) {
        let setting = flags::all().find(|setting| match word.strip_prefix("--") {
            Some(name) => setting.name == name,
            None if before == "-o" => setting.extended == Some(word.trim_start_matches("no_")),
            // The `-n` in `ulimit -n` is not a larderd option.
            None if before == "ulimit" => false,
            None => setting
                .short
                .is_some_and(|short| word == format!("-{short}")),
        });
        if let Some(setting) = setting {
            let name = if before == "-o" {
                format!("-o {word}")
            } else {
                word.to_owned()
            };
            found.push((name, setting));
        }
        before = word;
    }
    found.dedup_by_key(|(_, setting)| setting.name);
    found
}

/// Returns the reload or restart hint to append to a fix, or an empty string if the fix mentions no setting.
pub(super) fn cost(fix: &str, topology: Topology) -> String {
    let settings = named_settings(fix);
    let restart_effect = restart_effect(&settings, topology);
    let mut restart: Vec<&str> = settings
        .iter()
        .filter(|(_, setting)| !setting.reload)
        .map(|(name, _)| name.as_str())
        .collect();
    // `LimitNOFILE` also needs a restart. It belongs to the systemd unit, so larderd's table of settings lacks it.
    if fix.contains("LimitNOFILE") {
        restart.push("LimitNOFILE");
    }
    match restart.as_slice() {
        [] if settings.is_empty() => String::new(),
        [] => "; then `systemctl reload larderd`, which keeps all items".to_owned(),
        [name] => format!("; {name} needs a restart, which {restart_effect}"),
        names => {
            let names = names.join(" or ");
            format!("; changing {names} needs a restart, which {restart_effect}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fix_says_if_its_settings_need_a_restart() {
        let restart = |names: &str| {
            format!("; {names} a restart, which empties the cache unless keep-memory is set")
        };
        let reload = "; then `systemctl reload larderd`, which keeps all items".to_owned();
        for (fix, cost_of_it) in [
            ("add nodes, or add memory to this host", String::new()),
            (
                "set LimitNOFILE=256 in the systemd unit, or use ulimit -n 256",
                restart("LimitNOFILE needs"),
            ),
            ("raise -m: this host has room for 9 MiB", reload.clone()),
            (
                "use longer TTLs, or set --grace PREFIX=SECONDS",
                reload.clone(),
            ),
            ("set -o slab_reassign,slab_automove=1", reload.clone()),
            ("remove -o no_lru_crawler", reload),
            (
                "lower -m, or add memory; -k prevents swapping",
                restart("-k needs"),
            ),
            (
                "raise -c; -o idle_timeout=SECONDS closes idle ones",
                restart("-o idle_timeout needs"),
            ),
            (
                "use -f 1.12, or -o slab_sizes",
                restart("changing -f or -o slab_sizes needs"),
            ),
            ("set `-o compress`", restart("-o compress needs")),
        ] {
            assert_eq!(cost(fix, Topology::Other), cost_of_it, "{fix}");
        }
    }

    #[test]
    fn a_pair_is_not_promised_its_items_for_a_change_that_interrupts_replication() {
        for (fix, keeps_items) in [
            ("set -U 0", true),
            ("require authentication (-Y FILE)", false),
            ("enable TLS: -Z -o ssl_chain_cert=FILE", false),
            ("listen on a private address (-l), or use -S", false),
        ] {
            let cost = cost(fix, Topology::Pair);
            assert_eq!(cost.contains("keeps all items"), keeps_items, "{cost}");
            assert_eq!(cost.contains("empties the cache"), !keeps_items, "{cost}");
        }
    }
}
