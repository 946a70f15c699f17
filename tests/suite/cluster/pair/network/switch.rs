//! A switch in user space, which delays every packet and drops those that match a filter.
//!
//! Kernels are often built without netem or nftables. A TCP proxy would not do either, because it cannot delay the
//! handshake. Each host therefore has a veth pair, on whose other end a packet socket reads and writes its frames.

use std::collections::VecDeque;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::socket::{bind, setsockopt, sockopt};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Protocol, Socket, Type};

use super::namespace::Namespace;
use super::{Host, Repeating};

/// The delay in each direction. A round trip takes twice as long.
pub(super) const DELAY: Duration = Duration::from_micros(500);

/// A slow link between the cache hosts has a round trip of 30 ms and 100 Mbit/s, and drops what it cannot queue.
const SLOW_DELAY: Duration = Duration::from_millis(15);
const SLOW_TIME_PER_BYTE: Duration = Duration::from_nanos(80);
const SLOW_QUEUE_TIME: Duration = Duration::from_millis(100);

/// How long an idle switch waits before it checks whether it has to stop.
const IDLE_WAIT: Duration = Duration::from_millis(50);

const MTU: usize = 9000;
const RECEIVE_BUFFER_SIZE: usize = 8 << 20;

const ETHERNET_HEADER_SIZE: usize = 14;
const ETHERTYPE_IPV4: u16 = 0x0800;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Selects packets to drop.
#[derive(Clone, Copy)]
pub(super) enum Filter {
    Between(Host, Host),
    Host(Host),
    Port(Host, u16),
}

impl Filter {
    fn matches(self, from: Host, to: Host, to_port: u16) -> bool {
        match self {
            Self::Between(one, other) => (from, to) == (one, other) || (from, to) == (other, one),
            Self::Host(host) => from == host || to == host,
            Self::Port(host, port) => to == host && to_port == port,
        }
    }
}

pub(super) struct Switch {
    filters: Arc<Mutex<Vec<Filter>>>,
    is_link_slow: Arc<AtomicBool>,
    _forwarder: Repeating,
}

impl Switch {
    /// Connects the hosts to a switch in the namespace `own`, which its sockets then keep alive.
    pub(super) fn start(own: Namespace, hosts: &[Namespace]) -> Result<Self, String> {
        for (host, namespace) in Host::ALL.into_iter().zip(hosts) {
            let port = host.switch_port();
            own.configure(&format!(
                "link add {port} mtu {MTU} up type veth peer name eth0 netns {}\n",
                namespace.path()
            ))?;
            // With one MAC address for all hosts and no ARP, the switch only needs to know IP. A packet socket cannot
            // send a frame above the MTU, so segmentation offload is turned off.
            namespace.configure(&format!(
                "link set eth0 address 02:00:00:00:00:01 arp off mtu {MTU} gso_max_segs 1 up\n\
                 address add {}/24 dev eth0\n\
                 link set lo up\n",
                host.address()
            ))?;
        }
        let opener = std::thread::spawn(move || {
            own.enter();
            Host::ALL.map(open_port)
        });
        let filters = Arc::default();
        let is_link_slow = Arc::default();
        let mut forwarder = Forwarder {
            ports: opener.join().expect("packet sockets"),
            filters: Arc::clone(&filters),
            is_link_slow: Arc::clone(&is_link_slow),
            busy_until: Host::ALL.map(|_| Instant::now()),
            in_flight: VecDeque::new(),
        };
        Ok(Self {
            filters,
            is_link_slow,
            _forwarder: Repeating::start(move || forwarder.step()),
        })
    }

    pub(super) fn add(&self, filter: Filter) {
        self.filters.lock().push(filter);
    }

    pub(super) fn set_slow_link(&self, is_slow: bool) {
        self.is_link_slow.store(is_slow, Ordering::Relaxed);
    }

    pub(super) fn clear(&self) {
        self.filters.lock().clear();
    }
}

fn open_port(host: Host) -> Socket {
    let protocol = Protocol::from(i32::from(ETHERTYPE_IPV4.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).expect("a packet socket");
    let address = nix::ifaddrs::getifaddrs()
        .expect("interfaces")
        .filter(|interface| interface.interface_name == host.switch_port())
        .find_map(|interface| interface.address?.as_link_addr().copied());
    bind(socket.as_raw_fd(), &address.expect("a port")).expect("a port");
    // With the default size, bursts lose packets, which TCP then has to send again.
    let _denied = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_SIZE);
    socket.set_nonblocking(true).expect("a socket");
    socket
}

struct Frame {
    due: Instant,
    to: Host,
    bytes: Vec<u8>,
}

struct Forwarder {
    ports: [Socket; Host::ALL.len()],
    filters: Arc<Mutex<Vec<Filter>>>,
    is_link_slow: Arc<AtomicBool>,
    /// When the slow link will have sent all that each host has queued.
    busy_until: [Instant; Host::ALL.len()],
    /// Ordered by the time at which the frames are due.
    in_flight: VecDeque<Frame>,
}

impl Forwarder {
    fn step(&mut self) {
        let wait = match self.in_flight.front() {
            Some(frame) => frame.due.saturating_duration_since(Instant::now()),
            None => IDLE_WAIT,
        };
        let wait = Timespec::try_from(wait).expect("a short time");
        let ports = self.ports.each_ref();
        let mut ports = ports.map(|port| PollFd::new(port, PollFlags::IN));
        let _interrupted = poll(&mut ports, Some(&wait));
        let readable = ports.map(|port| !port.revents().is_empty());
        for host in Host::ALL {
            if readable[host as usize] {
                self.receive(host);
            }
        }
        let now = Instant::now();
        while self.in_flight.front().is_some_and(|it| it.due <= now) {
            let frame = self.in_flight.pop_front().expect("a frame");
            let _lost = self.ports[frame.to as usize].send(&frame.bytes);
        }
    }

    fn receive(&mut self, from: Host) {
        let mut buffer = [0; ETHERNET_HEADER_SIZE + MTU];
        while let Ok(size) = (&self.ports[from as usize]).read(&mut buffer) {
            let packet = &mut buffer[ETHERNET_HEADER_SIZE..size];
            let Some((to, port)) = destination(packet) else {
                continue;
            };
            let drops = |filter: &Filter| filter.matches(from, to, port);
            if self.filters.lock().iter().any(drops) {
                continue;
            }
            let Some(due) = self.schedule(from, to, size) else {
                continue;
            };
            write_checksum(packet);
            let bytes = buffer[..size].to_vec();
            let place = self.in_flight.partition_point(|frame| frame.due <= due);
            self.in_flight.insert(place, Frame { due, to, bytes });
        }
    }

    /// Returns when a frame arrives, or `None` if the queue of its link is full.
    fn schedule(&mut self, from: Host, to: Host, size: usize) -> Option<Instant> {
        let now = Instant::now();
        let is_between_caches = Host::CACHES.contains(&from) && Host::CACHES.contains(&to);
        if !is_between_caches || !self.is_link_slow.load(Ordering::Relaxed) {
            return Some(now + DELAY);
        }
        let busy_until = &mut self.busy_until[from as usize];
        if *busy_until > now + SLOW_QUEUE_TIME {
            return None;
        }
        let size = u32::try_from(size).expect("at most the MTU");
        *busy_until = now.max(*busy_until) + SLOW_TIME_PER_BYTE * size;
        Some(*busy_until + SLOW_DELAY)
    }
}

fn header_size(packet: &[u8]) -> usize {
    usize::from(packet[0] & 0xf) * 4
}

/// The host and port to which an IPv4 packet is addressed. The port is meaningless for ICMP.
fn destination(packet: &[u8]) -> Option<(Host, u16)> {
    let is_addressed = |host: &Host| host.address().octets() == packet[16..20];
    let host = Host::ALL.into_iter().find(is_addressed)?;
    let segment = &packet[header_size(packet)..];
    Some((host, u16::from_be_bytes([segment[2], segment[3]])))
}

/// The sender leaves the checksums of TCP and UDP to its network card, and veth does not compute them.
fn write_checksum(packet: &mut [u8]) {
    let (header, segment) = packet.split_at_mut(header_size(packet));
    match header[9] {
        TCP => {
            segment[16..18].fill(0);
            let pseudo_header = word_sum(&header[12..20]) + u128::from(TCP) + segment.len() as u128;
            // The remainder is the sum in one's complement arithmetic.
            let sum = (pseudo_header + word_sum(segment)) % 0xffff;
            let sum = u16::try_from(sum).expect("a remainder");
            segment[16..18].copy_from_slice(&(!sum).to_be_bytes());
        }
        // Zero means that the datagram has no checksum.
        UDP => segment[6..8].fill(0),
        _ => {}
    }
}

/// Equals the sum of the 16-bit words modulo 0xffff. Adding four at a time keeps a debug build fast enough.
fn word_sum(bytes: &[u8]) -> u128 {
    let (groups, rest) = bytes.as_chunks();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let mut sum = u128::from(u64::from_be_bytes(last));
    for group in groups {
        sum += u128::from(u64::from_be_bytes(*group));
    }
    sum
}
