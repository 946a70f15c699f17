//! Receives data blocks that have not fully arrived, and skips those of rejected requests.

use std::io::IoSliceMut;

use super::buffered_value::BufferedValue;
use crate::cluster::config_endpoint::is_reserved_key;
use crate::protocol::ProtocolError;
use crate::protocol::binary::Status;
use crate::protocol::request::{KeyRequest, Operation, ReplyProtocol, Request};
use crate::protocol::tokens::CRLF;
use crate::session::auth::acl::RateLimit;
use crate::session::conn_state::ConnState;
use crate::session::drive::decode;
use crate::session::execute;
use crate::session::execute::with_decoded_key;
use crate::session::failures::classify;
use crate::session::flash::FlashQuery;
use crate::session::request_context::RequestContext;
use crate::session::{Context, LongCommand, Session, SessionState, SessionStep, WaitLimit};
use crate::store::{HashedKey, Put, PutReply, PutStatus, Store, Upload};

/// Data blocks up to this many bytes are buffered until they are complete. Larger ones are written to the store as
/// they arrive, so that no connection needs a larger buffer.
const WAIT_SIZE_MAX: usize = 4 << 10;

/// True if the data block is incomplete and small enough to buffer, rather than stream into the store. Both sizes
/// include the line terminator.
pub(crate) const fn is_block_buffered(block_size: usize, received: usize) -> bool {
    received < block_size && block_size <= WAIT_SIZE_MAX
}

/// The length of some part of a data block.
fn part_size(size: usize) -> u32 {
    u32::try_from(size).expect("the length of a data block fits 32 bits")
}

/// A value that is written to the store as it arrives.
#[derive(Debug)]
struct PendingValue {
    upload: Upload,
    /// Bytes still to be received, excluding the line terminator.
    remaining: u32,
    size: u32,
    head: PendingHead,
}

/// The command line or packet header that precedes a value. It is decoded again once the value is complete.
#[derive(Clone, Debug)]
pub(in crate::session) struct PendingHead {
    pub(super) bytes: Box<[u8]>,
    binary: bool,
}

/// A data block that is skipped.
#[derive(Debug)]
struct SkippedBlock {
    /// Bytes still to be skipped, including the line terminator.
    remaining: u64,
    reply: Box<[u8]>,
}

impl Session {
    /// Starts receiving the value of an incomplete request.
    pub(in crate::session) fn receive_block(
        &mut self,
        ctx: &mut RequestContext<'_>,
        request: &KeyRequest<'_>,
        input: &[u8],
    ) -> SessionStep {
        self.last_command = request.name;
        let Operation::Put(put) = &request.operation else {
            return SessionStep::read(0, request.size());
        };
        with_decoded_key(ctx.store(), request, |key| {
            self.receive_value_of(ctx, request, key, put, input)
        })
    }

    fn receive_value_of(
        &mut self,
        ctx: &mut RequestContext<'_>,
        request: &KeyRequest<'_>,
        key: &HashedKey<'_>,
        put: &Put,
        input: &[u8],
    ) -> SessionStep {
        let head_size = request.head_size as usize;
        let block_size = request.block_size as usize;
        let (head, rest) = input.split_at(head_size);
        let is_block_buffered = is_block_buffered(block_size, rest.len());
        let rate_limit = if is_block_buffered {
            RateLimit::Later
        } else {
            RateLimit::Charge
        };
        if let Err(denied) = ctx.authorize_key(&request.operation, key.bytes, rate_limit) {
            let refusal = request.refusal(denied.line(), denied.status());
            let kind = classify::of_error(denied.line());
            return self.refuse(ctx, &refusal, kind, Some(key.bytes));
        }
        if is_block_buffered {
            self.awaits_block = true;
            return SessionStep::read(0, request.size());
        }
        if let ReplyProtocol::Meta(_) = request.reply.protocol {
            ctx.counters().cmd_meta.add(1);
        }
        if let Some(block) = ctx
            .store()
            .try_buffer_rewrite(key, put, block_size, ctx.now())
        {
            self.start(BufferedValue {
                head: PendingHead::new(request, head),
                block,
                remaining: block_size,
            });
            return SessionStep::go(head_size);
        }
        let value_size = block_size - request.reply.block_end().len();
        let size = part_size(value_size);
        execute::lookup_for_put(ctx, key);
        let writer = ctx.writer(request.name, key);
        let begun = if is_reserved_key(key.bytes) {
            Err(PutStatus::NotStored)
        } else {
            writer.begin_upload(put, size)
        };
        let mut upload = match begun {
            Ok(upload) => upload,
            Err(status) => {
                let class = match status {
                    // The value fits no slab class, so report class 0.
                    PutStatus::TooLarge => 0,
                    _ => ctx.store().class_of(key.bytes.len(), size, 0),
                };
                let stored = PutReply::rejected(status, size, class);
                self.skip(ctx, block_size as u64, |ctx| {
                    execute::finish_put(ctx, request, key, put, stored);
                });
                return SessionStep::served(head_size);
            }
        };
        let received = rest.len().min(value_size);
        if let Err(status) = writer.fill_upload(put, &mut upload, &rest[..received]) {
            ctx.store().abort_upload(upload);
            self.skip(ctx, (block_size - received) as u64, |ctx| {
                fail_partial(ctx, request, key, put, status, size);
            });
            return SessionStep::served(head_size + received);
        }
        self.start(PendingValue {
            upload,
            remaining: size - part_size(received),
            size,
            head: PendingHead::new(request, head),
        });
        SessionStep::go(head_size + received)
    }

    /// If a large value is arriving, drops it, and sends what `answer` writes once the rest has been skipped. Returns
    /// whether there was such a value.
    pub(in crate::session) fn reject_pending_value(
        &mut self,
        ctx: &mut RequestContext<'_>,
        answer: impl FnOnce(&mut RequestContext<'_>, &KeyRequest<'_>, &HashedKey<'_>, &Put),
    ) -> bool {
        let SessionState::Long(command) = &self.state else {
            return false;
        };
        let Some((head, missing_size)) = command.pending_put() else {
            return false;
        };
        if let SessionState::Long(command) = std::mem::take(&mut self.state) {
            command.abort(ctx.store());
        }
        self.skip(ctx, missing_size as u64, |ctx| {
            head.with_request(ctx, answer)
        });
        true
    }

    /// Skips a data block, then sends what `answer` writes: some clients fail if a reply arrives while they are
    /// still sending.
    pub(in crate::session) fn skip(
        &mut self,
        ctx: &mut RequestContext<'_>,
        size: u64,
        answer: impl FnOnce(&mut RequestContext<'_>),
    ) {
        let begun_at = ctx.out.len();
        answer(ctx);
        self.start(SkippedBlock {
            remaining: size,
            reply: ctx.out.split_off(begun_at).into_boxed_slice(),
        });
    }
}

impl PendingHead {
    #[inline]
    fn new(request: &KeyRequest<'_>, head: &[u8]) -> Self {
        Self {
            bytes: head.into(),
            binary: matches!(request.reply.protocol, ReplyProtocol::Binary(_)),
        }
    }

    /// Calls `visit` with the request, its key and its operation.
    pub(in crate::session) fn with_request<R>(
        &self,
        ctx: &mut RequestContext<'_>,
        visit: impl FnOnce(&mut RequestContext<'_>, &KeyRequest<'_>, &HashedKey<'_>, &Put) -> R,
    ) -> R {
        if let Ok(Request::Key(request)) = decode(ctx.context, &self.bytes, self.binary)
            && let Operation::Put(put) = &request.operation
        {
            return with_decoded_key(ctx.store(), &request, |key| visit(ctx, &request, key, put));
        }
        unreachable!("these bytes were decoded as a storage request before")
    }

    fn block_end(&self) -> &'static [u8] {
        if self.binary { b"" } else { CRLF }
    }

    /// Starts to read the value that an append or prepend needs from flash. Returns true if the request must wait.
    fn await_flash(&self, ctx: &mut RequestContext<'_>) -> bool {
        ctx.flash.is_some()
            && self.with_request(ctx, |ctx, request, key, put| {
                let query = FlashQuery::of(request, key.hash);
                put.mode.appends() && ctx.await_flash([query].into_iter()) == 0
            })
    }
}

impl LongCommand for PendingValue {
    fn resume(
        mut self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
    ) -> SessionStep {
        let block_end = self.head.block_end();
        let received = input.len().min(self.remaining as usize);
        if received > 0 {
            let filled = self.head.with_request(ctx, |ctx, request, key, put| {
                let writer = ctx.writer(request.name, key);
                writer.fill_upload(put, &mut self.upload, &input[..received])
            });
            self.remaining -= part_size(received);
            if let Err(status) = filled {
                let left = u64::from(self.remaining) + block_end.len() as u64;
                session.skip(ctx, left, |ctx| {
                    self.head.with_request(ctx, |ctx, request, key, put| {
                        fail_partial(ctx, request, key, put, status, self.size);
                    });
                });
                ctx.store().abort_upload(self.upload);
                return SessionStep::served(received);
            }
        }
        // `block_end` is the CRLF after the value. It is empty in the binary protocol.
        let rest = &input[received..];
        if self.remaining > 0 || rest.len() < block_end.len() {
            let at_least = (self.remaining as usize).min(WAIT_SIZE_MAX) + block_end.len();
            session.state = SessionState::Long(self);
            return SessionStep::read(received, at_least);
        }
        let is_terminated = rest.starts_with(block_end);
        if is_terminated && self.head.await_flash(ctx) {
            session.state = SessionState::Long(self);
            return SessionStep::wait(received, WaitLimit::a_second(ctx.now()));
        }
        let Self { upload, head, .. } = *self;
        if is_terminated {
            head.with_request(ctx, |ctx, request, key, put| {
                let stored = ctx.writer(request.name, key).finish_upload(put, upload);
                if ctx.compresses_puts {
                    ctx.store()
                        .compress_loaded(key, stored.value_size as usize, ctx.now());
                }
                execute::finish_put(ctx, request, key, put, stored);
            });
        } else {
            ctx.store().abort_upload(upload);
            head.with_request(ctx, |ctx, request, _, _| {
                execute::refuse_block_end(ctx, request);
            });
        }
        SessionStep::served(received + block_end.len())
    }

    fn conn_state(&self) -> ConnState {
        ConnState::Nread
    }

    fn missing_value_size(&self) -> usize {
        self.remaining as usize
    }

    fn head(&self) -> &[u8] {
        &self.head.bytes
    }

    fn pending_put(&self) -> Option<(PendingHead, usize)> {
        let missing_size = self.remaining as usize + self.head.block_end().len();
        Some((self.head.clone(), missing_size))
    }

    fn receive_value(
        &mut self,
        context: &Context<'_>,
        waiting: usize,
        scratch: &mut [u8],
        receive: &mut dyn FnMut(&mut [IoSliceMut<'_>]) -> usize,
    ) -> Option<usize> {
        let store = &context.shared.store;
        let now = context.now;
        let (received, rest) =
            store.receive_upload(&mut self.upload, waiting, scratch, now, receive)?;
        self.remaining -= part_size(received);
        Some(rest)
    }

    fn abort(self: Box<Self>, store: &Store) {
        store.abort_upload(self.upload);
    }
}

impl LongCommand for SkippedBlock {
    fn resume(
        mut self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
    ) -> SessionStep {
        let remaining = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        let received = remaining.min(input.len());
        self.remaining -= received as u64;
        if self.remaining == 0 {
            ctx.write(&self.reply);
            return SessionStep::go(received);
        }
        session.state = SessionState::Long(self);
        SessionStep::read(received, 1)
    }

    fn conn_state(&self) -> ConnState {
        ConnState::Swallow
    }
}

/// Reports that memory ran out while a value was arriving. As in memcached, the error text depends on whether the value
/// is larger than `slab_chunk_max`.
fn fail_partial(
    ctx: &mut RequestContext<'_>,
    request: &KeyRequest<'_>,
    key: &HashedKey<'_>,
    put: &Put,
    status: PutStatus,
    size: u32,
) {
    let stored = PutReply::rejected(status, size, 0);
    execute::count_put(ctx, key.bytes, put, &stored);
    let error = if size > ctx.shared().settings.at_startup().store.slab_chunk_max {
        ProtocolError::OutOfMemoryRead
    } else {
        ProtocolError::OutOfMemoryStore
    };
    // `count_put` has counted the failure.
    request.reply.error(ctx.out, error, Status::NoMemory);
}
