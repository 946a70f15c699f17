//! Reports flushes to replication. A delayed flush is reported when it is due.

use super::state::NodeReplication;
use crate::session::Shared;

impl Shared {
    /// Runs `flush`, which flushes now or schedules a flush for `at_uptime_s`. An empty `prefix` means all keys.
    pub(in crate::session) fn flush_and_replicate<E>(
        &self,
        prefix: &[u8],
        at_uptime_s: Option<u32>,
        flush: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(replication) = self.replication() else {
            return self.flush_copies(prefix, at_uptime_s, flush);
        };
        replication.engine.flush(prefix, self, || {
            let result = flush();
            if result.is_err() {
                return (result, false);
            }
            // A new flush replaces any pending flush of the same prefix.
            let mut due_flushes = replication.due_flushes.lock();
            match at_uptime_s {
                Some(at_s) => due_flushes.insert(prefix.to_vec(), self.clock.now().unix_of(at_s)),
                None => due_flushes.remove(prefix),
            };
            (result, at_uptime_s.is_none())
        })
    }

    /// Runs the delayed flush of `prefix`, or of all keys, and reports it in the same step. If it were reported later,
    /// the peer would also flush the replicas of the items that clients have stored in between.
    pub(in crate::session) fn run_delayed_flush(&self, prefix: &[u8], flush: impl FnOnce()) {
        let Some(replication) = self.replication() else {
            return flush();
        };
        replication.engine.flush(prefix, self, || {
            flush();
            let was_pending = replication.due_flushes.lock().remove(prefix).is_some();
            ((), was_pending)
        });
    }

    /// Reports the delayed flushes that no request has triggered: the server is idle, the flush was scheduled before a
    /// restart, or `debugtime` has moved the clock.
    pub(super) fn replicate_overdue_flushes(&self, replication: &NodeReplication) {
        let now = self.clock.now();
        self.run_due_flushes(now);
        let is_due = |at_s: &i64| *at_s <= now.unix_s;
        let due: Vec<_> = {
            let due_flushes = replication.due_flushes.lock();
            let due = due_flushes.iter().filter(|(_, at_s)| is_due(at_s));
            due.map(|(prefix, _)| prefix.clone()).collect()
        };
        for prefix in due {
            replication.engine.flush(&prefix, self, || {
                // A client may have replaced the flush meanwhile.
                let mut due_flushes = replication.due_flushes.lock();
                if !due_flushes.get(&prefix).is_some_and(is_due) {
                    return ((), false);
                }
                due_flushes.remove(&prefix);
                let prefix = (!prefix.is_empty()).then_some(&prefix[..]);
                self.store.run_pending_flush(prefix, now);
                ((), true)
            });
        }
    }
}
