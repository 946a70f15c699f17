//! SASL authentication over the binary protocol. The mechanisms are in `src/auth/sasl.rs`.
//!
//! An unauthenticated client can list the mechanisms, ask for the version, and authenticate. Any other request gets an
//! error and the connection is closed, as in memcached.
//!
//! A failed attempt closes the connection too, even if an earlier attempt had succeeded.
//!
//! With PLAIN, the client sends `[AUTHZID] NUL NAME NUL PASSWORD`, and the authorization identity must be
//! empty or equal to the name. With SCRAM, the server's final message has status `0x21` as in Cyrus SASL, and the
//! client acknowledges it with an empty step.

use base64ct::{Base64, Encoding};

use super::identity::Unauthenticated;
use super::login_reply::answer_login;
use crate::auth::sasl::{Exchange, Mechanism, SaslOutcome, user_name};
use crate::auth::{LoginResult, LoginSuccess, Users};
use crate::limits::LOGIN_REQUEST_SIZE_MAX;
use crate::protocol::binary::{
    self, BinaryVerb, HEADER_SIZE, MECHANISM_SIZE_MAX, PacketRefusal, ReplyHeader, RequestHeader,
    Status, reply,
};
use crate::protocol::{ReplyFormat, text};
use crate::session::request_context::RequestContext;
use crate::session::{Next, SessionStep};
use crate::stats::failures::FailureKind;

/// Number of random bytes in a nonce, before base64 encoding.
const NONCE_SIZE: usize = 18;

/// Lists the mechanisms that work for all users.
pub(crate) fn list(ctx: &mut RequestContext<'_>, reply_header: ReplyHeader) {
    let users = ctx.shared().authenticator.users();
    let is_listed = |mechanism: &&Mechanism| {
        let users = users.as_ref();
        users.is_some_and(|users| mechanism.is_for_all(users))
    };
    let listed = Mechanism::ALL.iter().filter(is_listed);
    let names: Vec<&str> = listed.map(|mechanism| mechanism.name()).collect();
    reply::text(ctx.out, reply_header, names.join(" ").as_bytes());
}

/// Returns `None` if the system's random number generator fails.
fn nonce() -> Option<String> {
    let mut bytes = [0; NONCE_SIZE];
    getrandom::fill(&mut bytes).ok()?;
    Some(Base64::encode_string(&bytes))
}

/// Whether the first packet is one with which a client may begin to log in, or is still too short to tell.
pub(super) fn may_begin_login(input: &[u8]) -> bool {
    match binary::decode(input) {
        Ok(Some(header)) => matches!(
            header.opcode.map(binary::Opcode::verb),
            Some(BinaryVerb::Version | BinaryVerb::SaslList | BinaryVerb::SaslAuth)
        ),
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Answers a packet from an unauthenticated client.
pub(crate) fn packet(
    ctx: &mut RequestContext<'_>,
    client: &mut Unauthenticated,
    users: &Users,
    input: &[u8],
) -> SessionStep {
    let header = match binary::decode(input) {
        Ok(Some(header)) => header,
        Ok(None) => return SessionStep::read(0, HEADER_SIZE),
        Err(PacketRefusal::HangUp) => return ctx.abort(FailureKind::ProtocolError, 0),
        Err(PacketRefusal::Close(reply_header, status)) => {
            ctx.fail_packet(reply_header, status);
            return SessionStep::leave(HEADER_SIZE, Next::Abort);
        }
    };
    let reply_header = header.reply_header;
    match header.opcode.map(binary::Opcode::verb) {
        Some(BinaryVerb::SaslList) => list(ctx, reply_header),
        Some(BinaryVerb::Version) => {
            reply::text(
                ctx.out,
                reply_header,
                text::reply::VERSION_COMPATIBLE.as_bytes(),
            );
        }
        Some(verb @ (BinaryVerb::SaslAuth | BinaryVerb::SaslStep)) => {
            return message(ctx, client, users, &header, verb, input);
        }
        Some(_) | None => {
            ctx.fail_packet(reply_header, Status::Refused);
            return SessionStep::leave(HEADER_SIZE, Next::Abort);
        }
    }
    // These requests have no body: `binary::decode` has checked that.
    SessionStep::served(HEADER_SIZE)
}

/// Answers one message of a SASL exchange.
fn message(
    ctx: &mut RequestContext<'_>,
    client: &mut Unauthenticated,
    users: &Users,
    header: &RequestHeader,
    verb: BinaryVerb,
    input: &[u8],
) -> SessionStep {
    let size = header.size();
    let head_size = header.head_size();
    if head_size - HEADER_SIZE > MECHANISM_SIZE_MAX {
        ctx.fail_packet(header.reply_header, Status::Invalid);
        client.skip = u64::from(header.body_size());
        return SessionStep::served(HEADER_SIZE);
    }
    if size > LOGIN_REQUEST_SIZE_MAX {
        let refused = SaslOutcome::Verdict(LoginResult::Refused);
        return answer(ctx, client, refused, HEADER_SIZE, header.reply_header);
    }
    let Some(message) = input.get(head_size..size) else {
        return SessionStep::read(0, size);
    };
    if verb == BinaryVerb::SaslAuth {
        client.exchange = Some(Exchange::begin(header.head(input).key));
    }
    if let Some(name) = user_name(message) {
        client.tried = users.known_name(&name);
    }
    let outcome = match (&mut client.exchange, nonce()) {
        (Some(exchange), Some(nonce)) => exchange.step(users, message, &nonce),
        _ => SaslOutcome::Verdict(LoginResult::Refused),
    };
    answer(ctx, client, outcome, size, header.reply_header)
}

fn answer(
    ctx: &mut RequestContext<'_>,
    client: &mut Unauthenticated,
    outcome: SaslOutcome,
    consumed: usize,
    reply_header: ReplyHeader,
) -> SessionStep {
    match outcome {
        SaslOutcome::Challenge(challenge) => {
            reply::challenge(ctx.out, reply_header, &challenge);
            SessionStep::served(consumed)
        }
        SaslOutcome::Verdict(outcome) => {
            let format = ReplyFormat::Binary(reply_header);
            answer_login(ctx, client, outcome, consumed, format, b"")
        }
    }
}

/// Continues the exchange after its password hash was computed.
pub(crate) fn resume(
    ctx: &mut RequestContext<'_>,
    client: &mut Unauthenticated,
    success: LoginSuccess,
    reply_header: ReplyHeader,
) -> SessionStep {
    let outcome = match &mut client.exchange {
        Some(exchange) => exchange.admit(success),
        None => SaslOutcome::Verdict(LoginResult::Refused),
    };
    answer(ctx, client, outcome, 0, reply_header)
}
