//! `make check-hit-ratios`: the table of `recorded.rs`, and a few seeds of the searches in `phases`. It needs neither
//! larderd nor memcached. An argument selects the rows whose name contains it, and `--seeds FIRST LAST` only searches.

use std::io;

use crate::{phases, recorded};

pub(crate) fn run(arguments: &[String]) -> io::Result<()> {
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
