//! The sums of the sampled requests for one prefix during one interval.

use std::net::IpAddr;

use super::{MissCauses, Rates};
use crate::stats::samples::{Sample, SampledRequest};
use crate::stats::top_k::TopK;

/// A value of this size takes about a millisecond on a link of 1 Gbit/s, which is several round trips.
const LARGE_VALUE_SIZE: u32 = 100_000;

/// The estimated number of requests of one kind, and the hosts that send most of them.
#[derive(Debug, Default)]
pub(super) struct Requests {
    pub(super) count: u64,
    hosts: TopK<IpAddr, (), 3>,
}

impl Requests {
    fn record(&mut self, sample: &Sample, weight: u64) {
        self.count += weight;
        if let Some(client) = &sample.client {
            self.hosts.add(client, weight);
        }
    }

    fn add(&mut self, other: &Self) {
        self.count += other.count;
        self.hosts.merge(&other.hosts);
    }

    /// The host that has sent more than half of the requests.
    pub(super) fn main_host(&self) -> Option<String> {
        let top = self.hosts.top()?;
        (2 * top.count > self.count).then(|| top.name.to_string())
    }
}

#[derive(Debug, Default)]
pub(crate) struct Tally {
    get_samples: u64,
    pub(crate) hits: u64,
    pub(super) misses: Requests,
    pub(super) stores: Requests,
    pub(super) deletes: Requests,
    stored_bytes: u64,
    /// The bytes of all values that were hit, and of those with at least [`LARGE_VALUE_SIZE`].
    pub(crate) read_bytes: u64,
    pub(crate) large_read_bytes: u64,
    /// The stores that had a TTL, and the sum of their TTLs.
    expiring_stores: u64,
    ttl_sum_s: f64,
    pub(super) causes: MissCauses,
    pub(super) refilled: u64,
}

impl Tally {
    /// Adds a sample that stands for `weight` requests.
    pub(super) fn record(&mut self, sample: &Sample, weight: u64) {
        match sample.request {
            SampledRequest::Hit { value_size } => {
                self.get_samples += 1;
                self.hits += weight;
                self.read_bytes += weight * u64::from(value_size);
                if value_size >= LARGE_VALUE_SIZE {
                    self.large_read_bytes += weight * u64::from(value_size);
                }
            }
            SampledRequest::Miss => {
                self.get_samples += 1;
                self.misses.record(sample, weight);
            }
            SampledRequest::Store { value_size, ttl_s } => {
                self.stores.record(sample, weight);
                self.stored_bytes += weight * u64::from(value_size);
                if let Some(ttl_s) = ttl_s {
                    self.expiring_stores += weight;
                    self.ttl_sum_s += weight as f64 * f64::from(ttl_s);
                }
            }
            SampledRequest::Delete => self.deletes.record(sample, weight),
        }
    }

    pub(super) fn rates(&self, seconds: u32) -> Rates {
        let per_second = |count: u64| count as f64 / f64::from(seconds);
        let per_store = |sum: u64| sum as f64 / self.stores.count.max(1) as f64;
        Rates {
            get_samples: self.get_samples,
            hits: per_second(self.hits),
            misses: per_second(self.misses.count),
            sets: per_second(self.stores.count),
            deletes: per_second(self.deletes.count),
            value_size: per_store(self.stored_bytes),
            ttl_s: self.ttl_sum_s / self.expiring_stores.max(1) as f64,
            no_ttl_percent: 100.0 * per_store(self.stores.count - self.expiring_stores),
        }
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.get_samples += other.get_samples;
        self.hits += other.hits;
        self.misses.add(&other.misses);
        self.stores.add(&other.stores);
        self.deletes.add(&other.deletes);
        self.stored_bytes += other.stored_bytes;
        self.read_bytes += other.read_bytes;
        self.large_read_bytes += other.large_read_bytes;
        self.expiring_stores += other.expiring_stores;
        self.ttl_sum_s += other.ttl_sum_s;
        self.refilled += other.refilled;
        for (sum, count) in self.causes.iter_mut().zip(other.causes) {
            *sum += count;
        }
    }

    /// The largest share that this tally has of the gets, misses, read or stored bytes, or deletes of `total`.
    pub(super) fn share_of(&self, total: &Self) -> f64 {
        let amounts = |tally: &Self| {
            let misses = tally.misses.count;
            [
                tally.hits + misses,
                misses,
                tally.read_bytes,
                tally.stored_bytes,
                tally.deletes.count,
            ]
        };
        let pairs = amounts(self).into_iter().zip(amounts(total));
        let shares = pairs.map(|(part, whole)| part as f64 / whole.max(1) as f64);
        shares.fold(0.0, f64::max)
    }
}
