//! The input of a connection, from its socket to its session.
//!
//! ```text
//!   socket --> queue --> the worker's scratch buffer --> session
//!                              ^            |
//!                              +- leftover -+
//! ```
//!
//! The *leftover* is what the session has not consumed of the last read. The *queue* extends the socket's buffer, and
//! is empty unless the connection has read ahead while it was blocked.
//!
//! A large value arrives over a network in many packets. The socket's low-water *mark* keeps each of them from waking
//! the worker.
//!
//! **Invariant:** while a connection waits for input, its mark is at most what the client has yet to send.

use std::io::{self, IoSliceMut};

use super::byte_queue::{ByteQueue, STEP_SIZE};
use crate::limits::{LINE_SIZE_MAX, SCRATCH_SIZE};
use crate::net::socket::Received;
use crate::net::socket_buffers::try_set_low_water_mark;
use crate::net::stream::Stream;
use crate::server::worker::thread_context::UnreadInput;
use crate::session::{Context, Session};

/// Number of reads that are limited to the size of a command line after a client has sent a large value; see
/// `Inbound::short_reads`. Limiting only one read would not be enough, because a get that misses often precedes the
/// next large set.
const SHORT_READ_COUNT: u8 = 8;

/// A short read costs two more system calls, so it must save copying at least this many bytes.
const SHORT_READ_SAVING_MIN: usize = 32 << 10;

/// A mark costs two system calls, so at least this many bytes must be missing.
const MARK_SIZE_MIN: usize = 16 << 10;

#[derive(Default)]
pub(crate) struct Inbound {
    /// The leftover begins at `start`.
    buffer: Vec<u8>,
    start: usize,
    /// Bytes of input that the session needs before it can continue.
    needed_size: u32,
    queue: ByteQueue,
    /// The socket may have input.
    is_readable: bool,
    /// The client has closed its side. There may be input left to read.
    has_ended: bool,
    /// Number of upcoming reads that are limited to the size of a command line. It is set after the client has sent a
    /// large value. A short read leaves most of the next large value in the socket, from where it can be received
    /// directly into the store.
    short_reads: u8,
    /// The mark in KiB, or zero if there is none.
    mark_kib: u8,
}

/// What the poll has reported, and what follows from that.
impl Inbound {
    pub(crate) const fn mark_readable(&mut self) {
        self.is_readable = true;
    }

    pub(crate) const fn mark_ended(&mut self) {
        self.has_ended = true;
    }

    pub(crate) const fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether [`Self::receive`] may return input.
    pub(crate) const fn can_receive(&self) -> bool {
        self.is_readable || !self.queue.is_empty()
    }

    /// Whether the client may be waiting for room in the socket to send more.
    pub(super) const fn is_client_sending(&self) -> bool {
        self.is_readable && !self.has_ended
    }

    pub(crate) const fn unread_in_socket(&self) -> UnreadInput {
        if self.is_readable {
            UnreadInput::Possible
        } else if self.has_ended {
            UnreadInput::Ended
        } else {
            UnreadInput::None
        }
    }

    pub(super) const fn expects_large_value(&self) -> bool {
        self.short_reads > 0
    }

    /// Whether all input that the session has not seen is still in the socket.
    pub(super) const fn is_empty(&self) -> bool {
        !self.has_leftover() && self.queue.is_empty()
    }

    pub(super) fn queued_size(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn memory_size(&self) -> usize {
        self.buffer.capacity() + self.queue.len()
    }
}

/// The leftover.
impl Inbound {
    pub(crate) fn leftover(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    pub(crate) const fn has_leftover(&self) -> bool {
        self.buffer.capacity() != 0
    }

    /// Records how much input the session needs, counted from the start of the leftover.
    pub(crate) fn set_needed_size(&mut self, size: usize) {
        self.needed_size = u32::try_from(size).unwrap_or(u32::MAX);
    }

    pub(crate) const fn is_enough(&self, size: usize) -> bool {
        size >= self.needed_size as usize
    }

    /// Returns the buffer and the position of the leftover in it.
    pub(crate) fn take_leftover(&mut self) -> (Vec<u8>, usize) {
        let start = std::mem::take(&mut self.start);
        (std::mem::take(&mut self.buffer), start)
    }

    /// Puts back the buffer from [`Self::take_leftover`]. The input before `start` has been consumed.
    pub(crate) fn put_back_leftover(&mut self, buffer: Vec<u8>, start: usize) {
        // Copy only when most of the buffer is consumed, not after each request of a long pipeline.
        if buffer.len() - start <= buffer.capacity() / 4 {
            self.keep(&buffer[start..]);
        } else {
            self.buffer = buffer;
            self.start = start;
        }
    }

    /// Saves unconsumed input for the next request batch. There must be no leftover yet.
    pub(crate) fn keep(&mut self, bytes: &[u8]) {
        debug_assert!(!self.has_leftover());
        if !bytes.is_empty() {
            self.buffer = bytes.to_vec();
        }
    }

    pub(crate) fn extend_leftover(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }
}

/// The mark.
impl Inbound {
    pub(crate) const fn has_mark(&self) -> bool {
        self.mark_kib != 0
    }

    /// `missing_size` is the number of bytes without which the connection has nothing to do.
    pub(super) fn set_mark(&mut self, stream: &Stream, missing_size: usize) {
        // Input that is held elsewhere is a part of those bytes.
        let kib = if missing_size >= MARK_SIZE_MIN && self.is_empty() {
            u8::try_from(missing_size >> 10).unwrap_or(u8::MAX)
        } else {
            0
        };
        let reads_on = self.is_readable && kib != 0;
        if kib != self.mark_kib
            && !reads_on
            && try_set_low_water_mark(stream, usize::from(kib) << 10)
        {
            self.mark_kib = kib;
        }
    }
}

/// Receiving.
impl Inbound {
    /// Receives once, from the queue or else from the socket.
    pub(super) fn receive(&mut self, stream: &mut Stream, mut room: &mut [u8]) -> Received {
        if !self.queue.is_empty() {
            let count = self.queue.pop(room);
            let more = self.can_receive();
            return Received::Bytes { count, more };
        }
        if self.short_reads > 0 {
            let size = room.len().min(LINE_SIZE_MAX);
            room = &mut room[..size];
        }
        let received = stream.receive(room);
        self.short_reads = match received {
            // Either a large value follows, which renews the count, or a pipeline, which must not be read in bits.
            Received::Bytes { count, .. } if count == room.len() => 0,
            _ => self.short_reads.saturating_sub(1),
        };
        self.update_readable(received);
        received
    }

    /// Like [`Self::receive`], but receives the next part of a large value directly into the store. Also returns how
    /// many bytes of other input were written to `scratch`. `None` if the data must be read as ordinary input instead.
    pub(super) fn receive_value(
        &mut self,
        stream: &mut Stream,
        session: &mut Session,
        scratch: &mut [u8],
        context: &Context<'_>,
    ) -> Option<(Received, usize)> {
        debug_assert!(self.is_empty(), "earlier input would be skipped");
        let waiting = stream.waiting();
        // A further value is probably as large, so leave most of it in the socket, as a short read does.
        let scratch = if session.missing_value_size() >= SHORT_READ_SAVING_MIN {
            let size = scratch.len().min(LINE_SIZE_MAX);
            &mut scratch[..size]
        } else {
            scratch
        };
        let mut received = Received::Nothing;
        let mut receive = |parts: &mut [IoSliceMut<'_>]| {
            received = stream.receive_parts(parts);
            match received {
                Received::Bytes { count, .. } => count,
                _ => 0,
            }
        };
        let input_size = session.receive_value(context, waiting, scratch, &mut receive)?;
        self.update_readable(received);
        if let Received::Bytes { count, .. } = received
            && count - input_size >= SHORT_READ_SAVING_MIN
        {
            self.short_reads = SHORT_READ_COUNT;
        }
        Some((received, input_size))
    }

    /// Moves input from the socket to the queue, by way of `scratch`. Fails if the connection is broken.
    #[cold]
    pub(super) fn read_ahead(&mut self, stream: &mut Stream, scratch: &mut [u8]) -> io::Result<()> {
        for _ in 0..STEP_SIZE / SCRATCH_SIZE {
            if !self.is_client_sending() {
                break;
            }
            match stream.receive(scratch) {
                // It is read again after the queued requests.
                Received::End => self.has_ended = true,
                Received::Broken => return Err(io::ErrorKind::ConnectionReset.into()),
                received @ (Received::Nothing | Received::Progress) => {
                    self.update_readable(received)
                }
                received @ Received::Bytes { count, .. } => {
                    self.update_readable(received);
                    self.queue.push(&scratch[..count])?;
                }
            }
        }
        Ok(())
    }

    const fn update_readable(&mut self, received: Received) {
        self.is_readable = match received {
            // The poll reports the end of the stream only once, so keep reading until it is reached.
            Received::Bytes { more, .. } => more || self.has_ended,
            Received::Progress => true,
            Received::Nothing | Received::End | Received::Broken => false,
        };
    }
}
