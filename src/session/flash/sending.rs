//! Sends a large value directly from the record that was read from flash.
//!
//! If the socket accepts only a part, the record is kept as long as it counts towards the read-ahead pool. The record
//! of an urgent read is dropped instead, and read again when the socket has room. Slow clients therefore take neither
//! more memory than the pool has, nor memory that other clients wait for.
//!
//! An urgent read pins its flash page, so the record remains readable even if its item is replaced or evicted.

use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use super::tier::{FlashRead, ReadClaim};
use crate::protocol::request::Multiget;
use crate::session::request_context::RequestContext;
use crate::session::{LongCommand, Next, SendParts, Session, SessionState, SessionStep, WaitLimit};
use crate::store::flash::{FlashPin, FlashPlace};
use crate::store::{HashedKey, KeyHash};

#[derive(Debug)]
enum Record {
    /// The record is in memory, or is being read.
    Read(Arc<FlashRead>),
    Dropped(Arc<FlashPin>),
}

#[derive(Debug)]
struct FlashSending {
    key: Box<[u8]>,
    hash: KeyHash,
    place: FlashPlace,
    record: Record,
    /// Bytes of the value that have been sent.
    sent: usize,
    /// Terminator to send after the value.
    tail: &'static [u8],
    /// The multiget to continue afterwards, if the value is part of one.
    keys: Option<Multiget>,
}

impl Session {
    /// Starts to send a value whose reply header has just been written.
    #[cold]
    #[inline(never)]
    pub(in crate::session) fn send_from_flash(
        &mut self,
        ctx: &RequestContext<'_>,
        key: &HashedKey<'_>,
        tail: &'static [u8],
        keys: Option<Multiget>,
    ) -> Next {
        let read = ctx
            .flash
            .as_ref()
            .and_then(|flash| flash.reads.as_ref()?.find(key.hash));
        let read = read.expect("the request was answered from this read");
        self.start(FlashSending {
            key: read.key.clone(),
            hash: read.hash,
            place: read.place,
            record: Record::Read(Arc::clone(read)),
            sent: 0,
            tail,
            keys,
        });
        Next::SendValue
    }
}

impl FlashSending {
    fn read_again(&self, ctx: &RequestContext<'_>, pin: &Arc<FlashPin>) -> Arc<FlashRead> {
        let shared = ctx.shared();
        let unfinished = Arc::new(AtomicUsize::new(1));
        let read = FlashRead::new(
            ctx.context,
            &self.key,
            self.hash,
            self.place,
            ReadClaim::Urgent(Arc::clone(pin)),
            unfinished,
        );
        if !shared.server.read_flash_now(&read) {
            shared.server.read_flash(vec![Arc::clone(&read)]);
        }
        read
    }

    /// Gets the record ready for sending. Returns `None` if the device fails or hangs.
    fn prepare(&mut self, ctx: &RequestContext<'_>) -> Option<Next> {
        let now = ctx.now();
        let read = match &self.record {
            Record::Read(read) => Arc::clone(read),
            Record::Dropped(_) if ctx.flash.as_ref().is_some_and(|flash| flash.runs_ahead) => {
                return Some(Next::Wait(WaitLimit::a_second(now)));
            }
            Record::Dropped(pin) => self.read_again(ctx, pin),
        };
        let next = match read.record.get() {
            Some(Some(_)) => Next::SendValue,
            None if !read.is_overdue(now) => Next::Wait(WaitLimit::a_second(now)),
            _ => return None,
        };
        self.record = Record::Read(read);
        Some(next)
    }
}

impl LongCommand for FlashSending {
    fn resume(
        mut self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        _input: &[u8],
    ) -> SessionStep {
        let Some(next) = self.prepare(ctx) else {
            return SessionStep::leave(0, Next::Abort);
        };
        session.state = SessionState::Long(self);
        SessionStep::leave(0, next)
    }

    fn send_value(&mut self, output: &mut Vec<u8>, send: SendParts<'_>) -> Option<SessionState> {
        let Record::Read(read) = &self.record else {
            return None;
        };
        let value = read.value()?;
        let count =
            send(&mut [output.as_slice(), &value[self.sent..], self.tail].map(IoSlice::new));
        let of_output = count.min(output.len());
        output.drain(..of_output);
        self.sent += count - of_output;
        if let Some(of_tail) = self.sent.checked_sub(value.len()) {
            output.extend_from_slice(&self.tail[of_tail..]);
            return Some(self.keys.map_or(SessionState::Command, SessionState::Keys));
        }
        if let Some(pin) = &read.pin {
            self.record = Record::Dropped(Arc::clone(pin));
        }
        None
    }
}
