//! Histories in which a server with items is named as the standby.

use super::super::super::{FileKind, Refusal};
use super::super::cluster::Exit;
use super::super::node::Origin;
use super::deployment::Deployment;
use super::safeguards::filled_pair;
use super::{PRIMARY, STANDBY};

const SNAPSHOT: Exit = Exit::Saving(FileKind::Snapshot);

/// Starts a standby whose file has three items, and a primary whose file is empty. The files of `newcomers` come from
/// servers without replication.
fn form_pair(newcomers: &[usize]) -> Deployment {
    let mut pair = filled_pair(3, None);
    pair.needs_service = false;
    pair.break_link(false);
    for key in pair.keys() {
        pair.cluster.evict(PRIMARY, key);
        pair.cluster.set(STANDBY, key);
    }
    for node in [PRIMARY, STANDBY] {
        pair.cluster.exit(node, SNAPSHOT);
    }
    for node in newcomers {
        pair.cluster.nodes[*node].strip_snapshot();
    }
    pair.heal();
    pair.launch(STANDBY, Origin::Snapshot);
    pair.launch(PRIMARY, Origin::Snapshot);
    pair.run(7000);
    pair
}

#[test]
fn a_new_standby_keeps_its_items_from_the_primary_and_its_clients_until_it_starts_empty() {
    let mut pair = form_pair(&[PRIMARY, STANDBY]);
    for node in [PRIMARY, STANDBY] {
        pair.stop(node, SNAPSHOT);
        pair.launch(node, Origin::Snapshot);
        pair.run(7000);
    }
    assert!(
        pair.keys()
            .all(|key| pair.cluster.value(STANDBY, key).is_some())
    );

    // The primary now has as many items, and is down when the standby returns.
    let values: Vec<_> = pair
        .keys()
        .map(|key| pair.cluster.set(PRIMARY, key))
        .collect();
    for node in [PRIMARY, STANDBY] {
        pair.stop(node, SNAPSHOT);
    }
    pair.launch(STANDBY, Origin::Snapshot);
    pair.run(100_000);
    let standby = pair.cluster.nodes[STANDBY].engine();
    assert_eq!(standby.refusal(), Some(Refusal::KeepsOwnItems));
    assert!(!standby.is_ready());

    pair.stop(STANDBY, Exit::Cold);
    pair.launch(PRIMARY, Origin::Snapshot);
    pair.launch(STANDBY, Origin::Empty);
    pair.run(7000);
    for (key, value) in values.into_iter().enumerate() {
        pair.cluster.expect_on_both(key, Some(value));
    }
    assert_eq!(pair.cluster.verdict(), Ok(()));
}

#[test]
fn a_pair_forms_if_either_node_has_belonged_to_it() {
    for newcomer in [PRIMARY, STANDBY] {
        let pair = form_pair(&[newcomer]);
        assert!(pair.cluster.is_current(PRIMARY), "{newcomer}");
    }
}
