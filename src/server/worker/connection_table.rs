//! Connection table: all open sockets, for `stats conns`, `stats clients`, and closing a client from another thread.
//!
//! The lock is held when a connection opens or closes, and while a few rows are copied for a reply. Requests need
//! no lock: a worker writes only the [`ConnectionInfo`] of its own connections.
//!
//! A connection that closes leaves its counts for the table of hosts, see `diagnosis/metrics/hosts`.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::balance::Assignment;
use crate::config::tls::ListenTls;
use crate::diagnosis::metrics::client_certificates::{ClientCertificate, ClientCertificates};
use crate::diagnosis::metrics::hosts::{Host, HostActivity, HostReading, IntervalCounts};
use crate::diagnosis::metrics::setup::CertificateValidity;
use crate::net::kept_connections::ListenerId;
use crate::net::stream::Stream;
use crate::session::{
    CURSOR_START, Choice, Chosen, ClientReport, CommandName, ConnState, Dialect, Killed, Peer,
    ReadingKind, SocketKind,
};
use crate::stats::Counter;

/// Number of sockets that one call to [`ConnectionTable::sockets`] reports, which takes a few dozen microseconds.
const LISTED_PER_CALL: usize = 16;

/// Number of sockets that a scan of the table examines each time it takes the lock.
const SEARCHED_PER_LOCK: usize = 256;

/// The address that a socket is bound to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum BoundAddress {
    Tcp(SocketAddr),
    Udp(SocketAddr),
    Unix(PathBuf),
}

impl BoundAddress {
    /// The name of a listener in the users file.
    fn name(&self) -> Arc<str> {
        match self {
            Self::Tcp(address) | Self::Udp(address) => address.to_string().into(),
            Self::Unix(_) => "unix".into(),
        }
    }

    /// Formats the address as memcached does, such as `tcp6:[::1]:11211`.
    pub(crate) fn text(&self) -> String {
        let (name, address) = match self {
            Self::Tcp(address) => ("tcp", address),
            Self::Udp(address) => ("udp", address),
            Self::Unix(path) => return format!("unix:{}", path.display()),
        };
        match address {
            SocketAddr::V4(v4) => format!("{name}:{}:{}", v4.ip(), v4.port()),
            SocketAddr::V6(v6) => format!("{name}6:[{}]:{}", v6.ip(), v6.port()),
        }
    }
}

/// The settings of a listener, which apply to its connections.
#[derive(Debug)]
pub(crate) struct ListenerInfo {
    pub(crate) id: ListenerId,
    pub(crate) bound_address: BoundAddress,
    pub(crate) dialect: Dialect,
    /// `None` if the listener follows the `tls` setting, see `RunningServer::tls_of`.
    pub(crate) tls: Option<ListenTls>,
    /// As in the users file.
    pub(crate) name: Arc<str>,
    /// One more than the uptime in seconds at which a client last sent input, or zero. A port monitor sends none.
    used_s: AtomicU32,
}

impl ListenerInfo {
    pub(crate) fn new(
        id: ListenerId,
        bound_address: BoundAddress,
        dialect: Dialect,
        prefix: Option<ListenTls>,
    ) -> Arc<Self> {
        let tls = match bound_address {
            BoundAddress::Tcp(_) => prefix,
            BoundAddress::Udp(_) | BoundAddress::Unix(_) => Some(ListenTls::Off),
        };
        Arc::new(Self {
            id,
            name: bound_address.name(),
            bound_address,
            dialect,
            tls,
            used_s: AtomicU32::new(0),
        })
    }

    /// All workers share the listener, so this writes at most once a second.
    pub(crate) fn note_use(&self, now_s: u32) {
        let used_s = now_s.saturating_add(1);
        if self.used_s.load(Ordering::Relaxed) < used_s {
            self.used_s.store(used_s, Ordering::Relaxed);
        }
    }

    fn unused_s(&self, now_s: u32) -> Option<u32> {
        let used_s = self.used_s.load(Ordering::Relaxed).checked_sub(1)?;
        Some(now_s.saturating_sub(used_s))
    }
}

/// The state, last command and protocol of a connection in one word, which a worker publishes only when it changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct PackedState(u32);

/// Differs from every real state, whose last byte is 0.
impl Default for PackedState {
    fn default() -> Self {
        Self(u32::MAX)
    }
}

impl PackedState {
    pub(crate) fn new(state: ConnState, command: CommandName, dialect: Dialect) -> Self {
        let bytes = [state as u8, command as u8, dialect as u8, 0];
        Self(u32::from_le_bytes(bytes))
    }

    fn parts(self) -> (ConnState, CommandName, Dialect) {
        let [state, command, dialect, _] = self.0.to_le_bytes();
        let dialects = [Dialect::Text, Dialect::Binary];
        let dialect = dialects.into_iter().find(|&known| known as u8 == dialect);
        (
            name_of(&ConnState::ALL, state),
            name_of(&CommandName::ALL, command),
            dialect.unwrap_or(Dialect::Auto),
        )
    }
}

/// Returns the enum variant with this number, or the first variant if the number is unknown.
fn name_of<N: Copy>(all: &[N], number: u8) -> N {
    all.get(usize::from(number)).copied().unwrap_or(all[0])
}

/// What is known about a connection when it is accepted.
#[derive(Debug)]
pub(crate) struct AcceptInfo {
    /// Address and port, which take 12 bytes less than a `SocketAddr`. `None` for unix sockets.
    pub(crate) peer: Option<PeerAddress>,
    /// The local address, if the listener accepts on all addresses.
    pub(crate) local: Option<IpAddr>,
    pub(crate) listener: Arc<ListenerInfo>,
    pub(crate) assignment: Assignment,
    /// Accepted above the connection limit, for operators and peers only, see `server/accept/operator_access.rs`.
    pub(crate) above_limit: bool,
    /// Time of the accept, in seconds of uptime.
    pub(crate) now_s: u32,
}

#[derive(Debug)]
pub(crate) struct ConnectionInfo {
    /// Unique among all clients since startup; 0 for listeners.
    pub(crate) id: u64,
    /// Identifies the connection in logs and in `stats conns`.
    pub(crate) descriptor: i32,
    pub(crate) accepted: AcceptInfo,
    kind: SocketKind,
    /// A [`PackedState`].
    state: AtomicU32,
    /// Time of the last input, in seconds of uptime.
    pub(crate) active_s: AtomicU32,
    buffer_bytes: AtomicU32,
    /// The connection's index in its thread's `Slab`, with the [`IN_HANDSHAKE`] flag if that is a TLS handshake thread.
    /// [`NO_SLOT`] while the connection is being handed over.
    slot: AtomicU32,
    close_requested: AtomicBool,
    /// The client has closed its side.
    pub(crate) ended: AtomicBool,
    pub(crate) requests: Counter,
    /// What the table of hosts has already counted: these requests, and the connection itself.
    counted_requests: AtomicU64,
    is_counted: AtomicBool,
    /// Whether the stream has TLS, which the listener does not tell.
    is_secured: AtomicBool,
    pub(crate) bytes_read: Counter,
    pub(crate) bytes_written: Counter,
}

/// Slot value of a connection that is being handed over to a thread.
const NO_SLOT: u32 = u32::MAX;

/// Slot flag of a connection that belongs to a TLS handshake thread.
const IN_HANDSHAKE: u32 = 1 << 31;

/// The two kinds of thread that can have a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ThreadKind {
    Worker,
    /// The TLS handshake thread of the connection's worker.
    Handshake,
}

/// Identifies the thread that has a connection, and the connection within that thread.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct ConnectionSlot {
    pub(crate) worker: usize,
    pub(crate) thread: ThreadKind,
    /// Slab key within that thread.
    pub(crate) key: usize,
}

impl ConnectionInfo {
    /// The client as a session sees it.
    pub(crate) fn as_peer(&self) -> Peer {
        let (address, port) = ip_and_port(self.accepted.peer);
        Peer {
            id: self.id,
            fd: u64::try_from(self.descriptor).expect("an open descriptor is not negative"),
            transport: if self.is_remote() { "tcp" } else { "local" },
            address,
            port,
            dialect: self.accepted.listener.dialect,
            listener: Arc::clone(&self.accepted.listener.name),
            certificate: None,
        }
    }

    pub(crate) fn of_listener(descriptor: i32, listener: Arc<ListenerInfo>, now_s: u32) -> Self {
        let (kind, state) = match &listener.bound_address {
            BoundAddress::Udp(_) => (SocketKind::Udp, ConnState::Read),
            BoundAddress::Tcp(_) | BoundAddress::Unix(_) => {
                (SocketKind::Listener, ConnState::Listening)
            }
        };
        let accepted = AcceptInfo {
            peer: None,
            local: None,
            listener,
            assignment: Assignment::provisional(0),
            above_limit: false,
            now_s,
        };
        Self::new(0, descriptor, accepted, kind, state)
    }

    fn new(
        id: u64,
        descriptor: i32,
        accepted: AcceptInfo,
        kind: SocketKind,
        state: ConnState,
    ) -> Self {
        Self {
            id,
            descriptor,
            kind,
            state: AtomicU32::new(PackedState::new(state, CommandName::Nothing, Dialect::Auto).0),
            active_s: AtomicU32::new(accepted.now_s),
            accepted,
            buffer_bytes: AtomicU32::new(0),
            slot: AtomicU32::new(NO_SLOT),
            close_requested: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            requests: Counter::default(),
            counted_requests: AtomicU64::new(0),
            is_counted: AtomicBool::new(false),
            is_secured: AtomicBool::new(false),
            bytes_read: Counter::default(),
            bytes_written: Counter::default(),
        }
    }

    /// The worker that serves the connection, also during its TLS handshake.
    pub(crate) fn worker(&self) -> usize {
        self.accepted.assignment.worker().into()
    }

    /// Time of the last input, in seconds of uptime.
    pub(crate) fn active_s(&self) -> u32 {
        self.active_s.load(Ordering::Relaxed)
    }

    pub(crate) const fn is_remote(&self) -> bool {
        self.accepted.peer.is_some()
    }

    pub(crate) fn host(&self) -> Host {
        Host::of_peer(self.accepted.peer.map(|peer| peer.ip))
    }

    /// Must be called when the stream gets TLS, before its first request.
    pub(crate) fn mark_secured(&self) {
        self.is_secured.store(true, Ordering::Relaxed);
    }

    fn is_secured(&self) -> bool {
        self.is_secured.load(Ordering::Relaxed)
    }

    /// When the client last sent a request. A health check that only connects has sent none.
    fn request_times(&self) -> HostActivity {
        let mut activity = HostActivity::default();
        // The messages of a peer are not counted as requests, but `tls required` would stop them too.
        if self.requests.get() > 0 || self.last_command() == CommandName::Replicate {
            activity.request_s = Some(self.active_s());
            if self.is_remote() && !self.is_secured() {
                activity.plaintext_request_s = activity.request_s;
            }
        }
        activity
    }

    /// Returns what no earlier call has returned, even if a scan and the close of the connection coincide.
    fn take_counts(&self) -> IntervalCounts {
        let all = self.requests.get();
        let requests = all.saturating_sub(self.counted_requests.fetch_max(all, Ordering::Relaxed));
        IntervalCounts {
            requests,
            opened: (!self.is_counted.swap(true, Ordering::Relaxed)).into(),
            busiest_connection: (requests, self.accepted.peer.map_or(0, |peer| peer.port)),
        }
    }

    pub(crate) fn set_state(&self, state: PackedState) {
        self.state.store(state.0, Ordering::Relaxed);
    }

    pub(crate) fn last_command(&self) -> CommandName {
        let (_, command, _) = PackedState(self.state.load(Ordering::Relaxed)).parts();
        command
    }

    pub(crate) fn set_buffers(&self, size: usize) {
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        self.buffer_bytes.store(size, Ordering::Relaxed);
    }

    /// Records the connection's slot. The caller must then check [`Self::close_requested`], and close the connection if
    /// that was requested during the handover.
    pub(crate) fn set_slot(&self, key: usize, thread: ThreadKind) {
        let key = u32::try_from(key).map_or(NO_SLOT, |key| key & !IN_HANDSHAKE);
        let flag = match thread {
            ThreadKind::Handshake => IN_HANDSHAKE,
            ThreadKind::Worker => 0,
        };
        // This thread stores the slot and then reads the close flag, and `request_close` does the reverse. At least one
        // of the two threads therefore sees the other's write, and no close request is lost.
        self.slot.store(key | flag, Ordering::SeqCst);
    }

    /// Marks the connection as being handed over to another thread.
    pub(crate) fn clear_slot(&self) {
        self.slot.store(NO_SLOT, Ordering::SeqCst);
    }

    pub(crate) fn close_requested(&self) -> bool {
        self.close_requested.load(Ordering::SeqCst)
    }

    /// Flags the connection for closing and returns its slot. `None` during a handover, in which case the receiving
    /// thread sees the flag and closes it.
    pub(crate) fn request_close(&self) -> Option<ConnectionSlot> {
        self.close_requested.store(true, Ordering::SeqCst);
        self.slot()
    }

    /// The connection's slot. `None` while it is being handed over to a thread.
    pub(crate) fn slot(&self) -> Option<ConnectionSlot> {
        let slot = self.slot.load(Ordering::SeqCst);
        (slot != NO_SLOT).then_some(ConnectionSlot {
            worker: self.worker(),
            thread: match slot & IN_HANDSHAKE {
                0 => ThreadKind::Worker,
                _ => ThreadKind::Handshake,
            },
            key: (slot & !IN_HANDSHAKE) as usize,
        })
    }

    pub(crate) fn address(&self) -> String {
        match (self.kind, self.accepted.peer.map(SocketAddr::from)) {
            (SocketKind::Client, Some(peer)) => BoundAddress::Tcp(peer).text(),
            // The client side of a unix socket has no address.
            (SocketKind::Client, None) => "unix:".to_owned(),
            (SocketKind::Listener | SocketKind::Udp, _) => {
                self.accepted.listener.bound_address.text()
            }
        }
    }

    fn listen_address(&self) -> String {
        let bound_address = &self.accepted.listener.bound_address;
        match (self.accepted.local, bound_address) {
            (Some(local), BoundAddress::Tcp(address)) => {
                BoundAddress::Tcp(SocketAddr::new(local, address.port())).text()
            }
            (Some(_) | None, _) => bound_address.text(),
        }
    }

    /// `current` lists the descriptors that the workers are serving at this moment.
    fn report(&self, now_s: u32, current: &[i32], user: Option<Arc<str>>) -> ClientReport {
        let (state, command, dialect) = PackedState(self.state.load(Ordering::Relaxed)).parts();
        let is_current = current.contains(&self.descriptor);
        ClientReport {
            id: self.id,
            fd: self.descriptor,
            kind: self.kind,
            addr: self.address(),
            listen_addr: self.listen_address(),
            worker: self.accepted.assignment.worker(),
            user,
            tls: self.is_secured(),
            protocol: match dialect {
                Dialect::Auto => "negotiating",
                Dialect::Text => "ascii",
                Dialect::Binary => "binary",
            },
            state: if is_current {
                ConnState::ParseCommand
            } else {
                state
            }
            .name(),
            last_command: command.name(),
            age_s: now_s.saturating_sub(self.accepted.now_s),
            idle_s: now_s.saturating_sub(self.active_s()),
            listener_unused_s: self.accepted.listener.unused_s(now_s),
            requests: self.requests.get(),
            bytes_read: self.bytes_read.get(),
            bytes_written: self.bytes_written.get(),
            buffer_bytes: self.buffer_bytes.load(Ordering::Relaxed),
        }
    }
}

/// A socket, and its user if the client has authenticated.
type SocketAndUser = (Arc<ConnectionInfo>, Option<Arc<str>>);

/// The clients that a close request selects.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum CloseTarget {
    Id(u64),
    From(SocketAddr),
    FromAny(IpAddr),
}

impl CloseTarget {
    /// Parses a client id, or an address as `stats clients` shows it, with or without a port.
    fn parse(text: &str) -> Option<Self> {
        if let Ok(id) = text.parse() {
            return Some(Self::Id(id));
        }
        let listed = text.strip_prefix("tcp6:").or(text.strip_prefix("tcp:"));
        let text = listed.unwrap_or(text);
        SocketAddr::from_str(text)
            .map(Self::From)
            .or_else(|_| IpAddr::from_str(text).map(Self::FromAny))
            .ok()
    }

    fn matches(self, info: &ConnectionInfo) -> bool {
        let peer = info.accepted.peer.map(SocketAddr::from);
        match self {
            Self::Id(id) => info.id == id,
            Self::From(address) => peer == Some(address),
            Self::FromAny(ip) => peer.is_some_and(|peer| peer.ip() == ip),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ConnectionTable {
    rows: Mutex<TableRows>,
    /// Number of clients accepted since startup.
    count: AtomicU64,
}

#[derive(Debug, Default)]
struct TableRows {
    sockets: BTreeMap<i32, Arc<ConnectionInfo>>,
    /// Authenticated users by descriptor. Empty without a users file.
    users: HashMap<i32, Arc<str>>,
    /// The long-lived client certificates of the open connections, by descriptor.
    certificates: BTreeMap<i32, Arc<ClientCertificate>>,
    /// The connections that have closed since the last reading, and the certificates of the handshakes since then.
    closed: HostReading,
    presented: ClientCertificates,
}

impl ConnectionTable {
    pub(crate) fn insert(&self, info: Arc<ConnectionInfo>) {
        let descriptor = info.descriptor;
        self.rows.lock().sockets.insert(descriptor, info);
    }

    pub(crate) fn insert_client(
        &self,
        descriptor: i32,
        accepted: AcceptInfo,
    ) -> Arc<ConnectionInfo> {
        let id = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        let info =
            ConnectionInfo::new(id, descriptor, accepted, SocketKind::Client, ConnState::New);
        let info = Arc::new(info);
        self.insert(Arc::clone(&info));
        info
    }

    /// Records the client's certificate, if it has one. Must be called when the handshake is complete.
    pub(crate) fn note_certificate(&self, info: &ConnectionInfo, stream: &Stream, now_s: u32) {
        let Some((subject, validity)) = stream.certificate_with_validity() else {
            return;
        };
        let validity = CertificateValidity {
            starts: validity.not_before_unix_s,
            ends: validity.not_after_unix_s,
        };
        let certificate = ClientCertificate::new(&subject.to_string(), &validity, info.host());
        let certificate = Arc::new(certificate);
        let mut rows = self.rows.lock();
        rows.presented.note_use(Arc::clone(&certificate), now_s);
        if certificate.is_long_lived() {
            rows.certificates.insert(info.descriptor, certificate);
        }
    }

    /// Number of clients accepted since startup.
    pub(crate) fn accepted_count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Visits all clients with their users, locking the table for a few rows at a time.
    pub(crate) fn for_each_client(
        &self,
        mut visit: impl FnMut(Arc<ConnectionInfo>, Option<Arc<str>>),
    ) {
        let mut next = Some(CURSOR_START);
        while let Some(after) = next {
            let (some, following) = self.clone_rows(after, SEARCHED_PER_LOCK);
            next = following;
            for (info, user) in some {
                if info.kind == SocketKind::Client {
                    visit(info, user);
                }
            }
        }
    }

    /// Must be called before the descriptor is closed, because another connection may then reuse its number.
    pub(crate) fn remove(&self, descriptor: i32) {
        let mut rows = self.rows.lock();
        rows.users.remove(&descriptor);
        rows.certificates.remove(&descriptor);
        if let Some(info) = rows.sockets.remove(&descriptor)
            && info.kind == SocketKind::Client
        {
            let activity = HostActivity {
                counts: info.take_counts(),
                ..info.request_times()
            };
            rows.closed.add_closed(info.host(), activity);
        }
    }

    pub(crate) fn find(&self, descriptor: i32) -> Option<Arc<ConnectionInfo>> {
        self.rows.lock().sockets.get(&descriptor).cloned()
    }

    /// Address and user of a client, for the log.
    pub(crate) fn client_text(&self, descriptor: u64) -> String {
        let rows = self.rows.lock();
        let descriptor = i32::try_from(descriptor).unwrap_or(0);
        let address = rows.sockets.get(&descriptor).map(|info| info.address());
        let address = address.unwrap_or_default();
        match rows.users.get(&descriptor) {
            Some(user) => format!("client={address} user={user:?}"),
            None => format!("client={address}"),
        }
    }

    pub(crate) fn set_user(&self, descriptor: i32, user: Option<Arc<str>>) {
        let users = &mut self.rows.lock().users;
        match user {
            Some(user) => users.insert(descriptor, user),
            None => users.remove(&descriptor),
        };
    }

    /// Clones up to `count` rows whose descriptors follow `after`, so that the lock is held only briefly. Also returns
    /// the cursor for the next call, or `None` at the end of the table.
    fn clone_rows(&self, after: i32, count: usize) -> (Vec<SocketAndUser>, Option<i32>) {
        let rows = self.rows.lock();
        let range = (Bound::Excluded(after), Bound::Unbounded);
        let some: Vec<_> = rows
            .sockets
            .range(range)
            .take(count)
            .map(|(descriptor, info)| {
                let user = rows.users.get(descriptor);
                (Arc::clone(info), user.cloned())
            })
            .collect();
        let next = match some.last() {
            Some((last, _)) if some.len() == count => Some(last.descriptor),
            _ => None,
        };
        (some, next)
    }

    /// Reports the next few sockets whose descriptors follow `after`, and returns the cursor for the next call.
    pub(crate) fn sockets(
        &self,
        now_s: u32,
        current: &[i32],
        after: i32,
    ) -> (Vec<ClientReport>, Option<i32>) {
        let (some, next) = self.clone_rows(after, LISTED_PER_CALL);
        let reports = some.into_iter();
        let reports = reports.map(|(info, user)| info.report(now_s, current, user));
        (reports.collect(), next)
    }

    /// Reports up to `count` clients selected by `choice`. Scans the whole table, locking it for a few rows at a time.
    pub(crate) fn choose(
        &self,
        now_s: u32,
        current: &[i32],
        choice: Choice,
        count: usize,
    ) -> Chosen {
        let mut chosen = Chosen::default();
        // Key: rank, then client id.
        let mut first: BTreeMap<(u64, u64), SocketAndUser> = BTreeMap::new();
        self.for_each_client(|info, user| {
            chosen.connected += 1;
            let rank = match choice {
                Choice::After(id) if info.id <= id => return,
                Choice::After(_) => info.id,
                Choice::Busiest => u64::MAX - info.requests.get(),
            };
            chosen.matching += 1;
            first.insert((rank, info.id), (info, user));
            if first.len() > count {
                first.pop_last();
            }
        });
        let reports = first.into_values();
        let reports = reports.map(|(info, user)| info.report(now_s, current, user));
        chosen.clients = reports.collect();
        chosen
    }

    /// Returns the open connections, and those that have closed since the previous call. Scans the whole table, locking
    /// it for a few rows at a time.
    pub(crate) fn read_hosts(&self, kind: ReadingKind) -> HostReading {
        let mut reading = std::mem::take(&mut self.rows.lock().closed);
        self.for_each_client(|info, _| {
            let mut activity = info.request_times();
            activity.open = 1;
            activity.plaintext_open = activity.plaintext_request_s.is_some().into();
            if kind == ReadingKind::EndOfInterval {
                activity.counts = info.take_counts();
            }
            reading.add_open(info.host(), activity);
        });
        reading
    }

    /// Returns the certificates that have been in use since the previous call, locking the table for a few at a time.
    pub(crate) fn read_certificates(&self, now_s: u32) -> ClientCertificates {
        let mut used = std::mem::take(&mut self.rows.lock().presented);
        let mut after = CURSOR_START;
        loop {
            let rows = self.rows.lock();
            let some = rows.certificates.range(after + 1..).take(SEARCHED_PER_LOCK);
            let some: Vec<_> = some.map(|(fd, it)| (*fd, Arc::clone(it))).collect();
            drop(rows);
            if some.is_empty() {
                return used;
            }
            for (descriptor, certificate) in some {
                used.note_use(certificate, now_s);
                after = descriptor;
            }
        }
    }

    /// Scans the next rows after the cursor `after`, flags the clients that match `target` for closing, and calls
    /// `notify` with their slots. `None` if `target` is neither an id nor an address.
    pub(crate) fn kill(
        &self,
        target: &str,
        after: i32,
        notify: &mut dyn FnMut(ConnectionSlot),
    ) -> Option<Killed> {
        let target = CloseTarget::parse(target)?;
        let (some, next) = self.clone_rows(after, SEARCHED_PER_LOCK);
        let clients = some.iter().map(|(info, _)| info);
        let clients = clients.filter(|info| info.kind == SocketKind::Client);
        let mut killed = Killed { count: 0, next };
        for info in clients.filter(|info| target.matches(info)) {
            killed.count += 1;
            if let Some(slot) = info.request_close() {
                notify(slot);
            }
            if let CloseTarget::Id(_) | CloseTarget::From(_) = target {
                killed.next = None;
            }
        }
        Some(killed)
    }
}

/// The address of a TCP client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerAddress {
    pub(crate) ip: IpAddr,
    pub(crate) port: u16,
}

impl From<SocketAddr> for PeerAddress {
    fn from(address: SocketAddr) -> Self {
        Self {
            ip: address.ip(),
            port: address.port(),
        }
    }
}

impl From<PeerAddress> for SocketAddr {
    fn from(peer: PeerAddress) -> Self {
        Self::new(peer.ip, peer.port)
    }
}

/// Address and port for logs. Clients of unix sockets have none.
pub(crate) fn ip_and_port(address: Option<PeerAddress>) -> (String, u16) {
    match address {
        Some(peer) => (peer.ip.to_string(), peer.port),
        None => ("unix".to_owned(), 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted(
        peer: Option<&str>,
        local: Option<&str>,
        bound_address: BoundAddress,
    ) -> AcceptInfo {
        AcceptInfo {
            peer: peer
                .map(|peer| peer.parse::<SocketAddr>().unwrap())
                .map(PeerAddress::from),
            local: local.map(|local| local.parse().unwrap()),
            listener: ListenerInfo::new(ListenerId::default(), bound_address, Dialect::Auto, None),
            assignment: Assignment::provisional(1),
            above_limit: false,
            now_s: 5,
        }
    }

    fn sockets(table: &ConnectionTable, now_s: u32, current: &[i32]) -> Vec<ClientReport> {
        let mut all = Vec::new();
        let mut next = Some(CURSOR_START);
        while let Some(after) = next {
            let (some, following) = table.sockets(now_s, current, after);
            all.extend(some);
            next = following;
        }
        all
    }

    fn listener() -> BoundAddress {
        BoundAddress::Tcp("0.0.0.0:11211".parse().unwrap())
    }

    fn listener_row() -> Arc<ConnectionInfo> {
        let listener = ListenerInfo::new(ListenerId::default(), listener(), Dialect::Auto, None);
        Arc::new(ConnectionInfo::of_listener(3, listener, 2))
    }

    #[test]
    fn sockets_are_listed_by_descriptor_in_the_format_of_memcached() {
        let table = ConnectionTable::default();
        let local = Some("127.0.0.1");
        table.insert_client(9, accepted(Some("[::1]:7"), local, listener()));
        table.insert(listener_row());
        let unix = BoundAddress::Unix("/run/larder".into());
        table.insert_client(11, accepted(None, None, unix));
        let sockets_now = sockets(&table, 7, &[9]);
        let shown = sockets_now.iter().map(|socket| {
            let listen_addr = socket.listen_addr.as_str();
            (
                socket.fd,
                socket.addr.as_str(),
                listen_addr,
                socket.state,
                socket.idle_s,
            )
        });
        let any = "tcp:0.0.0.0:11211";
        let own = "tcp:127.0.0.1:11211";
        assert_eq!(
            shown.collect::<Vec<_>>(),
            [
                (3, any, any, "conn_listening", 5),
                (9, "tcp6:[::1]:7", own, "conn_parse_cmd", 2),
                (11, "unix:", "unix:/run/larder", "conn_new_cmd", 2),
            ]
        );
        table.remove(9);
        assert_eq!(sockets(&table, 7, &[]).len(), 2);
    }

    #[test]
    fn clients_are_listed_with_their_counters() {
        let table = ConnectionTable::default();
        table.insert(listener_row());
        table.insert_client(8, accepted(Some("192.0.2.1:7"), None, listener()));
        table.remove(8);
        let info = table.insert_client(8, accepted(Some("192.0.2.1:8"), None, listener()));
        info.set_state(PackedState::new(
            ConnState::Nread,
            CommandName::MetaSet,
            Dialect::Text,
        ));
        info.active_s.store(6, Ordering::Relaxed);
        info.set_buffers(100);
        info.requests.add(3);
        info.bytes_read.add(40);
        info.bytes_written.add(50);
        table.set_user(8, Some("app".into()));
        let all = sockets(&table, 9, &[]);
        assert_eq!((all[0].kind, all[0].id), (SocketKind::Listener, 0));
        let client = &all[1];
        assert_eq!((client.id, client.fd, client.worker), (2, 8, 1));
        assert_eq!(
            (client.addr.as_str(), client.user.as_deref()),
            ("tcp:192.0.2.1:8", Some("app"))
        );
        let words = (client.protocol, client.state, client.last_command);
        assert_eq!(words, ("ascii", "conn_nread", "ms"));
        assert_eq!((client.age_s, client.idle_s, client.requests), (4, 3, 3));
        let bytes = (client.bytes_read, client.bytes_written, client.buffer_bytes);
        assert_eq!(bytes, (40, 50, 100));
        // The next client that gets this descriptor does not inherit the user.
        table.remove(8);
        table.insert_client(8, accepted(Some("192.0.2.1:9"), None, listener()));
        let all = sockets(&table, 9, &[]);
        assert_eq!((all[1].id, all[1].user.as_deref()), (3, None));
    }

    #[test]
    fn a_listing_in_steps_has_each_socket_once() {
        let table = ConnectionTable::default();
        let count = i32::try_from(3 * LISTED_PER_CALL).unwrap();
        for descriptor in 0..count {
            table.insert_client(descriptor, accepted(None, None, listener()));
        }
        for extra in 0..3 {
            assert_eq!(sockets(&table, 9, &[]).len(), 3 * LISTED_PER_CALL + extra);
            let descriptor = count + i32::try_from(extra).unwrap();
            table.insert_client(descriptor, accepted(None, None, listener()));
        }
    }

    #[test]
    fn clients_are_selected_by_id_or_by_requests() {
        let table = ConnectionTable::default();
        table.insert(listener_row());
        // Insert clients in descending order of descriptor, so that ordering by id differs from ordering by descriptor.
        for (descriptor, requests) in [(9, 5), (8, 7), (7, 0), (6, 7)] {
            let info = table.insert_client(descriptor, accepted(None, None, listener()));
            info.requests.add(requests);
        }
        let shown = |choice, count| {
            let chosen = table.choose(9, &[], choice, count);
            let ids: Vec<u64> = chosen.clients.iter().map(|client| client.id).collect();
            (ids, chosen.connected, chosen.matching)
        };
        assert_eq!(shown(Choice::After(0), 2), (vec![1, 2], 4, 4));
        assert_eq!(shown(Choice::After(2), 2), (vec![3, 4], 4, 2));
        assert_eq!(shown(Choice::After(4), 2), (vec![], 4, 0));
        assert_eq!(shown(Choice::Busiest, 3), (vec![2, 4, 1], 4, 4));
        assert_eq!(shown(Choice::Busiest, 9), (vec![2, 4, 1, 3], 4, 4));
    }

    #[test]
    fn a_client_is_closed_by_its_thread_or_by_the_next_one() {
        use ThreadKind::{Handshake, Worker};

        let table = ConnectionTable::default();
        let here = table.insert_client(5, accepted(Some("192.0.2.1:7"), None, listener()));
        let there = table.insert_client(6, accepted(Some("192.0.2.1:8"), None, listener()));
        let other = table.insert_client(7, accepted(Some("[2001:db8::1]:8"), None, listener()));
        here.set_slot(40, Handshake);
        other.set_slot(2, Worker);
        assert!(!here.close_requested() && !other.close_requested());
        let kill = |target: &str| {
            let mut slots = Vec::new();
            let killed = table.kill(target, -1, &mut |slot| slots.push((slot.key, slot.thread)));
            killed.map(|killed| (killed.count, slots))
        };
        for target in ["", "-1", "app", "192.0.2", "192.0.2.1:", "localhost"] {
            assert_eq!(kill(target), None, "{target}");
        }
        for target in ["4", "0", "192.0.2.2", "192.0.2.1:9", "::1"] {
            assert_eq!(kill(target), Some((0, Vec::new())), "{target}");
        }
        assert_eq!(kill("tcp:192.0.2.1:8"), Some((1, Vec::new())));
        there.set_slot(3, Worker);
        assert!(there.close_requested(), "closed as soon as it is served");
        assert_eq!(
            kill("192.0.2.1"),
            Some((2, vec![(40, Handshake), (3, Worker)]))
        );
        assert_eq!(kill("tcp6:[2001:db8::1]:8"), Some((1, vec![(2, Worker)])));
        assert_eq!(kill("3"), Some((1, vec![(2, Worker)])));
    }
}
