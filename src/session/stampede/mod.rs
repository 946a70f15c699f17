//! Cache stampede protection by request coalescing (`--wait`): a get waits for a value that another client is
//! computing. `table.rs` has the state machine, and this file applies it to requests.
//!
//! Start reading at [`Session::await_values`], which runs before a get is answered. A waiting get stays in the input
//! buffer and is evaluated again when all of its values have been stored, when a lock expires, or when the client sends
//! more input. The last case matters because application threads can share a connection, so the awaited `set` may be
//! queued after the get.
//!
//! With `--wait`, every command that reads a value can wait, except `mg` with `N` or `p` and requests over UDP. A
//! multiget waits once for all of its keys.
//!
//! In these cases, a client gets a miss instead of waiting:
//!
//! * The client sends another request while it is waiting. Threads may be sharing the connection, and one of them must
//!   not block the others.
//! * The recomputed value could not be stored, because it was too large or memory ran out.
//! * Two waits in a row have timed out for this key, as happens for a page that does not exist. Waiting resumes after a
//!   value has been stored under the key.
//! * Most waits for this prefix have been timing out. `larderd` suspends waiting for the whole prefix until values are
//!   stored in time again, and `larder doctor` reports the prefix.
//! * Too many clients are already waiting. The limit is half of `-c`, and at most 16,384.

pub(super) mod table;

use std::borrow::Cow;
use std::sync::Arc;

use super::drive::decode;
use super::request_context::RequestContext;
use super::watch::MISS_LOCKS;
use super::{Session, Shared, WaitLimit};
use crate::auth::{Permission, UserQuota};
use crate::limits::WAITING_LIST_SIZE_MAX;
use crate::protocol::request::{KeyRequest, Operation, OtherCommand, Request, Undecoded};
use crate::store::{GraceRole, HashedKey, KeyHash, PrefixTimes};
use crate::time::Now;
use table::{Decision, MissLockCounts, MissLocks, MissedGet};

/// A get does not wait if more than this many of its keys match a rule.
const KEY_COUNT_MAX: usize = 1000;

impl Shared {
    /// Applies `--wait`.
    pub(super) fn set_wait(&self, rules: &PrefixTimes) {
        // The filter comes first. Otherwise a get could wait under a new rule while writes still skip its key.
        let prefixes = rules.rules().iter().map(|rule| &*rule.prefix);
        self.miss_wait.filter.set(prefixes);
        self.with_miss_locks(|locks| {
            locks.set_rules(rules.clone(), self.settings.at_startup().conn_limit)
        });
        self.miss_wait.rules.store(Arc::new(rules.clone()));
        self.hub.set_bit(MISS_LOCKS, !rules.rules().is_empty());
    }

    pub(crate) fn wait(&self) -> Arc<PrefixTimes> {
        self.miss_wait.rules.load_full()
    }

    /// Releases expired miss locks. Returns true while clients are waiting, in which case it must be called every few
    /// milliseconds.
    pub fn end_miss_locks(&self) -> bool {
        self.hub.has_miss_locks()
            && self.with_miss_locks(|locks| {
                locks.expire_locks(self.clock.uptime_ms());
                locks.has_waiters()
            })
    }

    /// Releases the miss lock of a key for which a client has sent a value. The key may still be missing, if the value
    /// was rejected or expired immediately.
    #[inline(never)]
    pub(super) fn release_miss_lock(&self, key: &HashedKey<'_>, now: Now) {
        if self.miss_wait.rules.load().find(key.bytes).is_none() {
            return;
        }
        let is_stored = !self.store.is_missing(key, now);
        self.with_miss_locks(|locks| locks.computed(key.hash, is_stored));
    }

    pub(crate) fn miss_lock_counts(&self) -> MissLockCounts {
        self.miss_wait.locks.lock().counts()
    }

    fn with_miss_locks<R>(&self, change: impl FnOnce(&mut MissLocks) -> R) -> R {
        let mut locks = self.miss_wait.locks.lock();
        let result = change(&mut locks);
        let woken = locks.take_woken();
        drop(locks);
        for waker in woken {
            waker.wake();
        }
        result
    }
}

impl Session {
    /// A quick test that spares most requests the work of [`Self::await_values`]. `first` is the request at the front
    /// of the input, if that is a complete single-key request.
    #[inline(always)]
    pub(super) fn may_await_values(&self, shared: &Shared, first: Option<&KeyRequest<'_>>) -> bool {
        let Some(request) = first else {
            return true;
        };
        if !matches!(request.operation, Operation::Fetch(_)) {
            return false;
        }
        // A quiet get may be the first of a pipeline whose later keys match a rule.
        // These three reasons share one branch, because every get tests them.
        let reasons = u8::from(request.reply.quiet) | u8::from(request.base64) | self.waits;
        reasons != 0 || shared.miss_wait.filter.may_match(request.key)
    }

    /// Decides whether the get at the front of the input must wait for other clients. Returns `None` if it can be
    /// answered now.
    #[cold]
    #[inline(never)]
    pub(super) fn await_values(
        &mut self,
        ctx: &RequestContext<'_>,
        input: &[u8],
        binary: bool,
    ) -> Option<WaitLimit> {
        let shared = ctx.shared();
        let now = ctx.now();
        let rules = shared.miss_wait.rules.load();
        let RequestedKeys { keys, end } = requested_keys(ctx, input, binary, &rules);
        let missing = || -> Vec<(KeyHash, usize)> {
            let keys = keys
                .iter()
                .map(|(key, rule)| (shared.store.key(key), *rule));
            let missing = keys.filter(|(key, _)| shared.store.is_missing(key, now));
            missing.map(|(key, rule)| (key.hash, rule)).collect()
        };
        if self.waits == 0 && missing().is_empty() {
            return None;
        }
        let partial_size = std::mem::take(&mut self.partial_list_size);
        if end == ListEnd::Partial
            && input.len() < WAITING_LIST_SIZE_MAX
            && input.len() != partial_size as usize
        {
            // The pipeline of gets is incomplete, so wait for the rest, which is probably in the next network packet.
            // The wait has a deadline because some clients do not send the rest right away.
            self.partial_list_size = u32::try_from(input.len()).unwrap_or(u32::MAX);
            return Some(WaitLimit {
                reads: true,
                ..WaitLimit::a_second(now)
            });
        }
        let decision = shared.with_miss_locks(|locks| {
            // Check again under the mutex, because the rules may have changed or a value may have been stored
            // meanwhile. The mutex also prevents a lost wake-up: this get registers as a waiter before any client that
            // stores the value later can wake the waiters.
            let missing = match locks.rules() == &**rules {
                true => missing(),
                false => Vec::new(),
            };
            let get = MissedGet {
                client: self.client,
                waker: &|| ctx.context.waker(),
                missing: &missing,
                may_compute: ctx.getter_role == GraceRole::Getter,
                may_wait: end == ListEnd::OfInput,
                waits: self.waits,
            };
            locks.get(&get, shared.clock.uptime_ms())
        });
        match decision {
            Decision::Wait => {
                self.waits += 1;
                Some(WaitLimit::FOR_VALUE)
            }
            Decision::Answer => {
                self.waits = 0;
                None
            }
        }
    }

    /// Removes a disconnected client from the waiters.
    pub(super) fn leave_miss_locks(&mut self, shared: &Shared) {
        if self.waits > 0 {
            shared.with_miss_locks(|locks| _ = locks.leave(self.client));
        }
    }
}

/// The keys of the get at the front of the input. The get can be a pipeline of several quiet requests.
struct RequestedKeys<'i> {
    /// The keys that match a rule, each with the index of that rule.
    keys: Vec<(Cow<'i, [u8]>, usize)>,
    end: ListEnd,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ListEnd {
    /// Nothing follows the get in the input, so it may wait.
    OfInput,
    /// The get is incomplete: more of it has yet to arrive.
    Partial,
    /// Other requests follow, or there are too many keys.
    Other,
}

fn requested_keys<'i>(
    ctx: &RequestContext<'_>,
    input: &'i [u8],
    binary: bool,
    rules: &PrefixTimes,
) -> RequestedKeys<'i> {
    let permissions = ctx.rights.as_deref().map(UserQuota::permissions);
    let mut keys = Vec::new();
    let mut add = |key: Cow<'i, [u8]>| {
        let is_permitted = permissions.is_none_or(|all| all.allows_key(Permission::Read, &key));
        if is_permitted && let Some(rule) = rules.find(&key) {
            keys.push((key, rule));
        }
        keys.len() <= KEY_COUNT_MAX
    };
    let mut at = 0;
    let end = loop {
        let rest = &input[at..];
        if rest.is_empty() {
            break ListEnd::Partial;
        }
        let (size, has_room, is_last) = match decode(ctx.context, rest, binary) {
            Ok(Request::Key(request)) if request.size() <= rest.len() && is_get(&request) => {
                let has_room = add(request.decoded_key());
                (request.size(), has_room, !request.reply.quiet)
            }
            Ok(Request::Other(request)) => match request.command {
                OtherCommand::Keys(list) if at == 0 => {
                    let mut keys = list.keys.split(|byte| *byte == b' ');
                    (request.head_size, keys.all(|key| add(key.into())), true)
                }
                // A no-op terminates a pipeline of quiet gets.
                OtherCommand::Noop => (request.head_size, true, true),
                _ => break ListEnd::Other,
            },
            Err(Undecoded::Partial(_)) => break ListEnd::Partial,
            _ => break ListEnd::Other,
        };
        at += size;
        match (has_room, is_last) {
            (true, false) => {}
            (true, true) if at == input.len() => break ListEnd::OfInput,
            _ => break ListEnd::Other,
        }
    };
    RequestedKeys { keys, end }
}

/// True for an application's read, where a miss makes the client compute the value. Passive reads (`mg` with `p`),
/// which key migration and backups use, neither wait nor lock.
fn is_get(request: &KeyRequest<'_>) -> bool {
    request.reply.with_value
        && match &request.operation {
            Operation::Fetch(how) => how.vivify.is_none() && how.in_grace != GraceRole::None,
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;
    use crate::session::testing::{TestServer, packet};
    use crate::session::{Next, WaitLimit};

    /// Payload size of a typical TCP segment.
    const PART_SIZE: usize = 1448;

    /// Each client requests one shared key together with many keys of its own.
    #[test]
    fn a_get_of_many_keys_waits_also_if_it_arrives_in_parts() {
        let mut config = Config::default();
        config.wait.set(b"page:", 60_000).unwrap();
        let server = TestServer::new(config);
        let mut owner = server.client(1);
        let mut other = server.client(2);
        owner.expect_reply("get page:1\r\n", "END\r\n");
        other.expect_reply("get page:1\r\n", "END\r\n");
        let keys = |client: u64| (0..100).map(move |number| format!("page:{client}:{number:030}"));
        let text = |client| {
            let keys: Vec<String> = keys(client).collect();
            format!("get {} page:1\r\n", keys.join(" ")).into_bytes()
        };
        let binary = |client| {
            let own = keys(client).map(|key| packet(0x09, b"", key.as_bytes(), b""));
            let shared = [
                packet(0x09, b"", b"page:1", b""),
                packet(0x0a, b"", b"", b""),
            ];
            own.chain(shared).collect::<Vec<_>>().concat()
        };
        let mut waiters = Vec::new();
        for (client, request) in [(3, text(3)), (4, binary(4))] {
            let mut waiter = server.client(client);
            for part in request.chunks(PART_SIZE) {
                assert_eq!(waiter.send(part), b"");
            }
            assert_eq!(waiter.last, Some(Next::Wait(WaitLimit::FOR_VALUE)));
            waiters.push(waiter);
        }
        owner.expect_reply("set page:1 0 0 3\r\nnew\r\n", "STORED\r\n");
        assert_eq!(waiters[0].send(b""), b"VALUE page:1 0 3\r\nnew\r\nEND\r\n");
        let reply = waiters[1].send(b"");
        assert!(reply[..31].ends_with(b"new") && reply.len() == 31 + 24);
    }

    #[test]
    fn a_list_of_gets_without_an_end_is_answered_after_a_second() {
        let mut config = Config::default();
        config.wait.set(b"page:", 60_000).unwrap();
        let server = TestServer::new(config);
        let mut client = server.client(1);
        client.expect_reply("set page:1 0 0 1\r\na\r\n", "STORED\r\n");
        client.expect_reply("mg page:1 v q\r\nmg page:2 v q\r\n", "");
        client.expect_reply("", "VA 1\r\na\r\n");
        client.expect_reply("mn\r\n", "MN\r\n");
    }
}
