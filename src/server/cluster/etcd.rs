//! Node list in etcd: this node registers itself, and follows the changes made by other nodes.
//!
//! The list is polled periodically. While etcd is unreachable, the last list is served. The logic for edits and
//! versions is in `crate::cluster::etcd`.
//!
//! A node is identified by its name and port, so one that starts with a new address replaces its old entry. It refuses
//! to start if its state file belongs to another prefix. With `--leave`, a node that cannot reach etcd at shutdown
//! exits and remains listed.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::etcd_client::{EtcdClient, EtcdError, EtcdValue, Renewal, Transaction, delete, put};
use super::flush_stale_items;
use super::node_source::NodeSource;
use super::node_source::StillListed;
use super::served_list::ServedList;
use crate::cluster::config_endpoint::Refused;
use crate::cluster::etcd::{
    EditError, ListEdit, Past, edited, encode, list_key, load_key, must_flush, record_removal,
    removed, removed_key, running_key,
};
use crate::cluster::nodes_file::NodesFile;
use crate::cluster::{ConfigEndpoint, ListChange, Node, NodeHealth, NodeList, NodeLoad, NodeState};
use crate::config::Config;
use crate::config::admin::AdminListen;
use crate::session::Shared;
use crate::start_error::StartError;
use crate::time::unix_us;

/// Pause between two attempts to get the first list.
const PAUSE_FIRST: Duration = Duration::from_millis(200);

/// Number of poll intervals without a lease renewal after which etcd lets a node's lease expire, and the node counts as
/// down.
const LEASE_INTERVALS: u32 = 10;

/// Minimum TTL of the etcd lease, in seconds. A busy host could fail to renew a shorter lease in time.
const LEASE_MIN_S: u64 = 5;

/// Maximum number of attempts at one edit of the list when it conflicts with edits by other nodes.
const ATTEMPTS_MAX: usize = 20;

/// Maximum number of distinct errors logged during one etcd outage.
const LOGGED_ERROR_COUNT_MAX: usize = 10;

/// Base interval of the load reports that each node writes to etcd. It is multiplied by the number of nodes, but at
/// least by [`LOAD_NODES_MIN`], so the whole cluster writes at most three reports a minute. The rate matters because
/// etcd keeps every write until it is compacted. At this rate, etcd's default quota of 2 GiB lasts for years.
const LOAD_PAUSE: Duration = Duration::from_secs(20);
const LOAD_NODES_MIN: usize = 3;

/// The keys of this cluster in etcd.
struct EtcdSnapshot {
    node_list: Option<NodeList>,
    revision: i64,
    /// All etcd keys of the cluster. They include a "running key" per node, which exists only while that node is up and
    /// holds the URL of its admin page.
    values: HashMap<String, EtcdValue>,
}

pub(super) struct EtcdList {
    client: EtcdClient,
    prefix: String,
    /// Time between two reads of the list.
    interval: Duration,
    next_read: Instant,
    admin: AdminListen,
    /// This node must still add itself to the list.
    must_join: bool,
    /// This node was removed from the list on purpose.
    is_removed: bool,
    /// See [`Past::was_member`].
    was_member: bool,
    /// Set by `--standby`, and cleared once an administrator has added this node to the list.
    is_standby: bool,
    /// The etcd lease of the key that marks this node as running. `None` until that key is written.
    lease: Option<i64>,
    load: NodeLoad,
    next_load: Instant,
    /// The last attempt to read the list has failed.
    last_read_failed: bool,
    /// The distinct errors of the current etcd outage. Several errors can alternate, so all are remembered in order to
    /// log each only once.
    logged_errors: Vec<EtcdError>,
}

impl EtcdList {
    pub(super) fn open(config: &Config, list: &ServedList) -> Result<Self, StartError> {
        let cluster = &config.cluster;
        Ok(Self {
            client: EtcdClient::new(&cluster.etcd)?,
            prefix: cluster.etcd.prefix.clone(),
            interval: Duration::from_millis(cluster.etcd.interval_ms.into()),
            next_read: Instant::now(),
            admin: config.admin.clone(),
            must_join: true,
            is_removed: false,
            was_member: list.has_state_of_cluster,
            is_standby: cluster.standby,
            lease: None,
            load: NodeLoad::default(),
            next_load: Instant::now(),
            last_read_failed: false,
            logged_errors: Vec::new(),
        })
    }

    /// Reads the node list from etcd, and adds this node to it if necessary.
    ///
    /// After a failed read, this node waits one more interval before it adds itself. etcd may have been restored from a
    /// backup in the meantime, and the nodes that have a newer list must write that list back first.
    fn refresh(&mut self, list: &mut ServedList, shared: &Shared) {
        let endpoint = &shared.endpoint;
        let is_joining = self.is_about_to_join();
        let edit = match is_joining {
            true if self.is_standby => ListEdit::Return(endpoint.node().clone()),
            true => ListEdit::Join(endpoint.node().clone()),
            false => ListEdit::Follow,
        };
        // Joining is attempted once. `change` sets `must_join` again if it finds this node missing from the list.
        self.must_join &= !is_joining;
        // Renew this node's etcd lease, then update the node list. The two requests need different etcd permissions, so
        // one can fail while the other succeeds. If etcd is still unreachable, skip the update, which would only run
        // into the same timeouts.
        let renewed = self.renew_lease();
        let changed = match &renewed {
            Err(error @ EtcdError::Unreachable(_)) if self.last_read_failed => Err(error.clone()),
            _ => self.change(list, shared, &edit, &|| true),
        };
        self.last_read_failed = changed.is_err();
        self.must_join |= is_joining && self.last_read_failed;
        if is_joining && self.is_standby && !self.last_read_failed && list.last.is_none() {
            log::warn!(
                "cluster: no node is listed yet, clients wait: start a node without --standby"
            );
        }
        self.record_error(list, endpoint, changed.and(renewed).err());
    }

    /// Applies an edit to the list, retrying if another node changes it concurrently. The edit is abandoned if
    /// `is_wanted`, which is called before each write, returns false.
    fn change(
        &mut self,
        list: &mut ServedList,
        shared: &Shared,
        edit: &ListEdit,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<(), EtcdError> {
        let endpoint = &shared.endpoint;
        let joined = match edit {
            ListEdit::Join(node) => Some(self.lease_running_key(node, shared)?),
            ListEdit::Follow | ListEdit::Return(_) | ListEdit::Leave(_) | ListEdit::Replace(_) => {
                None
            }
        };
        for _ in 0..ATTEMPTS_MAX {
            let found = self.read(list)?;
            let new = edited(found.node_list.as_ref(), list.last.as_ref(), edit);
            let new = match new {
                Ok(new) => new,
                Err(EditError::Document(error)) => {
                    return Err(EtcdError::Invalid(error.to_string()));
                }
                Err(EditError::Stale) => {
                    // The client based its change on an outdated list. Serve the current one, so that it can retry.
                    self.follow_found(&found, list, shared)?;
                    return Err(EtcdError::Stale);
                }
            };
            let Some(new) = new else {
                return self.follow_found(&found, list, shared);
            };
            if !is_wanted() {
                return Ok(());
            }
            let record_key = removed_key(&self.prefix);
            let past = Past {
                was_member: self.was_member,
                removed: found.values.get(&record_key).map_or("", |it| &it.text),
            };
            if let ListEdit::Join(node) = edit
                && must_flush(node, found.node_list.as_ref(), list.last.as_ref(), past)
            {
                flush_stale_items(shared);
            }
            let key = list_key(&self.prefix);
            let mut writes = vec![put(&key, &encode(&new), 0)];
            writes.extend(joined.iter().map(|(_, write)| write.clone()));
            let removed: Vec<&Node> = removed(edit, found.node_list.as_ref(), &new).collect();
            writes.extend(
                removed
                    .iter()
                    .map(|node| delete(&running_key(&self.prefix, node))),
            );
            if !removed.is_empty() {
                writes.push(put(&record_key, &record_removal(past.removed, &removed), 0));
            }
            if self.client.commit(&key, found.revision, &writes)? == Transaction::Applied {
                self.lease = joined.map(|(lease, _)| lease).or(self.lease);
                self.follow(new, list, endpoint);
                return Ok(());
            }
        }
        let cause = "other nodes change the list at the same time";
        Err(EtcdError::Invalid(cause.to_owned()))
    }

    fn read(&mut self, served: &ServedList) -> Result<EtcdSnapshot, EtcdError> {
        let values = self.client.read(&format!("{}/", self.prefix))?;
        let key = list_key(&self.prefix);
        let list = values.get(&key);
        let node_list = match list.map(|list| NodesFile::parse(&list.text)?.node_list(None, 0)) {
            None => None,
            Some(Ok(node_list)) => Some(node_list),
            Some(Err(error)) if served.last.is_some() => {
                log::error!("cluster: restoring the last known list: {key} is invalid: {error}");
                None
            }
            Some(Err(error)) => {
                return Err(EtcdError::Invalid(format!(
                    "{key} is invalid, delete it: {error}"
                )));
            }
        };
        Ok(EtcdSnapshot {
            node_list,
            revision: list.map_or(0, |list| list.revision),
            values,
        })
    }

    /// Publishes the list that was read from etcd, and keeps this node registered.
    fn follow_found(
        &mut self,
        found: &EtcdSnapshot,
        list: &mut ServedList,
        shared: &Shared,
    ) -> Result<(), EtcdError> {
        let endpoint = &shared.endpoint;
        let Some(node_list) = &found.node_list else {
            return Ok(());
        };
        self.follow(node_list.clone(), list, endpoint);
        self.update_node_states(found, node_list, endpoint);
        let key = running_key(&self.prefix, endpoint.node());
        let is_running = found.values.contains_key(&key);
        if node_list.entry_of(endpoint.node()).is_none() {
            if !is_running && !self.is_removed {
                // Only the deletion of a key whose lease is alive is meant for this process. The lease may have expired
                // since its last renewal, if the process was frozen before the read.
                self.renew_lease()?;
                self.is_removed = self.lease.is_some();
            }
            if !self.is_removed && !self.is_standby && !self.must_join {
                log::warn!("cluster: this node was missing from the list in etcd, rejoining");
                self.must_join = true;
            }
            return Ok(());
        }
        self.is_removed = false;
        if node_list.nodes().contains(endpoint.node()) {
            // A join that failed or timed out is no longer needed. Repeating it could undo a later removal.
            self.must_join = false;
        }
        if is_running && let Some(lease) = self.lease {
            // Leave standby mode (`--standby`) only once this node has an etcd lease. A node without a lease cannot
            // tell whether an administrator has removed it from the list or etcd has lost its data, so it would rejoin
            // in both cases.
            self.is_standby = false;
            self.write_load(found, node_list, endpoint.node(), lease);
            return Ok(());
        }
        let (lease, write) = self.lease_running_key(endpoint.node(), shared)?;
        // Mark this node as running only if the list is still unchanged: a change may have removed this node.
        let key = list_key(&self.prefix);
        if self.client.commit(&key, found.revision, &[write])? == Transaction::Applied {
            self.lease = Some(lease);
        }
        Ok(())
    }

    fn write_load(&mut self, found: &EtcdSnapshot, nodes: &NodeList, own: &Node, lease: i64) {
        let now = Instant::now();
        if now < self.next_load {
            return;
        }
        let count = nodes.nodes().len().max(LOAD_NODES_MIN);
        self.next_load = now + LOAD_PAUSE * u32::try_from(count).unwrap_or(u32::MAX);
        let write = put(&load_key(&self.prefix, own), &self.load.to_string(), lease);
        // Ignore errors: if etcd is unreachable, the next read reports it.
        let _ = self
            .client
            .commit(&list_key(&self.prefix), found.revision, &[write]);
    }

    fn follow(&mut self, new: NodeList, list: &mut ServedList, endpoint: &ConfigEndpoint) {
        let own = endpoint.node();
        self.was_member |= new.entry_of(own).is_some();
        if let Some(entry) = new.entry_of(own)
            && entry != own
            && !self.must_join
            && list.last.as_ref() != Some(&new)
        {
            log::warn!(
                "cluster: {entry} has replaced this node, {own}, on the list: give each its own name with --advertise"
            );
        }
        list.publish(new, endpoint);
    }

    /// Renews the lease, or forgets it if it has expired.
    fn renew_lease(&mut self) -> Result<(), EtcdError> {
        if let Some(lease) = self.lease
            && self.client.renew(lease)? == Renewal::Expired
        {
            self.lease = None;
        }
        Ok(())
    }

    /// Obtains a new etcd lease, since the old one may have expired. Returns the lease, and the put operation for the
    /// key that marks the node as running. The caller must commit that operation.
    fn lease_running_key(
        &mut self,
        node: &Node,
        shared: &Shared,
    ) -> Result<(i64, Value), EtcdError> {
        let lease_s = (self.interval * LEASE_INTERVALS).as_secs();
        let lease = self.client.grant(lease_s.max(LEASE_MIN_S))?;
        let config = shared.settings.effective();
        let has_tls = config.admin_tls || config.tls.is_enabled();
        let admin_url = self.admin.url(has_tls, node.ip());
        let key = running_key(&self.prefix, node);
        Ok((lease, put(&key, &admin_url.unwrap_or_default(), lease)))
    }

    /// Records the current etcd error. Logs each distinct error once, and logs the recovery.
    fn record_error(
        &mut self,
        list: &ServedList,
        endpoint: &ConfigEndpoint,
        error: Option<EtcdError>,
    ) {
        endpoint.set_trouble(error.as_ref().map(ToString::to_string));
        let Some(error) = error else {
            if !self.logged_errors.is_empty() {
                log::info!("cluster: etcd is reachable again");
                self.logged_errors.clear();
            }
            return;
        };
        if self.logged_errors.contains(&error) || self.logged_errors.len() == LOGGED_ERROR_COUNT_MAX
        {
            return;
        }
        match list.last {
            Some(_) if self.last_read_failed => {
                log::error!("cluster: serving the last list: {error}")
            }
            Some(_) => log::error!("cluster: {error}"),
            None => log::error!("cluster: no list of nodes yet, clients wait: {error}"),
        }
        self.logged_errors.push(error);
    }

    fn update_node_states(
        &self,
        found: &EtcdSnapshot,
        node_list: &NodeList,
        endpoint: &ConfigEndpoint,
    ) {
        let old = endpoint.states();
        let now_unix_s = i64::try_from(unix_us() / 1_000_000).unwrap_or(0);
        let states = node_list.nodes().iter().map(|node| {
            let running = found.values.get(&running_key(&self.prefix, node));
            let load = found.values.get(&load_key(&self.prefix, node));
            let reach = match running {
                _ if node == endpoint.node() => NodeHealth::Itself,
                Some(_) => NodeHealth::Reachable,
                None => NodeHealth::Unreachable,
            };
            let mut old = old.iter();
            let before = old.find(|old| old.name == node.name() && old.port == node.port());
            let since_unix_s = before.filter(|before| before.reach == reach);
            NodeState {
                name: node.name().to_owned(),
                port: node.port(),
                admin_url: running.map_or_else(String::new, |running| running.text.clone()),
                reach,
                since_unix_s: since_unix_s.map_or(now_unix_s, |before| before.since_unix_s),
                load: load.and_then(|load| NodeLoad::parse(&load.text)),
            }
        });
        endpoint.set_states(states.collect());
    }
}

impl NodeSource for EtcdList {
    fn is_about_to_join(&self) -> bool {
        self.must_join && !self.last_read_failed
    }

    fn set_load(&mut self, load: NodeLoad) {
        self.load = load;
    }

    fn poll(&mut self, list: &mut ServedList, shared: &Shared) -> Duration {
        if Instant::now() >= self.next_read {
            self.refresh(list, shared);
            let pause = match list.last {
                None if self.last_read_failed => PAUSE_FIRST,
                // Wait a full interval even if etcd answered but had no list. It may have lost its data, and other
                // nodes need time to write their list back.
                None | Some(_) => self.interval,
            };
            self.next_read = Instant::now() + pause;
        }
        self.next_read.saturating_duration_since(Instant::now())
    }

    fn reload(&mut self) {
        self.client.reload();
    }

    fn set_list(&mut self, list: &mut ServedList, shared: &Shared, change: &ListChange) {
        let is_wanted = || change.outcome().is_none();
        let edit = ListEdit::Replace(change.node_list.clone());
        let done = self.change(list, shared, &edit, &is_wanted);
        change.decide(match &done {
            Ok(()) => Ok(()),
            Err(EtcdError::Stale) => Err(Refused::Stale),
            Err(error) => Err(Refused::Source(error.to_string())),
        });
        match done {
            Ok(()) | Err(EtcdError::Stale) => {}
            Err(error) => self.record_error(list, &shared.endpoint, Some(error)),
        }
    }

    fn leave(&mut self, list: &mut ServedList, shared: &Shared) -> Result<(), StillListed> {
        let endpoint = &shared.endpoint;
        self.must_join = false;
        self.is_removed = true;
        let edit = ListEdit::Leave(endpoint.node().clone());
        let left = self.change(list, shared, &edit, &|| true);
        self.record_error(list, endpoint, left.clone().err());
        left.map_err(|_| StillListed)
    }

    fn stop(&mut self) {
        if !self.last_read_failed
            && let Some(lease) = self.lease
        {
            // Revoking the lease marks this node as down at once. If the request fails, the lease expires by itself.
            let _ = self.client.revoke(lease);
        }
    }
}
