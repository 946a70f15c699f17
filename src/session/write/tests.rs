//! Tests of the prefix filter, and of what a write costs a key that no rule covers. The notification of writes from
//! other nodes is tested in `session/replication/tests/`.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use proptest::prelude::*;

use super::prefix_filter::PrefixFilter;
use crate::config::Config;
use crate::session::testing::TestServer;

fn filter(prefixes: &[&[u8]]) -> PrefixFilter {
    let filter = PrefixFilter::default();
    filter.set(prefixes.iter().copied());
    filter
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_filter_matches_every_key_that_starts_with_a_prefix(
        prefixes in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..8),
        rest in prop::collection::vec(any::<u8>(), 0..20),
    ) {
        let prefixes: Vec<&[u8]> = prefixes.iter().map(Vec::as_slice).collect();
        let filter = filter(&prefixes);
        for prefix in prefixes {
            prop_assert!(filter.may_match(&[prefix, &rest].concat()));
        }
    }
}

#[test]
fn the_filter_rules_out_most_other_prefixes_of_the_same_namespace() {
    assert!(!filter(&[]).may_match(b"page:1"));
    let filter = filter(&[b"shop_production:session:", b"shop_production:page:"]);
    assert!(!filter.may_match(b"shop_production:"));
    let keys = (0..1000).map(|number| format!("shop_production:k{number:03}:1"));
    let matches = keys.filter(|key| filter.may_match(key.as_bytes())).count();
    assert!(matches < 100, "{matches} of 1000");
}

#[test]
fn writes_that_no_wait_rule_covers_do_not_take_the_mutex_of_the_miss_locks() {
    let mut config = Config::default();
    config.wait.set(b"page:", 500).unwrap();
    let server = TestServer::new(config);
    let (sender, done) = mpsc::channel();
    thread::scope(|scope| {
        let _locks = server.shared.miss_wait.locks.lock();
        scope.spawn(|| {
            let mut client = server.client(1);
            // The second key passes the filter, which sees only the last four bytes of the prefix.
            for key in ["user:1", "wage:1"] {
                client.expect_reply(&format!("set {key} 0 0 1\r\n1\r\n"), "STORED\r\n");
                client.expect_reply(&format!("incr {key} 1\r\n"), "2\r\n");
            }
            sender.send(()).unwrap();
        });
        done.recv_timeout(Duration::from_mins(1)).unwrap();
    });
}
