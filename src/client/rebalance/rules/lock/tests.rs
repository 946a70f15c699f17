//! A coordinator reconnects to nodes, after another one may have held the lock.

use super::*;
use crate::client::rebalance::rules::channel::ClusterRequest;

const BOTH: [NodeIndex; 2] = [0, 1];

#[derive(Default)]
struct Node {
    lock_cas: Option<u64>,
    last_holder: Option<Vec<u8>>,
}

#[derive(Default)]
struct Cluster {
    nodes: [Node; 2],
    last_cas: u64,
}

impl Cluster {
    fn serve(&mut self, request: ClusterRequest) {
        match request {
            ClusterRequest::Store(node, _, _, condition, _, reply) => {
                let lock_cas = &mut self.nodes[node].lock_cas;
                let is_met = match condition {
                    StoreIf::Always => true,
                    StoreIf::Absent => lock_cas.is_none(),
                    StoreIf::CasMatches(cas) => *lock_cas == Some(cas),
                };
                self.last_cas += 1;
                reply.set(is_met.then(|| *lock_cas.insert(self.last_cas)));
            }
            ClusterRequest::CasValues(node, _, reply) => reply.set(vec![self.nodes[node].lock_cas]),
            ClusterRequest::SetEntry(node, _, token, reply) => {
                self.nodes[node].last_holder = Some(token);
                reply.set(());
            }
            ClusterRequest::Entry(node, _, reply) => {
                reply.set(self.nodes[node].last_holder.clone())
            }
            ClusterRequest::Connection(_, reply) => reply.set(Vec::new()),
            ClusterRequest::HasReplicas(_, reply) => reply.set(false),
            _ => unreachable!("another request"),
        }
    }

    fn start(&mut self, lock: &mut RebalanceLock<'_>, nodes: &[NodeIndex]) {
        let channel = lock.channel;
        let acquired = channel.drive(lock.acquire(nodes), |request| {
            self.serve(request);
            Ok(())
        });
        acquired.unwrap();
    }

    fn connect(&mut self, lock: &mut RebalanceLock<'_>, nodes: &[NodeIndex]) -> ClientResult<()> {
        let channel = lock.channel;
        channel.drive(lock.update_nodes(nodes), |request| {
            self.serve(request);
            Ok(())
        })
    }

    fn expire_locks(&mut self) {
        for node in &mut self.nodes {
            node.lock_cas = None;
        }
    }

    fn run_another_coordinator(&mut self) {
        let channel = RequestChannel::default();
        let mut lock = RebalanceLock::new(&channel, b"other".to_vec());
        self.start(&mut lock, &BOTH);
        self.expire_locks();
    }
}

/// Locks both nodes, stays connected only to `kept`, and reconnects after the locks have expired.
fn reconnect(kept: &[NodeIndex], meanwhile: impl FnOnce(&mut Cluster)) -> Result<(), String> {
    let mut cluster = Cluster::default();
    let channel = RequestChannel::default();
    let mut lock = RebalanceLock::new(&channel, b"own".to_vec());
    cluster.start(&mut lock, &BOTH);
    lock.held.retain(|(node, _)| kept.contains(node));
    cluster.expire_locks();
    meanwhile(&mut cluster);
    let result = cluster.connect(&mut lock, &BOTH);
    result.map_err(|error| error.to_string())
}

#[test]
fn a_restarted_node_does_not_hide_another_coordinator() {
    let result = reconnect(&[1], |cluster| {
        cluster.run_another_coordinator();
        cluster.nodes[0] = Node::default();
    });
    assert_eq!(result, Err(LOST.to_string()));
}

#[test]
fn losing_all_connections_does_not_hide_another_coordinator() {
    let result = reconnect(&[], Cluster::run_another_coordinator);
    assert_eq!(result, Err(LOST.to_string()));
}

/// The nodes have all restarted, or have resumed replication after the other coordinator finished.
#[test]
fn a_coordinator_stops_if_no_node_remembers_a_holder() {
    for kept in [&[][..], &[1]] {
        let result = reconnect(kept, |cluster| {
            cluster.run_another_coordinator();
            cluster.nodes = Default::default();
        });
        assert_eq!(result, Err(UNCONFIRMED.to_string()));
    }
}

#[test]
fn the_only_coordinator_continues() {
    for kept in [&[][..], &[1]] {
        assert_eq!(reconnect(kept, |_| ()), Ok(()));
        let restart = |cluster: &mut Cluster| cluster.nodes[0] = Node::default();
        assert_eq!(reconnect(kept, restart), Ok(()));
    }
}

#[test]
fn a_node_that_was_unreachable_at_first_may_name_an_earlier_coordinator() {
    let mut cluster = Cluster::default();
    cluster.run_another_coordinator();
    let channel = RequestChannel::default();
    let mut lock = RebalanceLock::new(&channel, b"own".to_vec());
    cluster.start(&mut lock, &[1]);
    assert!(cluster.connect(&mut lock, &BOTH).is_ok());
}

#[test]
fn a_suspension_while_locking_a_node_does_not_hide_another_coordinator() {
    let mut cluster = Cluster::default();
    let channel = RequestChannel::default();
    let mut lock = RebalanceLock::new(&channel, b"own".to_vec());
    cluster.start(&mut lock, &[1]);
    let result = channel.drive(lock.update_nodes(&BOTH), |request| {
        if matches!(request, ClusterRequest::Store(0, ..)) {
            cluster.expire_locks();
            cluster.run_another_coordinator();
        }
        cluster.serve(request);
        Ok(())
    });
    assert_eq!(result.unwrap_err().to_string(), LOST.to_string());
}

#[test]
fn a_suspension_while_renewing_an_expired_lock_does_not_hide_another_coordinator() {
    let mut cluster = Cluster::default();
    let channel = RequestChannel::default();
    let mut lock = RebalanceLock::new(&channel, b"own".to_vec());
    cluster.start(&mut lock, &BOTH);
    cluster.expire_locks();
    let result = channel.drive(lock.check(0), |request| {
        // The last node, so that no later renewal reveals the other coordinator.
        if matches!(request, ClusterRequest::Store(1, _, _, StoreIf::Absent, ..)) {
            cluster.nodes[1].last_holder = Some(b"other".to_vec());
        }
        cluster.serve(request);
        Ok(())
    });
    assert_eq!(result.unwrap_err().to_string(), LOST.to_string());
}

/// Acquires and checks the lock on a node that takes this long for each reply.
fn lock_slow_node(reply_time: Duration, has_replicas: bool) -> String {
    let mut cluster = Cluster::default();
    let channel = RequestChannel::default();
    let mut lock = RebalanceLock::new(&channel, b"own".to_vec());
    let future = async {
        lock.acquire(&[0]).await?;
        lock.check(0).await
    };
    let result = channel.drive(future, |request| {
        channel.now.set(channel.now.get() + reply_time);
        assert!(channel.now.get().as_secs() < 7200, "it does not end");
        match request {
            ClusterRequest::HasReplicas(_, reply) => reply.set(has_replicas),
            other => cluster.serve(other),
        }
        Ok(())
    });
    result.unwrap_err().to_string()
}

#[test]
fn a_lock_check_ends_if_every_reply_is_late() {
    let error = lock_slow_node(REPLY_AGE_MAX, false);
    assert!(error.contains("too slowly"), "{error}");
}

#[test]
fn locking_ends_if_a_node_never_pauses_replication() {
    let error = lock_slow_node(Duration::from_secs(1), true);
    assert!(error.contains("has not paused replication"), "{error}");
}
