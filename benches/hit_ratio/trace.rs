//! Requests of a real cache, from a file with lines of time in seconds, key and value size, such as
//! `0, 13053225291711363978, 737`. Further columns and lines with `#` are ignored.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;

use crate::replay::{Cache, Item, Outcome, replay};

/// Size of all keys in bytes, the digits of the largest number.
const KEY_SIZE: usize = 20;

pub(crate) struct Trace {
    pub(crate) path: PathBuf,
    /// Requests per run; the first 30 % are warm-up.
    pub(crate) requests: u64,
}

impl Trace {
    /// Sends the requests to a cache, and tells it when a second of the trace has passed.
    pub(crate) fn run(&self, cache: &mut dyn Cache) -> io::Result<Outcome> {
        let in_file = |error| io::Error::other(format!("{}: {error}", self.path.display()));
        let mut file = BufReader::new(File::open(&self.path).map_err(in_file)?);
        let (mut line, mut left) = (String::new(), self.requests);
        let mut next = None;
        let batch_count = cache.batch_count();
        let mut cache = RepeatedKeys {
            cache,
            repeated: Vec::new(),
        };
        replay(&mut cache, self.requests * 3 / 10, |items| {
            let mut time_s = None;
            loop {
                if next.is_none() && left > 0 {
                    next = read_request(&mut file, &mut line).map_err(in_file)?;
                    left -= 1;
                }
                let Some((second, item)) = next else { break };
                if items.len() == batch_count || *time_s.get_or_insert(second) != second {
                    break;
                }
                items.push(item);
                next = None;
            }
            Ok(time_s.unwrap_or(0))
        })
    }
}

/// Makes a key that occurs several times in a batch miss only once, as it does when requests are sent one by one. Its
/// further gets are sent again after its set.
struct RepeatedKeys<'a> {
    cache: &'a mut dyn Cache,
    repeated: Vec<Item>,
}

impl Cache for RepeatedKeys<'_> {
    fn get(&mut self, items: &[Item], missed: &mut Vec<Item>) -> io::Result<()> {
        let mut all_missed = Vec::new();
        self.cache.get(items, &mut all_missed)?;
        for item in all_missed {
            if missed.iter().any(|other| other.number == item.number) {
                self.repeated.push(item);
            } else {
                missed.push(item);
            }
        }
        Ok(())
    }

    fn set(&mut self, items: &[Item]) -> io::Result<()> {
        self.cache.set(items)?;
        self.cache.get(&self.repeated, &mut Vec::new())?;
        self.repeated.clear();
        Ok(())
    }

    fn tick(&mut self) -> io::Result<()> {
        self.cache.tick()
    }

    fn begin_counting(&mut self) -> io::Result<()> {
        self.cache.begin_counting()
    }
}

/// The time of the next request in seconds, and its item. `None` at the end of the file.
fn read_request(file: &mut impl BufRead, line: &mut String) -> io::Result<Option<(u64, Item)>> {
    loop {
        line.clear();
        if file.read_line(line)? == 0 {
            return Ok(None);
        }
        if line.starts_with('#') {
            continue;
        }
        let mut columns = line.split(',');
        let mut number = || columns.next()?.trim().parse::<u64>().ok();
        let (Some(time_s), Some(key), Some(Ok(size))) =
            (number(), number(), number().map(u32::try_from))
        else {
            return Err(io::Error::other(format!(
                "{:?} is not \"time, key, size\", three numbers",
                line.trim_end()
            )));
        };
        let item = Item {
            number: key,
            key_size: KEY_SIZE,
            value_size: size as usize,
            ttl_s: 0,
        };
        return Ok(Some((time_s, item)));
    }
}

/// Resident memory of a process without its program files, in bytes.
pub(crate) fn anonymous_memory(pid: &str) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    let kib = kib.ok_or_else(|| io::Error::other("no RssAnon in the status of the process"))?;
    Ok(kib << 10)
}
