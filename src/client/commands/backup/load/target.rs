//! Stores the records of a load in one server.
//!
//! Each batch is announced with `bulk_load`, so that larderd makes room by compressing values instead of evicting
//! items. Memory use is bounded by a few batches, or by the largest values.
//!
//! In [`LoadMode::Keep`], a record is sent as an `add`, and its reply can call for a follow-up request:
//!
//! * If the key exists because the archive has it twice, the later record replaces the earlier one.
//! * If the server refuses that later record, the earlier one is deleted, as a failed `set` would do.
//! * A stale item gets its mark only now, because an existing item must not get it.
//!
//! A follow-up names the CAS value that this load has stored, so it fails if a client has changed the item since.
//! It is unconditional where that value is unknown: with `-C`, after a classic `add`, and after a stale mark.

use std::collections::{HashMap, VecDeque};
use std::mem::take;
use std::num::NonZeroU64;

use super::stored_keys::{Cas, StoredKeys};
use super::{LoadCounts, LoadMode};
use crate::client::connection::error_text;
use crate::client::connection::server_clock::ServerClock;
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult};
use crate::protocol::client::archive::{
    LINE_END, Record, push_record, push_stale_mark, push_text_add,
};
use crate::protocol::client::{Reply, command, is_key, push_request};
use crate::time::RELATIVE_EXPIRY_MAX_S;

/// Maximum number of records in a batch. Their replies fit into the socket buffers, so a write cannot deadlock.
const BATCH_COUNT: usize = 1000;

/// Approximate size of a batch, in bytes.
const BATCH_SIZE: usize = 64 << 10;

/// The default for `-I`, in bytes.
const ITEM_SIZE_MAX: usize = 1 << 20;

/// More than the key and the header of an item take, in bytes.
const ITEM_OVERHEAD_MAX: usize = 512;

#[derive(Clone, Copy)]
enum Step {
    Add,
    /// Without a CAS value, a step is unconditional.
    Set(Cas),
    MarkStale(Cas),
    Delete(Cas),
    /// The classic `add`, which returns no CAS value. When a server refuses an `ms`, it deletes the existing item.
    TextAdd,
}

struct Request {
    step: Step,
    record: Record,
    /// Kept only as long as a follow-up may need it.
    value: Vec<u8>,
}

#[derive(Default)]
struct Batch {
    requests: Vec<Request>,
    bytes: Vec<u8>,
}

impl Batch {
    fn push(&mut self, step: Step, mut record: Record, value: &[u8], mode: LoadMode) {
        let condition = |cas: Cas| cas.map_or_else(String::new, |cas| format!(" C{cas}"));
        let out = &mut self.bytes;
        let mut push_store = |flags: &[u8]| {
            // With a CAS value, the flag `I` would let the record overwrite a newer item.
            let stale = take(&mut record.stale);
            push_record(out, &record, flags);
            record.stale = stale;
            out.extend_from_slice(value);
            out.extend_from_slice(LINE_END);
        };
        match step {
            Step::Add => push_store(b" c ME"),
            Step::Set(None) => push_store(b" c"),
            Step::Set(cas) => push_store(format!(" c{}", condition(cas)).as_bytes()),
            Step::MarkStale(cas) => push_stale_mark(out, &record, condition(cas).as_bytes()),
            Step::Delete(cas) => {
                push_request(out, &format!("md KEY{}", condition(cas)), &record.key)
            }
            Step::TextAdd => {
                push_text_add(out, &record);
                out.extend_from_slice(value);
                out.extend_from_slice(LINE_END);
            }
        }
        let value = match (mode, step) {
            (LoadMode::Keep, Step::Add | Step::TextAdd | Step::Set(_)) => value.to_vec(),
            _ => Vec::new(),
        };
        self.requests.push(Request {
            step,
            record,
            value,
        });
    }
}

pub(super) struct Target {
    pub(super) server: Address,
    pub(super) stored: u64,
    mode: LoadMode,
    clock: ServerClock,
    connection: ClientConnection,
    accepts_bulk_load: bool,
    /// The value size in bytes from which the server may refuse an item.
    refusable_size: usize,
    /// The server's eviction counter before the load.
    evictions: Option<u64>,
    next: Batch,
    /// The batches whose replies have not been read completely, oldest first.
    in_flight: VecDeque<Vec<Request>>,
    /// At most one for each key, because a later record supersedes an earlier one.
    follow_ups: HashMap<Vec<u8>, Request>,
}

impl Target {
    pub(super) fn connect(
        context: &CliContext,
        server: &Address,
        mode: LoadMode,
    ) -> ClientResult<Self> {
        let mut connection = context.connect_to(server)?;
        connection.expect_text()?;
        Ok(Self {
            server: server.clone(),
            stored: 0,
            mode,
            clock: ServerClock::read(&mut connection),
            accepts_bulk_load: connection.accepts_bulk_load()?,
            refusable_size: read_refusable_size(&mut connection),
            evictions: connection.evictions().ok(),
            connection,
            next: Batch::default(),
            in_flight: VecDeque::new(),
            follow_ups: HashMap::new(),
        })
    }

    /// Whether the server has answered every request. That is never so after a failure.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(super) fn idle_connection(&mut self) -> Option<&mut ClientConnection> {
        self.is_idle().then_some(&mut self.connection)
    }

    /// Returns how many items the server has evicted since the load began, including evictions caused by other clients.
    pub(super) fn count_evictions(&mut self) -> u64 {
        let before = self.evictions;
        self.idle_connection()
            .map_or(0, |connection| connection.evictions_since(before))
    }

    pub(super) fn has_expired(&self, record: &Record) -> bool {
        let is_date = record.expires > RELATIVE_EXPIRY_MAX_S.unsigned_abs();
        is_date && record.expires <= self.clock.now()
    }

    pub(super) fn put(&mut self, record: Record, value: &[u8]) {
        let is_text = !record.binary && is_key(&record.key);
        let step = match self.mode {
            LoadMode::Replace => Step::Set(None),
            _ if is_text && value.len() >= self.refusable_size => Step::TextAdd,
            LoadMode::Keep | LoadMode::Add => Step::Add,
        };
        self.next.push(step, record, value, self.mode);
    }

    pub(super) fn is_batch_full(&self) -> bool {
        self.next.requests.len() >= BATCH_COUNT || self.next.bytes.len() >= BATCH_SIZE
    }

    /// Sends the records that have been added, even if there are none.
    pub(super) fn send(&mut self) -> ClientResult<()> {
        let batch = take(&mut self.next);
        self.send_batch(batch)
    }

    fn send_batch(&mut self, mut batch: Batch) -> ClientResult<()> {
        let is_empty = batch.requests.is_empty();
        self.in_flight.push_back(batch.requests);
        if is_empty {
            return Ok(());
        }
        if self.accepts_bulk_load {
            self.connection.announce_batch(batch.bytes.len())?;
        }
        command(&mut batch.bytes, &[b"mn"]);
        self.connection.send(&batch.bytes)
    }

    /// Completes all batches but the newest. That one is completed too if follow-ups must not overtake it, or if it has
    /// stale items, which clients take for fresh ones until they are marked.
    pub(super) fn read_replies(
        &mut self,
        keys: &mut StoredKeys,
        counts: &mut LoadCounts,
    ) -> ClientResult<()> {
        while self.in_flight.len() > 1 {
            self.read_batch(keys, counts)?;
        }
        let can_wait =
            |batch: &Vec<Request>| !batch.is_empty() && !batch.iter().any(|it| it.record.stale);
        if self.follow_ups.is_empty() && self.in_flight.iter().all(can_wait) {
            return Ok(());
        }
        self.read_batch(keys, counts)?;
        while !self.follow_ups.is_empty() {
            let mut batch = Batch::default();
            for (_, request) in self.follow_ups.extract_if(|_, _| true).take(BATCH_COUNT) {
                batch.push(request.step, request.record, &request.value, self.mode);
            }
            self.send_batch(batch)?;
            self.read_batch(keys, counts)?;
        }
        Ok(())
    }

    /// Reads the replies to the oldest batch.
    fn read_batch(&mut self, keys: &mut StoredKeys, counts: &mut LoadCounts) -> ClientResult<()> {
        let requests = self.in_flight.front_mut().map(take).unwrap_or_default();
        if !requests.is_empty() {
            if self.accepts_bulk_load {
                self.connection.line()?;
            }
            for request in requests {
                let line = self.connection.line()?;
                self.handle_reply(request, &line, keys, counts)?;
            }
            self.connection
                .each_reply(|_, line, _| Err(ClientError::unexpected(line)))?;
        }
        self.in_flight.pop_front();
        Ok(())
    }

    fn handle_reply(
        &mut self,
        request: Request,
        line: &[u8],
        keys: &mut StoredKeys,
        counts: &mut LoadCounts,
    ) -> ClientResult<()> {
        let key = &request.record.key;
        let follow_up = match (request.step, Reply::parse(line)) {
            (_, Reply::Refused(b"ERROR")) => {
                return Err(ClientError::unsupported("the server has no meta commands"));
            }
            (step, Reply::Refused(_)) => {
                counts.refused += 1;
                if counts.error.is_empty() {
                    counts.error = error_text(line);
                }
                match step {
                    Step::Add | Step::TextAdd => keys.find(key).map(Step::Delete),
                    Step::Set(cas @ Some(_)) | Step::MarkStale(cas) => Some(Step::Delete(cas)),
                    Step::Set(None) | Step::Delete(_) => None,
                }
            }
            (Step::MarkStale(_), Reply::Head(_) | Reply::Done) => {
                // The mark has changed the CAS value, and reading that would take the item's recache token.
                if self.mode == LoadMode::Keep {
                    keys.insert(key, None);
                }
                None
            }
            // A client may have changed or deleted the item first.
            (Step::MarkStale(_) | Step::Delete(_), _) => None,
            (_, reply @ (Reply::Head(_) | Reply::Done)) => {
                let cas = match reply {
                    Reply::Head(flags) => flags.number(b'c').and_then(NonZeroU64::new),
                    _ => None,
                };
                self.stored += 1;
                self.supersede(key);
                if self.mode == LoadMode::Keep {
                    keys.insert(key, cas);
                }
                request.record.stale.then_some(Step::MarkStale(cas))
            }
            // The item of the earlier record has expired or was evicted.
            (Step::Set(_), Reply::NotFound) => Some(Step::Add),
            (step, Reply::NotStored) => {
                let own = match step {
                    Step::Add | Step::TextAdd => keys.find(key),
                    _ => None,
                };
                counts.present += u64::from(own.is_none());
                own.map(Step::Set)
            }
            _ => return Err(ClientError::unexpected(line)),
        };
        if let Some(step) = follow_up {
            self.supersede(key);
            self.follow_ups
                .insert(key.clone(), Request { step, ..request });
        }
        Ok(())
    }

    /// Drops the follow-up for an earlier record of the key. That record counts as stored and overwritten.
    fn supersede(&mut self, key: &[u8]) {
        if !self.follow_ups.is_empty()
            && let Some(earlier) = self.follow_ups.remove(key)
            && matches!(earlier.step, Step::Add | Step::Set(_))
        {
            self.stored += 1;
        }
    }
}

fn read_refusable_size(connection: &mut ClientConnection) -> usize {
    let settings = connection.stats(&[b"settings"]).unwrap_or_default();
    if settings.get("evictions") == Some("off") {
        return 0;
    }
    let limit = settings.get("item_size_max").and_then(|it| it.parse().ok());
    limit
        .unwrap_or(ITEM_SIZE_MAX)
        .saturating_sub(ITEM_OVERHEAD_MAX)
}
