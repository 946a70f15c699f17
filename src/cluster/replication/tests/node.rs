//! A simulated node: the real engine over a map, with the files that outlive its process.

use std::collections::BTreeMap;

use super::super::link::primary::Primary;
use super::super::link::replica::Replica;
use super::super::policy::ModeRule;
use super::super::routing::{LinkId, Role};
use super::super::{
    Change, FileKind, Items, Limits, LoadedFile, OutgoingLink, Replication, Safeguard, SaveKind,
    SavedState, Settings, Startup,
};
use super::layout::Layout;
use super::store::{ItemMap, MapStore};
use crate::Node;

pub(super) type Engine = Replication<Vec<u8>>;

/// A safeguard or a rule that is left out, to show that the simulation notices.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Omission {
    Engine(Safeguard),
    Mode(ModeRule),
    /// The memory file keeps the replicas.
    DropAtStop,
    /// Snapshots contain the replicas.
    SnapshotWithoutReplicas,
}

impl From<Safeguard> for Omission {
    fn from(safeguard: Safeguard) -> Self {
        Self::Engine(safeguard)
    }
}

impl From<ModeRule> for Omission {
    fn from(rule: ModeRule) -> Self {
        Self::Mode(rule)
    }
}

/// Where a starting node gets its items.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Origin {
    Empty,
    MemoryFile,
    Snapshot,
}

/// For each key, the time of the write that a node would serve without replication.
pub(super) type Baseline = BTreeMap<usize, u64>;

#[derive(Clone, Debug)]
pub(super) struct File {
    items: ItemMap,
    baseline: Baseline,
    serial: u64,
    loaded: LoadedFile,
    /// The encoded state of the engine.
    state: Option<Vec<u8>>,
}

#[derive(Debug, Default)]
pub(super) struct SimulatedNode {
    /// `None` while the node is down.
    pub(super) engine: Option<Engine>,
    pub(super) store: MapStore,
    pub(super) baseline: Baseline,
    /// The rules of the current process, or of the last one.
    pub(super) rules: Vec<usize>,
    pub(super) has_list: bool,
    /// The node's list, if it is not that of the layout.
    pub(super) other_list: Option<Vec<Node>>,
    pub(super) is_stalled: bool,
    pub(super) started_at: u64,
    /// The process has loaded no final file, and belongs to a sharded cluster.
    has_periodic_file: bool,
    pub(super) memory_file: Option<File>,
    pub(super) snapshot: Option<File>,
}

impl SimulatedNode {
    pub(super) const fn engine(&self) -> &Engine {
        self.engine.as_ref().expect("the node is up")
    }

    pub(super) const fn is_up(&self) -> bool {
        self.engine.is_some()
    }

    pub(super) const fn is_running(&self) -> bool {
        self.is_up() && !self.is_stalled
    }

    pub(super) fn is_ready(&self) -> bool {
        self.is_running() && self.has_list && self.engine().is_ready()
    }

    pub(super) fn start(&mut self, origin: Origin, index: usize, layout: &Layout, limits: Limits) {
        let memory_file = self.memory_file.take();
        let file = match origin {
            Origin::Empty => None,
            Origin::MemoryFile => Some(memory_file.expect("the node has a memory file")),
            Origin::Snapshot => Some(self.snapshot.clone().expect("the node has a snapshot")),
        };
        self.started_at = self.store.now_ms.get();
        self.store = MapStore::default();
        self.store.now_ms.set(self.started_at);
        self.baseline.clear();
        let startup = file.map_or_else(Startup::default, |file| self.load(file));
        let final_at_ms = startup.saved.as_ref().and_then(SavedState::final_at_ms);
        self.has_periodic_file = final_at_ms.is_none() && !layout.is_pair;
        if self.has_list {
            self.disown_failover_writes(index, layout);
        }
        let settings = Settings {
            mode: layout.mode(index, &self.rules),
            limits,
            seed: self.started_at << 32,
        };
        self.engine = Some(Replication::new(settings, startup, &self.store));
    }

    /// Must be called when the node gets its list. The failover writes of a periodic snapshot may then be dropped, and
    /// have no excuse for being stale.
    pub(super) fn disown_failover_writes(&mut self, index: usize, layout: &Layout) {
        self.baseline.retain(|key, time| {
            let link = layout.ends_of(*key);
            let is_loaded = self.has_periodic_file && *time < self.started_at;
            !(is_loaded && link.replica == index && self.rules.contains(&link.rule))
        });
    }

    fn load(&mut self, file: File) -> Startup {
        self.baseline = file.baseline;
        self.store.items.replace(file.items);
        self.store.serial.set(file.serial);
        let decode = |state: Vec<u8>| SavedState::decode::<()>(state).unwrap().0;
        Startup {
            file: Some(file.loaded),
            saved: file.state.map(decode),
        }
    }

    /// Makes the snapshot look like one of release 0.6.0, whose state ends earlier.
    pub(super) fn downgrade_snapshot(&mut self) {
        let state = self
            .snapshot
            .as_mut()
            .and_then(|file| file.state.as_mut())
            .unwrap();
        let (_, tail) = postcard::take_from_bytes::<SavedState>(state).unwrap();
        state.truncate(state.len() - tail.len());
    }

    /// Makes the snapshot look like one of a server without replication.
    pub(super) fn strip_snapshot(&mut self) {
        self.snapshot.as_mut().unwrap().state = None;
    }

    /// Whether the last final snapshot must be replaced after a start.
    pub(super) fn has_single_use_snapshot(&self) -> bool {
        let state = self.snapshot.as_ref().and_then(|file| file.state.as_ref());
        state.is_some_and(|state| {
            SavedState::decode::<()>(state.clone())
                .unwrap()
                .0
                .applies_once()
        })
    }

    pub(super) fn save(&mut self, kind: FileKind, moment: SaveKind, omitted: Option<Omission>) {
        let engine = self.engine();
        let has_state = moment == SaveKind::Final || !engine.is_complete();
        let encode = || engine.save(moment, &self.store).encode(&(), Vec::new());
        let state = has_state.then(encode);
        let keeps_replicas = match kind {
            FileKind::Memory => omitted == Some(Omission::DropAtStop),
            FileKind::Snapshot => omitted == Some(Omission::SnapshotWithoutReplicas),
        };
        let mut items = self.store.items.borrow().clone();
        items.retain(|_, item| keeps_replicas || !item.stamp.is_replica);
        let file = Some(File {
            items,
            baseline: self.baseline.clone(),
            serial: self.store.serial(),
            loaded: LoadedFile {
                kind,
                saved_at_ms: self.store.unix_ms(),
            },
            state,
        });
        match kind {
            FileKind::Memory => self.memory_file = file,
            FileKind::Snapshot => self.snapshot = file,
        }
    }

    /// Runs a client request through the engine.
    pub(super) fn change(
        &self,
        key: &[u8],
        intent: Change,
        run: impl FnOnce(&MapStore) -> Option<Change>,
    ) {
        let store = &self.store;
        self.engine()
            .change(key, intent, store, || ((), run(store)));
    }

    /// This node's name for the link to `peer`. It is `None` if the node lacks the rule or the node list.
    pub(super) fn outgoing(
        &self,
        rule: usize,
        peer: usize,
        layout: &Layout,
    ) -> Option<OutgoingLink> {
        // The prefixes have the same length, so the engine keeps the rules in their order.
        let rule = self.rules.iter().position(|own| *own == rule)?;
        self.has_list.then(|| OutgoingLink {
            rule,
            peer: layout.nodes[peer].clone(),
        })
    }

    /// Whether the primary's end of a link is streaming and has nothing to send.
    pub(super) fn is_idle_primary(&self, link: &OutgoingLink) -> bool {
        let engine = self.engine();
        let topology = engine.topology.read();
        topology.find(link).is_some_and(|(links, peering)| {
            let role = Role::Primary;
            let id = LinkId { peering, role };
            let primary: &Primary<_> = &links.peerings[peering].primary.lock();
            primary.may_stop(&engine.stripes, id) && primary.outbox.is_empty(&engine.stripes, id)
        })
    }

    /// Whether the last request of any link has failed.
    pub(super) fn is_failing(&self) -> bool {
        let topology = self.engine().topology.read();
        let mut peerings = topology.links.iter().flat_map(|links| &links.peerings);
        peerings.any(|peering| peering.primary.lock().is_failing())
    }

    /// Whether the replica node's end of a link is in a session and has nothing to send.
    pub(super) fn is_idle_replica(&self, link: &OutgoingLink) -> bool {
        let engine = self.engine();
        let topology = engine.topology.read();
        topology.find(link).is_some_and(|(links, peering)| {
            let role = Role::Replica;
            let id = LinkId { peering, role };
            let replica: &Replica<_> = &links.peerings[peering].replica.lock();
            replica.is_peer_complete()
                && !replica.has_loss()
                && replica.outbox.is_empty(&engine.stripes, id)
        })
    }

    pub(super) fn is_dirty(&self, key: &[u8]) -> bool {
        let stripe = &mut *self.engine().stripes.lock_key(key);
        let link = stripe.routing.as_ref().and_then(|it| it.link_of(key));
        link.is_some_and(|link| stripe.set(link).iter().any(|(dirty, _)| dirty == key))
    }

    /// Whether the key's dirty set has overflowed, and has no entry for the key.
    pub(super) fn has_overflowed(&self, key: &[u8]) -> bool {
        let stripe = &mut *self.engine().stripes.lock_key(key);
        let link = stripe.routing.as_ref().and_then(|it| it.link_of(key));
        let set = match link {
            Some(link) => stripe.set(link),
            None => &mut stripe.unrouted,
        };
        set.inferred_above().is_some() && !set.has_changed(key)
    }
}
