//! Workloads of large values that replace the whole cache. Each runs at two rates, which should give the same hits.

use std::io;

use larder::client::loadgen::random::{Random, Zipf};

use crate::in_process::InProcess;
use crate::mix_values::noise;
use crate::replay::{Cache, Item};

const MEMORY_MIB: u32 = 64;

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

const ROWS_AND_PAGES: TurnoverLoad = TurnoverLoad {
    name: "rows and large pages",
    kinds: &[(90, 200.0, 1000.0), (10, 50_000.0, 400_000.0)],
    key_count: 60_000,
    lookup_count: 200_000,
    pause_s: 0,
};

pub(crate) const TURNOVER_LOADS: &[TurnoverLoad] = &[
    TurnoverLoad {
        name: "256 B to 512 KB",
        kinds: &[(100, 256.0, 524_288.0)],
        key_count: 20_000,
        lookup_count: 120_000,
        pause_s: 0,
    },
    ROWS_AND_PAGES,
    TurnoverLoad {
        name: "rows and large pages after a quiet night",
        pause_s: 8 * 3600,
        ..ROWS_AND_PAGES
    },
];

impl TurnoverLoad {
    /// Runs the workload on a new store, and returns its hit ratio.
    pub(crate) fn run(&self, turnover_s: f64) -> io::Result<f64> {
        let mut cache = InProcess::new(&["-m", &MEMORY_MIB.to_string()])?;
        let popularity = Zipf::new(self.key_count, EXPONENT);
        let mut random = Random::new(1);
        let size_per_s = f64::from(MEMORY_MIB << 20) / turnover_s;
        let mut stored_size = 0.0;
        let mut missed = Vec::new();
        let mut counted_misses = 0;
        let half = self.lookup_count / 2;
        for lookup in 0..self.lookup_count {
            if lookup == half {
                cache.pause(self.pause_s);
            }
            let item = Item {
                number: popularity.draw(&mut random),
                key_size: 20,
                value_size: 0,
                ttl_s: 0,
            };
            missed.clear();
            cache.get(&[item], &mut missed)?;
            if missed.is_empty() {
                continue;
            }
            counted_misses += usize::from(lookup >= half);
            let mut key = Vec::new();
            item.write_key(&mut key);
            let value = noise(0, self.value_size(item.number));
            cache.store(&key, value, 0);
            cache.end_batch();
            stored_size += value.len() as f64;
            while stored_size >= size_per_s {
                stored_size -= size_per_s;
                cache.tick()?;
            }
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
