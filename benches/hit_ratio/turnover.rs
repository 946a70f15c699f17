//! Workloads of large values that replace the whole cache. Their hits should not depend on how fast they do.

use std::io;

use larder::client::loadgen::random::{Random, Zipf};

use crate::in_process::InProcess;
use crate::replay::{Cache, Item};

pub(crate) const MEMORY_MIB: u32 = 64;

const EXPONENT: f64 = 0.9;

/// The seconds in which clients store as much as the memory limit.
pub(crate) const TURNOVERS_S: [f64; 2] = [0.3, 100.0];

/// A kind of value: its share of the keys in percent, and its smallest and largest size.
type ValueKind = (u64, f64, f64);

#[derive(Clone, Copy, Debug)]
pub(crate) struct TurnoverLoad {
    pub(crate) name: &'static str,
    kinds: &'static [ValueKind],
    key_count: u64,
    /// Hits are counted in the second half.
    lookup_count: usize,
    /// Seconds without requests before the second half.
    pause_s: u32,
}

const ALL_SIZES: TurnoverLoad = TurnoverLoad {
    name: "256 B to 512 KB",
    kinds: &[(100, 256.0, 524_288.0)],
    key_count: 20_000,
    lookup_count: 120_000,
    pause_s: 0,
};

const ROWS_AND_PAGES: TurnoverLoad = TurnoverLoad {
    name: "rows and large pages",
    kinds: &[(90, 200.0, 1000.0), (10, 50_000.0, 400_000.0)],
    key_count: 60_000,
    lookup_count: 200_000,
    pause_s: 0,
};

/// The rows of `recorded.txt`.
pub(crate) const TURNOVER_LOADS: &[TurnoverLoad] = &[
    ALL_SIZES,
    ROWS_AND_PAGES,
    TurnoverLoad {
        name: "rows and large pages after a quiet night",
        pause_s: 8 * 3600,
        ..ROWS_AND_PAGES
    },
];

/// The rows of `docs/performance.md`. They run in real time, so none has a pause.
pub(crate) const PUBLISHED_LOADS: &[TurnoverLoad] = &[
    ROWS_AND_PAGES,
    ALL_SIZES,
    TurnoverLoad {
        name: "80 to 400 KB",
        kinds: &[(100, 80_000.0, 400_000.0)],
        key_count: 1500,
        lookup_count: 24_000,
        pause_s: 0,
    },
    TurnoverLoad {
        name: "500 KB",
        kinds: &[(100, 500_000.0, 500_000.0)],
        key_count: 600,
        lookup_count: 12_000,
        pause_s: 0,
    },
];

impl TurnoverLoad {
    /// Runs the workload on a new store, and returns its hit ratio.
    pub(crate) fn run(&self, turnover_s: f64) -> io::Result<f64> {
        let size_per_s = f64::from(MEMORY_MIB << 20) / turnover_s;
        let mut stored_size = 0.0;
        self.send(
            &mut InProcess::new(&["-m", &MEMORY_MIB.to_string()])?,
            |cache| cache.pause(self.pause_s),
            |cache, size| {
                stored_size += size as f64;
                while stored_size >= size_per_s {
                    stored_size -= size_per_s;
                    cache.tick()?;
                }
                Ok(())
            },
        )
    }

    /// Sends the requests one at a time, and returns the hit ratio. `after_set` gets the size of each stored value.
    pub(crate) fn send<C: Cache>(
        &self,
        cache: &mut C,
        halfway: impl Fn(&mut C),
        mut after_set: impl FnMut(&mut C, usize) -> io::Result<()>,
    ) -> io::Result<f64> {
        let popularity = Zipf::new(self.key_count, EXPONENT);
        let mut random = Random::new(1);
        let mut missed = Vec::new();
        let mut counted_misses = 0;
        let half = self.lookup_count / 2;
        for lookup in 0..self.lookup_count {
            if lookup == half {
                halfway(cache);
            }
            let number = popularity.draw(&mut random);
            let item = Item {
                number,
                key_size: 20,
                value_size: self.value_size(number),
                ttl_s: 0,
            };
            missed.clear();
            cache.get(&[item], &mut missed)?;
            if missed.is_empty() {
                continue;
            }
            counted_misses += usize::from(lookup >= half);
            cache.set(&missed)?;
            after_set(cache, item.value_size)?;
        }
        Ok(1.0 - counted_misses as f64 / half as f64)
    }

    /// Within a kind, the logarithm of the size is uniform.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the size is positive and small"
    )]
    fn value_size(&self, number: u64) -> usize {
        let mut random = Random::new(number ^ 0x7369_7a65_0000);
        let mut drawn = random.below(100);
        for (share, smallest, largest) in self.kinds {
            if drawn < *share {
                return (smallest * (largest / smallest).powf(random.fraction())) as usize;
            }
            drawn -= share;
        }
        unreachable!("the shares add up to 100")
    }
}
