//! The workloads for a full cache, and their keys and values.

use std::io::{self, Write};

use larder::client::loadgen::random::Random;

use crate::dataset::{Items, Values, cyclic, random_bytes, real_values};

#[derive(Clone, Copy)]
enum Kind {
    /// An archive of `values.py`.
    Real(&'static str),
    /// Random bytes, between these sizes.
    Noise(usize, usize),
}

use Kind::{Noise, Real};

const SMALL: &[Kind] = &[
    Real("Django models"),
    Real("WordPress objects"),
    Real("HTML fragments"),
    Real("JSON records"),
];
const LARGE: &[Kind] = &[
    Real("large/pages"),
    Real("large/API responses"),
    Real("large/querysets"),
];
const SMALL_NOISE: &[Kind] = &[Noise(20, 1020)];

/// Total size of one kind of random values, in bytes.
const NOISE_SIZE: usize = 8 << 20;

/// An operation is a write, or a lookup together with the set that follows a miss. Counts are for 64 MiB.
pub(super) struct Workload {
    pub(super) name: &'static str,
    /// Groups of values, each with its relative share of the keys.
    kinds: &'static [(&'static [Kind], usize)],
    /// Multiplies the memory, so that large values do not replace the whole cache within a second.
    pub(super) memory_factor: u64,
    pub(super) key_count: u64,
    /// `None` if each key is used once.
    pub(super) zipf_exponent: Option<f64>,
    pub(super) write_share: f64,
    has_short_ttls: bool,
    pub(super) batch_size: usize,
    pub(super) warm_up_operations: u64,
    /// An upper limit, which leaves time for the background threads.
    pub(super) operations_per_s: u64,
    /// Options of larderd, as environment variables, which memcached ignores.
    pub(super) variables: &'static [(&'static str, &'static str)],
}

const INCOMPRESSIBLE: Workload = Workload {
    name: "small values, incompressible",
    kinds: &[(SMALL_NOISE, 1)],
    memory_factor: 1,
    key_count: 600_000,
    zipf_exponent: Some(0.9),
    write_share: 0.0,
    has_short_ttls: false,
    batch_size: 16,
    warm_up_operations: 900_000,
    operations_per_s: 100_000,
    variables: &[],
};

const SOME_LARGE: Workload = Workload {
    name: "5% large values, compressible",
    kinds: &[(SMALL, 19), (LARGE, 1)],
    warm_up_operations: 1_200_000,
    operations_per_s: 50_000,
    ..INCOMPRESSIBLE
};

const ONLY_LARGE: Workload = Workload {
    name: "only large values, compressible",
    kinds: &[(LARGE, 1)],
    key_count: 25_000,
    batch_size: 4,
    warm_up_operations: 60_000,
    operations_per_s: 5000,
    ..INCOMPRESSIBLE
};

const CHUNKS: Workload = Workload {
    name: "chunks of 200 KB, incompressible",
    kinds: &[(&[Noise(30_000, 370_000)], 1)],
    memory_factor: 4,
    key_count: 1500,
    batch_size: 2,
    warm_up_operations: 3000,
    operations_per_s: 2000,
    ..INCOMPRESSIBLE
};

pub(super) const WORKLOADS: &[Workload] = &[
    INCOMPRESSIBLE,
    Workload {
        name: "values compressed by the client",
        kinds: &[
            (&[Real("compressed by the client")], 19),
            (&[Noise(1000, 10_000)], 1),
        ],
        operations_per_s: 80_000,
        ..INCOMPRESSIBLE
    },
    Workload {
        name: "small values, compressible",
        kinds: &[(SMALL, 1)],
        key_count: 1_200_000,
        warm_up_operations: 1_800_000,
        ..INCOMPRESSIBLE
    },
    SOME_LARGE,
    ONLY_LARGE,
    Workload {
        name: "only large values, with `--compress-size-max 3k`",
        variables: &[("LARDER_COMPRESS_SIZE_MAX", "3k")],
        ..ONLY_LARGE
    },
    Workload {
        name: "70% writes, TTLs of 2 to 30 s",
        kinds: &[
            (&[Real("JSON records")], 2),
            (&[Real("Django models")], 1),
            (SMALL_NOISE, 1),
        ],
        key_count: 4_000_000,
        zipf_exponent: Some(0.7),
        write_share: 0.7,
        has_short_ttls: true,
        operations_per_s: 50_000,
        ..INCOMPRESSIBLE
    },
    Workload {
        name: "only sets of new keys, 5% large",
        kinds: &[(SMALL_NOISE, 19), (&[Noise(3500, 35_000)], 1)],
        zipf_exponent: None,
        write_share: 1.0,
        warm_up_operations: 300_000,
        operations_per_s: 40_000,
        ..INCOMPRESSIBLE
    },
    CHUNKS,
    Workload {
        name: "only sets of such chunks",
        zipf_exponent: None,
        write_share: 1.0,
        operations_per_s: 1000,
        ..CHUNKS
    },
    Workload {
        name: "thumbnails of 25 KB, incompressible",
        kinds: &[(&[Noise(4000, 46_000)], 1)],
        key_count: 15_000,
        warm_up_operations: 40_000,
        operations_per_s: 8000,
        ..CHUNKS
    },
];

impl Kind {
    fn values(self) -> io::Result<Values> {
        match self {
            Real(name) => real_values(name),
            Noise(smallest, largest) => {
                let bytes = random_bytes(NOISE_SIZE);
                let mut rest = bytes.as_slice();
                let sizes = (0..).map(|number| smallest + number * 7919 % (largest - smallest));
                let values = sizes.map_while(|size| Some(rest.split_off(..size)?.to_vec()));
                Ok(values.collect::<Vec<_>>().leak())
            }
        }
    }
}

pub(super) struct MixedItems {
    /// Each group appears as often as its share says.
    groups: Vec<Vec<Values>>,
    has_short_ttls: bool,
}

impl Workload {
    pub(super) fn items(&self) -> io::Result<MixedItems> {
        let mut groups = Vec::new();
        for (kinds, share) in self.kinds {
            let group: io::Result<Vec<_>> = kinds.iter().map(|kind| kind.values()).collect();
            groups.extend(std::iter::repeat_n(group?, *share));
        }
        Ok(MixedItems {
            groups,
            has_short_ttls: self.has_short_ttls,
        })
    }
}

impl Items for MixedItems {
    fn write_key(&self, number: u64, out: &mut Vec<u8>) {
        write!(out, "app:object:{number:014}").expect("a vector takes any bytes");
    }

    fn value(&self, number: u64) -> &[u8] {
        let mut random = Random::new(number);
        let group = cyclic(&self.groups, number);
        let values = cyclic(group, random.draw());
        cyclic(values, random.draw()).as_slice()
    }

    fn ttl_s(&self, number: u64) -> u32 {
        if self.has_short_ttls {
            2 + (number % 29) as u32
        } else {
            0
        }
    }
}
