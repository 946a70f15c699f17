//! Clients of a node that is loading its snapshot: they wait in order, or `--listen-after-load` refuses them.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use super::Setup;
use crate::flash::faults::may_trace;
use crate::support::process::{is_root, test_timeout, wait_until};
use crate::support::server::{free_port, larderd, run};
use crate::support::third_party::{self, needs, python};
use crate::support::tier::skip;
use crate::support::{Authority, Client, Host, Server, path_text};

const LATE: &str = "--listen-after-load";
const INTERRUPTED: &str = "SERVER_ERROR write interrupted by a restart, try again\r\n";

/// A stopped host with a snapshot of one item. `None` if its load cannot be paused here.
fn saved_host() -> Option<Host> {
    if !may_trace() {
        return None;
    }
    let mut host = Host::new(&[
        "-v",
        "-A",
        "--snapshot=FILES.snapshot",
        "--snapshot-once=1h",
        "-t4",
    ]);
    host.start(&[]);
    let mut client = host.connect();
    client.ask("ms saved 1\r\nv\r\n", "HD\r\n");
    // The server closes the connection first, which leaves its port in TIME_WAIT.
    host.stop(Signal::TERM);
    Some(host)
}

/// Starts the server, and pauses it as it begins to read its snapshot. `Signal::CONT` resumes it.
fn begin_load(host: &mut Host, flags: &[&str]) {
    let mut strace = Command::new("strace");
    strace.args(["-D", "-qq", "-e", "trace=fadvise64"]);
    strace.args(["-e", "inject=fadvise64:signal=STOP:when=1"]);
    strace.arg(larderd());
    host.start_by(flags, |flags, _| Server::spawn_through(strace, flags));
    host.await_log("stopped by SIGSTOP");
}

fn send(address: SocketAddr, request: impl AsRef<[u8]>) -> Client {
    let mut client = Client::tcp(address);
    client.send(request);
    client
}

fn resume_until_listening(server: &Server) {
    let port_file = server.folder().join("ports");
    assert!(!port_file.exists());
    server.signal(Signal::CONT);
    assert!(wait_until(|| port_file.exists()), "{}", server.log());
}

/// Resumes a load, once its clients have waited for long enough to give up.
fn resume(server: &Server) {
    std::thread::sleep(Duration::from_millis(100));
    server.signal(Signal::CONT);
}

/// A write behind so many requests that a worker would serve other connections first.
fn late_write(key: &str) -> String {
    "ms filler 1 q\r\nv\r\n".repeat(2000) + &format!("ms {key} 3 q\r\nold\r\n")
}

#[test]
fn an_abandoned_write_does_not_undo_a_later_delete() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &["-l", "FOLDER/socket"]);
    let mut pooled = send(host.address(), "mn\r\n");
    drop(send(host.address(), late_write("tcp")));
    Client::unix(&host.socket()).send(late_write("unix"));
    let mut retry = send(host.address(), "md tcp\r\nmd unix\r\n");
    let _leaked = send(host.address(), late_write("open"));
    resume(&host);

    pooled.expect("MN\r\n");
    pooled.ask("md open\r\n", "HD\r\n");
    retry.expect("HD\r\nHD\r\n");
    retry.ask("mg tcp\r\nmg unix\r\nmg open\r\n", "EN\r\nEN\r\nEN\r\n");
}

#[test]
fn more_abandoned_connections_than_the_limit_are_executed_in_order() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &["-c", "40"]);
    let mut expected = "v".to_owned();
    for number in 100..220 {
        drop(send(
            host.address(),
            format!("append saved 0 0 3\r\n{number}\r\n"),
        ));
        expected += &number.to_string();
    }
    let mut last = send(host.address(), "mg saved v\r\n");
    resume(&host);
    last.expect(format!("VA 361\r\n{expected}\r\n"));
}

#[test]
fn unfinished_clients_do_not_block_the_queue_and_continue_later() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    let authority = Authority::new();
    let plain = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let listen = format!("--listen=notls:{plain}");
    begin_load(&mut host, &[&listen, "-Z", "-o", &authority.words()]);
    let _handshake = TcpStream::connect(host.address()).expect("an open port");
    let mut silent = Client::tcp(plain);
    let mut within_line = send(plain, "mg sav");
    let mut within_value = send(plain, "ms large 100000\r\nv");
    let mut complete = send(plain, "mg saved\r\n");
    resume(&host);

    complete.expect("HD\r\n");
    silent.ask("mn\r\n", "MN\r\n");
    within_line.ask("ed\r\n", "HD\r\n");
    within_value.ask("v".repeat(99_999) + "\r\n", INTERRUPTED);
    within_value.ask("mg large\r\n", "EN\r\n");
    within_value.ask(
        format!("ms large 100000\r\n{}\r\n", "v".repeat(100_000)),
        "HD\r\n",
    );
    within_line.ask("ms small 1\r\nv\r\n", "HD\r\n");
}

#[test]
fn an_abandoned_write_does_not_undo_a_delete_over_an_older_connection() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &["-c", "40", "-l", "FOLDER/socket"]);
    let mut pooled = host.connect();
    // The abandoned connections exceed the limit.
    for _ in 0..100 {
        drop(send(host.address(), "ms tcp 3\r\nold\r\n"));
    }
    Client::unix(&host.socket()).send("ms unix 3\r\nold\r\n");
    pooled.send("md tcp\r\nmd unix\r\n");
    resume(&host);
    pooled.expect("HD\r\nHD\r\n");
    pooled.ask("mg tcp\r\nmg unix\r\n", "EN\r\nEN\r\n");
}

#[test]
fn writes_that_had_not_arrived_whole_do_not_undo_a_delete() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &[]);
    let mut pooled = host.connect();
    let large = "v".repeat(50_000);
    // A quiet binary set, with flags and expiry.
    let packet = [
        &[0x80, 0x11, 0, 6, 8, 0, 0, 0][..],
        &50_014_u32.to_be_bytes(),
        &[0; 20],
        b"binary",
        large.as_bytes(),
    ];
    let filler = "ms filler 1 q\r\nv\r\n".repeat(2000);
    let inputs = [
        (
            format!("set text 0 0 50000 noreply\r\n{large}\r\n").into_bytes(),
            100,
        ),
        (packet.concat(), 100),
        (b"ms line 1\r\nv\r\n".to_vec(), 5),
        (b"ms saved 1\r\nv\r\n".to_vec(), 13),
        // The socket may be full, although its input ends between two requests.
        (
            format!("{filler}ms behind 1 q\r\nv\r\n").into_bytes(),
            filler.len(),
        ),
        (
            format!("ms before 1 q\r\nv\r\nms cut 50000\r\n{large}\r\n").into_bytes(),
            40_000,
        ),
    ];
    let clients = inputs
        .each_ref()
        .map(|(input, cut)| send(host.address(), &input[..*cut]));
    let keys = ["text", "binary", "line", "behind", "before", "cut"];
    pooled.send(keys.map(|key| format!("md {key}\r\n")).concat());
    resume(&host);
    pooled.expect("NF\r\nNF\r\nNF\r\nNF\r\nHD\r\nNF\r\n");

    for (mut client, (input, cut)) in clients.into_iter().zip(&inputs) {
        client.send(&input[*cut..]);
        client.finish_sending();
        client.rest();
    }
    for key in keys.iter().chain(&["saved"]) {
        assert_eq!(pooled.command(&format!("mg {key}")), "EN", "{key}");
    }
}

#[test]
fn a_busy_client_whose_socket_was_full_can_soon_write_again() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &[]);
    let mut busy = send(host.address(), late_write("whole"));
    resume(&host);
    busy.ask("mg whole\r\n", "HD\r\n");
    assert!(wait_until(|| busy.command("ms new 1\r\nv") == "HD"));
}

#[test]
fn a_client_that_has_waited_with_a_large_request_can_write_at_once() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &[]);
    let keys: String = (0..1000).map(|number| format!(" {number:040}")).collect();
    let mut reader = send(host.address(), format!("get{keys}\r\n"));
    let mut writer = send(
        host.address(),
        format!("ms large 40000\r\n{}\r\n", "v".repeat(40_000)),
    );
    resume(&host);
    for (client, reply) in [(&mut reader, "END\r\n"), (&mut writer, "HD\r\n")] {
        client.expect(reply);
        client.ask("ms saved 1\r\nw\r\n", "HD\r\n");
    }
}

#[test]
fn a_stream_of_writes_that_never_pauses_between_requests_is_soon_stored_again() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &[]);
    let mut stream = send(host.address(), late_write("whole") + "ms next 2\r\nv");
    resume(&host);
    assert!(wait_until(|| {
        stream.send("v\r\nms next 2\r\nv");
        stream.line() == "HD"
    }));
}

#[test]
fn an_abandoned_write_does_not_undo_a_delete_of_a_client_with_much_input() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &[]);
    let mut pooled = host.connect();
    drop(send(host.address(), "ms session 3\r\nold\r\n"));
    pooled.send("md session\r\n".to_owned() + &late_write("other"));
    resume(&host);
    pooled.expect("HD\r\n");
    pooled.ask("mg session\r\n", "EN\r\n");
}

#[test]
fn a_large_write_right_after_the_start_is_stored() {
    let setup = Setup::new();
    for _ in 0..20 {
        let server = setup.start(&[]);
        let mut client = server.connect();
        client.send("ms large 100000\r\nv");
        server.connect().sync();
        client.ask("v".repeat(99_999) + "\r\n", "HD\r\n");
        server.shut_down();
    }
}

#[test]
fn with_the_switch_connections_are_refused_and_datagrams_discarded() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    let port = host.port.to_string();
    begin_load(&mut host, &[LATE, "-l", "FOLDER/socket", "-U", &port]);
    assert!(TcpStream::connect(host.address()).is_err());
    assert!(UnixStream::connect(host.socket()).is_err());
    let udp = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    udp.set_read_timeout(Some(test_timeout()))
        .expect("a timeout");
    let send = |request: &str| {
        let datagram = format!("\0\x01\0\0\0\x01\0\0{request}\r\n");
        udp.send_to(datagram.as_bytes(), host.address())
            .expect("a datagram");
    };
    send("delete saved");

    let second = run(&["-uroot", "-s", path_text(&host.socket())], &[]);
    assert_eq!(second.code, Some(69), "{}", second.stderr);

    resume_until_listening(&host);
    send("get saved");
    let mut reply = [0; 100];
    udp.recv(&mut reply).expect("a reply");
    assert!(reply[8..].starts_with(b"VALUE saved"));
    host.connect().ask("mg saved\r\n", "HD\r\n");
    Client::unix(&host.socket()).ask("mg saved\r\n", "HD\r\n");
}

#[test]
fn a_rival_that_takes_the_port_during_the_load_leaves_the_snapshot_usable() {
    needs!("strace");
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &[LATE]);
    let rival = TcpListener::bind(host.address()).expect("a port that is only bound");
    resume(&host);
    assert_eq!(host.await_exit().code(), Some(69), "{}", host.log());
    assert!(!host.folder().join("ports").exists());
    drop(rival);
    host.start(&[LATE]);
    host.connect().ask("mg saved\r\n", "HD\r\n");
}

#[test]
fn php_and_pylibmc_fail_over_from_a_loading_node() {
    needs!("strace", "PHP client", "Python clients");
    const PYTHON: &str = "import contextlib, pylibmc, sys
cache = pylibmc.Client([f'127.0.0.1:{port}' for port in sys.argv[1:]], behaviors={'ketama': True, 'remove_failed': 1})
for number in [*range(50)] * 2:
    with contextlib.suppress(pylibmc.Error):
        cache.set(f'python{number}', 'v')";
    const PHP: &str = "$cache = new Memcached();
$cache->setOption(Memcached::OPT_LIBKETAMA_COMPATIBLE, true);
$cache->setOption(Memcached::OPT_REMOVE_FAILED_SERVERS, true);
$cache->setOption(Memcached::OPT_SERVER_FAILURE_LIMIT, 1);
foreach (array_slice($argv, 1) as $port) $cache->addServer('127.0.0.1', (int) $port);
for ($number = 0; $number < 100; $number++) $cache->set('php' . $number % 50, 'v');";
    let Some(mut host) = saved_host() else { return };
    begin_load(&mut host, &[LATE]);
    let other = Server::start(&[]);
    let ports = [host.address(), other.address()].map(|address| address.port().to_string());
    for client in [
        python().args(["-c", PYTHON]),
        Command::new("php").args(["-r", PHP]),
    ] {
        let (code, output) = third_party::run(client.args(&ports), "");
        assert_eq!(code, Some(0), "{output}");
    }
    assert_eq!(other.connect().stat("curr_items"), 100);
}

#[test]
fn with_the_switch_the_port_file_is_written_by_the_daemons_user() {
    if !is_root() {
        return skip("needs root");
    }
    let server = Server::start_after("chmod 1777 .; echo stale > ports", &[LATE, "-u", "nobody"]);
    server.connect().ask("mn\r\n", "MN\r\n");

    std::fs::set_permissions(server.folder(), PermissionsExt::from_mode(0o755))
        .expect("a new mode");
    let file = server.folder().join("other");
    let refused = run(
        &[LATE, "-unobody", "-p-1"],
        &[("MEMCACHED_PORT_FILENAME", path_text(&file))],
    );
    assert!(
        refused.stderr.contains("needs write access"),
        "{}",
        refused.stderr
    );
}

#[test]
fn the_switch_is_refused_beside_kept_listeners() {
    for option in ["--keep-listeners", "--keep-memory"] {
        let refused = run(&[LATE, option], &[]);
        assert_eq!(refused.code, Some(64));
        assert!(refused.stderr.contains(option), "{}", refused.stderr);
    }
}
