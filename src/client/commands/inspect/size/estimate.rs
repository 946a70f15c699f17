//! Reads a sample of a memcached's items, and measures what they would take in larderd.
//!
//! **The server may be in production.** Only a bounded part of its listing is read, without pauses. Values are then
//! read one at a time, at a limited rate, and without counting as a use. They stay in this process's memory.

use std::ops::RangeInclusive;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::listing::{ServerStats, list};
use super::sample::Candidate;
use super::vanished::estimate_vanished;
use crate::client::connection::passive_read::PassiveRead;
use crate::client::connection::reply_error;
use crate::client::connection::server_version::ServerVersion;
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult};
use crate::protocol::client::Reply;
use crate::report::units;
use crate::store::{Put, SizeTrial};
use crate::time::Expiry;
use crate::util::random::Random;

/// The limit of a whole run, which its servers share.
const READING_TIME_MAX: Duration = Duration::from_secs(30);

/// The most that is read from a server in a second.
const READS_PER_S: f64 = 2000.0;
const BYTES_PER_S: f64 = 20e6;

/// The number of values that a dictionary is trained from.
const TRAINING_COUNT: usize = 5000;

/// What a listed size has beyond the key and the value, in bytes. It depends on the version, the options and the flags.
const HEADER_SIZES: RangeInclusive<u64> = 32..=80;

/// What larderd needs beyond the chunks of its items: for pages that are partly filled, and the ends of full ones.
const PAGE_OVERHEAD: f64 = 1.04;

/// The error that an estimate may have without a note.
const ERROR_MAX: f64 = 0.1;

/// The items that one sampled item stands for.
#[derive(Clone, Debug)]
pub(super) struct Share {
    pub(super) key: Vec<u8>,
    pub(super) memcached_bytes: f64,
    pub(super) larder_bytes: f64,
    /// larder would compress the value alone, as it does with large ones.
    pub(super) is_compressed_alone: bool,
    /// The item was gone before it could be read, so `larder_bytes` is a guess.
    pub(super) has_vanished: bool,
}

#[derive(Debug, Default)]
pub(super) struct Estimate {
    pub(super) shares: Vec<Share>,
    /// The memory of the items that no share stands for. They count without a gain.
    pub(super) unsampled_bytes: f64,
    pub(super) listed_count: usize,
    pub(super) has_flash: bool,
    /// The lowest `-m` that suits the server's options, its evictions and the estimate's certainty, in bytes.
    pub(super) limit_min: u64,
    /// The items that had no chance to be listed could change the result by more than `ERROR_MAX`.
    pub(super) is_biased: bool,
}

/// What is kept of a sampled value.
enum Kept {
    /// A small value, which can be measured only once the dictionary is known.
    Value(Put, Vec<u8>),
    /// The memory of an item whose large value compresses.
    Compressed(u64),
    /// The memory of any other item.
    Memory(u64),
    Vanished,
}

/// `server_count` is the number of servers that share the limits of the run.
pub(super) fn estimate(
    context: &CliContext,
    server: &Address,
    server_count: usize,
) -> ClientResult<Estimate> {
    let share = u32::try_from(server_count).unwrap_or(u32::MAX);
    let mut connection = context.connect_to(server)?;
    let stats = ServerStats {
        general: connection.stats(&[])?,
        settings: connection.stats_if_any(&[b"settings"])?,
        slabs: connection.stats(&[b"slabs"])?,
    };
    // The server's idle timeout could close it during the listing.
    drop(connection);
    let listed = list(context, server, &stats, share).map_err(|error| match error {
        ClientError::Unsupported(cause) => {
            ClientError::unsupported(format!("cannot list the items for an estimate: {cause}"))
        }
        ClientError::Refused(_) => {
            ClientError::unsupported(format!("cannot list the items for an estimate: {error}"))
        }
        other => other,
    })?;

    let (candidates, mut threshold) = listed.sampler.finish();
    let mut reader = Reader::new(context.connect_to(server)?, &stats)?;
    let large = SizeTrial::new(std::iter::empty())?;
    let total = candidates.len();
    let mut sample = Vec::new();
    for (number, candidate) in candidates.into_iter().enumerate() {
        if reader.begun.elapsed() >= READING_TIME_MAX / share {
            threshold = candidate.priority;
            break;
        }
        let [number, total] = [number, total].map(|it| units::count(it as u64));
        context
            .progress
            .show(format!("{server}: measuring item {number} of {total}"));
        let kept = reader.sample(&candidate, &large)?;
        sample.push((candidate, kept));
    }
    drop(large);
    reader.passive.warn(context);
    if reader.lacks_meta {
        context.warn(&format!(
            "{server} is older than 1.6, so reading the sample has counted as a use of its items"
        ));
    }

    let mut shares = measure(sample, threshold)?;
    estimate_vanished(&mut shares);
    // This also accounts for the items that were not listed.
    let scale = listed.memory / shares.iter().map(|it| it.memcached_bytes).sum::<f64>();
    for share in &mut shares {
        share.memcached_bytes *= scale;
        share.larder_bytes *= scale;
    }
    // A hidden item may need anything from almost nothing to all of its present memory.
    let larder_bytes: f64 = shares.iter().map(|it| it.larder_bytes).sum();
    let is_biased = listed.hidden_memory > ERROR_MAX * larder_bytes;
    Ok(Estimate {
        shares,
        unsampled_bytes: listed.unsampled_memory,
        listed_count: listed.count,
        has_flash: stats.general.number("extstore_objects_used") > 0,
        limit_min: limit_min(&stats, is_biased),
        is_biased,
    })
}

fn limit_min(stats: &ServerStats, is_biased: bool) -> u64 {
    // A server that is short of memory holds fewer items than its clients want.
    let is_short = ["evictions", "store_no_memory"]
        .iter()
        .any(|name| stats.general.number(name) > 0);
    let today = if is_short || is_biased || stats.has_flash() {
        stats.general.number("limit_maxbytes")
    } else {
        0
    };
    today.max(stats.settings.number("item_size_max").saturating_mul(2))
}

/// Reads values at a limited rate.
struct Reader {
    connection: ClientConnection,
    passive: PassiveRead,
    begun: Instant,
    /// The earliest time of the next read.
    due: Instant,
    lacks_meta: bool,
}

impl Reader {
    fn new(mut connection: ClientConnection, stats: &ServerStats) -> ClientResult<Self> {
        let begun = Instant::now();
        let lacks_meta = stats
            .version()
            .is_some_and(|version| version < ServerVersion::META);
        let passive = if lacks_meta {
            PassiveRead::default()
        } else {
            PassiveRead::begin(&mut connection, b"larder")?
        };
        Ok(Self {
            passive,
            connection,
            begun,
            due: begun,
            lacks_meta,
        })
    }

    fn sample(&mut self, candidate: &Candidate, large: &SizeTrial) -> ClientResult<Kept> {
        let listed_size = match candidate.size {
            Some(size) if size <= SizeTrial::SIZE_MAX.into() => size,
            _ => return Ok(Kept::Memory(candidate.memory)),
        };
        sleep(self.due.saturating_duration_since(Instant::now()));
        let read_at = Instant::now();
        let found = self.read(&candidate.key)?;
        let size = found.as_ref().map_or(0, |(_, value)| value.len());
        self.due =
            read_at + Duration::from_secs_f64((size as f64 / BYTES_PER_S).max(1.0 / READS_PER_S));
        Ok(found.map_or(Kept::Vanished, |(put, value)| {
            let header_size = listed_size.saturating_sub((candidate.key.len() + size) as u64);
            if !HEADER_SIZES.contains(&header_size) {
                // The listed item has been replaced by one of another size.
                Kept::Vanished
            } else if size <= SizeTrial::SMALL_SIZE_MAX {
                Kept::Value(put, value)
            } else {
                match large.memory_of(&candidate.key, &put, &value).map(u64::from) {
                    Some(memory) if memory < size as u64 => Kept::Compressed(memory),
                    memory => Kept::Memory(memory.unwrap_or(candidate.memory)),
                }
            }
        }))
    }

    fn read(&mut self, key: &[u8]) -> ClientResult<Option<(Put, Vec<u8>)>> {
        let put = |client_flags, has_ttl| Put {
            client_flags,
            expiry: if has_ttl {
                Expiry::at(u32::MAX - 1)
            } else {
                Expiry::NEVER
            },
            ..Put::SET
        };
        if !self.lacks_meta {
            let request = format!("mg KEY {} f t v", self.passive.flags());
            let line = self.connection.ask(&request, key)?;
            match Reply::parse(&line) {
                Reply::MetaValue(size, flags) => {
                    let client_flags = flags.number(b'f').and_then(|it| it.try_into().ok());
                    let put = put(client_flags.unwrap_or(0), flags.number(b't').is_some());
                    let value = self.connection.block(size)?;
                    self.passive.note(key, flags);
                    self.passive.settle(&mut self.connection)?;
                    return Ok(Some((put, value)));
                }
                Reply::NotFound => return Ok(None),
                Reply::Refused(b"ERROR") => self.lacks_meta = true,
                _ => return Err(reply_error(&line)),
            }
        }
        let item = self.connection.get(key)?;
        Ok(item.map(|item| (put(item.flags, true), item.value)))
    }
}

fn measure(sample: Vec<(Candidate, Kept)>, threshold: u64) -> ClientResult<Vec<Share>> {
    // The daemon trains on a uniform sample, so the preference for large items must be undone.
    let mut total = 0.0;
    let mut small = Vec::new();
    for (candidate, kept) in &sample {
        if let Kept::Value(_, value) = kept {
            total += candidate.weight(threshold);
            small.push((total, &value[..]));
        }
    }
    let mut random = Random::new(threshold);
    let draw = |_| {
        let point = random.fraction() * total;
        Some(small.get(small.partition_point(|(end, _)| *end < point))?.1)
    };
    let trial = SizeTrial::new((0..TRAINING_COUNT.min(small.len())).filter_map(draw))?;

    let share = |(candidate, kept): (Candidate, Kept)| {
        let memory = match &kept {
            Kept::Value(put, value) => trial
                .memory_of(&candidate.key, put, value)
                .map_or(candidate.memory, u64::from),
            Kept::Compressed(memory) | Kept::Memory(memory) => *memory,
            Kept::Vanished => candidate.memory,
        };
        let weight = candidate.weight(threshold);
        Share {
            memcached_bytes: weight * candidate.memory as f64,
            larder_bytes: weight * memory as f64 * PAGE_OVERHEAD,
            is_compressed_alone: matches!(kept, Kept::Compressed(_)),
            has_vanished: matches!(kept, Kept::Vanished),
            key: candidate.key,
        }
    };
    Ok(sample.into_iter().map(share).collect())
}
