//! An administrator restarts one node, and the other as soon as `systemctl` returns. `make soak` runs these tests.

use std::ops::Range;
use std::time::Instant;

use rustix::process::Signal;

use super::application::{Application, Reader};
use super::failover::assert_has_all;
use super::{Pair, Role};
use crate::support::Supervisor;
use crate::support::third_party::needs;

const SESSIONS: Range<usize> = 0..300_000;

fn restart_in_turn(order: [Role; 2]) {
    needs!("haproxy");
    let supervisors = Role::BOTH.map(|_| Supervisor::new());
    let mut pair = Pair::prepare_on_network(&["-m128"]);
    for role in [Role::Standby, Role::Primary] {
        pair.start_service(role, &supervisors[role as usize]);
    }
    pair.await_current();
    Application::new(pair.address(Role::Primary)).write(SESSIONS, 1);
    pair.start_haproxy();
    let reader = Reader::start(pair.endpoint(), SESSIONS, 1);

    let mut earlier_logs = String::new();
    for role in order {
        let begun = Instant::now();
        pair.stop(role, Signal::TERM);
        let shutdown = begun.elapsed();
        earlier_logs += &format!("earlier {}:\n{}", role.name(), pair.server(role).log());
        pair.start_service(role, &supervisors[role as usize]);
        let startup = begun.elapsed() - shutdown;
        println!("{role:?}: shutdown {shutdown:.2?}, startup {startup:.2?}");
    }

    pair.await_routing_to(Role::Primary);
    let reads = Application::new(pair.endpoint()).read(SESSIONS, 1);
    let logs = earlier_logs + &pair.logs();
    assert!(reads.are_all_hits(), "{reads:?}\n{logs}");
    assert!(reader.finish().are_all_hits(), "{logs}");
    pair.await_current();
    assert_has_all(&pair, Role::Standby, SESSIONS, 1);
}

#[test]
#[ignore = "make soak"]
fn restarting_the_primary_first_loses_no_session() {
    restart_in_turn([Role::Primary, Role::Standby]);
}

#[test]
#[ignore = "make soak"]
fn restarting_the_standby_first_loses_no_session() {
    restart_in_turn([Role::Standby, Role::Primary]);
}
