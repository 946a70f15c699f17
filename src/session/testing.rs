//! Test harness: a server without process, sockets or real time. Tests call its sessions directly.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tempfile::NamedTempFile;

use super::auth::identity::{AuthMethod, AuthState, AuthenticatedUser};
use super::test_driver::Driver;
use super::{Context, Dialect, Peer, Shared};
use crate::auth::{CertificateSubject, FileError};
use crate::config::Config;
use crate::protocol::binary::HEADER_SIZE;
use crate::stats::Counters;
use crate::time::{FIRST_UPTIME_S, Now};

/// Unix time at startup, in seconds.
const EPOCH_S: i64 = 1_700_000_000;

/// State shared by the sessions of a test, and a clock that only [`Self::advance`] moves.
pub(crate) struct TestServer {
    pub(crate) shared: Shared,
    counters: Arc<Counters>,
    uptime_s: AtomicU32,
    /// Deleted with the server.
    _users_file: Option<NamedTempFile>,
}

impl TestServer {
    pub(crate) fn new(mut config: Config) -> Self {
        config.store.workers = 1;
        let shared = Shared::in_process(config).unwrap();
        Self {
            counters: shared.registry.worker(0),
            uptime_s: AtomicU32::new(FIRST_UPTIME_S + 10),
            _users_file: None,
            shared,
        }
    }

    /// A server with this users file as `-Y`.
    pub(super) fn with_users(users: &str, change: impl FnOnce(&mut Config)) -> Self {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(file.path(), users).unwrap();
        let mut config = Config {
            auth_file: Some(file.path().to_owned()),
            ..Config::default()
        };
        change(&mut config);
        Self {
            _users_file: Some(file),
            ..Self::new(config)
        }
    }

    /// Replaces the users file and reloads it.
    pub(super) fn reload_users(&self, users: &str) -> Result<(), FileError> {
        std::fs::write(
            self.shared.settings.at_startup().users_file().unwrap(),
            users,
        )
        .unwrap();
        self.shared.authenticator.reload()
    }

    pub(crate) fn advance(&self, by_s: u32) {
        self.uptime_s.fetch_add(by_s, Ordering::Relaxed);
    }

    pub(crate) fn client(&self, id: u64) -> TestClient<'_> {
        self.client_at(id, "127.0.0.1:11211", None)
    }

    pub(super) fn client_at(
        &self,
        id: u64,
        listener: &str,
        certificate: Option<CertificateSubject>,
    ) -> TestClient<'_> {
        let peer = Peer {
            id,
            fd: id,
            transport: "tcp",
            address: "127.0.0.1".to_owned(),
            port: 40_000,
            dialect: Dialect::Auto,
            listener: listener.into(),
            certificate,
        };
        TestClient {
            server: self,
            driver: Driver::new(&peer),
            id,
        }
    }

    /// A client that is authenticated as this user.
    pub(super) fn client_of(&self, name: &str) -> TestClient<'_> {
        let mut client = self.client(1);
        let users = self.shared.authenticator.users().unwrap();
        let user = AuthenticatedUser::new(users.identity(name).unwrap(), AuthMethod::Password);
        client.session.auth = AuthState::Authenticated(Some(user.unwrap()));
        client
    }

    pub(crate) fn context(&self) -> Context<'_> {
        let uptime_s = self.uptime_s.load(Ordering::Relaxed);
        Context {
            shared: &self.shared,
            counters: &self.counters,
            now: Now {
                uptime_s,
                unix_s: EPOCH_S + i64::from(uptime_s),
            },
            worker: 0,
            connection: 0,
        }
    }
}

/// A [`Driver`] that knows its server.
pub(crate) struct TestClient<'s> {
    server: &'s TestServer,
    driver: Driver,
    id: u64,
}

impl Deref for TestClient<'_> {
    type Target = Driver;

    fn deref(&self) -> &Driver {
        &self.driver
    }
}

impl DerefMut for TestClient<'_> {
    fn deref_mut(&mut self) -> &mut Driver {
        &mut self.driver
    }
}

impl TestClient<'_> {
    /// Sends bytes and returns the reply, driving the session as a worker would.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut reply = Vec::new();
        self.driver
            .receive(&self.server.context(), bytes, &mut reply);
        if self.is_watching() {
            let shared = &self.server.shared;
            let hub = &shared.hub;
            hub.pump(&shared.store, &shared.clock, shared.settings.at_startup());
            hub.take(self.id, &mut reply);
        }
        reply
    }

    /// [`Self::send`] for requests with a text reply.
    pub(super) fn request(&mut self, request: &str) -> String {
        String::from_utf8_lossy(&self.send(request.as_bytes())).into_owned()
    }

    #[track_caller]
    pub(super) fn expect_reply(&mut self, request: &str, reply: &str) {
        assert_eq!(self.request(request), reply, "{request:?}");
    }

    pub(super) fn prefetches(&self, bytes: &[u8]) -> bool {
        let context = self.server.context();
        self.session.prefetch(&context, bytes).is_some()
    }

    /// Sends one datagram and returns the reply messages.
    pub(super) fn datagram(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut messages = Vec::new();
        let context = self.server.context();
        self.session.datagram(&context, bytes, &mut |message| {
            messages.push(message.to_vec())
        });
        messages
    }
}

impl Drop for TestClient<'_> {
    fn drop(&mut self) {
        self.driver.session.close(&self.server.context());
    }
}

/// The header of a binary request. Its opaque is `opaq`.
pub(super) fn header(opcode: u8, extras_size: usize, key_size: u16, body_size: u32) -> Vec<u8> {
    let mut header = vec![0x80, opcode];
    header.extend(key_size.to_be_bytes());
    header.extend([u8::try_from(extras_size).unwrap(), 0, 0, 0]);
    header.extend(body_size.to_be_bytes());
    header.extend(*b"opaq");
    header.extend([0; 8]);
    header
}

/// A binary request.
pub(super) fn packet(opcode: u8, extras: &[u8], key: &[u8], value: &[u8]) -> Vec<u8> {
    let body_size = u32::try_from(extras.len() + key.len() + value.len()).unwrap();
    let key_size = u16::try_from(key.len()).unwrap();
    let header = header(opcode, extras.len(), key_size, body_size);
    [&header, extras, key, value].concat()
}

/// Opcode, status and body of each binary reply.
pub(super) fn replies(mut bytes: &[u8]) -> Vec<(u8, u16, &[u8])> {
    let mut replies = Vec::new();
    while !bytes.is_empty() {
        assert_eq!(
            (bytes[0], bytes[5], &bytes[12..16]),
            (0x81, 0, &b"opaq"[..])
        );
        let size = u32::from_be_bytes(bytes[8..12].try_into().unwrap()) as usize;
        let (reply, rest) = bytes.split_at(HEADER_SIZE + size);
        let status = u16::from_be_bytes([reply[6], reply[7]]);
        replies.push((reply[1], status, &reply[HEADER_SIZE..]));
        bytes = rest;
    }
    replies
}
