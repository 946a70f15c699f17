//! Tests of what is collected, from the requests of a client to the text of the diagnosis.

use super::health;
use super::recent::{Disclosure, recent};
use crate::config::Config;
use crate::diagnosis::{self, Diagnosis, Severity};
use crate::session::testing::{TestServer, packet};
use crate::stats::recent::RecentCounter::GetHits;

const ACQUIRE: &str = "add lock:jobs 0 0 1\r\nx\r\n";
const RELEASE: &str = "delete lock:jobs\r\n";

struct Site(TestServer);

impl Site {
    /// A server on which `lock:jobs` has been acquired and released without contention.
    fn with_lock_history() -> Self {
        let site = Self(TestServer::new(Config::default()));
        site.repeat(5, format!("{ACQUIRE}{RELEASE}"));
        site
    }

    /// Sends these requests once a second.
    fn repeat(&self, seconds: u32, requests: impl AsRef<[u8]>) {
        let shared = &self.0.shared;
        for _ in 0..seconds {
            self.0.client(1).send(requests.as_ref());
            self.0.advance(1);
            shared.record_at(self.0.context().now);
        }
    }

    fn diagnose(&self, keys: Keys) -> Option<Diagnosis> {
        let mut disclosure = Disclosure::TO_LOG;
        disclosure.keys = keys == Keys::Shown;
        let metrics = health::metrics_for(&self.0.shared, self.0.context().now, disclosure);
        let mut diagnoses = diagnosis::examine(&metrics).into_iter();
        diagnoses.find(|it| it.subject == "contention")
    }

    #[track_caller]
    fn expect(&self, severity: Severity, words: &[&str]) {
        let diagnosis = self.diagnose(Keys::Shown).unwrap();
        let text = format!("{} {}", diagnosis.seen, diagnosis.fix.text);
        assert_eq!(diagnosis.severity, severity, "{text}");
        assert!(words.iter().all(|word| text.contains(word)), "{text}");
    }

    #[track_caller]
    fn expect_nothing(&self) {
        assert_eq!(self.diagnose(Keys::Shown).map(|it| it.seen), None);
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Keys {
    Shown,
    Hidden,
}

#[test]
fn a_stuck_lock_is_a_warning_in_every_protocol_until_it_is_deleted() {
    let binary = packet(0x02, &[0; 8], b"lock:jobs", b"x");
    for add in [ACQUIRE.as_bytes(), b"ms lock:jobs 1 ME\r\nx\r\n", &binary] {
        let site = Site::with_lock_history();
        site.repeat(30, add);
        site.expect_nothing();
        site.repeat(20, add);
        let words = ["`lock:jobs`", "48s", "no TTL", "49 add", "larder delete"];
        site.expect(Severity::Warning, &words);
        let hidden = site.diagnose(Keys::Hidden).unwrap();
        assert!(!format!("{hidden:?}").contains("jobs"), "{hidden:?}");
        site.repeat(2, format!("get lock:jobs\r\n{ACQUIRE}"));
        site.expect(Severity::Warning, &["`lock:jobs`"]);
        site.repeat(1, RELEASE);
        site.expect_nothing();
    }
}

#[test]
fn a_stuck_lock_with_a_ttl_is_a_warning_unless_it_expires_soon() {
    let site = Site::with_lock_history();
    let add = "add lock:jobs 0 170 1\r\nx\r\n";
    site.repeat(50, add);
    site.expect(Severity::Warning, &["expires only in 2m", "shorter TTL"]);
    site.repeat(70, add);
    site.expect_nothing();
}

#[test]
fn the_warning_ends_when_clients_stop_trying() {
    let site = Site::with_lock_history();
    site.repeat(50, ACQUIRE);
    site.expect(Severity::Warning, &["`lock:jobs`"]);
    site.repeat(181, "");
    site.expect_nothing();
}

#[test]
fn duplicate_ids_do_not_hide_a_stuck_lock() {
    let site = Site::with_lock_history();
    for second in 0..50 {
        let add = |id| format!("add id:{second}:{id} 0 0 1\r\nx\r\n").repeat(2);
        site.repeat(1, (0..20).map(add).collect::<String>() + ACQUIRE);
    }
    site.expect(Severity::Warning, &["`lock:jobs`"]);
}

#[test]
fn a_key_that_was_never_released_is_at_most_a_note() {
    let site = Site::with_lock_history();
    site.repeat(60, "add seen:1 0 3600 1\r\nx\r\n");
    site.expect_nothing();
    site.repeat(60, "add migrated 0 0 1\r\nx\r\n");
    site.expect(Severity::Note, &["`migrated`", "if the key is a lock"]);
}

#[test]
fn counters_values_leases_and_locks_that_change_hands_are_healthy() {
    for requests in [
        "add lock:jobs 0 0 1\r\n0\r\nincr lock:jobs 1\r\n".to_owned(),
        format!("{ACQUIRE}get lock:jobs\r\n"),
        format!("{ACQUIRE}touch lock:jobs 600\r\n"),
        format!("{RELEASE}{ACQUIRE}{ACQUIRE}"),
    ] {
        let site = Site::with_lock_history();
        site.repeat(60, requests);
        site.expect_nothing();
    }
}

#[test]
fn a_lock_that_is_usually_held_for_long_is_stuck_only_much_later() {
    let site = Site(TestServer::new(Config::default()));
    for _ in 0..4 {
        site.repeat(100, ACQUIRE);
        site.repeat(1, RELEASE);
    }
    site.repeat(150, ACQUIRE);
    site.expect_nothing();
    site.repeat(150, ACQUIRE);
    site.expect(Severity::Warning, &["`lock:jobs`"]);
}

#[test]
fn a_stampede_is_found_on_a_key_of_any_length() {
    for size in [13, 117, 250] {
        let site = Site(TestServer::new(Config::default()));
        let key = "k".repeat(size);
        let get = format!("mg {key}\r\n");
        for _ in 0..3 {
            site.repeat(1, format!("md {key}\r\n{}", get.repeat(40)));
            site.repeat(1, format!("ms {key} 1\r\nx\r\n{}", get.repeat(400)));
        }
        site.expect(Severity::Warning, &[&format!("cache stampede on `{key}`")]);
    }
}

#[test]
fn recent_counts_are_exact_beside_concurrent_reports_and_across_a_reset() {
    let server = TestServer::new(Config::default());
    let shared = &server.shared;
    let now = server.context().now;
    let counters = shared.registry.worker(0);
    let hits = || recent(shared, now).events[GetHits].recent;
    std::thread::scope(|scope| {
        let recorder = scope.spawn(|| (0..300).for_each(|_| drop(shared.record_at(now))));
        scope.spawn(|| (0..300).for_each(|_| assert!(hits() <= counters.get_hits.get())));
        while !recorder.is_finished() {
            counters.get_hits.add(1);
        }
    });
    let total = counters.get_hits.get();
    assert_eq!(hits(), total);
    shared.reset_stats(now);
    counters.get_hits.add(total + 5);
    assert_eq!(hits(), 2 * total + 5);
}
