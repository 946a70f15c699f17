//! Random traffic: many clients with different protocols and speeds; every reply is checked.
//!
//! ```text
//! run         starts the server and the threads with clients, and checks its memory
//! connection  one client: requests, speed, disconnect
//! datagrams   one client over UDP
//! generate    random requests, independent of the protocol
//! text, meta, binary, admin    encode requests and decode replies
//! pending     requests that wait for their reply
//! expected    possible values of each key after the replies so far
//! value       values that contain their key, version, size and position
//! ```
//!
//! Failures print the setting and the seed. `LARDER_TRAFFIC=SETTING:SEED` repeats the requests; only their interleaving
//! differs. `LARDER_TRAFFIC_SECONDS` is the time for all settings.

mod admin;
mod binary;
mod connection;
mod datagrams;
mod expected;
mod generate;
mod meta;
mod pending;
mod run;
mod text;
mod value;

use std::time::{Duration, Instant};

/// Default time for all settings, in seconds.
const SECONDS: u64 = 20;

/// Maximum time for one setting and seed, in seconds. After that the next seed is more likely to find a bug.
const SEED_SECONDS_MAX: u64 = 60;

struct Setting {
    name: &'static str,
    flags: &'static str,
    /// Relative share of the time.
    share: u32,
    seed: u64,
}

const fn setting(share: u32, seed: u64, name: &'static str, flags: &'static str) -> Setting {
    Setting {
        name,
        flags,
        share,
        seed,
    }
}

/// The settings with larger shares, with these seeds, found corrupted memory and duplicate replies.
const SETTINGS: &[Setting] = &[
    setting(3, 1, "small", "-m 24"),
    setting(3, 3, "no-evictions", "-m 32 -M"),
    setting(3, 2, "items-10k", "-m 32 -I 10k"),
    setting(5, 2, "items-4m", "-m 64 -I 4m"),
    setting(5, 1, "items-16m", "-m 64 -I 16m"),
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
];

impl Setting {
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

    fn has_cas(&self) -> bool {
        !self.flags.contains("-C")
    }
}

/// Settings to run, and a seed to repeat.
fn selected() -> (Vec<&'static Setting>, Option<u64>) {
    let Ok(text) = std::env::var("LARDER_TRAFFIC") else {
        return (SETTINGS.iter().collect(), None);
    };
    let (name, seed) = text.split_once(':').unwrap_or((&text, "1"));
    let found = SETTINGS.iter().find(|setting| setting.name == name);
    let seed = seed.parse().expect("a seed after the colon");
    (vec![found.expect("the name of a setting")], Some(seed))
}

#[test]
fn random_traffic_gets_correct_replies() {
    let given = std::env::var("LARDER_TRAFFIC_SECONDS").ok();
    let seconds = given.and_then(|text| text.parse().ok());
    let time = Duration::from_secs(seconds.unwrap_or(SECONDS));
    let (settings, seed) = selected();
    let shares: u32 = settings.iter().map(|setting| setting.share).sum();
    let begin = Instant::now();
    for round in 0.. {
        for setting in &settings {
            let part = time * setting.share / shares;
            let part = part.min(Duration::from_secs(SEED_SECONDS_MAX));
            let seed = seed.unwrap_or(setting.seed) + round;
            let (name, flags, started) = (setting.name, setting.flags, Instant::now());
            match run::run(setting, seed, part) {
                Ok(report) => println!("{name}:{seed}: {report}"),
                Err(cause) => panic!(
                    "LARDER_TRAFFIC={name}:{seed} ({flags}), after {:?}: {cause}",
                    started.elapsed()
                ),
            }
        }
        if begin.elapsed() >= time {
            return;
        }
    }
}
