//! Values that are sent without a copy stay unchanged for as long as the kernel may read them.
//!
//! The kernel copies whatever it delivers on this host, but only at the delivery. Until then, the server's socket
//! refers to the store, as it does with a network card. [`FORCED`] makes the server ignore the reports of those copies,
//! and send beyond a client's window, so that a client which does not read stands in for lost packets.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use rustix::process::Signal;
use socket2::{Domain, SockRef, Socket, Type};

use crate::cluster::pair::{Network, NetworkHost};
use crate::support::process::{descriptor_count, is_root, test_timeout, wait_until};
use crate::support::server::larderd;
use crate::support::third_party::needs;
use crate::support::tier::skip;
use crate::support::values::incompressible;
use crate::support::{Client, Host, Server};

pub(crate) const FORCED: (&str, &str) = ("LARDER_DEBUG_ZERO_COPY", "2");

const FLAGS: [&str; 4] = ["-t1", "-m64", "-o", "no_compress"];

const SIZE: usize = 300_000;

/// A byte that no requested value has.
const SECRET: &str = "\x01";

fn start(flags: &[&str]) -> Server {
    Server::start_with(&[&FLAGS, flags].concat(), &[FORCED])
}

pub(crate) fn zero_copy_size(client: &mut Client) -> usize {
    let size = client.find_stat("stats larder", "zero_copy_bytes");
    size.and_then(|it| it.parse().ok()).expect("a number")
}

fn store(client: &mut Client, key: &str, value: &str) {
    client.ask(format!("ms {key} {}\r\n{value}\r\n", value.len()), "HD\r\n");
}

/// Stores values that no reader may see.
fn store_secrets(client: &mut Client, count: usize) {
    let secret = SECRET.repeat(SIZE);
    (0..count).for_each(|number| store(client, &format!("secret:{number}"), &secret));
}

/// A client that has sent these requests, and whose socket takes only the start of a large reply.
fn late_reader(address: SocketAddr, requests: &str) -> TcpStream {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None).expect("a socket");
    socket.set_recv_buffer_size(50_000).expect("an option");
    socket
        .set_read_timeout(Some(test_timeout()))
        .expect("an option");
    socket.connect(&address.into()).expect("a listener");
    let mut reader = TcpStream::from(socket);
    reader.write_all(requests.as_bytes()).expect("a server");
    reader.peek(&mut [0]).expect("a reply");
    reader
}

#[track_caller]
fn expect_value(reader: &mut TcpStream, value: &str) {
    SockRef::from(&*reader)
        .set_recv_buffer_size(1 << 20)
        .expect("an option");
    let reply = format!("VA {}\r\n{value}\r\n", value.len());
    let mut got = vec![0; reply.len()];
    reader.read_exact(&mut got).expect("a reply");
    assert!(
        !got.contains(&SECRET.as_bytes()[0]),
        "the reply has bytes of another item"
    );
    assert!(got == reply.as_bytes(), "the reply is wrong");
}

/// Three clients get a value each, and read it only after `change`. The server has closed two of their connections.
#[track_caller]
fn check_late_readers(flags: &[&str], change: impl Fn(&mut Client, &str)) {
    let server = start(flags);
    let mut writer = server.connect();
    let value = incompressible(SIZE);
    let mut readers = [("open", ""), ("quit", "quit\r\n"), ("ended", "")].map(|(key, next)| {
        store(&mut writer, key, &value);
        (
            key,
            late_reader(server.address(), &format!("mg {key} v\r\n{next}")),
        )
    });
    readers[2].1.shutdown(Shutdown::Write).expect("a socket");
    assert!(wait_until(|| writer
        .list("stats clients")
        .iter()
        .filter(|it| it.contains(":addr "))
        .count()
        == 2));
    for (key, _) in &readers {
        change(&mut writer, key);
    }
    store_secrets(&mut writer, 300);
    for (key, reader) in &mut readers {
        expect_value(reader, &value);
        if *key != "open" {
            assert_eq!(reader.read(&mut [0]).expect("no reset"), 0);
        }
    }
    assert!(wait_until(|| zero_copy_size(&mut writer) >= 3 * SIZE));
}

#[test]
fn an_unread_reply_outlasts_the_replacement_or_removal_of_its_item() {
    check_late_readers(&[], |client, key| store(client, key, &SECRET.repeat(SIZE)));
    check_late_readers(&[], |client, key| {
        client.ask(format!("md {key}\r\n"), "HD\r\n")
    });
    check_late_readers(&[], |client, _| client.ask("flush_all\r\n", "OK\r\n"));
    check_late_readers(&[], |client, _| store_secrets(client, 300));
    check_late_readers(&[], |client, _| {
        client.ask("cache_memlimit 16\r\n", "OK\r\n")
    });
}

#[test]
fn an_unread_reply_outlasts_appends_and_prepends_also_with_the_system_call_filter() {
    for (mode, size) in [("A", 60_000), ("P", 600)] {
        check_late_readers(&["-o", "drop_privileges"], |client, key| {
            let request = format!("ms {key} {size} M{mode}\r\n{}\r\n", SECRET.repeat(size));
            client.ask(request, "HD\r\n");
        });
    }
}

#[test]
fn an_unread_reply_outlasts_the_process_and_the_reuse_of_a_memory_file() {
    for (flags, is_copied) in [(&[][..], false), (&["--memory-file=FILES.items"], true)] {
        let mut host = Host::new(&[&FLAGS, flags].concat());
        host.environment.push((FORCED.0, FORCED.1.to_owned()));
        host.start(&[]);
        let mut writer = host.connect();
        let value = incompressible(SIZE);
        store(&mut writer, "k", &value);
        expect_value(&mut late_reader(host.address(), "mg k v\r\n"), &value);
        assert!(wait_until(
            || (zero_copy_size(&mut writer) == 0) == is_copied
        ));

        let mut reader = late_reader(host.address(), "mg k v\r\n");
        host.stop(Signal::TERM);
        host.start(&[]);
        let mut writer = host.connect();
        writer.ask(
            "md k q\r\nmn\r\n",
            if is_copied { "MN\r\n" } else { "NF\r\nMN\r\n" },
        );
        store_secrets(&mut writer, 300);
        expect_value(&mut reader, &value);
    }
}

#[test]
fn a_closed_connection_keeps_its_place_until_its_reply_has_arrived() {
    let server = start(&["-c", "2"]);
    let mut writer = server.connect();
    let value = incompressible(SIZE);
    store(&mut writer, "k", &value);
    let before = descriptor_count(server.pid());
    let mut reader = late_reader(server.address(), "mg k v\r\nquit\r\n");
    assert_eq!(descriptor_count(server.pid()), before + 1);
    let is_admitted = || server.connect().command("mn") == "MN";
    assert!(!is_admitted());
    expect_value(&mut reader, &value);
    assert!(wait_until(|| descriptor_count(server.pid()) == before));
    assert!(wait_until(is_admitted));
}

#[test]
fn a_client_that_writes_to_a_closed_connection_gets_a_reset() {
    let server = start(&[]);
    let mut writer = server.connect();
    store(&mut writer, "k", &incompressible(SIZE));
    let before = descriptor_count(server.pid());
    let mut reader = late_reader(server.address(), "mg k v\r\nquit\r\n");
    reader
        .set_write_timeout(Some(test_timeout()))
        .expect("an option");
    let error = reader
        .write_all(&vec![b'x'; 64 << 20])
        .expect_err("a reset");
    assert!(
        [ErrorKind::ConnectionReset, ErrorKind::BrokenPipe].contains(&error.kind()),
        "{error}"
    );
    assert!(wait_until(|| descriptor_count(server.pid()) == before));
}

#[test]
fn only_a_reply_that_fits_into_the_window_of_its_client_goes_without_a_copy() {
    let server = Server::start_with(&FLAGS, &[(FORCED.0, "1")]);
    let mut writer = server.connect();
    let value = incompressible(SIZE);
    store(&mut writer, "k", &value);
    let before = descriptor_count(server.pid());
    let mut reader = late_reader(server.address(), "mg k v\r\nquit\r\n");
    assert!(wait_until(|| descriptor_count(server.pid()) == before));
    expect_value(&mut reader, &value);
    assert_eq!(zero_copy_size(&mut writer), 0);

    // The kernel widens the window of a client that reads.
    assert!(wait_until(|| {
        writer.ask("mg k v\r\n", format!("VA {SIZE}\r\n{value}\r\n"));
        zero_copy_size(&mut writer) > 0
    }));
}

#[test]
fn clients_that_never_read_take_little_memory_from_the_others() {
    let server = start(&[]);
    let mut writer = server.connect();
    let value = incompressible(500_000);
    // Items that were read would outlast the new ones, so each turn begins with a flush.
    let mut turn_over = || {
        writer.ask("flush_all\r\n", "OK\r\n");
        let keys = || (0..300).map(|number| format!("k{number}"));
        keys().for_each(|key| store(&mut writer, &key, &value));
        keys()
            .filter(|key| writer.command(&format!("mg {key} u")) == "HD")
            .count()
    };
    let before = turn_over();
    let reader = |number| late_reader(server.address(), &format!("mg k{number} v\r\n"));
    let readers: Vec<_> = (200..300).map(reader).collect();
    for _ in 0..3 {
        let kept = turn_over();
        assert!(
            (before * 9 / 10..before - 4).contains(&kept),
            "{kept} of {before}"
        );
    }
    drop(readers);
    assert!(wait_until(|| turn_over() + 2 >= before));
}

#[test]
fn values_are_copied_on_loopback_with_the_option_and_without_locked_memory() {
    let user: &[&str] = if is_root() { &["-u", "nobody"] } else { &[] };
    for server in [
        Server::start(&FLAGS),
        start(&["--zero-copy=no"]),
        Server::start_after(&format!("ulimit -l 0; export {}=2", FORCED.0), user),
    ] {
        let mut writer = server.connect();
        let value = incompressible(SIZE);
        store(&mut writer, "k", &value);
        let before = descriptor_count(server.pid());
        let mut reader = late_reader(server.address(), "mg k v\r\nquit\r\n");
        // Nothing waits for a report.
        assert!(wait_until(|| descriptor_count(server.pid()) == before));
        expect_value(&mut reader, &value);
        assert_eq!(zero_copy_size(&mut writer), 0);
    }
}

#[test]
fn a_retransmission_has_the_value_that_was_requested() {
    needs!("ip");
    let network = match Network::enter() {
        Ok(network) => network,
        Err(error) => return skip(&format!("the test network needs root: {error}")),
    };
    let address = SocketAddr::from((NetworkHost::Primary.address(), 11211));
    let listen = format!("-l{}", address.ip());
    let flags = [&FLAGS[..], &[&listen, "-p11211"]].concat();
    for environment in [&[][..], &[FORCED]] {
        let command = network.command(NetworkHost::Primary, larderd());
        let _server = Server::start_through(command, &flags, environment);
        let mut writer = Client::tcp(address);
        let value = incompressible(70_000);
        store(&mut writer, "k", &value);
        let mut reader = late_reader(address, "mn\r\n");
        reader.read_exact(&mut [0; 4]).expect("a reply");

        let port = reader.local_addr().expect("an address").port();
        network.block_port(NetworkHost::Application, port);
        reader.write_all(b"mg k v\r\n").expect("a server");
        writer.await_stat("get_hits", |hits| hits == 1);
        for number in 0..20 {
            store(
                &mut writer,
                ["k", "other"][number % 2],
                &SECRET.repeat(70_000),
            );
        }
        network.heal();
        expect_value(&mut reader, &value);
        reader.write_all(b"mn\r\n").expect("a server");
        reader.read_exact(&mut [0; 4]).expect("a reply");
        assert_eq!(zero_copy_size(&mut writer) == 0, environment.is_empty());
    }
}
