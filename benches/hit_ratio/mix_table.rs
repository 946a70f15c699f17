//! Runs the size mixes on memcached and larderd, prints the page views that each lost, and checks the goal.

use std::io::{self, Write};
use std::path::Path;

use crate::daemon::Daemon;
use crate::mix_client::{MixClient, Tally};
use crate::size_mixes::Mix;

/// Percent of the page views that larderd may lose in addition to those that memcached loses.
const EXTRA_LOSS_PERCENT_MAX: usize = 1;

pub(crate) struct MixTable<'a> {
    /// Debug build of memcached.
    pub(crate) peer: &'a Path,
    pub(crate) larderd: &'a Path,
    /// Additional flags of larderd.
    pub(crate) flags: &'a str,
    pub(crate) seed: u64,
}

impl MixTable<'_> {
    /// Fails after the last row if larderd has missed the goal in any mix.
    pub(crate) fn print(&self, mixes: &[Mix]) -> io::Result<()> {
        if mixes.is_empty() {
            return Ok(());
        }
        let mut out = io::stdout();
        writeln!(
            out,
            "\nPage views that missed, and in brackets the hits of the other requests:\n\n\
             | size mix | flags | page views | memcached | larderd | result |\n\
             |---|---|---|---|---|---|"
        )?;
        let mut failed = Vec::new();
        for mix in mixes {
            let (peer, peer_others) = self.run(self.peer, "", mix)?;
            let (views, others) = self.run(self.larderd, self.flags, mix)?;
            let allowed = peer.misses + views.requests * EXTRA_LOSS_PERCENT_MAX / 100;
            let result = if views.misses <= allowed {
                "ok"
            } else {
                failed.push(mix.name);
                "**worse**"
            };
            writeln!(
                out,
                "| {} | `{}` | {} | {} | {} | {result} |",
                mix.name,
                mix.flags,
                views.requests,
                cell(peer, peer_others),
                cell(views, others),
            )?;
        }
        if failed.is_empty() {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "larderd lost over {EXTRA_LOSS_PERCENT_MAX} % of the page views more than memcached in: {}",
            failed.join(", ")
        )))
    }

    /// Runs a mix on a new server. Returns the counts of the page views and of the other requests.
    fn run(&self, program: &Path, flags: &str, mix: &Mix) -> io::Result<(Tally, Tally)> {
        let all = mix.flags.split_whitespace();
        let all: Vec<&str> = all.chain(flags.split_whitespace()).collect();
        let daemon = Daemon::start_compressing(program, &all)?;
        let mut client = MixClient::new(Box::new(daemon), self.seed);
        (mix.run)(&mut client)?;
        Ok((client.views, client.others))
    }
}

fn cell(views: Tally, others: Tally) -> String {
    if others.requests == 0 {
        return views.misses.to_string();
    }
    let hit_ratio = 1.0 - others.misses as f64 / others.requests as f64;
    format!("{} ({:.1} %)", views.misses, hit_ratio * 100.0)
}
