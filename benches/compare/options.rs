//! Command line of `make compare`.

use std::env;
use std::io;
use std::path::PathBuf;

use crate::load::report::{unknown, value};
use crate::load::{is_quick, program};

pub(crate) const HELP: &str = "\
usage: make compare [PEER=FILE] [ARGS='OPTION...']
  --quick         few short runs, to test the benchmark; the results mean nothing.
                  Implies --no-large-fill
  --pairs N       pairs of runs per row (default 7)
  --seconds S     duration of a run (default 3)
  --keys N        keys in the store (default 1000000)
  --memory N      -m of the full servers, in MiB (default 256)
  --fill-memory N -m of each server in `large fill`, in MiB (default 12288)
  --values-memory N
                  -m of the servers with real values, in MiB (default 64)
  --only WORDS    only rows whose name contains WORDS. The rows of the cache that is filled and
                  restarted are named `large fill:` followed by: memcached, larderd, baseline
  --manual        only the rows of docs/performance.md
  --values FILE   values for the rows of a full cache: an archive of `larder dump`, or a folder
                  of such files (default: those that benches/compare/values.py makes).
                  `--only 'item counts'` fills the servers with them, and skips the other rows
  --no-full-cache leave out the rows named `full cache`: hits and CPU time by workload
  --no-cpu        leave out CPU time with free memory
  --no-replication
                  leave out the rows named `replicated`: CPU time of a pair and of HAProxy,
                  and `whole cache`: a resync and a snapshot, beside Valkey
  --no-density    leave out items per memory, and idle connections
  --no-values     leave out real values in a full cache
  --no-snapshot   leave out the snapshot of `large fill`, which takes most of its time. larderd
                  is then filled in a memory file
  --no-large-fill leave out `large fill`
environment:
  PEER            the memcached to compare with (default memcached, from PATH)
  VALKEY          the Valkey to compare with (default valkey-server, from PATH). conda-forge
                  has it in the package valkey-server
  HAPROXY         the HAProxy in front of a pair (default haproxy, from PATH or /usr/sbin)
  LARDERD         the larderd to compare (default: this build)
  BASELINE        another larderd for `large fill`, such as the last release (default: none)";

/// `make compare` writes this folder.
pub(crate) const VALUES: &str = "target/values";

/// The rows of `docs/performance.md`, apart from the tables that it has in full.
const MANUAL_ROWS: [&str; 10] = [
    "get, depth 1",
    "set, depth 1",
    "get, depth 16",
    "set, depth 16",
    "multiget of 50",
    "get of 100 KB values, depth 1",
    "set of 100 KB values, depth 1",
    "density 10",
    "density 100",
    "density 20 to 1019",
];

pub(crate) struct Options {
    pub(crate) quick: bool,
    pub(crate) pairs: usize,
    pub(crate) seconds: f64,
    pub(crate) keys: u64,
    pub(crate) memory_mib: u32,
    pub(crate) fill_memory_mib: u64,
    pub(crate) values_memory_mib: u64,
    only: String,
    manual: bool,
    pub(crate) full_cache: bool,
    pub(crate) cpu: bool,
    pub(crate) replication: bool,
    pub(crate) density: bool,
    pub(crate) large_fill: bool,
    pub(crate) snapshot: bool,
    pub(crate) values: Option<PathBuf>,
    pub(crate) peer: PathBuf,
    pub(crate) valkey: PathBuf,
    pub(crate) haproxy: PathBuf,
    pub(crate) larderd: PathBuf,
    pub(crate) baseline: Option<PathBuf>,
}

impl Options {
    /// Parses the arguments and the environment.
    pub(crate) fn parse(arguments: &[String]) -> io::Result<Self> {
        let quick = is_quick(arguments);
        let mut options = Self {
            quick,
            pairs: if quick { 1 } else { 7 },
            seconds: if quick { 0.3 } else { 3.0 },
            keys: if quick { 50_000 } else { 1_000_000 },
            memory_mib: if quick { 64 } else { 256 },
            fill_memory_mib: 12_288,
            values_memory_mib: 64,
            only: String::new(),
            manual: false,
            full_cache: PathBuf::from(VALUES).exists(),
            cpu: true,
            replication: true,
            density: true,
            large_fill: !quick,
            snapshot: true,
            values: Some(PathBuf::from(VALUES)).filter(|folder| folder.exists()),
            peer: program("PEER", "memcached"),
            valkey: program("VALKEY", "valkey-server"),
            haproxy: program("HAPROXY", "haproxy"),
            larderd: program("LARDERD", env!("CARGO_BIN_EXE_larderd")),
            baseline: env::var_os("BASELINE")
                .filter(|path| !path.is_empty())
                .map(PathBuf::from),
        };
        let mut words = arguments.iter();
        while let Some(word) = words.next() {
            match word.as_str() {
                "--bench" | "--quick" => {}
                "--pairs" => options.pairs = value(&mut words)?,
                "--seconds" => options.seconds = value(&mut words)?,
                "--keys" => options.keys = value(&mut words)?,
                "--memory" => options.memory_mib = value(&mut words)?,
                "--fill-memory" => options.fill_memory_mib = value(&mut words)?,
                "--values-memory" => options.values_memory_mib = value(&mut words)?,
                "--only" => options.only = value(&mut words)?,
                "--manual" => options.manual = true,
                "--no-full-cache" => options.full_cache = false,
                "--no-cpu" => options.cpu = false,
                "--no-replication" => options.replication = false,
                "--no-density" => options.density = false,
                "--no-snapshot" => options.snapshot = false,
                "--no-large-fill" => options.large_fill = false,
                "--values" => options.values = Some(value(&mut words)?),
                "--no-values" => options.values = None,
                _ => return Err(unknown(word, HELP)),
            }
        }
        Ok(options)
    }

    /// Whether the row with this name is to be measured.
    pub(crate) fn selects(&self, name: &str) -> bool {
        let is_in_manual = MANUAL_ROWS.contains(&name)
            || name.starts_with("full cache")
            || name.starts_with("large fill")
            || name.starts_with("replicated")
            || name == "whole cache"
            || name.ends_with("item counts");
        name.contains(&self.only) && (is_in_manual || !self.manual)
    }
}
