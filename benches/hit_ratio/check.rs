//! `make check-hit-ratios`: the table of `recorded.rs` alone, which needs neither larderd nor memcached. An argument
//! selects the rows whose name contains it.
#![expect(dead_code, reason = "`make hit-ratio` uses the rest of these modules")]

use std::env;
use std::process::ExitCode;

mod applications;
mod in_process;
mod mix_client;
mod mix_values;
mod recorded;
mod replay;
mod size_mixes;
mod turnover;
mod web_workload;
mod workload;

fn main() -> ExitCode {
    let only = env::args().nth(1).unwrap_or_default();
    match recorded::check(&only) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("check-hit-ratios: {error}");
            ExitCode::FAILURE
        }
    }
}
