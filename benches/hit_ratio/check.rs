//! `make check-hit-ratios`: the table of `recorded.rs`, and a few seeds of the searches in `phases`. It needs neither
//! larderd nor memcached. An argument selects the rows whose name contains it, and `--seeds FIRST LAST` only searches.
#![expect(dead_code, reason = "`make hit-ratio` uses the rest of these modules")]

use std::process::ExitCode;
use std::{env, io};

mod applications;
mod in_process;
mod mix_client;
mod mix_values;
mod phases;
mod recorded;
mod replay;
mod size_mixes;
mod turnover;
mod web_workload;
mod workload;

fn check(arguments: &[String]) -> io::Result<()> {
    let seed = |text: &str| text.parse().map_err(io::Error::other);
    match arguments {
        [] => recorded::check("")
            .and(phases::search::check_some())
            .and(phases::session_search::check(1..=50)),
        [only] => recorded::check(only),
        [flag, first, last] if flag == "--seeds" => {
            let seeds = seed(first)?..=seed(last)?;
            phases::session_search::check(seeds.clone()).and(phases::search::check_many(seeds))
        }
        _ => Err(io::Error::other(
            "expected a part of a row's name, or --seeds FIRST LAST",
        )),
    }
}

fn main() -> ExitCode {
    match check(&env::args().skip(1).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("check-hit-ratios: {error}");
            ExitCode::FAILURE
        }
    }
}
