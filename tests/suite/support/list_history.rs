//! All node lists that the hosts of a cluster have served. A thread for each server keeps reading its list.
//!
//! **Invariant:** the version of a host never decreases, and a version belongs to one list only. The test fails at its
//! end if this was violated.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Client;

const WATCH_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Default)]
pub(super) struct ListHistory(Arc<Mutex<Record>>);

/// Dropping it ends the thread that reads the list of a server.
pub(super) struct Watch(Sender<()>);

#[derive(Debug, Default)]
struct Record {
    /// Nodes by version.
    lists: BTreeMap<u32, String>,
    /// The last version of each host, and when it was received.
    served: BTreeMap<String, (u32, Instant)>,
    faults: Vec<String>,
}

impl ListHistory {
    /// Reads the list of a server periodically. The server may stop or hang.
    pub(super) fn watch(&self, host: String, address: SocketAddr) -> Watch {
        let history = self.clone();
        let (sender, ended) = mpsc::channel();
        std::thread::spawn(move || {
            let mut client = None;
            loop {
                client = client.or_else(|| Client::try_tcp(address).ok());
                client.take_if(|client| history.read(&host, client).is_none());
                if ended.recv_timeout(WATCH_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
        });
        Watch(sender)
    }

    /// [`Client::node_list`], which is also checked and recorded.
    pub(super) fn read(&self, host: &str, client: &mut Client) -> Option<(u32, String)> {
        let asked = Instant::now();
        let (version, nodes) = client.node_list()?;
        self.0.lock().add(host, version, &nodes, asked);
        Some((version, nodes))
    }

    /// The whole record, if it violates the invariant.
    pub(super) fn violations(&self) -> Option<String> {
        let record = self.0.lock();
        (!record.faults.is_empty()).then(|| format!("{record:#?}"))
    }
}

impl Record {
    fn add(&mut self, host: &str, version: u32, nodes: &str, asked: Instant) {
        let known = self.lists.entry(version).or_insert(nodes.to_owned());
        if known != nodes {
            let fault = format!("version {version} of {host} is {nodes}, not {known}");
            self.faults.push(fault);
        }
        match self.served.get(host) {
            // Two reads overlapped, so their order is unknown.
            Some((_, received)) if asked < *received => return,
            Some((last, _)) if version < *last => {
                let fault = format!("{host} went from {last} to {version}");
                self.faults.push(fault);
            }
            _ => {}
        }
        let served = (version, Instant::now());
        self.served.insert(host.to_owned(), served);
    }
}
