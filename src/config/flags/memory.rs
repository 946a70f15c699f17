//! Settings of memory, eviction and expiry.

use super::{INT_MAX, ROW, Reloading, Setting, SettingKind, stat, stat_as, stat_or};
use crate::config::container::AUTO;
use crate::config::date::Date;
use crate::config::value::{self, Result, expected, format_bool, seconds, show_bytes, show_option};
use crate::config::{ITEM_SIZE_MAX_HIGH, ITEM_SIZE_MAX_LOW, SLAB_PAGE_SIZE};
use crate::store::{LruPolicy, PrefixTimeError, PrefixTimes};

/// Longest `--wait`, in milliseconds.
const WAIT_MAX_MS: u32 = 60_000;

/// Redis's name for the default eviction policy.
const ALLKEYS_LRU: &str = "allkeys-lru";

pub(super) const MEMORY: &[Setting] = &[
    Setting {
        name: "memory-limit",
        short: Some('m'),
        help: "Memory limit for items and index, in megabytes or with a unit (512m, 1.5g), up to 4t. Connection \
               buffers are not included. `auto` takes as much as the container or systemd unit can safely give, and \
               needs one with a memory limit. If a size does not fit into a container or unit that cannot swap, \
               larderd lowers it with a warning. A reload can change the limit. If an increase needs a restart, the \
               reload fails and logs the highest possible limit, whereas `auto` stops there.",
        kind: SettingKind::Value("MEGABYTES"),
        apply: |config, text| {
            config.is_memory_limit_auto = text == AUTO;
            if !config.is_memory_limit_auto {
                config.store.memory_limit = memory_limit(text)?;
            }
            Ok(())
        },
        show: |config| (config.store.memory_limit >> 20).to_string(),
        copy: copy!(store.memory_limit, is_memory_limit_auto),
        reload: Reloading::InOwnStep,
        stat: stat_raw!("maxbytes", store.memory_limit),
        ..ROW
    },
    Setting {
        name: "max-item-size",
        short: Some('I'),
        help: "Maximum item size, in bytes or with a unit (512k, 8m, 1g). The size includes the key and the item \
               header, as in memcached. The limit must be between 1k and 1g, at most half of -m, and a multiple of \
               --slab-chunk-max. A reload can raise the limit, but lowering it needs a restart.",
        reload: Reloading::InOwnStep,
        stat: stat_raw!("item_size_max", store.item_size_max),
        ..field! { "SIZE", store.item_size_max,
            |text| value::bytes_in(text, 1, ITEM_SIZE_MAX_LOW..=ITEM_SIZE_MAX_HIGH, "a size from 1k to 1g")?,
            |size| show_bytes(u64::from(*size))
        }
    },
    Setting {
        name: "slab-growth-factor",
        short: Some('f'),
        help: "Size ratio between one slab class and the next.",
        stat: stat_as("growth_factor", |config| two(config.store.growth_factor)),
        reload: Reloading::NeedsColdRestart,
        ..decimal!("FACTOR", store.growth_factor, 1.0, 1024.0)
    },
    Setting {
        name: "slab-min-size",
        short: Some('n'),
        help: "Space for key, value and flags in the smallest slab class.",
        stat: stat("chunk_size"),
        reload: Reloading::NeedsColdRestart,
        ..integer!("BYTES", store.chunk_size_min, 1..=SLAB_PAGE_SIZE)
    },
    Setting {
        name: "slab-chunk-max",
        extended: Some("slab_chunk_max"),
        help: "Chunk size of the largest slab class. The size must be a divisor of 1 MiB. A larger item counts as \
               several chunks of this size. If this option is not set and -I is below 512k, the chunk size is lowered \
               to fit.",
        stat: stat_raw!("slab_chunk_max", store.slab_chunk_max),
        reload: Reloading::NeedsColdRestart,
        ..field! { "KILOBYTES", store.slab_chunk_max,
            |value| slab_chunk_max(value)?, |size| (size >> 10).to_string()
        }
    },
    Setting {
        name: "slab-sizes",
        extended: Some("slab_sizes"),
        help: "Sizes of the slab classes, in bytes. Replaces -f and -n.",
        reload: Reloading::NeedsColdRestart,
        ..field! { "SIZE-SIZE-...", store.slab_sizes,
            |text| value::slab_sizes(text)?, |sizes| value::join(sizes, "-")
        }
    },
    Setting {
        name: "disable-cas",
        short: Some('C'),
        help: "Disable CAS. Saves 8 bytes per item.",
        stat: stat_as("cas_enabled", |config| format_bool(config.store.cas)),
        reload: Reloading::NeedsColdRestart,
        ..off_switch!(store.cas)
    },
    Setting {
        name: "enable-largepages",
        short: Some('L'),
        help: "Request huge pages, and allocate all memory in the background after startup.",
        ..switch!(store.preallocate)
    },
    Setting {
        name: "slab-reassign",
        extended: Some("slab_reassign"),
        help: "Allow pages to move between slab classes, automatically and by the command `slabs reassign`.",
        reload: Reloading::Always,
        ..toggle!(store.balance.reassign)
    },
    Setting {
        name: "slab-automove",
        extended: Some("slab_automove"),
        kind: SettingKind::Optional("MODE", "1"),
        help: "Move pages between slab classes automatically. 0 disables this, and both 1 and 2 enable it.",
        reload: Reloading::Always,
        ..integer!("MODE", store.balance.automove, 0..=2)
    },
    Setting {
        name: "slab-automove-ratio",
        extended: Some("slab_automove_ratio"),
        help: "Threshold for moving a page from a slab class that evicts old items to a class that evicts young items. \
               With 0.8, a page moves if one class evicts at less than 80% of the age at which another class evicts. \
               The ages are first weighted by item size, as --slab-automove-bias describes.",
        reload: Reloading::Always,
        stat: stat_as("slab_automove_ratio", |config| {
            two(config.store.balance.ratio)
        }),
        ..decimal!("RATIO", store.balance.ratio, 0.0, 1.0)
    },
    Setting {
        name: "slab-automove-bias",
        extended: Some("slab_automove_bias"),
        help: "How strongly page moves favor small items, from 0 to 1. At 1, the largest of the items that --retention \
               does not protect are evicted first, which raises the hit ratio. Lower this setting to keep large items \
               longer. At 0, the size is ignored, as in memcached.",
        reload: Reloading::Always,
        ..field! { "POWER", store.balance.size_bias,
            |text| value::share(text)?, |power| power.to_string()
        }
    },
    Setting {
        name: "memory-file",
        short: Some('e'),
        help: "Enable warm restart by keeping the items in this file. Put the file on tmpfs or a DAX file system, \
               because a regular file system would write every change to disk. With --ext-key-file, it must be in \
               memory, which rules out DAX. A clean shutdown also writes FILE.meta. If FILE.meta is missing or does \
               not match the settings, larderd starts with an empty cache and logs the reason. --check-config warns of \
               such settings. If the file system is smaller than -m, items are evicted when it is full.",
        stat: stat_or("memory_file", "(null)"),
        ..text!("FILE", memory_file)
    },
    Setting {
        name: "keep-memory",
        help: "Enable warm restart by keeping the items, and the sockets of --keep-listeners, across `systemctl \
               restart`. systemd holds them in its file descriptor store, so the unit needs FileDescriptorStoreMax=. \
               The packaged units have it. Without systemd, larderd refuses to start. \
               After a crash or an incompatible change of settings, the cache starts empty. \
               Changes to -f, -n, -C and the slab sizes are incompatible, as is -I below 512k. Raising -m is \
               compatible if the new limit is below 16 GiB, or at most twice the limit with which the cache last \
               started empty or from a snapshot. The same applies to -e. The kept memory uses huge pages only if \
               /sys/kernel/mm/transparent_hugepage/shmem_enabled allows them.",
        ..switch!(keep_memory)
    },
    Setting {
        name: "snapshot",
        help: "Enable persistence by saving all items in this file at a clean shutdown. The next start loads it, even if \
               the memory settings have changed, and empties it before serving clients. After a crash, the cache \
               therefore starts empty. SIGUSR2 and `larder snapshot` write FILE.requested in the background, which is \
               loaded only if you copy it to FILE while larderd is stopped.",
        ..text!("FILE", snapshot_file)
    },
    Setting {
        name: "snapshot-interval",
        extended: Some("snapshot_interval"),
        help: "Also write the snapshot at this interval, and return to the last one after a crash. That brings back \
               changed and deleted items, so use it only for values that never change. The file is then not emptied \
               at startup, and a requested snapshot replaces it too. If a background snapshot fails, the previous one \
               is kept. 0 disables this.",
        ..integer!("SECONDS", snapshot_interval_s, 0..=31_536_000)
    },
    Setting {
        name: "snapshot-once",
        help: "Discard a snapshot that is older than this, such as 1h, instead of loading it. Cannot be combined with \
               --snapshot-interval. 0 loads a snapshot of any age.",
        ..integer!("SECONDS", snapshot_once_s, 0..=31_536_000)
    },
    Setting {
        name: "snapshot-unencrypted-until",
        help: "Load an unencrypted snapshot despite --ext-key-file, up to and including this day in UTC, such as \
               2026-12-31. Set it when you add a key. Afterwards larderd refuses such a snapshot, which anyone could \
               have written.",
        ..field! { "DATE", snapshot_unencrypted_until,
            |text| Some(Date::parse(text)?), |date| show_option(date.as_ref())
        }
    },
    Setting {
        name: "snapshot-rate",
        extended: Some("snapshot_rate"),
        help: "Maximum rate of a background snapshot, in megabytes of the cache per second. 0 removes the limit.",
        ..field! { "MEGABYTES", snapshot_rate,
            |value| value::size::<u64>(value, 1 << 20, 0..=1_048_576)? << 20, |rate| (rate >> 20).to_string()
        }
    },
    Setting {
        name: "compress",
        extended: Some("compress"),
        help: "Compress values of 48 bytes or more while less than a quarter of the memory is free, so that \
               more items fit. Clients get their values back unchanged. Serialized objects, HTML and JSON compress \
               well, but values that the client has already compressed or encrypted do not. While any user's ACL is \
               limited to key prefixes, or allows writes but no reads, only values above 3 KiB are compressed.",
        ..toggle!(store.compress)
    },
    Setting {
        name: "compress-size-max",
        extended: Some("compress_size_max"),
        help: "Largest value that is compressed, in bytes or with a unit. 3k limits compression to small values, \
               which cost little CPU time. Each background thread needs a buffer of up to this size.",
        ..field! { "SIZE", compress_size_max,
            |text| value::bytes_in(text, 1, ITEM_SIZE_MAX_LOW..=ITEM_SIZE_MAX_HIGH, "a size from 1k to 1g")?,
            |size| show_bytes(u64::from(*size))
        }
    },
    Setting {
        name: "track-sizes",
        extended: Some("track_sizes"),
        help: "Enable `stats sizes`, which counts the items by size.",
        ..toggle!(track_sizes)
    },
];

pub(super) const EVICTION: &[Setting] = &[
    Setting {
        name: "disable-evictions",
        short: Some('M'),
        help: "Return an error instead of evicting items when memory is full. A `set` that needs memory takes \
               that of the previous value, which is therefore deleted even if the `set` fails.",
        stat: stat_as("evictions", |config| {
            if config.store.has_eviction() {
                "on"
            } else {
                "off"
            }
            .to_owned()
        }),
        ..off_switch!(store.evict)
    },
    Setting {
        name: "lru-policy",
        extended: Some("lru_policy"),
        help: "Eviction policy. `segmented`, also called `allkeys-lru`, is memcached's segmented LRU. `s3fifo` first \
               evicts items that are not requested soon after they were stored, which suits caches whose popular keys \
               rarely change. `volatile-ttl` first evicts the items that expire soonest, and evicts items without a \
               TTL only when no others are left. `noeviction` returns errors instead, as -M does.",
        reload: Reloading::Always,
        choices: || [&LruPolicy::ALL.map(LruPolicy::name)[..], &[ALLKEYS_LRU]].concat(),
        ..field! { "NAME", store.lru.policy,
            |text| lru_policy(text)?, |policy| policy.name().to_owned()
        }
    },
    Setting {
        name: "retention",
        extended: Some("retention"),
        help: "Keep every item that an exact LRU cache with this share of the memory would hold: `half` or `quarter`. \
               `quarter` raises the hit ratio if item sizes differ widely, but evicts large sessions much sooner than \
               memcached does. Use it only if all items can be recomputed.",
        reload: Reloading::Always,
        choices: || [false, true].map(retention_name).to_vec(),
        ..field! { "SHARE", store.short_retention,
            |text| value::choice(&[false, true], retention_name, text)?,
            |is_short| retention_name(*is_short).to_owned()
        }
    },
    Setting {
        name: "lru-maintainer",
        extended: Some("lru_maintainer"),
        kind: SettingKind::Toggle,
        help: "Divide each slab class into HOT, WARM and COLD queues, balanced in the background. \
               If disabled, each class has one LRU queue.",
        apply: |config, value| {
            config.store.lru.maintainer = value::parse_bool(value)?;
            config.store.lru.segmented = config.store.lru.maintainer;
            Ok(())
        },
        show: |config| format_bool(config.store.lru.maintainer),
        copy: copy!(store.lru.maintainer, store.lru.segmented),
        reload: Reloading::Always,
        stat: stat("lru_maintainer_thread"),
        ..ROW
    },
    Setting {
        name: "hot-lru-pct",
        extended: Some("hot_lru_pct"),
        help: "Maximum percentage of a slab class in the HOT queue. HOT and WARM together are limited to 80%.",
        reload: Reloading::Always,
        ..integer!("PERCENT", store.lru.hot_percent, 1..=79)
    },
    Setting {
        name: "warm-lru-pct",
        extended: Some("warm_lru_pct"),
        help: "Maximum percentage of a slab class in the WARM queue.",
        reload: Reloading::Always,
        ..integer!("PERCENT", store.lru.warm_percent, 1..=79)
    },
    Setting {
        name: "hot-max-factor",
        extended: Some("hot_max_factor"),
        help: "Move an item out of the HOT queue when its idle time exceeds FACTOR multiplied by the idle time of the \
               oldest COLD item.",
        reload: Reloading::Always,
        stat: stat_as("hot_max_factor", |config| {
            two(config.store.lru.hot_age_factor)
        }),
        ..decimal!("FACTOR", store.lru.hot_age_factor, 0.0, f64::MAX)
    },
    Setting {
        name: "warm-max-factor",
        extended: Some("warm_max_factor"),
        help: "Move an item out of the WARM queue when its idle time exceeds FACTOR multiplied by the idle time of the \
               oldest COLD item.",
        reload: Reloading::Always,
        stat: stat_as("warm_max_factor", |config| {
            two(config.store.lru.warm_age_factor)
        }),
        ..decimal!("FACTOR", store.lru.warm_age_factor, 0.0, f64::MAX)
    },
    Setting {
        name: "temporary-ttl",
        extended: Some("temporary_ttl"),
        help: "Keep items with a TTL up to this value in a separate queue, where they normally stay until they \
               expire. They are evicted only if nothing else can make room. Disabled by default. Has no effect with the eviction policy `volatile-ttl`.",
        reload: Reloading::Always,
        stat: stat_or("temporary_ttl", "61"),
        ..field! { "SECONDS", store.lru.temporary_ttl_s,
            |value| Some(seconds(value, 0..=INT_MAX)?), |ttl| show_option(ttl.as_ref())
        }
    },
    Setting {
        name: "grace",
        kind: SettingKind::Value("PREFIX=SECONDS"),
        help: "Prevent cache stampedes with stale-while-revalidate: keep items whose key begins with PREFIX for \
               SECONDS after they expire. During that time, the first two clients to request the key get a miss and \
               compute the new value. Until it is stored, other clients get the stale value. Can be repeated; the \
               longest matching prefix applies. Do not use it for locks, rate limits or sessions, which must expire on \
               time.",
        apply: |config, text| {
            let form = "PREFIX=SECONDS, such as page:=30";
            let number = |text: &str| seconds(text, 1..=INT_MAX);
            add_times(&mut config.store.grace.periods, text, form, number)
        },
        clear: Some(|config| config.store.grace.periods.clear()),
        show: |config| show_times(&config.store.grace.periods),
        copy: copy!(store.grace.periods),
        reload: Reloading::Always,
        ..ROW
    },
    Setting {
        name: "grace-retry",
        help: "Time after which --grace lets other clients compute the new value, if the first two have not stored \
               it.",
        reload: Reloading::Always,
        ..integer!("SECONDS", store.grace.retry_s, 1..=INT_MAX)
    },
    Setting {
        name: "wait",
        kind: SettingKind::Value("PREFIX=MS"),
        help: "Use request coalescing to prevent cache stampedes after a delete, a flush or a restart. When a key that \
               begins with PREFIX is missing, two clients get a miss and compute the value. Other clients wait up to \
               MS milliseconds for that value. A client can wait twice, so its timeout must be more than twice MS. \
               Set MS higher than the time that the computation takes. Can be repeated; the longest matching prefix \
               applies. Do not use it for locks or counters.",
        apply: |config, text| {
            let form = "PREFIX=MILLISECONDS, such as page:=500";
            let number = |text: &str| value::milliseconds(text, 1..=WAIT_MAX_MS);
            add_times(&mut config.wait, text, form, number)
        },
        clear: Some(|config| config.wait.clear()),
        show: |config| show_times(&config.wait),
        copy: copy!(wait),
        reload: Reloading::Always,
        ..ROW
    },
    Setting {
        name: "lru-crawler",
        extended: Some("lru_crawler"),
        help: "Remove expired items in the background.",
        reload: Reloading::Always,
        ..toggle!(store.crawler)
    },
];

/// Parses comma-separated `PREFIX=TIME` rules and adds them to `times`. For example, `page:=30` sets 30 for keys that
/// start with `page:`.
fn add_times(
    times: &mut PrefixTimes,
    text: &str,
    form: &str,
    number: impl Fn(&str) -> Result<u32>,
) -> Result<()> {
    for rule in text.split(',') {
        let Some((prefix, time)) = rule.trim().rsplit_once('=') else {
            return expected(form);
        };
        let time = number(time)?;
        times.set(prefix.as_bytes(), time).or_else(|error| {
            expected(match error {
                PrefixTimeError::EmptyPrefix => {
                    "a key prefix before \"=\": locks, rate limits and sessions must expire on \
                     time"
                }
                PrefixTimeError::LongPrefix => "a prefix of at most 250 bytes",
                PrefixTimeError::TooManyRules => "fewer prefixes",
            })
        })?;
    }
    Ok(())
}

fn show_times(times: &PrefixTimes) -> String {
    let rules = times.rules().iter();
    let rules = rules.map(|rule| {
        let prefix = String::from_utf8_lossy(&rule.prefix);
        format!("{prefix}={}", rule.time)
    });
    value::join(&rules.collect::<Vec<_>>(), ",")
}

fn memory_limit(text: &str) -> Result<u64> {
    let limit = value::bytes(text, 1 << 20).filter(|n| n.is_multiple_of(1 << 20));
    let limit = limit.filter(|n| (1 << 20..=1 << 44).contains(n));
    let what = "megabytes from 1 to 16777216, such as 512, 512m or 2g, or auto";
    value::or_expected(limit, what)
}

fn lru_policy(text: &str) -> Result<LruPolicy> {
    if text == ALLKEYS_LRU {
        return Ok(LruPolicy::Segmented);
    }
    value::choice(&LruPolicy::ALL, LruPolicy::name, text)
}

fn retention_name(is_short: bool) -> &'static str {
    if is_short { "quarter" } else { "half" }
}

fn slab_chunk_max(text: &str) -> Result<u32> {
    let size: u32 = value::size(text, 1 << 10, 1..=1024)?;
    if !size.is_power_of_two() {
        return expected("kilobytes that divide 1024");
    }
    Ok(size << 10)
}

/// Two decimal places, as in memcached's `stats settings`.
fn two(number: f64) -> String {
    format!("{number:.2}")
}
