//! The lifecycle of a file that holds items. `Storage` in `mod.rs` calls these steps in the right order.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam_channel::Receiver;

use super::store_lease::StoreLease;
use crate::session::Shared;
use crate::start_error::StartError;
use crate::store::Store;
use crate::time::Clock;

/// A file that holds items: the memory file, the flash tier or the snapshot. One that has no background thread needs to
/// implement only [`Self::load`], [`Self::interrupt`] and [`Self::save`].
pub(crate) trait ItemFile: Send + Sync {
    /// Loads the file's items into the store before clients are served. `kept_unix_s` is set if the store already has
    /// items from a warm restart, and says when they were saved. `may_continue` can abort the load.
    fn load(
        &self,
        _: &Shared,
        _kept_unix_s: Option<i64>,
        _may_continue: &dyn Fn() -> bool,
    ) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }

    /// Starts the file's threads. Returns the thread that uses the store (see [`Self::lease`]), if there is one.
    fn start(
        self: Arc<Self>,
        _: &Arc<Shared>,
        _stopped: &Receiver<()>,
    ) -> Result<Option<JoinHandle<()>>, StartError> {
        Ok(None)
    }

    fn lease(&self) -> Option<&StoreLease> {
        None
    }

    /// Counts the steps that the thread has taken after its lease has ended. Shutdown waits while the count grows.
    fn exit_steps(&self) -> u64 {
        0
    }

    /// Called once, when shutdown begins. Must mark the file's lock, so that the next process waits for it.
    fn interrupt(&self);

    /// Saves the items for the next start. Called once no other thread uses the store.
    fn save(&self, _: &Store, _: &Clock, _progress: &dyn Fn()) {}

    /// Called after a failed startup. Opening the file removed the state that the previous process had saved, so this
    /// writes it back for the next start. `kept_unix_s` is as in [`Self::load`].
    fn put_back(&self, _: &Store, _: &Clock, _kept_unix_s: Option<i64>) {}

    /// Unlocks the file. A process with a hung thread may never exit, but it must not block the next process.
    fn close(&self) {}
}
