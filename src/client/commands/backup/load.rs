//! `larder load`: stores the items of an archive.
//!
//! Items are sent as batches of quiet requests. Each batch is announced with `bulk_load`, so that larderd makes room by
//! compressing values instead of evicting items. The next batch is read from the archive while the server processes the
//! previous one. Memory use is bounded by two batches per server, or by the largest value. Gzipped archives are
//! decompressed on the fly, after `checksum.rs` has verified them.
//!
//! A load into a single node skips the keys of which that node holds the replicas. Replication would pass those items
//! on to their primaries, where they would replace newer values and undo deletions.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::exit;
use std::sync::Arc;
use std::thread;

use clap::Args;
use flate2::bufread::MultiGzDecoder;
use parking_lot::Mutex;
use serde_json::{Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::checksum;
use crate::client::connection::server_clock::ServerClock;
use crate::client::connection::{error_text, text};
use crate::client::key::{Key, shown};
use crate::client::output::progress::TransferProgress;
use crate::client::pair::PairStats;
use crate::client::rebalance::replicas::HeldKeys;
use crate::client::{Address, CliContext, ClientConnection, ClientError, ClientResult, KeyRouter};
use crate::cluster::own_keys::is_own_key;
use crate::protocol::client::archive::{
    ARCHIVE_END, LINE_END, Record, push_record, push_stale_mark, record,
};
use crate::protocol::client::{Reply, command};
use crate::report::units;

/// Maximum number of records in a batch, per server.
const BATCH_COUNT: u64 = 1000;

/// Approximate size of a server's part of a batch, in bytes.
const BATCH_SIZE: usize = 64 << 10;

/// Maximum length of a record's header line, in bytes. It holds a base64 key and a few numbers.
const LINE_SIZE_MAX: u64 = 1024;

/// Size of the input buffer, in bytes.
const INPUT_SIZE: usize = 256 << 10;

/// Maximum value size in bytes, equal to the upper limit of `-I`. Without this limit, a small gzip file could expand
/// into a much larger value and exhaust memory.
const VALUE_SIZE_MAX: usize = 1 << 30;

/// First byte of a gzip file (RFC 1952). An uncompressed archive never starts with it.
pub(super) const GZIP_MAGIC: u8 = 0x1f;

pub(crate) struct Archive<R> {
    input: R,
    /// Byte offset just past the last record read.
    pub(crate) offset: u64,
    /// The last record was in the format of `memcached-tool dump`, which writes no end marker.
    has_tool_records: bool,
}

impl<R: BufRead> Archive<R> {
    pub(crate) fn new(input: R) -> Self {
        Self {
            input,
            offset: 0,
            has_tool_records: false,
        }
    }

    /// Reads the next record and its value; `None` at the end of a complete archive. An interrupted archive ends with
    /// an error of the kind `UnexpectedEof`.
    pub(crate) fn next(&mut self, value: &mut Vec<u8>) -> ClientResult<Option<Record>> {
        let mut line = Vec::new();
        let mut limited = (&mut self.input).take(LINE_SIZE_MAX);
        limited.read_until(b'\n', &mut line).map_err(failed_read)?;
        if line.is_empty() && self.has_tool_records {
            return Err(end_of_tool());
        }
        self.offset += line.len() as u64;
        let Some(text) = line.strip_suffix(b"\n") else {
            let is_cut = (line.len() as u64) < LINE_SIZE_MAX;
            return Err(if is_cut { incomplete() } else { self.invalid() });
        };
        let has_changed_ends = !line.ends_with(LINE_END) || text.ends_with(b"\r\r");
        let is_end = |byte: &u8| *byte != b'\r';
        let size = text.iter().rposition(is_end).map_or(0, |last| last + 1);
        let text = &text[..size];
        if ARCHIVE_END.trim_ascii_end() == text {
            return Ok(None);
        }
        let record = record(text).filter(|record| record.size <= VALUE_SIZE_MAX);
        let record = record.ok_or_else(|| self.invalid())?;
        self.has_tool_records = text.starts_with(b"add ");
        let whole = record.size as u64 + LINE_END.len() as u64;
        value.clear();
        let read = (&mut self.input).take(whole).read_to_end(value);
        self.offset += read.map_err(failed_read)? as u64;
        let short = (value.len() as u64) < whole;
        if short || !value.ends_with(LINE_END) {
            return Err(if has_changed_ends {
                changed_line_ends()
            } else if short {
                incomplete()
            } else {
                self.invalid()
            });
        }
        value.truncate(record.size);
        Ok(Some(record))
    }

    /// Reads what follows the end marker, so that a gzip decoder verifies its checksum.
    pub(super) fn read_rest(&mut self) -> ClientResult<()> {
        let read = io::copy(&mut self.input, &mut io::sink());
        read.map(drop).map_err(failed_read)
    }

    fn invalid(&self) -> ClientError {
        let at = self.offset;
        ClientError::local(format!(
            "not an archive of `larder dump`, or damaged before byte {at}"
        ))
    }
}

fn incomplete() -> ClientError {
    let words = "the archive is incomplete: the dump was interrupted";
    ClientError::Local(io::Error::new(io::ErrorKind::UnexpectedEof, words))
}

fn end_of_tool() -> ClientError {
    let words = "all items of the file were read, but memcached-tool does not mark the end of a dump: an interrupted one looks \
                 the same";
    ClientError::Local(io::Error::new(io::ErrorKind::UnexpectedEof, words))
}

/// Converts a read error. Only the gzip decoder reports `UnexpectedEof`, and it means that the archive is truncated.
fn failed_read(cause: io::Error) -> ClientError {
    match cause.kind() {
        io::ErrorKind::UnexpectedEof => incomplete(),
        _ => ClientError::Local(cause),
    }
}

fn changed_line_ends() -> ClientError {
    let words = "the line ends of the archive were changed, by an editor or a transfer in text mode: copy the original \
                 again, in binary mode";
    ClientError::local(words)
}

/// Returns the file named on the command line, or `None` for standard input or output (no argument, or `-`).
pub(crate) fn named_file(file: Option<&Path>) -> Option<&Path> {
    file.filter(|path| path.as_os_str() != "-")
}

#[derive(Args)]
pub(crate) struct LoadArgs {
    /// Input file, optionally gzip-compressed [default: -, standard input]
    file: Option<PathBuf>,
    /// Keep existing items, and skip stale ones of the archive
    #[arg(long)]
    add: bool,
    /// Skip all items up to and including this key; an interrupted load prints it
    #[arg(long, value_name = "KEY")]
    after: Option<Key>,
}

#[derive(Default)]
struct LoadCounts {
    sent: u64,
    size: u64,
    /// Items that `--add` did not store because the key already existed.
    present: u64,
    /// Expired items, and skipped stale ones.
    expired: u64,
    /// Items that were skipped because the server is their replica node.
    replicas: u64,
    refused: u64,
    error: String,
}

/// Opens the file, or else standard input. Returns it with its size, or with 0 if that is unknown.
fn open_verified(context: &CliContext, file: Option<&Path>) -> ClientResult<(Box<dyn Read>, u64)> {
    Ok(match file {
        None if io::stdin().is_terminal() => {
            return Err(ClientError::usage(
                "name the file of an archive, or write one into standard input",
            ));
        }
        None => {
            let stdin = io::stdin().as_fd().try_clone_to_owned()?;
            checksum::verify_file(context, &stdin.into())?;
            (Box::new(io::stdin().lock()), 0)
        }
        Some(path) if path.is_dir() => {
            let advice = "this is a directory; name one of the archives in it";
            return Err(ClientError::file(path)(io::Error::new(
                io::ErrorKind::IsADirectory,
                advice,
            )));
        }
        Some(path) => {
            let file = File::open(path).map_err(ClientError::file(path))?;
            checksum::verify_file(context, &file)?;
            let size = file.metadata().map_err(ClientError::file(path))?.len();
            (Box::new(file), size)
        }
    })
}

pub(crate) fn run(context: &CliContext, options: &LoadArgs) -> ClientResult<()> {
    let file = named_file(options.file.as_deref());
    let (input, mut total) = open_verified(context, file)?;
    let mut input = BufReader::with_capacity(INPUT_SIZE, input);
    let is_compressed = input.fill_buf()?.first() == Some(&GZIP_MAGIC);
    let input: Box<dyn BufRead> = match is_compressed {
        true => {
            // The uncompressed size is unknown, so progress has no percentage.
            total = 0;
            let plain = MultiGzDecoder::new(input);
            Box::new(BufReader::with_capacity(INPUT_SIZE, plain))
        }
        false => Box::new(input),
    };
    let mut archive = Archive::new(input);
    let mut loader = ArchiveLoader::new(context, options.add)?;
    report_interrupt(context, &loader.stored)?;
    context.progress.clear();
    let progress = TransferProgress::new(&context.progress, total);
    // Show no progress when reading a pipe: the writer may be `larder dump`, which shows its own on the same terminal.
    let progress_shown = file.is_some().then_some(&progress);
    let after = options.after.as_deref();
    let mut result = store_all(&mut archive, &mut loader, after, progress_shown);
    if is_compressed && result.is_ok() {
        result = archive.read_rest();
    }
    let seconds = progress.elapsed_s();
    let stored = loader.stored.lock().take();
    if let Err(error) = result {
        if let Some(key) = stored {
            if is_compressed && checksum::is_damage(&error) {
                return Err(checksum::damaged_after_storing(&error));
            }
            context.warn(&continuation(&key));
        }
        return Err(error);
    }
    let evicted: u64 = loader
        .batches
        .iter_mut()
        .map(ServerBatch::count_evictions)
        .sum();
    let counts = &loader.counts;
    let stored: u64 = loader.batches.iter().map(|batch| batch.stored).sum();
    let took = units::duration_us(seconds * 1e6);
    let mut text = format!("{} stored in {took}", units::counted(stored, "item"));
    for (count, what) in [
        (counts.present, "there already"),
        (counts.expired, "expired"),
        (evicted, "evicted meanwhile"),
    ] {
        if count > 0 {
            text.push_str(&format!(", {} {what}", units::count(count)));
        }
    }
    text.push('\n');
    let mut summary = json!({
        "items": stored, "value_bytes": counts.size, "present": counts.present,
        "replicas": counts.replicas, "expired": counts.expired,
        "refused": counts.refused, "evicted": evicted, "seconds": seconds,
    });
    if loader.batches.len() > 1 {
        let each = loader.batches.iter().map(|batch| {
            let server = batch.server.to_string();
            let stored = batch.stored;
            text.push_str(&format!("{server}: {stored}\n"));
            json!({ "server": server, "items": stored })
        });
        summary["servers"] = Value::Array(each.collect());
    }
    context.show((text, summary))?;
    for batch in &mut loader.batches {
        if let Ok(Some(pair)) = PairStats::read(&mut batch.connection)
            && pair.is_peer_behind()
        {
            context.warn(&format!(
                "{} does not have all of these items yet, so a failover would lose some. `larder cluster nodes` shows \
                 when it is current",
                pair.peer_address()
            ));
        }
    }
    if counts.replicas > 0 {
        context.warn(&format!(
            "{} items were skipped, because replication (--copies) would overwrite them on their primary nodes. To \
             restore them there, use --cluster --placement CLIENT",
            units::count(counts.replicas)
        ));
    }
    if counts.refused > 0 {
        let words = format!(
            "{}: {}",
            units::counted(counts.refused, "item"),
            counts.error
        );
        return Err(ClientError::refused(words));
    }
    Ok(())
}

/// Makes Ctrl-C and SIGTERM print the [`continuation`] hint and exit. A separate thread waits for the signals, because
/// the load may be blocked on its input.
fn report_interrupt(context: &CliContext, stored: &LastStored) -> ClientResult<()> {
    if context.access.interrupt.is_caught() {
        // At the prompt, Ctrl-C makes the load return an error instead of exiting.
        return Ok(());
    }
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let stored = Arc::clone(stored);
    let context = context.clone();
    thread::Builder::new().spawn(move || {
        if signals.forever().next().is_some() {
            // Hold the lock until exit, so that the load cannot advance past the reported key.
            let stored = stored.lock();
            context.progress.clear();
            if let Some(key) = &*stored {
                context.warn(&continuation(key));
            }
            exit(ClientError::Interrupted.report("").into());
        }
    })?;
    Ok(())
}

/// Returns the hint on how to resume an incomplete load.
fn continuation(key: &[u8]) -> String {
    let key = shown(key);
    format!("stored up to {key}; continue with --after {key}")
}

fn store_all(
    archive: &mut Archive<impl BufRead>,
    loader: &mut ArchiveLoader,
    after: Option<&[u8]>,
    progress: Option<&TransferProgress<'_>>,
) -> ClientResult<()> {
    let mut value = Vec::new();
    if let Some(after) = after {
        let missing = || {
            let key = text(after);
            ClientError::NamesNotFound(format!("{key} in the archive; nothing was stored"))
        };
        while archive.next(&mut value)?.ok_or_else(missing)?.key != after {}
    }
    loop {
        // Complete records of an interrupted archive are stored, too.
        let next = archive.next(&mut value);
        let Ok(Some(record)) = next else {
            loader.send_and_read()?;
            loader.send_and_read()?;
            return next.map(|_| ());
        };
        if loader.put(record, &value) == BatchState::Full {
            loader.send_and_read()?;
            let counts = &loader.counts;
            if let Some(progress) = progress {
                progress.update(counts.sent, counts.size, archive.offset);
            }
        }
    }
}

/// The last key of the most recent batch that all servers have acknowledged.
type LastStored = Arc<Mutex<Option<Vec<u8>>>>;

#[derive(Clone, Copy, Eq, PartialEq)]
enum BatchState {
    HasRoom,
    Full,
}

/// Stores records in pipelined batches, staying one batch ahead of the replies. Each batch is sent to all servers
/// together, so one key is enough to tell an interrupted load where to resume.
struct ArchiveLoader {
    router: KeyRouter,
    /// One entry per server, in the order of `router.servers`.
    batches: Vec<ServerBatch>,
    /// Empty with `--placement`, which sends each key to its primary.
    held_keys: HeldKeys,
    add_only: bool,
    /// Number of records in the batch, and its last key.
    count: u64,
    last: Option<Vec<u8>>,
    /// The last key of the batch that is in flight.
    sent: Option<Vec<u8>>,
    stored: LastStored,
    counts: LoadCounts,
}

impl ArchiveLoader {
    /// Connects to all servers, so that an unreachable one fails before any item is stored.
    fn new(context: &CliContext, add_only: bool) -> ClientResult<Self> {
        let router = context.key_router()?;
        let batches: ClientResult<Vec<ServerBatch>> = router
            .servers
            .iter()
            .map(|server| {
                let mut connection = context.connect_to(server)?;
                connection.expect_text()?;
                Ok(ServerBatch {
                    server: server.clone(),
                    clock: ServerClock::read(&mut connection),
                    accepts_bulk_load: connection.accepts_bulk_load()?,
                    evictions: connection.evictions().ok(),
                    connection,
                    request: Vec::new(),
                    stored: 0,
                })
            })
            .collect();
        let mut batches = batches?;
        // A user may be allowed to store items, but not to read stats or the node list.
        let held_keys = match context.placements.is_empty() {
            true => HeldKeys::read(&mut batches[0].connection).unwrap_or_default(),
            false => HeldKeys::default(),
        };
        Ok(Self {
            router,
            batches,
            held_keys,
            add_only,
            count: 0,
            last: None,
            sent: None,
            stored: LastStored::default(),
            counts: LoadCounts::default(),
        })
    }

    /// Adds a record to the batch, unless it has expired or must be skipped.
    fn put(&mut self, record: Record, value: &[u8]) -> BatchState {
        if is_own_key(&record.key) {
            return BatchState::HasRoom;
        }
        if self.held_keys.contains(&record.key) {
            self.counts.replicas += 1;
            return BatchState::HasRoom;
        }
        let count_max = BATCH_COUNT * self.batches.len() as u64;
        let batch = &mut self.batches[self.router.index(&record.key)];
        // With `--add`, skip records that are marked stale. Marking an item as stale takes a second request. If the key
        // already existed, that request would wrongly mark the existing item.
        let is_skipped = self.add_only && record.stale;
        if is_skipped || (record.expires > 0 && record.expires <= batch.clock.now()) {
            self.counts.expired += 1;
            return BatchState::HasRoom;
        }
        batch.put(&record, value, self.add_only);
        self.counts.sent += 1;
        self.counts.size += value.len() as u64;
        self.count += 1;
        self.last = Some(record.key);
        if self.count >= count_max || batch.request.len() >= BATCH_SIZE {
            BatchState::Full
        } else {
            BatchState::HasRoom
        }
    }

    /// Sends the batch, and reads the replies to the previous one.
    fn send_and_read(&mut self) -> ClientResult<()> {
        let is_single = self.batches.len() == 1;
        let named = |server: &Address, error: ClientError| match is_single {
            true => error,
            false => error.at(server),
        };
        self.count = 0;
        let awaited = std::mem::replace(&mut self.sent, self.last.take());
        if self.sent.is_some() {
            for batch in &mut self.batches {
                batch.send().map_err(|error| named(&batch.server, error))?;
            }
        }
        if awaited.is_some() {
            for batch in &mut self.batches {
                let read = batch.read_replies(&mut self.counts);
                read.map_err(|error| named(&batch.server, error))?;
            }
            *self.stored.lock() = awaited;
        }
        Ok(())
    }
}

/// A server's part of the load.
struct ServerBatch {
    server: Address,
    clock: ServerClock,
    connection: ClientConnection,
    accepts_bulk_load: bool,
    /// The server's eviction counter before the load.
    evictions: Option<u64>,
    request: Vec<u8>,
    stored: u64,
}

impl ServerBatch {
    /// Returns how many items the server has evicted since the load began, including evictions caused by other clients.
    fn count_evictions(&mut self) -> u64 {
        self.connection.evictions_since(self.evictions)
    }

    fn put(&mut self, record: &Record, value: &[u8], add_only: bool) {
        let more: &[u8] = if add_only { b" q ME" } else { b" q" };
        push_record(&mut self.request, record, more);
        self.request.extend_from_slice(value);
        self.request.extend_from_slice(LINE_END);
        if record.stale {
            push_stale_mark(&mut self.request, record, b" q");
        }
        self.stored += 1;
    }

    fn send(&mut self) -> ClientResult<()> {
        if self.accepts_bulk_load {
            self.connection.announce_batch(self.request.len())?;
        }
        command(&mut self.request, &[b"mn"]);
        self.connection.send(&self.request)?;
        // Frees the memory of large values.
        self.request.clear();
        self.request.shrink_to(2 * BATCH_SIZE);
        Ok(())
    }

    fn read_replies(&mut self, counts: &mut LoadCounts) -> ClientResult<()> {
        if self.accepts_bulk_load {
            self.connection.line()?;
        }
        let stored = &mut self.stored;
        self.connection.each_reply(|_, line, reply| {
            match reply {
                // An item was removed before our follow-up request could mark it as stale. That is not an error.
                Reply::NotFound => return Ok(()),
                Reply::NotStored => counts.present += 1,
                _ => {
                    counts.refused += 1;
                    if counts.error.is_empty() {
                        counts.error = error_text(line);
                    }
                }
            }
            *stored -= 1;
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys with their values, and the result of the last read.
    type Read = (Vec<(Vec<u8>, Vec<u8>)>, ClientResult<Option<Record>>);

    fn read(bytes: &[u8]) -> Read {
        let mut archive = Archive::new(bytes);
        let mut all = Vec::new();
        let mut value = Vec::new();
        loop {
            match archive.next(&mut value) {
                Ok(Some(record)) => all.push((record.key, value.clone())),
                end => return (all, end),
            }
        }
    }

    #[test]
    fn incomplete_and_damaged_archives_are_distinguished() {
        let bytes = b"ms a 3 F1\r\nx\r\n\r\nms YQ== 0 b\r\n\r\nmn\r\n";
        let (all, end) = read(bytes);
        assert_eq!(all.len(), 2);
        assert_eq!(all[0], (b"a".to_vec(), b"x\r\n".to_vec()));
        assert!(matches!(end, Ok(None)));
        for size in 0..bytes.len() - 1 {
            let (_, end) = read(&bytes[..size]);
            let Err(ClientError::Local(cause)) = end else {
                panic!("cut at {size}");
            };
            assert_eq!(cause.kind(), io::ErrorKind::UnexpectedEof, "cut at {size}");
        }
        for wrong in [
            &b"hello\r\n"[..],
            b"ms a 1\r\nxyz\r\nmn\r\n",
            b"ms large 1073741825\r\nx",
            &[b'x'; 5000],
        ] {
            let (_, end) = read(wrong);
            assert!(matches!(end, Err(ClientError::Local(cause))
                if cause.kind() == io::ErrorKind::Other));
        }
    }

    #[test]
    fn changed_line_ends_are_named() {
        let whole = b"ms a 3\r\nx\ny\r\nms b 1\r\nz\r\nmn\r\n";
        let text = String::from_utf8_lossy(whole);
        for changed in [text.replace("\r\n", "\n"), text.replace('\n', "\r\n")] {
            let (_, end) = read(changed.as_bytes());
            let error = end.unwrap_err().to_string();
            assert!(error.contains("line ends"), "{changed:?}: {error}");
        }
        assert!(
            read(b"hello\n")
                .1
                .unwrap_err()
                .to_string()
                .contains("not an archive")
        );
    }
}
