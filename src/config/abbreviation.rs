//! Abbreviated long options: `--thr 4` is `--threads 4`, as in memcached.
//!
//! An abbreviation is matched against memcached's options first, then against those of each larder release, oldest
//! first. A new option therefore cannot change the meaning of an abbreviation that scripts already use.

use std::ffi::OsString;

use clap::{Arg, Command};

/// The long options that each release added to memcached's, oldest release first. Unreleased options rank as newer than
/// all of these.
pub(super) const RELEASED: [&str; 2] = [
    "admin admin-tls admin-token-file advertise check-config cluster-dns cluster-dns-interval \
     cluster-dns-server cluster-file cluster-key-file cluster-listen cluster-min-nodes cluster-name \
     cluster-seeds cluster-source cluster-state config drain-timeout drop-privileges eject-after \
     hash-algorithm hash-method hash-password hashpower hot-key-sample hot-lru-pct hot-max-factor \
     idle-timeout inline-ascii-resp keep-listeners keep-memory leave lru-crawler lru-crawler-sleep \
     lru-crawler-tocrawl lru-maintainer lru-policy maxconns-fast no-hashexpand print-config \
     read-buf-mem-limit relaxed-privileges resp-obj-mem-limit slab-automove slab-automove-bias \
     slab-automove-freeratio slab-automove-ratio slab-automove-window slab-chunk-max slab-reassign \
     slab-sizes slow-log-us snapshot snapshot-interval snapshot-rate ssl-ca-cert ssl-chain-cert \
     ssl-ciphers ssl-kernel-tls ssl-key ssl-keyformat ssl-min-version ssl-session-cache \
     ssl-verify-mode ssl-wbuf-size tail-repair-time temporary-ttl track-sizes warm-lru-pct \
     warm-max-factor watcher-logbuf-size worker-logbuf-size",
    "cluster-etcd cluster-etcd-ca cluster-etcd-interval cluster-etcd-password-file \
     cluster-etcd-prefix cluster-etcd-user ext-compact-under ext-drop-under ext-drop-unread \
     ext-io-depth ext-item-age ext-item-size ext-key-file ext-low-ttl ext-max-frag ext-max-sleep \
     ext-page-size ext-path ext-recache-rate ext-threads ext-wbuf-size grace grace-retry \
     leave-grace public-metrics",
];

/// Expands abbreviated options to their full names. Unknown and ambiguous abbreviations are left unchanged.
pub(super) fn expand(
    command: &Command,
    words: impl IntoIterator<Item = OsString>,
) -> Vec<OsString> {
    let mut is_option = true;
    let words = words.into_iter().map(|word| {
        is_option &= word != "--";
        if !is_option {
            return word;
        }
        let name = word.to_str().and_then(|word| word.strip_prefix("--"));
        let full = name.and_then(|name| full(command, name));
        full.map_or(word, OsString::from)
    });
    words.collect()
}

/// Expands `ABBREVIATION` or `ABBREVIATION=VALUE` to the full option, including its dashes.
fn full(command: &Command, word: &str) -> Option<String> {
    let (start, value) = word.split_at(word.find('=').unwrap_or(word.len()));
    let is_match = |option: &&Arg| names(option).any(|name| name.starts_with(start));
    let options: Vec<&Arg> = command.get_arguments().filter(is_match).collect();
    if options
        .iter()
        .any(|option| names(option).any(|name| name == start))
    {
        return None;
    }
    let oldest = options.iter().map(|option| age(option)).min()?;
    let mut oldest = options.iter().filter(|option| age(option) == oldest);
    match (oldest.next(), oldest.next()) {
        (Some(option), None) => Some(format!("--{}{value}", option.get_long()?)),
        _ => None,
    }
}

fn names(option: &Arg) -> impl Iterator<Item = &str> {
    let aliases = option.get_all_aliases().unwrap_or_default();
    option.get_long().into_iter().chain(aliases)
}

/// Returns the rank of the release that added an option. memcached's options, which all have a short form, rank 0.
fn age(option: &Arg) -> usize {
    if option.get_short().is_some() {
        return 0;
    }
    let name = option.get_long().unwrap_or_default();
    let is_in = |release: &&str| release.split_whitespace().any(|word| word == name);
    let release = RELEASED.iter().position(is_in);
    1 + release.unwrap_or(RELEASED.len())
}
