//! Replication to a node that has reached its connection limit.

use rustix::process::Signal;

use super::{RULE, set, value};
use crate::cluster::pair::{Pair, Role};
use crate::support::process::wait_until;
use crate::support::{Authority, Client, Cluster, Server};

const REFUSAL: &str = "ERROR Too many open connections";
const LIMIT: u64 = 20;

/// Takes every free connection of the node that `witness` is connected to. The peer's link must have been closed.
fn exhaust(witness: &mut Client, connect: impl Fn() -> Client) -> Vec<Client> {
    witness.await_stat("curr_connections", |count| count == 1);
    let clients = (1..LIMIT).map(|_| connect()).collect();
    witness.await_stat("curr_connections", |count| count == LIMIT);
    clients
}

fn refused(mut client: Client) -> Client {
    assert_eq!(client.line(), REFUSAL);
    client
}

/// The IDs of the connections on which a peer replicates.
fn link_ids(witness: &mut Client) -> Vec<String> {
    let lines = witness.list("stats clients");
    let ids = lines
        .iter()
        .filter_map(|line| line.strip_suffix(":last_command replicate"));
    ids.map(str::to_owned).collect()
}

#[test]
fn a_primary_recovers_from_a_full_standby() {
    let authority = Authority::new();
    for is_secure in [false, true] {
        let mut pair = Pair::prepare(&[&format!("-c{LIMIT}")]);
        if is_secure {
            pair.secure(&authority);
        }
        pair.start_nodes();
        set(&mut pair.connect(Role::Primary), "session", "v");
        pair.await_current();
        pair.stop(Role::Primary, Signal::KILL);
        let mut standby = pair.connect(Role::Standby);
        let _clients = exhaust(&mut standby, || pair.connect(Role::Standby));

        pair.start_node(Role::Primary, &[]);
        pair.await_stat(Role::Primary, "pair_state", "current");
        pair.connect(Role::Primary)
            .ask("mg session v\r\n", "VA 1\r\nv\r\n");
        assert_eq!(standby.stat("curr_connections"), LIMIT);
    }
}

#[test]
fn a_sharded_node_recovers_from_a_full_peer() {
    let mut cluster = Cluster::replicated(2, &[RULE, &format!("-c{LIMIT}")]);
    let keys = cluster.fill("v");
    cluster.await_current();
    cluster[0].stop(Signal::KILL);
    let mut peer = cluster[1].connect();
    let _clients = exhaust(&mut peer, || cluster[1].connect());

    cluster[0].start_unready(&[]);
    let is_recovered = |key: &String| value(&cluster[0], key).is_some();
    assert!(
        wait_until(|| keys.iter().all(is_recovered)),
        "{}",
        cluster.logs()
    );
}

#[test]
fn a_link_above_the_limit_outlasts_clients_and_leaves_room_for_operators() {
    let mut pair = Pair::start(&[&format!("-c{LIMIT}")]);
    pair.stop(Role::Primary, Signal::KILL);
    let mut witness = pair.connect(Role::Standby);
    let _clients = exhaust(&mut witness, || pair.connect(Role::Standby));
    pair.start_node(Role::Primary, &[]);
    pair.await_stat(Role::Primary, "pair_state", "current");
    let connect = || pair.connect(Role::Standby);
    let mut link = Vec::new();
    assert!(wait_until(|| {
        link = link_ids(&mut witness);
        link.len() == 1
    }));

    // Silent clients are evicted or time out, although they are newer than the link.
    let mut silent: Vec<Client> = (0..100).map(|_| refused(connect())).collect();
    silent.iter_mut().for_each(Client::expect_close);
    assert!(
        refused(connect())
            .command("version")
            .starts_with("VERSION ")
    );
    // A busy machine can make the primary reconnect.
    let has_timed_out = pair
        .server(Role::Primary)
        .log()
        .contains("no answer in time");
    assert!(
        link_ids(&mut witness) == link || has_timed_out,
        "{}",
        pair.logs()
    );
}

#[test]
fn clients_that_pose_as_peers_do_not_exceed_the_limit() {
    let mut pair = Pair::start(&[&format!("-c{LIMIT}")]);
    pair.stop(Role::Primary, Signal::KILL);
    let mut witness = pair.connect(Role::Standby);
    let _clients = exhaust(&mut witness, || pair.connect(Role::Standby));
    let pose = || {
        let mut client = refused(pair.connect(Role::Standby));
        client.ask("replicate\r\n", "REPLICATE 0\r\n\r\n");
        client
    };
    let mut first = pose();
    first.send("get k\r\n");
    first.expect_close();

    let _posing: Vec<Client> = (0..20).map(|_| pose()).collect();
    assert!(wait_until(|| link_ids(&mut witness).len() == 4));
}

#[test]
fn a_node_without_replication_admits_no_peers() {
    let server = Server::start(&["-c1"]);
    let mut client = server.connect();
    client.sync();
    let mut peer = refused(server.connect());
    peer.send("replicate\r\n");
    peer.expect_close();
}
