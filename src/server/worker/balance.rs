//! Load balancing: decides which worker serves a connection.
//!
//! A connection is normally assigned to the worker with the fewest connections as soon as it is accepted. Waking that
//! worker costs about as much as a request, which matters for clients that connect for each request. While connections
//! arrive at a high rate, a worker therefore keeps those that it accepts. Such an assignment is provisional and does
//! not count as load. A connection that turns out to be long-lived or busy then moves to the least loaded worker, once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use super::Worker;
use super::census::Condition;
use super::connection::Scheduling;
use super::mailbox::{Mailbox, ThreadExited, WorkerMessage};

/// Connections per second above which a worker keeps those that it accepts. Handing over this many takes about 0.1 % of
/// a core.
const HIGH_ACCEPT_RATE: u32 = 100;

/// Maximum number of provisional connections of one worker. It bounds the imbalance after many long-lived clients have
/// connected at once, and the slots that they leave unused in the worker's slab when they move.
const PROVISIONAL_COUNT_MAX: usize = 128;

/// Number of requests after which a connection gets its final worker. Moving it then adds little to its total cost.
const PROVISIONAL_REQUESTS_MAX: u64 = 32;

/// Age at which a connection gets its final worker, in seconds. The clock counts whole seconds, so the connection is at
/// least one second old.
const PROVISIONAL_AGE_MAX_S: u32 = 2;

/// The worker of a connection. Only the thread that has the connection changes it.
#[derive(Debug)]
pub(crate) struct Assignment {
    worker: AtomicU16,
    /// The connection counts towards the load of its worker, and stays there.
    is_final: AtomicBool,
}

impl Assignment {
    pub(crate) fn provisional(worker: usize) -> Self {
        Self {
            worker: AtomicU16::new(worker_number(worker)),
            is_final: AtomicBool::new(false),
        }
    }

    /// A final assignment to the worker with the fewest connections. `preferred` wins a tie.
    pub(crate) fn least_loaded(workers: &[Arc<Mailbox>], preferred: usize) -> Self {
        let assignment = Self::provisional(preferred);
        assignment.finalize(add_to_least_loaded(workers, preferred));
        assignment
    }

    pub(crate) fn worker(&self) -> u16 {
        self.worker.load(Ordering::Relaxed)
    }

    pub(crate) fn is_final(&self) -> bool {
        self.is_final.load(Ordering::Relaxed)
    }

    /// The caller must have added the connection to the load of `worker`.
    fn finalize(&self, worker: usize) {
        self.worker.store(worker_number(worker), Ordering::Relaxed);
        self.is_final.store(true, Ordering::Relaxed);
    }
}

fn worker_number(index: usize) -> u16 {
    u16::try_from(index).expect("the configuration limits the number of workers")
}

/// Adds a connection to the load of the worker that has the fewest, and returns its index. `preferred` wins a tie.
fn add_to_least_loaded(workers: &[Arc<Mailbox>], preferred: usize) -> usize {
    loop {
        let indexes = (preferred..workers.len()).chain(0..preferred);
        let loads = indexes.map(|index| (index, workers[index].load()));
        let least = loads.min_by_key(|&(_, load)| load);
        let (index, load) = least.expect("a server has at least one worker");
        // Choose again if another thread has picked the same worker in the meantime.
        if workers[index].load_up_from(load) {
            return index;
        }
    }
}

/// Counts the connections that one worker accepts in the current and the previous second.
#[derive(Default)]
pub(super) struct AcceptRate {
    second: u32,
    current: u32,
    previous: u32,
}

impl AcceptRate {
    fn count(&mut self, now_s: u32) {
        if now_s != self.second {
            let is_consecutive = now_s == self.second + 1;
            self.previous = if is_consecutive { self.current } else { 0 };
            self.current = 0;
            self.second = now_s;
        }
        self.current += 1;
    }

    fn is_high(&self) -> bool {
        self.current.max(self.previous) > HIGH_ACCEPT_RATE
    }
}

impl Worker {
    /// Chooses the worker for a plaintext connection that this worker has accepted.
    pub(super) fn choose_worker(&mut self) -> Assignment {
        self.accept_rate.count(self.now.uptime_s);
        let workers = &self.thread.server.workers;
        // Each worker enforces an equal share of `read_buf_mem_limit`, which assumes an equal share of connections.
        let may_be_uneven = workers.len() > 1 && self.partial_max == 0;
        let has_room = self.census.count(Condition::Provisional) < PROVISIONAL_COUNT_MAX;
        if may_be_uneven && has_room && self.accept_rate.is_high() {
            Assignment::provisional(self.thread.index)
        } else {
            Assignment::least_loaded(workers, self.thread.index)
        }
    }

    /// Gives a connection its final worker, if its assignment is provisional and it is long-lived or busy.
    #[inline(never)]
    pub(super) fn reassign_if_due(&mut self, key: usize) {
        let connection = &self.connections[key];
        let info = &connection.info;
        let age_s = self.now.uptime_s.saturating_sub(info.accepted.now_s);
        let is_due =
            age_s >= PROVISIONAL_AGE_MAX_S || info.requests.get() >= PROVISIONAL_REQUESTS_MAX;
        if !is_due || !connection.is_provisional() {
            return;
        }
        let server = Arc::clone(&self.thread.server);
        // Shutdown withdraws the listeners before it stops any worker. While they are held, the receiving worker
        // therefore still reads its mailbox.
        if let Some(_listeners) = server.listeners.get() {
            self.move_to_final_worker(key);
        }
    }

    /// Does nothing if the connection has its final worker, or cannot move now. The other workers must be running.
    pub(super) fn move_to_final_worker(&mut self, key: usize) {
        let connection = &mut self.connections[key];
        let is_closing = connection.registration.scheduling == Scheduling::Closing;
        if is_closing || !connection.is_provisional() || !connection.can_move() {
            return;
        }
        let server = Arc::clone(&self.thread.server);
        let worker = add_to_least_loaded(&server.workers, self.thread.index);
        connection.info.accepted.assignment.finalize(worker);
        self.census.update(connection);
        if worker == self.thread.index {
            return;
        }
        if let Err(reason) = self.inbox.disown(&connection.info) {
            return self.close(key, reason);
        }
        let connection = Box::new(self.remove_connection(key));
        let descriptor = connection.descriptor();
        if let Err(ThreadExited) = server.workers[worker].post(WorkerMessage::Move(connection)) {
            server.connection_table.remove(descriptor);
            server.connection_limit.release(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_loaded_worker_is_chosen_and_the_preferred_one_wins_a_tie() {
        let mailbox = |_| Mailbox::new(String::new()).unwrap().0;
        let workers: Vec<_> = (0..3).map(mailbox).collect();
        let choose = |preferred| Assignment::least_loaded(&workers, preferred).worker();
        assert_eq!([1, 1, 1, 2].map(choose), [1, 2, 0, 2]);
        workers[0].load_down();
        assert_eq!(choose(1), 0);
    }

    #[test]
    fn the_accept_rate_stays_high_until_a_second_has_few_connections() {
        let mut rate = AcceptRate::default();
        let mut is_high_after = |now_s, count| {
            (0..count).for_each(|_| rate.count(now_s));
            rate.is_high()
        };
        assert!(!is_high_after(5, HIGH_ACCEPT_RATE));
        assert!(is_high_after(5, 1));
        assert!(is_high_after(6, 1));
        assert!(!is_high_after(7, 1));
        assert!(is_high_after(7, HIGH_ACCEPT_RATE));
        assert!(!is_high_after(9, 1));
    }
}
