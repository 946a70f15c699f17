//! A simulated node: its items, and what the real shares and the real replication need of it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use super::world::{KEY_COUNT, KEYS, REPLICATED_PREFIX, key_index};
use crate::placement::Client;
use crate::rebalance::{
    Carrier, Export, Host, Limits, LinkId, Reply, Request, SavedChange, ShareId, Shares,
};
use crate::replication::{
    self, Cause, CopyRule, DelayedFlush, Dictionary, FileKind, Form, ItemFilter, Items, LoadedFile,
    Mark, Mode, Recovery, Replication, SaveKind, SavedState, ScanStep, Serials, Settings, Stamp,
    Startup, Stored, Value,
};
use crate::{Node, NodeList};

#[derive(Clone, Copy, Debug)]
pub(super) struct Item {
    pub(super) value: u64,
    /// In seconds of the node's clock.
    pub(super) expires_s: Option<i64>,
    stamp: Stamp,
}

pub(super) struct SimulatedNode {
    pub(super) node: Node,
    pub(super) shares: Shares<usize>,
    pub(super) replication: Option<Replication<usize>>,
    pub(super) items: RefCell<[Option<Item>; KEY_COUNT]>,
    serial: Cell<u64>,
    pub(super) list: RefCell<NodeList>,
    pub(super) is_listed_by_hand: bool,
    pub(super) reachable: Vec<Node>,
    pub(super) is_gated: Cell<bool>,
    /// The time of the world, and how far this node's clock is ahead of it.
    pub(super) time: Duration,
    clock_offset: Duration,
    pub(super) state_file: Option<SavedChange>,
    saved_replication: Option<SavedState>,
    /// The large values that are being sent, by link and share.
    pins: RefCell<BTreeMap<(LinkId, ShareId), Option<Item>>>,
}

impl SimulatedNode {
    pub(super) fn new(node: Node, list: NodeList, clock_offset: Duration, limits: Limits) -> Self {
        Self {
            node,
            shares: Shares::new(limits),
            replication: None,
            items: RefCell::default(),
            serial: Cell::new(0),
            list: RefCell::new(list),
            is_listed_by_hand: false,
            reachable: Vec::new(),
            is_gated: Cell::new(false),
            time: Duration::ZERO,
            clock_offset,
            state_file: None,
            saved_replication: None,
            pins: RefCell::default(),
        }
    }

    pub(super) fn stop(&mut self, keeps_items: bool, limits: Limits) {
        let replication = self.replication.take().filter(|_| keeps_items);
        self.saved_replication = replication.map(|it| it.save(SaveKind::Final, self));
        for item in self.items.get_mut() {
            item.take_if(|item| item.stamp.is_replica || !keeps_items);
        }
        self.shares = Shares::new(limits);
        self.is_gated.set(false);
    }

    pub(super) fn start(&mut self, replicates_for: Option<Client>, seed: u64) {
        if let Some(saved) = self.state_file.clone() {
            self.shares.restore(saved, self);
        }
        let Some(client) = replicates_for else { return };
        let prefix = REPLICATED_PREFIX.to_owned();
        let mut limits = replication::Limits::for_memory(0);
        (limits.stripe_count, limits.pause) = (1, Duration::from_millis(100));
        let settings = Settings {
            mode: Mode::Sharded {
                rules: vec![CopyRule { prefix, client }],
                unhashed: Vec::new(),
                node: self.node.clone(),
            },
            limits,
            seed,
        };
        let saved = self.saved_replication.take();
        let file = saved.as_ref().map(|saved| LoadedFile {
            kind: FileKind::Memory,
            saved_at_ms: saved.final_at_ms().unwrap(),
        });
        let replication = Replication::new(settings, Startup { file, saved }, self);
        replication.maintain(self.list.borrow().nodes(), self);
        self.replication = Some(replication);
    }

    pub(super) fn answer(&self, link: LinkId, request: Request) -> Reply {
        (self.shares).answer(link, request, self, &mut LinkCarrier(self, link))
    }

    pub(super) fn now_s(&self) -> i64 {
        self.now().as_secs().try_into().unwrap()
    }

    pub(super) fn get(&self, key: usize) -> Option<Item> {
        self.items.borrow()[key].filter(|item| item.expires_s.is_none_or(|at| self.now_s() < at))
    }

    pub(super) fn put(&self, key: usize, content: Option<(u64, Option<i64>)>, mark: Mark) {
        self.serial.set(self.serial.get() + 1);
        let stamp = Stamp {
            serial: self.serial.get(),
            is_replica: mark == Mark::Replica,
        };
        self.items.borrow_mut()[key] = content.map(|(value, expires_s)| Item {
            value,
            expires_s,
            stamp,
        });
    }

    fn expires_s(&self, ttl_s: Option<u32>) -> Option<i64> {
        ttl_s.map(|ttl_s| self.now_s() + i64::from(ttl_s))
    }
}

struct LinkCarrier<'n>(&'n SimulatedNode, LinkId);

/// A key, and its value and expiry.
type Record = (usize, Option<(u64, Option<i64>)>);

impl Carrier for LinkCarrier<'_> {
    fn export(
        &mut self,
        share: ShareId,
        key: &[u8],
        _: Cause,
        epoch_s: i64,
        out: &mut Vec<u8>,
    ) -> Export {
        let (key, mut pins) = (key_index(key), self.0.pins.borrow_mut());
        let item = match (pins.remove(&(self.1, share)), self.0.get(key)) {
            (Some(pinned), _) => pinned,
            (None, Some(large)) if large.value % 16 == 15 => {
                pins.insert((self.1, share), Some(large));
                return Export::Unfinished;
            }
            (None, item) => item,
        };
        let record: Record = (
            key,
            item.map(|it| (it.value, it.expires_s.map(|at| at - epoch_s))),
        );
        postcard::to_extend(&record, out).unwrap();
        item.map_or(Export::Absent, |_| Export::Item(8))
    }

    fn import(&mut self, _: ShareId, mut items: &[u8], epoch_s: i64) -> Option<u64> {
        while !items.is_empty() {
            let (key, content): Record;
            ((key, content), items) = postcard::take_from_bytes(items).ok()?;
            let content = content.map(|(value, at)| (value, at.map(|at| at + epoch_s)));
            self.0.put(key, content, Mark::None);
        }
        Some(0)
    }
}

impl Host for SimulatedNode {
    fn served_list(&self) -> Option<NodeList> {
        Some(self.list.borrow().clone())
    }

    fn serve_list(&self, list: &NodeList) {
        assert!(self.is_listed_by_hand);
        self.list.replace(list.clone());
    }

    fn value_size(&self, key: &[u8]) -> usize {
        self.get(key_index(key)).map_or(0, |_| 8)
    }

    fn has_state_file(&self) -> bool {
        true
    }

    fn expiry_clock(&self) -> Duration {
        self.now()
    }

    fn set_gated(&self, is_gated: bool) {
        self.is_gated.set(is_gated);
    }

    fn is_replication_paused(&self) -> Option<bool> {
        self.replication.as_ref().map(Replication::is_paused)
    }

    fn recovery(&self) -> Option<Recovery> {
        self.replication.as_ref().map(Replication::recovery)
    }

    fn report_dropped_items(&self) {}

    fn owed_nodes(&self) -> Vec<Node> {
        (self.replication.as_ref()).map_or_else(Vec::new, Replication::owed_nodes)
    }

    fn reachable_nodes(&self) -> Vec<Node> {
        self.reachable.clone()
    }
}

impl Items for SimulatedNode {
    type Cursor = usize;

    fn stamp(&self, key: &[u8]) -> Option<Stamp> {
        Some(self.get(key_index(key))?.stamp)
    }

    fn ttl_s(&self, key: &[u8]) -> Option<Option<u32>> {
        let expires_s = self.get(key_index(key))?.expires_s;
        Some(expires_s.map(|at| u32::try_from(at - self.now_s()).unwrap()))
    }

    fn read(&self, key: &[u8]) -> Option<Value> {
        Some(Value {
            data: self.get(key_index(key))?.value.to_le_bytes().into(),
            client_flags: 0,
            ttl_s: self.ttl_s(key)?,
            binary_key: false,
            idle_s: 0,
            form: Form::Plain,
        })
    }

    fn read_stored(&self, key: &[u8]) -> Option<Stored> {
        Some(Stored {
            value: self.read(key)?,
            plain_size: 8,
            stamp: self.stamp(key)?,
        })
    }

    fn decompress(&self, _: &[u8], _: Option<&Dictionary>) -> Option<Vec<u8>> {
        unreachable!("no value is compressed")
    }

    fn dictionary_text(&self, _: &Dictionary) -> Vec<u8> {
        unreachable!("no value is compressed")
    }

    fn adopt_dictionary(&self, _: &[u8]) -> Dictionary {
        unreachable!("no value is compressed")
    }

    fn write(&self, key: &[u8], value: &Value, mark: Mark, _: Cause) {
        let number = u64::from_le_bytes(value.data[..].try_into().unwrap());
        self.put(
            key_index(key),
            Some((number, self.expires_s(value.ttl_s))),
            mark,
        );
    }

    fn delete(&self, key: &[u8]) {
        self.items.borrow_mut()[key_index(key)] = None;
    }

    fn touch(&self, _: &[u8], _: Option<u32>) -> bool {
        unreachable!("no replicated key is touched")
    }

    fn refresh(&self, key: &[u8]) -> bool {
        self.stamp(key).is_some()
    }

    fn promote(&self, key: &[u8]) {
        if let Some(item) = &mut self.items.borrow_mut()[key_index(key)] {
            item.stamp.is_replica = false;
        }
    }

    fn serial(&self) -> u64 {
        self.serial.get()
    }

    fn flush_where(&self, prefix: &[u8], _: Option<u64>, filter: ItemFilter) {
        for (key, item) in KEYS.iter().zip(self.items.borrow_mut().iter_mut()) {
            item.take_if(|item| key.starts_with(prefix) && filter(key, item.stamp));
        }
    }

    fn flush_prefix(&self, _: &[u8]) -> bool {
        false
    }

    fn delayed_flushes(&self, _: usize) -> Vec<DelayedFlush> {
        Vec::new()
    }

    fn has_room_for_flushes(&self) -> bool {
        true
    }

    fn has_evicted_above(&self, _: u64) -> bool {
        false
    }

    fn scan(&self, next: &mut usize, serials: &Serials, visit: &mut dyn FnMut(&[u8])) -> ScanStep {
        let keys = *next..KEY_COUNT.min(*next + 4);
        *next = keys.end;
        for key in keys {
            if self
                .get(key)
                .is_some_and(|item| serials.contains(&item.stamp.serial))
            {
                visit(KEYS[key]);
            }
        }
        match *next {
            KEY_COUNT => ScanStep::Done,
            _ => ScanStep::More,
        }
    }

    fn is_rebalancing(&self) -> bool {
        self.shares.is_unsettled()
    }

    fn is_rebalancing_from(&self, nodes: &[Node]) -> bool {
        self.shares.is_rebalancing_from(nodes)
    }

    fn now(&self) -> Duration {
        self.time + self.clock_offset
    }

    fn unix_ms(&self) -> u64 {
        self.time.as_millis().try_into().unwrap()
    }
}
