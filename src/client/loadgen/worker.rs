//! A thread of the load generator: its connections, and the event loop that sends and receives.

use std::io;
use std::iter;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::fd::{AsRawFd, OwnedFd};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use super::connection::{InFlight, LoadConnection};
use super::keys::Pick;
use super::random::Random;
use super::{Arrivals, Limit, LoadOutcome, LoadSpec, Wait};
use crate::client::ClientResult;
use crate::client::connection::stream::ClientStream;

/// Size of a read, in bytes.
const SCRATCH_SIZE: usize = 256 << 10;

/// Maximum number of due requests queued on a connection. Further ones are dropped.
const BACKLOG_COUNT_MAX: usize = 1 << 20;

/// Interval at which a sleeping thread checks whether the warm-up or the run has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Phases of a run. Only replies during `COUNTING` are measured.
pub(super) const WARMING: u8 = 0;
pub(super) const COUNTING: u8 = 1;
pub(super) const OVER: u8 = 2;

/// Runs thread `index`, counting its replies in `answered`. Returns the results of the measurement phase, and the time
/// at which the thread finished.
pub(super) fn run(
    spec: &LoadSpec,
    index: usize,
    streams: Vec<ClientStream>,
    answered: &AtomicU64,
    phase: &AtomicU8,
) -> ClientResult<(LoadOutcome, Instant)> {
    let thread = index as u64;
    let threads = spec.threads as u64;
    let mut poll = Poll::new()?;
    let mut connections = Vec::with_capacity(streams.len());
    for (index, stream) in streams.into_iter().enumerate() {
        let connection = LoadConnection::new(stream, poll.registry(), Token(index));
        connections.push(connection?);
    }
    let schedule = match spec.arrivals {
        Arrivals::Closed => None,
        Arrivals::Open { rate, poisson } => {
            // Each thread takes a share of the rate in proportion to its connections.
            let rate = rate * connections.len() as f64 / spec.connections as f64;
            Some(Schedule::new(rate, poisson, spec.keys.seed, &poll)?)
        }
    };
    let mut thread = LoadThread {
        spec,
        pick: match &spec.limit {
            Limit::Fill(range) => Pick::once(range.clone()),
            _ => Pick::new(
                &spec.keys,
                spec.popularity,
                spec.fresh_share,
                thread,
                threads,
            ),
        },
        left: match spec.limit {
            Limit::Requests(count) => count / threads + u64::from(thread < count % threads),
            _ => u64::MAX,
        },
        start: Instant::now(),
        counting: false,
        answered,
        measured: LoadOutcome::new(),
        scratch: vec![0; SCRATCH_SIZE],
        key: Vec::new(),
    };
    thread.run_loop(&mut connections, schedule, &mut poll, phase)?;
    for connection in &connections {
        thread.measured.unsent += connection.backlog.len() as u64;
    }
    Ok((thread.measured, Instant::now()))
}

/// Due times of requests in an open loop.
struct Schedule {
    interval_ns: f64,
    /// When the next request is due, in nanoseconds since the start of the run.
    next_ns: f64,
    poisson: Option<Random>,
    /// Index of the connection that gets the next request.
    next_connection: usize,
    timer: OwnedFd,
}

impl Schedule {
    fn new(rate: f64, poisson: bool, seed: u64, poll: &Poll) -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK)?;
        let token = Token(usize::MAX - 1);
        let source = timer.as_raw_fd();
        poll.registry()
            .register(&mut SourceFd(&source), token, Interest::READABLE)?;
        Ok(Self {
            interval_ns: 1e9 / rate,
            next_ns: 0.0,
            poisson: poisson.then(|| Random::new(seed)),
            next_connection: 0,
            timer,
        })
    }

    fn advance(&mut self) {
        self.next_ns += match &mut self.poisson {
            None => self.interval_ns,
            // Poisson arrivals have exponentially distributed gaps. `fraction` is below 1, so the logarithm is finite.
            Some(random) => -(1.0 - random.fraction()).ln() * self.interval_ns,
        };
    }

    /// Sets the timer to the next due time.
    fn arm(&self, now_ns: u64) -> io::Result<()> {
        // Zero would disable the timer.
        let wait_ns = (self.next_ns - now_ns as f64).clamp(1.0, 1e9);
        let spec = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Duration::from_secs_f64(wait_ns / 1e9)
                .try_into()
                .map_err(io::Error::other)?,
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &spec)?;
        Ok(())
    }
}

struct LoadThread<'a> {
    spec: &'a LoadSpec,
    pick: Pick,
    /// Requests left to send.
    left: u64,
    start: Instant,
    counting: bool,
    answered: &'a AtomicU64,
    measured: LoadOutcome,
    scratch: Vec<u8>,
    key: Vec<u8>,
}

impl LoadThread<'_> {
    fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn run_loop(
        &mut self,
        connections: &mut [LoadConnection],
        mut schedule: Option<Schedule>,
        poll: &mut Poll,
        phase: &AtomicU8,
    ) -> ClientResult<()> {
        let mut events = Events::with_capacity(1024);
        self.start = Instant::now();
        if schedule.is_none() {
            for connection in &mut *connections {
                self.fill(connection)?;
            }
        }
        loop {
            match phase.load(Ordering::Relaxed) {
                WARMING => {}
                COUNTING => self.counting = true,
                _ => return Ok(()),
            }
            if self.left == 0 && connections.iter().all(LoadConnection::is_idle) {
                return Ok(());
            }
            if let Some(schedule) = &mut schedule {
                self.send_due(connections, schedule)?;
            }
            let timeout = match self.spec.wait {
                Wait::Spin => Duration::ZERO,
                Wait::Sleep => CHECK_INTERVAL,
            };
            match poll.poll(&mut events, Some(timeout)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                other => other?,
            }
            for event in &events {
                let Some(connection) = connections.get_mut(event.token().0) else {
                    continue;
                };
                if event.is_readable() {
                    self.receive(connection)?;
                    self.fill(connection)?;
                } else if event.is_writable() {
                    connection.flush()?;
                }
            }
        }
    }

    /// Reads replies of a connection, and measures their requests.
    fn receive(&mut self, connection: &mut LoadConnection) -> ClientResult<()> {
        let spec = self.spec;
        let mut scratch = std::mem::take(&mut self.scratch);
        let start = self.start;
        let counting = self.counting;
        let measured = &mut self.measured;
        let stores_misses = self.spec.cache_aside;
        let mut missed = std::mem::take(&mut connection.missed);
        let mut now_ns = 0;
        let mut answered = 0;
        let result = connection.receive(spec, &mut scratch, |flight: InFlight| {
            if now_ns == 0 {
                // Read the clock only once for all replies in this call.
                now_ns = u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX);
            }
            answered += 1;
            let misses = flight.keys - flight.hits;
            if counting {
                let counts = &mut measured.counts;
                let histogram = if flight.keys == 0 {
                    counts.sets += 1;
                    &mut measured.sets
                } else {
                    counts.gets += 1;
                    counts.hits += u64::from(flight.hits);
                    counts.misses += u64::from(misses);
                    counts.value_bytes += flight.value_bytes;
                    &mut measured.gets
                };
                counts.errors += u64::from(flight.failed);
                histogram.saturating_record(now_ns.saturating_sub(flight.begun_ns));
            }
            if stores_misses && misses > 0 && !flight.failed {
                missed.push_back(flight.number);
            }
        });
        self.answered.fetch_add(answered, Ordering::Relaxed);
        self.scratch = scratch;
        connection.missed = missed;
        result
    }

    /// Sends requests until the connection's pipeline depth is reached.
    fn fill(&mut self, connection: &mut LoadConnection) -> ClientResult<()> {
        let is_open = matches!(self.spec.arrivals, Arrivals::Open { .. });
        let depth = self.spec.depth as usize;
        if connection.flights.len() < depth {
            let now_ns = self.now_ns();
            while connection.flights.len() < depth {
                if let Some(number) = connection.missed.pop_front() {
                    self.set(connection, now_ns, number);
                    continue;
                }
                let begun_ns = if is_open {
                    let Some(due_ns) = connection.backlog.pop_front() else {
                        break;
                    };
                    if self.counting {
                        let late_ns = now_ns.saturating_sub(due_ns);
                        self.measured.late.saturating_record(late_ns);
                    }
                    due_ns
                } else if self.take_one().is_continue() {
                    now_ns
                } else {
                    break;
                };
                if self.begin(connection, begun_ns).is_break() {
                    break;
                }
            }
        }
        connection.flush()
    }

    /// Distributes the requests that are due over the connections, round-robin.
    fn send_due(
        &mut self,
        connections: &mut [LoadConnection],
        schedule: &mut Schedule,
    ) -> ClientResult<()> {
        loop {
            let now_ns = self.now_ns();
            let mut first = None;
            let mut count = 0;
            while schedule.next_ns <= now_ns as f64 && self.take_one().is_continue() {
                let connection = &mut connections[schedule.next_connection];
                #[expect(
                    clippy::cast_possible_truncation,
                    clippy::cast_sign_loss,
                    reason = "not negative, and not later than now"
                )]
                let due_ns = schedule.next_ns as u64;
                if connection.backlog.len() < BACKLOG_COUNT_MAX {
                    connection.backlog.push_back(due_ns);
                }
                first.get_or_insert(schedule.next_connection);
                schedule.next_connection = (schedule.next_connection + 1) % connections.len();
                schedule.advance();
                count += 1;
            }
            let Some(first) = first else {
                break;
            };
            for offset in 0..count.min(connections.len()) {
                let index = (first + offset) % connections.len();
                self.fill(&mut connections[index])?;
            }
        }
        if self.spec.wait == Wait::Sleep {
            schedule.arm(self.now_ns())?;
        }
        Ok(())
    }

    /// Takes one request from the thread's remaining budget. Breaks if none is left.
    fn take_one(&mut self) -> ControlFlow<()> {
        if self.left == 0 {
            return ControlFlow::Break(());
        }
        self.left -= 1;
        ControlFlow::Continue(())
    }

    /// Queues a get or a set. Breaks if there are no more keys.
    fn begin(&mut self, connection: &mut LoadConnection, begun_ns: u64) -> ControlFlow<()> {
        let Some(number) = self.pick.draw() else {
            self.left = 0;
            return ControlFlow::Break(());
        };
        if self.pick.chance(self.spec.set_share) {
            self.set(connection, begun_ns, number);
            return ControlFlow::Continue(());
        }
        let count = self.spec.multiget.max(1);
        let dialect = self.spec.dialect;
        let keys = &self.spec.keys;
        let out = connection.begin(begun_ns, number, count);
        if count == 1 {
            self.key.clear();
            keys.write_key(number, &mut self.key);
            dialect.get(out, &self.key);
            return ControlFlow::Continue(());
        }
        let others = iter::from_fn(|| self.pick.draw());
        let mut numbers = iter::once(number).chain(others).take(count as usize);
        dialect.get_many(out, |out| {
            let number = numbers.next();
            number.map(|number| keys.write_key(number, out)).is_some()
        });
        ControlFlow::Continue(())
    }

    fn set(&mut self, connection: &mut LoadConnection, begun_ns: u64, number: u64) {
        let dialect = self.spec.dialect;
        let keys = &self.spec.keys;
        let (low, high) = self.spec.ttl;
        let exptime = match high {
            0 => 0,
            _ => self.pick.random.between(low, high),
        };
        self.key.clear();
        keys.write_key(number, &mut self.key);
        let out = connection.begin(begun_ns, number, 0);
        dialect.set_begin(out, &self.key, exptime, keys.size(number).1);
        keys.write_value(number, out);
        dialect.set_end(out);
    }
}
