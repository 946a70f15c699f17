//! Runs a workload against a cache and against the oracle, and finds the items that only the oracle has kept.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write;
use std::sync::LazyLock;

use super::oracle::{Entry, ExactLru, Key};
use super::workload::{
    Content, Device, Flash, Phase, Usage, VALUE_SIZE_MAX, Workload, fraction, logarithmic, whole,
};
use crate::support::random::SeededRandom;
use crate::support::values::document;

/// What the rule counts for an item besides its value: a key of ten bytes, and 60 bytes of overhead.
const OVERHEAD: usize = 10 + 60;

/// Request batches per group in traffic of the size of the memory limit.
const STEPS: u32 = 64;

/// The items of the oracle are looked up after this many steps, and at the end of a phase.
const PROBE_INTERVAL: usize = 6;

/// Items of each group that are looked up at a time.
const PROBED_ITEMS_MAX: usize = 100;

/// A group has at most one request per this many bytes of the memory limit in a phase, which bounds the run time.
const MEMORY_PER_REQUEST: f64 = 300.0;

/// The number of different value sizes in a group.
const SIZE_COUNT: usize = 251;

/// Values start at different offsets below this one in the text of their content.
const OFFSET_MAX: usize = 400_000;

/// The texts that values are cut from, in the order of [`Content`].
static CONTENTS: LazyLock<[Vec<u8>; 4]> = LazyLock::new(|| {
    const SIZE: usize = OFFSET_MAX + VALUE_SIZE_MAX;
    let mut random = SeededRandom::from_seed(1);
    let noise = (0..SIZE).map(|_| random.below(256).to_le_bytes()[0]);
    let noise = noise.collect();
    let mut json = String::new();
    while json.len() < SIZE {
        let [id, price] = [100_000, 1000].map(|bound| random.below(bound));
        let color = random.of(&["amber", "indigo", "olive", "scarlet"]);
        let fields = r#""state": "in stock", "currency": "EUR", "shipping": "standard""#;
        let row = format!(r#""id": {id}, "color": "{color}", "price": {price}, {fields}"#);
        write!(json, "{{{row}}}, ").expect("a string grows");
    }
    [
        noise,
        json.into_bytes(),
        vec![b'x'; SIZE],
        document(0, SIZE).into(),
    ]
});

/// The cache under test.
pub(super) trait Cache {
    fn set(&mut self, items: &[(String, &[u8])], ttl_s: u32);
    /// Reads the items, and renews their TTL unless it is zero. Returns whether each was found.
    fn get(&mut self, keys: &[String], ttl_s: u32) -> Vec<bool>;
    /// Returns whether each item is present, without using it.
    fn peek(&mut self, keys: &[String]) -> Vec<bool>;
    fn delete(&mut self, keys: &[String]);
    /// Moves the clock, and gives background work a turn.
    fn advance(&mut self, seconds: u32);
    /// Only the simulated store has a flash tier.
    fn set_device(&mut self, device: Device) {
        assert_eq!(device, Device::Fast);
    }
}

/// The rule must hold for each kind of item by itself.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Kind {
    phase: usize,
    group: usize,
    /// Values of one kind have from this many bytes up to four times as many.
    size_min: usize,
}

/// Lookups of items that the oracle held.
#[derive(Debug, Default)]
struct Checks {
    count: usize,
    missed: Vec<Key>,
}

impl Checks {
    /// Whether more than 1% have missed. In a small sample, one or two keys must account for a tenth.
    fn have_failed(&self) -> bool {
        let keys: HashSet<_> = self.missed.iter().collect();
        let missed = self.missed.len();
        100 * missed > self.count && (keys.len() >= 3 || 10 * missed >= self.count)
    }
}

/// The progress of a group.
struct GroupState {
    sizes: Vec<usize>,
    mean_size: f64,
    /// The span of the group, in keys.
    span: usize,
    written: usize,
    /// The fraction of a request that the last step has left over.
    owed: f64,
}

struct Search<'a, C> {
    workload: &'a Workload,
    cache: &'a mut C,
    oracle: ExactLru,
    random: SeededRandom,
    groups: Vec<GroupState>,
    phase: usize,
    clock_s: u32,
    /// The last second in which the traffic has outrun a flash device that works.
    outrun_at_s: Option<u32>,
    checks: BTreeMap<Kind, Checks>,
}

/// Runs the workload. Returns a line for each kind of item that breaks the rule.
pub(super) fn violations(workload: &Workload, cache: &mut impl Cache) -> Vec<String> {
    violations_across(workload, cache, |_, _| ())
}

/// Like [`violations`], with an event between each two phases.
pub(super) fn violations_across<C: Cache>(
    workload: &Workload,
    cache: &mut C,
    event: fn(&mut C, &Workload),
) -> Vec<String> {
    let mut search = Search::new(workload, cache);
    for (number, phase) in workload.phases.iter().enumerate() {
        if number > 0 {
            event(search.cache, workload);
        }
        search.phase = number;
        search.run(phase);
    }
    assert!(!search.checks.is_empty(), "nothing was checked");
    let checks = search.checks.iter();
    checks
        .filter(|(_, checks)| checks.have_failed())
        .map(|(kind, checks)| format!("{kind:?}: {} of {}", checks.missed.len(), checks.count))
        .collect()
}

fn name(key: &Key) -> String {
    format!("g{}:{:07}", key.group, key.number)
}

fn names(keys: &[Key]) -> Vec<String> {
    keys.iter().map(name).collect()
}

impl<'a, C: Cache> Search<'a, C> {
    fn new(workload: &'a Workload, cache: &'a mut C) -> Self {
        let memory = workload.layout.megabytes << 20;
        let size_max = VALUE_SIZE_MAX.min(memory / 8);
        let mut random = SeededRandom::from_seed(!workload.seed);
        let groups = workload.groups.iter().map(|group| {
            let size = group.size as f64;
            let sizes: Vec<usize> = (0..SIZE_COUNT)
                .map(|_| logarithmic(&mut random, size / group.spread, size * group.spread))
                .map(|size| whole(size).clamp(10, size_max))
                .collect();
            let mean_size = (sizes.iter().sum::<usize>() / SIZE_COUNT + OVERHEAD) as f64;
            GroupState {
                sizes,
                mean_size,
                span: whole(group.span * memory as f64 / mean_size).max(1),
                written: 0,
                owed: 0.0,
            }
        });
        Self {
            groups: groups.collect(),
            workload,
            cache,
            oracle: ExactLru::new(memory / 2),
            random,
            phase: 0,
            clock_s: 0,
            outrun_at_s: None,
            checks: BTreeMap::new(),
        }
    }

    fn run(&mut self, phase: &Phase) {
        self.advance(phase.pause_s);
        self.cache.set_device(phase.device);
        let memory = (self.workload.layout.megabytes << 20) as f64;
        let steps = whole(phase.volume * f64::from(STEPS)).max(1);
        let step_size = memory / f64::from(STEPS) / phase.weights.iter().sum::<f64>();
        let requests_max = memory / MEMORY_PER_REQUEST / steps as f64;
        let mut elapsed = 0;
        for step in 1..=steps {
            if matches!(phase.device, Device::Slow | Device::Stalled) {
                self.outrun_at_s = Some(self.clock_s);
            }
            for (group, weight) in phase.weights.iter().enumerate() {
                let state = &mut self.groups[group];
                state.owed += requests_max.min(step_size * weight / state.mean_size);
                let count = whole(state.owed);
                state.owed = state.owed.fract();
                self.request(group, count);
            }
            elapsed += phase.pace_s;
            self.advance(elapsed / STEPS);
            elapsed %= STEPS;
            if step % PROBE_INTERVAL == 0 || step == steps {
                self.probe();
            }
        }
    }

    fn advance(&mut self, seconds: u32) {
        self.clock_s += seconds;
        self.cache.advance(seconds);
    }

    fn request(&mut self, group: usize, count: usize) {
        let usage = self.workload.groups[group].usage;
        if matches!(usage, Usage::Rewrite | Usage::Lookup | Usage::Session) {
            let keys = self.draw_keys(group, count);
            if usage != Usage::Rewrite {
                self.read(&keys);
            }
            if usage != Usage::Lookup {
                self.write(&keys);
            }
            return;
        }
        let state = &mut self.groups[group];
        let numbers = state.written..state.written + count;
        state.written = numbers.end;
        let key = |number| Key { group, number };
        let due = numbers.clone().filter_map(|n| n.checked_sub(state.span));
        let due: Vec<Key> = due.map(key).collect();
        self.write(&numbers.map(key).collect::<Vec<_>>());
        match usage {
            Usage::ReadLater(reads) => (0..reads).for_each(|_| self.read(&due)),
            Usage::Churn => {
                self.cache.delete(&names(&due));
                due.iter().for_each(|key| self.oracle.remove(*key));
            }
            _ => {}
        }
    }

    /// Up to `count` different keys of a group with a fixed set.
    fn draw_keys(&mut self, group: usize, count: usize) -> Vec<Key> {
        let span = self.groups[group].span as f64;
        let skew = self.workload.groups[group].skew;
        let mut seen = HashSet::new();
        (0..count)
            .map(|_| whole(span * fraction(&mut self.random).powi(skew)))
            .filter(|number| seen.insert(*number))
            .map(|number| Key { group, number })
            .collect()
    }

    fn value_size(&self, key: Key) -> usize {
        self.groups[key.group].sizes[key.number % SIZE_COUNT]
    }

    fn write(&mut self, keys: &[Key]) {
        self.store(keys);
        self.record_uses(keys);
    }

    /// Stores items of one group in the cache only.
    fn store(&mut self, keys: &[Key]) {
        let Some(first) = keys.first() else { return };
        let group = self.workload.groups[first.group];
        let content = match group.content {
            Content::Noise => &CONTENTS[0],
            Content::Json => &CONTENTS[1],
            Content::Blank => &CONTENTS[2],
            Content::Html => &CONTENTS[3],
        };
        let item = |key: &Key| {
            let value = &content[key.number * 7919 % OFFSET_MAX..];
            (name(key), &value[..self.value_size(*key)])
        };
        let items: Vec<_> = keys.iter().map(item).collect();
        self.cache.set(&items, group.ttl_s);
    }

    /// Reads items of one group, and stores those that are missing.
    fn read(&mut self, keys: &[Key]) {
        let Some(first) = keys.first() else { return };
        let ttl_s = self.workload.groups[first.group].ttl_s;
        let found = self.cache.get(&names(keys), ttl_s);
        self.check(keys, &found);
        let missed = keys.iter().zip(found).filter(|(_, is_found)| !is_found);
        self.store(&missed.map(|(key, _)| *key).collect::<Vec<_>>());
        self.record_uses(keys);
    }

    fn record_uses(&mut self, keys: &[Key]) {
        for &key in keys {
            self.oracle.insert(Entry {
                key,
                size: self.value_size(key) + OVERHEAD,
                used_at_s: self.clock_s,
            });
        }
    }

    /// Looks up an even sample of the items that the oracle holds.
    fn probe(&mut self) {
        let mut by_group = vec![Vec::new(); self.groups.len()];
        for entry in self.oracle.entries() {
            by_group[entry.key.group].push(entry.key);
        }
        for keys in by_group {
            let stride = keys.len().div_ceil(PROBED_ITEMS_MAX).max(1);
            let keys: Vec<Key> = keys.into_iter().step_by(stride).collect();
            let found = self.cache.peek(&names(&keys));
            self.check(&keys, &found);
        }
    }

    /// The rule's exception: a burst may have evicted this value while it was waiting for the flash writer.
    fn was_in_burst(&self, entry: Entry) -> bool {
        // The size of an item's slab class decides whether it moves, and that is up to a quarter larger.
        let moves = |flash: Flash| entry.size * 5 / 4 > flash.item_size as usize;
        self.workload.flash.is_some_and(moves) && Some(entry.used_at_s) <= self.outrun_at_s
    }

    fn check(&mut self, keys: &[Key], found: &[bool]) {
        assert_eq!(keys.len(), found.len());
        for (&key, is_found) in keys.iter().zip(found) {
            let ttl_s = self.workload.groups[key.group].ttl_s;
            let is_live = |entry: Entry| ttl_s == 0 || self.clock_s + 1 < entry.used_at_s + ttl_s;
            let is_promised = |entry| is_live(entry) && !self.was_in_burst(entry);
            if !self.oracle.get(key).is_some_and(is_promised) {
                continue;
            }
            let kind = Kind {
                phase: self.phase,
                group: key.group,
                size_min: 1 << (self.value_size(key).ilog2() & !1),
            };
            let checks = self.checks.entry(kind).or_default();
            checks.count += 1;
            if !is_found {
                checks.missed.push(key);
            }
        }
    }
}
