//! Outages of either node, as an application behind HAProxy sees them. `make soak` runs all tests but the first.

use std::ops::Range;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::application::{Application, Reader, batches, set_requests};
use super::{Outage, Pair, Role};
use crate::support::third_party::needs;

const SESSIONS: Range<usize> = 0..10_000;

/// Long enough for the other node to give up on its peer.
const OUTAGE_DURATION: Duration = Duration::from_secs(6);

/// Starts a pair and HAProxy, with version 1 of the sessions on both nodes.
#[track_caller]
pub(super) fn start_with(sessions: Range<usize>, outage: Outage, flags: &[&str]) -> Option<Pair> {
    let mut pair = match outage {
        Outage::CutOff => Pair::require_network(flags)?,
        Outage::Killed | Outage::Frozen => Pair::prepare_on_network(flags),
    };
    start_all(&mut pair, sessions);
    Some(pair)
}

/// Like [`start_with`], for a pair that has been prepared.
#[track_caller]
pub(crate) fn start_all(pair: &mut Pair, sessions: Range<usize>) {
    pair.start_nodes();
    Application::on_node(pair, Role::Primary).write(sessions, 1);
    pair.await_current();
    pair.start_haproxy();
}

#[track_caller]
pub(super) fn assert_has_all(pair: &Pair, role: Role, sessions: Range<usize>, version: u32) {
    let reads = Application::on_node(pair, role).read(sessions, version);
    assert!(reads.are_all_hits(), "{role:?}: {reads:?}\n{}", pair.logs());
}

#[test]
fn sessions_survive_a_failover_and_a_failback() {
    needs!("haproxy");
    let mut pair = start_with(0..300, Outage::Killed, &[]).expect("a pair");
    let mut application = Application::new(pair.endpoint());
    assert_eq!(application.read(0..300, 1).hits, 300);

    pair.stop(Role::Primary, Signal::KILL);
    pair.await_routing_to(Role::Standby);
    assert_eq!(application.read(0..300, 1).hits, 300, "{}", pair.logs());
    application.write(100..200, 2);
    application.delete(200..300);

    pair.start_node(Role::Primary, &[]);
    pair.await_current();
    pair.await_routing_to(Role::Primary);
    // The direct reads prove the failback even if HAProxy fails over again on a busy machine.
    for mut application in [application, Application::new(pair.address(Role::Primary))] {
        assert_eq!(application.read(0..100, 1).hits, 100, "{}", pair.logs());
        assert_eq!(application.read(100..200, 2).hits, 100, "{}", pair.logs());
        assert_eq!(application.read(200..300, 1).misses, 100, "{}", pair.logs());
    }
}

fn lose_the_primary(outage: Outage) {
    needs!("haproxy");
    let [idle, changed, deleted] = [0..6000, 6000..9000, 9000..SESSIONS.end];
    let Some(mut pair) = start_with(SESSIONS, outage, &[]) else {
        return;
    };
    let mut application = Application::new(pair.endpoint());
    let idle_reader = Reader::start(pair.endpoint(), idle.clone(), 1);
    // Until its first health check has passed, HAProxy fails over after one failed check instead of two.
    std::thread::sleep(Duration::from_secs(1));

    let begun = Instant::now();
    pair.begin_outage(Role::Primary, outage);
    pair.await_routing_to(Role::Standby);
    println!("{outage:?}: failover after {:.2?}", begun.elapsed());
    application.write(changed.clone(), 2);
    application.delete(deleted.clone());
    let changed_reader = Reader::start(pair.endpoint(), changed.clone(), 2);
    let deleted_reader = Reader::start(pair.endpoint(), deleted.clone(), 1);
    std::thread::sleep(OUTAGE_DURATION);

    let ended = Instant::now();
    pair.end_outage(Role::Primary, outage);
    pair.await_routing_to(Role::Primary);
    println!("{outage:?}: failback after {:.2?}", ended.elapsed());
    assert_has_all(&pair, Role::Primary, changed, 2);
    assert_has_all(&pair, Role::Primary, idle, 1);
    let missing = application.read(deleted.clone(), 1).misses;
    assert_eq!(missing, deleted.len(), "{}", pair.logs());
    assert!(idle_reader.finish().are_all_hits(), "{}", pair.logs());
    assert!(changed_reader.finish().are_all_hits(), "{}", pair.logs());
    assert_eq!(deleted_reader.finish().hits, 0, "{}", pair.logs());
}

#[test]
#[ignore = "make soak"]
fn the_primary_is_killed_and_returns() {
    lose_the_primary(Outage::Killed);
}

#[test]
#[ignore = "make soak"]
fn the_primary_is_frozen_and_returns() {
    lose_the_primary(Outage::Frozen);
}

#[test]
#[ignore = "make soak"]
fn the_primary_is_cut_off_and_returns() {
    lose_the_primary(Outage::CutOff);
}

fn lose_the_standby(outage: Outage) {
    needs!("haproxy");
    let Some(mut pair) = start_with(SESSIONS, outage, &[]) else {
        return;
    };
    let mut application = Application::new(pair.endpoint());
    let mut version = 1;
    let mut keep_working = |pair: &Pair| {
        let begun = Instant::now();
        while begun.elapsed() < OUTAGE_DURATION {
            version += 1;
            for batch in batches(SESSIONS) {
                application.write(batch.clone(), version);
                assert!(application.read(batch, version).are_all_hits());
                assert!(pair.is_ready(Role::Primary), "{}", pair.logs());
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    };
    pair.begin_outage(Role::Standby, outage);
    keep_working(&pair);
    pair.end_outage(Role::Standby, outage);
    keep_working(&pair);
    println!("{outage:?}: longest wait {:.2?}", application.longest_wait);
    assert_eq!(application.failure_count, 0, "{}", pair.logs());
    assert_eq!(pair.failover_count(), 0, "{}", pair.logs());

    pair.await_current();
    pair.stop(Role::Primary, Signal::KILL);
    assert_has_all(&pair, Role::Standby, SESSIONS, version);
}

#[test]
#[ignore = "make soak"]
fn no_request_fails_while_the_standby_is_killed() {
    lose_the_standby(Outage::Killed);
}

#[test]
#[ignore = "make soak"]
fn no_request_fails_while_the_standby_is_frozen() {
    lose_the_standby(Outage::Frozen);
}

#[test]
#[ignore = "make soak"]
fn no_request_fails_while_the_standby_is_cut_off() {
    lose_the_standby(Outage::CutOff);
}

/// Writes sessions until the first failure. The last batch is therefore in flight when the primary fails, and the
/// primary may still find it in its socket when it returns.
fn write_until_failure(mut application: Application, sessions: Range<usize>) {
    for batch in batches(sessions).cycle() {
        if application.try_exchange(&set_requests(batch, 1)).is_none() {
            return;
        }
    }
}

fn flush_without_the_primary(outage: Outage) {
    const WRITER_COUNT: usize = 4;
    needs!("haproxy");
    let later = SESSIONS.end..SESSIONS.end + 1000;
    let Some(mut pair) = start_with(SESSIONS, outage, &[]) else {
        return;
    };
    let writers = [(); WRITER_COUNT].map(|()| {
        let application = Application::new(pair.endpoint());
        std::thread::spawn(move || write_until_failure(application, SESSIONS))
    });
    let mut primary = pair.connect(Role::Primary);
    primary.await_stat("cmd_set", |count| count > 5 * SESSIONS.end as u64);
    pair.begin_outage(Role::Primary, outage);
    for writer in writers {
        writer.join().expect("a writer");
    }

    let mut deploy = Application::new(pair.endpoint());
    assert_eq!(deploy.exchange("flush_all\r\n"), ["OK"]);
    deploy.write(later.clone(), 2);
    let reader = Reader::start(pair.endpoint(), SESSIONS, 1);
    std::thread::sleep(OUTAGE_DURATION);
    pair.end_outage(Role::Primary, outage);
    pair.await_routing_to(Role::Primary);
    assert_eq!(deploy.read(SESSIONS, 1).hits, 0, "{}", pair.logs());
    pair.await_current();
    assert_eq!(reader.finish().hits, 0, "{}", pair.logs());
    for role in Role::BOTH {
        let reads = Application::new(pair.address(role)).read(SESSIONS, 1);
        assert_eq!(reads.misses, SESSIONS.len(), "{role:?}: {}", pair.logs());
        assert_has_all(&pair, role, later.clone(), 2);
    }
}

#[test]
#[ignore = "make soak"]
fn no_flushed_value_returns_with_a_primary_that_was_frozen() {
    flush_without_the_primary(Outage::Frozen);
}

#[test]
#[ignore = "make soak"]
fn no_flushed_value_returns_with_a_primary_that_was_cut_off() {
    flush_without_the_primary(Outage::CutOff);
}
