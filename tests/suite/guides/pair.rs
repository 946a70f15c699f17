//! Shops with 10,000 logged-in users in front of a pair whose primary fails and returns.
//!
//! The shops are in `tests/clients/pair`. They run the client settings of `docs/high-availability.md`, and
//! the TLS settings of `docs/clients.md`. Each shop has three pages:
//!
//! * `/` updates the session of the cookie `session`, and replies `user NUMBER` or `anonymous`.
//! * `/login?first=A&end=B` creates the sessions of the users from A to B - 1, and replies with their number.
//! * `/count?first=A&end=B` replies how many of these users are still logged in.
//!
//! `deletes.rs` tests the guide's settings for the client libraries that have no shop.
//!
//! Unlike most tests, these assert durations, so they run one at a time. `--nocapture` shows their measurements.

mod deletes;
mod settings;
mod shop;
mod users;

use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use self::shop::{Framework, Shop};
use self::users::{ActiveUsers, History, Outcome};
use crate::cluster::pair::{Outage, Pair, Role};
use crate::support::Authority;

const ACTIVE_USERS: Range<usize> = 0..20;
const IDLE_USERS: Range<usize> = 20..10_000;

/// The time after a switch by which pages must succeed again.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(2);

/// Active users who may be logged out, or kept out by a session lock that a switch has left behind.
const AFFECTED_USERS_MAX: usize = 2;

/// How long the active users are observed after their pages must have recovered.
const OBSERVATION_TIME: Duration = Duration::from_secs(3);

static MACHINE: Mutex<()> = Mutex::new(());

/// PHP's pages can fail while HAProxy still tries to connect to a host that is cut off. HAProxy then delivers their
/// requests for the session lock to the standby, and these users have to wait until the lock expires.
fn recovery_time_max(framework: Framework, outage: Outage) -> Duration {
    match (framework, outage) {
        (Framework::Php | Framework::PhpWithDefaults, Outage::CutOff) => {
            RECOVERY_TIME_MAX + settings::php_lock_expiry()
        }
        _ => RECOVERY_TIME_MAX,
    }
}

/// Waits until HAProxy switches to a node, and returns the period after it in which the users were observed.
#[track_caller]
fn observe_switch(pair: &Pair, role: Role, recovery_max: Duration) -> Range<Instant> {
    pair.await_routing_to(role);
    let switched = Instant::now();
    std::thread::sleep(recovery_max + OBSERVATION_TIME);
    switched..Instant::now()
}

/// Numbers of active users.
#[derive(Debug)]
struct Affected {
    logged_out: usize,
    /// Users whose pages did not recover in time, among those who stayed logged in.
    late: usize,
}

/// Also prints what the active users have experienced.
fn count_affected(
    histories: &[History],
    periods: &[Range<Instant>; 2],
    recovery_max: Duration,
) -> Affected {
    let mut slowest = [Duration::ZERO; 2];
    let mut logged_out = 0;
    let mut late = 0;
    for history in histories {
        let mut is_late = false;
        for (period, slowest) in periods.iter().zip(&mut slowest) {
            match history.recovery_time(period) {
                Some(time) if time <= recovery_max => *slowest = time.max(*slowest),
                _ => is_late = true,
            }
        }
        if history.count(Outcome::LoggedOut) > 0 {
            logged_out += 1;
        } else if is_late {
            late += 1;
        } else {
            continue;
        }
        println!("after the failover, {}", history.timeline(periods[0].start));
    }
    let total = |outcome| -> usize { histories.iter().map(|user| user.count(outcome)).sum() };
    println!(
        "{} pages served, {} failed; {logged_out} users logged out, {late} others late; \
         pages recovered {slowest:.2?} after failover and failback",
        total(Outcome::Served),
        total(Outcome::Failed),
    );
    Affected { logged_out, late }
}

fn is_within_limit(affected: &Affected) -> bool {
    affected.logged_out + affected.late <= AFFECTED_USERS_MAX
}

/// Checks that no idle user is logged out, and that the effect on the active users is as expected.
fn lose_the_primary(framework: Framework, outage: Outage, is_expected: fn(&Affected) -> bool) {
    let _exclusive = MACHINE.lock().unwrap_or_else(PoisonError::into_inner);
    let authority = Authority::new();
    let Some(mut pair) = Pair::prepare_for(outage, &[]) else {
        return;
    };
    if framework == Framework::DalliWithTlsAndPassword {
        pair.secure(&authority);
    }
    pair.start_nodes();
    pair.start_haproxy();
    let shop = Shop::start(framework, pair.endpoint(), &authority);
    let logs = |pair: &Pair| format!("{}shop:\n{}", pair.logs(), shop.log());
    let logged_in = shop.for_users("/login", 0..IDLE_USERS.end);
    assert_eq!(logged_in, IDLE_USERS.end, "{}", logs(&pair));
    let active_users = ActiveUsers::start(shop.address, ACTIVE_USERS);
    std::thread::sleep(Duration::from_secs(1));

    let recovery_max = recovery_time_max(framework, outage);
    let begun = Instant::now();
    pair.begin_outage(Role::Primary, outage);
    let failover = observe_switch(&pair, Role::Standby, recovery_max);
    let idle_on_standby = shop.for_users("/count", IDLE_USERS);
    let ended = Instant::now();
    pair.end_outage(Role::Primary, outage);
    let failback = observe_switch(&pair, Role::Primary, recovery_max);
    let histories = active_users.finish();
    let idle_on_primary = shop.for_users("/count", IDLE_USERS);

    println!(
        "{framework:?}, {outage:?}: failover after {:.2?}, return {:.2?} later, failback after {:.2?}; {} failovers",
        failover.start - begun,
        ended - failover.start,
        failback.start - ended,
        pair.failover_count()
    );
    let affected = count_affected(&histories, &[failover, failback], recovery_max);
    let idle = [idle_on_standby, idle_on_primary];
    assert_eq!(idle, [IDLE_USERS.len(); 2], "{}", logs(&pair));
    assert!(is_expected(&affected), "{affected:?}\n{}", logs(&pair));
}

macro_rules! outage_tests {
    ($($module:ident: $framework:ident),+) => {$(
        mod $module {
            use super::{Framework, Outage, is_within_limit, lose_the_primary};

            #[test]
            #[ignore = "installs packages: make test-frameworks"]
            fn users_stay_logged_in_when_the_primary_is_killed() {
                lose_the_primary(Framework::$framework, Outage::Killed, is_within_limit);
            }

            #[test]
            #[ignore = "installs packages: make test-frameworks"]
            fn users_stay_logged_in_when_the_primary_is_frozen() {
                lose_the_primary(Framework::$framework, Outage::Frozen, is_within_limit);
            }

            #[test]
            #[ignore = "installs packages: make test-frameworks"]
            fn users_stay_logged_in_when_the_primary_is_cut_off() {
                lose_the_primary(Framework::$framework, Outage::CutOff, is_within_limit);
            }
        }
    )+};
}

outage_tests!(php: Php, django: DjangoWithRetries, dalli: Dalli, dalli_with_tls: DalliWithTlsAndPassword);

/// Django takes a failed read for a missing session.
#[test]
#[ignore = "installs packages: make test-frameworks"]
fn djangos_own_backend_logs_out_the_users_who_wait_for_a_frozen_primary() {
    lose_the_primary(Framework::Django, Outage::Frozen, |affected| {
        affected.logged_out > AFFECTED_USERS_MAX && affected.late == 0
    });
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn phps_default_lock_expiry_locks_out_the_users_of_a_primary_that_is_cut_off() {
    lose_the_primary(Framework::PhpWithDefaults, Outage::CutOff, |affected| {
        affected.late > AFFECTED_USERS_MAX
    });
}
