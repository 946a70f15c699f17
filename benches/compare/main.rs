//! Comparison of memcached and larderd: CPU time per request and throughput, memory per item and per connection, real
//! values in a full cache, the cost of a replicated pair, the time to move a whole cache, and the fill of a large
//! one. `make figures` selects the rows of `docs/performance.md`.
//!
//! Both servers run at the same time and get load alternately (A B B A), so that a slow phase of the
//! machine affects both. Each pair of runs gives one ratio; the table has the median with its confidence
//! interval.

use std::io::{self, Read};
use std::process::ExitCode;

mod client;
mod cpu;
mod dataset;
mod density;
mod full_cache;
mod idle;
mod large_fill;
#[path = "../load/mod.rs"]
#[expect(dead_code, reason = "other benches use the rest")]
mod load;
mod options;
mod pair;
mod statistics;
mod tls;
mod valkey;
mod values;
mod whole_cache;

use load::{floor, report};
use options::{HELP, Options};

fn main() -> ExitCode {
    report::main("compare", HELP, compare)
}

fn compare(arguments: &[String]) -> io::Result<()> {
    if let [first, request_size] = arguments
        && first == cpu::SERVE_FLOOR
    {
        let mut reply = Vec::new();
        io::stdin().read_to_end(&mut reply)?;
        return floor::serve(request_size.parse().map_err(io::Error::other)?, &reply);
    }
    let options = Options::parse(arguments)?;
    report::introduce("compare", arguments, Some(&options.peer), options.quick)?;
    let cores = load::cores::allowed()?;
    if options.full_cache {
        full_cache::compare(&options, &cores)?;
    }
    if options.cpu {
        cpu::compare(&options, &cores)?;
    }
    if options.replication {
        pair::compare(&options)?;
    }
    if options.replication && options.values.is_some() {
        whole_cache::compare(&options)?;
    }
    if options.density {
        density::compare(&options, &cores)?;
        idle::compare(&options, &cores)?;
    }
    if let Some(path) = &options.values {
        values::compare(&options, path, &cores)?;
    }
    if options.large_fill {
        large_fill::compare(&options)?;
    }
    Ok(())
}
