//! Messages and saved state that no correct node produces. None may cause a panic, or change keys of other links.

use std::assert_matches;

use larder_base::util::owned_key::Key;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::super::message::{Batch, ChangeEvidence, Content, ENTRY_COUNT_MAX, Entry, Flush, Phase};
use super::super::{
    Failure, FileKind, Items, LoadedFile, Mark, Mode, Replication, Reply, Request, SaveKind,
    Settings, Startup,
};
use super::Dice;
use super::cluster::Cluster;
use super::network::Fate;
use super::store::{Version, value_of};

/// Changes a few bytes of an encoded message. Returns `None` if the result cannot be decoded.
fn corrupt<T: Serialize + DeserializeOwned>(message: &T, dice: &mut Dice) -> Option<T> {
    let mut bytes = postcard::to_vec(message).unwrap();
    for _ in 0..=dice.below(2) {
        let at = dice.below(bytes.len());
        match dice.below(3) {
            0 => bytes[at] = dice.pick(&[0, 1, 2, 3, 0x7f, 0xff]),
            1 => bytes[at] ^= 1 << dice.below(8),
            // This is the encoding of `u64::MAX`.
            _ => drop(bytes.splice(at..=at, [0xff; 9].into_iter().chain([1]))),
        }
    }
    postcard::from_bytes(&bytes).ok()
}

/// A batch that changes, deletes and flushes these keys in every possible way.
fn batch_for(keys: &[Vec<u8>]) -> Batch {
    let mut value = value_of(Version::default());
    value.idle_s = u32::MAX;
    let contents = [
        Content::Touch(Some(0)),
        Content::Fill(value.clone()),
        Content::PastTombstone(None),
        Content::Change(ChangeEvidence::Inferred, Some(value)),
        Content::Change(ChangeEvidence::Tombstone, None),
    ];
    let mut batch = Batch::default();
    for (number, key) in (1..).zip(keys) {
        batch.hints.push(key.clone());
        batch.flushes.push(Flush {
            number,
            prefix: key.clone(),
            applies_to_peer: true,
            unix_ms: u64::MAX,
        });
        batch.entries.extend(contents.iter().map(|content| Entry {
            key: Key::new(key),
            content: content.clone(),
        }));
    }
    batch
}

/// Hands a batch to each end of link 0. The two functions may alter or drop the messages.
fn inject(
    cluster: &Cluster,
    batch: &Batch,
    alter_request: impl FnOnce(Request) -> Option<Request>,
    alter_reply: impl FnOnce(Reply) -> Option<Reply>,
) {
    let [primary, replica] = &cluster.nodes[..] else {
        unreachable!("the cluster is a pair");
    };
    let link = primary.outgoing(0, 1, &cluster.layout).unwrap();
    let genuine = primary.engine().request(&link, &primary.store).unwrap();
    let mut request = genuine.clone();
    if let Some(turn) = &mut request.turn {
        turn.batch = batch.clone();
    }
    if let Some(request) = alter_request(request) {
        replica.engine().answer(request, &replica.store);
    }
    let reply = alter_reply(Reply::Batch {
        batch: batch.clone(),
        past_flushes: batch.flushes.clone(),
        idle_times: batch.idle_times(),
        forms: None,
    });
    primary.engine().take_reply(
        &link,
        &genuine,
        reply.ok_or(Failure::Silence),
        &primary.store,
    );
}

#[test]
fn a_peer_cannot_change_keys_outside_its_link() {
    let mut cluster = Cluster::small_pair(None);
    cluster.set(1, 5);
    cluster.converge();
    let keys = [
        cluster.layout.keys[5].clone(),
        b"other".to_vec(),
        b"larder:node-change".to_vec(),
        Vec::new(),
        vec![b'a'; 300],
    ];
    for node in &cluster.nodes {
        for key in &keys[1..3] {
            node.store.put(key, Version::default(), None, Mark::None);
        }
    }
    let items = |node: usize| cluster.nodes[node].store.items.borrow().clone();
    let before = [items(0), items(1)];
    inject(&cluster, &batch_for(&keys), Some, Some);
    assert_eq!([items(0), items(1)], before);
}

#[test]
fn a_request_for_a_link_that_does_not_exist_is_declined() {
    let mut cluster = Cluster::small_pair(None);
    cluster.step(0, Fate::Delivered);
    let genuine = cluster.network.request(0).unwrap().clone();
    for (primary, replica) in [
        (1, 1),
        (0, 0),
        (1, 0),
        (2, 1),
        (usize::MAX, 1),
        (0, usize::MAX),
    ] {
        let mut request = genuine.clone();
        request.link.primary = primary;
        request.link.replica = replica;
        assert_matches!(cluster.answer(0, &request), Reply::Waiting(_));
    }
}

#[test]
fn oversized_lists_are_rejected_when_decoding() {
    let decodes = |count| {
        let batch = Batch {
            hints: vec![Vec::new(); count],
            ..Batch::default()
        };
        postcard::from_bytes::<Batch>(&postcard::to_vec(&batch).unwrap()).is_ok()
    };
    assert!(decodes(ENTRY_COUNT_MAX));
    assert!(!decodes(ENTRY_COUNT_MAX + 1));
}

#[test]
fn corrupted_messages_cause_no_panic() {
    for seed in 0..40 {
        let mut cluster = Cluster::small_pair(None);
        let batch = batch_for(&cluster.layout.keys[..1]);
        let mut dice = Dice::new(seed);
        let mut reply_dice = Dice::new(!seed);
        for _ in 0..30 {
            cluster.set(dice.below(2), dice.below(5));
            let alter_request = |mut request: Request| {
                if let Some(turn) = &mut request.turn {
                    turn.phase = dice.pick(&[Phase::Recovery, Phase::Resync(0), Phase::Streaming]);
                }
                corrupt(&request, &mut dice)
            };
            inject(&cluster, &batch, alter_request, |reply| {
                corrupt(&reply, &mut reply_dice)
            });
            // The oracle knows nothing of these messages, so the exchanges run without it.
            cluster.wait(25);
            for _ in 0..9 {
                cluster.step(0, Fate::Delivered);
            }
        }
    }
}

#[test]
fn corrupted_saved_state_causes_no_panic() {
    let mut cluster = Cluster::small_pair(None);
    for key in 0..8 {
        cluster.set(0, key);
    }
    cluster.flush(0, b"a1");
    let node = &cluster.nodes[0];
    let state = node.engine().save(SaveKind::Final, &node.store);
    let mut dice = Dice::new(0);
    for seed in 0..1000 {
        let settings = Settings {
            mode: Mode::Sharded {
                rules: cluster.layout.rules.clone(),
                unhashed: Vec::new(),
                node: cluster.layout.nodes[0].clone(),
            },
            limits: cluster.limits,
            seed,
        };
        let startup = Startup {
            file: Some(LoadedFile {
                kind: FileKind::Memory,
                saved_at_ms: node.store.unix_ms(),
            }),
            saved: corrupt(&state, &mut dice),
        };
        let engine = Replication::new(settings, startup, &node.store);
        engine.maintain(&cluster.layout.nodes, &node.store);
        engine.flush(b"", &node.store, || ((), true));
        engine.save(SaveKind::Final, &node.store);
    }
}
