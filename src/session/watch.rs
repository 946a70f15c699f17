//! Log streams of `watch`: workers write lines, watchers receive them.
//!
//! ```text
//! worker --push--> ring of lines --pump--> queue of a watcher --take--> its connection
//! ```
//!
//! The maintenance thread calls [`Hub::pump`]. Rings and queues are bounded. When one is full, lines are dropped and
//! the affected watchers are told how many. Workers never wait for a watcher.
//!
//! **Invariant:** watchers receive the lines from workers in the order of their sequence numbers (`gid`).
//!
//! # `watch changes`
//!
//! Each line is written after its change, so a read that follows the line returns that change or a later one. If you
//! reread an item whenever a line names its key, your mirror ends up correct regardless of the order of the lines.
//!
//! Two changes appear in order if the second request was sent after the reply to the first. Concurrent changes can
//! appear in either order. For example, an item that is stored during a `flush_all` can be reported before the flush.
//!
//! A delete is reported even if the item did not exist, because the mirror may still have it. A write that fails
//! because the value is too large or memory is full is also reported as `deleted`, because it removes the previous
//! value. Other commands that change nothing are not reported, and neither are expiry and eviction.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::config::Config;
use crate::limits::OUTPUT_SIZE_HIGH;
use crate::protocol::ProtocolError;
use crate::protocol::admin::streams;
use crate::protocol::watch_log;
use crate::store::{Store, StoreEvent};
use crate::time::Clock;

/// Maximum number of concurrent watchers, as in memcached.
const WATCHER_COUNT_MAX: usize = 20;

/// Minimum size, in bytes, of the workers' ring buffers and the watchers' queues while the `changes` stream is watched.
/// Key migration relies on that stream, so it should not lose any line.
const CHANGES_SIZE_MIN: usize = 8 << 20;

/// Number of ring buffers to which workers write log lines. A worker uses the one at its index modulo this count.
const RING_COUNT: usize = 16;

/// Streams whose events come from the store.
const STORE_STREAMS: u32 = streams::EVICTIONS | streams::SYSEVENTS;

/// Feature bit: request coalescing (`--wait`) is enabled, so storing a value must release its miss lock. Feature bits
/// share a word with the streams, so that a request checks all of them at once.
pub(super) const MISS_LOCKS: u32 = 1 << 31;

/// Feature bit: `stats detail` is on.
pub(super) const DETAIL: u32 = 1 << 30;

/// Feature bit: requests may have to wait for the recovery of their keys, or be refused while the cluster forms.
pub(super) const RECOVERY: u32 = 1 << 29;

/// Feature bit: some keys are moving to or from another node.
pub(super) const MOVING: u32 = 1 << 28;

const FEATURE_BITS: u32 = MISS_LOCKS | DETAIL | RECOVERY | MOVING;

#[derive(Debug, Default)]
pub struct Hub {
    /// Bit set of the streams that have watchers, plus [`FEATURE_BITS`]. While nothing is watched, this is the only
    /// field that workers read.
    watched: AtomicU32,
    /// Orders the lines of all workers.
    next_gid: AtomicU64,
    rings: [Mutex<Ring>; RING_COUNT],
    watchers: Mutex<Vec<Watcher>>,
    written: AtomicU64,
    dropped: AtomicU64,
    sent: AtomicU64,
    skipped: AtomicU64,
}

#[derive(Debug, Default)]
struct Ring {
    lines: VecDeque<WatchLine>,
    size: usize,
    /// Lines dropped since the last pump, for each bit of [`streams`].
    dropped: [u64; streams::COUNT],
}

#[derive(Debug)]
struct WatchLine {
    gid: u64,
    stream: u32,
    text: Box<[u8]>,
}

#[derive(Debug)]
struct Watcher {
    id: u64,
    streams: u32,
    queue: VecDeque<u8>,
    /// Lines that were dropped and not reported yet.
    skipped: u64,
    has_input_ended: bool,
}

/// Counters for `stats`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HubCounts {
    pub(super) written: u64,
    pub(super) dropped: u64,
    pub(super) sent: u64,
    pub(super) skipped: u64,
    pub(super) watchers: u64,
}

impl Hub {
    /// Returns the bit set of the streams that have watchers, plus [`FEATURE_BITS`].
    pub(super) fn watched(&self) -> u32 {
        self.watched.load(Ordering::Relaxed)
    }

    pub fn is_watched(&self) -> bool {
        self.watched() & !FEATURE_BITS != 0
    }

    pub(super) fn has_miss_locks(&self) -> bool {
        self.watched() & MISS_LOCKS != 0
    }

    /// Sets or clears a feature bit, as opposed to the bit of a stream.
    pub(super) fn set_bit(&self, bit: u32, is_set: bool) {
        // `update` rewrites the whole word under this lock, and would otherwise lose the change.
        let _watchers = self.watchers.lock();
        match is_set {
            true => self.watched.fetch_or(bit, Ordering::Relaxed),
            false => self.watched.fetch_and(!bit, Ordering::Relaxed),
        };
    }

    /// Adds a watcher, unless there are too many. It then takes the place of the oldest whose input has ended, because
    /// that client may have gone, which only an event would show. `close` gets that watcher's id.
    pub(super) fn join(
        &self,
        store: &Store,
        id: u64,
        streams: u32,
        close: impl FnOnce(u64),
    ) -> Result<(), ProtocolError> {
        let mut watchers = self.watchers.lock();
        if watchers.len() >= WATCHER_COUNT_MAX {
            let ended = watchers.iter().position(|it| it.has_input_ended);
            // Under this lock, the watcher cannot leave, so no other connection has got its id.
            close(
                watchers
                    .remove(ended.ok_or(ProtocolError::WatcherLimit)?)
                    .id,
            );
        }
        watchers.push(Watcher {
            id,
            streams,
            queue: VecDeque::new(),
            skipped: 0,
            has_input_ended: false,
        });
        self.update(store, &watchers);
        Ok(())
    }

    pub(super) fn leave(&self, store: &Store, id: u64) {
        let mut watchers = self.watchers.lock();
        watchers.retain(|watcher| watcher.id != id);
        self.update(store, &watchers);
    }

    fn update(&self, store: &Store, watchers: &[Watcher]) {
        let watched = watchers
            .iter()
            .fold(self.watched() & FEATURE_BITS, |bits, watcher| {
                bits | watcher.streams
            });
        let was = self.watched.swap(watched, Ordering::Relaxed);
        if (was ^ watched) & STORE_STREAMS != 0 {
            store.record_events(watched & STORE_STREAMS != 0);
        }
        if !self.is_watched() {
            // Discard the remaining lines here, because `pump` does not drain the ring buffers while there are no
            // watchers.
            for ring in &self.rings {
                *ring.lock() = Ring::default();
            }
        }
    }

    #[cold]
    pub(super) fn push(
        &self,
        worker: usize,
        clock: &Clock,
        config: &Config,
        stream: u32,
        kind: &str,
        line: impl FnOnce(&mut Vec<u8>),
    ) {
        let mut text = Vec::with_capacity(256);
        let mut ring = self.rings[worker % RING_COUNT].lock();
        // Take the sequence number under the lock, so that the lines in each ring buffer are in order.
        let gid = self.next_gid.fetch_add(1, Ordering::Relaxed) + 1;
        watch_log::begin(&mut text, clock.precise_us(), gid, kind);
        line(&mut text);
        if ring.size + text.len() > room(self.watched(), config.worker_logbuf_size) {
            ring.dropped[stream.trailing_zeros() as usize] += 1;
            drop(ring);
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        ring.size += text.len();
        ring.lines.push_back(WatchLine {
            gid,
            stream,
            text: text.into_boxed_slice(),
        });
        drop(ring);
        self.written.fetch_add(1, Ordering::Relaxed);
    }

    /// Logs an event of the daemon, for `watch sysevents`.
    pub fn log_system(&self, clock: &Clock, config: &Config, kind: &str, fields: &[(&str, u64)]) {
        if self.watched() & streams::SYSEVENTS != 0 {
            self.push(0, clock, config, streams::SYSEVENTS, kind, |out| {
                for (name, value) in fields {
                    watch_log::field(out, name, *value);
                }
                out.push(b'\n');
            });
        }
    }

    /// Moves lines from the rings to the watchers. True if a watcher has new lines.
    pub fn pump(&self, store: &Store, clock: &Clock, config: &Config) -> bool {
        if !self.is_watched() {
            return false;
        }
        // Take only the lines up to the current sequence number, to keep them in order. A worker numbers and pushes a
        // line under its ring buffer's lock, so none of these lines can arrive after that buffer is drained.
        let last_gid = self.next_gid.load(Ordering::Relaxed);
        let mut lines = Vec::new();
        let mut dropped = [0; streams::COUNT];
        for ring in &self.rings {
            let (taken, lost) = ring.lock().take(last_gid);
            lines.extend(taken);
            for (sum, lost) in dropped.iter_mut().zip(lost) {
                *sum += lost;
            }
        }
        lines.sort_unstable_by_key(|line| line.gid);
        let lost = store.drain_events(&mut |event| {
            let gid = self.next_gid.fetch_add(1, Ordering::Relaxed) + 1;
            lines.push(event_line(&event, gid, clock.precise_us()));
        });
        self.dropped.fetch_add(lost, Ordering::Relaxed);
        let mut watchers = self.watchers.lock();
        let mut has_news = false;
        for watcher in watchers.iter_mut() {
            let wanted = watcher.streams;
            let room = room(wanted, config.watcher_logbuf_size);
            watcher.skipped += (0..streams::COUNT)
                .filter(|bit| wanted & (1 << bit) != 0)
                .map(|bit| dropped[bit])
                .sum::<u64>();
            if wanted & STORE_STREAMS != 0 {
                watcher.skipped += lost;
            }
            for line in lines.iter().filter(|line| line.stream & wanted != 0) {
                if watcher.offer(&line.text, room) {
                    self.sent.fetch_add(1, Ordering::Relaxed);
                    has_news = true;
                } else {
                    self.skipped.fetch_add(1, Ordering::Relaxed);
                }
            }
            has_news |= watcher.report_skipped(0, room);
        }
        has_news
    }

    /// Appends up to `OUTPUT_SIZE_HIGH` bytes for the watcher whose `Peer::fd` is `id`. Must be called repeatedly until
    /// it appends nothing.
    pub fn take(&self, id: u64, output: &mut Vec<u8>) {
        let mut watchers = self.watchers.lock();
        if let Some(watcher) = watchers.iter_mut().find(|watcher| watcher.id == id) {
            let size = watcher.queue.len().min(OUTPUT_SIZE_HIGH);
            output.extend(watcher.queue.drain(..size));
        }
    }

    /// Queues memcached's line for a watcher that has closed its side, once. TCP does not show whether such a client
    /// still reads. One that has gone answers the line with a reset, and so frees its place even if no event occurs.
    pub(crate) fn report_input_end(&self, id: u64) {
        let mut watchers = self.watchers.lock();
        if let Some(watcher) = watchers.iter_mut().find(|watcher| watcher.id == id)
            && !std::mem::replace(&mut watcher.has_input_ended, true)
        {
            watcher.queue.extend(b"watcher_conn_read_closed=1\n");
        }
    }

    pub(super) fn counts(&self) -> HubCounts {
        HubCounts {
            written: self.written.load(Ordering::Relaxed),
            dropped: self.dropped.load(Ordering::Relaxed),
            sent: self.sent.load(Ordering::Relaxed),
            skipped: self.skipped.load(Ordering::Relaxed),
            watchers: self.watchers.lock().len() as u64,
        }
    }

    pub(super) fn reset_counts(&self) {
        for count in [&self.written, &self.dropped, &self.sent, &self.skipped] {
            count.store(0, Ordering::Relaxed);
        }
    }
}

/// Returns the capacity, in bytes, of a worker's ring buffer or a watcher's queue while these streams are watched.
fn room(watched: u32, configured: u32) -> usize {
    let least = match watched & streams::CHANGES {
        0 => 0,
        _ => CHANGES_SIZE_MIN,
    };
    least.max(configured as usize)
}

impl Ring {
    /// Removes and returns the lines up to `last_gid`, along with the number of dropped lines per stream.
    fn take(&mut self, last_gid: u64) -> (VecDeque<WatchLine>, [u64; streams::COUNT]) {
        let count = self.lines.partition_point(|line| line.gid <= last_gid);
        let rest = self.lines.split_off(count);
        self.size = rest.iter().map(|line| line.text.len()).sum();
        let taken = std::mem::replace(&mut self.lines, rest);
        (taken, std::mem::take(&mut self.dropped))
    }
}

impl Watcher {
    /// Queues a line, preceded by a notice of any dropped lines. Returns false if the queue is full.
    fn offer(&mut self, line: &[u8], room: usize) -> bool {
        self.report_skipped(line.len(), room);
        if self.skipped > 0 || self.queue.len() + line.len() > room {
            self.skipped += 1;
            return false;
        }
        self.queue.extend(line);
        true
    }

    /// If lines were dropped, queues a notice with their count, provided that `next_size` more bytes fit after it.
    /// Returns true if a notice was queued.
    fn report_skipped(&mut self, next_size: usize, room: usize) -> bool {
        if self.skipped == 0 {
            return false;
        }
        let mut notice = Vec::new();
        watch_log::skipped(&mut notice, self.skipped);
        let fits = self.queue.len() + notice.len() + next_size <= room;
        if fits {
            self.skipped = 0;
            self.queue.extend(notice);
        }
        fits
    }
}

fn event_line(event: &StoreEvent, gid: u64, unix_us: u64) -> WatchLine {
    let mut text = Vec::with_capacity(256);
    let stream = match event {
        StoreEvent::Evicted {
            key,
            fetched,
            ttl_s,
            idle_s,
            class,
            value_size,
            flash_bucket,
        } => {
            let kind = flash_bucket.map_or("eviction", |_| "extwrite");
            watch_log::begin(&mut text, unix_us, gid, kind);
            let item = watch_log::Evicted {
                key,
                fetched: *fetched,
                ttl_s: *ttl_s,
                idle_s: *idle_s,
                class: *class,
                size: *value_size,
                flash_bucket: *flash_bucket,
            };
            watch_log::eviction(&mut text, &item);
            streams::EVICTIONS
        }
        StoreEvent::CrawlStarted { class } => {
            watch_log::begin(&mut text, unix_us, gid, "lru_crawler");
            watch_log::crawl_started(&mut text, *class);
            streams::SYSEVENTS
        }
        StoreEvent::CrawlFinished {
            class,
            checked,
            reclaimed,
        } => {
            watch_log::begin(&mut text, unix_us, gid, "lru_crawler");
            watch_log::crawl_finished(&mut text, *class, *checked, *reclaimed);
            streams::SYSEVENTS
        }
        StoreEvent::PageMoved { from, to } => {
            watch_log::begin(&mut text, unix_us, gid, "slab_move");
            watch_log::page_move(&mut text, *from, *to);
            streams::SYSEVENTS
        }
    };
    WatchLine {
        gid,
        stream,
        text: text.into_boxed_slice(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::testing::{TestServer, packet};

    /// Returns the lines that a watcher of `streams` receives for another client's requests, starting after `type=`.
    fn lines_of(server: &TestServer, streams: &str, requests: &[&[u8]]) -> Vec<String> {
        let mut watcher = server.client(7);
        watcher.send(format!("watch {streams}\r\n").as_bytes());
        for request in requests {
            server.client(9).send(request);
        }
        let log = String::from_utf8(watcher.send(b"")).expect("text");
        let end = |line: &str| match line.split_once(" type=") {
            Some((_, end)) => end.to_owned(),
            None => line.to_owned(),
        };
        log.lines().map(end).collect()
    }

    #[test]
    fn changes_has_a_line_for_each_change_of_an_item() {
        let server = TestServer::new(Config::default());
        let large = [b"set large 0 0 100000\r\n", &[b'v'; 100_000][..], b"\r\n"].concat();
        let touch = packet(0x1c, &[0, 0, 0, 90], b"n", b"");
        let set = packet(0x11, &[0; 8], b"packet", b"v");
        let table: [(&[u8], &[&str]); 24] = [
            (b"set a 0 0 1\r\nv\r\n", &["key=a cmd=set action=stored"]),
            (b"add a 0 0 1\r\nv\r\n", &[]),
            (b"cas a 0 0 1 99\r\nv\r\n", &[]),
            (
                b"append a 0 0 1\r\nw\r\n",
                &["key=a cmd=append action=stored"],
            ),
            (&large, &["key=large cmd=set action=stored"]),
            (b"ms YSBi 1 b\r\nv\r\n", &["key=a%20b cmd=ms action=stored"]),
            (b"get a\r\nmg a v\r\nmg none v\r\n", &[]),
            (b"set n 0 0 1\r\n7\r\n", &["key=n cmd=set action=stored"]),
            (
                b"incr n 1\r\ndecr n 1\r\nincr none 1\r\n",
                &[
                    "key=n cmd=incr action=stored",
                    "key=n cmd=decr action=stored",
                ],
            ),
            (
                b"ma n\r\nma m N0\r\nma none\r\n",
                &["key=n cmd=ma action=stored", "key=m cmd=ma action=stored"],
            ),
            (
                b"touch a 60\r\ntouch none 60\r\n",
                &["key=a cmd=touch action=touched"],
            ),
            (
                b"gat 60 a\r\ngats 60 a\r\n",
                &[
                    "key=a cmd=gat action=touched",
                    "key=a cmd=gats action=touched",
                ],
            ),
            (
                b"gat 60 a none m\r\n",
                &[
                    "key=a cmd=gat action=touched",
                    "key=m cmd=gat action=touched",
                ],
            ),
            (
                b"mg a T60\r\nmg none T60\r\n",
                &["key=a cmd=mg action=touched"],
            ),
            (b"mg new N60\r\n", &["key=new cmd=mg action=stored"]),
            (b"mg new N60\r\n", &[]),
            (b"md a I\r\n", &["key=a cmd=md action=stored"]),
            (b"md a x\r\n", &["key=a cmd=md action=stored"]),
            // A delete is reported even on a miss, because the key may exist on another node.
            (
                b"md a q\r\nmd a\r\n",
                &["key=a cmd=md action=deleted", "key=a cmd=md action=deleted"],
            ),
            (b"delete n\r\n", &["key=n cmd=delete action=deleted"]),
            (b"set n 0 0 2000000\r\n", &["key=n cmd=set action=deleted"]),
            (&set, &["key=packet cmd=set action=stored"]),
            (&touch, &[]),
            (b"flush_all\r\nflush_all 30\r\nflush_prefix a: 2\r\n", &[]),
        ];
        for (request, expected) in table {
            let lines = lines_of(&server, "changes", &[request]);
            let shown = String::from_utf8_lossy(&request[..request.len().min(60)]);
            let expected: Vec<_> = match request.starts_with(b"flush") {
                true => vec![
                    "flush cmd=flush_all delay=0 cfd=9".to_owned(),
                    "flush cmd=flush_all delay=31 cfd=9".to_owned(),
                    "flush prefix=a%3A cmd=flush_prefix delay=3 cfd=9".to_owned(),
                ],
                false => expected
                    .iter()
                    .map(|line| format!("item_change {line} cfd=9"))
                    .collect(),
            };
            assert_eq!(lines, expected, "{shown}");
        }
    }

    #[test]
    fn lines_are_not_kept_after_the_last_watcher() {
        let server = TestServer::new(Config::default());
        let mut watcher = server.client(7);
        watcher.expect_reply("watch changes\r\n", "OK\r\n");
        server.client(9).send(b"set a 0 0 1\r\nv\r\n");
        drop(watcher);
        assert_eq!(lines_of(&server, "changes", &[]), [""; 0]);
    }

    #[test]
    fn a_delete_in_the_grace_period_is_a_change() {
        let server = TestServer::new(Config::default());
        server
            .client(1)
            .send(b"lru grace a 60\r\nset a 0 5 1\r\nv\r\n");
        server.advance(10);
        let lines = lines_of(&server, "changes", &[b"delete a\r\n"]);
        assert_eq!(lines, ["item_change key=a cmd=delete action=deleted cfd=9"]);
    }

    #[test]
    fn dropped_lines_are_reported_to_the_watchers_of_their_stream() {
        let server = TestServer::new(Config {
            worker_logbuf_size: 1 << 10,
            ..Config::default()
        });
        let gets = b"get a\r\n".repeat(100);
        let count_lost = |lines: &[String]| -> usize {
            let numbers = lines
                .iter()
                .filter_map(|line| line.strip_prefix("skipped="));
            numbers
                .map(|number| number.parse::<usize>().expect("a number"))
                .sum()
        };
        let lines = lines_of(&server, "fetchers deletions", &[&gets]);
        let received = lines
            .iter()
            .filter(|line| line.starts_with("item_get"))
            .count();
        assert!((1..100).contains(&received), "{received}");
        assert_eq!(received + count_lost(&lines), 100);
        assert!(lines[0].starts_with("skipped="), "{lines:?}");
        // A watcher of another stream has lost nothing.
        let mut other = server.client(3);
        other.send(b"watch mutations\r\n");
        lines_of(&server, "fetchers", &[&gets]);
        assert_eq!(other.send(b""), b"");
    }

    #[test]
    fn no_line_is_dropped_below_8_mib_while_changes_is_watched() {
        let server = TestServer::new(Config::default());
        // Each `%` takes three bytes in the log.
        let key = "%".repeat(240);
        let request = format!("set {key} 0 0 1\r\nv\r\n").repeat(8000);
        let mut watcher = server.client(7);
        watcher.send(b"watch changes\r\n");
        server.client(9).send(request.as_bytes());
        let mut log = Vec::new();
        while let part = watcher.send(b"")
            && !part.is_empty()
        {
            log.extend(part);
        }
        assert!(log.len() > 6 << 20, "{}", log.len());
        assert_eq!(log.split(|&byte| byte == b'\n').count(), 8001);
        // Twice as many log lines overflow the buffers, so the watcher is told that it missed some.
        for _ in 0..2 {
            server.client(9).send(request.as_bytes());
        }
        assert!(watcher.send(b"").starts_with(b"skipped="));
    }

    #[test]
    fn a_slow_watcher_receives_the_number_of_skipped_lines() {
        let mut watcher = Watcher {
            id: 1,
            streams: 1,
            queue: VecDeque::new(),
            skipped: 0,
            has_input_ended: false,
        };
        assert!(watcher.offer(b"0123456789\n", 32));
        assert!(watcher.offer(b"0123456789\n", 32));
        assert!(!watcher.offer(b"0123456789\n", 32));
        assert!(!watcher.offer(b"0123456789\n", 32));
        assert!(!watcher.report_skipped(0, 31));
        watcher.queue.clear();
        assert!(watcher.offer(b"again\n", 32));
        assert_eq!(Vec::from(watcher.queue), b"skipped=2\nagain\n");
    }
}
