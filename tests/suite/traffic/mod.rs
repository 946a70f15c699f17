//! Random traffic: many clients with different protocols and speeds; every reply is checked.
//!
//! There are two workloads. Mixed traffic has short-lived clients, popular keys, values up to the item size limit and
//! administrative commands, and runs against many options. Cold traffic has the normal state of a production server:
//! default options and a full cache whose items are compressed when a request arrives.
//!
//! ```text
//! run         starts the server and the threads with clients, and checks its memory
//! connection  one client: requests, speed, disconnect
//! datagrams   one client over UDP
//! tls         the stream of a client with TLS
//! generate    random requests, independent of the protocol
//! cold        requests for cold, compressed items
//! coverage    proof that cold traffic met a full, compressing cache
//! text, meta, binary, admin    encode requests and decode replies
//! pending     requests that wait for their reply
//! expected    possible values of each key after the replies so far
//! value       values that contain their key, version, size and position
//! corpus      realistic text for values
//! ```
//!
//! A failure prints its setting and seed as `LARDER_CASE` and `LARDER_SEED`. With the same `LARDER_SCALE`, these
//! variables repeat the requests; only their interleaving differs.

mod admin;
mod binary;
mod cold;
mod connection;
mod corpus;
mod coverage;
mod datagrams;
mod expected;
mod generate;
mod meta;
mod pending;
mod run;
mod text;
mod tls;
mod value;

use crate::support::scale::{chosen_seed, everyday_or, scaled};
use crate::support::tier::skip;
use std::time::{Duration, Instant};

use cold::Profile;
use run::Limit;

/// Maximum time for one setting and seed, in seconds. After that the next seed is more likely to find a bug.
const SEED_SECONDS_MAX: u64 = 60;

/// A command on large values counts as this many, because it takes that much longer.
const LARGE_COMMAND_WEIGHT: u64 = 30;

/// Maximum number of commands for one setting and seed.
const SEED_COMMANDS_MAX: u64 = 10_000_000;

/// Clients of cold traffic. A third of them use the binary protocol, the others mix text and meta commands.
const COLD_CLIENT_COUNT: usize = 6;

#[derive(Clone, Copy, Eq, PartialEq)]
enum Workload {
    Mixed,
    Cold(Profile),
}

struct Setting {
    workload: Workload,
    name: &'static str,
    flags: &'static str,
    /// Relative share of the time.
    share: u32,
    seed: u64,
    has_tls: bool,
}

const fn setting(share: u32, seed: u64, name: &'static str, flags: &'static str) -> Setting {
    Setting {
        workload: Workload::Mixed,
        name,
        flags,
        share,
        seed,
        has_tls: false,
    }
}

const fn cold_setting(profile: Profile, name: &'static str, flags: &'static str) -> Setting {
    Setting {
        workload: Workload::Cold(profile),
        ..setting(1, 1, name, flags)
    }
}

/// The settings with larger shares, with these seeds, found corrupted memory and duplicate replies.
const SETTINGS: &[Setting] = &[
    setting(3, 1, "small", "-m 24"),
    setting(3, 3, "no-evictions", "-m 32 -M"),
    setting(1, 3, "noeviction", "-m 32 --lru-policy=noeviction"),
    setting(3, 2, "items-10k", "-m 32 -I 10k"),
    setting(5, 2, "items-4m", "-m 64 -I 4m"),
    // Blocked clients queue whole values, and by default the queues may take several times the memory that a run
    // allows.
    setting(5, 1, "items-16m", "-m 64 -I 16m -o read_buf_mem_limit=24"),
    setting(1, 1, "factor-1.05", "-m 64 -f 1.05"),
    setting(1, 1, "factor-10", "-m 64 -f 10"),
    setting(
        1,
        1,
        "sizes",
        "-m 64 -o slab_sizes=100-1000-1016-30000-500000",
    ),
    setting(1, 1, "memory-file", "-m 32 -e FOLDER/memory"),
    setting(
        1,
        1,
        "snapshot",
        "-m 32 --snapshot FOLDER/snapshot -o snapshot_interval=1",
    ),
    setting(
        3,
        1,
        "flash",
        "-m 32 -e FOLDER/memory -o ext_page_size=2,ext_item_age=0,ext_recache_rate=10,ext_path=FOLDER/flash:32m",
    ),
    setting(
        1,
        1,
        "flash-files",
        "-m 24 -o ext_page_size=2,ext_item_age=0,ext_max_frag=0.95,ext_path=FOLDER/flash:24m,\
         ext_path=FOLDER/second:6m:compact",
    ),
    setting(
        2,
        1,
        "both-files",
        "-m 24 -e FOLDER/memory --snapshot FOLDER/snapshot -o snapshot_interval=1",
    ),
    setting(1, 1, "no-compress", "-m 24 -o no_compress"),
    setting(1, 1, "s3fifo", "-m 32 --lru-policy s3fifo"),
    setting(1, 1, "volatile-ttl", "-m 32 --lru-policy volatile-ttl"),
    setting(1, 1, "flat", "-m 32 -o no_lru_maintainer,no_lru_crawler"),
    setting(1, 1, "no-cas", "-m 32 -C -o temporary_ttl=5"),
    setting(1, 1, "tls", "-m 24").with_tls(),
    // In ascending order of memory. The fewer pages a cache has, the more often a request needs an item in the page
    // that is being moved.
    cold_setting(Profile::MEDIUM_VALUES, "cold", "-m 4"),
    cold_setting(Profile::ALL_VALUES, "cold-8m", "-m 8"),
    cold_setting(Profile::ALL_VALUES, "cold-64m", "-m 64"),
    cold_setting(Profile::ALL_VALUES, "cold-128m", "-m 128"),
    cold_setting(Profile::LARGE_VALUES, "cold-large", "-m 4"),
    cold_setting(Profile::LARGE_VALUES, "cold-large-tls", "-m 4").with_tls(),
    cold_setting(Profile::LARGE_VALUES, "cold-large-64m", "-m 64"),
];

impl Setting {
    const fn with_tls(self) -> Self {
        Self {
            has_tls: true,
            ..self
        }
    }

    fn flag(&self, name: &str) -> Option<&str> {
        let mut words = self.flags.split(' ').skip_while(|word| *word != name);
        words.nth(1)
    }

    fn memory_mib(&self) -> usize {
        let text = self.flag("-m").expect("every setting has a limit");
        text.parse().expect("a number")
    }

    fn item_size_max(&self) -> usize {
        let text = self.flag("-I").unwrap_or("1m");
        let (digits, unit) = text.split_at(text.len() - 1);
        let shift = if unit == "k" { 10 } else { 20 };
        digits.parse::<usize>().expect("a number") << shift
    }

    fn is_cold(&self) -> bool {
        self.workload != Workload::Mixed
    }

    fn has_large_values(&self) -> bool {
        self.workload == Workload::Cold(Profile::LARGE_VALUES)
    }

    /// Bytes of values that one client of cold traffic addresses. Together they are about what fits when compressed.
    fn window_size(&self) -> usize {
        (self.memory_mib() << 20) / COLD_CLIENT_COUNT
    }

    /// Commands below which a run says little: the contents of the cache should be replaced a few times.
    fn commands_min(&self) -> u64 {
        self.memory_mib() as u64 * 25_000
    }

    fn has_cas(&self) -> bool {
        !self.flags.contains("-C")
    }
}

/// Those of the matching settings that should run.
fn selected(matches: fn(&Setting) -> bool) -> Vec<&'static Setting> {
    let settings = SETTINGS.iter().filter(|setting| matches(setting));
    let Ok(name) = std::env::var("LARDER_CASE") else {
        return settings.collect();
    };
    assert!(
        SETTINGS.iter().any(|setting| setting.name == name),
        "no setting is named {name}"
    );
    settings.filter(|setting| setting.name == name).collect()
}

/// Panics with the variables that repeat the run if it fails.
fn run_setting(setting: &Setting, seed: u64, limit: Limit) {
    let (name, flags, started) = (setting.name, setting.flags, Instant::now());
    let result = run::run(setting, seed, limit);
    let time = started.elapsed();
    match result {
        Ok(report) => println!("{name}:{seed}: {time:.1?}, {report}"),
        Err(cause) => {
            panic!("LARDER_CASE={name} LARDER_SEED={seed} ({flags}), after {time:?}: {cause}")
        }
    }
}

#[test]
fn random_traffic_gets_correct_replies() {
    let time = Duration::from_secs(scaled(everyday_or(3, 20), 120, 3600));
    let settings = selected(|setting| !setting.is_cold());
    if settings.is_empty() {
        return skip("LARDER_CASE selects a setting of another test");
    }
    let shares: u32 = settings.iter().map(|setting| setting.share).sum();
    let begin = Instant::now();
    for round in 0.. {
        for setting in &settings {
            let part = time * setting.share / shares;
            let part = part.min(Duration::from_secs(SEED_SECONDS_MAX));
            let seed = chosen_seed().unwrap_or(setting.seed) + round;
            run_setting(setting, seed, Limit::Time(part));
        }
        if begin.elapsed() >= time {
            return;
        }
    }
}

#[test]
fn commands_on_cold_compressed_items_get_correct_replies() {
    run_cold(
        |setting| setting.is_cold() && !setting.has_large_values(),
        1,
    );
}

#[test]
fn commands_on_cold_compressed_items_with_large_values_get_correct_replies() {
    run_cold(Setting::has_large_values, LARGE_COMMAND_WEIGHT);
}

/// Divides the commands among the matching settings. Each command counts `weight` times.
fn run_cold(matches: fn(&Setting) -> bool, weight: u64) {
    let total: u64 = scaled(everyday_or(100_000, 300_000), 3_000_000, 100_000_000);
    let mut settings = selected(matches);
    // A short run leaves out the large caches, because it would do little more than fill them.
    while let [_, .., largest] = settings[..]
        && total / (settings.len() as u64) < largest.commands_min()
    {
        settings.pop();
    }
    // Each server compresses within its own budget of time, so only several of them can keep all cores busy.
    std::thread::scope(|scope| {
        for setting in &settings {
            let share = total.div_ceil(settings.len() as u64);
            let rounds = share.div_ceil(SEED_COMMANDS_MAX);
            scope.spawn(move || {
                for round in 0..rounds {
                    let seed = chosen_seed().unwrap_or(setting.seed) + round;
                    run_setting(
                        setting,
                        seed,
                        Limit::Commands(share.div_ceil(rounds * weight)),
                    );
                }
            });
        }
    });
}
