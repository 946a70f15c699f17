//! systemd's file descriptor store: item memory, listeners and connections outlive a restart.

mod connections;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::{fs, io};

use rustix::process::Signal;

use crate::admin::admin_address;
use crate::support::process::{test_timeout, wait_until};
use crate::support::server::{free_port, run};
use crate::support::third_party::needs;
use crate::support::{Authority, Client, Server, Supervisor};

const MEMORY: &str = "larder-memory";

fn at(address: SocketAddr) -> [String; 4] {
    let (host, port) = (address.ip().to_string(), address.port().to_string());
    ["-l".to_owned(), host, "-p".to_owned(), port]
}

/// A service manager whose daemons all use the port that the first one chose.
struct FixedPortManager {
    supervisor: Supervisor,
    address: Option<SocketAddr>,
}

impl FixedPortManager {
    fn new() -> Self {
        Self {
            supervisor: Supervisor::new(),
            address: None,
        }
    }

    #[track_caller]
    fn start(&mut self, flags: &[&str]) -> Server {
        let free = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let place = at(self.address.unwrap_or(free)).map(|flag| match flag.as_str() {
            "0" => "-1".to_owned(),
            _ => flag,
        });
        let mut all: Vec<&str> = place.iter().map(String::as_str).collect();
        all.extend(flags);
        let server = self.supervisor.start(&all, Vec::new());
        self.address = Some(server.address());
        server
    }

    fn connect(&self) -> Client {
        Client::tcp(self.address.expect("a daemon before"))
    }

    fn listeners(&self) -> Vec<String> {
        let mut names = self.supervisor.names();
        names.retain(|name| name != MEMORY);
        names
    }
}

fn is_refused(address: SocketAddr) -> bool {
    TcpStream::connect(address).is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused)
}

#[test]
fn items_outlive_a_restart_in_the_fd_store() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let server = manager.start(&["--keep-memory"]);
    assert!(manager.supervisor.stored(MEMORY).is_some());
    server.connect().ask("set k 5 0 1\r\nv\r\n", "STORED\r\n");
    let cas = server.connect().command("mg k c");
    server.shut_down();
    for _ in 0..2 {
        let server = manager.start(&["--keep-memory"]);
        let mut client = server.connect();
        client.ask("get k\r\n", "VALUE k 5 1\r\nv\r\nEND\r\n");
        assert_eq!(client.command("mg k c"), cas);
        server.shut_down();
    }

    // After SIGKILL the memory cannot be trusted. Clients can still connect.
    let mut server = manager.start(&["--keep-memory"]);
    server
        .connect()
        .ask("get k\r\n", "VALUE k 5 1\r\nv\r\nEND\r\n");
    server.signal(Signal::KILL);
    server.await_exit();
    let mut waiting = manager.connect();
    waiting.send("get k\r\n");
    let server = manager.start(&["--keep-memory"]);
    waiting.expect("END\r\n");
    server.connect().ask("set k 0 0 1\r\nw\r\n", "STORED\r\n");
    server.shut_down();

    // Without the option the memory is released, and removed from the store.
    let stored = manager.supervisor.stored(MEMORY).expect("memory");
    assert!(rustix::fs::fstat(&stored).expect("facts").st_blocks > 0);
    let server = manager.start(&[]);
    server.connect().ask("get k\r\n", "END\r\n");
    assert_eq!(rustix::fs::fstat(&stored).expect("facts").st_blocks, 0);
    assert_eq!(manager.supervisor.names(), [""; 0]);
    server.shut_down();
    assert!(is_refused(manager.address.expect("an address")));
}

#[test]
fn clients_that_connect_during_a_restart_are_served_after_it() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let server = manager.start(&["--keep-memory", "-t", "1"]);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.shut_down();
    let stored = manager.listeners();
    // Several restarts, with more and with fewer workers.
    for workers in ["3", "1", "2"] {
        let mut waiting: Vec<Client> = (0..8).map(|_| manager.connect()).collect();
        for client in &mut waiting {
            client.send("get k\r\n");
        }
        let server = manager.start(&["--keep-memory", "-t", workers]);
        for client in &mut waiting {
            client.expect("VALUE k 0 1\r\nv\r\nEND\r\n");
        }
        manager
            .connect()
            .ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
        let line = format!("TCP INET: {}\n", server.address().port());
        assert_eq!(server.ports(), line);
        assert_eq!(manager.listeners(), stored, "each listener is stored once");
        server.shut_down();
    }
}

#[test]
fn stored_listeners_follow_changed_addresses() {
    needs!("python3");
    let manager = Supervisor::new();
    let other = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
    // Not from the system: a client on another loopback address may use such a port.
    let port = free_port().to_string();
    let flags = ["-l", "127.0.0.1", "-p", &port, "--keep-listeners"];
    let first = manager.start(&flags, vec![]);
    let address = first.address();
    first.shut_down();
    let names = manager.names();
    let mut dropped = TcpStream::connect(address).expect("a listener that is held");

    // All addresses of the port instead of one: the stored listener must be closed first.
    let both = format!("127.0.0.1:{}", other.port());
    let flags = [
        "-l",
        "0.0.0.0",
        "-l",
        &both,
        "-p",
        &port,
        "-U",
        "0",
        "--keep-listeners",
    ];
    let second = manager.start(&flags, vec![]);
    Client::tcp(address).sync();
    Client::tcp(other).sync();
    let log = second.log();
    assert!(log.contains(&format!("closed={}", names[0])), "{log}");
    assert_eq!(manager.names().len(), 2, "{:?}", manager.names());
    assert!(
        !manager.names().contains(&names[0]),
        "{:?}",
        manager.names()
    );
    let mut byte = [0; 1];
    let got = dropped.read(&mut byte);
    assert!(!matches!(got, Ok(1)), "a closed listener answered");
    second.shut_down();

    let third = manager.start(&["-l", &both, "--keep-listeners"], vec![]);
    assert!(is_refused(address));
    Client::tcp(other).sync();
    assert_eq!(manager.names().len(), 1, "{:?}", manager.names());
    third.shut_down();
}

#[test]
fn a_stored_unix_socket_is_reused_unless_its_mode_changes() {
    needs!("python3");
    let manager = Supervisor::new();
    let path = manager.path("socket");
    let flags = [
        "-l",
        &path,
        "-l",
        "127.0.0.1",
        "-p",
        "-1",
        "--keep-listeners",
    ];
    let with = |more: &[&'static str]| [&flags[..], more].concat();
    let facts = || fs::symlink_metadata(&path).expect("a file");
    manager.start(&with(&["-a", "770"]), vec![]).shut_down();
    let before = facts();
    let mut waiting = Client::unix(Path::new(&path));
    waiting.send("mn\r\n");
    let server = manager.start(&with(&["-a", "770"]), vec![]);
    waiting.expect("MN\r\n");
    assert_eq!(facts().ino(), before.ino());
    server.shut_down();

    // Connections that were accepted under the old mode are closed.
    let mut waiting = Client::unix(Path::new(&path));
    waiting.send("mn\r\n");
    let server = manager.start(&with(&["-a", "700"]), vec![]);
    waiting.expect_close();
    assert_eq!(facts().permissions().mode() & 0o777, 0o700);
    Client::unix(Path::new(&path)).sync();
    server.shut_down();

    // The file was removed in the meantime.
    fs::remove_file(&path).expect("a file");
    let server = manager.start(&with(&["-a", "700"]), vec![]);
    Client::unix(Path::new(&path)).sync();
    server.shut_down();

    let names = manager.names().len();
    let server = manager.start(&flags[2..], vec![]);
    assert!(!Path::new(&path).exists());
    assert_eq!(manager.names().len(), names - 1, "{:?}", manager.names());
    server.shut_down();
}

fn datagram(to: SocketAddr) -> UdpSocket {
    let client = UdpSocket::bind("127.0.0.1:0").expect("a port");
    client
        .set_read_timeout(Some(test_timeout()))
        .expect("a timeout");
    let request = b"\0\x07\0\0\0\x01\0\0mn\r\n";
    client.send_to(request, to).expect("a datagram to leave");
    client
}

#[test]
fn datagrams_are_answered_after_a_restart_unless_udp_is_off() {
    needs!("python3");
    let manager = Supervisor::new();
    let flags = ["-l", "127.0.0.1", "-p", "-1", "-U"];
    let with = |port| [&flags[..], &[port, "--keep-listeners"]].concat();
    let first = manager.start(&with("-1"), vec![]);
    let ports = first.ports();
    let (_, port) = ports.trim().rsplit_once(' ').expect("a port for datagrams");
    let address: SocketAddr = format!("127.0.0.1:{port}").parse().expect("an address");
    first.shut_down();
    let waiting = datagram(address);
    let second = manager.start(&with(port), vec![]);
    let mut reply = [0; 100];
    let count = waiting.recv(&mut reply).expect("a reply");
    assert_eq!(&reply[..count], b"\0\x07\0\0\0\x01\0\0MN\r\n");
    second.shut_down();

    let third = manager.start(&with("0"), vec![]);
    // A program that another test is just starting can still have a copy of the socket.
    assert!(wait_until(|| UdpSocket::bind(address).is_ok()));
    third.shut_down();
}

#[test]
fn a_stored_listener_is_closed_when_its_option_is_removed() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    manager.start(&["--keep-memory"]).shut_down();
    let address = manager.address.expect("an address");
    let notify = manager.supervisor.path("notify");
    // The daemon has no TCP port to report, so the test uses its Unix socket.
    let flags = ["-s", "FOLDER/socket", "-p", "0", "--keep-memory"];
    let stored = manager.supervisor.names();
    let files = stored
        .iter()
        .map(|name| manager.supervisor.stored(name).expect("a file"));
    let names = stored.join(":");
    let environment = [("NOTIFY_SOCKET", &*notify), ("LISTEN_FDNAMES", &*names)];
    let server = Server::start_given(files.collect(), &flags, &environment);
    Client::unix(&server.socket()).sync();
    assert!(is_refused(address));
    server.shut_down();
}

#[test]
fn a_stored_listener_uses_the_current_tls_and_protocol_settings() {
    needs!("python3");
    let authority = Authority::new();
    let mut manager = FixedPortManager::new();
    manager.start(&["--keep-listeners"]).shut_down();
    let mut plain = manager.connect();
    plain.send("mn\r\n");
    let words = authority.words();
    let flags = ["--keep-listeners", "-Z", "-o", &words];
    let server = manager.start(&flags);
    // The client receives a TLS alert.
    let received = plain.rest();
    assert!(!received.starts_with(b"MN"), "{received:?}");
    let name = "localhost".try_into().expect("a name");
    let tls = rustls::ClientConnection::new(authority.client(None), name).expect("a client");
    let stream = TcpStream::connect(manager.address.expect("an address")).expect("a connection");
    let mut stream = rustls::StreamOwned::new(tls, stream);
    stream.write_all(b"mn\r\n").expect("a handshake");
    let mut reply = [0; 4];
    stream.read_exact(&mut reply).expect("a reply");
    assert_eq!(&reply, b"MN\r\n");
    server.shut_down();

    let address = manager.address.expect("an address");
    let listen = format!("proto[binary]:{address}");
    let server = manager
        .supervisor
        .start(&["-l", &listen, "--keep-listeners"], vec![]);
    let mut client = manager.connect();
    client.send("version\r\n");
    client.expect_close();
    server.shut_down();
}

#[test]
fn admin_requests_during_a_restart_are_answered_after_it() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let first = manager.start(&["--admin", "127.0.0.1:0", "--keep-listeners"]);
    let admin = admin_address(&first).to_string();
    first.shut_down();
    let mut waiting = TcpStream::connect(&admin).expect("a listener that is held");
    waiting
        .set_read_timeout(Some(test_timeout()))
        .expect("a timeout");
    let request = format!("GET /healthz HTTP/1.1\r\nHost: {admin}\r\nConnection: close\r\n\r\n");
    waiting.write_all(request.as_bytes()).expect("to be sent");
    let second = manager.start(&["--admin", &admin, "--keep-listeners"]);
    let mut answer = String::new();
    waiting.read_to_string(&mut answer).expect("an answer");
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    second.shut_down();

    let third = manager.start(&["--keep-listeners"]);
    TcpStream::connect(&admin).expect_err("no listener");
    third.shut_down();
}

#[test]
fn listeners_are_stored_without_item_memory() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let file = manager.supervisor.path("memory");
    let flags = ["-e", &file, "--keep-listeners"];
    let server = manager.start(&flags);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.shut_down();
    let mut waiting = manager.connect();
    waiting.send("get k\r\n");
    let server = manager.start(&flags);
    waiting.expect("VALUE k 0 1\r\nv\r\nEND\r\n");
    assert!(manager.supervisor.stored(MEMORY).is_none());
    server.shut_down();
}

#[test]
fn socket_activation_works_with_stored_items() {
    needs!("python3");
    let manager = Supervisor::new();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let web = || {
        let socket = listener.try_clone().expect("a descriptor");
        vec![("web", OwnedFd::from(socket))]
    };
    let server = manager.start(&["--keep-memory"], web());
    Client::tcp(address).ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.shut_down();
    // No daemon runs. The next one answers this client.
    let mut waiting = Client::tcp(address);
    waiting.send("get k\r\n");
    let server = manager.start(&["--keep-memory"], web());
    waiting.expect("VALUE k 0 1\r\nv\r\nEND\r\n");
    assert_eq!(
        manager.names(),
        [MEMORY],
        "the socket unit has the listener"
    );
    server.shut_down();
}

#[test]
fn without_a_service_manager_listeners_are_not_kept() {
    // Waiting for readiness takes a service manager. With FOLDER/socket, the start would not wait for the port file.
    let server = Server::start_unready(&[
        "-l127.0.0.1",
        "-p-1",
        "--keep-listeners",
        "-l",
        "FOLDER/unix",
    ]);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let warning = "--keep-listeners: no effect without systemd";
    assert!(server.log().contains(warning), "{}", server.log());
    let path = server.folder().join("unix");
    UnixStream::connect(&path).expect("a socket");
    server.signal(Signal::TERM);
    let mut server = server;
    assert!(server.await_exit().success(), "{}", server.log());
    assert!(!path.exists(), "the socket file is removed");
}

#[test]
fn keep_memory_is_refused_without_a_service_manager() {
    let flags = ["-uroot", "-l127.0.0.1", "-p-1", "--keep-memory"];
    let refused = run(&flags, &[]);
    assert_eq!(refused.code, Some(64), "{}", refused.stderr);
    assert!(refused.stderr.contains("use -e FILE"), "{}", refused.stderr);
    let checked = run(&[&flags[..], &["--check-config"]].concat(), &[]);
    assert_eq!(checked.code, Some(0), "{}", checked.stderr);
    let both = run(&["--keep-memory", "-e", "/nowhere/memory"], &[]);
    assert_eq!(both.code, Some(64), "{}", both.stderr);
}
