//! Cluster membership: one thread keeps the list of nodes up to date.
//!
//! ```text
//! stored_list.rs  clients --+                +--> state file
//! file_source.rs  file -----+                |
//! dns_source.rs   DNS ------+--> ListUpdater-+--> ConfigEndpoint <-- sessions
//! etcd.rs         etcd -----+        ^                                 |
//!                                    +------ changes by clients -------+
//! ```
//!
//! A [`NodeSource`] only updates the list. All decisions are made in `crate::cluster`; this directory has the sockets,
//! the thread, the timers and the files. The thread runs only if a cluster option is set.
//!
//! `served_list.rs` publishes the list and writes the state file. `node_lists.rs` fetches the lists that other nodes
//! serve, and `watched_file.rs` rereads a file that changes. `monitor/` probes the other nodes and watches how clients
//! route keys. `shares.rs` has the thread and the file of a rebalance. Start reading at `ListUpdater::run`.
//!
//! To add a source, implement [`NodeSource`], and create it in `ListUpdater::open` from a new variant of
//! `ClusterSource`. If the source opens connections, also add it to `check_cluster` in `config/validate.rs`. Its `poll`
//! may block for a long time, because shutdown waits only for etcd and the stored list. `stored_list.rs` is the
//! shortest example.

mod dns_client;
mod dns_source;
mod etcd;
mod etcd_client;
mod file_source;
mod monitor;
mod node_lists;
mod node_source;
mod served_list;
mod shares;
mod stored_list;
mod watched_file;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};

use super::threads::{join, pause_and_receive, spawn};
use crate::cluster::dns::parse_names;
use crate::cluster::nodes_file::NodesFile;
use crate::cluster::{ClusterEditor, ListChange, ListSource, NodeList};
use crate::config::Config;
use crate::config::cluster::{ClusterConfig, ClusterSource};
use crate::session::Shared;
use crate::start_error::StartError;
use dns_source::DnsSource;
use etcd::EtcdList;
use etcd_client::EtcdClient;
use file_source::FileSource;
use node_source::StillListed;
use node_source::{CHECK_INTERVAL, NodeSource};
use served_list::ServedList;
pub(super) use shares::SharesFile;
use stored_list::StoredList;
use watched_file::WatchedFile;

const MESSAGE_COUNT_MAX: usize = 256;

const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a replicating node waits for its first list from DNS. The wait must end, because some name servers list
/// only nodes that are ready.
const DNS_LIST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) enum ClusterMessage {
    /// Reload the files.
    Reload,
    /// Store a list that a client has sent.
    SetList(Arc<ListChange>),
    /// Remove this node from the list, then reply.
    Leave(Sender<()>),
    Stop,
}

/// Passes the lists that clients set to the cluster thread.
struct ListForwarder(Sender<ClusterMessage>);

impl ClusterEditor for ListForwarder {
    fn declare(&self, change: &Arc<ListChange>) -> bool {
        let message = ClusterMessage::SetList(Arc::clone(change));
        self.0.try_send(message).is_ok()
    }
}

/// Flushes this node alone. Unlike `flush_all`, this works with `-F`, cancels no delayed flush, and is not passed on by
/// replication or a rebalance, for which it would delete current items on other nodes.
fn drop_all_items(shared: &Shared) {
    shared.store.flush_where(&[], None, Arc::new(|_, _| true));
}

fn flush_stale_items(shared: &Shared) {
    let count = shared.store.totals().curr_items;
    if count > 0 {
        log::warn!(
            "cluster: this node was removed from the list, flushing its stale items  items={count}"
        );
        drop_all_items(shared);
    }
}

/// Validates the files that a reload reads. `last` is the list that is being served. Unlike startup, this does not fall
/// back to the state file.
pub(crate) fn check_cluster_files(
    config: &ClusterConfig,
    last: Option<&NodeList>,
) -> Result<(), StartError> {
    if let Some(path) = &config.file {
        let file = WatchedFile::new("--cluster-file", path.clone());
        file.validate(|text, modified| NodesFile::parse(text)?.node_list(last, modified))?;
    }
    if let Some(path) = &config.dns_names {
        let file = WatchedFile::new("--cluster-dns-names", path.clone());
        file.validate(|text, _| parse_names(text))?;
    }
    if matches!(config.source(), ClusterSource::Etcd) {
        EtcdClient::new(&config.etcd)?;
    }
    Ok(())
}

/// Keeps the node list up to date: first during startup, then as the body of the cluster thread.
pub(super) struct ListUpdater {
    kind: ClusterSource,
    /// How long startup waits for the first list.
    list_timeout: Duration,
    source: Box<dyn NodeSource>,
    list: ServedList,
    sender: Sender<ClusterMessage>,
    messages: Receiver<ClusterMessage>,
}

impl ListUpdater {
    /// Must be called before privileges are dropped. `None` if no cluster option is set.
    pub(super) fn new(config: &Config) -> Result<Option<Self>, StartError> {
        let is_writable = served_list::check_is_writable(&config.cluster)?;
        let mut updater = Self::open(config)?;
        if let Some(updater) = &mut updater {
            updater.list.is_unwritable = !is_writable;
        }
        Ok(updater)
    }

    /// Reads the files that the cluster options refer to, without writing any.
    pub(super) fn open(config: &Config) -> Result<Option<Self>, StartError> {
        let cluster = &config.cluster;
        let kind = config.cluster.source();
        let mut list = ServedList::open(cluster)?;
        let source: Box<dyn NodeSource> = match kind {
            ClusterSource::None if cluster.state_file.is_none() => return Ok(None),
            ClusterSource::None => {
                // Version 1 is the initial node list, which has only this node. Discard it, because the node's name or
                // address may have changed since it was saved.
                list.last = list.last.filter(|last| last.version() > 1);
                Box::new(StoredList)
            }
            ClusterSource::Etcd => Box::new(EtcdList::open(config, &list)?),
            ClusterSource::File => Box::new(FileSource::open(cluster, &mut list)?),
            ClusterSource::Dns => Box::new(DnsSource::open(config, list.last.as_ref())?),
        };
        let (sender, messages) = crossbeam_channel::bounded(MESSAGE_COUNT_MAX);
        let list_timeout = match kind {
            ClusterSource::Etcd => Duration::MAX,
            // Without its list, a node cannot recover its items from its peers, and would serve misses for them.
            ClusterSource::Dns if !cluster.copies.is_empty() => DNS_LIST_TIMEOUT,
            ClusterSource::None | ClusterSource::File | ClusterSource::Dns => Duration::ZERO,
        };
        Ok(Some(Self {
            kind,
            list_timeout,
            source,
            list,
            sender,
            messages,
        }))
    }

    /// Whether the list has no source, and the state file cannot take it.
    pub(super) fn cannot_keep_list(&self) -> bool {
        self.kind == ClusterSource::None && self.list.is_unwritable
    }

    /// Publishes the first list. Call this before clients are served.
    pub(super) fn publish_first(&mut self, shared: &Shared) {
        let endpoint = &shared.endpoint;
        let name = self.kind.name();
        let last = self.list.last.clone();
        let list = &mut self.list;
        match self.kind {
            ClusterSource::None => list.serve(endpoint),
            ClusterSource::Etcd => {
                endpoint.set_source(ListSource::Shared(
                    name,
                    Box::new(ListForwarder(self.sender.clone())),
                ));
                list.serve(endpoint);
                let node = endpoint.node();
                if node.ip().is_some_and(|ip| ip.is_loopback()) {
                    log::warn!(
                        "cluster: this node is listed as {node}, which other hosts cannot reach; set -l or --advertise"
                    );
                }
            }
            ClusterSource::File | ClusterSource::Dns => {
                endpoint.set_source(ListSource::Declared(name));
                self.source.poll(list, shared);
                if list.last.is_none() && !self.list_timeout.is_zero() {
                    log::warn!("cluster: waiting for the node list, which replication needs");
                } else if list.last.is_none() {
                    log::warn!(
                        "cluster: no other nodes are known, serving a list with this node only"
                    );
                } else if list.last == last {
                    // `poll` publishes only changes, so the list read at startup has not been published yet.
                    list.save();
                    list.serve(endpoint);
                }
            }
        }
    }

    /// Waits for the first list, if clients should not be served without it. `may_continue` can abort the wait.
    ///
    /// A node that has loaded items also waits for its attempt to join, so that neither clients nor peers get the stale
    /// items of a removed node.
    pub(super) fn await_list(
        &mut self,
        shared: &Shared,
        may_continue: &dyn Fn() -> bool,
    ) -> ControlFlow<()> {
        let begun = Instant::now();
        let has_items = shared.store.totals().curr_items > 0;
        let must_wait =
            |it: &Self| it.list.last.is_none() || has_items && it.source.is_about_to_join();
        while !self.list_timeout.is_zero() && must_wait(self) {
            if begun.elapsed() >= self.list_timeout {
                log::warn!(
                    "cluster: serving clients without a node list; replication starts when the list arrives"
                );
                break;
            }
            let pause = self.source.poll(&mut self.list, shared);
            if !may_continue() {
                return ControlFlow::Break(());
            }
            if must_wait(self) {
                thread::sleep(pause);
            }
        }
        ControlFlow::Continue(())
    }

    /// Drops the loaded items of a node that was removed from the list while it was down, because clients have changed
    /// its keys elsewhere. Must be called after [`Self::await_list`].
    pub(super) fn check_membership(&self, shared: &Shared) {
        let is_in = |list: &NodeList| {
            list.nodes()
                .iter()
                .any(|node| shared.endpoint.is_this_node(node))
        };
        if self.list.at_shutdown.as_ref().is_some_and(is_in)
            && !self.list.last.as_ref().is_none_or(is_in)
        {
            flush_stale_items(shared);
        }
    }

    pub(super) fn start(self, shared: &Arc<Shared>) -> Result<ClusterThread, StartError> {
        let monitor = monitor::start(shared)?;
        let shared = Arc::clone(shared);
        let sender = self.sender.clone();
        let kind = self.kind;
        let run = move || self.run(&shared);
        let thread = spawn("larder-cluster".to_owned(), run)?;
        Ok(ClusterThread {
            messages: sender,
            _monitor: monitor,
            // If the list comes from a file or DNS, shutdown does not join the thread, which may be waiting for a slow
            // name server. Nothing is lost, because the next start reads the file or DNS again.
            thread: match kind {
                ClusterSource::None | ClusterSource::Etcd => Some(thread),
                ClusterSource::File | ClusterSource::Dns => None,
            },
        })
    }

    /// Runs until [`ClusterMessage::Stop`].
    fn run(mut self, shared: &Shared) {
        let mut pause = CHECK_INTERVAL;
        let mut is_requested = false;
        loop {
            let message = pause_and_receive(&self.messages, pause);
            is_requested |= matches!(message, Ok(ClusterMessage::Reload));
            // Coalesce all queued reload requests into one lookup.
            if is_requested && self.messages.is_empty() {
                self.source.reload();
                is_requested = false;
            }
            if shared
                .replication()
                .is_some_and(|it| !it.errors.lock().is_empty())
            {
                self.source.suspect_addresses();
            }
            self.source.set_load(shared.load());
            // Poll after every message, not only on timeout. A steady stream of messages must not let the etcd lease
            // expire, and a list that a client has set just before shutdown must be saved.
            pause = self.source.poll(&mut self.list, shared);
            match message {
                Ok(ClusterMessage::Reload) | Err(RecvTimeoutError::Timeout) => {}
                Ok(ClusterMessage::SetList(change)) => {
                    self.source.set_list(&mut self.list, shared, &change);
                }
                Ok(ClusterMessage::Leave(done)) => {
                    if self.source.leave(&mut self.list, shared).is_ok() {
                        // Only success is acknowledged. Without a reply, `ClusterThread::leave` fails.
                        let _ = done.try_send(());
                    }
                }
                Ok(ClusterMessage::Stop) | Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        self.source.stop();
    }
}

/// Handle to the cluster thread. Dropping it stops the thread.
pub(super) struct ClusterThread {
    pub(super) messages: Sender<ClusterMessage>,
    /// Stops the monitor thread when it is dropped.
    _monitor: Sender<()>,
    /// `None` if shutdown must not wait for the thread.
    thread: Option<JoinHandle<()>>,
}

impl ClusterThread {
    /// Removes this node from the list.
    pub(super) fn leave(&self) -> Result<(), StillListed> {
        let (done, left) = crossbeam_channel::bounded(1);
        // If the queue is full, the message and its `done` sender are dropped, so the receive below fails at once.
        let _ = self.messages.try_send(ClusterMessage::Leave(done));
        left.recv_timeout(LEAVE_TIMEOUT).map_err(|_| StillListed)
    }
}

impl Drop for ClusterThread {
    fn drop(&mut self) {
        // Block while the queue is full, because the thread would never exit without this message.
        let _ = self.messages.send(ClusterMessage::Stop);
        join(self.thread.take());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Performs a lookup at startup and after each [`NodeSource::reload`]. A lookup blocks until the test releases it.
    struct SlowSource {
        is_due: bool,
        reload_count: Arc<AtomicUsize>,
        begun: Sender<()>,
        ended: Receiver<()>,
    }

    impl NodeSource for SlowSource {
        fn poll(&mut self, _: &mut ServedList, _: &Shared) -> Duration {
            if std::mem::take(&mut self.is_due) {
                let _ = self.begun.send(());
                let _ = self.ended.recv_timeout(Duration::from_mins(1));
            }
            CHECK_INTERVAL
        }

        fn reload(&mut self) {
            self.reload_count.fetch_add(1, Ordering::SeqCst);
            self.is_due = true;
        }
    }

    /// Never finds a list.
    struct EmptySource;

    impl NodeSource for EmptySource {
        fn poll(&mut self, _: &mut ServedList, _: &Shared) -> Duration {
            Duration::from_millis(1)
        }
    }

    #[test]
    fn the_wait_for_a_list_from_dns_ends() {
        let mut config = Config::default();
        config.cluster.dns = Some("cache.lan".parse().unwrap());
        let shared = Shared::in_process(config.clone()).unwrap();
        config.cluster.copies = vec!["s:=dalli".parse().unwrap()];
        let mut updater = ListUpdater::open(&config).unwrap().unwrap();
        assert_eq!(updater.list_timeout, DNS_LIST_TIMEOUT);
        updater.list_timeout = Duration::from_millis(5);
        updater.source = Box::new(EmptySource);
        assert!(updater.await_list(&shared, &|| true).is_continue());
    }

    #[test]
    fn requests_share_a_lookup_and_a_stop_does_not_wait_for_it() {
        let mut config = Config::default();
        config.cluster.dns = Some("cache.lan".parse().unwrap());
        let shared = Arc::new(Shared::in_process(config.clone()).unwrap());
        let mut updater = ListUpdater::open(&config).unwrap().unwrap();
        let (begun, begins) = crossbeam_channel::unbounded();
        let (end, ended) = crossbeam_channel::bounded(0);
        let reload_count = Arc::default();
        updater.source = Box::new(SlowSource {
            is_due: true,
            reload_count: Arc::clone(&reload_count),
            begun,
            ended,
        });
        let thread = updater.start(&shared).unwrap();
        begins.recv().unwrap();
        for _ in 0..3 {
            thread.messages.send(ClusterMessage::Reload).unwrap();
        }
        end.send(()).unwrap();
        begins.recv().unwrap();
        assert_eq!(reload_count.load(Ordering::SeqCst), 1);
        drop(thread);
        // The lookup is still blocked, so dropping the thread did not wait for it.
        end.send_timeout((), Duration::from_secs(1)).unwrap();
    }
}
