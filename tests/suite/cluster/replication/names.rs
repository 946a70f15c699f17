//! A standby that is known by its name, with a resolver that is slow, fails or changes its answer.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use super::refusals::{ask, await_refusal};
use super::set;
use crate::support::process::wait_until;
use crate::support::server::free_port;
use crate::support::{Client, Server, fresh_address, path_text, replace_file};

/// Longer than any test.
const HANG_S: u32 = 100_000;

pub(super) struct NamedPair {
    /// Holds the library that `resolver.c` is compiled to, and the file with its answer.
    directory: tempfile::TempDir,
    primary_port: u16,
    standby_port: u16,
}

impl NamedPair {
    pub(super) fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let source = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/suite/cluster/replication/resolver.c"
        );
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", source, "-o"]);
        let compiled = compiler.arg(directory.path().join("resolver.so")).status();
        assert!(compiled.expect("a C compiler").success(), "{compiler:?}");
        Self {
            directory,
            primary_port: free_port(),
            standby_port: free_port(),
        }
    }

    pub(super) fn resolve(&self, delay_s: u32, address: Option<Ipv4Addr>) {
        let answer = self.directory.path().join("answer");
        let address = address.map(|it| it.to_string()).unwrap_or_default();
        replace_file(answer, format!("{delay_s} {address}"));
    }

    fn start(&self, name: &str, address: Ipv4Addr, port: u16) -> Server {
        let [library, answer] = ["resolver.so", "answer"].map(|it| self.directory.path().join(it));
        let flags = [
            &*format!(
                "--pair=127.0.0.1:{},standby.test:{}",
                self.primary_port, self.standby_port
            ),
            &format!("--advertise={name}|{address}|{port}"),
            &format!("-l{address}"),
            &format!("-p{port}"),
            "--admin=127.0.0.1:0",
            "-t1",
            "-v",
        ];
        let environment = [
            ("LD_PRELOAD", path_text(&library)),
            ("TEST_RESOLVER", path_text(&answer)),
        ];
        Server::start_unready_with(&flags, &environment)
    }

    pub(super) fn start_primary(&self) -> Server {
        self.start("127.0.0.1", Ipv4Addr::LOCALHOST, self.primary_port)
    }

    pub(super) fn start_standby(&self, address: Ipv4Addr) -> Server {
        self.start("standby.test", address, self.standby_port)
    }

    pub(super) fn standby_at(&self, address: Ipv4Addr) -> SocketAddr {
        (address, self.standby_port).into()
    }

    fn connect_to_standby(&self, address: Ipv4Addr) -> Client {
        Client::tcp(self.standby_at(address))
    }

    #[track_caller]
    pub(super) fn await_replication(&self, primary: &Server, address: Ipv4Addr) {
        let is_replicated = wait_until(|| {
            set(&mut primary.connect(), "k", "v");
            // A standby that its primary has not found yet resets the connection.
            ask(self.standby_at(address), "mg k").is_ok_and(|reply| reply == "HD")
        });
        assert!(is_replicated, "{}", primary.log());
    }
}

#[test]
fn a_lookup_may_take_longer_than_the_handshake() {
    let pair = NamedPair::new();
    let address = fresh_address();
    pair.resolve(2, Some(address));
    let _standby = pair.start_standby(address);
    pair.await_replication(&pair.start_primary(), address);
}

#[test]
fn the_last_address_is_used_while_lookups_fail_or_hang() {
    let pair = NamedPair::new();
    let address = fresh_address();
    pair.resolve(0, Some(address));
    let mut standby = pair.start_standby(address);
    let primary = pair.start_primary();
    pair.await_replication(&primary, address);
    for delay_s in [0, HANG_S] {
        pair.resolve(delay_s, None);
        drop(standby);
        standby = pair.start_standby(address);
        pair.await_replication(&primary, address);
    }
}

#[test]
fn a_new_address_is_found_although_another_server_answers_at_the_old_one() {
    let pair = NamedPair::new();
    let [old, new] = [(); 2].map(|()| fresh_address());
    pair.resolve(0, Some(old));
    let _stranger = Server::start_bare(&[&format!("-l{old}"), &format!("-p{}", pair.standby_port)]);
    let mut witness = pair.connect_to_standby(old);
    let primary = pair.start_primary();
    witness.await_stat("curr_connections", |count| count > 1);

    pair.resolve(0, Some(new));
    let _standby = pair.start_standby(new);
    pair.await_replication(&primary, new);
}

/// A peer that does not replicate makes a node drop its replicas, which a server at a reused address must not.
#[test]
fn a_server_without_replication_counts_as_the_peer_only_while_the_name_resolves_to_it() {
    let pair = NamedPair::new();
    let address = fresh_address();
    let _stranger =
        Server::start_bare(&[&format!("-l{address}"), &format!("-p{}", pair.standby_port)]);
    pair.resolve(0, Some(address));
    let primary = pair.start_primary();
    let state = || primary.connect().find_stat("stats cluster", "pair_state");
    for (answer, expected) in [(Some(address), "other-settings"), (None, "apart")] {
        pair.resolve(0, answer);
        let has_state = wait_until(|| state().as_deref() == Some(expected));
        assert!(has_state, "{expected}: {}", primary.log());
    }
}

#[test]
fn a_healthy_link_follows_the_name_and_the_replaced_node_refuses_its_clients() {
    let pair = NamedPair::new();
    let [old, new] = [(); 2].map(|()| fresh_address());
    pair.resolve(0, Some(old));
    let replaced = pair.start_standby(old);
    let primary = pair.start_primary();
    pair.await_replication(&primary, old);
    let mut client = pair.connect_to_standby(old);
    assert!(wait_until(|| client
        .find_stat("stats cluster", "pair_state")
        .as_deref()
        == Some("current")));

    let _standby = pair.start_standby(new);
    pair.resolve(0, Some(new));
    pair.await_replication(&primary, new);
    let is_refused = || ask(pair.standby_at(old), "mg k").is_err();
    assert!(wait_until(is_refused), "{}", replaced.log());
    assert!(wait_until(|| replaced
        .log()
        .contains("another process has taken this node's name")));
}

#[test]
fn a_working_link_stays_although_the_name_leads_to_no_peer() {
    let pair = NamedPair::new();
    let [real, other] = [(); 2].map(|()| fresh_address());
    pair.resolve(0, Some(real));
    let _standby = pair.start_standby(real);
    let primary = pair.start_primary();
    pair.await_replication(&primary, real);

    let _stranger =
        Server::start_bare(&[&format!("-l{other}"), &format!("-p{}", pair.standby_port)]);
    let mut witness = pair.connect_to_standby(other);
    let before = witness.stat("total_connections");
    pair.resolve(0, Some(other));
    witness.await_stat("total_connections", |count| count > before + 1);
    set(&mut primary.connect(), "later", "v");
    let mut standby = pair.connect_to_standby(real);
    assert!(
        wait_until(|| standby.command("mg later") == "HD"),
        "{}",
        primary.log()
    );
}

#[test]
fn a_replaced_node_recovers_once_it_has_the_name_again_and_its_successor_is_gone() {
    let pair = NamedPair::new();
    let [old, new] = [(); 2].map(|()| fresh_address());
    pair.resolve(0, Some(old));
    let replaced = pair.start_standby(old);
    let primary = pair.start_primary();
    set(&mut primary.connect(), "logout", "v");
    pair.await_replication(&primary, old);
    let successor = pair.start_standby(new);
    pair.resolve(0, Some(new));
    await_refusal(&replaced, pair.standby_at(old), Some("fenced"));
    assert_eq!(primary.connect().command("md logout"), "HD");

    pair.resolve(0, Some(old));
    drop(successor);
    await_refusal(&replaced, pair.standby_at(old), None);
    let mut client = pair.connect_to_standby(old);
    assert_eq!(
        [client.command("mg k"), client.command("mg logout")],
        ["HD", "EN"]
    );
}
