//! A simulation of replication between two nodes.
//!
//! Each client has its own view of which node is down. Nodes crash, shut down, restart from old files, evict items, are
//! flushed, and stall; after a stall they execute requests whose clients timed out long ago. The network partitions and
//! delays messages. `pair.rs` has the simulator, and `node.rs` a node's store.
//!
//! A failure prints its seed and an event trace. `src/client/rebalance/tests` covers replication during rebalancing.

pub(crate) mod node;
mod pair;

use larder_test_support::scale::chosen_seed;

use super::message::{LinkBatch, LinkPosition};
use super::{CopyReply, CopySafeguard};
use pair::{AGING, KEYS, LAG, NodePair, RECOVERY, owner_of};

/// How long each run has client traffic and faults, in milliseconds.
const HISTORY_TIME: u64 = 3000;

/// The number of runs. The code is frozen, so a small sample is enough to notice an accidental change.
const HISTORY_COUNT: u64 = 50;

/// The simulation must notice a disabled safeguard within this many runs.
const SAFEGUARD_HISTORY_COUNT: u64 = 500;

fn shown(batch: &LinkBatch, position: LinkPosition) -> String {
    let LinkPosition {
        history,
        number,
        answered,
    } = position;
    format!(
        "{}/{number}/{answered} {}",
        history % 1000,
        shown_batch(batch)
    )
}

fn shown_batch(batch: &LinkBatch) -> String {
    let changes = batch.changes.iter().map(|it| {
        (
            &it.key,
            it.item.as_ref(),
            if it.is_fresh { "fresh" } else { "change" },
        )
    });
    let all = changes.chain(
        batch
            .fills
            .iter()
            .map(|(key, item)| (key, Some(item), "fill")),
    );
    let words = all.map(|(key, item, kind)| {
        let value = item.map_or(&b"none"[..], |item| &item.value);
        format!("{kind} {}={}", key.escape_ascii(), value.escape_ascii())
    });
    let notices = [
        (batch.has_forgotten, "forgotten"),
        (batch.wants_all, "wants all"),
        (!batch.is_complete, "more"),
    ];
    let notices = notices
        .into_iter()
        .filter(|it| it.0)
        .map(|it| it.1.to_owned());
    format!("[{}]", words.chain(notices).collect::<Vec<_>>().join(", "))
}

fn shown_reply(reply: &CopyReply) -> String {
    match reply {
        CopyReply::Batch(batch) => shown_batch(batch),
        other => format!("{other:?}"),
    }
}

/// Two nodes with established replication links.
fn linked_pair(seed: u64, omitted: Option<CopySafeguard>) -> NodePair {
    let mut pair = NodePair::new(seed, omitted);
    pair.change_many_keys(None, owner_of);
    pair.pass(RECOVERY);
    pair
}

fn run_history(pair: &mut NodePair) -> Result<(), String> {
    let end = pair.now + HISTORY_TIME;
    let (pause_max, fault_count) = ([4, 20, 60][pair.below(3)], 1 + pair.random.below(12));
    while pair.now < end {
        let pause = 1 + pair.random.below(pause_max);
        pair.pass(pause);
        pair.client_step()?;
        if pair.random.below(HISTORY_TIME) < pause * fault_count {
            pair.fault();
        }
    }
    // If both nodes have restarted, they need fresh writes to verify again that the rule names the right client
    // library.
    pair.pass(2000);
    pair.change_many_keys(None, owner_of);
    pair.check_end()
}

#[test]
fn clients_read_no_old_values_whatever_fails() {
    let first = chosen_seed().unwrap_or(1);
    let mut hit_count = 0;
    for seed in first..first + HISTORY_COUNT {
        let mut pair = linked_pair(seed, None);
        if run_history(&mut pair).is_err() {
            let mut pair = linked_pair(seed, None);
            pair.story = Some(String::new());
            let error = run_history(&mut pair).unwrap_err();
            let story = pair.story.unwrap();
            let lines = story.lines().filter(|line| !line.ends_with(" []: []"));
            panic!(
                "LARDER_SEED={seed}\n{}\n{error}",
                lines.collect::<Vec<_>>().join("\n")
            );
        }
        hit_count += pair.hit_count;
    }
    assert!(
        hit_count > 50 * HISTORY_COUNT,
        "misses alone prove nothing: {hit_count}"
    );
}

/// Tests the simulation itself: it must fail when any one of these safeguards is disabled.
#[test]
#[ignore = "tests the simulation of frozen code"]
fn the_simulation_finds_each_rule_that_is_left_out() {
    use CopySafeguard::{
        Confirmation, Conflict, Filling, Forgetting, Freshness, Order, Restart, Settling, WayBack,
    };
    for omitted in [
        WayBack,
        Confirmation,
        Conflict,
        Freshness,
        Order,
        Settling,
        Restart,
        Forgetting,
        Filling,
    ] {
        let fails = |seed| run_history(&mut linked_pair(seed, Some(omitted))).is_err();
        assert!((1..=SAFEGUARD_HISTORY_COUNT).any(fails), "{omitted:?}");
    }
}

#[test]
fn no_item_is_lost_with_one_node_or_at_its_return() {
    for seed in 0..20 {
        let mut pair = linked_pair(seed, None);
        let (dead, first) = (pair.below(2), pair.now);
        for (key, name) in KEYS.iter().enumerate() {
            pair.write(owner_of(name), key, first, true);
        }
        pair.pass(LAG);
        pair.stop(dead, 500, false);
        let values = |pair: &NodePair, at| [0, 1, 2, 3, 4, 5].map(|key| pair.value(at, key));
        let mut expected = [Some(first); KEYS.len()];
        assert_eq!(values(&pair, 1 - dead), expected);
        if seed % 2 == 1 {
            pair.list = &pair::MOVED_NODES;
        }
        pair.pass(200);
        for key in [0, 3, 4] {
            pair.write(1 - dead, key, pair.now, key != 4);
            expected[key] = (key != 4).then_some(pair.now);
        }
        pair.pass(300 + RECOVERY);
        assert_eq!(
            [values(&pair, 0), values(&pair, 1)],
            [expected; 2],
            "seed {seed}"
        );
    }
}

#[test]
fn a_wrong_client_name_deletes_nothing() {
    let item_count = |omitted| {
        let mut pair = NodePair::new(1, omitted);
        // Half of the keys are written to another node than the rule predicts.
        pair.change_many_keys(Some(b"1"), |key| {
            usize::from(key.as_bytes()[key.len() - 1] / 2 % 2)
        });
        // Restart both nodes to clear their dirty sets.
        pair.nodes
            .iter_mut()
            .for_each(pair::PairNode::write_snapshot);
        pair.stop(0, 10, false);
        pair.stop(1, 10, false);
        pair.pass(3 * RECOVERY);
        let has = |key: &String| {
            pair.nodes
                .iter()
                .any(|node| node.items.values.borrow().contains_key(key.as_bytes()))
        };
        (0..60)
            .map(|number| format!("s:{number}"))
            .filter(has)
            .count()
    };
    assert_eq!(item_count(None), 60);
    assert!(item_count(Some(CopySafeguard::Proof)) < 60);
}

#[test]
fn copies_end_if_their_owner_is_away_for_long_and_no_client_uses_them() {
    let copy_after_aging = |omitted, is_used: bool| {
        let mut pair = linked_pair(1, omitted);
        let (owner, other) = (
            owner_of(KEYS[0]),
            (1..KEYS.len()).find(|key| owner_of(KEYS[*key]) == owner_of(KEYS[0])),
        );
        pair.write(owner, 0, pair.now, true);
        pair.pass(LAG);
        pair.cut_until = pair.now + 10 * AGING;
        for _ in 0..3 {
            pair.pass(AGING / 2);
            if is_used {
                pair.write(1 - owner, other.unwrap(), pair.now, true);
            }
        }
        pair.value(1 - owner, 0)
    };
    assert_eq!(copy_after_aging(None, false), None);
    assert!(copy_after_aging(None, true).is_some());
    assert!(copy_after_aging(Some(CopySafeguard::Aging), false).is_some());
}
