//! More writes than the dirty set of the primary holds.

use std::ops::Range;

use rustix::process::Signal;

use super::{Pair, Role};
use crate::support::cli::larder;
use crate::support::{Client, Server};

/// The dirty set holds fewer than 15,000 such keys.
fn key(number: usize) -> String {
    format!("{number:0240}")
}

fn store(client: &mut Client, numbers: Range<usize>, value: &str) {
    for number in numbers {
        client.send(format!("set {} 0 0 1 noreply\r\n{value}\r\n", key(number)));
    }
    client.sync();
}

#[test]
fn a_stalled_standby_catches_up_without_a_resync() {
    let pair = Pair::start(&[]);
    let count = |name| pair.stat(Role::Primary, name).parse::<u64>().unwrap();
    let mut primary = pair.connect(Role::Primary);
    store(&mut primary, 0..10_000, "1");
    pair.await_stat(Role::Standby, "pair_replicas", "10000");
    pair.await_stat(Role::Primary, "pair_waiting", "0");
    pair.await_current();
    let (resyncs, sent) = (count("pair_resyncs"), count("pair_sent"));
    let address = pair.address(Role::Primary).to_string();
    let empty = Server::start(&[]);
    let archive = larder(&empty.address().to_string(), &["dump"], b"").stdout;

    pair.server(Role::Standby).pause();
    store(&mut primary, 10_000..30_000, "1");
    store(&mut primary, 0..100, "2");
    assert_eq!(pair.stat(Role::Primary, "pair_overflowed"), "yes");
    let load = larder(&address, &["load"], &archive);
    let warning = String::from_utf8_lossy(&load.stderr);
    assert!(load.status.success(), "{warning}");
    assert!(warning.contains("does not have all of these"), "{warning}");

    pair.server(Role::Standby).signal(Signal::CONT);
    pair.await_stat(Role::Primary, "pair_overflowed", "no");
    pair.await_current();
    assert_eq!(count("pair_resyncs"), resyncs, "{}", pair.logs());
    // The stripes overflow one after the other, so the scan also counts some keys that were recorded.
    assert!((20_100..25_000).contains(&(count("pair_sent") - sent)));
    assert_eq!(pair.stat(Role::Standby, "pair_replicas"), "30000");
    let requests = (0..100).map(|number| format!("mg {} v\r\n", key(number)));
    let mut standby = pair.connect(Role::Standby);
    standby.ask_all(requests.map(|request| (request, "VA 1\r\n2\r\n".to_owned())));
}
