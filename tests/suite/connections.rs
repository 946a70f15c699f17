//! Listeners, connection limits, timeouts and fairness.

use std::io::{Read, Write};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use rustix::net::SendFlags;
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};

use crate::support::cli::larder;
use crate::support::process::{descriptor_count, is_root, test_timeout, wait_until};
use crate::support::server::{larderd, run};
use crate::support::third_party::needs;
use crate::support::tier::skip;
use crate::support::{Client, Server, path_text, text_file};
use crate::systemd::StoppedThread;

pub(crate) fn port_of(server: &Server, kind: &str) -> u16 {
    let ports = server.ports();
    let line = ports.lines().find(|line| line.starts_with(kind));
    let line = line.unwrap_or_else(|| panic!("no {kind} among {ports:?}"));
    let port = line.rsplit(' ').next().and_then(|port| port.parse().ok());
    port.expect("a port")
}

#[test]
fn the_port_file_has_the_chosen_port() {
    let server = Server::start(&[]);
    assert!(port_of(&server, "TCP INET:") > 0);
    server.connect().sync();
    let other = Server::start(&[]);
    assert_ne!(server.address(), other.address());
}

#[test]
fn a_unix_socket_has_the_configured_mode() {
    let server = Server::start_bare(&["-s", "FOLDER/socket", "-a", "0750", "-p", "0"]);
    let mut client = Client::unix(&server.socket());
    client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    client.ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
    let mode = std::fs::metadata(server.socket()).expect("a socket");
    assert_eq!(mode.permissions().mode() & 0o777, 0o750);
}

#[test]
fn a_stale_socket_file_is_replaced() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("stale");
    drop(std::os::unix::net::UnixListener::bind(&path).expect("a socket"));
    assert!(path.exists());
    let name = path.to_string_lossy().into_owned();
    let server = Server::start(&["-l", &name]);
    Client::unix(&path).sync();
    drop(server);
}

#[test]
fn several_addresses_serve_the_same_items() {
    if TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_err() {
        skip("this machine has no IPv6");
        return;
    }
    let server = Server::start_bare(&["-l", "127.0.0.1,[::1]", "-p", "-1", "-U", "0"]);
    let four = SocketAddr::from(([127, 0, 0, 1], port_of(&server, "TCP INET:")));
    let six = SocketAddr::from((Ipv6Addr::LOCALHOST, port_of(&server, "TCP INET6:")));
    Client::tcp(four).ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    Client::tcp(six).ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
}

/// A network namespace without IPv6. `None` if this system cannot have one.
pub(crate) struct Ipv4Network(String);

impl Ipv4Network {
    pub(crate) fn new(name: &str) -> Option<Self> {
        let network = Self(format!("larder{}{name}", std::process::id()));
        let script = "ip netns add $0 && ip netns exec $0 sh -c \
                      'echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6 && ip link set lo up'";
        let is_built = is_root() && network.run(script).is_some();
        if !is_built {
            skip("this test needs root and network namespaces");
        }
        is_built.then_some(network)
    }

    /// Output of a shell script, whose `$0` is the name. `None` if it fails.
    pub(crate) fn run(&self, script: &str) -> Option<String> {
        let output = Command::new("sh").args(["-c", script, &self.0]).output();
        let output = output.ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// A command that runs a program in this network.
    pub(crate) fn command(&self, program: &std::path::Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.0]).arg(program);
        command
    }

    pub(crate) fn start(&self, flags: &[&str]) -> Server {
        Server::start_through(self.command(&larderd()), flags, &[])
    }
}

impl Drop for Ipv4Network {
    fn drop(&mut self) {
        let _gone = self.run("ip netns del $0");
    }
}

#[test]
fn a_host_without_ipv6_serves_its_other_addresses() {
    let Some(network) = Ipv4Network::new("a") else {
        return;
    };
    for listen in [
        &["-l", "127.0.0.1", "-l", "::1"][..],
        &["-l", "::1,127.0.0.1"],
        &["-l", "localhost"],
        &[],
    ] {
        let server = network.start(&[&["-U", "0", "-p", "11211"], listen].concat());
        assert_eq!(server.ports(), "TCP INET: 11211\n", "{listen:?}");
    }
}

#[test]
fn udp_is_off_by_default() {
    let server = Server::start(&[]);
    assert!(!server.ports().contains("UDP"), "{}", server.ports());
}

#[test]
fn udp_replies_have_the_request_id() {
    let server = Server::start_bare(&["-l", "127.0.0.1", "-p", "-1", "-U", "-1"]);
    let udp = SocketAddr::from(([127, 0, 0, 1], port_of(&server, "UDP INET:")));
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket.connect(udp).expect("an address");
    socket
        .set_read_timeout(Some(test_timeout()))
        .expect("a timeout");
    let mut buffer = [0; 2048];

    let request = b"\x12\x34\0\0\0\x01\0\0set k 0 0 1\r\nv\r\n";
    socket.send(request).expect("a send");
    let count = socket.recv(&mut buffer).expect("an answer");
    assert_eq!(&buffer[..count], b"\x12\x34\0\0\0\x01\0\0STORED\r\n");

    // Too short, part of several datagrams, or empty: dropped without a reply. So are replies of other servers, which
    // would answer the error.
    let dropped: [&[u8]; 6] = [
        b"\0\x01\0\0\0\x01\0\0ERROR\r\n",
        b"\0\x01\0\0\0\x01\0\0END\r\n",
        b"",
        b"\0\x01\0\0",
        b"\0\x01\0\0\0\0\0\0\0",
        b"\0\x01\0\0\0\x02\0\0get k\r\n",
    ];
    for datagram in dropped {
        socket.send(datagram).expect("a send");
    }
    socket
        .send(b"\x56\x78\0\0\0\x01\0\0mn\r\n")
        .expect("a send");
    let count = socket.recv(&mut buffer).expect("an answer");
    assert_eq!(&buffer[..count], b"\x56\x78\0\0\0\x01\0\0MN\r\n");
}

#[test]
fn the_reply_to_one_datagram_is_bounded() {
    let server = Server::start_bare(&["-l", "127.0.0.1", "-p", "-1", "-U", "-1"]);
    let value = "v".repeat(1_000_000);
    let mut client = server.connect();
    client.ask(format!("set a 0 0 1000000\r\n{value}\r\n"), "STORED\r\n");
    client.ask(
        format!("set b 0 0 20000\r\n{}\r\n", &value[..20_000]),
        "STORED\r\n",
    );
    let udp = SocketAddr::from(([127, 0, 0, 1], port_of(&server, "UDP INET:")));
    for key in ["a", "b"] {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        socket.connect(udp).expect("an address");
        socket
            .set_read_timeout(Some(test_timeout()))
            .expect("a timeout");
        let request = format!(
            "\0\x07\0\0\0\x01\0\0get{}\r\n",
            format!(" {key}").repeat(600)
        );
        socket.send(request.as_bytes()).expect("a send");
        let mut buffer = [0; 2048];
        let mut size = 0;
        loop {
            let count = socket.recv(&mut buffer).expect("an answer");
            size += count;
            assert!(size < 130_000, "{size} bytes for {}", request.len());
            if buffer[8..count] == *b"SERVER_ERROR reply too large for UDP\r\n" {
                break;
            }
        }
    }
    client.sync();
}

/// Runs `ulimit`, and takes the right to raise limits from larderd.
fn limit_files(ulimit: &str) -> String {
    // Others have none.
    let drop_right = "set -- setpriv --bounding-set=-sys_resource --inh-caps=-sys_resource \"$@\"";
    let drop_right = if is_root() { drop_right } else { ":" };
    format!("{ulimit}; {drop_right}")
}

#[test]
fn as_many_clients_are_served_as_files_may_be_open() {
    let server = Server::start_after(&limit_files("ulimit -n 200"), &["-c", "200", "-t", "1"]);
    let mut witness = server.connect();
    let served_max = witness.stat("max_connections");
    assert!((100..200).contains(&served_max), "{served_max}");
    let expected = format!("connections={served_max} wanted=200");
    assert!(server.log().contains(&expected), "{}", server.log());
    let mut clients: Vec<Client> = (1..served_max).map(|_| server.connect()).collect();
    clients.iter_mut().for_each(Client::sync);
    assert_eq!(server.connect().line(), "ERROR Too many open connections");
    // The soft limit is raised.
    let script = limit_files("ulimit -Hn 400; ulimit -Sn 100");
    let server = Server::start_after(&script, &["-c", "200"]);
    assert_eq!(server.connect().stat("max_connections"), 200);
    // Up to half of -c.
    Server::start_after(&limit_files("ulimit -n 200"), &["-c", "400", "-t", "1"])
        .connect()
        .sync();
    let script = format!("{}; exec \"$@\"", limit_files("ulimit -n 200"));
    let mut shell = Command::new("sh");
    shell.args(["-c", &script, "sh"]).arg(larderd());
    let user: &[&str] = if is_root() { &["-u", "root"] } else { &[] };
    let refused = shell.args(["-p", "-1", "-c", "402"]).args(user).output();
    let refused = refused.expect("a shell");
    let text = String::from_utf8_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(1), "{text}");
    assert!(text.contains("the limit is 200"), "{text}");
}

#[test]
fn doctor_names_the_file_limit_while_it_lowers_the_connection_limit() {
    let config = text_file("-c 300\n");
    let flags = ["--config", path_text(config.path()), "-t", "1"];
    let server = Server::start_after(&limit_files("ulimit -n 200"), &flags);
    let mut witness = server.connect();
    let served_max = witness.stat("max_connections");
    let mut clients: Vec<Client> = (5..served_max).map(|_| server.connect()).collect();
    clients.iter_mut().for_each(Client::sync);
    let expect_advice = |right: &str, wrong: &str| {
        let report = larder(&server.address().to_string(), &["doctor", "--json"], b"");
        let report = String::from_utf8_lossy(&report.stdout);
        assert!(
            report.contains(right) && !report.contains(wrong),
            "{report}"
        );
    };
    expect_advice("LimitNOFILE=512", "raise -c");

    std::fs::write(config.path(), format!("-c {}\n", served_max - 1)).expect("a file");
    server.signal(Signal::HUP);
    witness.await_stat("max_connections", |limit| limit < served_max);
    expect_advice("raise -c", "LimitNOFILE=512");
}

#[test]
fn closed_connections_leave_no_descriptor() {
    let server = Server::start(&[]);
    let mut witness = server.connect();
    let connections = witness.stat("curr_connections");
    let descriptors = descriptor_count(server.pid());
    for _ in 0..500 {
        drop(server.connect());
        server.connect().sync();
    }
    witness.await_stat("curr_connections", |now| now <= connections);
    assert!(descriptor_count(server.pid()) <= descriptors);
    assert!(witness.stat("total_connections") >= 1000);
}

#[test]
fn a_busy_client_does_not_starve_another() {
    let server = Server::start(&["-t", "1", "-R", "1"]);
    let mut busy = server.connect();
    busy.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let mut other = server.connect();
    other.sync();
    busy.send("get k\r\n".repeat(5000));
    other.sync();
    let answer = "VALUE k 0 1\r\nv\r\nEND\r\n".repeat(5000);
    busy.expect(answer);
    assert!(other.stat("conn_yields") > 0);
}

#[test]
fn a_watcher_that_never_reads_does_not_block_others() {
    let server = Server::start(&[]);
    let mut watcher = server.connect();
    watcher.ask("watch fetchers mutations evictions\r\n", "OK\r\n");
    let mut client = server.connect();
    let request = "set k 0 0 1\r\nv\r\nget k\r\n".repeat(100);
    let answer = "STORED\r\nVALUE k 0 1\r\nv\r\nEND\r\n".repeat(100);
    for _ in 0..300 {
        client.ask(&request, &answer);
    }
    assert_eq!(client.stat("log_watchers"), 1);
    // Lost lines are counted by one of two counters.
    let lost = client.stat("log_watcher_skipped") + client.stat("log_worker_dropped");
    assert!(lost > 0, "60,000 lines exceed the buffers");
    drop(watcher);
    client.await_stat("log_watchers", |watchers| watchers == 0);
    client.sync();
    let rest = client.drain(Duration::from_millis(1));
    assert!(rest.is_empty());
}

#[test]
fn without_descriptors_clients_get_an_error_and_are_served_later() {
    let server = Server::start_bare(&["-t", "1", "-p", "0", "-s", "FOLDER/socket"]);
    let path = server.socket();
    Client::unix(&path).sync();
    let limit = Some(descriptor_count(server.pid()) as u64 + 10);
    let few = Rlimit {
        current: limit,
        maximum: limit,
    };
    let pid = Pid::from_raw(server.pid().cast_signed());
    prlimit(pid, Resource::Nofile, few).expect("a lower limit");
    let mut clients: Vec<Client> = (0..40).map(|_| Client::unix(&path)).collect();
    let mut served = 0;
    let mut refused = 0;
    for client in &mut clients {
        let _ = client.try_send("version\r\n");
        match client.line().as_str() {
            "VERSION 1.6.47" => served += 1,
            // A reset can discard the error message.
            "ERROR Too many open connections" => refused += 1,
            "" if client.ended() => refused += 1,
            other => panic!("{other:?}"),
        }
    }
    assert!(
        served > 0 && refused > 0,
        "{served} served, {refused} refused"
    );
    drop(clients);
    assert!(wait_until(|| {
        let mut client = Client::unix(&path);
        client.try_send("version\r\n") && client.line() == "VERSION 1.6.47"
    }));
}

#[test]
fn a_stalled_metadump_does_not_block_others() {
    let server = Server::start(&[]);
    let mut client = server.connect();
    let name = "n".repeat(200);
    for batch in 0..20 {
        let sets: String = (0..1000)
            .map(|n| format!("set {name}{batch:02}{n:04} 0 0 1 noreply\r\nv\r\n"))
            .collect();
        client.send(sets);
    }
    client.sync();
    let mut stalled = server.connect();
    stalled.ask("lru_crawler metadump all\r\n", "OK\r\n");
    client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    client.ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
    client.ask("lru_crawler metadump all\r\n", "OK\r\n");
    // Both dumps have every item exactly once.
    for mut dump in [client, stalled] {
        let mut keys = std::collections::BTreeSet::new();
        loop {
            let line = dump.line();
            if line == "END" {
                break;
            }
            let key = line
                .strip_prefix("key=")
                .and_then(|rest| rest.split(' ').next());
            let key = key.unwrap_or_else(|| panic!("{line:?}"));
            assert!(keys.insert(key.to_owned()), "{key} comes twice");
        }
        keys.remove("k");
        assert_eq!(keys.len(), 20_000);
        dump.sync();
    }
}

#[test]
fn requests_read_in_one_batch_get_their_own_replies() {
    let server = Server::start(&["-t", "1"]);
    let mut witness = server.connect();
    witness.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    // Requests that arrive while the daemon is stopped are read by the worker in one batch.
    let mut clients: Vec<Client> = (0..40).map(|_| server.connect()).collect();
    for client in &mut clients {
        client.sync();
    }
    let large = "x".repeat(40_000);
    let parts = |number: usize| -> (Vec<u8>, Vec<u8>, Vec<u8>) {
        let value = "VALUE k 0 1\r\nv\r\nEND\r\n";
        match number % 8 {
            0 => (b"get k\r\n".into(), Vec::new(), value.into()),
            1 => (b"get".into(), b" k\r\n".into(), value.into()),
            2 => (
                format!("set own{number} 0 0 6\r\nabc").into(),
                format!("def\r\nget own{number}\r\n").into(),
                format!("STORED\r\nVALUE own{number} 0 6\r\nabcdef\r\nEND\r\n").into(),
            ),
            3 => (
                format!("set large{number} 0 0 40000\r\n{large}").into(),
                format!("\r\nget large{number}\r\n").into(),
                format!("STORED\r\nVALUE large{number} 0 40000\r\n{large}\r\nEND\r\n").into(),
            ),
            4 => (
                b"get k\r\n".repeat(100),
                b"mn\r\n".into(),
                [value.repeat(100).as_bytes(), b"MN\r\n"].concat(),
            ),
            5 => (
                b"mg k v".into(),
                b"\r\nmd none\r\n".into(),
                b"VA 1\r\nv\r\nNF\r\n".into(),
            ),
            6 => (
                b"nonsense\r\n".into(),
                b"get k none k\r\n".into(),
                b"ERROR\r\nVALUE k 0 1\r\nv\r\nVALUE k 0 1\r\nv\r\nEND\r\n".into(),
            ),
            _ => (b"get ".into(), b"none\r\n".into(), b"END\r\n".into()),
        }
    };
    let together = |send: &mut dyn FnMut()| {
        server.pause();
        send();
        server.signal(Signal::CONT);
    };
    together(&mut || {
        for (number, client) in clients.iter_mut().enumerate() {
            client.send(parts(number).0);
        }
    });
    // A disconnect in the middle of a request does not affect the others.
    drop(clients.pop());
    witness.sync();
    together(&mut || {
        for (number, client) in clients.iter_mut().enumerate() {
            client.send(parts(number).1);
        }
    });
    for (number, client) in clients.iter_mut().enumerate() {
        client.expect(parts(number).2);
    }
}

#[test]
fn large_uploads_at_the_same_time_all_succeed() {
    let server = Server::start(&["-t", "1"]);
    let senders = (0..8).map(|number: u8| {
        let mut client = server.connect();
        std::thread::spawn(move || {
            let value = [b'a' + number].repeat(300_000);
            for round in 0..10 {
                let head = format!("set k{number} 0 0 {}\r\n", value.len());
                client.send([head.as_bytes(), &value, b"\r\n"].concat());
                client.expect("STORED\r\n");
                client.send(format!("get k{number}\r\n"));
                let line = format!("VALUE k{number} 0 {}\r\n", value.len());
                let answer = client.take(line.len() + value.len() + 7);
                let whole = [line.as_bytes(), &value, b"\r\nEND\r\n"].concat();
                assert!(answer == whole, "k{number} in round {round}");
            }
        })
    });
    let senders: Vec<_> = senders.collect();
    for sender in senders {
        sender.join().expect("every value came back");
    }
}

#[test]
fn unread_input_of_a_closed_client_does_not_replace_the_request_of_another() {
    let server = Server::start(&["-t", "1"]);
    let mut other = server.connect();
    other.ask("set a 0 0 1\r\na\r\n", "STORED\r\n");
    other.ask("set b 0 0 1\r\nb\r\n", "STORED\r\n");
    let mut attacker = TcpStream::connect(server.address()).expect("a connection");
    attacker.write_all(b"mn\r\n").expect("sent");
    attacker.read_exact(&mut [0; 4]).expect("a reply");
    // Both requests arrive while the daemon is stopped, so that its worker reads them in one batch.
    server.pause();
    attacker.write_all(b"quit\r\n").expect("sent");
    // A read ends at an urgent byte: the rest is still unread when `quit` closes the connection.
    rustix::net::send(&attacker, b"!", SendFlags::OOB).expect("sent");
    attacker.write_all(b"quit\r\nget b\r\n").expect("sent");
    attacker.shutdown(Shutdown::Write).expect("shut down");
    other.send("get a\r\n");
    server.signal(Signal::CONT);
    other.expect("VALUE a 0 1\r\na\r\nEND\r\n");
}

/// Seconds until the server sends a keepalive probe on a new connection; `None` if it sends none.
fn keepalive_timer_s(address: SocketAddr) -> Option<u64> {
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.write_all(b"mn\r\n").expect("a request");
    stream.read_exact(&mut [0; 4]).expect("a reply");
    let client_port = stream.local_addr().expect("an address").port();
    let ports = [address.port(), client_port].map(|port| format!(":{port:04X}"));
    let mut timer = String::new();
    // The column is KIND:CENTISECONDS. Kind 00 is no timer, 02 is keepalive, and 01 lasts until the reply is
    // acknowledged.
    let is_idle = wait_until(|| {
        let table = std::fs::read_to_string("/proc/net/tcp").expect("the table of sockets");
        for line in table.lines() {
            let columns: Vec<&str> = line.split_whitespace().collect();
            if columns[1].ends_with(&ports[0]) && columns[2].ends_with(&ports[1]) {
                columns[5].clone_into(&mut timer);
            }
        }
        timer.starts_with("00:") || timer.starts_with("02:")
    });
    assert!(is_idle, "{timer}");
    let remaining = u64::from_str_radix(timer.strip_prefix("02:")?, 16);
    Some(remaining.expect("a number") / 100)
}

#[test]
fn tcp_keepalive_applies_to_own_and_inherited_listeners() {
    needs!("python3");
    let is_configured = |address| keepalive_timer_s(address).is_some_and(|left_s| left_s <= 200);
    assert!(is_configured(
        Server::start(&["--tcp-keepalive", "200"]).address()
    ));
    let disabled = Server::start(&["--tcp-keepalive", "0"]);
    assert_eq!(keepalive_timer_s(disabled.address()), None);
    assert!(keepalive_timer_s(Server::start(&[]).address()).is_some());

    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let activated = Server::start_given(vec![listener.into()], &["--tcp-keepalive", "200"], &[]);
    assert!(is_configured(activated.address()));
}

/// The number of open connections of each worker.
fn connections_per_worker(client: &mut Client) -> Vec<u64> {
    let lines = client.list("stats threads");
    let counts = lines
        .iter()
        .filter_map(|line| line.split_once(":curr_connections "));
    counts
        .map(|(_, count)| count.parse().expect("a number"))
        .collect()
}

fn served_client(server: &Server) -> Client {
    let mut client = server.connect();
    client.sync();
    client
}

#[test]
fn connections_that_arrive_one_at_a_time_are_spread_evenly() {
    let server = Server::start(&["-t", "4"]);
    let mut clients = Vec::new();
    for each in 1..=3 {
        clients.extend((0..4).map(|_| served_client(&server)));
        assert_eq!(connections_per_worker(&mut clients[0]), [each; 4]);
    }
}

#[test]
fn long_lived_connections_among_short_ones_are_spread_evenly() {
    let server = Server::start(&["-t", "4"]);
    let mut witness = served_client(&server);
    // At a high connection rate, a worker keeps the connections that it accepts.
    for _ in 0..500 {
        served_client(&server);
    }
    witness.await_stat("curr_connections", |count| count == 1);
    let mut clients: Vec<Client> = (0..15).map(|_| served_client(&server)).collect();
    // Busy connections move at once and idle ones after a while, both in the middle of a request.
    for (number, client) in clients.iter_mut().enumerate() {
        let count = if number % 2 == 0 { 100 } else { 1 };
        let requests = "mn\r\n".repeat(count) + "set k 0 0 2\r\na";
        client.ask(requests, "MN\r\n".repeat(count));
    }
    let mut counts = Vec::new();
    let is_even = wait_until(|| {
        counts = connections_per_worker(&mut witness);
        counts == [4; 4]
    });
    assert!(is_even, "{counts:?}");
    for client in &mut clients {
        client.ask("b\r\nget k\r\n", "STORED\r\nVALUE k 0 2\r\nab\r\nEND\r\n");
    }
    assert_eq!(witness.stat("total_connections"), 516);
    drop(clients);
    witness.await_stat("curr_connections", |count| count == 1);
}

#[test]
fn a_second_daemon_cannot_bind_the_same_port() {
    let server = Server::start_bare(&["-l", "127.0.0.1", "-p", "-1", "-U", "-1", "-t", "2"]);
    let tcp = port_of(&server, "TCP INET:").to_string();
    let udp = port_of(&server, "UDP INET:").to_string();
    let user: &[&str] = if is_root() { &["-u", "root"] } else { &[] };
    for ports in [["-p", &tcp, "-U", "0"], ["-p", "-1", "-U", &udp]] {
        let second = run(&[&["-l", "127.0.0.1"], &ports[..], user].concat(), &[]);
        assert_eq!(second.code, Some(69), "{}", second.stderr);
    }
}

#[test]
fn either_worker_serves_tcp_and_udp_while_the_other_is_stuck() {
    for stuck in ["larder-w0", "larder-w1"] {
        let server = Server::start_bare(&["-l", "127.0.0.1", "-p", "-1", "-U", "-1", "-t", "2"]);
        // Give each worker a connection. A tie then keeps the next one in the worker that accepts it.
        let _clients = [served_client(&server), served_client(&server)];
        // The acceptor goes to sleep only after it has let the workers accept.
        for thread in ["larder-accept", stuck] {
            assert!(wait_until(|| is_asleep(&server, thread)));
        }
        let Some(_stopped) = StoppedThread::new(server.pid(), stuck) else {
            skip("this system does not let a test stop a thread");
            return;
        };
        // The reply fills the largest number of datagrams that a request can get.
        let value: String = ('a'..='z').cycle().take(120_000).collect();
        let set = format!("set k 0 0 120000\r\n{value}\r\n");
        server.connect().ask(set, "STORED\r\n");
        let socket = udp_client(&server);
        socket
            .send(b"\0\x07\0\0\0\x01\0\0get k\r\n")
            .expect("a send");
        let mut reply = Vec::new();
        for number in 0..87 {
            let datagram = next_datagram(&socket);
            assert_eq!(datagram[..8], [0, 7, 0, number, 0, 87, 0, 0]);
            reply.extend_from_slice(&datagram[8..]);
        }
        assert!(reply == format!("VALUE k 0 120000\r\n{value}\r\nEND\r\n").as_bytes());
    }
}

/// Whether the thread with this name is blocked in a system call.
fn is_asleep(server: &Server, name: &str) -> bool {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", server.pid())).expect("its threads");
    let mut states = tasks
        .flatten()
        .flat_map(|task| std::fs::read_to_string(task.path().join("stat")));
    states.any(|state| state.contains(&format!("({name}) S ")))
}

pub(crate) fn udp_client(server: &Server) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let port = port_of(server, "UDP INET:");
    socket.connect(("127.0.0.1", port)).expect("an address");
    socket
        .set_read_timeout(Some(test_timeout()))
        .expect("a timeout");
    socket
}

pub(crate) fn next_datagram(socket: &UdpSocket) -> Vec<u8> {
    let mut buffer = [0; 2048];
    let size = socket.recv(&mut buffer).expect("an answer");
    buffer[..size].to_vec()
}

#[test]
fn datagrams_that_are_received_together_get_their_own_replies() {
    let flags = [
        "-l",
        "127.0.0.1",
        "-p",
        "-1",
        "-U",
        "-1",
        "-t",
        "3",
        "-o",
        "drop_privileges",
    ];
    let server = Server::start_bare(&flags);
    let mut client = server.connect();
    // Together, the replies exceed what a worker sends in one event loop iteration.
    let value = |id: u8| {
        char::from(b'0' + id % 10)
            .to_string()
            .repeat(usize::from(id) * 100)
    };
    let ids = 0..100_u8;
    for id in ids.clone() {
        let value = value(id);
        client.ask(format!("ms {id} {}\r\n{value}\r\n", value.len()), "HD\r\n");
    }
    let sockets: Vec<UdpSocket> = ids.clone().map(|_| udp_client(&server)).collect();
    server.pause();
    for (id, socket) in ids.clone().zip(&sockets) {
        let request = [
            &[0, id, 0, 0, 0, 1, 0, 0],
            format!("mg {id} v\r\n").as_bytes(),
        ]
        .concat();
        socket.send(&request).expect("a send");
    }
    server.signal(Signal::CONT);
    for (id, socket) in ids.zip(&sockets) {
        let value = value(id);
        let reply = format!("VA {}\r\n{value}\r\n", value.len());
        for payload in reply.as_bytes().chunks(1392) {
            let datagram = next_datagram(socket);
            assert_eq!((datagram[1], &datagram[8..]), (id, payload));
        }
    }
}
