//! Miss locks: two clients compute a missing value, and the others wait for it (`--wait`).
//!
//! ```text
//!   get of a missing key    fewer than two clients compute it   -> miss: this client computes the value, too
//!                           two others compute it               -> wait
//!   the value is stored                                         -> its waiters get it
//!   the lock expires                                            -> two waiters compute, the others wait once more
//!   it expires again, or the value is rejected                  -> no client waits for this key until it is stored
//! ```
//!
//! This file is a pure state machine, without a clock or sockets. `mod.rs` applies it to requests.
//!
//! **No deadlocks:** a waiting request takes no locks, and a client never waits for one that is waiting for it.

use std::collections::{BTreeSet, HashMap};
use std::task::Waker;

use ahash::RandomState;
use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::session::write::prefix_filter::PrefixFilter;
use crate::store::{ComputingClients, KeyHash, PrefixTimes};

/// Maximum number of miss locks. Beyond it, values are computed without a lock.
const LOCK_COUNT_MAX: usize = 1 << 16;

/// Maximum number of waiting clients. It is capped at half the connection limit, so that the clients computing the
/// values can still connect.
const WAITER_COUNT_MAX: usize = 1 << 14;

/// Maximum number of times that a get waits before it is answered regardless.
const WAIT_COUNT_MAX: u8 = 2;

/// Maximum number of clients that deadlock detection visits. A longer chain is treated as a deadlock.
const DEADLOCK_SEARCH_MAX: usize = 64;

/// Clients stop waiting for the keys of a prefix if most of its locks end without a stored value. That decision needs
/// at least `FUTILITY_SAMPLE_MIN` released locks. At `FUTILITY_SAMPLE_MAX` the counts are halved, so that older locks
/// weigh less.
const FUTILITY_SAMPLE_MIN: u32 = 32;
const FUTILITY_SAMPLE_MAX: u32 = 1024;

/// Maximum number of keys remembered as not having been stored. When the table is full, it is cleared.
const UNSTORED_COUNT_MAX: usize = 1 << 12;

/// Unique connection ID, never reused.
pub(crate) type ClientNumber = u64;

/// A get of one or more keys.
#[derive(Clone, Copy)]
pub(crate) struct MissedGet<'a> {
    pub(crate) client: ClientNumber,
    pub(crate) waker: &'a dyn Fn() -> Waker,
    /// The missing keys, each with the index of its rule.
    pub(crate) missing: &'a [(KeyHash, usize)],
    pub(crate) may_compute: bool,
    pub(crate) may_wait: bool,
    /// How many times this get has already waited.
    pub(crate) waits: u8,
}

/// What happens to a get.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Decision {
    /// The get is answered now, with hits or misses.
    Answer,
    Wait,
}

#[derive(Debug)]
struct MissLock {
    computing: ComputingClients,
    rule: usize,
    expires_ms: u64,
    waiters: BTreeSet<ClientNumber>,
}

#[derive(Debug)]
struct Waiter {
    waker: Waker,
    /// The keys that this client is waiting for.
    awaited: Vec<KeyHash>,
}

/// Counts the released locks of one prefix.
#[derive(Clone, Copy, Debug, Default)]
struct PrefixLocks {
    ended: u32,
    /// How many of these locks were released because the value was stored.
    stored: u32,
}

impl PrefixLocks {
    fn count_end(&mut self, is_stored: bool) {
        self.ended += 1;
        self.stored += u32::from(is_stored);
        if self.ended == FUTILITY_SAMPLE_MAX {
            (self.ended, self.stored) = (self.ended / 2, self.stored / 2);
        }
    }

    /// True if waiting is pointless, because most missing values are not stored before their lock expires.
    fn is_futile(&self) -> bool {
        self.ended >= FUTILITY_SAMPLE_MIN && self.stored * 2 < self.ended
    }
}

/// Counters for `stats`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct MissLockCounts {
    /// Gets that waited and then found all their values.
    pub(crate) wait_hits: u64,
    /// Gets that waited and still had a miss.
    pub(crate) wait_misses: u64,
    /// Gets that did not wait because too many clients were already waiting.
    pub(crate) wait_refused: u64,
    /// Clients that are currently waiting.
    pub(crate) waiting_clients: u64,
    /// Prefixes for which waiting is suspended, because their missing values are rarely stored in time.
    pub(crate) wait_futile_prefixes: u64,
}

/// The locks of all clients.
#[derive(Debug, Default)]
pub struct MissWait {
    pub(in crate::session) locks: Mutex<MissLocks>,
    /// The same rules as in `locks`, readable without taking the mutex.
    pub(in crate::session) rules: ArcSwap<PrefixTimes>,
    /// Rules out most keys that match no rule, more cheaply than `rules` does.
    pub(in crate::session) filter: PrefixFilter,
}

#[derive(Debug, Default)]
pub(crate) struct MissLocks {
    rules: PrefixTimes,
    waiter_count_max: usize,
    /// Indexed by rule.
    prefixes: Vec<PrefixLocks>,
    locks: HashMap<KeyHash, MissLock, RandomState>,
    /// The locks, ordered by expiry time.
    ends: BTreeSet<(u64, KeyHash)>,
    waiters: HashMap<ClientNumber, Waiter, RandomState>,
    /// For each key, how many times its lock was released without a value being stored.
    unstored: HashMap<KeyHash, u8, RandomState>,
    counts: MissLockCounts,
    /// Clients that must be woken to retry their request.
    woken: Vec<Waker>,
}

impl MissLocks {
    /// Replaces the rules, which releases all locks and wakes all waiters.
    pub(crate) fn set_rules(&mut self, rules: PrefixTimes, conn_limit: u32) {
        let waiters = std::mem::take(&mut self.waiters);
        *self = Self {
            waiter_count_max: WAITER_COUNT_MAX.min(conn_limit as usize / 2),
            prefixes: vec![PrefixLocks::default(); rules.rules().len()],
            rules,
            counts: self.counts,
            woken: waiters.into_values().map(|waiter| waiter.waker).collect(),
            ..Self::default()
        };
    }

    pub(crate) fn rules(&self) -> &PrefixTimes {
        &self.rules
    }

    /// Decides whether a get must wait for its missing keys. A waiting client retries once
    /// [`Self::take_woken`] has returned its waker, or earlier. Every retry must call this function, even if no key is
    /// missing any more, because the call also removes the client from the waiters.
    pub(crate) fn get(&mut self, get: &MissedGet<'_>, now_ms: u64) -> Decision {
        self.expire_locks(now_ms);
        self.leave(get.client);
        let locks = || {
            get.missing
                .iter()
                .filter_map(|(key, _)| Some((*key, self.locks.get(key)?)))
        };
        let computes = locks().any(|(_, lock)| lock.computing.contains(get.client));
        let awaited = locks()
            .filter(|(_, lock)| lock.computing.is_full() && !self.prefixes[lock.rule].is_futile());
        let awaited: Vec<KeyHash> = awaited.map(|(key, _)| key).collect();
        let mut must_wait = get.may_wait
            && !computes
            && !awaited.is_empty()
            && get.waits < WAIT_COUNT_MAX
            && !self.would_deadlock(get.client, &awaited);
        if must_wait && self.waiters.len() >= self.waiter_count_max {
            self.counts.wait_refused += 1;
            must_wait = false;
        }
        if must_wait {
            for key in &awaited {
                if let Some(lock) = self.locks.get_mut(key) {
                    lock.waiters.insert(get.client);
                }
            }
            let waker = (get.waker)();
            self.waiters.insert(get.client, Waiter { waker, awaited });
            return Decision::Wait;
        }
        if get.may_compute {
            for (key, rule) in get.missing {
                self.lock(*key, *rule, get.client, now_ms);
            }
        }
        match (get.waits, get.missing) {
            (0, _) => {}
            (_, []) => self.counts.wait_hits += 1,
            _ => self.counts.wait_misses += 1,
        }
        Decision::Answer
    }

    /// Registers the client as computing the value, unless two clients already are. Each client that joins restarts the
    /// lock's timeout. No new lock is created if the table is full or the value is not expected to be stored.
    fn lock(&mut self, key: KeyHash, rule: usize, client: ClientNumber, now_ms: u64) {
        let is_new = !self.locks.contains_key(&key);
        if is_new && (self.locks.len() >= LOCK_COUNT_MAX || self.is_never_stored(key)) {
            return;
        }
        let lock = self.locks.entry(key).or_insert_with(|| MissLock {
            computing: ComputingClients::default(),
            rule,
            expires_ms: 0,
            waiters: BTreeSet::new(),
        });
        if !lock.computing.contains(client) && lock.computing.admit(client) {
            self.ends.remove(&(lock.expires_ms, key));
            lock.expires_ms = now_ms + u64::from(self.rules.rules()[rule].time);
            self.ends.insert((lock.expires_ms, key));
        }
    }

    /// Deadlock detection: true if a client computing one of `keys` is waiting for `client`, directly or transitively.
    fn would_deadlock(&self, client: ClientNumber, keys: &[KeyHash]) -> bool {
        let mut keys = keys.to_vec();
        let mut followed = Vec::new();
        while let Some(key) = keys.pop() {
            let lock = self.locks.get(&key);
            for computing in lock.iter().flat_map(|lock| lock.computing.iter()) {
                if computing == client || followed.len() == DEADLOCK_SEARCH_MAX {
                    return true;
                }
                if !followed.contains(&computing) {
                    followed.push(computing);
                    if let Some(waiter) = self.waiters.get(&computing) {
                        keys.extend(&waiter.awaited);
                    }
                }
            }
        }
        false
    }

    /// Releases the lock after a client has stored the value, or the server has rejected it.
    pub(crate) fn computed(&mut self, key: KeyHash, is_stored: bool) {
        match is_stored {
            true => _ = self.unstored.remove(&key),
            false => self.record_unstored(key, WAIT_COUNT_MAX),
        }
        if let Some(lock) = self.locks.remove(&key) {
            self.ends.remove(&(lock.expires_ms, key));
            self.end(key, lock, is_stored);
        }
    }

    /// Releases the locks that have expired.
    pub(crate) fn expire_locks(&mut self, now_ms: u64) {
        while let Some(&(expires_ms, key)) = self.ends.first()
            && expires_ms <= now_ms
        {
            self.ends.pop_first();
            let Some(lock) = self.locks.remove(&key) else {
                continue;
            };
            self.record_unstored(key, 1);
            self.end(key, lock, false);
        }
    }

    /// Wakes the waiters of a released lock: those with no other key to wait for, or all of them if the value was not
    /// stored.
    fn end(&mut self, key: KeyHash, lock: MissLock, is_stored: bool) {
        self.prefixes[lock.rule].count_end(is_stored);
        for client in lock.waiters {
            if let Some(waiter) = self.waiters.get_mut(&client) {
                waiter.awaited.retain(|awaited| *awaited != key);
                if !is_stored || waiter.awaited.is_empty() {
                    let waker = self.leave(client);
                    self.woken.extend(waker);
                }
            }
        }
    }

    fn record_unstored(&mut self, key: KeyHash, times: u8) {
        if self.unstored.len() >= UNSTORED_COUNT_MAX {
            self.unstored.clear();
        }
        let count = self.unstored.entry(key).or_default();
        *count = count.saturating_add(times);
    }

    /// True if the value is not expected to be stored: it was rejected, or two locks expired without it.
    fn is_never_stored(&self, key: KeyHash) -> bool {
        let times = self.unstored.get(&key);
        times.is_some_and(|times| *times >= WAIT_COUNT_MAX)
    }

    /// Removes the client from the waiters. The locks that it holds remain, even if it has disconnected, because many
    /// clients open a new connection for each request.
    pub(crate) fn leave(&mut self, client: ClientNumber) -> Option<Waker> {
        let waiter = self.waiters.remove(&client)?;
        for key in &waiter.awaited {
            if let Some(lock) = self.locks.get_mut(key) {
                lock.waiters.remove(&client);
            }
        }
        Some(waiter.waker)
    }

    pub(crate) fn take_woken(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.woken)
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.waiters.is_empty()
    }

    pub(crate) fn counts(&self) -> MissLockCounts {
        let futile = self.prefixes.iter().filter(|prefix| prefix.is_futile());
        MissLockCounts {
            waiting_clients: self.waiters.len() as u64,
            wait_futile_prefixes: futile.count() as u64,
            ..self.counts
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::task::Wake;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::store::{Store, testing};

    const LOCK_MS: u64 = 100;

    /// Records the ID of a client when it is woken.
    struct ClientBell(ClientNumber, Arc<Mutex<Vec<ClientNumber>>>);

    impl Wake for ClientBell {
        fn wake(self: Arc<Self>) {
            self.1.lock().push(self.0);
        }
    }

    /// Locks for keys that are single letters.
    struct LockTable {
        locks: MissLocks,
        store: Store,
        now_ms: u64,
        /// How often each client has waited for its get.
        waits: BTreeMap<ClientNumber, u8>,
        woken: Arc<Mutex<Vec<ClientNumber>>>,
    }

    impl LockTable {
        fn new() -> Self {
            Self::with_limit(10_000)
        }

        fn with_limit(conn_limit: u32) -> Self {
            let mut rules = PrefixTimes::default();
            for letter in b'a'..=b'h' {
                let time = u32::try_from(LOCK_MS).unwrap();
                rules.set(&[letter], time).unwrap();
            }
            let mut locks = MissLocks::default();
            locks.set_rules(rules, conn_limit);
            Self {
                locks,
                store: Store::new(&testing::config(1)).unwrap(),
                now_ms: 0,
                waits: BTreeMap::new(),
                woken: Arc::default(),
            }
        }

        fn hash(&self, key: char) -> KeyHash {
            self.store.hash(key.to_string().as_bytes())
        }

        /// True if the client waits.
        fn get(&mut self, client: u64, missing: &str) -> bool {
            let rule = |key: char| self.locks.rules().find(key.to_string().as_bytes());
            let missing = missing.chars().map(|key| (self.hash(key), rule(key)));
            let missing: Vec<_> = missing.map(|(hash, rule)| (hash, rule.unwrap())).collect();
            self.get_hashes(client, &missing)
        }

        fn get_hashes(&mut self, client: u64, missing: &[(KeyHash, usize)]) -> bool {
            let waits = self.waits.entry(client).or_default();
            let get = MissedGet {
                client,
                waker: &|| Arc::new(ClientBell(client, Arc::clone(&self.woken))).into(),
                missing,
                may_compute: true,
                may_wait: true,
                waits: *waits,
            };
            let must_wait = self.locks.get(&get, self.now_ms) == Decision::Wait;
            *waits = if must_wait { *waits + 1 } else { 0 };
            must_wait
        }

        /// Makes two clients compute these values.
        fn compute(&mut self, keys: &str) {
            assert!(!self.get(1001, keys) && !self.get(1002, keys));
        }

        /// Returns the clients that were woken.
        fn woken(&mut self) -> Vec<u64> {
            for waker in self.locks.take_woken() {
                waker.wake();
            }
            std::mem::take(&mut self.woken.lock())
        }

        fn store(&mut self, key: char) -> Vec<u64> {
            let hash = self.hash(key);
            self.locks.computed(hash, true);
            self.woken()
        }

        fn wait(&mut self, ms: u64) -> Vec<u64> {
            self.now_ms += ms;
            self.locks.expire_locks(self.now_ms);
            self.woken()
        }
    }

    #[test]
    fn two_clients_compute_and_the_others_get_their_value() {
        let mut table = LockTable::new();
        assert!(!table.get(1, "a") && !table.get(2, "a"));
        assert!(table.get(3, "a") && table.get(4, "a"));
        assert!(!table.get(1, "a"), "no client waits for itself");
        assert_eq!(table.store('a'), [3, 4]);
        assert!(!table.get(3, "") && !table.get(4, ""));
        let counts = table.locks.counts();
        assert_eq!(
            (counts.wait_hits, counts.wait_misses, counts.waiting_clients),
            (2, 0, 0)
        );
    }

    #[test]
    fn nobody_waits_for_a_value_whose_locks_have_ended_twice_until_it_is_stored() {
        let mut table = LockTable::new();
        table.compute("a");
        assert!(table.get(1, "a") && table.get(2, "a") && table.get(3, "a"));
        assert_eq!(table.wait(LOCK_MS - 1), [0_u64; 0]);
        assert_eq!(table.wait(1), [1, 2, 3]);
        assert!(!table.get(1, "a") && !table.get(2, "a"));
        assert!(table.get(3, "a"));
        assert_eq!(table.wait(LOCK_MS), [3]);
        assert_eq!(table.locks.counts().wait_misses, 2);
        assert!((1..10).all(|client| !table.get(client, "a")));
        table.compute("b");
        assert!(table.get(1, "b"), "another key");
        table.store('a');
        table.compute("a");
        assert!(table.get(2, "a"));
    }

    #[test]
    fn a_refused_value_ends_the_wait_and_the_next_ones() {
        let mut table = LockTable::new();
        table.compute("ab");
        assert!(table.get(1, "ab"));
        table.locks.computed(table.hash('a'), false);
        assert_eq!(table.woken(), [1]);
        assert!(!table.get(1, "a") && !table.get(2, "a") && !table.get(3, "a"));
    }

    #[test]
    fn a_list_waits_for_the_keys_of_others_before_it_computes_its_own() {
        let mut table = LockTable::new();
        table.compute("ab");
        assert!(table.get(1, "abc") && table.get(2, "bac"));
        assert_eq!(table.store('a'), [0_u64; 0]);
        assert_eq!(table.store('b'), [1, 2]);
        assert!(!table.get(1, "c") && !table.get(2, "c"));
        assert!(table.get(3, "c"));
    }

    #[test]
    fn many_keys_of_one_client_are_no_long_chain() {
        let mut table = LockTable::new();
        let numbers = 0..500_u32;
        let missing = numbers.map(|number| (table.store.hash(&number.to_le_bytes()), 0));
        let missing: Vec<_> = missing.collect();
        for client in [1, 2, 3, 4] {
            assert_eq!(table.get_hashes(client, &missing), client > 2);
        }
    }

    #[test]
    fn a_client_that_waits_again_and_again_takes_no_more_memory() {
        let mut table = LockTable::new();
        table.compute("a");
        for client in 2..100 {
            assert!(table.get(client, "a") && table.get(client, "a"));
            table.locks.leave(client);
        }
        let mut locks = table.locks.locks.values();
        assert!(locks.all(|lock| lock.waiters.is_empty()));
    }

    #[test]
    fn clients_do_not_wait_in_a_circle() {
        let mut table = LockTable::new();
        for (clients, key) in [([1, 11], "a"), ([2, 12], "b"), ([3, 13], "c")] {
            assert!(clients.iter().all(|client| !table.get(*client, key)));
        }
        // Each client needs the next client's value to compute its own.
        assert!(table.get(1, "b") && table.get(2, "c"));
        assert!(!table.get(3, "a"));
    }

    #[test]
    fn at_most_half_of_the_connections_wait() {
        let mut table = LockTable::with_limit(6);
        table.compute("a");
        assert!((1..=3).all(|client| table.get(client, "a")));
        assert!(!table.get(4, "a"));
        assert_eq!(table.locks.counts().wait_refused, 1);
        table.locks.leave(1);
        assert!(table.get(4, "a"));
    }

    #[test]
    fn a_prefix_whose_misses_are_not_stored_stops_waiting_until_they_are() {
        let mut table = LockTable::new();
        let keys = |from: u32| (from..from + FUTILITY_SAMPLE_MIN).map(u32::to_le_bytes);
        for key in keys(0) {
            let key = [(table.store.hash(&key), 0)];
            assert!(!table.get_hashes(1, &key));
            table.wait(LOCK_MS);
        }
        assert_eq!(table.locks.counts().wait_futile_prefixes, 1);
        let letters = table
            .locks
            .rules()
            .rules()
            .iter()
            .map(|rule| rule.prefix[0].into());
        let letters: Vec<String> = letters.map(|letter: char| letter.to_string()).collect();
        table.compute(&letters[..2].concat());
        assert!(!table.get(1, &letters[0]));
        assert!(table.get(1, &letters[1]), "another prefix");
        for key in keys(1000) {
            let hash = table.store.hash(&key);
            assert!(!table.get_hashes(2, &[(hash, 0)]));
            table.locks.computed(hash, true);
        }
        assert_eq!(table.locks.counts().wait_futile_prefixes, 0);
    }

    #[derive(Clone, Debug)]
    enum Event {
        /// A client requests the keys in this bit set.
        Get(u64, u8),
        Store(u8),
        DeleteAll,
        Disconnect(u64),
        Wait(u64),
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            5 => (1_u64..12, any::<u8>(), any::<u8>()).prop_map(|(client, a, b)| Event::Get(client, a & b)),
            2 => (0_u8..8).prop_map(Event::Store),
            1 => Just(Event::DeleteAll),
            1 => (1_u64..12).prop_map(Event::Disconnect),
            2 => (1_u64..30).prop_map(Event::Wait),
        ]
    }

    proptest! {
        /// The bound on the waiting time holds even if clients disconnect or never store the values that they compute.
        #[test]
        fn no_client_waits_longer_than_two_locks(events in vec(event(), 1..500)) {
            let mut table = LockTable::new();
            let mut stored = String::new();
            // The keys that each client requested, and when it started waiting.
            let mut waiting: BTreeMap<u64, (String, u64)> = BTreeMap::new();
            for event in events {
                let woken = match event {
                    Event::Get(client, bits) if !waiting.contains_key(&client) => {
                        let letters = ('a'..='h').enumerate();
                        let letters = letters.filter(|(bit, _)| bits & (1 << bit) != 0);
                        let keys = letters.map(|(_, key)| key).collect();
                        waiting.insert(client, (keys, table.now_ms));
                        vec![client]
                    }
                    Event::Get(..) => Vec::new(),
                    Event::Store(number) => {
                        let key = char::from(b'a' + number);
                        stored.push(key);
                        table.store(key)
                    }
                    Event::DeleteAll => {
                        stored.clear();
                        Vec::new()
                    }
                    Event::Disconnect(client) => {
                        table.locks.leave(client);
                        table.waits.remove(&client);
                        waiting.remove(&client);
                        Vec::new()
                    }
                    Event::Wait(ms) => table.wait(ms),
                };
                for client in woken {
                    if let Some((keys, _)) = waiting.get(&client) {
                        let missing = keys.chars().filter(|key| !stored.contains(*key));
                        if !table.get(client, &missing.collect::<String>()) {
                            waiting.remove(&client);
                        }
                    }
                }
                prop_assert_eq!(table.locks.waiters.len(), waiting.len());
                prop_assert_eq!(table.locks.locks.len(), table.locks.ends.len());
                for lock in table.locks.locks.values() {
                    prop_assert!(lock.waiters.iter().all(|client| waiting.contains_key(client)));
                }
                for (_, since_ms) in waiting.values() {
                    // In this test, locks expire up to 30 ms late.
                    prop_assert!(table.now_ms - since_ms < 2 * (LOCK_MS + 30));
                }
            }
        }
    }
}
