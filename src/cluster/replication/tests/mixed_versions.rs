//! A rolling upgrade of three nodes from the engine of release 0.5.0, with warm restarts.
//!
//! Nodes of different versions treat each other as unreachable, so changes pile up until both ends are upgraded.

use std::time::Duration;

use super::super::{
    Change, Failure, FileKind, Items, Limits, LoadedFile, Mark, Replication, SavedState, Settings,
    Startup,
};
use super::Dice;
use super::cluster::TICK_MS;
use super::network::transmit;
use super::node::Engine;
use super::store::{MapStore, Version, value_of};
use crate::Node;
use crate::compat::replication::tests::node::{LastKey, item_of, next_keys, proven_copies};
use crate::compat::replication::{CopiedItem, Copies, CopyLimits, NodeItems};
use crate::compat::upgrade::upgrade_links;
use crate::placement::{Client, Placement};
use crate::replication::Mode;

const NODE_COUNT: usize = 3;
const KEY_COUNT: usize = 40;

/// The store, as the old engine sees it.
struct OldItems<'a>(&'a MapStore);

impl NodeItems<LastKey> for OldItems<'_> {
    fn read(&self, key: &[u8]) -> Option<CopiedItem> {
        Some(item_of(&value_of(self.0.get(key)?.version).data))
    }

    fn write(&self, key: &[u8], item: Option<&CopiedItem>) {
        match item.map(|item| postcard::from_bytes(&item.value).unwrap()) {
            Some(version) => self.0.put(key, version, None, Mark::None),
            None => self.0.delete(key),
        }
    }

    fn add(&self, key: &[u8], item: &CopiedItem) {
        if self.0.get(key).is_none() {
            self.write(key, Some(item));
        }
    }

    fn list(&self, prefix: &[u8], last: &mut LastKey) -> Option<Vec<Vec<u8>>> {
        next_keys(self.0.items.borrow().keys(), prefix, last)
    }

    fn entry(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn delete_entry(&self, _: &[u8]) {}

    fn now(&self) -> Duration {
        self.0.now()
    }
}

enum Process {
    Old(Box<Copies<LastKey>>),
    Down,
    New(Box<Engine>),
}

/// What clients have done to a key.
#[derive(Clone, Copy, Default)]
struct Expectation {
    version: Option<Version>,
    /// The node of the last change since the upgrade began.
    writer: Option<usize>,
    /// Clients have changed the key on both of its nodes since then, which may make it a miss.
    has_conflict: bool,
}

struct Upgrade {
    list: Vec<Node>,
    placement: Placement,
    stores: Vec<MapStore>,
    processes: Vec<Process>,
    expected: Vec<Expectation>,
    dice: Dice,
}

fn name(key: usize) -> Vec<u8> {
    format!("s:{key}").into_bytes()
}

impl Upgrade {
    fn new(seed: u64) -> Self {
        let node = |index| Node::new(&format!("node{index}"), None, 11211).unwrap();
        let list: Vec<_> = (0..NODE_COUNT).map(node).collect();
        let stores: Vec<_> = list.iter().map(|_| MapStore::default()).collect();
        let start = |index: usize| {
            let old = proven_copies(
                &list[index],
                &["s:"],
                CopyLimits::default(),
                (index as u64) << 32,
            );
            old.start(&list, Vec::new(), &OldItems(&stores[index]));
            Process::Old(Box::new(old))
        };
        Self {
            processes: (0..NODE_COUNT).map(start).collect(),
            placement: Placement::new(Client::Gomemcache, &list, &[]),
            expected: vec![Expectation::default(); KEY_COUNT],
            dice: Dice::new(seed),
            list,
            stores,
        }
    }

    /// The primary and the replica node of a key.
    fn nodes_of(&self, key: usize) -> [usize; 2] {
        let primary = self.placement.owner(&name(key)).unwrap();
        [primary, self.placement.next(&name(key), primary).unwrap()]
    }

    /// Lets clients write or delete a few keys, and then the nodes exchange messages.
    fn serve(&mut self, request_count: usize, round_count: usize) {
        for _ in 0..request_count {
            let key = self.dice.below(KEY_COUNT);
            let is_up = |node: &usize| !matches!(self.processes[*node], Process::Down);
            let node = self.nodes_of(key).into_iter().find(is_up).unwrap();
            let time = self.dice.0.draw();
            let version = self.dice.chance(70).then_some(Version { key, time });
            self.write(node, key, version);
        }
        for _ in 0..round_count {
            for store in &self.stores {
                store.now_ms.set(store.now_ms.get() + TICK_MS);
            }
            (0..NODE_COUNT).for_each(|node| self.run_links(node));
        }
    }

    fn write(&mut self, node: usize, key: usize, version: Option<Version>) {
        let store = &self.stores[node];
        let name = name(key);
        let run = || match version {
            Some(version) => store.put(&name, version, None, Mark::None),
            None => store.delete(&name),
        };
        let change = version.map_or(Change::Deleted, |_| Change::Stored);
        match &self.processes[node] {
            Process::Old(old) => old.change(&name, &OldItems(store), || (run(), true)),
            Process::New(new) => new.change(&name, change, store, || (run(), Some(change))),
            Process::Down => unreachable!("clients have failed over"),
        }
        let expected = &mut self.expected[key];
        expected.version = version;
        expected.has_conflict |= expected.writer.replace(node).is_some_and(|it| it != node);
    }

    fn run_links(&self, node: usize) {
        let store = &self.stores[node];
        let peer = |peer: &Node| {
            let index = self.list.iter().position(|it| it == peer).unwrap();
            (&self.processes[index], &self.stores[index])
        };
        match &self.processes[node] {
            Process::Old(old) => {
                while old.maintain(&self.list, &OldItems(store)) {}
                for other in old.other_nodes() {
                    let request = old.request(0, &other, &OldItems(store)).unwrap();
                    let reply = match peer(&other) {
                        (Process::Old(peer), store) => {
                            Some(peer.answer(transmit(&request), &OldItems(store)))
                        }
                        _ => None,
                    };
                    old.take_reply(&request, reply, &OldItems(store));
                }
            }
            Process::New(new) => {
                new.maintain(&self.list, store);
                for link in new.outgoing_links() {
                    let request = new.request(&link, store).unwrap();
                    let reply = match peer(&link.peer) {
                        (Process::New(peer), store) => Some(peer.answer(transmit(&request), store)),
                        _ => None,
                    };
                    new.take_reply(&link, &request, reply.ok_or(Failure::Silence), store);
                }
            }
            Process::Down => {}
        }
    }

    fn upgrade(&mut self, node: usize) {
        let Process::Old(old) = std::mem::replace(&mut self.processes[node], Process::Down) else {
            unreachable!("each node is upgraded once");
        };
        let file = Some(LoadedFile {
            kind: FileKind::Memory,
            saved_at_ms: self.stores[node].unix_ms(),
        });
        self.serve(15, 5);
        let store = &self.stores[node];
        let own = &self.list[node];
        let links = upgrade_links(&transmit(&old.saved()), old.rules(), &[], own, &self.list);
        for (prefix, is_replica) in links.replicas {
            store.flush_where(&prefix, None, is_replica);
        }
        let settings = Settings {
            mode: Mode::Sharded {
                rules: old.rules().to_vec(),
                unhashed: Vec::new(),
                node: own.clone(),
            },
            limits: Limits::for_memory(0),
            seed: (node as u64) << 32,
        };
        let saved = Some(SavedState::with_dirty_keys(links.dirty_keys));
        let new = Replication::new(settings, Startup { file, saved }, store);
        self.processes[node] = Process::New(Box::new(new));
    }
}

#[test]
fn a_rolling_upgrade_loses_no_session_and_undoes_no_logout() {
    for seed in 0..10 {
        let mut cluster = Upgrade::new(seed);
        cluster.serve(80, 60);
        for expected in &mut cluster.expected {
            expected.writer = None;
        }
        for node in 0..NODE_COUNT {
            cluster.upgrade(node);
            cluster.serve(0, 30);
            cluster.serve(10, 30);
        }
        for (key, expected) in cluster.expected.iter().enumerate() {
            for node in cluster.nodes_of(key) {
                let version = cluster.stores[node].get(&name(key)).map(|it| it.version);
                assert!(
                    version == expected.version || version.is_none() && expected.has_conflict,
                    "seed {seed}: node {node} has {version:?} instead of {:?}",
                    expected.version
                );
            }
        }
    }
}
