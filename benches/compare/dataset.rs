//! Keys and values by number: real values from archives of `larder dump`, and random ones that cannot be compressed.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use larder::client::loadgen::random::Random;
use larder::protocol::client::archive;

use crate::options::VALUES;

/// Sample values. They are leaked, because the load generator needs a static lifetime.
pub(crate) type Values = &'static [Vec<u8>];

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

/// Keys with one prefix. Consecutive numbers cycle through the values.
pub(crate) struct Dataset {
    prefix: &'static str,
    values: Values,
}

impl Dataset {
    pub(crate) fn new(prefix: &'static str, values: Values) -> Self {
        Self { prefix, values }
    }
}

impl Items for Dataset {
    fn write_key(&self, number: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(self.prefix.as_bytes());
        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(number);
        out.resize(out.len() + KEY_DIGITS.saturating_sub(digits.len()), b'0');
        out.extend_from_slice(digits.as_bytes());
    }

    fn value(&self, number: u64) -> &[u8] {
        cyclic(self.values, number).as_slice()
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

/// Reads one of the archives that `values.py` writes.
pub(crate) fn real_values(kind: &str) -> io::Result<Values> {
    read_values(&Path::new(VALUES).join(format!("{kind}.dump")))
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
