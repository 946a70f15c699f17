//! `larder tune`: sends one of the protocol's commands that change a setting until the next restart.

use serde_json::json;

use crate::client::connection::{error_text, expect_done};
use crate::client::{CliContext, ClientError, ClientResult};
use crate::protocol::client::{Reply, is_key};

#[derive(clap::Args)]
pub(crate) struct Tune {
    /// Command of the memcached protocol
    #[arg(value_parser = ["cache_memlimit", "lru", "lru_crawler", "slabs", "verbosity"])]
    command: String,
    /// Arguments of that command
    #[arg(required = true, allow_negative_numbers = true, value_parser = word)]
    arguments: Vec<String>,
}

/// A line break would begin a second command.
fn word(text: &str) -> Result<String, &'static str> {
    if is_key(text.as_bytes()) {
        Ok(text.to_owned())
    } else {
        Err("expected a single word")
    }
}

pub(super) fn run(context: &CliContext, tune: &Tune) -> ClientResult<()> {
    if tune.command == "cache_memlimit" && tune.arguments[0].parse::<u64>().is_err() {
        return Err(ClientError::usage(
            "cache_memlimit takes a number of megabytes without a unit, such as 1024",
        ));
    }
    let words = [&tune.command].into_iter().chain(&tune.arguments);
    let words: Vec<&[u8]> = words.map(String::as_bytes).collect();
    context.each(|_, connection| {
        connection.command(&words)?;
        let line = connection.line()?;
        // These commands have error replies of their own, such as `BADCLASS`.
        if matches!(Reply::parse(&line), Reply::Other(_)) {
            return Err(ClientError::refused(error_text(&line)));
        }
        expect_done(&line, "the server does not accept these arguments")?;
        Ok(("changed\n".to_owned(), json!({ "changed": true })))
    })
}
