//! Reads a sample of a memcached's items, and measures what they would take in larderd.
//!
//! **The server may be in production.** Only a bounded part of its listing is read, without pauses. Values are then
//! read one at a time, at a limited rate, and without counting as a use. They stay in this process's memory.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::listing::{ServerStats, list};
use super::sample::{Candidate, weight};
use crate::client::connection::passive_read::PassiveRead;
use crate::client::connection::reply_error;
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

/// What larderd needs beyond the chunks of its items: for pages that are partly filled, and the ends of full ones.
const PAGE_OVERHEAD: f64 = 1.04;

/// The items that one sampled item stands for.
#[derive(Clone, Debug)]
pub(super) struct Share {
    pub(super) key: Vec<u8>,
    pub(super) memcached_bytes: f64,
    pub(super) larder_bytes: f64,
    pub(super) is_large: bool,
}

#[derive(Debug, Default)]
pub(super) struct Estimate {
    pub(super) shares: Vec<Share>,
    pub(super) listed_count: usize,
    pub(super) has_flash: bool,
    /// Only a part of the items was listed, and not in random order.
    pub(super) is_biased: bool,
}

/// What is kept of a sampled value.
enum Kept {
    /// A small value, which can be measured only once the dictionary is known.
    Value(Put, Vec<u8>),
    Memory(u64),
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
        slabs: connection.stats(&[b"slabs"])?,
        items: connection.stats_if_any(&[b"items"])?,
    };
    // The server's idle timeout could close it during the listing.
    drop(connection);
    let listed = list(context, server, &stats, share).map_err(|error| match error {
        ClientError::Refused(_) | ClientError::Unsupported(_) => {
            ClientError::unsupported(format!("cannot list the items for an estimate: {error}"))
        }
        other => other,
    })?;

    let (candidates, mut threshold) = listed.sampler.finish();
    let mut reader = Reader::new(context.connect_to(server)?)?;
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
        sample.extend(
            reader
                .sample(&candidate, &large)?
                .map(|kept| (candidate, kept)),
        );
    }
    drop(large);
    reader.passive.warn(context);
    if reader.lacks_meta {
        context.warn(&format!(
            "{server} is older than 1.6, so reading the sample has counted as a use of its items"
        ));
    }

    let mut shares = measure(sample, threshold, &listed.class_weights)?;
    // This also accounts for the items that were not listed, or have vanished since.
    let scale = listed.memory / shares.iter().map(|it| it.memcached_bytes).sum::<f64>();
    for share in &mut shares {
        share.memcached_bytes *= scale;
        share.larder_bytes *= scale;
    }
    Ok(Estimate {
        shares,
        listed_count: listed.count,
        has_flash: stats.general.number("extstore_objects_used") > 0,
        is_biased: listed.is_biased,
    })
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
    fn new(mut connection: ClientConnection) -> ClientResult<Self> {
        let begun = Instant::now();
        Ok(Self {
            passive: PassiveRead::begin(&mut connection, b"larder")?,
            connection,
            begun,
            due: begun,
            lacks_meta: false,
        })
    }

    /// Returns `None` if the item is gone.
    fn sample(&mut self, candidate: &Candidate, large: &SizeTrial) -> ClientResult<Option<Kept>> {
        if candidate.size > SizeTrial::SIZE_MAX.into() {
            return Ok(Some(Kept::Memory(candidate.memory)));
        }
        sleep(self.due.saturating_duration_since(Instant::now()));
        let read_at = Instant::now();
        let found = self.read(&candidate.key)?;
        let size = found.as_ref().map_or(0, |(_, value)| value.len());
        self.due =
            read_at + Duration::from_secs_f64((size as f64 / BYTES_PER_S).max(1.0 / READS_PER_S));
        Ok(found.map(|(put, value)| {
            if size as u64 > candidate.size {
                // The value is on flash, and only its header is in memory.
                Kept::Memory(candidate.memory)
            } else if size <= SizeTrial::SMALL_SIZE_MAX {
                Kept::Value(put, value)
            } else {
                let memory = large.memory_of(&candidate.key, &put, &value);
                Kept::Memory(memory.map_or(candidate.memory, u64::from))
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

fn measure(
    sample: Vec<(Candidate, Kept)>,
    threshold: u64,
    class_weights: &BTreeMap<u64, f64>,
) -> ClientResult<Vec<Share>> {
    let weight = |candidate: &Candidate| {
        weight(candidate.memory, threshold) * class_weights.get(&candidate.class).unwrap_or(&1.0)
    };
    // The daemon trains on a uniform sample, so the preference for large items must be undone.
    let mut total = 0.0;
    let mut small = Vec::new();
    for (candidate, kept) in &sample {
        if let Kept::Value(_, value) = kept {
            total += weight(candidate);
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
            Kept::Memory(memory) => *memory,
        };
        let weight = weight(&candidate);
        Share {
            memcached_bytes: weight * candidate.memory as f64,
            larder_bytes: weight * memory as f64 * PAGE_OVERHEAD,
            is_large: matches!(kept, Kept::Memory(_)),
            key: candidate.key,
        }
    };
    Ok(sample.into_iter().map(share).collect())
}
