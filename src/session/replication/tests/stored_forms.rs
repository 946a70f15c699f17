//! Compressed values in a resync and a recovery.

use super::{TwoNodes, config, first_key, keys_of, lose_peer, node, set, started, unstarted};
use crate::cluster::replication::{Cause, Form, Items, Mark, Value};
use crate::session::testing::TestServer;
use crate::store::{Put, SharedDictionaries};

/// Plain sizes for a dictionary, for one block, and for a chain of chunks.
const SIZES: [usize; 3] = [500, 5000, 900_000];

fn text(size: usize) -> String {
    let rows = (0..).map(|number| format!("<tr><td class=\"number\">{number}</td></tr>"));
    let mut text: String = rows.take(size / 20).collect();
    text.truncate(size);
    text
}

fn small_value(form: Form) -> Value {
    Value {
        data: text(500).into_bytes(),
        client_flags: 0,
        ttl_s: None,
        binary_key: false,
        idle_s: 0,
        form,
    }
}

/// Stores a compressed value of each size, although the node has plenty of memory. Returns their keys.
fn store_compressed(server: &TestServer) -> Vec<String> {
    let (store, now) = (&server.shared.store, server.shared.clock.now());
    store.adopt_dictionary(text(2000).as_bytes(), now);
    let keys: Vec<String> = keys_of(0).take(SIZES.len()).collect();
    for (key, size) in keys.iter().zip(SIZES) {
        let put = Put {
            client_flags: 7,
            ..Put::SET
        };
        let hashed = store.key(key.as_bytes());
        store.put_compressed(&hashed, &put, text(size).as_bytes(), now);
        store.compress_loaded(&hashed, size, now);
    }
    assert_eq!(compressed_count(server), SIZES.len() as u64);
    keys
}

fn compressed_count(server: &TestServer) -> u64 {
    server.shared.store.totals().compressed_items
}

fn items(server: &TestServer, keys: &[String]) -> Vec<Vec<u8>> {
    let read = |key: &String| server.shared.read(key.as_bytes()).expect(key);
    let values = keys.iter().map(read);
    let describe = |it: Value| [&it.client_flags.to_le_bytes(), &it.data[..]].concat();
    values.map(describe).collect()
}

#[test]
fn a_resync_and_a_recovery_keep_values_compressed() {
    let primary = node(0);
    lose_peer(&primary);
    let keys = store_compressed(&primary);
    // These bytes are stored beside the blocks.
    for command in ["append", "prepend"] {
        let request = format!("{command} {} 0 0 3\r\nend\r\n", keys[1]);
        primary.client(1).expect_reply(&request, "STORED\r\n");
    }
    let expected = items(&primary, &keys);
    let TwoNodes([_, replica]) = TwoNodes::of([primary, node(1)]);
    assert_eq!(compressed_count(&replica), 3);
    assert_eq!(replica.shared.store.replica_stats().count, 3);
    assert!(items(&replica, &keys) == expected);

    let TwoNodes([primary, _]) = TwoNodes::of([node(0), replica]);
    assert_eq!(compressed_count(&primary), 3);
    assert_eq!(primary.shared.store.replica_stats().count, 0);
    assert!(items(&primary, &keys) == expected);
}

#[test]
fn values_arrive_plain_if_either_node_forbids_their_form() {
    use SharedDictionaries::{Allowed, Forbidden};
    for (index, size_max, dictionaries, expected_count) in [
        (0, 1 << 20, Forbidden, 2),
        (1, 1 << 20, Forbidden, 2),
        (1, 10_000, Allowed, 2),
        (1, 0, Allowed, 0),
    ] {
        let servers = [node(0), node(1)];
        let keys = store_compressed(&servers[0]);
        let store = &servers[index].shared.store;
        store.set_compression(size_max, dictionaries);
        let TwoNodes([primary, replica]) = TwoNodes::of(servers);
        assert_eq!(compressed_count(&replica), expected_count);
        assert!(items(&replica, &keys) == items(&primary, &keys));
    }
}

#[test]
fn an_invalid_value_deletes_its_key_and_is_counted() {
    let source = node(0);
    let target = node(1);
    lose_peer(&target);
    let key = first_key();
    for (count, stored_key) in (1..).zip(store_compressed(&source)) {
        let mut value = source
            .shared
            .read_stored(stored_key.as_bytes())
            .unwrap()
            .value;
        assert_ne!(value.form, Form::Plain);
        value.data.pop();
        set(&target, &key, "old");
        (target.shared).write(key.as_bytes(), &value, Mark::Replica, Cause::Fill);
        assert_eq!(target.shared.read(key.as_bytes()), None);
        let stats = target.client(1).request("stats larder\r\n");
        assert!(stats.contains(&format!("STAT invalid_peer_values {count}\r\n")));
    }
}

/// A bulk load would train dictionaries and visit all items, to find what the peer has found already.
#[test]
fn only_values_that_the_peer_has_not_tried_to_compress_start_a_bulk_load() {
    let target = node(1);
    for (form, is_load) in [(Form::LeftPlain, false), (Form::Plain, true)] {
        let value = small_value(form);
        let shared = &target.shared;
        shared.write(first_key().as_bytes(), &value, Mark::Replica, Cause::Fill);
        assert_eq!(
            shared.read(first_key().as_bytes()).unwrap().data,
            value.data
        );
        assert_eq!(shared.replication().unwrap().fills.announce(), is_load);
    }
}

/// The items of a full peer would otherwise need all of the memory, so a few more partly filled pages would lose some.
#[test]
fn a_node_that_cannot_evict_compresses_what_the_peer_has_left_plain() {
    for (evict, expected_count) in [(true, 0), (false, 1)] {
        let mut config = config();
        config.store.evict = evict;
        let target = started(unstarted(1, config));
        let shared = &target.shared;
        let now = shared.clock.now();
        shared.store.adopt_dictionary(text(2000).as_bytes(), now);
        let value = small_value(Form::LeftPlain);
        shared.write(first_key().as_bytes(), &value, Mark::None, Cause::Fill);
        assert_eq!(compressed_count(&target), expected_count);
    }
}
