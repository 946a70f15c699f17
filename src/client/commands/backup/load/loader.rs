//! Distributes the records of a load among its servers, in batches.
//!
//! The next batch is read from the archive while the servers process the previous one. Each batch is sent to all
//! servers together, so one key is enough to tell an interrupted load where to resume.
//!
//! A load into a single node skips the keys of which that node holds the replicas. Replication would pass those items
//! on to their primaries, where they would replace newer values and undo deletions.

use std::time::Instant;

use super::stored_keys::StoredKeys;
use super::target::Target;
use super::{LoadCounts, LoadMode};
use crate::client::key_router::KeyRouter;
use crate::client::rebalance::replicas::HeldKeys;
use crate::client::{CliContext, ClientError, ClientResult};
use crate::cluster::own_keys::is_own_key;
use crate::protocol::client::archive::Record;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum BatchState {
    HasRoom,
    Full,
}

pub(super) struct ArchiveLoader {
    router: KeyRouter,
    /// In the order of `router.servers`.
    pub(super) targets: Vec<Target>,
    /// Empty with a hashing scheme, which sends each key to its primary.
    held_keys: HeldKeys,
    pub(super) mode: LoadMode,
    pub(super) stored_keys: StoredKeys,
    /// The last key of the unsent batch.
    last: Option<Vec<u8>>,
    /// The last key of the batch that is in flight.
    sent: Option<Vec<u8>>,
    /// The last key of the most recent batch that all servers have acknowledged.
    pub(super) stored_up_to: Option<Vec<u8>>,
    pub(super) counts: LoadCounts,
    pub(super) begun: Instant,
    has_failed: bool,
    pub(super) is_reported: bool,
}

impl ArchiveLoader {
    /// Connects to all servers, so that an unreachable one fails before any item is stored.
    pub(super) fn new(context: &CliContext, mode: LoadMode) -> ClientResult<Self> {
        let router = context.key_router()?;
        let targets = router
            .servers
            .iter()
            .map(|server| Target::connect(context, server, mode));
        let mut targets = targets.collect::<ClientResult<Vec<_>>>()?;
        // A user may be allowed to store items, but not to read stats or the node list.
        let held_keys = match targets[0].idle_connection() {
            Some(connection) if router.nodes.is_empty() => {
                HeldKeys::read(connection).unwrap_or_default()
            }
            _ => HeldKeys::default(),
        };
        Ok(Self {
            router,
            targets,
            held_keys,
            mode,
            stored_keys: StoredKeys::default(),
            last: None,
            sent: None,
            stored_up_to: None,
            counts: LoadCounts::default(),
            begun: Instant::now(),
            has_failed: false,
            is_reported: false,
        })
    }

    /// Adds a record to the batch, unless it has expired or must be skipped.
    pub(super) fn put(&mut self, record: Record, value: &[u8]) -> ClientResult<BatchState> {
        if is_own_key(&record.key) {
            return Ok(BatchState::HasRoom);
        }
        if self.held_keys.contains(&record.key) {
            self.counts.replicas += 1;
            return Ok(BatchState::HasRoom);
        }
        let index = self.router.index(&record.key).map_err(|error| {
            let advice = match self.counts.sent {
                0 => "",
                _ => ". The items before it are stored, so also pass --add or --replace",
            };
            ClientError::usage(format!("{error}{advice}"))
        });
        let target = &mut self.targets[index?];
        if (self.mode == LoadMode::Add && record.stale) || target.has_expired(&record) {
            self.counts.expired += 1;
            return Ok(BatchState::HasRoom);
        }
        self.counts.sent += 1;
        self.counts.size += value.len() as u64;
        self.last.get_or_insert_default().clone_from(&record.key);
        target.put(record, value);
        Ok(match target.is_batch_full() {
            true => BatchState::Full,
            false => BatchState::HasRoom,
        })
    }

    /// Sends the batch, and reads the replies to the previous one.
    pub(super) fn send_and_read(&mut self) -> ClientResult<()> {
        let is_single = self.targets.len() == 1;
        let named = |target: &Target, error: ClientError| match is_single {
            true => error,
            false => error.at(&target.server),
        };
        // The other servers continue after a failure, so that their stale items get their marks.
        let sent: Vec<_> = self.targets.iter_mut().map(Target::send).collect();
        let mut result = Ok(());
        for (target, sent) in self.targets.iter_mut().zip(sent) {
            let read =
                sent.and_then(|()| target.read_replies(&mut self.stored_keys, &mut self.counts));
            result = result.and(read.map_err(|error| named(target, error)));
        }
        let awaited = std::mem::replace(&mut self.sent, self.last.take());
        match result {
            Ok(()) => self.stored_up_to = awaited.or(self.stored_up_to.take()),
            // Nothing may follow a failure, not even from the thread that handles Ctrl-C.
            Err(_) => self.has_failed = true,
        }
        result
    }

    /// Stores all records that have been added.
    pub(super) fn finish(&mut self) -> ClientResult<()> {
        while !self.has_failed && (self.last.is_some() || self.sent.is_some()) {
            self.send_and_read()?;
        }
        Ok(())
    }
}
