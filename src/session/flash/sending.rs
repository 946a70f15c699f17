//! Sends a large value directly from the record that was read from flash.
//!
//! If the socket accepts only a part, the record is kept as long as it counts towards the read-ahead pool. The record
//! of an urgent read is dropped instead, and read again when the socket has room. Slow clients therefore take neither
//! more memory than the pool has, nor memory that other clients wait for.
//!
//! A record remains readable until its page is overwritten, even if its item has changed. After that, the value is
//! looked up again, because compaction may have relocated it. If the value is gone, the reply cannot be completed, and
//! the connection is closed.

use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use ahash::RandomState;

use super::tier::FlashRead;
use crate::protocol::request::Multiget;
use crate::session::request_context::RequestContext;
use crate::session::{LongCommand, Next, SendParts, Session, SessionState, SessionStep, WaitLimit};
use crate::store::flash::FlashPlace;
use crate::store::{HashedKey, KeyHash};

#[derive(Debug)]
struct FlashSending {
    key: Box<[u8]>,
    hash: KeyHash,
    place: FlashPlace,
    /// `None` while the record is dropped.
    read: Option<Arc<FlashRead>>,
    /// Identifies the value. It is set when the record is first dropped.
    digest: Option<(RandomState, u64)>,
    /// `place` has changed, so its value must be compared with `digest`.
    is_relocated: bool,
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
            read: Some(Arc::clone(read)),
            digest: None,
            is_relocated: false,
            sent: 0,
            tail,
            keys,
        });
        Next::SendValue
    }
}

impl FlashSending {
    fn read_again(&self, ctx: &RequestContext<'_>) -> Arc<FlashRead> {
        let shared = ctx.shared();
        let permit = shared
            .flash
            .as_ref()
            .and_then(|tier| tier.try_reserve(ctx.context, self.place));
        let unfinished = Arc::new(AtomicUsize::new(1));
        let read = FlashRead::new(
            ctx.context,
            &self.key,
            self.hash,
            self.place,
            permit,
            unfinished,
        );
        if !shared.server.read_flash_now(&read) {
            shared.server.read_flash(vec![Arc::clone(&read)]);
        }
        read
    }

    fn is_same_value(&self, value: &[u8]) -> bool {
        let matches = |(hasher, digest): &(RandomState, u64)| hasher.hash_one(value) == *digest;
        !self.is_relocated || self.digest.as_ref().is_some_and(matches)
    }

    /// Gets the record ready for sending. Returns `None` if the value is lost.
    fn prepare(&mut self, ctx: &RequestContext<'_>) -> Option<Next> {
        let now = ctx.now();
        let read = self.read.take().unwrap_or_else(|| self.read_again(ctx));
        if read.record.get().is_none() {
            let is_overdue = read.is_overdue(now);
            self.read = Some(read);
            return (!is_overdue).then_some(Next::Wait(WaitLimit::a_second(now)));
        }
        if read.value().is_some_and(|value| self.is_same_value(value)) {
            self.is_relocated = false;
            self.read = Some(read);
            return Some(Next::SendValue);
        }
        let place = ctx.store().flash_place(&self.key, self.hash, false, now)?;
        if place == self.place || place.size != self.place.size {
            return None;
        }
        self.place = place;
        self.is_relocated = true;
        Some(Next::Flush)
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
        let read = self.read.take()?;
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
        if !read.is_urgent {
            self.read = Some(read);
        } else if self.digest.is_none() {
            let hasher = RandomState::new();
            let digest = hasher.hash_one(value);
            self.digest = Some((hasher, digest));
        }
        None
    }
}
