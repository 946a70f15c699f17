//! Keeps a blocked connection accepting input, because most clients send a whole batch before they read a reply.
//!
//! Two queues extend the socket's buffers, and the rest of the worker uses them as if they were the socket:
//!
//! ```text
//!   socket --> input queue --> session --> output queue --> socket
//! ```
//!
//! The connection grows the shorter queue. It *runs ahead*, that is, executes requests, while that is the output. So
//! neither many sets nor a long multiget take much more than twice the smaller of their requests and their replies.
//!
//! All queues of the server share one bound, see [`SpareMemory`]. At the bound, both queues stop growing. A client that
//! still does not read would wait forever, so its connection is closed if that frees much memory.

use std::io::{self, IoSlice};
use std::sync::Arc;

use arrayvec::ArrayVec;

use super::Connection;
use super::byte_queue::ByteQueue;
use crate::limits::SCRATCH_SIZE;
use crate::net::socket::{Received, Sending, Sent};
use crate::session::{Context, SpareMemory};

/// The most that one step adds to a queue, in bytes. Other connections are served between steps.
const STEP_SIZE: usize = 256 << 10;

/// Blocks of the output queue that are sent with one system call.
const SENT_BLOCKS_MAX: usize = 8;

/// A connection whose queues hold at most this many bytes is never closed to make room.
const SPARED_SIZE: usize = 256 << 10;

/// At the bound, a client must take some of its replies within this time, in seconds.
const STALL_TIMEOUT_S: u32 = 2;

/// A connection has these only while one of them holds bytes.
pub(super) struct Queues {
    input: ByteQueue,
    output: ByteQueue,
}

/// The queues of a connection, which are created if necessary.
fn queues_of<'q>(
    queues: &'q mut Option<Box<Queues>>,
    spare_memory: &Arc<SpareMemory>,
) -> &'q mut Queues {
    queues.get_or_insert_with(|| {
        Box::new(Queues {
            input: ByteQueue::new(spare_memory),
            output: ByteQueue::new(spare_memory),
        })
    })
}

/// The result of adding to the output queue. Without memory, a part of a reply is lost.
fn queued(result: &io::Result<()>) -> Sent {
    match result {
        Ok(()) => Sent::Part,
        Err(_) => Sent::Broken,
    }
}

impl Connection {
    pub(super) fn queued_input_size(&self) -> usize {
        self.queues.as_ref().map_or(0, |queues| queues.input.len())
    }

    pub(super) fn queued_output_size(&self) -> usize {
        self.queues.as_ref().map_or(0, |queues| queues.output.len())
    }

    pub(super) fn queued_size(&self) -> usize {
        self.queued_input_size() + self.queued_output_size()
    }

    /// Whether this blocked connection may grow its queues. A client that has ended does not wait to send more.
    fn may_queue(&self, spare_memory: &SpareMemory) -> bool {
        let expects_requests = !self.ended && self.closing.is_none() && !self.watching;
        expects_requests && !self.session.must_log_in() && spare_memory.queues_have_room()
    }

    /// Whether this blocked connection should execute requests. The margin spares short pipelines an output queue.
    pub(crate) fn should_run_ahead(&self, spare_memory: &SpareMemory) -> bool {
        self.queued_output_size() + SCRATCH_SIZE < self.queued_input_size()
            && (self.resume || !self.is_held())
            && self.may_queue(spare_memory)
    }

    /// Whether this blocked connection can make progress without a new event.
    pub(crate) fn can_work_ahead(&self, spare_memory: &SpareMemory) -> bool {
        self.readable && self.may_queue(spare_memory) || self.should_run_ahead(spare_memory)
    }

    /// Whether the connection must be served every second, because it has stopped reading. Other connections may have
    /// made room for it. And the kernel reports a slow reader's progress only once a third of its buffer is free.
    pub(crate) fn needs_polling(&self) -> bool {
        self.is_blocked() && self.readable && !self.ended
    }

    /// Whether the client waits to send the rest of a batch that the queues have no room for. It has taken no reply
    /// for `stalled_s` ticks of the clock, which is up to a second less.
    pub(super) fn is_batch_too_large(&self, stalled_s: u32, spare_memory: &SpareMemory) -> bool {
        let is_sending = self.readable && !self.ended && self.queued_input_size() > 0;
        is_sending
            && self.queued_size() > SPARED_SIZE
            && stalled_s > STALL_TIMEOUT_S
            && !spare_memory.queues_have_room()
    }

    /// Moves input from the socket to the queue, by way of `scratch`. Fails if the connection is broken.
    pub(crate) fn queue_input(
        &mut self,
        scratch: &mut [u8],
        spare_memory: &Arc<SpareMemory>,
    ) -> io::Result<()> {
        for _ in 0..STEP_SIZE / SCRATCH_SIZE {
            if !self.readable || !self.may_queue(spare_memory) {
                break;
            }
            match self.stream.receive(scratch) {
                // It is read again after the queued requests.
                Received::End => self.ended = true,
                Received::Broken => return Err(io::ErrorKind::ConnectionReset.into()),
                received @ (Received::Nothing | Received::Progress) => {
                    self.update_readable(received)
                }
                received @ Received::Bytes { count, .. } => {
                    self.update_readable(received);
                    let queues = queues_of(&mut self.queues, spare_memory);
                    queues.input.push(&scratch[..count])?;
                }
            }
        }
        Ok(())
    }

    /// Takes queued input, if there is any.
    #[cold]
    pub(super) fn receive_queued(&mut self, room: &mut [u8]) -> Option<Received> {
        let queues = self.queues.as_mut().filter(|it| !it.input.is_empty())?;
        let count = queues.input.pop(room);
        self.drop_empty_queues();
        let more = self.can_receive();
        Some(Received::Bytes { count, more })
    }

    #[cold]
    pub(super) fn queue_output(&mut self, bytes: &[u8], context: &Context<'_>) -> Sent {
        if bytes.is_empty() {
            return Sent::Part;
        }
        let queues = queues_of(&mut self.queues, &context.shared.spare_memory);
        queued(&queues.output.push(bytes))
    }

    /// Queues `output` and the next part of a large value. Clears `output`.
    #[cold]
    pub(super) fn queue_value(&mut self, output: &mut Vec<u8>, context: &Context<'_>) -> Sent {
        let queue = &mut queues_of(&mut self.queues, &context.shared.spare_memory).output;
        let mut result = Ok(());
        self.session.send_value(context, output, |parts| {
            let mut count = 0;
            result = parts.iter().try_for_each(|part| {
                let part = &part[..part.len().min(STEP_SIZE - count)];
                count += part.len();
                queue.push(part)
            });
            count
        });
        result = result.and_then(|()| queue.push(output));
        output.clear();
        queued(&result)
    }

    /// Sends the front of the output queue, if it has any.
    #[cold]
    pub(super) fn send_queued(&mut self) -> Option<Sending> {
        let queues = self.queues.as_mut().filter(|it| !it.output.is_empty())?;
        let sending = {
            let parts = queues.output.parts().take(SENT_BLOCKS_MAX);
            let mut parts: ArrayVec<_, SENT_BLOCKS_MAX> = parts.map(IoSlice::new).collect();
            self.stream.send_parts(&mut parts)
        };
        queues.output.consume(sending.count);
        self.drop_empty_queues();
        Some(sending)
    }

    fn drop_empty_queues(&mut self) {
        if self.queued_size() == 0 {
            self.queues = None;
        }
    }
}
