//! Presents the node list as an item. Older ElastiCache auto discovery clients read it with a plain get of a reserved
//! key.

use std::sync::Arc;

use crate::cluster::config_endpoint::{ConfigEntry, ConfigView, RESERVED_KEY, is_reserved_key};
use crate::protocol::ProtocolError;
use crate::protocol::binary::{self, ReplyHeader, Status};
use crate::protocol::meta::{self, ReplyField};
use crate::protocol::request::{ReplyProtocol, ReplyStyle};
use crate::protocol::text::reply;
use crate::session::request_context::RequestContext;
use crate::store::HashedKey;

/// Appends an entry as the value of a binary reply.
pub(crate) fn push_packet(
    out: &mut Vec<u8>,
    reply_header: ReplyHeader,
    entry: &ConfigEntry,
    key: &[u8],
) {
    // No entry is larger than `CONFIG_SIZE_MAX`.
    let size = u32::try_from(entry.bytes.len()).unwrap_or(u32::MAX);
    binary::reply::hit(out, reply_header, entry.flags, key, size, 0);
    out.extend_from_slice(&entry.bytes);
}

/// The node list for a get of its reserved key, `None` for any other key.
pub(crate) fn legacy_cluster_item(
    ctx: &RequestContext<'_>,
    key: &[u8],
) -> Option<LegacyClusterItem> {
    if !is_reserved_key(key) {
        return None;
    }
    ctx.counters().cmd_config_get.add(1);
    Some(match ctx.shared().pair() {
        Some(_) => LegacyClusterItem::Refused,
        None => LegacyClusterItem::List(ListItem(ctx.shared().endpoint.view())),
    })
}

pub(crate) enum LegacyClusterItem {
    List(ListItem),
    /// This node belongs to a pair.
    Refused,
}

impl LegacyClusterItem {
    /// Appends the reply to a get.
    pub(crate) fn push(&self, out: &mut Vec<u8>, style: &ReplyStyle<'_>, key: &HashedKey<'_>) {
        match self {
            Self::List(item) => item.push(out, style, key),
            // An error line in the middle of a multiget would put the client out of step with its replies.
            Self::Refused if style.listed => style.miss(out, key),
            Self::Refused => style.error(out, ProtocolError::PairHasNoNodeList, Status::Unknown),
        }
    }
}

/// The node list as an item.
pub(crate) struct ListItem(arc_swap::Guard<Arc<ConfigView>>);

impl ListItem {
    /// Text and binary replies contain the reserved key, while meta replies echo the key of the request.
    fn push(&self, out: &mut Vec<u8>, style: &ReplyStyle<'_>, key: &HashedKey<'_>) {
        let entry = self.0.cluster();
        let with_value = match style.protocol {
            ReplyProtocol::Text => {
                let cas = style.with_cas.then(|| self.cas());
                reply::value(out, RESERVED_KEY, entry.flags, self.size(), cas);
                true
            }
            ReplyProtocol::Meta(flags) => {
                let with_value = style.with_value && !style.is_same(self.cas(), flags);
                meta::push_head(out, with_value.then(|| self.size()));
                meta::push_flags(out, flags, key.bytes, key.binary, |flag, _| match flag {
                    b'c' => Some(ReplyField::Number(self.cas())),
                    b'f' => Some(ReplyField::Number(entry.flags.into())),
                    b'h' => Some(ReplyField::Number(1)),
                    b'l' => Some(ReplyField::Number(0)),
                    b's' => Some(ReplyField::Number(self.size().into())),
                    b't' => Some(ReplyField::Ttl(None)),
                    _ => None,
                });
                out.extend_from_slice(reply::CRLF);
                with_value
            }
            ReplyProtocol::Binary(header) => {
                let key = if style.with_key { RESERVED_KEY } else { b"" };
                return push_packet(out, header, entry, key);
            }
        };
        if with_value {
            out.extend_from_slice(&entry.bytes);
            out.extend_from_slice(style.value_end());
        }
    }

    fn size(&self) -> u32 {
        // No entry is larger than `CONFIG_SIZE_MAX`.
        u32::try_from(self.0.cluster().bytes.len()).unwrap_or(u32::MAX)
    }

    /// The CAS value is the version of the node list, so it changes whenever the list does.
    fn cas(&self) -> u64 {
        u64::from(self.0.version())
    }
}
