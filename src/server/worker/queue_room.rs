//! Connections that wait for room in the queues, see `connection/step.rs`. No event announces that room.

use super::Worker;
use super::connection::schedule;
use crate::stats::failures::FailureKind;

impl Worker {
    #[cold]
    pub(super) fn set_awaits_room(&mut self, key: usize, awaits_room: bool) {
        self.connections[key].registration.awaits_room = awaits_room;
        if awaits_room {
            self.awaiting_room.insert(key);
        } else {
            self.awaiting_room.remove(&key);
        }
    }

    /// Tells the workers that have waiting connections that a connection has emptied its queues.
    #[cold]
    pub(super) fn offer_room(&self) {
        for worker in &self.thread.server.workers {
            worker.offer_room();
        }
    }

    pub(super) fn use_room(&mut self) {
        for &key in &self.awaiting_room {
            schedule(&mut self.backlog, &mut self.connections[key], key);
        }
    }

    /// Must be called once a second, because queues also shrink without becoming empty. It also retries the output,
    /// because the kernel reports the progress of a slow reader only once a third of its buffer is free.
    pub(super) fn poll_awaiting_room(&mut self) {
        for &key in &self.awaiting_room {
            self.connections[key].outbound.mark_writable();
        }
        self.use_room();
    }

    /// Whether the client cannot send the rest of its pipeline, and does not read either.
    pub(super) fn is_stuck_without_room(&self, key: usize) -> bool {
        let connection = &self.connections[key];
        connection.registration.awaits_room
            && !connection.outbound.is_client_streaming(self.now.uptime_s)
    }

    /// Reports that a stuck connection is ending. Most clients give up before the write timeout.
    #[cold]
    pub(super) fn report_long_pipeline(&mut self, key: usize) {
        let warning = format!(
            "lost a client that sent a pipeline without reading replies: it exceeded {} MiB, or other pipelines had \
             filled the queues; send smaller pipelines, or leave a container more memory beyond -m",
            self.thread
                .shared
                .spare_memory
                .largest_queues_share()
                .div_ceil(1 << 20)
        );
        let info = &self.connections[key].info;
        self.thread
            .warn_misconfigured_client(self.now, &warning, info);
        self.count_failure(key, FailureKind::BatchTooLarge);
    }
}
