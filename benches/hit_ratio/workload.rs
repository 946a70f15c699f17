//! Synthetic requests: popularity, item sizes and TTLs.

use std::io;

use larder::client::loadgen::keys::{KeySizes, KeySpace, Pick, Popularity};
use larder::client::loadgen::random::Random;

use crate::replay::{BATCH_COUNT, Cache, Item, Outcome, replay};

/// Keys that are requested repeatedly.
const KEY_COUNT: u64 = 4_000_000;

/// Requests per run, and per second of the cache's clock.
pub(crate) const REQUESTS_DEFAULT: u64 = 4_000_000;
pub(crate) const RATE_DEFAULT: u64 = 5000;

/// Requests until all popular keys were replaced, in rows with changing keys.
const RENEWAL: u64 = 1_000_000;

/// Share of the keys in percent, and their TTL in seconds. The others never expire.
const TTLS: [(u64, u32); 3] = [(40, 60), (30, 300), (20, 1800)];

#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// Zipf exponent.
    pub(crate) exponent: f64,
    /// Share of requests for one-time keys.
    pub(crate) once_share: f64,
    pub(crate) sizes: KeySizes,
    /// Most items have a TTL.
    pub(crate) expires: bool,
    /// Requests until every key was replaced by a new one with the same popularity.
    pub(crate) renewal: Option<u64>,
    /// Requests per second of the cache's clock.
    pub(crate) rate: u64,
}

impl Load {
    /// All combinations of popularity and one-time keys, with TTLs, equal sizes, or changing keys.
    pub(crate) fn all(rate: u64) -> Vec<Self> {
        let mut loads = Vec::new();
        for (sizes, expires, renewal) in [
            (KeySizes::Twitter, false, None),
            (KeySizes::Twitter, true, None),
            (KeySizes::Fixed(100), false, None),
            (KeySizes::Twitter, false, Some(RENEWAL)),
        ] {
            for exponent in [0.9, 1.1] {
                for once_share in [0.0, 0.2] {
                    loads.push(Self {
                        exponent,
                        once_share,
                        sizes,
                        expires,
                        renewal,
                        rate,
                    });
                }
            }
        }
        loads
    }

    pub(crate) fn name(&self) -> String {
        let sizes = match self.sizes {
            KeySizes::Fixed(size) => format!("{size} B"),
            KeySizes::Uniform(low, high) => format!("{low} to {high} B"),
            KeySizes::Twitter | KeySizes::Samples(_) => "mixed".to_owned(),
        };
        format!(
            "zipf {}, {:.0} % once, {sizes}, {}{}",
            self.exponent,
            self.once_share * 100.0,
            if self.expires { "TTL" } else { "no TTL" },
            if self.renewal.is_some() {
                ", renewed"
            } else {
                ""
            }
        )
    }

    /// TTL of a key in seconds (0: never expires).
    fn ttl_s(&self, number: u64) -> u32 {
        if !self.expires {
            return 0;
        }
        let mut drawn = Random::new(number ^ 0x7474_6c00).below(100);
        for (share, ttl_s) in TTLS {
            if drawn < share {
                return ttl_s;
            }
            drawn -= share;
        }
        0
    }

    /// The key that has replaced this one.
    fn renewed(&self, number: u64, sent: u64) -> u64 {
        match self.renewal {
            // Keys are replaced one after the other.
            Some(period) if number < KEY_COUNT => {
                let moment = Random::new(number ^ 0x6e65_7700).below(period);
                number + (sent + moment) / period * KEY_COUNT * 100
            }
            _ => number,
        }
    }

    /// Sends `count` requests, and counts hits in the second half.
    pub(crate) fn run(&self, cache: &mut dyn Cache, count: u64) -> io::Result<Outcome> {
        let keys = KeySpace {
            count: KEY_COUNT,
            key_size: 20,
            sizes: self.sizes,
            seed: 1,
        };
        let popularity = Popularity::Zipf(self.exponent);
        let mut pick = Pick::new(&keys, popularity, self.once_share, 0, 1);
        let mut sent = 0;
        replay(cache, count / 2, |items| {
            let time_s = sent / self.rate;
            if sent < count {
                let drawn = (0..BATCH_COUNT).filter_map(|_| pick.draw());
                items.extend(drawn.map(|number| {
                    let number = self.renewed(number, sent);
                    let (key_size, value_size) = keys.size(number);
                    Item {
                        number,
                        key_size,
                        value_size,
                        ttl_s: self.ttl_s(number),
                    }
                }));
                sent += items.len() as u64;
            }
            Ok(time_s)
        })
    }
}
