//! The `move` command, which carries the messages of a coordinator.

use std::sync::Arc;

use super::carrier::{LinkCarrier, LinkItems};
use crate::cluster::rebalance::{PROTOCOL_VERSION, Reply, Request};
use crate::limits::FLASH_READ_COUNT_MAX;
use crate::protocol::ProtocolError;
use crate::protocol::binary::Status;
use crate::protocol::request::OtherRequest;
use crate::protocol::text::messages;
use crate::protocol::tokens::CRLF;
use crate::session::flash::FlashQuery;
use crate::session::flash::room::RoomRequest;
use crate::session::request_context::RequestContext;
use crate::session::transfer::message::encode_message;
use crate::session::{Context, LongCommand, Next, Session, SessionStep, WaitLimit};
use crate::store::RoomStep;

/// Maximum number of large messages that can be received concurrently. A coordinator sends two at a time.
const UPLOAD_COUNT_MAX: usize = 8;

/// How many keys of each share are checked for values on flash.
const LOOKAHEAD_COUNT: usize = 4 * FLASH_READ_COUNT_MAX;

/// A request, from its arrival until the node is ready for the next one.
#[derive(Debug)]
enum MoveCommand {
    /// It may have to wait for values from flash.
    Received(Request),
    /// The reply has been written, and the items that have arrived are being compressed.
    MakingRoom,
    AwaitingFlash(Arc<RoomRequest>),
}

impl Session {
    /// `rest` is the input after the command line. A message is not counted as a client request.
    pub(in crate::session) fn answer_move(
        &mut self,
        ctx: &mut RequestContext<'_>,
        request: &OtherRequest<'_>,
        rest: &[u8],
    ) -> SessionStep {
        let shared = ctx.shared();
        let error = match shared.pair() {
            // The source address of a datagram (client 0) can be spoofed.
            _ if ctx.client == 0 => ProtocolError::Unknown,
            Some(_) => ProtocolError::PairHasNoNodeList,
            None => {
                let uploads = &shared.rebalance.uploads;
                return self.receive_message(
                    ctx,
                    request,
                    rest,
                    uploads,
                    UPLOAD_COUNT_MAX,
                    Self::begin_move,
                );
            }
        };
        self.skip(ctx, request.block_size() as u64, |ctx| {
            ctx.decline(request.format, error, Status::Unknown);
        });
        SessionStep::served(request.head_size)
    }

    /// `block` is a message with its line end, or empty for the bare command.
    fn begin_move(&mut self, ctx: &mut RequestContext<'_>, block: &[u8]) {
        if block.is_empty() {
            return messages::move_reply(ctx.out, PROTOCOL_VERSION);
        }
        match block.strip_suffix(CRLF).map(postcard::from_bytes) {
            Some(Ok(request)) => self.start(MoveCommand::Received(request)),
            _ => ctx.fail(ProtocolError::BadDataChunk),
        }
    }

    fn link_items(&mut self) -> &mut LinkItems {
        self.rare
            .get_or_insert_default()
            .link
            .get_or_insert_default()
    }

    /// Must be called when the session closes.
    pub(in crate::session) fn close_link(&mut self, context: &Context<'_>) {
        if let Some(items) = self.rare.as_mut().and_then(|rare| rare.link.take()) {
            let shared = context.shared;
            shared.rebalance.shares.disconnect(self.client, shared);
            items.abort(&shared.store);
        }
    }

    fn execute_move(
        &mut self,
        ctx: &mut RequestContext<'_>,
        request: Request,
    ) -> Option<MoveCommand> {
        let (shared, link) = (ctx.shared(), self.client);
        let is_exchange = matches!(request, Request::Exchange(_));
        let mut carrier = LinkCarrier::new(ctx, self.link_items());
        let reply: Reply = (shared.rebalance.shares).answer(link, request, shared, &mut carrier);
        let filled_size = carrier.filled_size;
        ctx.end_flash_reads();
        messages::move_reply(ctx.out, &encode_message(&reply));
        if !is_exchange {
            shared.rebalance.notify();
        }
        let items = self.link_items();
        items.filled_size = filled_size;
        (items.fills.announce() || filled_size > 0 && ctx.flash.is_some())
            .then_some(MoveCommand::MakingRoom)
    }
}

/// Reads the next values from flash. Returns whether the exchange must wait for them.
fn await_flash_values(ctx: &mut RequestContext<'_>) -> bool {
    let (store, now) = (ctx.store(), ctx.now());
    let keys = ctx.shared().rebalance.shares.upcoming_keys(LOOKAHEAD_COUNT);
    let keys = keys.iter().map(|key| store.key(key));
    let on_flash = keys.filter(|key| store.flash_place(key.bytes, key.hash, false, now).is_some());
    let queries = on_flash
        .take(FLASH_READ_COUNT_MAX)
        .map(|key| Some(FlashQuery::passive(&key)));
    let queries: Vec<_> = queries.collect();
    !queries.is_empty() && ctx.await_flash(queries.into_iter()) == 0
}

impl LongCommand for MoveCommand {
    fn resume(
        self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        _input: &[u8],
    ) -> SessionStep {
        let wait = Next::Wait(WaitLimit::a_second(ctx.now()));
        let (command, next) = match *self {
            Self::Received(request @ Request::Exchange(_)) if ctx.flash.is_some() => {
                match await_flash_values(ctx) {
                    true => (Some(Self::Received(request)), wait),
                    false => (session.execute_move(ctx, request), Next::Flush),
                }
            }
            Self::Received(request) => (session.execute_move(ctx, request), Next::Flush),
            Self::MakingRoom => {
                let items = session.link_items();
                match ctx.store().make_room(&items.fills.load, ctx.now()) {
                    RoomStep::More => (Some(Self::MakingRoom), Next::Flush),
                    RoomStep::Done => {
                        let request = RoomRequest::send(ctx.context, items.filled_size);
                        (request.map(Self::AwaitingFlash), Next::Flush)
                    }
                }
            }
            Self::AwaitingFlash(request) => (
                request
                    .is_waiting(ctx.now())
                    .then_some(Self::AwaitingFlash(request)),
                wait,
            ),
        };
        let Some(command) = command else {
            return SessionStep::go(0);
        };
        session.start(command);
        SessionStep::leave(0, next)
    }
}
