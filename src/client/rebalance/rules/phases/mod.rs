//! The phases of a rebalance. All I/O goes through the requests in `channel.rs`.
//!
//! ```text
//!  plan      list the items of all nodes, and count what would be migrated or deleted
//!  migrate   transfer the keys whose owner changes, and keep forwarding client writes (sync.rs)
//!  publish   serve the new list; from here on, some clients use a key's old node and some its new one
//!  clean     once all clients have the new list, delete the orphaned keys
//! ```
//!
//! **Invariant:** an item is replaced or deleted only if it still has the CAS value on which that decision was based.
//! The only exception is a failed node that has come back with stale items.
//!
//! Start reading at [`Rebalance::run`].

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use super::super::detect_placement::Certainty;
use super::cas_range::{MIGRATION_CAS_END, MigrationCasRange};
use super::channel::{
    CasUpdate, FlushResult, ListFrom, NodeIndex, PublishState, RequestChannel, StoreIf,
};
use super::duplicates::Duplicates;
use super::idle_times::{IdleLimit, IdleTimes};
use super::lock::RebalanceLock;
use super::node_memory::NodeMemory;
use super::routes::{NodeSet, Routes};
use super::sync::KeySource;
use crate::client::key::is_nameable;
use crate::client::rebalance::nodes::change_feed::{Change, Effect};
use crate::client::rebalance::record::{RebalanceRecord, RebalanceStage};
use crate::client::rebalance::summary::MigrationCounts;
use crate::client::{ClientError, ClientResult};
use crate::cluster::own_keys::NODE_CHANGE_RECORD;
use crate::protocol::client::archive::ListedItem;

/// The longest that one round of forwarding client writes waits for the first write.
const CHANGE_POLL_TIMEOUT: Duration = Duration::from_millis(20);

/// The writes of clients count as drained once a round of forwarding them takes less than this.
const LAG_MAX: Duration = Duration::from_secs(1);

/// How long the migration may take to drain the writes of clients.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a scan may lag behind client writes, and how long resyncs are repeated once the new list is published.
/// Giving up costs more there than it does in [`DRAIN_TIMEOUT`], so a burst of writes must not cause it.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// How often publishing may miss its deadline for starting.
const PUBLISH_MISS_COUNT_MAX: u32 = 60;

/// The longest that a node's `watch changes` stream is assumed to take to report a deletion.
const FEED_DELAY_MAX: Duration = Duration::from_millis(100);

/// The most unconfirmed items that are remembered while spilled changes are migrated. The others stay unconfirmed, and
/// become misses if all keys have to be compared again.
const UNCONFIRMED_COUNT_MAX: usize = 1 << 15;

/// The batch size for migrating keys that clients have changed.
const CHANGED_COUNT: usize = 100;

/// If more than this percentage of keys have no item on the node where clients would look, the scheme given with
/// `--placement` is probably wrong.
const MISPLACED_PERCENT_MAX: usize = 40;

/// The number of keys sampled for the `MISPLACED_PERCENT_MAX` check.
const SAMPLE_COUNT: usize = 10_000;

/// A key prefix that matches no key. Flushing it deletes nothing, but has a useful side effect: it raises the CAS
/// counters of all of a node's shards to the same value.
const UNUSED_PREFIX: &[u8] = b"larder:no-such-key";

const KEY_TOO_LONG: &str = "the key is too long for a request of the text protocol";

const PROBE: &[u8] = b"larder:node-change-probe";

const ORPHANS_OF_UNKNOWN_SCHEME: ClientError = ClientError::ConditionFailed(
    "an earlier rebalance left orphaned keys, and there are too few requests to detect the hashing scheme: name the \
     clients with --placement. Nothing was changed",
);

const NO_ROOM_FOR_DUPLICATES: ClientError = ClientError::ConditionFailed(
    "too few requests to detect the hashing scheme, and too little memory to migrate the keys for all schemes: name \
     the clients with --placement. Nothing was changed",
);

const TOO_MANY_WRITES: ClientError = ClientError::ConditionFailed(
    "clients change items faster than they can be migrated; retry when there are fewer writes",
);

const TOO_SLOW_TO_PUBLISH: ClientError = ClientError::ConditionFailed(
    "the nodes answer too slowly to keep up with the writes of clients; run the command closer to them",
);

pub(crate) struct RebalanceOptions {
    /// The time within which every client picks up the new list.
    pub(crate) refresh: Duration,
    /// The rate limit, in migrated items per second.
    pub(crate) rate: Option<u32>,
    /// The Unix time at which this process started the rebalance. The value differs between coordinators, so it also
    /// identifies the holder of the lock.
    pub(crate) unix_us: u64,
    /// The encoded node lists and hashing schemes, to be stored in the record.
    pub(crate) lists: Vec<u8>,
    /// The nodes that are reachable at the start.
    pub(crate) reachable: Vec<NodeIndex>,
    /// The reachable nodes of the list that is currently served.
    pub(crate) listed: Vec<NodeIndex>,
    /// The progress record of an earlier rebalance, as read from the `listed` nodes before taking the lock.
    pub(crate) found: Option<Vec<u8>>,
}

#[derive(Default)]
pub(crate) struct NodeState {
    /// The node's clock just before its items were listed.
    time_s: u64,
    memory: NodeMemory,
    /// Items with a higher CAS value have been written since the rebalance began.
    pub(crate) start_cas: u64,
    /// Determines which incoming items fit on this node.
    idle_limit: IdleLimit,
}

/// A migrated item that did not replace an existing item. It is unconfirmed because a client may have just deleted the
/// key on the target, and the change feed reports that with a delay.
pub(crate) struct UnconfirmedItem {
    pub(crate) written_at: Duration,
    pub(crate) node: NodeIndex,
    pub(crate) key: Vec<u8>,
    pub(crate) cas: u64,
}

/// The state machine of one rebalance.
pub(crate) struct Rebalance<'p> {
    pub(crate) channel: &'p RequestChannel,
    pub(super) options: RebalanceOptions,
    pub(crate) routes: Arc<Routes>,
    pub(crate) certainty: Certainty,
    /// Every node that has been reachable at some point, by index.
    pub(crate) nodes: BTreeMap<NodeIndex, NodeState>,
    /// The nodes that are currently reachable.
    pub(crate) reachable: Vec<NodeIndex>,
    pub(crate) lock: RebalanceLock<'p>,
    pub(crate) cas_range: MigrationCasRange,
    /// The new list is being served to clients.
    pub(crate) is_published: bool,
    /// Client writes that have not been migrated yet, by key and node.
    pending: BTreeMap<Vec<u8>, BTreeMap<NodeIndex, Effect>>,
    pub(crate) unconfirmed: Vec<UnconfirmedItem>,
    /// The change feed has lost events, so a full resync of all keys is needed.
    is_incomplete: bool,
    /// The value of `cas_range.next` when the latest full resync began. A migrated item with a lower CAS value was
    /// therefore written before that resync.
    pub(crate) compared_from: u64,
    /// Client writes may have been missed, because no coordinator was running, or because a node has failed or come
    /// back.
    is_interrupted: bool,
    /// The nodes whose items have all been synchronized since the last interruption.
    pub(super) scanned: BTreeSet<NodeIndex>,
    /// When the migration last drained the writes of clients.
    synced: Duration,
    /// Set if the last rebalance has left duplicates, and the hashing scheme is still unknown.
    pub(super) duplicates: Option<Duplicates>,
    pub(crate) counts: MigrationCounts,
}

impl<'p> Rebalance<'p> {
    pub(crate) fn new(
        channel: &'p RequestChannel,
        routes: Arc<Routes>,
        certainty: Certainty,
        options: RebalanceOptions,
    ) -> Self {
        let reachable = options.reachable.iter();
        let nodes = reachable.map(|&node| (node, NodeState::default()));
        Self {
            channel,
            routes,
            certainty,
            nodes: nodes.collect(),
            reachable: options.reachable.clone(),
            lock: RebalanceLock::new(channel, options.unix_us.to_string().into_bytes()),
            cas_range: MigrationCasRange::default(),
            options,
            is_published: false,
            pending: BTreeMap::new(),
            unconfirmed: Vec::new(),
            compared_from: 0,
            is_incomplete: false,
            is_interrupted: false,
            scanned: BTreeSet::new(),
            synced: Duration::ZERO,
            duplicates: None,
            counts: MigrationCounts::default(),
        }
    }

    /// Migrates the keys, publishes the new list, and deletes the orphaned keys.
    pub(crate) async fn run(&mut self) -> ClientResult<()> {
        self.lock().await?;
        // Discard the client writes that the change feed has buffered. Their order across nodes is unknown by now, and
        // the full scan that follows will find them anyway.
        self.channel.changes(None).await;
        self.plan().await?;
        if let Some(duplicates) = self.duplicates.clone() {
            self.remove_stale_duplicates(&duplicates).await?;
        }
        self.remove_leftovers().await?;
        self.promote_replicas().await?;
        for node in self.reachable() {
            // Find a CAS value that is above that of every existing item on the node, and below that of every later
            // write. Each shard has its own CAS counter, but a prefix flush raises all counters to the same value. A
            // probe item that is stored between two such flushes therefore gets the CAS value that we need.
            self.channel
                .flush_prefix(node, UNUSED_PREFIX.to_vec())
                .await;
            let start_cas = self.probe(node).await;
            self.channel
                .flush_prefix(node, UNUSED_PREFIX.to_vec())
                .await;
            self.nodes.entry(node).or_default().start_cas = start_cas;
        }
        // After an interruption, the next coordinator needs the record of the duplicates to check them again.
        if self.duplicates.is_none() {
            self.store_record(RebalanceStage::Migrating).await?;
        }
        self.sync_all(ListFrom::Start).await?;
        self.drain_writes(None).await?;
        self.store_record(RebalanceStage::Published).await?;
        self.finish().await
    }

    /// Finishes a rebalance that was interrupted after, or just before, publishing the new list.
    pub(crate) async fn resume(
        &mut self,
        record: &RebalanceRecord,
        is_published: bool,
    ) -> ClientResult<()> {
        self.lock().await?;
        if record.stage == RebalanceStage::Cleaning {
            self.remove_orphans().await?;
            return self.end().await;
        }
        for (node, state) in &mut self.nodes {
            // The record has no starting CAS value for a node that was unreachable when the migration began, so treat
            // all of that node's items as newly written.
            state.start_cas = record.start_cas(*node).unwrap_or(0);
        }
        self.is_published = is_published;
        self.cas_range = MigrationCasRange::begin(self.options.unix_us, 0).after(record.cas_range);
        self.is_interrupted = true;
        self.finish().await
    }

    /// Gives up a rebalance whose list no node serves, and stores its [`RebalanceRecord::abandoned`] record.
    pub(crate) async fn abandon(&mut self, record: &RebalanceRecord) -> ClientResult<()> {
        self.lock().await?;
        // The list may still arrive, as through DNS, and clients would then read the migrated items as stale values.
        // The record changes last, so that the next coordinator deletes the rest after an interruption.
        let cas_range = MigrationCasRange::begin(self.options.unix_us, 0).after(record.cas_range);
        for node in self.reachable() {
            // This includes the items of a node that has failed since. Clients may have changed their originals.
            let is_migrated = |_: &Self, item: &ListedItem| cas_range.is_migrated(item.cas);
            self.remove(node, ListFrom::NewListing, is_migrated).await?;
        }
        self.store_on_all(record).await?;
        self.release().await;
        Ok(())
    }

    /// Deletes orphaned keys: items on nodes where no client looks for them.
    pub(crate) async fn clean(&mut self) -> ClientResult<()> {
        self.lock().await?;
        self.plan().await?;
        self.remove_orphans().await?;
        self.end().await
    }

    pub(crate) async fn release(&mut self) {
        self.lock.release(&self.reachable).await;
    }

    /// Acquires the cluster-wide lock, checks that nothing has changed since the coordinator started, and reads each
    /// node's clock and memory stats.
    async fn lock(&mut self) -> ClientResult<()> {
        self.lock.acquire(&self.options.reachable).await?;
        if RebalanceRecord::find(self.channel, &self.options.listed).await != self.options.found {
            return Err(ClientError::ConditionFailed(
                "another rebalance finished in the meantime; repeat the command",
            ));
        }
        self.channel.check_list().await;
        for (node, state) in &mut self.nodes {
            let info = self.channel.info(*node).await;
            state.time_s = info.time_s;
            state.memory = info.memory;
        }
        Ok(())
    }

    async fn store_record(&mut self, stage: RebalanceStage) -> ClientResult<()> {
        let count = self.routes.nodes.len();
        let start_cas = |node| {
            let start_cas = self.nodes.get(&node).map_or(0, |state| state.start_cas);
            (!self.routes.has_failed(node)).then_some(start_cas)
        };
        let record = RebalanceRecord {
            stage,
            cas_range: self.cas_range,
            start_cas_values: (0..count).map(start_cas).collect(),
            lists: self.options.lists.clone(),
        };
        self.store_on_all(&record).await
    }

    async fn store_on_all(&mut self, record: &RebalanceRecord) -> ClientResult<()> {
        for node in self.reachable() {
            self.lock.check(node).await?;
            record.store(self.channel, node).await;
        }
        Ok(())
    }

    pub(crate) fn reachable(&self) -> Vec<NodeIndex> {
        self.reachable.clone()
    }

    /// Samples a node's CAS counter by storing a short-lived item.
    async fn probe(&self, node: NodeIndex) -> u64 {
        let stored = self
            .channel
            .store(node, PROBE, Vec::new(), StoreIf::Always, 1);
        stored.await.unwrap_or(0)
    }

    /// Scans all nodes to plan the migration, without modifying any item.
    pub(crate) async fn plan(&mut self) -> ClientResult<()> {
        let unix_us = self.options.unix_us;
        let record = self.options.found.as_deref();
        let record = record.map(|bytes| RebalanceRecord::parse(bytes, unix_us));
        let mut stage = record.as_ref().map(|record| record.stage);
        if stage == Some(RebalanceStage::Duplicates) && !self.has_all_duplicates().await {
            stage = Some(RebalanceStage::OrphansLeft);
        }
        if let Some(stage) = stage
            && self.certainty == Certainty::Unknown
        {
            match stage {
                RebalanceStage::Migrating => {}
                RebalanceStage::Duplicates => self.duplicates = self.read_duplicates().await,
                _ => return Err(ORPHANS_OF_UNKNOWN_SCHEME),
            }
        }
        // Keyed by the node that has the items now and the node that will have them.
        let mut idle_times: BTreeMap<(NodeIndex, NodeIndex), IdleTimes> = BTreeMap::new();
        let mut highest = 0;
        // A sample of keys, chosen by lowest hash, for checking `--placement`. The flag says whether the key exists on
        // a node where clients would look for it. One such node is enough, because items with the same key on other
        // nodes may just be orphans.
        let mut sample: BTreeMap<u64, bool> = BTreeMap::new();
        let hashes = BuildHasherDefault::<DefaultHasher>::default();
        for node in self.reachable() {
            let is_old = self.routes.is_in_old_list(node);
            let mut from = ListFrom::NewListing;
            let mut listed = 0;
            while let Some(items) = self.list(node, &mut from).await? {
                listed += items.iter().map(|item| item.size).sum::<u64>();
                self.counts.items += if is_old { items.len() as u64 } else { 0 };
                for item in items {
                    let targets = self.planned_targets(node, &item);
                    if !is_nameable(&item.key) {
                        if !targets.is_empty() {
                            self.skip(&item.key, KEY_TOO_LONG);
                        }
                        continue;
                    }
                    if item.cas < MIGRATION_CAS_END {
                        highest = highest.max(item.cas);
                    }
                    let is_orphaned = self.is_orphaned(&item.key, node);
                    if is_old {
                        *sample.entry(hashes.hash_one(&item.key)).or_default() |= !is_orphaned;
                        if sample.len() > SAMPLE_COUNT {
                            sample.pop_last();
                        }
                    }
                    if is_orphaned {
                        self.counts.orphaned += u64::from(self.is_deletable(node));
                        continue;
                    }
                    let idle_s = self.nodes[&node].time_s.saturating_sub(item.last_access);
                    idle_times
                        .entry((node, node))
                        .or_default()
                        .add(idle_s, item.size);
                    if !targets.is_empty() {
                        self.counts.to_migrate += 1;
                        self.counts.size += item.size;
                    }
                    for target in targets {
                        idle_times
                            .entry((node, target))
                            .or_default()
                            .add(idle_s, item.size);
                    }
                }
            }
            self.nodes.entry(node).or_default().memory.listed = listed;
        }
        let misplaced = sample.values().filter(|is_placed| !**is_placed).count();
        // With orphans, most items can be misplaced under the right scheme too. `find_for_change` checks it instead.
        let has_orphans = stage == Some(RebalanceStage::OrphansLeft);
        if self.certainty == Certainty::Named
            && !has_orphans
            && misplaced * 100 > sample.len() * MISPLACED_PERCENT_MAX
        {
            return Err(ClientError::ConditionFailed(
                "most items are not where the clients of --placement would look for them: the name is wrong, or clients use \
                 other node names or a key prefix that they do not hash. Nothing was changed",
            ));
        }
        for node in self.reachable() {
            let idle_limit = self.idle_limit(node, &idle_times);
            if self.certainty == Certainty::Unknown && idle_limit != IdleLimit::default() {
                return Err(NO_ROOM_FOR_DUPLICATES);
            }
            self.nodes.entry(node).or_default().idle_limit = idle_limit;
        }
        let begun = MigrationCasRange::begin(unix_us, highest);
        let interrupted = record.filter(|record| record.stage == RebalanceStage::Migrating);
        self.cas_range = interrupted.map_or(begun, |record| begun.after(record.cas_range));
        Ok(())
    }

    /// The nodes that need room for this item. Of several duplicates only one counts, and only for nodes without one.
    fn planned_targets(&self, node: NodeIndex, item: &ListedItem) -> NodeSet {
        let mut targets = self.routes.targets(&item.key, node);
        if self.is_duplicate(node, item.cas) {
            let owners = self.routes.old_owners(&item.key);
            targets.retain(|target| owners.first() == Some(&node) && !owners.contains(target));
        }
        targets
    }

    /// Decides which incoming items fit on `target`. `listed` has a histogram of item sizes by idle time for each pair
    /// of current node and target node.
    fn idle_limit(
        &self,
        target: NodeIndex,
        listed: &BTreeMap<(NodeIndex, NodeIndex), IdleTimes>,
    ) -> IdleLimit {
        let memory = &self.nodes[&target].memory;
        let mut own = IdleTimes::default();
        let mut incoming = IdleTimes::default();
        for ((source, _), items) in listed.iter().filter(|((_, to), _)| *to == target) {
            match *source == target {
                true => own.add_weighted(items, memory.own_weight()),
                false => incoming.add_weighted(items, self.nodes[source].memory.weight_on(memory)),
            }
        }
        own.limit(&incoming, memory.free())
    }

    /// Whether an item is orphaned under the old list, meaning that no client looks for its key on this node. While the
    /// key's owner is down and has no stand-in, clients may have failed over to any listed node, so only items on
    /// unlisted nodes count.
    fn is_orphaned(&self, key: &[u8], node: NodeIndex) -> bool {
        let is_owner = |node: &NodeIndex| self.routes.is_old_owner(key, *node);
        !self.routes.is_in_old_list(node) || !is_owner(&node) && self.reachable.iter().any(is_owner)
    }

    /// Whether the orphaned items of this node can be deleted safely. That requires either a known hashing scheme or a
    /// node that is not in the old list.
    fn is_deletable(&self, node: NodeIndex) -> bool {
        self.certainty != Certainty::Unknown || !self.routes.is_in_old_list(node)
    }

    /// Returns the next items of a node's listing, or `None` at the end.
    pub(super) async fn list(
        &mut self,
        node: NodeIndex,
        from: &mut ListFrom,
    ) -> ClientResult<Option<Vec<ListedItem>>> {
        self.lock.renew_if_due().await?;
        let next = std::mem::replace(from, ListFrom::Cursor);
        let items = self.channel.list(node, next).await;
        Ok((!items.is_empty()).then_some(items))
    }

    /// Deletes the items of a node that match `should_delete`.
    async fn remove(
        &mut self,
        node: NodeIndex,
        mut from: ListFrom,
        should_delete: impl Fn(&Self, &ListedItem) -> bool,
    ) -> ClientResult<()> {
        while let Some(mut items) = self.list(node, &mut from).await? {
            items.retain(|item| is_nameable(&item.key) && should_delete(self, item));
            let unused = items.into_iter().map(|item| (item.key, item.cas));
            self.counts.removed += self.delete(node, unused.collect()).await?;
        }
        Ok(())
    }

    /// Deletes the leftovers of earlier rebalances: orphaned keys, and items migrated by an interrupted coordinator,
    /// which may be stale by now.
    async fn remove_leftovers(&mut self) -> ClientResult<()> {
        let duplicates = self.read_duplicates().await;
        for node in self.reachable() {
            let is_leftover = |rebalance: &Self, item: &ListedItem| {
                // A duplicate is not the write of a client that has failed over, even if the key's owner is down.
                let is_duplicate = duplicates
                    .as_ref()
                    .is_some_and(|it| it.contains(node, item.cas));
                let is_orphaned = rebalance.is_orphaned(&item.key, node)
                    || is_duplicate && !rebalance.routes.is_old_owner(&item.key, node);
                rebalance.cas_range.is_migrated(item.cas)
                    || is_orphaned && rebalance.is_deletable(node)
            };
            self.remove(node, ListFrom::Start, is_leftover).await?;
        }
        Ok(())
    }

    /// Turns the replicas of failed nodes into ordinary items. They are the only items for their keys, and a node
    /// would drop them if it restarted.
    async fn promote_replicas(&mut self) -> ClientResult<()> {
        if self.routes.failover.failed.is_empty() {
            return Ok(());
        }
        for node in self.reachable() {
            let mut from = ListFrom::Start;
            while let Some(items) = self.list(node, &mut from).await? {
                let mut keys: Vec<_> = items.into_iter().map(|item| item.key).collect();
                keys.retain(|key| is_nameable(key) && self.routes.is_stand_in(key, node));
                if !keys.is_empty() {
                    self.lock.check(node).await?;
                    self.channel.promote(node, keys).await;
                }
            }
        }
        Ok(())
    }

    /// Scans all nodes and synchronizes every key between its old and new node, forwarding client writes along the way.
    async fn sync_all(&mut self, list: ListFrom) -> ClientResult<()> {
        let begun = self.channel.now.get();
        let mut lagging_since = None;
        let mut nodes = self.reachable();
        // Failed nodes come first, because the writes of clients there are lost until they are scanned.
        nodes.sort_by_key(|node| !self.routes.has_failed(*node));
        for node in nodes {
            let mut from = list;
            while let Some(items) = self.list(node, &mut from).await? {
                let round_begun = self.channel.now.get();
                self.forward_changes(Some(Duration::ZERO)).await?;
                // Under overload, forwarding leaves the scan so little time that it would take days.
                let now = self.channel.now.get();
                if now - round_begun < LAG_MAX {
                    lagging_since = None;
                } else if now > *lagging_since.get_or_insert(now) + OVERLOAD_TIMEOUT {
                    return Err(TOO_MANY_WRITES);
                }
                let mut keys = Vec::with_capacity(items.len());
                for item in items {
                    if !is_nameable(&item.key) {
                        continue;
                    }
                    if self.is_published || self.can_fit(node, &item) {
                        keys.push((item.key, BTreeMap::new()));
                    } else if self.has_reachable_target(node, &item) {
                        self.counts.cold += 1;
                    } else {
                        self.skip(&item.key, "its new node does not answer");
                    }
                }
                self.sync(keys, KeySource::Scan(node)).await?;
                if let Some(rate) = self.options.rate.filter(|rate| *rate > 0) {
                    let due = self.counts.migrated as f64 / f64::from(rate);
                    let due = begun + Duration::from_secs_f64(due);
                    while let now = self.channel.now.get()
                        && now < due
                    {
                        self.forward_changes(Some(CHANGE_POLL_TIMEOUT.min(due - now)))
                            .await?;
                    }
                }
            }
            self.scanned.insert(node);
        }
        Ok(())
    }

    fn has_reachable_target(&self, node: NodeIndex, item: &ListedItem) -> bool {
        let targets = self.routes.targets(&item.key, node);
        targets.iter().any(|target| self.reachable.contains(target))
    }

    /// Whether the item was used recently enough to get room on one of its target nodes.
    fn can_fit(&self, node: NodeIndex, item: &ListedItem) -> bool {
        let idle_s = self.nodes[&node].time_s.saturating_sub(item.last_access);
        let targets = self.routes.targets(&item.key, node);
        let mut nodes = targets.iter().filter_map(|target| self.nodes.get(target));
        targets.is_empty() || nodes.any(|state| state.idle_limit.allows(idle_s))
    }

    /// Counts an item that cannot be migrated.
    pub(crate) fn skip(&mut self, key: &[u8], cause: &str) {
        self.counts.skipped += 1;
        let first = &mut self.counts.first_skipped;
        first.get_or_insert_with(|| (key.to_vec(), cause.to_owned()));
    }

    /// Deletes each item if its CAS value still matches, and returns how many were deleted.
    pub(crate) async fn delete(
        &mut self,
        node: NodeIndex,
        items: Vec<(Vec<u8>, u64)>,
    ) -> ClientResult<u64> {
        if items.is_empty() {
            return Ok(0);
        }
        self.lock.check(node).await?;
        Ok(self.channel.delete(node, items).await)
    }

    /// Queues a changed key for the next round of synchronization.
    pub(crate) fn queue_change(&mut self, node: NodeIndex, key: Vec<u8>, effect: Effect) {
        let effects = self.pending.entry(key).or_default();
        let known = effects.entry(node).or_insert(effect);
        *known = known.then(effect);
    }

    /// Runs one round of forwarding client writes. Waits up to `wait` for the first write; with `None`, waits until all
    /// writes made so far have been reported.
    async fn forward_changes(&mut self, wait: Option<Duration>) -> ClientResult<()> {
        self.lock.renew_if_due().await?;
        let begun = self.channel.now.get();
        let changes = self.channel.changes(wait).await;
        self.is_incomplete |= changes.incomplete;
        for (flushed, prefix) in changes.flushed_prefixes {
            for node in self.reachable().into_iter().filter(|node| *node != flushed) {
                self.lock.check(node).await?;
                let result = self.channel.flush_prefix(node, prefix.clone()).await;
                self.is_incomplete |= result == FlushResult::Rejected;
            }
        }
        self.sync_changes(changes.items).await?;
        while changes.has_spilled
            && let items = self.channel.spilled_changes().await
            && !items.is_empty()
        {
            self.lock.renew_if_due().await?;
            self.unconfirmed.truncate(UNCONFIRMED_COUNT_MAX);
            self.sync_changes(items).await?;
        }
        self.confirm(begun).await
    }

    /// Synchronizes the keys of these changes, and those that are queued.
    async fn sync_changes(&mut self, changes: Vec<Change>) -> ClientResult<()> {
        for (node, key, effect) in changes {
            if is_nameable(&key) {
                self.queue_change(node, key, effect);
            }
        }
        let mut pending = std::mem::take(&mut self.pending).into_iter().peekable();
        while pending.peek().is_some() {
            let batch = pending.by_ref().take(CHANGED_COUNT).collect();
            self.sync(batch, KeySource::ChangeFeed).await?;
        }
        Ok(())
    }

    /// Marks migrated items as confirmed once they are older than `FEED_DELAY_MAX`. If a client had deleted the key on
    /// the target just before the item was written, the change feed would have reported that by `now`.
    async fn confirm(&mut self, now: Duration) -> ClientResult<()> {
        let mut updates: BTreeMap<NodeIndex, Vec<CasUpdate>> = BTreeMap::new();
        let is_reported = |item: &mut UnconfirmedItem| item.written_at + FEED_DELAY_MAX < now;
        for item in self.unconfirmed.extract_if(.., is_reported) {
            updates.entry(item.node).or_default().push(CasUpdate {
                key: item.key,
                expected_cas: item.cas,
                new_cas: self.cas_range.take(),
            });
        }
        self.set_cas(updates).await
    }

    /// Forwards client writes until the time `until`, if one is given, and then until they are drained.
    async fn drain_writes(&mut self, until: Option<Duration>) -> ClientResult<()> {
        let until = until.unwrap_or_else(|| self.channel.now.get());
        // A full resync of a large cache takes longer than the timeout, so the timeout starts after the first one.
        let mut resynced_at = None;
        loop {
            let begun = self.channel.now.get();
            let left = until.saturating_sub(begun);
            let wait = (!left.is_zero()).then_some(left.min(CHANGE_POLL_TIMEOUT));
            self.forward_changes(wait).await?;
            while std::mem::take(&mut self.is_incomplete) {
                let timeout = match self.is_published {
                    true => OVERLOAD_TIMEOUT,
                    false => DRAIN_TIMEOUT,
                };
                if resynced_at.is_some_and(|at| self.channel.now.get() > at + timeout) {
                    return Err(TOO_MANY_WRITES);
                }
                self.compared_from = self.cas_range.next;
                self.sync_all(ListFrom::NewListing).await?;
                if self.channel.now.get() > until {
                    resynced_at.get_or_insert(self.channel.now.get());
                }
            }
            let now = self.channel.now.get();
            let is_late = now > resynced_at.unwrap_or(until) + DRAIN_TIMEOUT;
            if !left.is_zero() || !self.pending.is_empty() && !is_late {
                continue;
            }
            if now - begun < LAG_MAX {
                self.synced = begun;
                return Ok(());
            }
            if is_late {
                if !self.is_published {
                    return Err(TOO_MANY_WRITES);
                }
                // Clients already have the new list, so the lag must not hold up `publish`.
                self.synced = now;
                return Ok(());
            }
        }
    }

    /// Publishes the new list, and deletes the orphaned keys once all clients have it. If a node fails while the list
    /// is propagating, continues with the others.
    async fn finish(&mut self) -> ClientResult<()> {
        let channel = self.channel;
        loop {
            match channel.until_nodes_change(self.publish()).await {
                Ok(result) => break result?,
                Err(reachable) => {
                    self.reachable = reachable;
                    self.is_interrupted = true;
                }
            }
        }
        let (certainty, routes) = self.channel.detect_schemes().await;
        self.certainty = certainty;
        self.routes = routes.map_or(Arc::clone(&self.routes), Arc::new);
        if self.routes.has_duplicates {
            self.record_duplicates().await?;
            self.release().await;
            return Ok(());
        }
        // Record the cleanup stage first. Otherwise, if this process is interrupted, the next one would mistake the
        // items that cleanup has deleted from their old nodes for deletions by clients.
        self.store_record(RebalanceStage::Cleaning).await?;
        self.remove_orphans().await?;
        self.end().await
    }

    /// Publishes the new list, and forwards client writes in both directions until all clients have it.
    async fn publish(&mut self) -> ClientResult<()> {
        if self.is_interrupted {
            self.compare_all().await?;
        }
        // Start publishing only while the migration is at most `LAG_MAX` behind the client writes. If this process was
        // suspended, the writes made meanwhile are thus migrated first. The limit must not be stricter than the one in
        // `drain_writes`, or publishing might never start.
        let mut miss_count = 0;
        loop {
            match self.channel.publish(self.synced + LAG_MAX).await {
                PublishState::NotStarted if miss_count < PUBLISH_MISS_COUNT_MAX => miss_count += 1,
                PublishState::NotStarted => return Err(TOO_SLOW_TO_PUBLISH),
                PublishState::InProgress => self.is_published = true,
                PublishState::Done => break,
            }
            self.drain_writes(None).await?;
        }
        self.is_published = true;
        // Clients may have fetched the old list until this moment, so the refresh interval starts now.
        let until = self.channel.now.get() + self.options.refresh;
        self.drain_writes(Some(until)).await?;
        self.drain_writes(None).await?;
        self.channel.check_list().await;
        Ok(())
    }

    /// Resynchronizes all keys after an interruption, during which the old and new nodes may have diverged.
    async fn compare_all(&mut self) -> ClientResult<()> {
        let reachable = self.reachable();
        self.lock.update_nodes(&reachable).await?;
        for node in reachable {
            let item = self.channel.get(node, NODE_CHANGE_RECORD.to_vec()).await;
            let record = item.map(|(_, bytes)| RebalanceRecord::parse(&bytes, 0));
            // A node without this rebalance's record has lost its items, so everything that it has now is newly
            // written. If a coordinator was killed while it recorded that, only the node's own record may say so.
            let recorded = record
                .filter(|record| record.cas_range.first == self.cas_range.first)
                .and_then(|record| record.start_cas(node));
            let state = self.nodes.entry(node).or_default();
            state.start_cas = state.start_cas.min(recorded.unwrap_or(0));
        }
        self.store_record(RebalanceStage::Published).await?;
        // Discard the client writes that the change feed has buffered. Their order across nodes is unknown by now, and
        // the full scan that follows will find them anyway.
        self.channel.changes(None).await;
        self.pending.clear();
        self.unconfirmed.clear();
        self.scanned.clear();
        self.is_incomplete = true;
        self.drain_writes(None).await?;
        self.is_interrupted = false;
        Ok(())
    }

    /// Deletes the keys that are orphaned under the new list.
    async fn remove_orphans(&mut self) -> ClientResult<()> {
        if self.certainty == Certainty::Unknown {
            return Ok(());
        }
        for node in self.reachable() {
            // Skip nodes that have left the cluster: they will be stopped or flushed anyway.
            if self.routes.is_in_new_list(node) {
                let should_delete = |rebalance: &Self, item: &ListedItem| {
                    !rebalance.routes.is_new_owner(&item.key, node)
                };
                self.remove(node, ListFrom::NewListing, should_delete)
                    .await?;
            }
        }
        Ok(())
    }

    /// Removes the record and releases the lock. If the hashing scheme is unknown, the orphaned keys could not be
    /// deleted, so the record is replaced by one that says so.
    async fn end(&mut self) -> ClientResult<()> {
        if self.certainty == Certainty::Unknown {
            self.store_record(RebalanceStage::OrphansLeft).await?;
        } else {
            for node in self.reachable() {
                self.lock.check(node).await?;
                RebalanceRecord::remove(self.channel, node).await;
            }
        }
        self.release().await;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
