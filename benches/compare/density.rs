//! Memory per item in memcached, larderd and Valkey: servers are filled until they evict, then resident memory is
//! measured.
//!
//! larderd runs with its default options. The values are random bytes, so compression gains nothing here.

use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;

use larder::client::loadgen::keys::{KeySizes, KeySpace};
use larder::client::loadgen::random::Random;
use larder::process_facts::resident_size;

use crate::client::{BATCH_COUNT, Client};
use crate::dataset::{Items, random_bytes};
use crate::load::cores;
use crate::load::server::Server;
use crate::options::Options;
use crate::valkey::Valkey;

/// Value sizes and their names in the table.
const ROWS: [(&str, KeySizes); 5] = [
    ("10", KeySizes::Fixed(10)),
    ("100", KeySizes::Fixed(100)),
    ("400", KeySizes::Fixed(400)),
    ("20 to 1019", KeySizes::Uniform(20, 1019)),
    ("twitter, a mix", KeySizes::Twitter),
];

/// Size of the random bytes from which values are cut. It is large enough that the values in a training sample for a
/// dictionary rarely overlap.
const POOL_SIZE: usize = 32 << 20;

/// Gets that check the item count which a server reports.
const PROBE_COUNT: usize = 100_000;

struct RandomItems<'a> {
    keys: KeySpace,
    pool: &'a [u8],
}

impl Items for RandomItems<'_> {
    fn write_key(&self, number: u64, out: &mut Vec<u8>) {
        self.keys.write_key(number, out);
    }

    fn value(&self, number: u64) -> &[u8] {
        let size = self.keys.size(number).1;
        let start = Random::new(number).below((self.pool.len() - size) as u64);
        &self.pool[usize::try_from(start).expect("within the pool")..][..size]
    }
}

/// State of a full server.
struct FullServer {
    items: u64,
    resident: u64,
}

impl FullServer {
    fn bytes_per_item(&self) -> f64 {
        self.resident as f64 / self.items as f64
    }

    fn cell(&self) -> String {
        let mib = self.resident as f64 / f64::from(1 << 20);
        let each = self.bytes_per_item();
        format!("{each:.1} ({} in {mib:.1} MiB)", self.items)
    }
}

pub(crate) fn compare(options: &Options, cores: &[usize]) -> io::Result<()> {
    let rows: Vec<_> = ROWS
        .iter()
        .filter(|(name, _)| options.selects(&format!("density {name}")))
        .collect();
    if rows.is_empty() {
        return Ok(());
    }
    let valkey_version = Valkey::version(&options.valkey);
    let valkey_note = match &valkey_version {
        Some(version) => format!("Valkey {version} has the same `maxmemory`, with `allkeys-lru`."),
        None => format!(
            "Valkey is left out, because `{}` was not found: install the conda-forge package `valkey-server`, or set \
             VALKEY=FILE.",
            options.valkey.display()
        ),
    };
    let mut out = io::stdout();
    writeln!(
        out,
        "\nResident bytes per item in full servers with `-m {}` and one worker. Values are random bytes, and keys have \
         20 bytes; `twitter` has its own key sizes. {valkey_note}\n\n\
         | value bytes | memcached | larderd | Valkey | memcached / larderd | Valkey / larderd | payload per byte of RSS, \
         larderd / memcached |\n|---|---|---|---|---|---|---|",
        options.memory_mib
    )?;
    let pool = random_bytes(POOL_SIZE);
    let server_core = &cores[..1];
    cores::with(&cores[cores.len() - 1..], || {
        for (name, sizes) in rows {
            let keys = KeySpace {
                count: 1,
                key_size: 20,
                sizes: *sizes,
                seed: 1,
            };
            let items = RandomItems { keys, pool: &pool };
            let limit_mib = options.memory_mib;
            let (peer, peer_payload) = fill(&options.peer, limit_mib, &items, server_core)?;
            let (larderd, payload) = fill(&options.larderd, limit_mib, &items, server_core)?;
            let ratio = |other: &FullServer| {
                format!(
                    "**{:.2}**",
                    other.bytes_per_item() / larderd.bytes_per_item()
                )
            };
            let (valkey_cell, valkey_ratio) = if valkey_version.is_some() {
                let valkey = fill_valkey(&options.valkey, limit_mib, &items, server_core)?;
                (valkey.cell(), ratio(&valkey))
            } else {
                ("-".to_owned(), "-".to_owned())
            };
            writeln!(
                out,
                "| {name} | {} | {} | {valkey_cell} | {} | {valkey_ratio} | {:.2} |",
                peer.cell(),
                larderd.cell(),
                ratio(&peer),
                payload / peer_payload,
            )?;
        }
        Ok(())
    })
}

/// Stores new keys until the server evicts, then another quarter, and returns their number. `store` returns whether the
/// server has evicted an item.
fn overfill(mut store: impl FnMut(Range<u64>) -> io::Result<bool>) -> io::Result<u64> {
    const STEP: u64 = 20_000;
    let mut stored = STEP;
    while !store(stored - STEP..stored)? {
        stored += STEP;
    }
    let total = stored + stored / 4;
    store(stored..total)?;
    Ok(total)
}

/// Fills memcached or larderd. Also returns the bytes of values per byte of resident memory.
fn fill(
    program: &Path,
    limit_mib: u32,
    items: &RandomItems<'_>,
    on: &[usize],
) -> io::Result<(FullServer, f64)> {
    let server = Server::start(program, &["-m", &limit_mib.to_string(), "-t", "1"], on)?;
    let mut client = Client::connect(&server)?;
    let stored = overfill(|numbers| {
        client.store(items, numbers)?;
        Ok(server.stat("evictions")? > 0)
    })?;
    let full = FullServer {
        items: server.stat("curr_items")?,
        resident: resident_size(server.pid())?,
    };
    let mut random = Random::new(1);
    let probes: Vec<u64> = (0..PROBE_COUNT).map(|_| random.below(stored)).collect();
    let mut missed = Vec::new();
    for batch in probes.chunks(BATCH_COUNT) {
        missed.extend(client.get(items, batch)?);
    }
    let found = 1.0 - missed.len() as f64 / PROBE_COUNT as f64;
    let claimed = full.items as f64 / stored as f64;
    if (found - claimed).abs() > 0.02 {
        return Err(io::Error::other(format!(
            "{} has {claimed:.3} of the items by curr_items, but {found:.3} by gets",
            program.display()
        )));
    }
    let size_of = |numbers: &[u64]| -> usize {
        let sizes = numbers.iter().map(|&number| items.keys.size(number).1);
        sizes.sum()
    };
    let found_size = size_of(&probes) - size_of(&missed);
    let payload = found_size as f64 / PROBE_COUNT as f64 * stored as f64;
    let payload_share = payload / full.resident as f64;
    Ok((full, payload_share))
}

fn fill_valkey(
    program: &Path,
    limit_mib: u32,
    items: &RandomItems<'_>,
    on: &[usize],
) -> io::Result<FullServer> {
    let mut valkey = Valkey::start(program, limit_mib, on)?;
    overfill(|numbers| {
        valkey.store(items, numbers)?;
        valkey.has_evicted()
    })?;
    Ok(FullServer {
        items: valkey.item_count()?,
        resident: resident_size(valkey.pid())?,
    })
}
