//! `bulk_load <bytes>`: the client announces that it is about to store this many bytes, and gets the reply once the
//! store has made room for them.
//!
//! The store makes room in steps, and the worker serves its other clients in between. The mechanism is described in
//! `src/store/bulk_load/mod.rs`.
//!
//! If more than a quarter of the memory would still be free after the batch, the command has no effect. Otherwise, the
//! server first compresses some stored items, skipping those that clients read repeatedly. It serves other connections
//! in the meantime. From then on, the server compresses the values from this connection as it stores them.
//!
//! With a flash tier, the reply also waits until enough values have moved to flash.

use std::sync::Arc;

use crate::protocol::text::reply;
use crate::session::flash::room::RoomRequest;
use crate::session::request_context::RequestContext;
use crate::session::{LongCommand, Next, Session, SessionState, SessionStep, WaitLimit};
use crate::store::{BulkLoad, LoadSource, RoomStep};

/// A `bulk_load` that has not been answered yet.
#[derive(Debug)]
struct MakingRoom {
    /// Size of the batch, in bytes.
    size: u64,
    /// Set once compression is done, if the batch must wait for the flash tier.
    flash: Option<Arc<RoomRequest>>,
}

impl Session {
    pub(in crate::session) fn announce_batch(&mut self, size: u64) {
        let new_load = || BulkLoad::new(LoadSource::Transfer);
        let rare = self.rare.get_or_insert_default();
        let load = rare.bulk_load.get_or_insert_with(new_load);
        load.waits_for_flash = true;
        load.announce(size);
        self.start(MakingRoom { size, flash: None });
    }

    /// Whether this connection is a bulk load whose values are compressed as they are stored.
    #[inline]
    pub(in crate::session) fn compresses_puts(&self) -> bool {
        self.bulk_load().is_some_and(BulkLoad::is_compressing)
    }

    #[inline]
    fn bulk_load(&self) -> Option<&BulkLoad> {
        self.rare.as_ref()?.bulk_load.as_ref()
    }
}

impl LongCommand for MakingRoom {
    fn resume(
        mut self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        _input: &[u8],
    ) -> SessionStep {
        if self.flash.is_none() {
            if let Some(load) = session.bulk_load()
                && ctx.store().make_room(load, ctx.now()) == RoomStep::More
            {
                session.state = SessionState::Long(self);
                return SessionStep::leave(0, Next::Flush);
            }
            self.flash = RoomRequest::send(ctx.context, self.size);
        }
        if let Some(request) = &self.flash
            && request.is_waiting(ctx.now())
        {
            session.state = SessionState::Long(self);
            return SessionStep::wait(0, WaitLimit::a_second(ctx.now()));
        }
        ctx.compresses_puts |= session.compresses_puts();
        ctx.write(reply::OK);
        SessionStep::go(0)
    }

    fn datagram_reply(&self) -> crate::session::DatagramReply {
        crate::session::DatagramReply::Refused
    }
}
