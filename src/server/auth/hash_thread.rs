//! Hash thread: computes the slow password hashes, so that authentication never stalls a worker.
//!
//! There is only one such thread, so that only one hash uses its working memory at a time. A flood of wrong passwords
//! must not keep other clients from authenticating, so requests are not served in FIFO order, see
//! [`HashRequest::rank`].
//!
//! **Invariant:** no hash is computed for a closed connection. The connection owns the `HashJob`, and a queued request
//! holds only a `Weak` pointer to it.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use crossbeam_channel::{Receiver, TryRecvError, select};

use crate::server::worker::connection_table::ConnectionInfo;
use crate::session::HashJob;

pub(crate) struct HashRequest {
    pub(crate) info: Arc<ConnectionInfo>,
    pub(crate) job: Weak<HashJob>,
}

impl HashRequest {
    /// The request with the lowest rank runs next. The criteria, most important first:
    ///
    /// 1. The client has not closed its side of the connection.
    /// 2. Few requests from the client's address are pending (`waiting`).
    /// 3. The connection is the newest, because clients that have waited long tend to give up and reconnect.
    fn rank(&self, waiting: usize) -> impl Ord + use<> {
        let ended = self.info.ended.load(Ordering::Relaxed);
        (ended, waiting, Reverse(self.info.id))
    }

    /// The client's address. For IPv6 this is its /64 network, because a client can use any address in it.
    fn network(&self) -> Option<IpAddr> {
        self.info.accepted.peer.map(|peer| match peer.ip {
            IpAddr::V4(ip) => IpAddr::V4(ip),
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        })
    }
}

/// Discards the requests of closed connections, then removes and returns the best-ranked one.
fn take_next(requests: &mut Vec<HashRequest>) -> Option<HashRequest> {
    requests.retain(|request| request.job.strong_count() > 0);
    let mut waiting: HashMap<Option<IpAddr>, usize> = HashMap::new();
    for request in &*requests {
        *waiting.entry(request.network()).or_default() += 1;
    }
    let rank = |&index: &usize| requests[index].rank(waiting[&requests[index].network()]);
    let next = (0..requests.len()).min_by_key(rank)?;
    Some(requests.swap_remove(next))
}

/// Runs until `stopped` is disconnected.
pub(crate) fn run(incoming: &Receiver<HashRequest>, stopped: &Receiver<()>) {
    // The connection limit bounds this queue, because each connection has at most one request.
    let mut requests = Vec::new();
    while stopped.try_recv() != Err(TryRecvError::Disconnected) {
        requests.extend(incoming.try_iter());
        let Some(request) = take_next(&mut requests) else {
            select! {
                recv(incoming) -> request => requests.extend(request),
                recv(stopped) -> _ => return,
            }
            continue;
        };
        if let Some(job) = request.job.upgrade() {
            job.run();
        }
    }
}
