//! Estimates the sampled items that expired or were deleted before they could be read.
//!
//! Such items are often of one kind, so their memory must not be spread over the others.

use std::collections::HashMap;

use super::estimate::Share;
use super::summary::{PART_COUNT_MAX, prefix};

/// Gives each vanished item the gain of the measured ones with its longest prefix. Without any, it gains nothing.
pub(super) fn estimate_vanished(shares: &mut [Share]) {
    let mut sums: HashMap<Vec<u8>, (f64, f64)> = HashMap::new();
    for share in shares.iter().filter(|it| !it.has_vanished) {
        for prefix in prefixes(&share.key) {
            let (memcached, larder) = sums.entry(prefix.to_vec()).or_default();
            *memcached += share.memcached_bytes;
            *larder += share.larder_bytes;
        }
    }
    for share in shares.iter_mut().filter(|it| it.has_vanished) {
        let similar = prefixes(&share.key).into_iter().find_map(|it| sums.get(it));
        let ratio = similar.map_or(1.0, |(memcached, larder)| larder / memcached);
        share.larder_bytes = share.memcached_bytes * ratio;
    }
}

/// Longest first.
fn prefixes(key: &[u8]) -> Vec<&[u8]> {
    let counts = (1..=PART_COUNT_MAX).rev();
    let mut prefixes: Vec<_> = counts.map(|count| prefix(key, count)).collect();
    prefixes.dedup();
    prefixes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vanished_item_gains_as_much_as_others_with_its_prefix() {
        let share = |(key, larder_bytes): (&str, f64)| Share {
            key: key.into(),
            memcached_bytes: 100.0,
            larder_bytes,
            is_compressed_alone: false,
            has_vanished: larder_bytes == 0.0,
        };
        let mut shares = [
            ("a:page:1", 20.0),
            ("a:image:1", 90.0),
            ("a:page:2", 0.0),
            ("b:1", 0.0),
        ]
        .map(share);
        estimate_vanished(&mut shares);
        assert_eq!(shares.map(|it| it.larder_bytes), [20.0, 90.0, 20.0, 100.0]);
    }
}
