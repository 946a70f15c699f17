//! Lets a report keep up with a busy worker.
//!
//! Between two steps, a report waits for all other clients of its worker. With one step in each iteration, an exporter
//! would slow down most when its metrics matter. So a report may make up for that wait, by about as much work as the
//! others have had.

use crate::session::ReplyProgress;
use crate::session::request_context::RequestContext;

/// What the system calls of a request batch cost, in key lookups.
const BATCH_WORK: u64 = 16;

/// What a step of a report costs, in key lookups.
const STEP_WORK: u64 = 1024;

/// Bounds the work of a report that has also waited for its own client.
const STEP_COUNT_MAX: u64 = 8;

/// Wraps the step of a report that writes nothing until it is complete.
pub(super) fn paced(
    mut step: impl FnMut(&mut RequestContext<'_>) -> ReplyProgress,
) -> impl FnMut(&mut RequestContext<'_>) -> ReplyProgress {
    let mut work_before = None;
    move |ctx| {
        let counters = ctx.counters();
        let lookups = counters.cmd_get.get() + counters.cmd_set.get();
        let work = counters.turns.get() * BATCH_WORK + lookups;
        let waited = work.saturating_sub(work_before.replace(work).unwrap_or(work));
        let mut steps = 0..(1 + waited / STEP_WORK).min(STEP_COUNT_MAX);
        ReplyProgress::more_if(steps.all(|_| step(ctx) == ReplyProgress::More))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;
    use crate::session::Next;
    use crate::session::testing::TestServer;

    /// The iterations that a report takes, if other clients have so many request batches and keys in each.
    fn iterations(server: &TestServer, report: &str, batches: u64, keys: u64) -> usize {
        let session = &mut server.client(2).session;
        let context = server.context();
        let request = format!("stats {report}\r\n");
        let mut input = request.as_bytes();
        let mut is_complete = || {
            context.counters.turns.add(batches);
            context.counters.cmd_get.add(keys);
            let driven = session.drive(&context, None, input, &mut Vec::new());
            input = &input[driven.consumed..];
            matches!(driven.next, Next::Read { .. })
        };
        (1..1000).find(|_| is_complete()).unwrap()
    }

    #[test]
    fn a_report_takes_more_steps_at_once_only_beside_as_much_other_work() {
        let server = TestServer::new(Config::default());
        let set = |number| format!("set user:{number} 0 0 1 noreply\r\nv\r\n");
        let sets: String = (0..9000).map(set).collect();
        server.client(1).send(sets.as_bytes());
        for report in ["waste", "prefixes"] {
            let alone = iterations(&server, report, 0, 0);
            assert!(alone >= 4, "{report}: {alone}");
            assert_eq!(iterations(&server, report, 20, 500), alone, "{report}");
            for (batches, keys) in [(1000, 0), (10, 10_000), (1 << 30, 0)] {
                let expected = 1 + (alone - 1).div_ceil(8);
                assert_eq!(iterations(&server, report, batches, keys), expected);
            }
        }
    }
}
