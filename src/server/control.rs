//! State shared by all threads of a running server, and the `ServerControl` operations that a session can call:
//! shutdown, client listings, certificate refresh, password hashing, flash reads and snapshots.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use crossbeam_channel::Sender;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::{TimeVal, TimeValLike};
use parking_lot::Mutex;

use super::accept::connection_limit::ConnectionLimit;
use super::accept::shared_listeners::SharedListeners;
use super::auth::hash_thread::HashRequest;
use super::cluster::ClusterMessage;
use super::storage::flash::FlashReader;
use super::storage::snapshot::Snapshots;
use super::worker::connection_table::{
    ConnectionInfo, ConnectionSlot, ConnectionTable, ListenerInfo, ThreadKind, ip_and_port,
};
use super::worker::mailbox::{Mailbox, ThreadExited, WakeConnection, WorkerMessage};
use crate::config::log_level;
use crate::config::tls::{TlsPolicy, TlsUse};
use crate::diagnosis::metrics::client_certificates::ClientCertificates;
use crate::diagnosis::metrics::hosts::HostReading;
use crate::net::kept_connections::KeptConnection;
use crate::net::stream::Stream;
use crate::net::tls::ServerTls;
use crate::session::flash::tier::FlashRead;
use crate::session::{
    Choice, Chosen, ClientReport, HashJob, Killed, ReadingKind, ServerControl, ServerStats,
    SnapshotReply, TlsFacts,
};
use crate::stats::Counters;
use crate::time::Now;

/// File descriptors used by each worker and each TLS handshake thread: one for its poll, one for its waker.
const DESCRIPTORS_PER_WORKER: u64 = 2;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Stop {
    /// Give clients time to finish their requests and read the replies.
    pub graceful: bool,
}

/// Shared by the threads of a server, by sessions and by the signal thread.
pub struct RunningServer {
    pub(super) stops: Sender<Stop>,
    /// Set while a graceful shutdown waits for replication peers. Clearing it ends the wait.
    pub(super) is_handing_over: AtomicBool,
    /// Set once the cluster thread runs.
    pub(super) cluster: OnceLock<Sender<ClusterMessage>>,
    pub(super) logins: Sender<HashRequest>,
    pub(super) listeners: SharedListeners,
    pub(super) connection_limit: ConnectionLimit,
    pub(super) connection_table: Arc<ConnectionTable>,
    /// What the workers set aside for the next process at shutdown. `None` if no connection is to be kept.
    pub(super) kept_connections: Option<Mutex<Vec<KeptConnection>>>,
    pub(super) workers: Vec<Arc<Mailbox>>,
    /// TLS handshake threads.
    pub(super) handshakers: Vec<Arc<Mailbox>>,
    pub(super) counters: Vec<Arc<Counters>>,
    pub(crate) tls: Arc<ServerTls>,
    pub(super) snapshots: Option<Arc<Snapshots>>,
    pub(super) flash: Option<Arc<FlashReader>>,
}

impl RunningServer {
    /// Asks the cluster thread, if there is one, to reload its files.
    pub fn reload_cluster(&self) {
        if let Some(cluster) = self.cluster.get()
            && cluster.try_send(ClusterMessage::Reload).is_err()
        {
            log::warn!("cluster: request dropped, too many are waiting");
        }
    }

    /// Makes a shutdown stop waiting for replication peers. Returns false if it is not waiting for them.
    pub(crate) fn skip_handover(&self) -> bool {
        self.is_handing_over.swap(false, Ordering::Relaxed)
    }

    /// What a listener does about TLS now.
    pub(super) fn tls_of(&self, listener: &ListenerInfo) -> TlsUse {
        self.tls.of_listener(listener.tls)
    }

    /// The mailbox of a worker, or of its TLS handshake thread.
    fn mailbox(&self, worker: usize, thread: ThreadKind) -> &Mailbox {
        match thread {
            ThreadKind::Handshake => &self.handshakers[worker % self.handshakers.len()],
            ThreadKind::Worker => &self.workers[worker],
        }
    }

    /// Hands a connection that has just been accepted to the first thread that serves it.
    pub(super) fn dispatch(&self, stream: Stream, info: Arc<ConnectionInfo>) {
        let thread = match self.tls_of(&info.accepted.listener).required() {
            Some(_) => ThreadKind::Handshake,
            None => ThreadKind::Worker,
        };
        self.assign(stream, info, thread);
    }

    /// Hands a new connection to its worker, or to that worker's TLS handshake thread.
    pub(super) fn assign(&self, stream: Stream, info: Arc<ConnectionInfo>, thread: ThreadKind) {
        let descriptor = info.descriptor;
        let above_limit = info.accepted.above_limit;
        let mailbox = self.mailbox(info.worker(), thread);
        if let Err(ThreadExited) = mailbox.post(WorkerMessage::Add(stream, info)) {
            self.connection_table.remove(descriptor);
            self.connection_limit.release(above_limit);
        }
    }

    /// Closes a connection, removes it from the connection table and updates the connection counts.
    pub(super) fn release(&self, stream: Stream, info: &ConnectionInfo) {
        self.unlist(info);
        self.close_socket(stream, info.accepted.above_limit);
    }

    /// The first half of [`Self::release`].
    pub(super) fn unlist(&self, info: &ConnectionInfo) {
        self.connection_table.remove(info.descriptor);
        if info.accepted.assignment.is_final() {
            self.workers[info.worker()].load_down();
        }
    }

    /// The second half of [`Self::release`].
    pub(super) fn close_socket(&self, stream: Stream, is_above_limit: bool) {
        // The descriptor must be free before the acceptor is woken to use it.
        drop(stream);
        self.connection_limit.release(is_above_limit);
    }

    /// Asks the thread that serves a connection to close it.
    pub(super) fn close_client(&self, info: &ConnectionInfo) {
        if let Some(slot) = info.request_close() {
            self.close_slot(slot);
        }
    }

    fn close_slot(&self, slot: ConnectionSlot) {
        // The result is ignored: a thread that has exited has already closed its connections.
        let _ = self
            .mailbox(slot.worker, slot.thread)
            .post(WorkerMessage::Kill(slot.key));
    }

    /// Descriptors of the connections that are being served now.
    fn current(&self) -> Vec<i32> {
        self.workers.iter().map(|worker| worker.current()).collect()
    }
}

impl ServerControl for Arc<RunningServer> {
    fn shutdown(&self, graceful: bool) {
        // Only the first shutdown request counts.
        let _ = self.stops.try_send(Stop { graceful });
    }

    fn set_verbosity(&self, level: u8) {
        log::set_max_level(log_level(level));
    }

    fn set_conn_limit(&self, limit: u32) {
        self.connection_limit.set(limit);
    }

    fn set_tls_policy(&self, policy: TlsPolicy) {
        self.tls.set_policy(policy);
        for worker in &self.workers {
            // A worker that has exited has no connections.
            let _ = worker.post(WorkerMessage::TlsPolicy);
        }
    }

    fn connections(&self, now: Now, after: i32) -> (Vec<ClientReport>, Option<i32>) {
        self.connection_table
            .sockets(now.uptime_s, &self.current(), after)
    }

    fn chosen_clients(&self, now: Now, choice: Choice, count: usize) -> Chosen {
        self.connection_table
            .choose(now.uptime_s, &self.current(), choice, count)
    }

    fn read_hosts(&self, kind: ReadingKind) -> HostReading {
        self.connection_table.read_hosts(kind)
    }

    fn read_certificates(&self, now: Now) -> ClientCertificates {
        self.connection_table.read_certificates(now.uptime_s)
    }

    fn kill(&self, target: &str, after: i32) -> Option<Killed> {
        self.connection_table
            .kill(target, after, &mut |slot| self.close_slot(slot))
    }

    fn close(&self, descriptor: u64) {
        let descriptor = i32::try_from(descriptor).ok();
        if let Some(info) = descriptor.and_then(|it| self.connection_table.find(it)) {
            self.close_client(&info);
        }
    }

    fn client(&self, descriptor: u64) -> String {
        self.connection_table.client_text(descriptor)
    }

    fn client_address(&self, descriptor: u64) -> String {
        let info = i32::try_from(descriptor).ok();
        let info = info.and_then(|descriptor| self.connection_table.find(descriptor));
        ip_and_port(info.and_then(|info| info.accepted.peer)).0
    }

    fn client_requests(&self, descriptor: u64) -> u64 {
        let info = i32::try_from(descriptor).ok();
        let info = info.and_then(|descriptor| self.connection_table.find(descriptor));
        info.map_or(0, |info| info.requests.get())
    }

    fn thread_cpu_us(&self) -> u64 {
        thread_cpu_us()
    }

    fn refresh_certificates(&self, now: Now) -> Result<(), String> {
        if self.tls.material().is_none() {
            return Err("TLS is not enabled".to_owned());
        }
        self.tls
            .refresh(now.uptime_s)
            .map_err(|error| error.to_string())
    }

    fn waker(&self, worker: usize, connection: usize) -> Waker {
        let worker = Arc::clone(&self.workers[worker]);
        let key = connection;
        Arc::new(WakeConnection { worker, key }).into()
    }

    fn log_in(&self, descriptor: u64, job: &Arc<HashJob>) {
        let descriptor = i32::try_from(descriptor).ok();
        if let Some(info) = descriptor.and_then(|it| self.connection_table.find(it)) {
            let job = Arc::downgrade(job);
            // The hash thread outlives the workers.
            let _ = self.logins.send(HashRequest { info, job });
        }
    }

    fn read_flash_now(&self, read: &FlashRead) -> bool {
        let flash = self.flash.as_ref();
        flash.is_some_and(|flash| flash.read_now(read))
    }

    fn read_flash(&self, reads: Vec<Arc<FlashRead>>) {
        if let Some(flash) = &self.flash {
            flash.read(&reads);
        }
    }

    fn snapshot(&self) -> SnapshotReply {
        let snapshots = self.snapshots.as_ref();
        snapshots.map_or(SnapshotReply::Off, |snapshots| snapshots.request())
    }

    fn stats(&self) -> ServerStats {
        let (user_us, system_us) = cpu_us();
        let pauses = self.connection_limit.pauses();
        let counters = self.counters.iter();
        let total_connections = counters.map(|one| one.total_connections.get()).sum();
        ServerStats {
            user_us,
            system_us,
            rejected_connections: self.connection_limit.rejected(),
            listen_disabled_num: pauses.count,
            time_in_listen_disabled_us: pauses.total_us,
            accepting: !pauses.is_paused,
            reserved_fds: self.counters.len() as u64 * DESCRIPTORS_PER_WORKER,
            curr_connections: self.connection_limit.open() as u64,
            total_connections,
            tls: self.tls.validity().map(|validity| TlsFacts {
                refreshed_s: self.tls.refreshed_s(),
                refresh_failures: self.tls.refresh_failures(),
                not_before_unix_s: validity.not_before_unix_s,
                not_after_unix_s: validity.not_after_unix_s,
            }),
            snapshot: self.snapshots.as_ref().map(|snapshots| snapshots.stats()),
        }
    }
}

/// CPU time of the calling thread, in microseconds.
pub(super) fn thread_cpu_us() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1_000
}

/// CPU time of this process in user and system mode, in microseconds.
fn cpu_us() -> (u64, u64) {
    let us = |time: TimeVal| u64::try_from(time.num_microseconds()).unwrap_or(0);
    getrusage(UsageWho::RUSAGE_SELF).map_or((0, 0), |usage| {
        (us(usage.user_time()), us(usage.system_time()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_cpu_time_add_up_and_grow() {
        let (user, system) = cpu_us();
        assert!(user + system > 0);
        let (user_later, system_later) = cpu_us();
        assert!(user_later + system_later >= user + system);
    }
}
