//! Keys and values by number: real values from archives of `larder dump`, and random ones that cannot be compressed.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use larder::client::loadgen::random::Random;
use larder::protocol::client::archive;

/// Sample values. They are leaked, because the load generator needs a static lifetime.
pub(crate) type Values = &'static [Vec<u8>];

/// Total size of a set of random values, in bytes.
const RANDOM_VALUES_SIZE: usize = 4 << 20;

const KEY_DIGITS: usize = 12;

/// The number of an item determines its key and its value, so that every reply can be verified.
pub(crate) trait Items {
    fn write_key(&self, number: u64, out: &mut Vec<u8>);
    fn value(&self, number: u64) -> &[u8];

    /// Zero means no expiry.
    fn ttl_s(&self, _number: u64) -> u32 {
        0
    }
}

/// One or more kinds of values, each under a key prefix of its own. Consecutive numbers cycle through the kinds.
pub(crate) struct Dataset {
    pub(crate) kinds: Vec<(String, Values)>,
    pub(crate) ttl_s: u32,
}

impl Dataset {
    pub(crate) fn new(prefix: &str, values: Values) -> Self {
        Self {
            kinds: vec![(prefix.to_owned(), values)],
            ttl_s: 0,
        }
    }
}

impl Items for Dataset {
    fn write_key(&self, number: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(cyclic(&self.kinds, number).0.as_bytes());
        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(number);
        out.resize(out.len() + KEY_DIGITS.saturating_sub(digits.len()), b'0');
        out.extend_from_slice(digits.as_bytes());
    }

    fn value(&self, number: u64) -> &[u8] {
        let values = cyclic(&self.kinds, number).1;
        cyclic(values, number / self.kinds.len() as u64).as_slice()
    }

    fn ttl_s(&self, _number: u64) -> u32 {
        self.ttl_s
    }
}

/// The element at `number`, wrapping around at the end.
pub(crate) fn cyclic<T>(elements: &[T], number: u64) -> &T {
    &elements[usize::try_from(number % elements.len() as u64).expect("below the length")]
}

pub(crate) fn mean_size(values: Values) -> u64 {
    (values.iter().map(Vec::len).sum::<usize>() / values.len()) as u64
}

pub(crate) fn random_bytes(size: usize) -> Vec<u8> {
    let mut random = Random::new(1);
    let bytes = std::iter::repeat_with(|| random.draw().to_le_bytes());
    bytes.flatten().take(size).collect()
}

/// Incompressible values of one size.
pub(crate) fn random_values(size: usize) -> Values {
    let bytes = random_bytes(RANDOM_VALUES_SIZE);
    let values: Vec<_> = bytes.chunks_exact(size).map(<[u8]>::to_vec).collect();
    values.leak()
}

/// Reads the values of an archive.
pub(crate) fn read_values(path: &Path) -> io::Result<Values> {
    let in_file = |error| io::Error::other(format!("{}: {error}", path.display()));
    let mut input = BufReader::new(File::open(path).map_err(in_file)?);
    let mut values = Vec::new();
    let mut line = Vec::new();
    while input.read_until(b'\n', &mut line)? > 0 {
        if let Some(record) = archive::record(line.trim_ascii_end()) {
            let mut value = vec![0; record.size];
            input.read_exact(&mut value)?;
            values.push(value);
        }
        line.clear();
    }
    if values.is_empty() {
        return Err(in_file(io::Error::other(
            "not an archive of `larder dump` with items",
        )));
    }
    Ok(values.leak())
}
