//! The name server of the test network, which knows its three hosts and can be slow or fail.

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

pub(super) struct NameServer {
    dns: Arc<Mutex<Dns>>,
    _responder: Repeating,
}

impl NameServer {
    /// Must be called on the application's host.
    pub(super) fn start() -> Self {
        let socket = UdpSocket::bind((Host::Application.address(), 53)).expect("a free port");
        socket
            .set_read_timeout(Some(POLL_INTERVAL))
            .expect("a socket");
        let dns = Arc::new(Mutex::new(Dns::Healthy));
        let mut responder = Responder {
            socket,
            dns: Arc::clone(&dns),
            pending: Vec::new(),
        };
        Self {
            dns,
            _responder: Repeating::start(move || responder.step()),
        }
    }

    pub(super) fn set(&self, dns: Dns) {
        *self.dns.lock() = dns;
    }
}

struct Reply {
    due: Instant,
    to: SocketAddr,
    bytes: Vec<u8>,
}

struct Responder {
    socket: UdpSocket,
    dns: Arc<Mutex<Dns>>,
    pending: Vec<Reply>,
}

impl Responder {
    fn step(&mut self) {
        let mut query = [0; 512];
        if let Ok((size, to)) = self.socket.recv_from(&mut query) {
            let dns = *self.dns.lock();
            let delay = match dns {
                Dns::Slow => SLOW_REPLY_DELAY,
                Dns::Healthy | Dns::Failing => Duration::ZERO,
            };
            self.pending.push(Reply {
                due: Instant::now() + delay,
                to,
                bytes: answer(&query[..size], dns),
            });
        }
        let now = Instant::now();
        for reply in self.pending.extract_if(.., |reply| reply.due <= now) {
            let _lost = self.socket.send_to(&reply.bytes, reply.to);
        }
    }
}

fn answer(query: &[u8], dns: Dns) -> Vec<u8> {
    let mut reply = Packet::parse(query).expect("a query").into_reply();
    reply.set_flags(PacketFlag::RECURSION_AVAILABLE);
    let question = reply.questions[0].clone();
    let name = question.qname.to_string();
    match Host::ALL.into_iter().find(|host| host.name() == name) {
        _ if dns == Dns::Failing => *reply.rcode_mut() = RCODE::ServerFailure,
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
