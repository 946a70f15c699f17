//! The requests of a history in the text, meta and binary protocols, and their replies in a form that can be compared.

use crate::cluster::pair::application::exchange_lines;
use crate::support::Client;
use crate::support::packet::{Packet, Reply, opcode};
use crate::support::random::SeededRandom;
use crate::support::values::document;

/// TTLs are multiples of this many seconds, so a lost `touch` shows however long a history takes.
pub(super) const TTL_STEP: u32 = 100_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Protocol {
    Text,
    Meta,
    Binary,
}

impl Protocol {
    pub(super) const ALL: [Self; 3] = [Self::Text, Self::Meta, Self::Binary];
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Verb {
    Get,
    Set,
    Delete,
    Add,
    Replace,
    Increment,
    Touch,
    GetAndTouch,
    /// A touch with an expiry in the past.
    Expire,
}

impl Verb {
    /// Repeated verbs are more likely.
    pub(super) const ALL: &[Self] = &[
        Self::Get,
        Self::Get,
        Self::Get,
        Self::Get,
        Self::Set,
        Self::Set,
        Self::Set,
        Self::Delete,
        Self::Add,
        Self::Replace,
        Self::Increment,
        Self::Touch,
        Self::GetAndTouch,
        Self::Expire,
    ];

    /// The verbs after which the state of a key no longer depends on its past.
    pub(super) const OVERWRITING: &[Self] = &[Self::Set, Self::Set, Self::Delete];
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) verb: Verb,
    pub(super) key: usize,
    /// Unique in its history, even after some increments.
    value: u64,
    ttl: u32,
}

impl Request {
    pub(super) fn new(verb: Verb, key: usize, serial: u64, random: &mut SeededRandom) -> Self {
        let steps = u32::try_from(random.below(20)).expect("a small number");
        Self {
            verb,
            key,
            value: serial * 1000,
            ttl: (1 + steps) * TTL_STEP,
        }
    }

    /// Returns the reply without its CAS value, which differs between nodes, or `None` if the connection breaks.
    pub(super) fn send(self, protocol: Protocol, client: &mut Client) -> Option<String> {
        let request = match protocol {
            Protocol::Text => self.text(),
            Protocol::Meta => self.meta(),
            Protocol::Binary => return exchange_packet(client, &self.packet()),
        };
        Some(exchange_lines(client, &format!("{request}\r\n"))?.join(" "))
    }

    /// Every tenth key has a large value, which a full cache compresses in the background.
    fn value(self) -> String {
        let size = if self.key.is_multiple_of(10) { 4000 } else { 0 };
        format!("{}{}", self.value, document(self.key, size))
    }

    fn text(self) -> String {
        let ttl = self.ttl;
        let value = self.value();
        let key = key_name(self.key);
        let store = |command| format!("{command} {key} 0 {ttl} {}\r\n{value}", value.len());
        match self.verb {
            Verb::Get => format!("get {key}"),
            Verb::Set => store("set"),
            Verb::Delete => format!("delete {key}"),
            Verb::Add => store("add"),
            Verb::Replace => store("replace"),
            Verb::Increment => format!("incr {key} 1"),
            Verb::Touch => format!("touch {key} {ttl}"),
            Verb::GetAndTouch => format!("gat {ttl} {key}"),
            Verb::Expire => format!("touch {key} -1"),
        }
    }

    fn meta(self) -> String {
        let ttl = self.ttl;
        let value = self.value();
        let key = key_name(self.key);
        let store = |mode| format!("ms {key} {} T{ttl} F7 M{mode}\r\n{value}", value.len());
        match self.verb {
            Verb::Get => format!("mg {key} v f"),
            Verb::Set => store('S'),
            Verb::Delete => format!("md {key}"),
            Verb::Add => store('E'),
            Verb::Replace => store('R'),
            Verb::Increment => format!("ma {key} v"),
            Verb::Touch => format!("mg {key} T{ttl}"),
            Verb::GetAndTouch => format!("mg {key} v T{ttl}"),
            Verb::Expire => format!("mg {key} T-1"),
        }
    }

    fn packet(self) -> Packet {
        /// An expiry above 30 days is a Unix time, and this one is in 1973.
        const PAST: u32 = 100_000_000;
        let key = key_name(self.key);
        let store = |opcode| {
            let packet = Packet::new(opcode, &key).words(&[5, self.ttl]);
            packet.value(self.value())
        };
        match self.verb {
            Verb::Get => Packet::new(opcode::GET, &key),
            Verb::Set => store(opcode::SET),
            Verb::Delete => Packet::new(opcode::DELETE, &key),
            Verb::Add => store(opcode::ADD),
            Verb::Replace => store(opcode::REPLACE),
            Verb::Increment => Packet::count(opcode::INCREMENT, &key, 1, self.ttl),
            Verb::Touch => Packet::new(opcode::TOUCH, &key).words(&[self.ttl]),
            Verb::GetAndTouch => Packet::new(opcode::GAT, &key).words(&[self.ttl]),
            Verb::Expire => Packet::new(opcode::TOUCH, &key).words(&[PAST]),
        }
    }
}

pub(super) fn key_name(key: usize) -> String {
    format!("session:{key}")
}

/// Whether this is the reply of [`Request::send`] to a get that misses.
pub(super) fn is_miss(reply: &str) -> bool {
    reply == "END" || reply == "EN" || reply.starts_with("status 1 ")
}

fn exchange_packet(client: &mut Client, packet: &Packet) -> Option<String> {
    if !client.try_send(packet.bytes(0)) {
        return None;
    }
    let reply = Reply::take(client)?;
    let value = reply.value.escape_ascii();
    Some(format!(
        "status {} {:?} {value}",
        reply.status, reply.extras
    ))
}

/// The ID of the process that answers on a binary connection, or `None` if the connection breaks.
pub(super) fn binary_serving_pid(client: &mut Client) -> Option<u32> {
    if !client.try_send(Packet::new(opcode::STAT, "").bytes(0)) {
        return None;
    }
    let mut pid = None;
    loop {
        let reply = Reply::take(client)?;
        match &reply.key[..] {
            b"" => return Some(pid.expect("a field")),
            b"pid" => pid = String::from_utf8_lossy(&reply.value).parse().ok(),
            _ => {}
        }
    }
}
