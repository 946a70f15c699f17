//! The head of a request: its command line or packet header, from which the slow log takes the command and the key.
//!
//! A multiget, a large reply and an upload can take several request batches, and the later ones no longer have the head
//! in their input. The session keeps it for them. A request that ends within its batch is never copied.

use memchr::memrchr;

use super::{Dialect, Session, SessionState};
use crate::limits::KEY_SIZE_MAX;
use crate::protocol::binary::{HEADER_SIZE, MAGIC_REQUEST, packet};
use crate::protocol::request::{CommandName, ConfigRequest, OtherCommand, Request, Undecoded};
use crate::protocol::text;
use crate::protocol::tokens::{CRLF, Tokens};
use crate::time::Now;

/// Room for the longest key with its command and numbers. The further keys of a multiget are not needed.
const HEAD_SIZE_MAX: usize = KEY_SIZE_MAX + 128;

/// The part of `input` that identifies its first request.
pub fn head_of(input: &[u8]) -> &[u8] {
    &input[..input.len().min(HEAD_SIZE_MAX)]
}

impl Session {
    /// Marks the start of `input` as a request that may outlast its batch.
    #[inline]
    pub(super) fn mark_head(&mut self, input: &[u8]) {
        self.head_distance = u32::try_from(input.len()).unwrap_or(0);
    }

    /// Must be called with the input of a request batch that ends with anything but [`Next::Read`](super::Next::Read).
    #[inline]
    pub fn keep_unfinished_head(&mut self, input: &[u8]) {
        let distance = std::mem::take(&mut self.head_distance) as usize;
        if distance > 0
            && !self.is_between_requests()
            && let Some(start) = input.len().checked_sub(distance)
        {
            self.keep_head(&input[start..]);
        }
    }

    /// Keeps the head of the request at the start of `input`.
    #[cold]
    pub(super) fn keep_head(&mut self, input: &[u8]) {
        self.head_distance = 0;
        head_of(input).clone_into(&mut self.rare.get_or_insert_default().head);
    }

    /// The head of the request that the next batch begins with, if `input` is the first input of that batch. It is
    /// empty for a command in progress that has kept none.
    pub fn next_head<'a>(&'a self, input: &'a [u8]) -> &'a [u8] {
        match (&self.state, &self.rare) {
            (SessionState::Command, _) => head_of(input),
            (SessionState::Keys(_) | SessionState::Sending(_), Some(rare)) => &rare.head,
            (SessionState::Long(command), _) => command.head(),
            _ => b"",
        }
    }
}

/// Returns the first command in `input` and its first key. This decodes the request again, so keep it off the hot path.
pub fn first_command(dialect: Dialect, input: &[u8], now: Now) -> Option<(CommandName, Box<[u8]>)> {
    let is_binary = dialect == Dialect::Binary || input.first() == Some(&MAGIC_REQUEST);
    let request = if is_binary {
        packet::first(input, now, true)
    } else {
        text::first(input, now)
    };
    match request {
        Ok(request) => Some(name_and_key(request)),
        Err(Undecoded::Partial(size)) if is_binary && input.len() >= HEADER_SIZE => {
            // The header identifies the command, but the key has not arrived yet.
            let whole = [input, &vec![0; size - input.len()]].concat();
            first_command(dialect, &whole, now).map(|(name, _)| (name, Box::default()))
        }
        Err(Undecoded::Partial(_)) if !is_binary => {
            // The complete words of a multiget are a multiget too.
            let line = [&input[..memrchr(b' ', input)?], CRLF].concat();
            text::first(&line, now).ok().map(name_and_key)
        }
        Err(_) => None,
    }
}

fn name_and_key(request: Request<'_>) -> (CommandName, Box<[u8]>) {
    match request {
        Request::Key(request) => (request.name, (*request.decoded_key()).into()),
        Request::Other(request) => {
            let key = match request.command {
                OtherCommand::Keys(list) => Tokens::new(list.keys).next().unwrap_or_default(),
                OtherCommand::Config(
                    ConfigRequest::Get { key, .. }
                    | ConfigRequest::Set { key, .. }
                    | ConfigRequest::Delete { key },
                ) => key,
                _ => b"",
            };
            (request.name, key.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::testing::packet;
    use crate::store::testing::NOW;

    #[test]
    fn first_command_finds_the_first_command_and_key() {
        let packet = packet(1, &[0; 8], b"k", b"val");
        for (input, name, key) in [
            (&b"get a b\r\nset c 0 0 1\r\nx\r\n"[..], "get", &b"a"[..]),
            (b"gats 5 a\r\n", "gats", b"a"),
            (b"gets a b c", "gets", b"a"),
            (b"set c 0 0 6\r\nsecret\r\n", "set", b"c"),
            (b"cas c 0 0 6 7\r\nsecret\r\n", "cas", b"c"),
            (b"mg YQ== b v\r\n", "mg", b"a"),
            (b"ms a 6\r\nsecret\r\n", "ms", b"a"),
            (b"decr n 1\r\n", "decr", b"n"),
            (b"config get cluster\r\n", "config", b"cluster"),
            (b"flush_all\r\n", "flush_all", b""),
            (b"stats\r\n", "stats", b""),
            (&packet, "set", b"k"),
            (&packet[..30], "set", b""),
        ] {
            let found = first_command(Dialect::Auto, input, NOW);
            assert_eq!(
                found.map(|(command, key)| (command.name(), key)),
                Some((name, key.into()))
            );
        }
        for input in [&b""[..], b"get a", b"nonsense\r\n", &packet[..20]] {
            assert_eq!(first_command(Dialect::Auto, input, NOW), None);
        }
    }
}
