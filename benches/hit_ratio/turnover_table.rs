//! Hits of memcached and larderd in equal resident memory, while a client replaces the whole cache as fast as it can.

use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

use larder::process_facts::resident_size;

use crate::curve::Curve;
use crate::daemon::Daemon;
use crate::turnover::{MEMORY_MIB, PUBLISHED_LOADS, TurnoverLoad};

/// Memory limits of memcached. Its resident size equals larderd's somewhere between them.
const PEER_LIMITS_MIB: [u32; 2] = [MEMORY_MIB, MEMORY_MIB + 12];

struct Run {
    hit_ratio: f64,
    resident_size: u64,
    turnover_s: f64,
}

/// Prints the rows whose name contains `only`.
pub(crate) fn print(peer: &Path, larderd: &Path, only: &str) -> io::Result<()> {
    let mut out = io::stdout();
    writeln!(
        out,
        "\nCaches with one worker that are replaced at full speed, in the resident memory of larderd with \
         `-m {MEMORY_MIB}`:\n\n| Values | Replaced in | Hits, memcached | Hits, larderd |\n|---|---|---|---|"
    )?;
    for load in PUBLISHED_LOADS.iter().filter(|it| it.name.contains(only)) {
        let ours = run(larderd, MEMORY_MIB, load)?;
        let mut curve = Curve::default();
        for limit_mib in PEER_LIMITS_MIB {
            let theirs = run(peer, limit_mib, load)?;
            curve.0.insert(theirs.resident_size, theirs.hit_ratio);
        }
        let peer_hit_ratio = curve
            .share_within(ours.resident_size as f64)
            .ok_or_else(|| io::Error::other("the servers' resident sizes are too far apart"))?;
        writeln!(
            out,
            "| {} | {:.2} s | {:.1}% | {:.1}% |",
            load.name,
            ours.turnover_s,
            peer_hit_ratio * 100.0,
            ours.hit_ratio * 100.0
        )?;
    }
    Ok(())
}

fn run(program: &Path, limit_mib: u32, load: &TurnoverLoad) -> io::Result<Run> {
    let flags = ["-t", "1", "-m", &limit_mib.to_string()];
    let mut daemon = Daemon::start_in_real_time(program, &flags)?;
    let began = Instant::now();
    let mut stored_size = 0;
    let hit_ratio = load.send(
        &mut daemon,
        |_| {},
        |_, size| {
            stored_size += size;
            Ok(())
        },
    )?;
    let turnovers = stored_size as f64 / f64::from(limit_mib << 20);
    Ok(Run {
        hit_ratio,
        resident_size: resident_size(daemon.pid())?,
        turnover_s: began.elapsed().as_secs_f64() / turnovers,
    })
}
