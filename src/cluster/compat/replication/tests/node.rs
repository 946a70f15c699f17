//! A simulated node: the real replication logic, with a map as its store.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use super::super::{CopiedItem, Copies, CopyLimits, CopyRule, NodeItems, SavedLink};
use crate::Node;
use crate::placement::Client;

/// The cursor of a scan: the last key that it returned.
pub(crate) type LastKey = Vec<u8>;

/// Returns the next two keys of a scan over sorted keys.
pub(crate) fn next_keys<'k>(
    keys: impl Iterator<Item = &'k Vec<u8>>,
    prefix: &[u8],
    last: &mut LastKey,
) -> Option<Vec<Vec<u8>>> {
    let next = keys.filter(|key| **key > *last && key.starts_with(prefix));
    let next: Vec<_> = next.take(2).cloned().collect();
    last.clone_from(next.last()?);
    Some(next)
}

pub(crate) fn item_of(value: &[u8]) -> CopiedItem {
    CopiedItem {
        value: value.to_vec(),
        client_flags: 0,
        ttl_s: None,
        binary_key: false,
    }
}

/// Creates the replication state of a test node. It uses gomemcache's hashing, which is cheap, and limits so small that
/// a few keys reach them.
pub(super) fn small_copies(
    node: &Node,
    prefixes: &[&str],
    limits: CopyLimits,
    random: u64,
) -> Copies<LastKey> {
    let rule = |prefix: &&str| CopyRule {
        prefix: (*prefix).to_owned(),
        client: Client::Gomemcache,
    };
    let limits = CopyLimits {
        batch_count: 2,
        pause: Duration::from_millis(300),
        ..limits
    };
    Copies::new(
        prefixes.iter().map(rule).collect(),
        Vec::new(),
        node.clone(),
        limits,
        random,
    )
}

/// Like `small_copies`, but replication starts without waiting for writes to confirm the client library. For tests that
/// write too few keys for that.
pub(crate) fn proven_copies(
    node: &Node,
    prefixes: &[&str],
    limits: CopyLimits,
    random: u64,
) -> Copies<LastKey> {
    let copies = small_copies(node, prefixes, limits, random);
    for (evidence, number) in copies
        .evidence
        .iter()
        .flat_map(|it| (0..100_u8).map(move |number| (it, number)))
    {
        evidence.lock().note(&[number], true);
    }
    copies
}

/// The state that a node loads from disk at startup.
#[derive(Clone, Default)]
pub(super) struct SavedNode {
    pub(super) values: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) links: Vec<SavedLink>,
}

#[derive(Default)]
pub(super) struct MapItems {
    pub(super) values: RefCell<BTreeMap<Vec<u8>, Vec<u8>>>,
    pub(super) now: Cell<Duration>,
}

impl NodeItems<LastKey> for MapItems {
    fn read(&self, key: &[u8]) -> Option<CopiedItem> {
        self.values.borrow().get(key).map(|value| item_of(value))
    }

    fn write(&self, key: &[u8], item: Option<&CopiedItem>) {
        let mut values = self.values.borrow_mut();
        match item {
            Some(item) => values.insert(key.to_vec(), item.value.clone()),
            None => values.remove(key),
        };
    }

    fn add(&self, key: &[u8], item: &CopiedItem) {
        if self.read(key).is_none() {
            self.write(key, Some(item));
        }
    }

    fn list(&self, prefix: &[u8], last: &mut LastKey) -> Option<Vec<Vec<u8>>> {
        next_keys(self.values.borrow().keys(), prefix, last)
    }

    fn entry(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn delete_entry(&self, _: &[u8]) {}

    fn now(&self) -> Duration {
        self.now.get()
    }
}
