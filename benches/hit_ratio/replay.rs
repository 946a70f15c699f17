//! Cache-aside clients: they request items, and store what was missing. All caches get the same requests in the same
//! order.

use std::io::{self, Write};

/// Requests per batch. Missing items are stored before the next batch.
pub(crate) const BATCH_COUNT: usize = 32;

/// A requested item. Key and value follow from these numbers, so that replies can be checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Item {
    pub(crate) number: u64,
    /// In bytes, at least the digits of `number`.
    pub(crate) key_size: usize,
    /// In bytes.
    pub(crate) value_size: usize,
    /// 0: never expires.
    pub(crate) ttl_s: u32,
}

impl Item {
    /// Appends the key: the number, with zeros before it.
    pub(crate) fn write_key(&self, out: &mut Vec<u8>) {
        // Writing to memory does not fail.
        let _ = write!(out, "{:0width$}", self.number, width = self.key_size);
    }

    /// Appends the value: the key, cut or with a filler after it.
    pub(crate) fn write_value(&self, out: &mut Vec<u8>) {
        let start = out.len();
        self.write_key(out);
        out.resize(start + self.value_size, b'v');
    }
}

/// A cache under test.
pub(crate) trait Cache {
    /// Requests items and adds the missing ones to `missed`.
    fn get(&mut self, items: &[Item], missed: &mut Vec<Item>) -> io::Result<()>;
    fn set(&mut self, items: &[Item]) -> io::Result<()>;
    /// Moves the clock by one second.
    fn tick(&mut self) -> io::Result<()>;
    /// The warm-up is over.
    fn begin_counting(&mut self) -> io::Result<()>;

    /// Maximum number of requests in a batch of a trace.
    fn batch_count(&self) -> usize {
        BATCH_COUNT
    }
}

/// Results of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outcome {
    /// Hits per request.
    pub(crate) hit_ratio: f64,
    /// Like `hit_ratio`, weighted by value size.
    pub(crate) byte_hit_ratio: f64,
}

/// Sends requests, and counts hits after the first `warm_up` ones.
///
/// `fill` adds a batch, and returns the time of its requests in seconds. An empty batch is the end.
pub(crate) fn replay(
    cache: &mut dyn Cache,
    warm_up: u64,
    mut fill: impl FnMut(&mut Vec<Item>) -> io::Result<u64>,
) -> io::Result<Outcome> {
    let (mut items, mut missed) = (Vec::new(), Vec::new());
    let (mut sent, mut hits, mut counted) = (0, 0, 0);
    let (mut wanted_bytes, mut missed_bytes) = (0, 0);
    let mut clock_s = None;
    let mut is_warm = false;
    let bytes_of = |items: &[Item]| -> usize { items.iter().map(|item| item.value_size).sum() };
    loop {
        items.clear();
        let time_s = fill(&mut items)?;
        if items.is_empty() {
            break;
        }
        for _ in clock_s.unwrap_or(time_s)..time_s {
            cache.tick()?;
        }
        clock_s = Some(time_s);
        if sent >= warm_up && !is_warm {
            is_warm = true;
            cache.begin_counting()?;
        }
        missed.clear();
        cache.get(&items, &mut missed)?;
        cache.set(&missed)?;
        sent += items.len() as u64;
        if is_warm {
            counted += items.len();
            hits += items.len() - missed.len();
            wanted_bytes += bytes_of(&items);
            missed_bytes += bytes_of(&missed);
        }
    }
    if counted == 0 {
        return Err(io::Error::other(format!(
            "all {sent} requests were warm-up: use a smaller --requests"
        )));
    }
    Ok(Outcome {
        hit_ratio: hits as f64 / counted as f64,
        byte_hit_ratio: 1.0 - missed_bytes as f64 / wanted_bytes as f64,
    })
}
