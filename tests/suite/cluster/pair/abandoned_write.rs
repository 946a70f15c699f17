//! The Django example's `FailoverCache` under packet loss, with a replicated cluster on the pair's test network.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::Stdio;

use super::network::{Host, Network};
use crate::support::process::wait_until;
use crate::support::server::larderd;
use crate::support::third_party::{needs, python, root};
use crate::support::tier::skip;
use crate::support::{Client, Server};

const HOSTS: [Host; 2] = [Host::Primary, Host::Standby];

/// Whether the application's host has a closed socket whose last packets are unacknowledged.
fn is_retransmitting() -> bool {
    const FIN_WAIT1: &str = "04";
    let sockets = std::fs::read_to_string("/proc/thread-self/net/tcp").expect("a table");
    let mut sockets = sockets.lines();
    sockets.any(|line| line.split_whitespace().nth(3) == Some(FIN_WAIT1))
}

#[test]
fn a_write_that_django_has_abandoned_does_not_undo_a_logout() {
    needs!("ip", "Python clients");
    let Ok(network) = Network::enter().inspect_err(|error| skip(error)) else {
        return;
    };
    let addresses = HOSTS.map(|host| format!("{}:11211", host.address()));
    let list = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&list, format!("version 1\n{}\n", addresses.join("\n"))).expect("a file");
    let _nodes = HOSTS.map(|host| {
        let listen = format!("-l{}", host.address());
        let file = format!("--cluster-file={}", list.path().display());
        let flags = [&listen, "-p11211", &file, "--copies=:1:session=pymemcache"];
        Server::start_unready_through(network.command(host, larderd()), &flags, &[])
    });
    // These connections are local to the nodes' hosts, so they lose no packets.
    let mut clients = HOSTS.map(|host| {
        let address = SocketAddr::from((host.address(), 11211));
        network.namespace(host).visit(|| Client::tcp(address))
    });
    for client in &mut clients {
        assert!(wait_until(
            || format!("{:?}", client.list("stats cluster")).contains("copies current")
        ));
    }

    let mut django = python()
        .arg("-B")
        .arg(root().join("tests/clients/django_logout.py"))
        .args(&addresses)
        .env("PYTHONPATH", root().join("docs/examples/django"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("Python");
    let mut lines = BufReader::new(django.stdout.take().expect("a pipe")).lines();
    let key = lines.next().expect("a login").expect("a key");
    let mut has_session = || {
        clients.each_mut().map(|client| {
            client.send(format!("mg {key}\r\n"));
            client.line() == "HD"
        })
    };
    assert!(wait_until(|| has_session() == [true; 2]));

    // The nodes stay connected, so the logout reaches the primary before any retransmission can.
    network.cut(Host::Application, Host::Primary);
    writeln!(django.stdin.take().expect("a pipe")).expect("a reader");
    assert!(django.wait().expect("a child").success());
    assert!(wait_until(|| has_session() == [false; 2]));
    network.heal();
    assert!(wait_until(|| !is_retransmitting()));
    assert_eq!(has_session(), [false; 2]);
}
