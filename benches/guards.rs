//! The two guards of every change: `guards instructions` and `guards hit-ratios`. They are one program, because
//! linking the library with LTO takes most of their build.

use std::process::ExitCode;
use std::{env, io};

#[expect(dead_code, reason = "`make hit-ratio` uses the rest of these modules")]
mod hit_ratio {
    pub(crate) mod applications;
    pub(crate) mod check;
    pub(crate) mod in_process;
    pub(crate) mod mix_client;
    pub(crate) mod mix_values;
    pub(crate) mod phases;
    pub(crate) mod recorded;
    pub(crate) mod replay;
    pub(crate) mod size_mixes;
    pub(crate) mod turnover;
    pub(crate) mod web_workload;
    pub(crate) mod workload;
}
mod instructions;

// These modules import each other from the root of the crate, where `hit_ratio/main.rs` has them.
use hit_ratio::{
    applications, in_process, mix_client, mix_values, phases, recorded, replay, size_mixes,
    turnover, web_workload, workload,
};

fn main() -> ExitCode {
    let mut arguments = env::args().skip(1);
    let guard = arguments.next().unwrap_or_default();
    let arguments: Vec<String> = arguments.collect();
    let result = match guard.as_str() {
        instructions::NAME => instructions::run(&arguments),
        "hit-ratios" => hit_ratio::check::run(&arguments).map(|()| ExitCode::SUCCESS),
        _ => Err(io::Error::other("expected `instructions` or `hit-ratios`")),
    };
    result.unwrap_or_else(|error| {
        eprintln!("guards {guard}: {error}");
        ExitCode::FAILURE
    })
}
