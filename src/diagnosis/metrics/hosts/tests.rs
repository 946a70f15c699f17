//! Tests of the table of hosts, mainly at its bounds.

use std::net::Ipv4Addr;

use super::*;

fn host(number: usize) -> Host {
    Host::Ip(Ipv4Addr::from(0x0a00_0000 + u32::try_from(number).unwrap()).into())
}

/// A connection with TLS that has sent its last request at `at_s`.
fn secured(requests: u64, at_s: u32) -> HostActivity {
    HostActivity {
        counts: IntervalCounts {
            requests,
            opened: 1,
            busiest_connection: (requests, 7),
        },
        request_s: Some(at_s),
        ..HostActivity::default()
    }
}

fn plain(requests: u64, at_s: u32) -> HostActivity {
    HostActivity {
        plaintext_request_s: Some(at_s),
        ..secured(requests, at_s)
    }
}

fn closed(connections: impl IntoIterator<Item = (Host, HostActivity)>) -> HostReading {
    let mut reading = HostReading::default();
    for (host, activity) in connections {
        reading.add_closed(host, activity);
    }
    reading
}

#[test]
fn closed_connections_and_datagrams_count_towards_the_shares() {
    let mut table = HostTable::default();
    table.record(closed([(host(66), plain(95, 1)); 9]));
    let mut reading = closed([(host(66), plain(95, 9))]);
    reading.add_open(host(2), plain(50, 9));
    let load = table.end_interval(reading, 0, 10, 10);
    assert_eq!(load.busiest, "10.0.0.66");
    assert_eq!((load.busiest_requests, load.requests), (950, 1000));
    let opener = table.top_opener.unwrap();
    assert_eq!((opener.host, opener.percent), (host(66), 90));

    let load = table.end_interval(closed([(host(2), plain(50, 19))]), 1000, 10, 20);
    assert_eq!(load.busiest, "10.0.0.2:7");
    assert_eq!((load.busiest_requests, load.requests), (50, 1000));
}

#[test]
fn a_crowd_with_tls_hides_neither_a_plaintext_host_nor_the_busiest() {
    let mut table = HostTable::default();
    let crowd = (0..5 * HOST_COUNT_MAX).map(|number| (host(number), secured(10, 9)));
    let mut reading = closed(crowd.chain([(host(9000), plain(1, 1))]));
    reading.add_open(host(9001), secured(10_000, 9));
    let load = table.end_interval(reading, 0, 10, 10);
    assert_eq!(load.busiest, "10.0.35.41:7");
    let hosts = table.report(10).hosts;
    assert_eq!(hosts.len(), HOST_COUNT_MAX);
    let requests: u64 = hosts.iter().map(|host| host.requests).sum();
    assert_eq!((requests, load.requests), (61_201, 61_201));
    let plaintext = table.plaintext(10);
    assert_eq!((plaintext.active, plaintext.has_overflow), (1, false));
    assert_eq!(plaintext.hosts[0].addr, "10.0.35.40");
}

#[test]
fn plaintext_hosts_beyond_the_bounds_remain_as_other() {
    let mut table = HostTable::default();
    let crowd = (0..2 * HOST_COUNT_MAX).map(|number| (host(number), plain(1, 1)));
    table.record(closed(crowd.chain([(host(9000), plain(1, 1000))])));
    assert_eq!(table.rows.len(), HOST_COUNT_MAX);
    let plaintext = table.plaintext(1002);
    assert_eq!((plaintext.active, plaintext.has_overflow), (1, true));
    let other = &plaintext.hosts[PLAINTEXT_ROW_COUNT_MAX..];
    assert_eq!((other.len(), &*other[0].addr), (1, "other"));
    assert_eq!(other[0].idle_s, 2);
    // Its next request gives the host a row, in place of one that has been quiet.
    table.record(closed([(host(9000), plain(1, 1003))]));
    assert_eq!(table.plaintext(1003).hosts[0].addr, "10.0.35.40");
}

#[test]
fn a_plaintext_host_is_remembered_for_a_day_or_while_it_is_connected() {
    let mut table = HostTable::default();
    table.record(closed([(host(1), plain(1, 0)), (host(2), secured(1, 0))]));
    let mut counts_at = |now_s| {
        let mut reading = HostReading::default();
        let idle = HostActivity {
            open: 1,
            plaintext_open: 1,
            ..plain(0, 0)
        };
        reading.add_open(host(3), idle);
        table.end_interval(reading, 0, 10, now_s);
        let plaintext = table.plaintext(now_s);
        (table.rows.len(), plaintext.active, plaintext.inactive)
    };
    assert_eq!(counts_at(PERIOD_S), (3, 2, 0));
    assert_eq!(counts_at(PLAINTEXT_MEMORY_S), (2, 1, 1));
    assert_eq!(counts_at(PLAINTEXT_MEMORY_S + 1), (1, 1, 0));
}
