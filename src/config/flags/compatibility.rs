//! Settings of memcached that have no effect in larderd.
//!
//! Those whose value is kept for `stats settings` are reloadable, so that no reload demands a restart for them.

use super::{INT_MAX, ROW, Reloading, Setting, SettingKind, stat_as, stat_or};
use crate::config::HashAlgorithm;
use crate::config::value::{self, integer, seconds, show_option};

pub(super) const ROWS: &[Setting] = &[
    Setting {
        name: "napi-ids",
        short: Some('N'),
        kind: SettingKind::Value("COUNT"),
        help: "In memcached, assigns connections to threads by the receive queue of the network card. larderd gives \
               each connection to the thread with the fewest connections.",
        stat: stat_or("num_napi_ids", "0"),
        ..ROW
    },
    Setting {
        name: "ssl-kernel-tls",
        extended: Some("ssl_kernel_tls"),
        kind: SettingKind::Toggle,
        help: "In memcached, enables kernel TLS. larderd encrypts in its own threads.",
        stat: stat_or("ssl_kernel_tls", "no"),
        ..ROW
    },
    Setting {
        name: "ssl-wbuf-size",
        extended: Some("ssl_wbuf_size"),
        help: "Size of memcached's TLS write buffer. larderd buffers up to 64 KB of encrypted \
               output per connection.",
        stat: stat_raw!("ssl_wbuf_size", tls.write_buffer_size),
        reload: Reloading::Always,
        ..kilobytes!(tls.write_buffer_size)
    },
    Setting {
        name: "hashpower",
        extended: Some("hashpower"),
        help: "Initial size of memcached's hash table, 12 to 32. The index of larderd grows \
               automatically.",
        stat: stat_or("hashpower_init", "0"),
        reload: Reloading::Always,
        ..field! { "POWER", hash_power,
            |text| Some(integer(text, 12..=32)?), |power| show_option(power.as_ref())
        }
    },
    Setting {
        name: "no-hashexpand",
        extended: Some("no_hashexpand"),
        help: "In memcached, fixes the size of the hash table. larderd's index always grows.",
        reload: Reloading::Always,
        ..off_switch!(hash_expand)
    },
    Setting {
        name: "hash-algorithm",
        extended: Some("hash_algorithm"),
        help: "Key hash of memcached: jenkins, murmur3 or xxh3. larderd uses a hash with a secret \
               seed.",
        reload: Reloading::Always,
        ..choice!("NAME", hash_algorithm, HashAlgorithm)
    },
    Setting {
        name: "tail-repair-time",
        extended: Some("tail_repair_time"),
        help: "In memcached, frees items that are stuck at the tail of an LRU queue. Items cannot get stuck in \
               larderd.",
        stat: stat_or("tail_repair_time", "0"),
        reload: Reloading::Always,
        ..field! { "SECONDS", tail_repair_time_s,
            |text| Some(seconds(text, 10..=INT_MAX)?), |time| show_option(time.as_ref())
        }
    },
    Setting {
        name: "relaxed-privileges",
        extended: Some("relaxed_privileges"),
        kind: SettingKind::Toggle,
        help: "Additional privileges for memcached's test suite.",
        ..ROW
    },
    Setting {
        name: "inline-ascii-resp",
        extended: Some("inline_ascii_resp"),
        kind: SettingKind::Toggle,
        help: "Has no effect in memcached either.",
        stat: stat_or("inline_ascii_response", "no"),
        ..ROW
    },
    Setting {
        name: "resp-obj-mem-limit",
        extended: Some("resp_obj_mem_limit"),
        kind: SettingKind::Optional("MEGABYTES", "0"),
        help: "memcached has replaced this option with read_buf_mem_limit.",
        ..ROW
    },
    Setting {
        name: "slab-automove-window",
        extended: Some("slab_automove_window"),
        help: "How long memcached observes the slab classes before it moves a page.",
        reload: Reloading::Always,
        ..integer!("SECONDS", store.balance.window_s, 3..=1800)
    },
    Setting {
        name: "slab-automove-freeratio",
        extended: Some("slab_automove_freeratio"),
        help: "In memcached, the fraction of memory that is kept free for page moves.",
        reload: Reloading::Always,
        stat: stat_as("slab_automove_freeratio", |config| {
            format!("{:.3}", config.store.balance.free_ratio)
        }),
        ..decimal!("RATIO", store.balance.free_ratio, 0.0, 1.0)
    },
    Setting {
        name: "lru-crawler-sleep",
        extended: Some("lru_crawler_sleep"),
        help: "In memcached, the time that the LRU crawler sleeps between items.",
        reload: Reloading::Always,
        ..integer!("MICROSECONDS", lru_crawler_sleep_us, 0..=1_000_000)
    },
    Setting {
        name: "lru-crawler-tocrawl",
        extended: Some("lru_crawler_tocrawl"),
        help: "In memcached, the number of items that the LRU crawler visits in each slab class.",
        reload: Reloading::Always,
        ..integer!("COUNT", lru_crawler_tocrawl, 0..=u32::MAX)
    },
    Setting {
        name: "ext-io-depth",
        extended: Some("ext_io_depth"),
        help: "In memcached, the queue depth of each extstore thread. Each thread of larderd reads one value at a \
               time.",
        reload: Reloading::Always,
        ..integer!("COUNT", flash.io_depth, 1..=1024)
    },
];
