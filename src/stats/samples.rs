//! A worker's buffer of sampled requests, which the maintenance thread collects once a second.

use std::net::IpAddr;

use crate::util::owned_key::Key;

/// Capacity of a buffer. Beyond it, reservoir sampling keeps a uniform subset.
const SAMPLE_COUNT_MAX: usize = 512;

#[derive(Clone, Copy, Debug)]
pub(crate) enum SampledRequest {
    Hit {
        value_size: u32,
    },
    Miss,
    /// A successful store. `ttl_s` is `None` if the item never expires.
    Store {
        value_size: u32,
        ttl_s: Option<u32>,
    },
    Delete,
}

/// A sampled request. It is complete in itself, because its connection may be gone when it is collected.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) key: Key,
    pub(crate) hash: u64,
    pub(crate) request: SampledRequest,
    /// `None` for a unix socket, and for a datagram, whose source can be spoofed.
    pub(crate) client: Option<IpAddr>,
}

#[derive(Debug, Default)]
pub(crate) struct Samples {
    kept: Vec<Sample>,
    seen: u64,
}

impl Samples {
    /// `random` decides which sample to replace when the buffer is full.
    pub(super) fn push(&mut self, sample: impl FnOnce() -> Sample, random: u64) {
        self.seen += 1;
        if self.kept.len() < SAMPLE_COUNT_MAX {
            self.kept.push(sample());
        } else if let Ok(index) = usize::try_from(random % self.seen)
            && let Some(kept) = self.kept.get_mut(index)
        {
            *kept = sample();
        }
    }

    /// Returns each sample with the number of requests that it stands for.
    pub(super) fn weighted(self, one_in: u32) -> impl Iterator<Item = (Sample, u64)> {
        let requests = self.seen * u64::from(one_in);
        let kept = self.kept.len() as u64;
        // The weights differ by at most one, and add up to `requests`.
        let weights = (0..kept).map(move |index| (requests + index) / kept);
        self.kept.into_iter().zip(weights)
    }
}
