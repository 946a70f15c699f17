//! The name server of the test network, which knows its hosts and can be slow or fail.

use std::collections::HashMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use simple_dns::rdata::{A, RData};
use simple_dns::{CLASS, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};

use super::{Host, Repeating};

/// Longer than the timeout of a handshake between nodes, and shorter than that of the system's resolver.
pub(super) const SLOW_REPLY_DELAY: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Dns {
    Healthy,
    /// Replies take two seconds, as they do when the first of two name servers is down.
    Slow,
    /// Every reply is SERVFAIL.
    Failing,
}

struct Zone {
    dns: Dns,
    hosts: HashMap<&'static str, Host>,
}

pub(super) struct NameServer {
    zone: Arc<Mutex<Zone>>,
    _responder: Repeating,
}

impl NameServer {
    /// Must be called on the application's host.
    pub(super) fn start() -> Self {
        let socket = UdpSocket::bind((Host::Application.address(), 53)).expect("a free port");
        socket
            .set_read_timeout(Some(POLL_INTERVAL))
            .expect("a socket");
        let zone = Arc::new(Mutex::new(Zone {
            dns: Dns::Healthy,
            hosts: Host::ALL.map(|host| (host.name(), host)).into(),
        }));
        let mut responder = Responder {
            socket,
            zone: Arc::clone(&zone),
            pending: Vec::new(),
        };
        Self {
            zone,
            _responder: Repeating::start(move || responder.step()),
        }
    }

    pub(super) fn set(&self, dns: Dns) {
        self.zone.lock().dns = dns;
    }

    pub(super) fn point(&self, name: &'static str, host: Host) {
        self.zone.lock().hosts.insert(name, host);
    }
}

struct Reply {
    due: Instant,
    to: SocketAddr,
    bytes: Vec<u8>,
}

struct Responder {
    socket: UdpSocket,
    zone: Arc<Mutex<Zone>>,
    pending: Vec<Reply>,
}

impl Responder {
    fn step(&mut self) {
        let mut query = [0; 512];
        if let Ok((size, to)) = self.socket.recv_from(&mut query) {
            let zone = self.zone.lock();
            let delay = match zone.dns {
                Dns::Slow => SLOW_REPLY_DELAY,
                Dns::Healthy | Dns::Failing => Duration::ZERO,
            };
            self.pending.push(Reply {
                due: Instant::now() + delay,
                to,
                bytes: answer(&query[..size], &zone),
            });
        }
        let now = Instant::now();
        for reply in self.pending.extract_if(.., |reply| reply.due <= now) {
            let _lost = self.socket.send_to(&reply.bytes, reply.to);
        }
    }
}

fn answer(query: &[u8], zone: &Zone) -> Vec<u8> {
    let mut reply = Packet::parse(query).expect("a query").into_reply();
    reply.set_flags(PacketFlag::RECURSION_AVAILABLE);
    let question = reply.questions[0].clone();
    let name = question.qname.to_string();
    match zone.hosts.get(name.as_str()) {
        _ if zone.dns == Dns::Failing => *reply.rcode_mut() = RCODE::ServerFailure,
        None => *reply.rcode_mut() = RCODE::NameError,
        Some(host) if question.qtype == QTYPE::TYPE(TYPE::A) => {
            let data = RData::A(A::from(host.address()));
            let record = ResourceRecord::new(question.qname, CLASS::IN, 1, data);
            reply.answers.push(record);
        }
        Some(_) => {}
    }
    reply.build_bytes_vec_compressed().expect("a reply")
}
