//! Items per memory: servers are filled until they evict, then resident memory is measured.

use std::io::{self, Write};
use std::path::Path;

use larder::client::loadgen::keys::KeySizes;
use larder::client::loadgen::{self, Limit, LoadSpec};
use larder::process_facts as process;

use crate::load::server::Server;
use crate::options::Options;

/// Value sizes and their names in the table.
const ROWS: [(&str, KeySizes); 5] = [
    ("10", KeySizes::Fixed(10)),
    ("100", KeySizes::Fixed(100)),
    ("400", KeySizes::Fixed(400)),
    ("20 to 1019", KeySizes::Uniform(20, 1019)),
    ("twitter, a mix", KeySizes::Twitter),
];

/// State of a full server.
struct FullServer {
    items: u64,
    resident: u64,
    /// Bytes of values per byte of resident memory.
    payload_share: f64,
}

impl FullServer {
    fn bytes_per_item(&self) -> f64 {
        self.resident as f64 / self.items as f64
    }
}

pub(crate) fn compare(options: &Options, cores: &[usize]) -> io::Result<()> {
    let rows: Vec<_> = ROWS
        .iter()
        .filter(|(name, _)| format!("density {name}").contains(&options.only))
        .collect();
    if rows.is_empty() {
        return Ok(());
    }
    let mut out = io::stdout();
    writeln!(
        out,
        "\nFull servers with `-m {}`, one worker, keys of 20 bytes; `twitter` has its own key sizes. \
        Payload: bytes of values.\n",
        options.memory_mib
    )?;
    writeln!(
        out,
        "| value bytes | memcached items | RSS MiB | bytes per item | larderd items | RSS MiB \
        | bytes per item | items per byte of RSS | payload per byte of RSS |"
    )?;
    writeln!(out, "|---|---|---|---|---|---|---|---|---|")?;
    for (name, sizes) in rows {
        let peer = fill(&options.peer, options.memory_mib, *sizes, cores)?;
        let larderd = fill(&options.larderd, options.memory_mib, *sizes, cores)?;
        let show = |full: &FullServer| {
            let mib = full.resident as f64 / f64::from(1 << 20);
            format!("{} | {mib:.1} | {:.1}", full.items, full.bytes_per_item())
        };
        let items = peer.bytes_per_item() / larderd.bytes_per_item();
        let payload = larderd.payload_share / peer.payload_share;
        let (peer, larderd) = (show(&peer), show(&larderd));
        writeln!(
            out,
            "| {name} | {peer} | {larderd} | **{items:.2}** | {payload:.2} |"
        )?;
        out.flush()?;
    }
    Ok(())
}

/// Stores new keys until the server evicts, then another quarter.
fn fill(
    program: &Path,
    limit_mib: u32,
    sizes: KeySizes,
    cores: &[usize],
) -> io::Result<FullServer> {
    const STEP: u64 = 20_000;
    const KEY_COUNT_MAX: u64 = 100_000_000;
    let limit = limit_mib.to_string();
    let server = Server::start_uncompressed(program, &["-m", &limit, "-t", "1"], &cores[..1])?;
    let mut spec = LoadSpec {
        cores: cores[cores.len() - 1..].to_vec(),
        ..server.load()
    };
    spec.keys.sizes = sizes;
    spec.keys.count = KEY_COUNT_MAX;
    let mut stored = 0;
    let mut enough = KEY_COUNT_MAX;
    while stored < enough {
        loadgen::fill(&spec, stored..stored + STEP).map_err(io::Error::other)?;
        stored += STEP;
        if enough == KEY_COUNT_MAX && server.stat("evictions")? > 0 {
            enough = stored + stored / 4;
        }
    }
    let (items, resident) = (
        server.stat("curr_items")?,
        process::resident_size(server.pid())?,
    );
    // Checks `curr_items` with random gets.
    spec.keys.count = stored;
    let seen = loadgen::run(&LoadSpec {
        depth: 16,
        connections: 4,
        limit: Limit::Requests(100_000),
        ..spec
    })
    .map_err(io::Error::other)?;
    let (found, claimed) = (seen.hit_share(), items as f64 / stored as f64);
    eprintln!(
        "{}: {sizes:?}: {stored} stored, {claimed:.3} by curr_items, {found:.3} by gets",
        program.display()
    );
    if (found - claimed).abs() > 0.02 {
        return Err(io::Error::other("curr_items does not agree with the hits"));
    }
    let payload = seen.counts.value_bytes as f64 / seen.counts.requests() as f64 * stored as f64;
    Ok(FullServer {
        items,
        resident,
        payload_share: payload / resident as f64,
    })
}
