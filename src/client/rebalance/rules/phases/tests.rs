//! A rebalance ends even if it cannot keep up with the writes of clients.

use super::*;
use crate::client::rebalance::nodes::change_feed::Changes;
use crate::client::rebalance::rules::channel::ClusterRequest;
use crate::client::rebalance::rules::routes::Failover;
use crate::cluster::placement::{Client, PlacementRules};

/// The behaviour of a node and its change feed.
#[derive(Default)]
struct Load {
    /// The number of rounds in which the feed loses events.
    loss_count: u32,
    round_time: Duration,
    listing_time: Duration,
    /// The number of replies with items that a listing has.
    chunk_count: u32,
    /// The delay before a request to publish is executed.
    publish_delay: Duration,
}

fn run(
    mut load: Load,
    phase: impl AsyncFnOnce(&mut Rebalance<'_>) -> ClientResult<()>,
) -> Result<(), String> {
    let rules = PlacementRules {
        clients: vec![Client::Gomemcache],
        unhashed: Vec::new(),
    };
    let nodes = ["a||1".parse().unwrap()];
    let routes = Routes::new(&rules, &nodes, &nodes, Failover::default());
    let options = RebalanceOptions {
        refresh: Duration::ZERO,
        rate: None,
        unix_us: 0,
        lists: Vec::new(),
        reachable: vec![0],
        listed: vec![0],
        found: None,
    };
    let channel = RequestChannel::default();
    let mut rebalance = Rebalance::new(&channel, Arc::new(routes), Certainty::Named, options);
    let spend = |time| channel.now.set(channel.now.get() + time);
    let mut chunks_left = 0;
    let result = channel.drive(phase(&mut rebalance), |request| {
        assert!(channel.now.get().as_secs() < 7200, "it does not end");
        match request {
            ClusterRequest::Changes(_, reply) => {
                spend(load.round_time);
                reply.set(Changes {
                    incomplete: load.loss_count > 0,
                    ..Changes::default()
                });
                load.loss_count = load.loss_count.saturating_sub(1);
            }
            ClusterRequest::List(_, from, reply) => {
                if from != ListFrom::Cursor {
                    spend(load.listing_time);
                    chunks_left = load.chunk_count;
                }
                let item = ListedItem {
                    key: b"key".to_vec(),
                    ..ListedItem::default()
                };
                reply.set(Vec::from_iter((chunks_left > 0).then_some(item)));
                chunks_left = chunks_left.saturating_sub(1);
            }
            ClusterRequest::Publish(until, reply) => {
                spend(load.publish_delay);
                reply.set(match channel.now.get() < until {
                    true => PublishState::Done,
                    false => PublishState::NotStarted,
                });
            }
            ClusterRequest::CheckList(reply) => reply.set(()),
            _ => unreachable!("another request"),
        }
        Ok(())
    });
    result.map_err(|error| error.to_string())
}

/// Catches up with a change feed that loses events this many times. Each full resync outlasts the timeout.
fn drain_after_losses(loss_count: u32, is_published: bool) -> Result<(), String> {
    let load = Load {
        loss_count,
        listing_time: 2 * DRAIN_TIMEOUT,
        chunk_count: 1,
        ..Load::default()
    };
    run(load, async |rebalance| {
        rebalance.is_published = is_published;
        rebalance.drain_writes(None).await
    })
}

#[test]
fn one_long_resync_does_not_count_as_falling_behind() {
    let drain = |loss_count| {
        let load = Load {
            loss_count,
            listing_time: 9 * DRAIN_TIMEOUT,
            ..Load::default()
        };
        run(load, async |it| it.drain_writes(None).await)
    };
    assert!(drain(1).is_ok());
    assert!(drain(2).is_err());
}

#[test]
fn resyncs_end_if_the_feed_loses_events_during_each() {
    for is_published in [false, true] {
        let error = drain_after_losses(u32::MAX, is_published).unwrap_err();
        assert!(error.contains("fewer writes"), "{error}");
    }
    assert_eq!(drain_after_losses(4, true), Ok(()));
}

#[test]
fn a_scan_outlasts_a_burst_of_writes_but_not_a_lasting_overload() {
    let scan = |round_time, chunk_count| {
        let load = Load {
            round_time,
            chunk_count,
            ..Load::default()
        };
        run(load, async |it| it.sync_all(ListFrom::Start).await)
    };
    assert_eq!(scan(LAG_MAX / 2, 5000), Ok(()));
    assert_eq!(scan(10 * LAG_MAX, 30), Ok(()));
    let error = scan(10 * LAG_MAX, u32::MAX).unwrap_err();
    assert!(error.contains("fewer writes"), "{error}");
}

#[test]
fn a_resumed_rebalance_finishes_although_it_lags() {
    let load = Load {
        round_time: 2 * LAG_MAX,
        publish_delay: LAG_MAX / 2,
        ..Load::default()
    };
    let resumed = run(load, async |rebalance| {
        rebalance.is_published = true;
        rebalance.drain_writes(None).await?;
        rebalance.publish().await
    });
    assert_eq!(resumed, Ok(()));
}

#[test]
fn publishing_fails_if_it_can_never_start_in_time() {
    let load = Load {
        publish_delay: LAG_MAX,
        ..Load::default()
    };
    let error = run(load, async |it| it.publish().await).unwrap_err();
    assert!(error.contains("too slowly"), "{error}");
}
