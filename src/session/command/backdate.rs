//! The `backdate` command, with which a program that copies items gives each its earlier idle time.

use crate::protocol::key::DecodedKey;
use crate::protocol::text::reply;
use crate::session::request_context::RequestContext;

#[cold]
pub(super) fn answer(
    ctx: &RequestContext<'_>,
    key: &[u8],
    is_base64: bool,
    cas: u64,
    idle_s: u32,
) -> &'static [u8] {
    let decoded = is_base64.then(|| DecodedKey::decode(key)).flatten();
    let store = ctx.store();
    let key = store.key(decoded.as_ref().map_or(key, DecodedKey::as_bytes));
    match store.backdate(&key, Some(cas), idle_s, ctx.now()) {
        true => reply::OK,
        false => reply::NOT_FOUND,
    }
}
