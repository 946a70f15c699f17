//! `flush_all` and `flush_prefix`, from clients and from the admin listener.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::cluster::rebalance::Host;
use crate::protocol::admin::streams;
use crate::protocol::request::CommandName;
use crate::protocol::watch_log;
use crate::session::shared::Shared;
use crate::store::PrefixLimit;
use crate::time::Now;

/// Which items to flush and when, and the connection that requested it.
#[derive(Clone, Copy, Debug)]
pub struct FlushRequest<'a> {
    /// If set, only keys with this prefix are flushed.
    pub prefix: Option<&'a [u8]>,
    /// When the flush is due, in seconds of uptime. `None` flushes immediately.
    pub at_uptime_s: Option<u32>,
    /// For a relative delay, the exact uptime at which the flush is due. `at_uptime_s` is this time rounded up.
    pub at_uptime: Option<Duration>,
    pub worker: usize,
    /// File descriptor of the client, or zero for the admin listener.
    pub connection: u64,
}

impl Shared {
    /// Runs the delayed flushes that are due. Must be called before each request batch.
    #[inline]
    pub fn run_due_flushes(&self, now: Now) {
        if !self.delayed_flushes.is_empty() && !self.clock.is_paused() {
            let run = |prefix: Option<&[u8]>| {
                let flush = || self.store.run_pending_flush(prefix, now);
                let prefix = prefix.unwrap_or_default();
                (self.rebalance.shares)
                    .flush(prefix, || (self.run_delayed_flush(prefix, flush), true));
            };
            self.delayed_flushes.run_due(self.clock.uptime(), run);
        }
    }

    /// Flushes items and reports the flush to watchers of the `changes` stream.
    pub fn flush(&self, flush: &FlushRequest<'_>, now: Now) -> Result<(), PrefixLimit> {
        let at_s = flush.at_uptime_s;
        let prefix = flush.prefix.unwrap_or_default();
        let flush_store = || match flush.prefix {
            Some(prefix) => self.store.flush_prefix(prefix, at_s, now),
            None => {
                self.store.flush(at_s, now);
                Ok(())
            }
        };
        self.rebalance.shares.flush(prefix, || {
            let result = self.flush_and_replicate(prefix, at_s, flush_store);
            (result, result.is_ok() && at_s.is_none())
        })?;
        let client = match flush.connection {
            0 => String::new(),
            descriptor => self.server.client(descriptor),
        };
        let name = match flush.prefix {
            None => {
                self.command_log.note_flush(client);
                CommandName::FlushAll
            }
            Some(prefix) => {
                // The log is only a sample, so a worker does not wait for it.
                if let Some(mut log) = self.prefix_flushes.try_lock() {
                    log.push(prefix, client.trim_start_matches("client="), now.uptime_s);
                }
                let flushes = &self.command_log.prefix_flushes;
                flushes.fetch_add(1, Ordering::Relaxed);
                CommandName::FlushPrefix
            }
        };
        let at_uptime = match (flush.at_uptime, at_s) {
            // The store runs a flush at a full second by itself, but other nodes must learn of it before the next
            // write.
            (None, Some(at_s)) if self.replication().is_some() || self.has_state_file() => {
                Some(Duration::from_secs(at_s.into()))
            }
            (at_uptime, _) => at_uptime,
        };
        self.delayed_flushes.replace(flush.prefix, at_uptime);
        // Check for watchers only after the flush is applied. A watcher that joins too late for the log line then finds
        // the items already flushed.
        if self.hub.watched() & streams::CHANGES != 0 {
            self.push_log(flush.worker, streams::CHANGES, "flush", |out| {
                let delay_s = flush.at_uptime_s.map_or(0, |at_s| at_s - now.uptime_s);
                watch_log::flush(out, name.name(), flush.prefix, delay_s, flush.connection);
            });
        }
        Ok(())
    }
}
