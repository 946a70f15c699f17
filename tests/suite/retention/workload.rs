//! Workloads: groups of keys that behave alike, and phases that mix the groups.

use crate::support::random::SeededRandom;

/// The largest value, which is within the default item size limit.
pub(super) const VALUE_SIZE_MAX: usize = 1_000_000;

/// What clients do with the keys of a group.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Usage {
    /// Each key is written once.
    Stream,
    /// Each key is written once, and read this many times when the group has advanced by its span.
    ReadLater(usize),
    /// Each key is written once, and deleted when the group has advanced by its span.
    Churn,
    /// A fixed set of keys that are only written.
    Rewrite,
    /// A fixed set of keys that are read, and stored after a miss.
    Lookup,
    /// A fixed set of keys that are written after every read.
    Session,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Content {
    Noise,
    Json,
    /// One repeated byte, which compresses to almost nothing.
    Blank,
    /// Large values of this content shrink to about 40%.
    Html,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Group {
    pub(super) usage: Usage,
    pub(super) size: usize,
    /// Value sizes range from `size / spread` to `size * spread`.
    pub(super) spread: f64,
    pub(super) content: Content,
    /// A share of the memory limit, see [`Usage`].
    pub(super) span: f64,
    /// The higher this exponent, the more requests go to the first keys of a fixed set.
    pub(super) skew: i32,
    /// Zero means that the items do not expire. A read renews the TTL.
    pub(super) ttl_s: u32,
}

impl Group {
    pub(super) const fn new(usage: Usage, size: usize, span: f64) -> Self {
        Self {
            usage,
            size,
            spread: 1.0,
            content: Content::Noise,
            span,
            skew: 1,
            ttl_s: 0,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Flash {
    /// Items up to this size stay in memory.
    pub(super) item_size: u32,
    /// The share of the memory that stubs take before the first phase, and the size of their keys.
    pub(super) stub_share: f64,
    pub(super) key_size: usize,
}

/// How the device of the flash tier keeps up with the clients.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Device {
    Fast,
    /// It takes an eighth of the traffic.
    Slow,
    /// It takes nothing, but has not failed.
    Stalled,
    Failed,
}

#[derive(Clone, Debug)]
pub(super) struct Phase {
    /// The share of each group in the traffic, by bytes.
    pub(super) weights: Vec<f64>,
    /// The traffic, as a multiple of the memory limit.
    pub(super) volume: f64,
    /// Seconds that traffic of the size of the memory limit takes. With zero, the clock stands still.
    pub(super) pace_s: u32,
    /// Seconds without requests before the phase.
    pub(super) pause_s: u32,
    pub(super) device: Device,
}

impl Phase {
    pub(super) fn new(weights: &[f64], volume: f64, pace_s: u32) -> Self {
        Self {
            weights: weights.to_vec(),
            volume,
            pace_s,
            pause_s: 0,
            device: Device::Fast,
        }
    }
}

/// The eviction policies for which the rule holds.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Policy {
    Segmented,
    Flat,
    S3Fifo,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) megabytes: usize,
    pub(super) shards: usize,
    pub(super) arenas: usize,
}

impl Layout {
    pub(super) const fn new(megabytes: usize, shards: usize) -> Self {
        Self {
            megabytes,
            shards,
            arenas: 1,
        }
    }

    /// The memory limit to start with, in MiB. It determines the number of shards and arenas, and is then changed to
    /// the real one.
    pub(super) fn first_megabytes(self) -> usize {
        match (self.shards, self.arenas) {
            (1, _) => self.megabytes.min(32),
            (shards, 1) => self.megabytes.max(32 * shards),
            (_, arenas) => 4096 * arenas,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Workload {
    pub(super) seed: u64,
    pub(super) layout: Layout,
    pub(super) policy: Policy,
    pub(super) flash: Option<Flash>,
    pub(super) groups: Vec<Group>,
    pub(super) phases: Vec<Phase>,
}

impl Workload {
    pub(super) fn new(layout: Layout, groups: &[Group], phases: &[Phase]) -> Self {
        Self {
            seed: 0,
            layout,
            policy: Policy::Segmented,
            flash: None,
            groups: groups.to_vec(),
            phases: phases.to_vec(),
        }
    }

    /// A workload with one of these layouts. The first group fills the cache in the first phase.
    pub(super) fn random(seed: u64, layouts: &[Layout]) -> Self {
        let random = &mut SeededRandom::from_seed(seed);
        let group_count = 2 + random.below(4);
        let mut groups = vec![filling_group(random)];
        groups.extend((1..group_count).map(|_| random_group(random)));
        let phase_count = 3 + random.below(3);
        let mut phases: Vec<_> = (0..phase_count)
            .map(|_| random_phase(random, group_count))
            .collect();
        phases[0].weights[0] = 2.0;
        phases[0].volume = 1.6;
        let policy = match random.below(8) {
            0 => Policy::Flat,
            1 => Policy::S3Fifo,
            _ => Policy::Segmented,
        };
        Self {
            seed,
            layout: one_of(random, layouts),
            policy,
            flash: None,
            groups,
            phases,
        }
    }

    /// Like [`Self::random`], but in each phase the cache turns over in a second, or while the clock stands still.
    pub(super) fn at_full_speed(seed: u64, layouts: &[Layout]) -> Self {
        let mut workload = Self::random(seed, layouts);
        let random = &mut SeededRandom::from_seed(seed.rotate_left(16));
        for phase in &mut workload.phases {
            phase.pace_s = one_of(random, &[0, 1]);
        }
        workload
    }

    /// Like [`Self::random`], but every other group has large compressible values, including the one that fills the
    /// cache.
    pub(super) fn with_large_values(seed: u64, layouts: &[Layout]) -> Self {
        let mut workload = Self::random(seed, layouts);
        let random = &mut SeededRandom::from_seed(seed.rotate_left(32));
        for group in workload.groups.iter_mut().step_by(2) {
            group.content = Content::Html;
            group.size = whole(logarithmic(random, 4000.0, 300_000.0));
        }
        workload.phases[0].volume = 3.5;
        workload
    }

    /// Like [`Self::random`], but with a flash tier. The second group has items around the size from which they move.
    pub(super) fn with_flash(seed: u64, layouts: &[Layout]) -> Self {
        use Device::{Failed, Fast, Slow, Stalled};
        let mut workload = Self::random(seed, layouts);
        let random = &mut SeededRandom::from_seed(seed.rotate_left(32));
        let item_size = one_of(random, &[512, 512, 2000, 8000]);
        workload.flash = Some(Flash {
            item_size,
            stub_share: one_of(random, &[0.0, 0.3, 1.1, 1.1]),
            key_size: one_of(random, &[40, 120, 220]),
        });
        workload.groups[1].size = whole(logarithmic(random, 200.0, item_size.into()));
        for phase in &mut workload.phases {
            phase.device = one_of(random, &[Fast, Fast, Fast, Slow, Stalled, Failed]);
        }
        // A burst may evict all values that can move, so the search needs others to check.
        if matches!(workload.phases[0].device, Slow | Stalled) {
            workload.groups.push(Group::new(Usage::Session, 330, 0.1));
            for phase in &mut workload.phases {
                phase.weights.push(0.1);
            }
        }
        workload
    }
}

fn filling_group(random: &mut SeededRandom) -> Group {
    let mut group = Group {
        usage: one_of(
            random,
            &[Usage::Stream, Usage::ReadLater(1), Usage::ReadLater(3)],
        ),
        size: whole(logarithmic(random, 400.0, 100_000.0)),
        span: logarithmic(random, 0.002, 0.2),
        ttl_s: one_of(random, &[0, 7200]),
        ..random_group(random)
    };
    // Large values with the other contents shrink too much to fill the cache.
    if group.size > 3 << 10 {
        group.content = Content::Noise;
    }
    group
}

fn random_group(random: &mut SeededRandom) -> Group {
    use Content::{Blank, Json, Noise};
    use Usage::{Churn, Lookup, ReadLater, Rewrite, Session, Stream};
    let reads = one_of(random, &[1, 1, 3]);
    let usages = [
        Stream,
        ReadLater(reads),
        Churn,
        Rewrite,
        Lookup,
        Lookup,
        Session,
    ];
    let usage = one_of(random, &usages);
    let size_max = one_of(random, &[8000, VALUE_SIZE_MAX]);
    let span_max = match usage {
        Lookup | Session => 3.0,
        _ => 0.2,
    };
    Group {
        usage,
        size: whole(logarithmic(random, 10.0, size_max as f64)),
        spread: one_of(random, &[1.0, 1.3, 3.0]),
        content: one_of(random, &[Noise, Noise, Json, Json, Blank]),
        span: logarithmic(random, 0.002, span_max),
        skew: one_of(random, &[1, 3]),
        ttl_s: one_of(random, &[0, 0, 0, 7200, 7200, 20]),
    }
}

/// Files and peers get idle times in seconds, so this pace is slow enough for workloads that restore or move the cache.
fn random_phase(random: &mut SeededRandom, group_count: usize) -> Phase {
    let certain = random.below(group_count);
    let weight = |group| match group == certain || random.below(2) == 0 {
        true => logarithmic(random, 0.03, 1.0),
        false => 0.0,
    };
    Phase {
        weights: (0..group_count).map(weight).collect(),
        volume: logarithmic(random, 0.2, 2.5),
        pace_s: one_of(random, &[10, 10, 30, 30, 300]),
        pause_s: one_of(random, &[0, 0, 0, 5, 600]),
        device: Device::Fast,
    }
}

fn one_of<T: Copy>(random: &mut SeededRandom, choices: &[T]) -> T {
    choices[random.below(choices.len())]
}

/// A number from 0 up to 1.
pub(super) fn fraction(random: &mut SeededRandom) -> f64 {
    const STEPS: usize = 1 << 30;
    random.below(STEPS) as f64 / STEPS as f64
}

/// A number between the bounds whose logarithm is uniformly distributed.
pub(super) fn logarithmic(random: &mut SeededRandom, low: f64, high: f64) -> f64 {
    low * (high / low).powf(fraction(random))
}

#[expect(clippy::cast_possible_truncation, reason = "rounds down")]
pub(super) fn whole(number: f64) -> usize {
    number as usize
}
