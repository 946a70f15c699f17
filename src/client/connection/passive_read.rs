//! Reads items with `mg` as an observer: without counting as an access, and without keeping a recache token.
//!
//! The first `mg` of a stale item wins its token (`W`), and all other clients then wait for the winner to recompute the
//! item. larderd has the flag `p`, which never wins. memcached has no such flag, so the token is returned by marking
//! the item stale once more, with `md I`.
//!
//! **Invariant:** that `md` is conditional on the CAS value of the stale item, so it cannot affect a newer value.

use super::server_version::ServerVersion;
use crate::client::{CliContext, ClientConnection, ClientResult};
use crate::protocol::client::{Flags, Reply, command, push_request};
use crate::report::units;

/// Before this version, `md` compares the item's CAS value with zero instead of the given one.
const CONDITIONAL_MD_SINCE: ServerVersion = ServerVersion(1, 6, 13);

/// From this version, the flag `E` keeps `md I` from changing the CAS value.
const KEEPS_CAS_SINCE: ServerVersion = ServerVersion(1, 6, 27);

/// The reads on one connection. Pass each hit to [`Self::note`], and end with [`Self::settle`] and [`Self::warn`].
#[derive(Default)]
pub(crate) struct PassiveRead {
    takes_tokens: bool,
    version: Option<ServerVersion>,
    /// The requests that return tokens and have not been sent yet.
    returns: Vec<u8>,
    has_returned: bool,
    /// The number of tokens that cannot be returned.
    lost_count: u64,
}

impl PassiveRead {
    /// Finds out what the server supports. `key` is any key that the user may read.
    pub(crate) fn begin(connection: &mut ClientConnection, key: &[u8]) -> ClientResult<Self> {
        let line = connection.ask("mg KEY p", key)?;
        if matches!(Reply::parse(&line), Reply::Head(_) | Reply::NotFound) {
            return Ok(Self::default());
        }
        let stats = connection.stats_if_any(&[])?;
        Ok(Self {
            takes_tokens: true,
            version: stats.get("version").and_then(ServerVersion::parse),
            ..Self::default()
        })
    }

    /// The flags that each `mg` must have. They include `c`.
    pub(crate) const fn flags(&self) -> &'static str {
        if self.takes_tokens { "u c" } else { "p c" }
    }

    pub(crate) const fn takes_tokens(&self) -> bool {
        self.takes_tokens
    }

    /// Queues the return of the token, if this reply has won one.
    pub(crate) fn note(&mut self, key: &[u8], reply: Flags<'_>) {
        if !reply.has(b'W') || !reply.has(b'X') {
            return;
        }
        // With `-C`, every CAS value is zero, so the condition would also hold for a fresh value.
        let cas = reply.number(b'c').unwrap_or(0);
        if cas == 0 || self.version < Some(CONDITIONAL_MD_SINCE) {
            self.lost_count += 1;
            return;
        }
        let mut line = format!("md KEY I q C{cas}");
        if self.version >= Some(KEEPS_CAS_SINCE) {
            line = format!("{line} E{cas}");
        }
        push_request(&mut self.returns, &line, key);
        self.has_returned = true;
    }

    /// Sends the queued returns. One whose item has changed or is gone gets the reply `EX` or `NF`, which a caller that
    /// pipelines must skip.
    pub(crate) fn send_returns(&mut self, connection: &mut ClientConnection) -> ClientResult<()> {
        if self.returns.is_empty() {
            return Ok(());
        }
        connection.send(&std::mem::take(&mut self.returns))
    }

    /// Gives the tokens back, and waits until the server has them. No read may be in flight. Returns whether any token
    /// was given back.
    pub(crate) fn settle(&mut self, connection: &mut ClientConnection) -> ClientResult<bool> {
        if !std::mem::take(&mut self.has_returned) {
            return Ok(false);
        }
        command(&mut self.returns, &[b"mn"]);
        self.send_returns(connection)?;
        connection.each_reply(|_, _, _| Ok(()))?;
        Ok(true)
    }

    /// Warns about the tokens that could not be returned.
    pub(crate) fn warn(&self, context: &CliContext) {
        if self.lost_count > 0 {
            context.warn(&format!(
                "this command took the recache token of {}, which no client will now be told to recompute; returning \
                 tokens needs memcached 1.6.13 or newer, running without -C",
                units::counted(self.lost_count, "stale item")
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_token_of_a_stale_item_is_returned_and_only_conditionally() {
        for (version, key, reply, request, lost_count) in [
            ("1.6.27", "k", "c7 X W", "md k I q C7 E7\r\n", 0),
            ("1.6.26", "k", "c7 X W", "md k I q C7\r\n", 0),
            ("1.6.13", "a b", "c7 X W", "md YSBi I q C7 b\r\n", 0),
            ("1.6.45", "k", "c7 Z X", "", 0),
            ("1.6.45", "k", "c7 W", "", 0),
            ("1.6.45", "k", "c0 X W", "", 1),
            ("1.6.12", "k", "c7 X W", "", 1),
            ("", "k", "c7 X W", "", 1),
        ] {
            let mut read = PassiveRead {
                version: ServerVersion::parse(version),
                ..PassiveRead::default()
            };
            read.note(key.as_bytes(), Flags::new(reply.as_bytes()));
            assert_eq!(read.returns, request.as_bytes(), "{version} {reply}");
            assert_eq!(read.lost_count, lost_count, "{version} {reply}");
        }
    }
}
