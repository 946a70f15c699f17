//! `larder snapshot`: starts a snapshot of larderd and waits until it is complete.

use std::time::Duration;

use serde_json::json;

use crate::client::connection::expect_done;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::report::units;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn run(context: &CliContext) -> ClientResult<()> {
    context.each(|_, connection| {
        let before = connection.stats_if_any(&[b"larder"])?;
        let line = connection.ask("snapshot", b"")?;
        if line.starts_with(b"BUSY") {
            return Err(ClientError::refused("a snapshot is already in progress"));
        }
        expect_done(&line, "snapshots need larderd")?;
        let report = loop {
            let report = connection.stats(&[b"larder"])?;
            if report.number("snapshot_in_progress") == 0 {
                break report;
            }
            context.progress.show("the server is writing a snapshot");
            std::thread::sleep(POLL_INTERVAL);
        };
        if report.number("snapshot_failures") != before.number("snapshot_failures") {
            return Err(ClientError::refused(
                "the snapshot failed; see the log of the server",
            ));
        }
        let items = report.number("snapshot_last_items");
        let size = report.number("snapshot_last_bytes");
        let took_ms = report.number("snapshot_last_ms");
        Ok((
            format!(
                "{} in {}, written in {}\n",
                units::counted(items, "item"),
                units::size(size as f64),
                units::duration_us(took_ms as f64 * 1e3)
            ),
            json!({ "items": items, "bytes": size, "ms": took_ms }),
        ))
    })
}
