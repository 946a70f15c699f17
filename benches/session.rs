//! Requests against a session in process: nanoseconds per key, without system calls.
//!
//! Random keys of 20 bytes with values of 100, from a data set that fits the processor caches and from
//! one that does not. `--only WORDS` selects rows, `--rounds N` fixes the number of rounds.

use std::io;

mod conversation;
mod timing;

use conversation::{Conversation, Row, Script, keys, rows_by_feature};
use timing::Timing;

/// Keys per round, more than the processor caches hold.
const KEY_COUNT: usize = 96 << 10;

fn main() -> io::Result<()> {
    let timing = Timing::from_arguments()?;
    for (name, count) in [("small", 10_000), ("large", 2_000_000)] {
        let title = |row: &Row| format!("{name}: {}", row.name);
        let keys = keys(if timing.quick { 10_000 } else { count });
        for (feature, rows) in rows_by_feature() {
            // A row with a baseline differs from it by too little to be timed.
            let is_wanted = |row: &&Row| row.baseline.is_none() && timing.wants(&title(row));
            let rows: Vec<_> = rows.iter().filter(is_wanted).collect();
            if rows.is_empty() {
                continue;
            }
            let mut conversation = Conversation::start(&keys, feature)?;
            for row in rows {
                let script = Script::write(row, &keys, KEY_COUNT);
                script.run_and_check(&mut conversation);
                timing.row(&title(row), script.key_count, || {
                    script.run(&mut conversation)
                })?;
            }
            conversation.close();
        }
    }
    Ok(())
}
