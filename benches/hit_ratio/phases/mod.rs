//! Workloads of several phases, in which streams of requests begin, stop and return. They run against the store in
//! process, and against exact LRU caches.
//!
//! * `rows.rs`: abandoned and sleeping items, for `recorded.txt`.
//! * `sessions.rs`: sessions and counters beside a job, for the same file.
//! * `search.rs`: random workloads, in which the store must not trail the LRU caches.
//! * `session_search.rs`: random jobs, which must not evict sessions faster than memcached would.
#![expect(
    clippy::cast_possible_truncation,
    reason = "sizes and times are rounded down"
)]

mod exact_lru;
pub(crate) mod rows;
pub(crate) mod search;
pub(crate) mod session_search;
mod sessions;

use std::io;
use std::ops::Range;

use larder::client::loadgen::random::{Random, Zipf};

use crate::in_process::InProcess;
use crate::mix_client::MixCache;
use exact_lru::ExactLru;

/// What the LRU caches count for an item besides its value, in bytes.
const OVERHEAD: u32 = 80;

/// The memory of the LRU caches. No slab allocator fills all of its memory, so the worse of the two is the reference.
const LRU_PERCENTS: [u64; 2] = [100, 85];

/// Background work runs this often during traffic of the size of the memory.
const MAINTENANCE_RATE: u64 = 64;

static VALUE: [u8; 1 << 20] = [0; 1 << 20];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Usage {
    /// A get, and a set after a miss.
    CacheAside,
    Get,
    Set,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Order {
    Zipf,
    Even,
    /// One key after the other. With enough keys, this is a scan.
    Loop,
}

/// A family of keys. The logarithm of their value sizes is uniform.
#[derive(Debug)]
struct Family {
    keys: Range<usize>,
    sizes: Range<f64>,
    ttl_s: u32,
    popularity: Zipf,
    loop_position: usize,
}

impl Family {
    fn draw_key(&mut self, order: Order, random: &mut Random) -> usize {
        let offset = match order {
            Order::Zipf => self.popularity.draw(random) as usize,
            Order::Even => random.below(self.keys.len() as u64) as usize,
            Order::Loop => {
                self.loop_position += 1;
                (self.loop_position - 1) % self.keys.len()
            }
        };
        self.keys.start + offset
    }

    fn value_size(&self, key: usize) -> u32 {
        logarithmic(&self.sizes, Random::new(key as u64).fraction()) as u32
    }
}

fn logarithmic(range: &Range<f64>, fraction: f64) -> f64 {
    range.start * (range.end / range.start).powf(fraction)
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct FamilyId(usize);

impl FamilyId {
    fn stream(self, usage: Usage, order: Order, per_s: f64) -> Stream {
        Stream {
            family: self,
            usage,
            order,
            per_s,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Stream {
    family: FamilyId,
    usage: Usage,
    order: Order,
    per_s: f64,
}

/// What has happened in a phase.
#[derive(Debug, Default)]
struct Counts {
    elapsed_s: f64,
    /// The bytes of all requested items, and of those that the store was given.
    requested_size: u64,
    written_size: u64,
    lookups: u64,
    hits: u64,
    first_stream_hits: u64,
    lru_hits: [u64; LRU_PERCENTS.len()],
}

impl Counts {
    fn hit_ratio(&self) -> f64 {
        self.hits as f64 / self.lookups.max(1) as f64
    }

    fn lru_hit_ratio(&self) -> f64 {
        let hits = self.lru_hits.into_iter().min().unwrap_or(0);
        hits as f64 / self.lookups.max(1) as f64
    }
}

/// An application with its caches.
struct Site {
    cache: InProcess,
    lrus: [ExactLru; LRU_PERCENTS.len()],
    memory_size: u64,
    families: Vec<Family>,
    time_s: f64,
    random: Random,
    /// Is part of every key, so that it also changes their hashes.
    key_prefix: u128,
}

impl Site {
    /// Seeds begin at 1.
    fn new(memory_mib: u64, seed: u64) -> io::Result<Self> {
        let memory_size = memory_mib << 20;
        Ok(Self {
            cache: InProcess::new(&["-m", &memory_mib.to_string()])?,
            lrus: LRU_PERCENTS.map(|percent| ExactLru::new(memory_size * percent / 100)),
            memory_size,
            families: Vec::new(),
            time_s: 0.0,
            random: Random::new(seed),
            key_prefix: u128::from(seed - 1) << 64,
        })
    }

    fn add_family(&mut self, count: usize, sizes: Range<f64>, ttl_s: u32) -> FamilyId {
        let first = self.families.last().map_or(0, |family| family.keys.end);
        for lru in &mut self.lrus {
            lru.allow_keys(first + count);
        }
        self.families.push(Family {
            keys: first..first + count,
            sizes,
            ttl_s,
            popularity: Zipf::new(count as u64, 0.9),
            loop_position: 0,
        });
        FamilyId(self.families.len() - 1)
    }

    fn pause(&mut self, duration_s: f64) {
        for _ in 0..8 {
            self.set_time(self.time_s + duration_s / 8.0);
            self.cache.run_background_work();
        }
    }

    fn run_for(&mut self, duration_s: f64, streams: &[Stream]) -> Counts {
        self.run_until(streams, |counts| counts.elapsed_s >= duration_s)
    }

    fn run_until(&mut self, streams: &[Stream], is_done: impl Fn(&Counts) -> bool) -> Counts {
        let began_s = self.time_s;
        let mut counts = Counts::default();
        let mut maintained_size = 0;
        let mut schedule: Vec<_> = streams.iter().map(|it| (0.5 / it.per_s, it)).collect();
        loop {
            let next = schedule.iter_mut().min_by(|a, b| a.0.total_cmp(&b.0));
            let (due_s, stream) = next.expect("a phase has a stream");
            counts.elapsed_s = *due_s;
            if is_done(&counts) {
                return counts;
            }
            self.set_time(began_s + *due_s);
            *due_s += 1.0 / stream.per_s;
            let hits_before = counts.hits;
            self.request(stream, &mut counts);
            if **stream == streams[0] {
                counts.first_stream_hits += counts.hits - hits_before;
            }
            if counts.requested_size - maintained_size > self.memory_size / MAINTENANCE_RATE {
                maintained_size = counts.requested_size;
                self.cache.run_background_work();
            }
        }
    }

    /// The share of a family's keys that is stored. This reads them all.
    fn share_left(&self, family: FamilyId) -> f64 {
        let keys = self.families[family.0].keys.clone();
        let count = keys.len();
        let found = keys.filter(|key| self.cache.is_hit(&self.name_of(*key)));
        found.count() as f64 / count as f64
    }

    const fn name_of(&self, key: usize) -> [u8; 16] {
        (self.key_prefix | key as u128).to_le_bytes()
    }

    fn set_time(&mut self, time_s: f64) {
        self.cache.pause(time_s as u32 - self.time_s as u32);
        self.time_s = time_s;
    }

    fn request(&mut self, stream: &Stream, counts: &mut Counts) {
        let family = &mut self.families[stream.family.0];
        let key = family.draw_key(stream.order, &mut self.random);
        let value_size = family.value_size(key);
        let ttl_s = family.ttl_s;
        let size = value_size + OVERHEAD;
        let reads = stream.usage != Usage::Set;
        let writes = stream.usage != Usage::Get;
        counts.lookups += u64::from(reads);
        counts.requested_size += u64::from(size);

        let name = self.name_of(key);
        if reads && self.cache.is_hit(&name) {
            counts.hits += 1;
        } else if writes {
            self.cache
                .store(&name, &VALUE[..value_size as usize], ttl_s);
            counts.written_size += u64::from(size);
        }

        let now_s = self.time_s as u32;
        let expires_at_s = match ttl_s {
            0 => u32::MAX,
            ttl_s => now_s + ttl_s,
        };
        for (lru, hits) in self.lrus.iter_mut().zip(&mut counts.lru_hits) {
            if reads && lru.get(key, now_s) {
                *hits += 1;
            } else if writes {
                lru.set(key, size, expires_at_s);
            }
        }
    }
}
