//! Administrative commands: `stats`, `slabs`, `lru`, `lru_crawler`, `watch`, `shutdown` and others.

use crate::limits::SLAB_CLASS_COUNT_MAX;

use super::error::ProtocolError;
use super::key;
use super::number;
use super::tokens::Tokens;
use super::watch_log::{field, word};

/// Valid sizes for `slabs automove window`, in seconds.
const WINDOW_S: std::ops::RangeInclusive<u64> = 3..=1800;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AdminCommand<'a> {
    /// In megabytes.
    CacheMemlimit(u64),
    Client(ClientCommand<'a>),
    DebugTime(DebugTime),
    Extstore(Extstore),
    Crawler(Crawler),
    Lru(Lru<'a>),
    /// Turns the replicas on the standby of a pair into ordinary items.
    Promote,
    RefreshCerts,
    Snapshot,
    /// `graceful` acts like SIGUSR1 instead of SIGINT.
    Shutdown {
        graceful: bool,
    },
    Slabs(SlabsCommand),
    Stats(Stats<'a>),
    Verbosity(u8),
    /// Bit mask of [`streams`].
    Watch(u32),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ClientCommand<'a> {
    /// Closes the connection with this ID, or all connections from this address.
    Kill(&'a [u8]),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DebugTime {
    Pause,
    Resume,
    /// Shifts the clock by this many seconds.
    Shift(i64),
}

/// Settings of the flash tier.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Extstore {
    CompactUnder(u32),
    DropUnder(u32),
    DropUnread(bool),
    /// Accepted without effect, as in memcached.
    FreeMemchunks,
    ItemAge(u32),
    ItemSize(u32),
    LowTtl(u32),
    MaxFrag(f64),
    MaxSleep(u32),
    RecacheRate(u32),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SlabsCommand {
    /// Mode 0 to 2.
    Automove(u8),
    /// Fraction of the pages to keep free.
    FreeRatio(f64),
    /// Threshold for moving a page between slab classes. A class may take a page from another if the age of its own
    /// items is below this fraction of the age in the other class.
    Ratio(f64),
    /// Moves a slab page from class `src` to class `dst`. A `src` of -1 means any class, and a `dst` of 0 means the
    /// global page pool.
    Reassign { src: i32, dst: i32 },
    /// Length of the window of `slabs automove`, in seconds.
    Window(u32),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Lru<'a> {
    /// Sets the stale-while-revalidate period for keys with this prefix. Zero removes the rule.
    Grace {
        prefix: &'a [u8],
        grace_s: u32,
    },
    Mode {
        segmented: bool,
    },
    /// Items with a TTL below this threshold go to the TEMP queue of the LRU. `None` disables that queue.
    TempTtl(Option<u32>),
    Tune {
        hot_percent: u32,
        warm_percent: u32,
        hot_factor: f64,
        warm_factor: f64,
    },
}

/// Subcommands of `lru_crawler`. Sets of slab classes are bit masks.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Crawler {
    Crawl(u64),
    Disable,
    Enable,
    Metadump(u64),
    /// Lists the keys as `mg` commands.
    Mgdump(u64),
    /// Pause between items, in microseconds.
    Sleep(u32),
    /// Maximum number of items that one crawl checks in each class.
    ToCrawl(u32),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stats<'a> {
    BigKeys,
    /// A `limit` of zero lists all items.
    Cachedump {
        class: u8,
        limit: u32,
    },
    Clients,
    Cluster,
    Conns,
    Detail(Detail),
    /// Pages of the flash tier.
    Extstore,
    General,
    HotKeys,
    Items,
    /// Statistics that memcached does not have.
    Larder,
    Latency,
    /// Memory by key prefix.
    Prefixes,
    /// Failed requests and closed connections of the last few minutes.
    Failures,
    /// The hosts that clients connect from.
    Hosts,
    /// Counters for the last few minutes.
    Recent,
    Reset,
    Settings,
    Sizes,
    /// Estimated hit ratio at other memory sizes.
    Sizing,
    Slabs,
    Slow,
    Threads,
    /// Gets, stores and causes of misses by key prefix.
    Traffic,
    Ttl,
    Unknown(&'a [u8]),
    Waste,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Detail {
    Dump,
    Off,
    On,
}

/// Streams of `watch`, as bits.
pub mod streams {
    pub const FETCHERS: u32 = 1;
    pub const MUTATIONS: u32 = 1 << 1;
    pub const EVICTIONS: u32 = 1 << 2;
    pub const DELETIONS: u32 = 1 << 3;
    pub const CONNEVENTS: u32 = 1 << 4;
    pub const SYSEVENTS: u32 = 1 << 5;
    /// Accepted without effect, as in memcached.
    pub const RAWCMDS: u32 = 1 << 6;
    /// Accepted without effect: larder has no proxy.
    pub const PROXY: u32 = 1 << 7;
    /// All changes that clients make to items. This stream is a larder extension.
    pub const CHANGES: u32 = 1 << 8;
    pub const COUNT: usize = 9;
    pub const NAMES: [(&[u8], u32); 11] = [
        (b"fetchers", FETCHERS),
        (b"mutations", MUTATIONS),
        (b"evictions", EVICTIONS),
        (b"deletions", DELETIONS),
        (b"connevents", CONNEVENTS),
        (b"sysevents", SYSEVENTS),
        (b"rawcmds", RAWCMDS),
        (b"proxyreqs", PROXY),
        (b"proxyevents", PROXY),
        (b"proxyuser", PROXY),
        (b"changes", CHANGES),
    ];
}

/// Decodes the tokens after the verb. `None` if the verb is unknown.
pub fn decode<'a>(
    verb: &[u8],
    mut tokens: Tokens<'a>,
) -> Result<Option<AdminCommand<'a>>, ProtocolError> {
    let command = match verb {
        b"stats" => AdminCommand::Stats(stats(tokens)?),
        b"watch" => AdminCommand::Watch(watch(tokens)?),
        b"slabs" => AdminCommand::Slabs(slabs(tokens)?),
        b"lru" => AdminCommand::Lru(lru(tokens)?),
        b"lru_crawler" => AdminCommand::Crawler(crawler(tokens)?),
        b"verbosity" => {
            let level = tokens
                .next()
                .and_then(number::unsigned)
                .ok_or(ProtocolError::BadFormat)?;
            AdminCommand::Verbosity(u8::try_from(level.min(2)).expect("at most 2"))
        }
        b"cache_memlimit" => {
            let size = tokens.next().and_then(number::unsigned);
            AdminCommand::CacheMemlimit(size.ok_or(ProtocolError::Unknown)?)
        }
        b"shutdown" => match (tokens.next(), tokens.next()) {
            (None, _) => AdminCommand::Shutdown { graceful: false },
            (Some(b"graceful"), None) => AdminCommand::Shutdown { graceful: true },
            _ => return Err(ProtocolError::InvalidShutdown),
        },
        b"client" => match (tokens.next(), tokens.next(), tokens.next()) {
            (Some(b"kill"), Some(client), None) => {
                AdminCommand::Client(ClientCommand::Kill(client))
            }
            _ => return Err(ProtocolError::ClientUsage),
        },
        b"promote" => match tokens.next() {
            None => AdminCommand::Promote,
            Some(_) => return Err(ProtocolError::BadFormat),
        },
        b"refresh_certs" => AdminCommand::RefreshCerts,
        b"snapshot" => AdminCommand::Snapshot,
        b"debugtime" => AdminCommand::DebugTime(debug_time(tokens)?),
        b"extstore" => AdminCommand::Extstore(extstore(tokens)?),
        _ => return Ok(None),
    };
    Ok(Some(command))
}

fn extstore(mut tokens: Tokens<'_>) -> Result<Extstore, ProtocolError> {
    let name = tokens.next();
    let value = tokens.next();
    let (name, value) = name.zip(value).ok_or(ProtocolError::Unknown)?;
    if name == b"max_frag" {
        let part = number::fraction(value).ok_or(ProtocolError::Unknown)?;
        return Ok(Extstore::MaxFrag(part));
    }
    let value = number::unsigned_32(value).ok_or(ProtocolError::Unknown)?;
    Ok(match name {
        b"compact_under" => Extstore::CompactUnder(value),
        b"drop_under" => Extstore::DropUnder(value),
        b"drop_unread" => Extstore::DropUnread(value != 0),
        b"free_memchunks" => Extstore::FreeMemchunks,
        b"item_age" => Extstore::ItemAge(value),
        b"item_size" => Extstore::ItemSize(value),
        b"low_ttl" => Extstore::LowTtl(value),
        b"max_sleep" => Extstore::MaxSleep(value),
        b"recache_rate" => Extstore::RecacheRate(value),
        _ => return Err(ProtocolError::Unknown),
    })
}

fn debug_time(mut tokens: Tokens<'_>) -> Result<DebugTime, ProtocolError> {
    let token = tokens.next().ok_or(ProtocolError::Unknown)?;
    match token {
        b"p" => Ok(DebugTime::Pause),
        b"r" => Ok(DebugTime::Resume),
        _ => {
            let token = token.strip_prefix(b"+").unwrap_or(token);
            let by_s = number::signed(token).filter(|by| by.unsigned_abs() < 1 << 31);
            by_s.map(DebugTime::Shift).ok_or(ProtocolError::Unknown)
        }
    }
}

/// Decodes the tokens after `stats`. In the binary protocol, the tokens are sent in the key field.
pub fn stats(mut tokens: Tokens<'_>) -> Result<Stats<'_>, ProtocolError> {
    let Some(group) = tokens.next() else {
        return Ok(Stats::General);
    };
    Ok(match group {
        b"bigkeys" => Stats::BigKeys,
        b"cachedump" => {
            let mut next = || {
                let token = tokens.next().ok_or(ProtocolError::CachedumpFormat)?;
                number::unsigned_32(token).ok_or(ProtocolError::BadFormat)
            };
            let class = next()?;
            let limit = next()?;
            let class = u8::try_from(class).ok();
            let class = class.filter(|&class| usize::from(class) < SLAB_CLASS_COUNT_MAX);
            Stats::Cachedump {
                class: class.ok_or(ProtocolError::IllegalSlabId)?,
                limit,
            }
        }
        b"clients" => Stats::Clients,
        b"cluster" => Stats::Cluster,
        b"conns" => Stats::Conns,
        b"detail" => Stats::Detail(match tokens.next() {
            Some(b"dump") => Detail::Dump,
            Some(b"off") => Detail::Off,
            Some(b"on") => Detail::On,
            _ => return Err(ProtocolError::DetailUsage),
        }),
        b"extstore" => Stats::Extstore,
        b"hosts" => Stats::Hosts,
        b"hotkeys" => Stats::HotKeys,
        b"items" => Stats::Items,
        b"larder" => Stats::Larder,
        b"latency" => Stats::Latency,
        b"prefixes" => Stats::Prefixes,
        b"reset" => Stats::Reset,
        b"settings" => Stats::Settings,
        b"sizes" => Stats::Sizes,
        b"failures" => Stats::Failures,
        b"recent" => Stats::Recent,
        b"sizing" => Stats::Sizing,
        b"slabs" => Stats::Slabs,
        b"slow" => Stats::Slow,
        b"threads" => Stats::Threads,
        b"traffic" => Stats::Traffic,
        b"ttl" => Stats::Ttl,
        b"waste" => Stats::Waste,
        unknown => Stats::Unknown(unknown),
    })
}

fn watch(tokens: Tokens<'_>) -> Result<u32, ProtocolError> {
    let mut mask = 0;
    for token in tokens {
        let stream = streams::NAMES.iter().find(|(name, _)| *name == token);
        mask |= stream.ok_or(ProtocolError::Unknown)?.1;
    }
    Ok(if mask == 0 { streams::FETCHERS } else { mask })
}

fn slabs(mut tokens: Tokens<'_>) -> Result<SlabsCommand, ProtocolError> {
    let class = |token| {
        // Numbers that are too large are an invalid class, not a format error.
        let class = number::signed(token).map(|class| i32::try_from(class).unwrap_or(i32::MAX));
        class.ok_or(ProtocolError::BadFormat)
    };
    match tokens.next() {
        Some(b"reassign") => match (tokens.next(), tokens.next(), tokens.next()) {
            (Some(src), Some(dst), None) => Ok(SlabsCommand::Reassign {
                src: class(src)?,
                dst: class(dst)?,
            }),
            _ => Err(ProtocolError::Unknown),
        },
        Some(b"automove") => {
            let word = tokens.next().ok_or(ProtocolError::Unknown)?;
            match word {
                b"ratio" => fraction(tokens.next()).map(SlabsCommand::Ratio),
                b"freeratio" => fraction(tokens.next()).map(SlabsCommand::FreeRatio),
                b"window" => {
                    let token = tokens.next().ok_or(ProtocolError::Unknown)?;
                    let window = number::unsigned(token).ok_or(ProtocolError::BadFormat)?;
                    if !WINDOW_S.contains(&window) {
                        return Err(ProtocolError::Window);
                    }
                    Ok(SlabsCommand::Window(
                        u32::try_from(window).expect("within WINDOW_S"),
                    ))
                }
                _ => match number::unsigned(word).ok_or(ProtocolError::BadFormat)? {
                    mode @ 0..=2 => Ok(SlabsCommand::Automove(
                        u8::try_from(mode).expect("at most 2"),
                    )),
                    _ => Err(ProtocolError::Unknown),
                },
            }
        }
        _ => Err(ProtocolError::Unknown),
    }
}

fn fraction(token: Option<&[u8]>) -> Result<f64, ProtocolError> {
    let value = token.and_then(number::fraction);
    let value = value.filter(|value| (0.0..=1.0).contains(value));
    value.ok_or(ProtocolError::Unknown)
}

fn lru(mut tokens: Tokens<'_>) -> Result<Lru<'_>, ProtocolError> {
    const PERCENT_MAX: u64 = 80;
    match tokens.next() {
        Some(b"tune") => {
            let mut next = || tokens.next().ok_or(ProtocolError::Unknown);
            let hot = next()?;
            let warm = next()?;
            let hot_factor = next()?;
            let warm_factor = next()?;
            let percent = |token| number::unsigned_32(token).ok_or(ProtocolError::Unknown);
            let factor = |token| number::fraction(token).ok_or(ProtocolError::Unknown);
            let hot_percent = percent(hot)?;
            let warm_percent = percent(warm)?;
            let hot_factor = factor(hot_factor)?;
            let warm_factor = factor(warm_factor)?;
            if u64::from(hot_percent) + u64::from(warm_percent) > PERCENT_MAX {
                return Err(ProtocolError::HotWarmPercent);
            }
            if hot_factor <= 0.0 || warm_factor <= 0.0 {
                return Err(ProtocolError::HotWarmFactor);
            }
            Ok(Lru::Tune {
                hot_percent,
                warm_percent,
                hot_factor,
                warm_factor,
            })
        }
        Some(b"mode") => match tokens.next() {
            Some(b"flat") => Ok(Lru::Mode { segmented: false }),
            Some(b"segmented") => Ok(Lru::Mode { segmented: true }),
            _ => Err(ProtocolError::Unknown),
        },
        Some(b"grace") => {
            let prefix = tokens.next();
            let grace_s = tokens.next().and_then(number::unsigned_32);
            let (prefix, grace_s) = prefix.zip(grace_s).ok_or(ProtocolError::GraceUsage)?;
            Ok(Lru::Grace { prefix, grace_s })
        }
        Some(b"temp_ttl") => {
            let ttl = tokens
                .next()
                .and_then(number::signed)
                .ok_or(ProtocolError::Unknown)?;
            Ok(Lru::TempTtl(
                u32::try_from(ttl.min(i64::from(u32::MAX))).ok(),
            ))
        }
        _ => Err(ProtocolError::Unknown),
    }
}

fn crawler(mut tokens: Tokens<'_>) -> Result<Crawler, ProtocolError> {
    const SLEEP_US_MAX: u32 = 1_000_000;
    let word = tokens.next().ok_or(ProtocolError::Unknown)?;
    let mut argument = || tokens.next().ok_or(ProtocolError::Unknown);
    let number = |token| number::unsigned_32(token).ok_or(ProtocolError::BadFormat);
    Ok(match word {
        b"enable" => Crawler::Enable,
        b"disable" => Crawler::Disable,
        b"crawl" => Crawler::Crawl(classes(argument()?)?),
        b"metadump" => Crawler::Metadump(classes_or_hash(argument()?)?),
        b"mgdump" => Crawler::Mgdump(classes_or_hash(argument()?)?),
        b"sleep" => match number(argument()?)? {
            sleep_us if sleep_us > SLEEP_US_MAX => return Err(ProtocolError::SleepTooLong),
            sleep_us => Crawler::Sleep(sleep_us),
        },
        b"tocrawl" => Crawler::ToCrawl(number(argument()?)?),
        _ => return Err(ProtocolError::Unknown),
    })
}

fn classes_or_hash(token: &[u8]) -> Result<u64, ProtocolError> {
    if token == b"hash" {
        Ok(u64::MAX)
    } else {
        classes(token)
    }
}

/// `all` or a list of class ids, as a bit mask.
fn classes(token: &[u8]) -> Result<u64, ProtocolError> {
    if token == b"all" {
        return Ok(u64::MAX);
    }
    let mut bits = 0_u64;
    for id in token.split(|&b| b == b',') {
        match number::unsigned(id) {
            Some(id @ 1..=63) => bits |= 1 << id,
            _ => return Err(ProtocolError::CrawlBadClass),
        }
    }
    Ok(bits)
}

/// Fields of an item in `lru_crawler metadump`. Times are Unix time.
#[derive(Clone, Copy, Debug)]
pub struct DumpedItem<'a> {
    pub key: &'a [u8],
    /// -1 means that the item never expires.
    pub expires: i64,
    pub last_access: i64,
    pub cas: u64,
    pub fetched: bool,
    pub class: u8,
    /// Key, value and header, in bytes.
    pub size: u32,
    pub flags: u32,
    /// Page and offset of a value on flash.
    pub flash_position: Option<(usize, u64)>,
}

pub const MGDUMP_END: &[u8] = b"EN\r\n";

/// Appends a `metadump` line. As in memcached, it ends in a space and LF, without CR.
pub fn metadump_line(out: &mut Vec<u8>, item: &DumpedItem<'_>) {
    out.extend_from_slice(b"key=");
    key::push_uri(out, item.key);
    field(out, "exp", item.expires);
    field(out, "la", item.last_access);
    field(out, "cas", item.cas);
    word(out, "fetch", if item.fetched { "yes" } else { "no" });
    field(out, "cls", item.class);
    field(out, "size", item.size);
    field(out, "flags", item.flags);
    if let Some((page, offset)) = item.flash_position {
        field(out, "ext_page", page as u64);
        field(out, "ext_offset", offset);
    }
    out.extend_from_slice(b" \n");
}

/// Appends an `mgdump` line: an `mg` command that can be sent to a server unchanged.
pub fn mgdump_line(out: &mut Vec<u8>, item_key: &[u8], binary: bool) {
    out.extend_from_slice(b"mg ");
    // Keys stored by binary clients may contain bytes that would break a line.
    if binary || item_key.iter().any(|&b| b <= b' ' || b == 127) {
        key::push_base64(out, item_key);
        out.extend_from_slice(b" b\r\n");
    } else {
        out.extend_from_slice(item_key);
        out.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn decoded(line: &str) -> Result<Option<AdminCommand<'_>>, ProtocolError> {
        let mut tokens = Tokens::new(line.as_bytes());
        let verb = tokens.next().expect("a verb");
        decode(verb, tokens)
    }

    #[test]
    fn truncated_arguments_never_panic() {
        let lines = [
            "lru tune 10 20 0.1 2.0",
            "lru mode flat",
            "lru temp_ttl 60",
            "lru grace page: 30",
            "slabs reassign 1 2",
            "slabs automove window 30",
            "slabs automove ratio 0.5",
            "slabs automove 1",
            "lru_crawler crawl 1,2",
            "lru_crawler metadump all",
            "lru_crawler sleep 10",
            "lru_crawler tocrawl 10",
            "stats cachedump 1 0",
            "stats detail on",
            "verbosity 1",
            "cache_memlimit 64",
            "debugtime +1",
            "watch fetchers",
            "shutdown graceful",
        ];
        for line in lines {
            assert_matches!(decoded(line), Ok(Some(_)), "{line}");
            for size in line.find(' ').unwrap_or(0)..line.len() {
                let _ = decoded(&line[..size]);
            }
        }
        assert_eq!(decoded("lru mode"), Err(ProtocolError::Unknown));
        assert_eq!(decoded("lru tune 10"), Err(ProtocolError::Unknown));
        assert_eq!(decoded("lru temp_ttl"), Err(ProtocolError::Unknown));
        assert_eq!(
            decoded("stats cachedump 1"),
            Err(ProtocolError::CachedumpFormat)
        );
        assert_eq!(decoded("verbosity"), Err(ProtocolError::BadFormat));
        assert_eq!(
            decoded("slabs automove invalid"),
            Err(ProtocolError::BadFormat)
        );
    }

    #[test]
    fn subcommands_match_whole_words_only() {
        assert_eq!(
            decoded("stats r"),
            Ok(Some(AdminCommand::Stats(Stats::Unknown(b"r"))))
        );
        assert_eq!(decoded("shutdown g"), Err(ProtocolError::InvalidShutdown));
        assert_eq!(decoded("watch fetch"), Err(ProtocolError::Unknown));
    }

    #[test]
    fn windows_and_ratios_have_bounds() {
        for window in ["0", "2", "1801", "67108864"] {
            let line = format!("slabs automove window {window}");
            assert_eq!(decoded(&line), Err(ProtocolError::Window));
        }
        assert_eq!(decoded("slabs automove 3"), Err(ProtocolError::Unknown));
        assert_eq!(
            decoded("lru tune 50 31 0.1 2"),
            Err(ProtocolError::HotWarmPercent)
        );
        assert_eq!(
            decoded("lru tune 50 30 0 2"),
            Err(ProtocolError::HotWarmFactor)
        );
        assert_eq!(
            decoded("lru_crawler sleep 1000001"),
            Err(ProtocolError::SleepTooLong)
        );
    }

    #[test]
    fn class_lists_become_bit_masks() {
        assert_eq!(classes(b"1,63"), Ok(1 << 1 | 1 << 63));
        for bad in ["0", "64", "1,", "x", "-1", ""] {
            assert_eq!(
                classes(bad.as_bytes()),
                Err(ProtocolError::CrawlBadClass),
                "{bad}"
            );
        }
    }
}
