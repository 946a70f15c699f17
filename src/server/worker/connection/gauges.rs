//! Tells other threads how much memory a connection holds, and what state it is in.

use super::{Connection, State};
use crate::server::worker::connection_table::{ConnectionTable, PackedState};
use crate::session::{ConnState, Context};

/// What was last published of a connection. Most request batches change none of it, and then write no shared memory.
#[derive(Default)]
pub(super) struct Gauges {
    /// All bytes of both directions, and those of them that are in the queues.
    memory_size: u32,
    queued_size: u32,
    /// The directions that hold memory.
    buffer_count: u8,
    /// A different `Session::user_version` means that the client has since authenticated as another user.
    user_version: u8,
    state: PackedState,
}

impl Gauges {
    pub(super) const fn queued_size(&self) -> usize {
        self.queued_size as usize
    }
}

impl Connection {
    /// Whether the connection had queued bytes when its memory was last counted.
    pub(crate) const fn has_queued_bytes(&self) -> bool {
        self.gauges.queued_size != 0
    }

    /// Must follow every request batch.
    #[inline]
    pub(crate) fn count_memory(&mut self, context: &Context<'_>) {
        let output_size = self.outbound.memory_size() + self.session.held_output_size();
        let sizes = [self.inbound.memory_size(), output_size];
        if sizes != [0, 0] || self.gauges.memory_size != 0 {
            let queued_size = self.inbound.queued_size() + self.outbound.queued_size();
            self.publish_memory(sizes, queued_size, context);
        }
    }

    /// Must be called when the connection leaves its worker.
    pub(crate) fn uncount_memory(&mut self, context: &Context<'_>) {
        self.publish_memory([0, 0], 0, context);
    }

    /// `sizes` has the bytes of each direction.
    #[inline(never)]
    fn publish_memory(&mut self, sizes: [usize; 2], queued_size: usize, context: &Context<'_>) {
        let narrow = |size: usize| u32::try_from(size).expect("buffers and queues are bounded");
        let gauges = &mut self.gauges;
        if queued_size != gauges.queued_size() {
            let spare_memory = &context.shared.spare_memory;
            spare_memory.recount_queued(gauges.queued_size(), queued_size);
            gauges.queued_size = narrow(queued_size);
        }
        let size = sizes[0] + sizes[1];
        if narrow(size) == gauges.memory_size {
            return;
        }
        let buffer_count = u8::from(sizes[0] != 0) + u8::from(sizes[1] != 0);
        let counters = context.counters;
        counters.buffer_bytes.add(size as u64);
        counters.buffer_bytes.sub(gauges.memory_size.into());
        counters.buffers.add(buffer_count.into());
        counters.buffers.sub(gauges.buffer_count.into());
        gauges.memory_size = narrow(size);
        gauges.buffer_count = buffer_count;
        self.info.set_buffers(size);
    }

    /// Updates the state and the user that `stats conns` and `stats clients` show.
    pub(crate) fn publish_state(&mut self, table: &ConnectionTable) {
        let conn_state = match self.state {
            State::Closing(_) => ConnState::Closing,
            _ if self.is_blocked() => ConnState::Mwrite,
            State::Watching => ConnState::Watch,
            State::Serving | State::Waiting(_) | State::StartingTls => self.session.conn_state(),
        };
        let command = self.session.last_command();
        let state = PackedState::new(conn_state, command, self.session.dialect());
        if self.gauges.state != state {
            self.gauges.state = state;
            self.info.set_state(state);
        }
        let user_version = self.session.user_version();
        if self.gauges.user_version != user_version {
            self.gauges.user_version = user_version;
            table.set_user(self.descriptor(), self.session.user());
        }
    }
}
