//! Lets a report keep up with a busy worker.
//!
//! Between two steps, a report waits for all other clients of its worker. With one step in each iteration, an exporter
//! would slow down most when its metrics matter. So a report takes further steps until it has had half as much CPU time
//! as the others have had meanwhile. Time in which the worker was idle or preempted earns it nothing.

use crate::session::ReplyProgress;
use crate::session::request_context::RequestContext;

/// Bounds the work of a report that has also waited for its own client, or has moved to another worker.
const SHARE_MAX_US: u64 = 5000;

/// Wraps the step of a report that writes nothing until it is complete.
pub(super) fn paced(
    mut step: impl FnMut(&mut RequestContext<'_>) -> ReplyProgress,
) -> impl FnMut(&mut RequestContext<'_>) -> ReplyProgress {
    let mut paused_us = None;
    move |ctx| {
        let server = &ctx.shared().server;
        let begun_us = server.thread_cpu_us();
        let waited_us = begun_us.saturating_sub(paused_us.unwrap_or(begun_us));
        let until_us = begun_us + (waited_us / 2).min(SHARE_MAX_US);
        while step(ctx) == ReplyProgress::More {
            let now_us = server.thread_cpu_us();
            if now_us >= until_us {
                paused_us = Some(now_us);
                return ReplyProgress::More;
            }
        }
        ReplyProgress::Complete
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::task::Waker;

    use crate::config::Config;
    use crate::session::testing::TestServer;
    use crate::session::{Next, ServerControl, ServerStats};

    const STEP_US: u64 = super::SHARE_MAX_US / 4;

    /// A worker on which each step of a report takes [`STEP_US`].
    struct Worker(Arc<AtomicU64>);

    impl ServerControl for Worker {
        fn shutdown(&self, _graceful: bool) {}
        fn set_verbosity(&self, _level: u8) {}
        fn waker(&self, _worker: usize, _connection: usize) -> Waker {
            Waker::noop().clone()
        }
        fn stats(&self) -> ServerStats {
            ServerStats::default()
        }
        fn thread_cpu_us(&self) -> u64 {
            self.0.fetch_add(STEP_US, Ordering::Relaxed)
        }
    }

    /// The iterations that a report takes, if other clients have `others_us` of CPU time in each.
    fn iterations(server: &mut TestServer, report: &str, others_us: u64) -> usize {
        let cpu_us = Arc::new(AtomicU64::new(STEP_US));
        server.shared.server = Box::new(Worker(Arc::clone(&cpu_us)));
        let session = &mut server.client(2).session;
        let context = server.context();
        let request = format!("stats {report}\r\n");
        let mut input = request.as_bytes();
        let mut is_complete = || {
            // No step follows the last reading of an iteration.
            cpu_us.fetch_sub(STEP_US, Ordering::Relaxed);
            cpu_us.fetch_add(others_us, Ordering::Relaxed);
            let driven = session.drive(&context, None, input, &mut Vec::new());
            input = &input[driven.consumed..];
            matches!(driven.next, Next::Read { .. })
        };
        (1..1000).find(|_| is_complete()).unwrap()
    }

    #[test]
    fn a_report_takes_half_as_much_time_as_the_other_clients() {
        let mut server = TestServer::new(Config::default());
        let set = |number| format!("set user:{number} 0 0 1 noreply\r\nv\r\n");
        let sets: String = (0..9000).map(set).collect();
        server.client(1).send(sets.as_bytes());
        for (report, steps_min) in [("waste", 4), ("prefixes", 6)] {
            let alone = iterations(&mut server, report, 0);
            assert!(alone >= steps_min, "{report}: {alone}");
            for (others_us, steps) in [(2 * STEP_US, 1), (4 * STEP_US, 2), (1 << 40, 4)] {
                let expected = 1 + (alone - 1).div_ceil(steps);
                let seen = iterations(&mut server, report, others_us);
                assert_eq!(seen, expected, "{report} beside {others_us} µs");
            }
        }
    }
}
