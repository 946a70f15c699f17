//! `stats clients` and `stats conns`: open connections and listeners.

use std::sync::Arc;

use crate::session::stats::writer::{StatsWriter, add_fields, yes_no};

/// The purpose of a socket.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum SocketKind {
    #[default]
    Client,
    Listener,
    Udp,
}

/// One socket.
#[derive(Clone, Debug, Default)]
pub struct ClientReport {
    /// Unique for the lifetime of the daemon. 0 for listeners.
    pub(crate) id: u64,
    pub(crate) fd: i32,
    pub(crate) kind: SocketKind,
    pub(crate) addr: String,
    pub(crate) listen_addr: String,
    pub(crate) worker: u16,
    pub(crate) user: Option<Arc<str>>,
    pub(crate) tls: bool,
    pub(crate) protocol: &'static str,
    pub(crate) state: &'static str,
    pub(crate) last_command: &'static str,
    pub(crate) age_s: u32,
    pub(crate) idle_s: u32,
    /// Time since any client connected to this socket's listener or sent input, if one has.
    pub(crate) listener_unused_s: Option<u32>,
    pub(crate) requests: u64,
    pub(crate) bytes_read: u64,
    pub(crate) bytes_written: u64,
    pub(crate) buffer_bytes: u32,
}

impl ClientReport {
    /// One client of `stats clients`.
    pub(crate) fn client(&self, out: &mut StatsWriter<'_>) {
        let mut out = out.row("", self.id);
        out.add("addr", self.addr.as_str());
        out.add("listen_addr", self.listen_addr.as_str());
        out.add("fd", i64::from(self.fd));
        out.add("worker", self.worker);
        out.add("user", self.user.as_deref().unwrap_or("-"));
        out.add("tls", yes_no(self.tls));
        out.add("protocol", self.protocol);
        out.add("state", self.state);
        out.add("last_command", self.last_command);
        add_fields! { out, self; age_s idle_s requests bytes_read bytes_written buffer_bytes }
    }

    /// One socket of `stats conns`.
    pub(crate) fn socket(&self, out: &mut StatsWriter<'_>) {
        let mut out = out.row("", i64::from(self.fd));
        if self.kind == SocketKind::Udp {
            out.add("UDP", "UDP");
        }
        out.add("addr", self.addr.as_str());
        if self.kind == SocketKind::Client {
            out.add("listen_addr", self.listen_addr.as_str());
        }
        out.add("state", self.state);
        out.add("secs_since_last_cmd", self.idle_s);
        if let (SocketKind::Listener, Some(unused_s)) = (self.kind, self.listener_unused_s) {
            out.add("unused_s", unused_s);
        }
    }
}
