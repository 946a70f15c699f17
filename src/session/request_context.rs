//! The context in which requests execute: shared state, output buffer, permissions, and the limit on queued replies.

use std::cell::Cell;

use super::auth::identity::Rights;
use super::flash::tier::FlashContext;
use super::prefetch::FirstRequest;
use super::shared::{Context, Shared};
use super::stampede::table::ClientNumber;
use super::value::pinned_reply::PinnedReply;
use super::write::{Origin, Writer};
use crate::auth::{Permission, UserQuota};
use crate::cluster::rebalance::Permit;
use crate::config::Config;
use crate::limits::{COPY_SIZE_MAX, OUTPUT_SIZE_HIGH};
use crate::protocol::admin::streams;
use crate::protocol::request::CommandName;
use crate::protocol::watch_log;
use crate::stats::Counters;
use crate::store::{GraceRole, HashedKey, Store};
use crate::time::Now;

/// Memory that memcached uses for one queued reply, in bytes. larder divides `read_buf_mem_limit` by this size, so that
/// the same setting allows the same number of queued replies in both servers.
const REPLY_SIZE: u64 = 1 << 10;

/// Created for each call of `Session::drive`.
pub(super) struct RequestContext<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) out: &'a mut Vec<u8>,
    /// The large values that belong in `out`.
    pub(super) pinned: Option<Box<PinnedReply>>,
    /// The size at which `out` must be sent before another request executes.
    out_size_high: usize,
    /// File descriptor of the connection, logged as `cfd=`.
    pub(super) fd: u64,
    /// Unique connection ID, never reused. Zero for datagrams.
    pub(super) client: ClientNumber,
    /// Bit set of the log streams that have watchers, plus the feature bits defined in `watch.rs`. `MISS_LOCKS` is only
    /// set if the request is able to wait.
    pub(super) watched: u32,
    /// The connection is a bulk load whose values are compressed as they are stored.
    pub(super) compresses_puts: bool,
    /// Those of the writes to moving keys.
    pub(super) permits: Vec<Permit>,
    /// A failure has been counted, which the session must attribute to its client.
    pub(super) has_failed: Cell<bool>,
    /// Permissions and rate limit. `None` allows everything. Set it with [`Self::set_rights`].
    pub(super) rights: Option<Rights>,
    /// Whether this client may be chosen to recompute an expired value, see [`GraceRole`]. Cached here because every
    /// get needs it.
    pub(super) getter_role: GraceRole,
    /// Largest value that is copied to `out`. Larger values are sent directly from the store.
    pub(super) copy_size_max: usize,
    /// Replaces `copy_size_max` when a single value makes up the whole reply.
    pub(super) copy_alone_max: usize,
    /// The first request of the input, if it is decoded already.
    pub(super) first: Option<&'a FirstRequest>,
    /// `None` if there is no flash tier, or if this request cannot wait for a read from flash.
    pub(super) flash: Option<FlashContext<'a>>,
    /// How many more replies may be queued before `read_buf_mem_limit` is reached.
    replies_left: u64,
    begun_at: usize,
    /// Offset in `out` of the unsent part of the current multiget reply.
    list_at: usize,
}

impl<'a> RequestContext<'a> {
    pub(super) fn new(
        context: &'a Context<'a>,
        out: &'a mut Vec<u8>,
        fd: u64,
        rights: Option<Rights>,
    ) -> Self {
        let begun_at = out.len();
        Self {
            fd,
            client: 0,
            getter_role: getter_role(rights.as_deref()),
            rights,
            watched: context.shared.hub.watched(),
            compresses_puts: false,
            permits: Vec::new(),
            has_failed: Cell::new(false),
            copy_size_max: COPY_SIZE_MAX,
            copy_alone_max: COPY_SIZE_MAX,
            first: None,
            flash: None,
            replies_left: replies_max(context.shared.settings.at_startup()),
            begun_at,
            list_at: begun_at,
            context,
            out,
            pinned: None,
            out_size_high: OUTPUT_SIZE_HIGH,
        }
    }

    pub(super) fn shared(&self) -> &'a Shared {
        self.context.shared
    }

    pub(super) fn store(&self) -> &'a Store {
        &self.context.shared.store
    }

    pub(super) fn counters(&self) -> &'a Counters {
        self.context.counters
    }

    pub(super) fn now(&self) -> Now {
        self.context.now
    }

    pub(super) fn set_rights(&mut self, rights: Option<Rights>) {
        self.getter_role = getter_role(rights.as_deref());
        self.rights = rights;
    }

    pub(super) fn has_queued(&self) -> bool {
        self.out.len() > self.begun_at
    }

    pub(super) fn must_flush(&self) -> bool {
        self.out.len() >= self.out_size_high
    }

    /// Lets no further request execute before the output is sent. Lowering the mark spares each request a second test.
    pub(super) fn require_flush(&mut self) {
        self.out_size_high = 0;
    }

    pub(super) fn begun_at(&self) -> usize {
        self.begun_at
    }

    pub(super) fn begin_list(&mut self) {
        self.list_at = self.out.len();
    }

    /// Removes the part of the multiget reply that is neither sent nor pinned. That ends the gathering of values.
    #[cold]
    pub(super) fn discard_list(&mut self) {
        self.out.truncate(self.list_at);
        if self.pinned.is_some() {
            self.require_flush();
        }
    }

    /// Reserves room for one reply. Returns false if the reply memory is exhausted.
    pub(super) fn reserve_reply(&mut self) -> bool {
        if self.replies_left == 0 {
            self.counters().response_obj_oom.add(1);
            return false;
        }
        self.replies_left -= 1;
        true
    }

    /// Releases the reservation of a request that produced no reply.
    pub(super) fn release_reply(&mut self) {
        self.replies_left = self.replies_left.saturating_add(1);
    }

    pub(super) fn write(&mut self, reply: &[u8]) {
        self.out.extend_from_slice(reply);
    }

    /// See [`CommandLog::push`](super::command::audit_log::CommandLog::push).
    pub(super) fn log_command(&self, words: &str) {
        let shared = self.shared();
        let client = || shared.server.client(self.fd);
        shared.command_log.push(words, client);
    }

    pub(super) fn log(&self, stream: u32, kind: &str, line: impl FnOnce(&mut Vec<u8>)) {
        if self.watched & stream != 0 {
            self.context.push_log(stream, kind, line);
        }
    }

    /// The way for a client's command to change the item of this key.
    #[inline(always)]
    pub(super) fn writer<'k>(&self, command: CommandName, key: &'k HashedKey<'k>) -> Writer<'k>
    where
        'a: 'k,
    {
        Writer {
            shared: self.shared(),
            key,
            origin: Origin::Client {
                worker: self.context.worker,
                fd: self.fd,
                command,
            },
            now: self.now(),
        }
    }

    pub(super) fn log_get(&self, key: &[u8], status: watch_log::GetStatus, class: u8, size: u32) {
        self.log(streams::FETCHERS, "item_get", |out| {
            watch_log::item_get(out, key, status, class, self.fd, size);
        });
    }

    /// Logs a lookup of the existing item, in the format of [`Self::log_get`]. memcached logs such a lookup for
    /// commands that read an item before they change it.
    #[inline]
    pub(super) fn log_lookup(&self, key: &HashedKey<'_>) {
        if self.watched & streams::FETCHERS != 0 {
            self.log_old_item(key);
        }
    }

    #[cold]
    fn log_old_item(&self, key: &HashedKey<'_>) {
        let found = self.store().peek(key, self.now(), |item| {
            item.map(|item| (item.class, item.value_size))
        });
        match found {
            Some((class, size)) => {
                self.log_get(key.bytes, watch_log::GetStatus::Found, class, size)
            }
            None => self.log_get(key.bytes, watch_log::GetStatus::NotFound, 0, 0),
        }
    }
}

/// Only a user with write access is chosen to compute the new value of an expired item.
fn getter_role(rights: Option<&UserQuota>) -> GraceRole {
    match rights {
        Some(rights) if !rights.permissions().allows(Permission::Write) => GraceRole::Reader,
        _ => GraceRole::Getter,
    }
}

fn replies_max(config: &Config) -> u64 {
    if config.read_buf_mem_limit == 0 {
        return u64::MAX;
    }
    let share = config.read_buf_mem_limit / (config.store.workers.max(1) as u64);
    (share / REPLY_SIZE).max(1)
}
