//! One client: sends random requests, may be slow, and disconnects at a random time.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::net::sockopt;
use rustls::ClientConfig;

use crate::support::client::show;
use crate::support::process::test_timeout;
use crate::support::random::SeededRandom;

use super::cold::ColdOperations;
use super::coverage::Tally;
use super::expected::{Model, Operation};
use super::generate::Generator;
use super::pending::{PendingRequest, Taken};
use super::tls::TlsStream;
use super::{Setting, Workload, admin, binary, meta, text};

/// Requests in a failure message.
const SHOWN_COUNT: usize = 25;

/// Size of a batch of requests before its last value, in bytes.
const BATCH_SIZE_MAX: usize = 200_000;

/// Clients per phase. Phases with and without unfinished uploads alternate: with many, most sets fail; without, memory
/// is never short.
const PHASE_CLIENT_COUNT: u32 = 100;

/// Last bytes of a request that a slow uploader delays: the fence and part of the value.
const DELAYED_SIZE: usize = 40;

#[derive(Clone, Debug)]
pub(super) struct Address {
    pub(super) tcp: std::net::SocketAddr,
    pub(super) unix: std::path::PathBuf,
    /// If this is set, all clients connect to `tcp` with TLS.
    pub(super) tls: Option<Arc<ClientConfig>>,
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// Speed of a client.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Speed {
    /// Sends and reads as much as possible.
    Quick,
    /// Pauses reading, and reads few bytes at a time.
    SlowReader,
    /// Pauses in the middle of requests.
    SlowWriter,
    /// Sends large values, and delays their last bytes.
    SlowUploader,
}

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    speed: Speed,
    binary: bool,
    generator: Generator,
    /// Source of the operations in cold traffic.
    cold: Option<ColdOperations>,
    model: Model,
    /// Decides pauses and sizes of reads and writes.
    timing: SeededRandom,
    paused_until: Instant,
    /// Batches before the client disconnects.
    batches_left: usize,
    /// Latest time of the disconnect, also in the middle of a request.
    disconnects_at: Option<Instant>,
    out: Vec<u8>,
    sent: usize,
    pending: VecDeque<PendingRequest>,
    input: Vec<u8>,
    /// Input size at which decoding continues, in bytes.
    needed: usize,
    /// Last answered requests.
    before: VecDeque<String>,
    last_progress: Instant,
    /// Answered requests.
    pub(super) answered: u64,
    memory_mib: usize,
}

pub(super) enum Turn {
    Moved,
    Idle,
    /// The client disconnects.
    Left,
}

impl Connection {
    pub(super) fn open(
        address: &Address,
        setting: &Setting,
        seed: u64,
        number: u32,
    ) -> Result<Self, String> {
        let mut timing = SeededRandom::from_seed(seed.wrapping_mul(1 << 20) + u64::from(number));
        for _ in 0..8 {
            timing.below(2);
        }
        let is_without_uploads = (number / PHASE_CLIENT_COUNT).is_multiple_of(2);
        let speed = match timing.below(12) {
            0..2 => Speed::SlowReader,
            2..4 => Speed::SlowWriter,
            4..7 if !is_without_uploads => Speed::SlowUploader,
            _ => Speed::Quick,
        };
        let speed = if setting.is_cold() {
            Speed::Quick
        } else {
            speed
        };
        let stream = connect(address, timing.below(4) == 0, speed == Speed::SlowReader);
        let now = Instant::now();
        let random = SeededRandom::from_seed(timing.below(1 << 40) as u64);
        let mut connection = Self {
            stream: stream.map_err(|error| format!("no connection: {error}"))?,
            speed,
            binary: timing.below(3) == 0,
            generator: Generator::new(random, number + 1, setting),
            cold: None,
            model: Model::default(),
            paused_until: now,
            batches_left: 1 + timing.below(200),
            disconnects_at: Some(now + Duration::from_millis(1 << timing.below(14))),
            timing,
            out: Vec::new(),
            sent: 0,
            pending: VecDeque::new(),
            input: Vec::new(),
            needed: 0,
            before: VecDeque::new(),
            last_progress: now,
            answered: 0,
            memory_mib: setting.memory_mib(),
        };
        if let Workload::Cold(profile) = setting.workload {
            // Only this connection has the model of its keys, so it stays until the end of the run.
            connection.batches_left = usize::MAX;
            connection.disconnects_at = None;
            connection.binary = number.is_multiple_of(3);
            connection.cold = Some(ColdOperations::new(profile, setting.window_size()));
        }
        Ok(connection)
    }

    /// True if no request waits for its reply.
    pub(super) fn is_between_batches(&self) -> bool {
        self.pending.is_empty() && self.sent == self.out.len()
    }

    /// The counts of the batches that were answered since the last call.
    pub(super) fn take_tally(&mut self) -> Option<Tally> {
        self.is_between_batches()
            .then(|| std::mem::take(&mut self.model.tally))
    }

    /// Sends and receives without blocking. Fails on a wrong reply.
    pub(super) fn turn(&mut self, buffer: &mut [u8]) -> Result<Turn, String> {
        let now = Instant::now();
        if self.disconnects_at.is_some_and(|time| now >= time) {
            return Ok(Turn::Left);
        }
        if now < self.paused_until {
            self.last_progress = now;
            return Ok(Turn::Idle);
        }
        if self.is_between_batches() {
            if self.batches_left == 0 {
                return Ok(Turn::Left);
            }
            self.batches_left -= 1;
            self.write_batch();
            self.last_progress = now;
        }
        let has_sent = self.send()?;
        let has_read = self.read(buffer)?;
        if has_sent || has_read {
            self.last_progress = now;
            return Ok(Turn::Moved);
        }
        if now - self.last_progress > test_timeout() {
            return Err(self.failure("no answer", now));
        }
        Ok(Turn::Idle)
    }

    /// Writes the next random requests, and a fence after them.
    fn write_batch(&mut self) {
        self.out.clear();
        self.sent = 0;
        self.generator.seen_cas = self.model.seen_cas.max(1);
        let pending = match self.cold {
            Some(_) => self.write_cold_requests(),
            None => self.write_mixed_requests(),
        };
        self.pending.extend(pending);
    }

    /// Writes no administrative command, so the server keeps its items, its dictionary and its default settings.
    fn write_cold_requests(&mut self) -> Vec<PendingRequest> {
        let cold = self.cold.as_mut().expect("a client of cold traffic");
        let (generator, out) = (&mut self.generator, &mut self.out);
        let mut pending = Vec::new();
        for _ in 0..cold.batch_count() {
            let is_counted = !cold.is_filling();
            let operation = cold.operation(generator);
            let written_size = out.len();
            write_operation(generator, self.binary, &operation, out, &mut pending);
            if is_counted && out.len() > written_size {
                self.model.tally.count_request(&operation);
            }
        }
        pending.push(write_fence(generator, self.binary, out));
        pending
    }

    fn write_mixed_requests(&mut self) -> Vec<PendingRequest> {
        let (generator, out) = (&mut self.generator, &mut self.out);
        let mut pending = Vec::new();
        if !self.binary && generator.once_in(150) {
            pending.push(match generator.once_in(3) {
                true => admin::write_watch(out),
                false => admin::write_dump(generator, out),
            });
            return pending;
        }
        let count = match self.speed {
            Speed::SlowUploader => 1,
            _ => 1 + generator.pick(&[0, 3, 10, 30, 100]),
        };
        for _ in 0..count {
            if out.len() > BATCH_SIZE_MAX {
                break;
            }
            if generator.once_in(40) {
                pending.push(match self.binary {
                    true => binary::write_bare(generator, out),
                    false => admin::write(generator, self.memory_mib, out),
                });
            }
            let operation = match self.speed {
                Speed::SlowUploader => generator.upload(),
                _ => generator.operation(),
            };
            write_operation(generator, self.binary, &operation, out, &mut pending);
        }
        pending.push(write_fence(generator, self.binary, out));
        pending
    }

    fn send(&mut self) -> Result<bool, String> {
        let rest = &self.out[self.sent..];
        if rest.is_empty() {
            return Ok(false);
        }
        let size = match self.speed {
            Speed::Quick | Speed::SlowReader => rest.len(),
            Speed::SlowWriter => 1 + self.timing.below(rest.len()),
            Speed::SlowUploader => rest.len().saturating_sub(DELAYED_SIZE).max(1),
        };
        let sent = match self.stream.write(&rest[..size]) {
            Ok(sent) => sent,
            Err(error) if would_block(&error) => return Ok(false),
            Err(error) => return Err(self.failure(&format!("sending: {error}"), Instant::now())),
        };
        let rest_size = rest.len();
        self.sent += sent;
        match self.speed {
            Speed::SlowWriter if self.timing.below(3) == 0 => self.pause(50),
            Speed::SlowUploader if rest_size - sent <= DELAYED_SIZE => self.pause(2000),
            _ => {}
        }
        Ok(true)
    }

    /// Pauses for up to this many milliseconds.
    fn pause(&mut self, ms_max: usize) {
        let pause = Duration::from_millis(self.timing.below(ms_max) as u64);
        self.paused_until = Instant::now() + pause;
    }

    fn read(&mut self, buffer: &mut [u8]) -> Result<bool, String> {
        let mut size = buffer.len();
        if self.speed == Speed::SlowReader {
            size = 1 + self.timing.below(buffer.len());
            if self.timing.below(10) == 0 {
                self.pause(300);
            }
        }
        let count = match self.stream.read(&mut buffer[..size]) {
            Ok(0) => return Err(self.failure("the connection was closed", Instant::now())),
            Ok(count) => count,
            Err(error) if would_block(&error) => 0,
            Err(error) => return Err(self.failure(&format!("reading: {error}"), Instant::now())),
        };
        self.input.extend_from_slice(&buffer[..count]);
        if self.input.len() >= self.needed {
            self.take_replies()?;
        }
        Ok(count > 0)
    }

    fn take_replies(&mut self) -> Result<(), String> {
        let mut at = 0;
        self.needed = 0;
        while let Some(first) = self.pending.front_mut() {
            let input = &self.input[at..];
            match first.reply.take(input, &mut self.model) {
                Err(cause) => {
                    self.input.drain(..at);
                    return Err(self.failure(&cause, Instant::now()));
                }
                Ok(Taken::More(size)) => {
                    self.needed = size;
                    break;
                }
                Ok(Taken::Part(size)) => at += size,
                Ok(Taken::Whole(size)) => {
                    at += size;
                    self.answered += 1;
                    let first = self.pending.pop_front();
                    self.before.extend(first.map(|first| first.shown));
                    if self.before.len() > SHOWN_COUNT {
                        self.before.pop_front();
                    }
                }
            }
        }
        self.input.drain(..at);
        if self.pending.is_empty() && !self.input.is_empty() {
            return Err(self.failure("a reply to no request", Instant::now()));
        }
        Ok(())
    }

    /// Failure message with requests and state of the connection.
    fn failure(&self, cause: &str, now: Instant) -> String {
        let before: Vec<String> = self.before.iter().map(|line| shortened(line)).collect();
        let after = self
            .pending
            .iter()
            .take(3)
            .map(|next| shortened(&next.shown));
        let after: Vec<String> = after.collect();
        format!(
            "{cause}\n  connection {} ({:?}), last byte {:?} ago, {} of {} bytes sent\n  answered: {before:#?}\n  \
             waiting for: {after:#?}\n  reply: {}",
            self.generator.owner,
            self.speed,
            now - self.last_progress,
            self.sent,
            self.out.len(),
            show(&self.input),
        )
    }
}

/// Writes the operation in a protocol of the connection. The binary protocol skips operations that it cannot express.
fn write_operation(
    generator: &mut Generator,
    is_binary: bool,
    operation: &Operation,
    out: &mut Vec<u8>,
    pending: &mut Vec<PendingRequest>,
) {
    if is_binary {
        pending.extend(binary::write(generator, operation, out));
    } else if generator.once_in(2)
        && let Some(request) = text::write(generator, operation, out)
    {
        pending.push(request);
    } else {
        meta::write(generator, operation, out, pending);
    }
}

fn write_fence(generator: &mut Generator, is_binary: bool, out: &mut Vec<u8>) -> PendingRequest {
    match is_binary {
        true => binary::write_fence(generator, out),
        false => meta::write_fence(out),
    }
}

/// Shortens long keys for failure messages.
fn shortened(line: &str) -> String {
    const WORD_SIZE_MAX: usize = 24;
    let words = line
        .split(' ')
        .map(|word| match word.char_indices().nth(WORD_SIZE_MAX) {
            Some((end, _)) => format!("{}..", &word[..end]),
            None => word.to_owned(),
        });
    words.collect::<Vec<_>>().join(" ")
}

fn would_block(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

fn connect(address: &Address, over_unix: bool, small: bool) -> std::io::Result<Box<dyn Stream>> {
    // A small receive buffer, so that unread replies wait in the server.
    let shrink = |stream: &dyn AsFd| match small {
        true => sockopt::set_socket_recv_buffer_size(stream.as_fd(), 4096),
        false => Ok(()),
    };
    if over_unix && address.tls.is_none() {
        let stream = UnixStream::connect(&address.unix)?;
        shrink(&stream)?;
        stream.set_nonblocking(true)?;
        return Ok(Box::new(stream));
    }
    let stream = TcpStream::connect_timeout(&address.tcp, test_timeout())?;
    shrink(&stream)?;
    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    match &address.tls {
        Some(config) => Ok(Box::new(TlsStream::new(config, stream)?)),
        None => Ok(Box::new(stream)),
    }
}
