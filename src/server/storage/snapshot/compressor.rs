//! Compresses the blocks of the final snapshot on a second thread, so that compression does not prolong the shutdown.

use std::thread::{Builder, Scope};

use crossbeam_channel::{Receiver, Sender, unbounded};

use crate::store::snapshot::{Block, PendingBlock, SnapshotWalk};

/// Number of blocks that the thread may lag behind the walk.
const BACKLOG_MAX: usize = 3;

pub(super) struct Compressor {
    pending: Sender<PendingBlock>,
    compressed: Receiver<Block>,
    backlog: usize,
}

impl Compressor {
    /// Returns `None` if the thread cannot be started. The walk then compresses its blocks itself.
    pub(super) fn start<'s>(scope: &'s Scope<'s, '_>) -> Option<Self> {
        let (pending, input) = unbounded::<PendingBlock>();
        let (output, compressed) = unbounded();
        let work = move || {
            input
                .iter()
                .try_for_each(|block| output.send(block.compress()))
        };
        Builder::new().spawn_scoped(scope, work).ok()?;
        Some(Self {
            pending,
            compressed,
            backlog: 0,
        })
    }

    /// Takes the walk's pending blocks, and gives compressed ones back. Must be called after each step.
    pub(super) fn exchange(&mut self, walk: &mut SnapshotWalk) {
        while let Some(block) = walk.take_pending() {
            self.pending.send(block).expect("the thread is running");
            self.backlog += 1;
        }
        self.collect(walk, BACKLOG_MAX);
    }

    /// Gives all remaining blocks back.
    pub(super) fn finish(mut self, walk: &mut SnapshotWalk) {
        self.collect(walk, 0);
    }

    fn collect(&mut self, walk: &mut SnapshotWalk, backlog_max: usize) {
        while self.backlog > backlog_max {
            walk.append(&self.compressed.recv().expect("the thread is running"));
            self.backlog -= 1;
        }
    }
}
