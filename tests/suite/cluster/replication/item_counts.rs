//! The comparison of the item counts of a primary and its standby.

use super::set;
use crate::cluster::pair::{Pair, Role};
use crate::support::process::wait_until;
use crate::support::random::SeededRandom;

#[test]
fn both_nodes_notice_that_the_standby_has_evicted_most_replicas() {
    let mut pair = Pair::prepare(&[]);
    pair.start_node(Role::Standby, &["-m4"]);
    pair.start_node(Role::Primary, &["-m64"]);
    pair.await_current();
    let mut client = pair.connect(Role::Primary);
    let mut random = SeededRandom::from_seed(1);
    for number in 0..1000 {
        set(&mut client, &format!("k{number}"), &random.text(10_000));
    }
    for role in Role::BOTH {
        pair.await_stat(role, "member:primary:curr_items", "1000");
        let shortfall_s = || pair.stat(role, "pair_shortfall_s").parse().unwrap_or(0);
        assert!(wait_until(|| shortfall_s() > 1));
    }

    client.ask("flush_all\r\n", "OK\r\n");
    for role in Role::BOTH {
        pair.await_stat(role, "member:primary:curr_items", "0");
        pair.await_stat(role, "pair_shortfall_s", "");
    }
}
