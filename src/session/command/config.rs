//! `config get|set|delete`: the node list for clients with ElastiCache auto discovery, and other small entries.
//!
//! Entries live in `cluster::ConfigEndpoint`, not in the store. Even a single node serves a node list, because without
//! one clients either hang or use no node at all. Older clients read it with a plain get, see `legacy_cluster_item.rs`.
//! Only a member of a pair refuses, because a client that used its list would bypass HAProxy.

use std::sync::Arc;

use super::legacy_cluster_item::push_packet;
use crate::cluster::ListChange;
use crate::cluster::config_endpoint::{CLUSTER_KEY, Refused};
use crate::limits::CONFIG_CHANGE_MAX_S;
use crate::protocol::ProtocolError;
use crate::protocol::ReplyFormat;
use crate::protocol::binary::{self, Status};
use crate::protocol::request::{ConfigRequest, OtherRequest};
use crate::protocol::text::config;
use crate::protocol::text::reply;
use crate::session::conn_state::ConnState;
use crate::session::request_context::RequestContext;
use crate::session::value::data_block::is_block_buffered;
use crate::session::{LongCommand, Session, SessionState, SessionStep, WaitLimit};
use crate::stats::failures::FailureKind;

#[derive(Clone, Copy, Debug)]
struct ConfigSet {
    format: ReplyFormat,
    noreply: bool,
    flags: u32,
    /// Size of the value, without its line end.
    size: u32,
}

#[derive(Debug)]
struct ConfigUpload {
    set: ConfigSet,
    key: Box<[u8]>,
    bytes: Vec<u8>,
}

/// A `config set cluster` that is waiting for the service that stores the node list, such as etcd, to accept the new
/// list.
#[derive(Debug)]
struct ConfigChange {
    set: ConfigSet,
    change: Arc<ListChange>,
    /// Deadline, in seconds of uptime, after which the client gets an error.
    until_s: u32,
}

impl ConfigSet {
    fn block_size(self) -> usize {
        self.size as usize + self.format.block_end().len()
    }

    /// Answers once the value is complete. `rest` is the input after the first `head_size` bytes of the request.
    fn receive(
        self,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        key: &[u8],
        head_size: usize,
        rest: &[u8],
    ) -> SessionStep {
        let block_size = self.block_size();
        if let Some(block) = rest.get(..block_size) {
            self.store(session, ctx, key, block);
            return SessionStep::served(head_size + block_size);
        }
        if is_block_buffered(block_size, rest.len()) {
            session.awaits_block = true;
            return SessionStep::read(0, head_size + block_size);
        }
        // Collect the value in a separate buffer, because the largest entry and its command line do not fit into a
        // worker's read buffer.
        session.start(ConfigUpload {
            set: self,
            key: key.into(),
            bytes: rest.to_vec(),
        });
        SessionStep::go(head_size + rest.len())
    }

    /// Stores the entry. If it is a node list that an external service such as etcd must accept first, the reply is
    /// deferred until that service has answered.
    fn store(self, session: &mut Session, ctx: &mut RequestContext<'_>, key: &[u8], block: &[u8]) {
        let Some(bytes) = block.strip_suffix(self.format.block_end()) else {
            return ctx.fail(ProtocolError::BadDataChunk);
        };
        ctx.counters().cmd_config_set.add(1);
        if ctx.shared().pair().is_some() && key == CLUSTER_KEY {
            return refuse_in_pair(ctx, self.format);
        }
        let stored = ctx
            .shared()
            .endpoint
            .set(key, self.flags, bytes, || ctx.context.waker());
        match stored {
            Ok(Some(change)) => session.start(ConfigChange {
                set: self,
                change,
                until_s: ctx.now().uptime_s + CONFIG_CHANGE_MAX_S,
            }),
            Ok(None) => {
                if key == CLUSTER_KEY {
                    ctx.log_command("config set cluster");
                }
                self.answer(ctx, Ok(()));
            }
            Err(refused) => self.answer(ctx, Err(refused)),
        }
    }

    fn answer(self, ctx: &mut RequestContext<'_>, result: Result<(), Refused>) {
        match result {
            Ok(()) if self.noreply => {}
            Ok(()) => self.format.done(ctx.out, reply::STORED),
            Err(refused) => refuse(ctx, self.format, &refused),
        }
    }
}

impl LongCommand for ConfigUpload {
    fn resume(
        mut self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        input: &[u8],
    ) -> SessionStep {
        let missing = self.set.block_size() - self.bytes.len();
        let received = input.len().min(missing);
        self.bytes.extend_from_slice(&input[..received]);
        if received < missing {
            session.state = SessionState::Long(self);
            return SessionStep::read(received, 1);
        }
        self.set.store(session, ctx, &self.key, &self.bytes);
        SessionStep::served(received)
    }

    fn conn_state(&self) -> ConnState {
        ConnState::Nread
    }
}

impl LongCommand for ConfigChange {
    fn resume(
        self: Box<Self>,
        session: &mut Session,
        ctx: &mut RequestContext<'_>,
        _input: &[u8],
    ) -> SessionStep {
        if ctx.now().uptime_s > self.until_s {
            let reason = "the cluster source did not answer in time".to_owned();
            self.change.decide(Err(Refused::Source(reason)));
        }
        match self.change.outcome() {
            Some(outcome) => {
                self.set.answer(ctx, outcome);
                SessionStep::go(0)
            }
            None => {
                let wait = WaitLimit::until(self.until_s + 1);
                session.state = SessionState::Long(self);
                SessionStep::wait(0, wait)
            }
        }
    }

    fn conn_state(&self) -> ConnState {
        ConnState::Nread
    }
}

/// Answers a `config` command. `block` is the received part of its data block.
pub(crate) fn answer(
    session: &mut Session,
    ctx: &mut RequestContext<'_>,
    request: &OtherRequest<'_>,
    command: ConfigRequest<'_>,
    block: &[u8],
) -> SessionStep {
    let OtherRequest {
        format,
        quiet,
        head_size,
        ..
    } = *request;
    match command {
        ConfigRequest::Get { key, .. } | ConfigRequest::Delete { key }
            if key == CLUSTER_KEY && ctx.shared().pair().is_some() =>
        {
            refuse_in_pair(ctx, format);
        }
        ConfigRequest::Get { key, with_key } => {
            ctx.counters().cmd_config_get.add(1);
            let view = ctx.shared().endpoint.view();
            match (view.entry(key), format) {
                (Some(entry), ReplyFormat::Text) => {
                    config::entry(ctx.out, key, entry.flags, &entry.bytes);
                }
                // Include the key only if the client asked for it. Otherwise the ElastiCache client for Java fails to
                // parse the version of the node list.
                (Some(entry), ReplyFormat::Binary(header)) => {
                    push_packet(ctx.out, header, entry, if with_key { key } else { b"" });
                }
                (None, ReplyFormat::Text) => ctx.write(reply::END),
                (None, ReplyFormat::Binary(_)) if quiet => {}
                (None, ReplyFormat::Binary(header)) if with_key => {
                    binary::reply::miss_with_key(ctx.out, header, key);
                }
                (None, ReplyFormat::Binary(header)) => {
                    binary::reply::error(ctx.out, header, Status::NotFound);
                }
            }
        }
        ConfigRequest::Delete { key } => match delete(ctx, key) {
            Ok(true) if quiet => {}
            Ok(true) => format.done(ctx.out, reply::DELETED),
            Ok(false) => match format {
                ReplyFormat::Text => ctx.write(reply::NOT_FOUND),
                ReplyFormat::Binary(header) => {
                    binary::reply::error(ctx.out, header, Status::NotFound);
                }
            },
            Err(refused) => refuse(ctx, format, &refused),
        },
        ConfigRequest::Set { key, flags, size } => {
            let set = ConfigSet {
                format,
                noreply: quiet,
                flags,
                size,
            };
            return set.receive(session, ctx, key, head_size, block);
        }
    }
    SessionStep::served(head_size)
}

fn delete(ctx: &RequestContext<'_>, key: &[u8]) -> Result<bool, Refused> {
    let deleted = ctx.shared().endpoint.delete(key)?;
    if deleted && key == CLUSTER_KEY {
        ctx.log_command("config delete cluster");
    }
    Ok(deleted)
}

/// A binary status has a fixed text, so binary clients get the reply of a server without auto discovery.
fn refuse_in_pair(ctx: &mut RequestContext<'_>, format: ReplyFormat) {
    ctx.decline(format, ProtocolError::PairHasNoNodeList, Status::Unknown);
}

fn refuse(ctx: &mut RequestContext<'_>, format: ReplyFormat, refused: &Refused) {
    let (error, status) = match (refused, format) {
        (Refused::Source(reason), ReplyFormat::Text) => {
            ctx.count_failure(Some(FailureKind::Rejected), None);
            return config::not_changed(ctx.out, reason);
        }
        (Refused::Source(_), _) => (ProtocolError::Unknown, Status::Busy),
        (Refused::Declared, _) => (ProtocolError::ConfigDeclared, Status::NotStored),
        (Refused::Stale, _) => (ProtocolError::ConfigStale, Status::NotStored),
        (Refused::Full, _) => (ProtocolError::OutOfMemoryStore, Status::NoMemory),
        (Refused::Key, _) => (ProtocolError::Unknown, Status::Invalid),
        (Refused::NotADocument(_), _) => (ProtocolError::ConfigNotADocument, Status::Invalid),
        (Refused::TooLarge, _) => (ProtocolError::LargeObject, Status::TooLarge),
    };
    ctx.fail_command(format, error, status);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, OnceLock};
    use std::task::Wake;

    use crate::cluster::replication::{PairMember, PairRole};
    use crate::cluster::{ClusterEditor, ListChange, ListSource};
    use crate::config::Config;
    use crate::session::shared::InProcess;
    use crate::session::testing::{TestServer, packet, replies};

    const REPLY: &str = "CONFIG cluster 0 28\r\n1\n127.0.0.1|127.0.0.1|11211\n\r\nEND\r\n";

    #[test]
    fn the_node_list_fits_into_one_datagram() {
        let server = TestServer::new(Config::default());
        let mut client = server.client(1);
        let messages = client.datagram(b"config get cluster\r\n");
        assert_eq!(messages, [REPLY.as_bytes()]);
    }

    #[test]
    fn a_member_of_a_pair_neither_serves_nor_accepts_a_node_list() {
        let server = TestServer::new(Config::default());
        server.shared.join_pair(PairMember {
            primary: "a||1".parse().unwrap(),
            standby: "b||1".parse().unwrap(),
            role: PairRole::Primary,
        });
        let refusal = "CLIENT_ERROR a pair has no node list; connect through HAProxy without auto discovery\r\n";
        let mut client = server.client(1);
        for request in [
            "config get cluster\r\n",
            "config set cluster 0 10\r\n2\na||11211\r\n",
            "config delete cluster\r\n",
            "get AmazonElastiCache:cluster\r\n",
            "mg AmazonElastiCache:cluster v\r\n",
        ] {
            client.expect_reply(request, refusal);
        }
        client.expect_reply("get a AmazonElastiCache:cluster b\r\n", "END\r\n");
        client.expect_reply("config set other 0 1\r\nx\r\n", "STORED\r\n");

        let config_get = packet(0x60, b"", b"cluster", b"");
        let get = packet(0x00, b"", b"AmazonElastiCache:cluster", b"");
        let reply = server.client(2).send(&[config_get, get].concat());
        let statuses: Vec<u16> = replies(&reply).iter().map(|reply| reply.1).collect();
        assert_eq!(statuses, [0x81, 0x81]);
    }

    /// A waker that counts how often it is woken.
    #[derive(Default)]
    struct Bell(AtomicUsize);

    impl Wake for Bell {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Captures the change that a client submits.
    struct Captor(Arc<OnceLock<Arc<ListChange>>>);

    impl ClusterEditor for Captor {
        fn declare(&self, change: &Arc<ListChange>) -> bool {
            self.0.set(Arc::clone(change)).is_ok()
        }
    }

    #[test]
    fn a_shared_list_is_answered_at_once_when_its_source_accepts_it() {
        let bell = Arc::new(Bell::default());
        let declared = Arc::new(OnceLock::new());
        let mut server = TestServer::new(Config::default());
        server.shared.server = Box::new(InProcess(Arc::clone(&bell).into()));
        let source = ListSource::Shared("etcd", Box::new(Captor(Arc::clone(&declared))));
        server.shared.endpoint.set_source(source);
        let mut client = server.client(1);
        client.expect_reply("config set cluster 0 10\r\n2\na||11211\r\n", "");
        assert_eq!(bell.0.load(Ordering::Relaxed), 0);
        declared.get().unwrap().decide(Ok(()));
        assert_eq!(bell.0.load(Ordering::Relaxed), 1);
        client.expect_reply("", "STORED\r\n");
    }

    #[test]
    fn config_get_can_be_pipelined() {
        let server = TestServer::new(Config::default());
        let mut client = server.client(1);
        let reply = client.send(b"get a\r\nconfig get cluster\r\nset a 0 0 1\r\nv\r\nget a\r\n");
        let expected = format!("END\r\n{REPLY}STORED\r\nVALUE a 0 1\r\nv\r\nEND\r\n");
        assert_eq!(String::from_utf8(reply).unwrap(), expected);
    }

    #[test]
    fn an_unfinished_config_set_is_discarded_on_disconnect() {
        let server = TestServer::new(Config::default());
        let mut client = server.client(1);
        client.send(b"config set k 0 60000\r\n");
        client.send(&[b'x'; 50_000]);
        drop(client);
        server.client(2).expect_reply("config get k\r\n", "END\r\n");
    }
}
