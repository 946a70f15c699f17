//! Lets a report keep up with a busy worker.
//!
//! Between two steps, a report waits for all other clients of its worker. With one step in each iteration, an exporter
//! would slow down most when its metrics matter. So reports take further steps until they have had half as much CPU
//! time as the others have had meanwhile. Time in which the worker was idle or preempted earns them nothing.

use std::cell::Cell;

use crate::session::request_context::RequestContext;
use crate::store::Progress;

/// Bounds the work of a report that has also waited for its own client, or has moved to another worker.
const SHARE_MAX_US: u64 = 5000;

thread_local! {
    /// The worker's CPU time after the latest step of any report. If each report had its own, several would count each
    /// other's steps as other work, and their shares would grow with every iteration.
    static PAUSED_US: Cell<u64> = const { Cell::new(0) };
}

/// Wraps the step of a report that writes nothing until it is complete.
pub(super) fn paced(
    mut step: impl FnMut(&mut RequestContext<'_>) -> Progress,
) -> impl FnMut(&mut RequestContext<'_>) -> Progress {
    let mut has_waited = false;
    move |ctx| {
        let server = &ctx.shared().server;
        let begun_us = server.thread_cpu_us();
        let waited_us = if has_waited {
            begun_us.saturating_sub(PAUSED_US.get())
        } else {
            0
        };
        has_waited = true;
        let until_us = begun_us + (waited_us / 2).min(SHARE_MAX_US);
        loop {
            let progress = step(ctx);
            PAUSED_US.set(server.thread_cpu_us());
            if progress == Progress::Done || PAUSED_US.get() >= until_us {
                return progress;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::task::Waker;

    use crate::config::Config;
    use crate::session::testing::TestServer;
    use crate::session::{Next, ServerControl, ServerStats, Shared};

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

    /// The iterations that the first and the last of `count` reports take, if other clients have `others_us` of CPU
    /// time in each.
    fn iterations(server: &mut TestServer, report: &str, count: u64, others_us: u64) -> [usize; 2] {
        let cpu_us = Arc::new(AtomicU64::new(0));
        server.shared.server = Box::new(Worker(Arc::clone(&cpu_us)));
        let context = server.context();
        let request = format!("stats {report}\r\n");
        let start = |id| (server.client(id), request.as_bytes());
        let mut running: Vec<_> = (1..=count).map(start).collect();
        let mut ends = Vec::new();
        for iteration in 1..1000 {
            cpu_us.fetch_add(others_us, Ordering::Relaxed);
            running.retain_mut(|(client, input)| {
                let driven = client.session.drive(&context, None, input, &mut Vec::new());
                *input = &input[driven.consumed..];
                // No step follows the last reading.
                cpu_us.fetch_sub(STEP_US, Ordering::Relaxed);
                let is_complete = matches!(driven.next, Next::Read { .. });
                ends.extend(is_complete.then_some(iteration));
                !is_complete
            });
        }
        assert!(running.is_empty());
        [ends[0], ends[ends.len() - 1]]
    }

    fn server() -> TestServer {
        let server = TestServer::new(Config::default());
        let set = |number| format!("set user:{number} 0 0 1 noreply\r\nv\r\n");
        let sets: String = (0..9000).map(set).collect();
        server.client(1).send(sets.as_bytes());
        server
    }

    #[test]
    fn a_report_takes_half_as_much_time_as_the_other_clients() {
        let mut server = server();
        for (report, steps_min) in [("waste", 4), ("prefixes", 6)] {
            let [alone, _] = iterations(&mut server, report, 1, 0);
            assert!(alone >= steps_min, "{report}: {alone}");
            for (others_us, steps) in [(2 * STEP_US, 1), (4 * STEP_US, 2), (1 << 40, 4)] {
                let expected = 1 + (alone - 1).div_ceil(steps);
                let [seen, _] = iterations(&mut server, report, 1, others_us);
                assert_eq!(seen, expected, "{report} beside {others_us} us");
            }
        }
    }

    #[test]
    fn reports_about_all_shards_take_several_iterations() {
        let mut config = Config::default();
        config.store.memory_limit = 4 << 30;
        config.store.workers = 8;
        let mut server = TestServer::new(Config::default());
        server.shared = Shared::in_process(config).unwrap();
        assert_eq!(server.shared.store.shard_count(), 128);
        server.client(1).send(b"set k 0 0 1\r\nv\r\n");
        for report in ["items", "slabs", "waste"] {
            let [count, _] = iterations(&mut server, report, 1, 0);
            assert!((32..56).contains(&count), "{report}: {count}");
        }
    }

    #[test]
    fn reports_earn_no_time_from_each_other() {
        let mut server = server();
        let alone = iterations(&mut server, "prefixes", 1, 0);
        assert_eq!(iterations(&mut server, "prefixes", 8, 0), alone);
        // The first report has used up the share of all.
        let [first, last] = iterations(&mut server, "prefixes", 8, 4 * STEP_US);
        assert_eq!(first, 1 + (alone[0] - 1).div_ceil(2));
        assert!(last >= alone[0] - 1, "{last} of {alone:?}");
    }
}
