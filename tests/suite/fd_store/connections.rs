//! Idle connections outlive a restart, and those that cannot are closed.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use super::{FixedPortManager, at};
use crate::support::packet::{Packet, Reply, opcode};
use crate::support::process::{
    Running, TIMEOUT_VARIABLE, reserve_descriptors, test_timeout, test_timeout_s, wait_until,
};
use crate::support::third_party::{needs, python, root};
use crate::support::{Authority, Client, Server, Supervisor, cli, path_text, text_file};

const PARCEL: &str = "larder-listener-connections";
const KEEP: &[&str] = &["--keep-memory"];

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("a listener");
    let timeout = Some(test_timeout());
    stream.set_read_timeout(timeout).expect("a timeout");
    stream
}

/// A connection that is idle after this exchange. Unlike a [`Client`], it tells a reset from a close.
#[track_caller]
fn idle_after(address: SocketAddr, request: &str, reply: &str) -> TcpStream {
    let mut stream = connect(address);
    ask(&mut stream, request, reply);
    stream
}

#[track_caller]
fn idle(address: SocketAddr) -> TcpStream {
    idle_after(address, "mn\r\n", "MN\r\n")
}

#[track_caller]
fn ask(stream: &mut (impl Read + Write), request: &str, reply: &str) {
    stream.write_all(request.as_bytes()).expect("a peer");
    let mut received = vec![0; reply.len()];
    stream.read_exact(&mut received).expect("a reply");
    assert_eq!(String::from_utf8_lossy(&received), reply);
}

#[track_caller]
fn expect_close(mut stream: impl Read) {
    assert_eq!(stream.read(&mut [0]).expect("no reset"), 0);
}

/// The addresses of the clients, including the one that asks.
fn client_addresses(server: &Server) -> BTreeSet<String> {
    let lines = server.connect().list("stats conns");
    let fields = lines.iter().filter_map(|it| it.split_once(":addr tcp:"));
    let mut addresses: BTreeSet<_> = fields.map(|(_, address)| address.to_owned()).collect();
    addresses.remove(&server.address().to_string());
    addresses
}

#[test]
fn idle_connections_pass_from_process_to_process() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let path = manager.supervisor.path("socket");
    let flags = |workers| ["--keep-memory", "-l", &path, "-t", workers];
    let mut server = manager.start(&flags("2"));
    let stored = manager.supervisor.names();
    let mut unused = manager.connect();
    let mut binary = manager.connect();
    let mut texts = [manager.connect(), Client::unix(Path::new(&path))];
    for (workers, signal) in [("1", Signal::TERM), ("3", Signal::INT), ("2", Signal::TERM)] {
        binary.send(Packet::store(opcode::SET, "b", "v").bytes(0));
        assert_eq!(Reply::take(&mut binary).expect("a reply").status, 0);
        for (number, client) in texts.iter_mut().enumerate() {
            client.ask(format!("set k{number} 0 0 1\r\nv\r\n"), "STORED\r\n");
        }
        server.signal(signal);
        assert!(server.await_exit().success(), "{}", server.log());
        for (number, client) in texts.iter_mut().enumerate() {
            client.send(format!("delete k{number} noreply\r\n"));
        }
        server = manager.start(&flags(workers));
        manager
            .connect()
            .ask("get k0 k1 b\r\n", "VALUE b 5 1\r\nv\r\nEND\r\n");
        assert_eq!(manager.supervisor.names(), stored);
    }
    unused.sync();
    // A kept connection ends as any other does.
    let mut last = idle(server.address());
    server.shut_down();
    let _server = manager.start(&flags("1"));
    last.write_all(b"quit\r\n").expect("a peer");
    assert_eq!(last.read(&mut [0]).expect("no reset"), 0);
}

#[test]
fn the_pools_of_real_clients_do_not_notice_a_restart() {
    needs!("pymemcache", "Ruby client", "PHP client");
    let mut manager = FixedPortManager::new();
    let mut server = manager.start(KEEP);
    let libraries = [
        (python(), "pooled.py"),
        (Command::new("ruby"), "pooled.rb"),
        (Command::new("php"), "pooled.php"),
    ];
    let mut pools = libraries.map(|(mut command, script)| {
        command.arg(root().join("tests/clients").join(script));
        command.arg(server.address().to_string());
        command.env(TIMEOUT_VARIABLE, test_timeout_s());
        Running::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()))
    });
    let begin_round = |pool: &mut Running| {
        writeln!(pool.stdin.as_mut().expect("a pipe")).expect("a running script");
    };
    let end_round = |pool: &mut Running| {
        let mut line = String::new();
        let mut output = BufReader::new(pool.stdout.as_mut().expect("a pipe"));
        output.read_line(&mut line).expect("text");
        assert_eq!(line, "ok\n");
    };
    pools.iter_mut().for_each(begin_round);
    pools.iter_mut().for_each(end_round);
    let before = client_addresses(&server);
    // The requests come before the shutdown, between the two processes, and after the start.
    for moment in 0..3 {
        let mut begin_at = |now| {
            if now == moment {
                pools.iter_mut().for_each(begin_round);
            }
        };
        begin_at(0);
        server.shut_down();
        begin_at(1);
        server = manager.start(KEEP);
        begin_at(2);
        pools.iter_mut().for_each(end_round);
    }
    // dalli would hide an error by connecting again.
    assert!(before.intersection(&client_addresses(&server)).count() >= 30);
}

#[test]
fn a_request_in_progress_is_finished_before_its_connection_passes() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let flags = ["--keep-memory", "-t", "1", "--drain-timeout", "3600"];
    let mut server = manager.start(&flags);
    let mut busy = manager.connect();
    busy.ask("mn\r\nset k 0 0 2\r\nv", "MN\r\n");
    let mut early = manager.connect();
    early.sync();
    let mut watcher = manager.connect();
    watcher.ask("watch evictions\r\n", "OK\r\n");
    server.signal(Signal::TERM);
    // The worker gives up all idle connections at once.
    watcher.expect_close();
    early.send("get k\r\n");
    busy.ask("w\r\n", "STORED\r\n");
    assert!(server.await_exit().success(), "{}", server.log());
    let _server = manager.start(&flags);
    early.expect("VALUE k 0 2\r\nvw\r\nEND\r\n");
    busy.sync();
}

#[test]
fn connections_with_state_of_their_own_are_closed() {
    needs!("python3");
    let authority = Authority::new();
    let words = authority.words();
    let users = text_file("user * +@read\nname:secret\nuser name +@all\n");
    let mut flags = vec!["--keep-memory", "--drain-timeout", "0"];
    flags.extend(["-Y", path_text(users.path())]);
    let mut manager = FixedPortManager::new();
    let server = manager.start(&flags);
    let mut anonymous = idle_after(server.address(), "get k\r\n", "END\r\n");
    server.shut_down();
    let server = manager.start(&flags);
    ask(&mut anonymous, "get k\r\n", "END\r\n");
    server.shut_down();

    let users = text_file("name:secret\n");
    let server = manager.start(&["--keep-memory", "-Y", path_text(users.path())]);
    expect_close(anonymous);
    let login = "set auth 0 0 11\r\nname secret\r\n";
    let logged_in = idle_after(server.address(), login, "STORED\r\n");
    server.shut_down();
    expect_close(logged_in);

    let server = manager.start(&[&flags[..3], &["--tls=preferred", "-o", &words]].concat());
    let address = server.address();
    let name = "localhost".try_into().expect("a name");
    let tls = rustls::ClientConnection::new(authority.client(None), name).expect("a client");
    let mut secured = rustls::StreamOwned::new(tls, connect(address));
    ask(&mut secured, "mn\r\n", "MN\r\n");
    let partial = idle_after(address, "mn\r\nset k 0 0 20\r\n", "MN\r\n");
    let loading = idle_after(address, "bulk_load 0\r\n", "OK\r\n");
    let mut plain = idle(address);
    server.shut_down();
    expect_close(secured);
    expect_close(partial);
    expect_close(loading);
    let _server = manager.start(KEEP);
    ask(&mut plain, "mn\r\n", "MN\r\n");
}

#[test]
fn a_connection_that_the_new_settings_do_not_admit_is_closed() {
    needs!("python3");
    let authority = Authority::new();
    let words = authority.words();
    let mut manager = FixedPortManager::new();
    for flags in [&["--keep-memory", "-Z", "-o", &words][..], &[]] {
        let server = manager.start(KEEP);
        let client = idle(server.address());
        server.shut_down();
        let server = manager.start(flags);
        expect_close(client);
        assert!(!manager.listeners().contains(&PARCEL.to_owned()));
        server.shut_down();
    }

    let path = manager.supervisor.path("socket");
    let server = manager.start(&["--keep-memory", "-l", &path, "-a", "777"]);
    let mut remote = idle(server.address());
    let mut local = Client::unix(Path::new(&path));
    local.sync();
    server.shut_down();
    let server = manager.start(&["--keep-memory", "-l", &path, "-a", "700"]);
    local.expect_close();
    ask(&mut remote, "mn\r\n", "MN\r\n");
    server.shut_down();
    let elsewhere = ["--keep-memory", "-l", "127.0.0.1", "-p", "-1"];
    let _server = manager.supervisor.start(&elsewhere, Vec::new());
    expect_close(remote);
}

#[test]
fn many_connections_pass_as_far_as_the_connection_limit_allows() {
    const COUNT: usize = 12_000;
    needs!("python3");
    let Some(_descriptors) = reserve_descriptors(COUNT as u64) else {
        return;
    };
    let mut manager = FixedPortManager::new();
    let server = manager.start(&["--keep-memory", "-c", "12100"]);
    let mut pool: Vec<_> = (0..COUNT).map(|_| idle(server.address())).collect();
    server.shut_down();
    let server = manager.start(&["--keep-memory", "-c", "12100"]);
    for client in &mut pool {
        ask(client, "mn\r\n", "MN\r\n");
    }
    server.shut_down();
    let _server = manager.start(&["--keep-memory", "-c", "300"]);
    pool.retain_mut(|it| it.write_all(b"mn\r\n").is_ok() && it.read_exact(&mut [0]).is_ok());
    assert_eq!(pool.len(), 300);
}

#[test]
fn connections_wait_out_a_failed_start_and_are_closed_by_a_stop() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let flags = ["--keep-listeners", "-o", "drop_privileges"];
    let server = manager.start(&flags);
    let address = server.address();
    let mut client = idle_after(address, "set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.shut_down();
    let place = at(address);
    let mut failing: Vec<&str> = place.iter().map(String::as_str).collect();
    failing.extend(["--keep-listeners", "-e", "FOLDER/missing/memory"]);
    let mut failed = manager.supervisor.spawn(&failing);
    assert_eq!(failed.await_exit().code(), Some(1), "{}", failed.log());
    let server = manager.start(&flags);
    ask(&mut client, "get k\r\n", "END\r\n");
    server.shut_down();
    drop(manager);
    expect_close(client);
}

#[test]
fn connections_of_an_activated_socket_pass() {
    needs!("python3");
    let manager = Supervisor::new();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let start = || {
        let socket = listener.try_clone().expect("a descriptor");
        manager.start(KEEP, vec![("web", OwnedFd::from(socket))])
    };
    let server = start();
    let mut client = idle(server.address());
    server.shut_down();
    let _server = start();
    ask(&mut client, "mn\r\n", "MN\r\n");
}

#[test]
fn a_node_that_replicates_keeps_no_connection() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let server = manager.start(&["--keep-memory", "--copies=a=dalli", "--cluster-state=state"]);
    let client = idle(server.address());
    server.shut_down();
    expect_close(client);
}

#[test]
fn requests_of_a_restart_are_executed_in_the_order_of_their_arrival() {
    const COUNT: usize = 8;
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let server = manager.start(KEEP);
    server.connect().ask("set k 0 0 1\r\n-\r\n", "STORED\r\n");
    let mut pool: Vec<_> = (0..COUNT).map(|_| idle(server.address())).collect();
    let address = server.address();
    server.shut_down();
    for number in 0..COUNT {
        // Each client gives up on its request, and some use a new connection.
        let mut client = match number % 3 {
            1 => connect(address),
            _ => pool.pop().expect("a connection"),
        };
        write!(client, "append k 0 0 1 noreply\r\n{number}\r\n").expect("a peer");
        client.shutdown(std::net::Shutdown::Both).expect("a peer");
        // More than two ticks of the kernel's clock.
        std::thread::sleep(Duration::from_millis(50));
    }
    let server = manager.start(KEEP);
    let expected = "VALUE k 0 9\r\n-01234567\r\nEND\r\n";
    server.connect().ask("get k\r\n", expected);
}

#[test]
fn a_quiet_set_does_not_undo_a_later_change_on_another_connection() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let mut server = manager.start(KEEP);
    for (change, other) in [
        ("delete k noreply\r\n", "VALUE other 0 1\r\n2\r\n"),
        ("set k 0 0 3 noreply\r\nnew\r\n", "VALUE other 0 1\r\n2\r\n"),
        ("flush_all noreply\r\n", ""),
    ] {
        let [mut early, mut late] = [(); 2].map(|()| idle(server.address()));
        server.shut_down();
        // Its own earlier write is no reason to drop a connection's second one.
        let requests = "set k 0 0 3 noreply\r\nold\r\nset other 0 0 1 noreply\r\n1\r\n\
                        set other 0 0 1 noreply\r\n2\r\n";
        early.write_all(requests.as_bytes()).expect("a peer");
        // A closed connection has the first turn.
        late.write_all(change.as_bytes()).expect("a peer");
        drop(late);
        server = manager.start(KEEP);
        ask(&mut early, "get k other\r\n", &format!("{other}END\r\n"));
        let again = "set k 0 0 1 noreply\r\nv\r\nmg k v\r\n";
        ask(&mut early, again, "VA 1\r\nv\r\n");
    }
}

#[test]
fn quiet_conditional_writes_undo_nothing_and_increments_add_up() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let server = manager.start(KEEP);
    let keys = ["add", "replace", "append", "incr", "lock", "sum"];
    for key in keys {
        let set = format!("set {key} 0 0 1\r\n1\r\n");
        server.connect().ask(set, "STORED\r\n");
    }
    let [mut early, mut late] = [(); 2].map(|()| idle(server.address()));
    server.shut_down();
    let requests = "add add 0 0 1 noreply\r\n2\r\nreplace replace 0 0 1 noreply\r\n2\r\n\
                    append append 0 0 1 noreply\r\n2\r\nincr incr 5 noreply\r\n\
                    add lock 0 0 1 noreply\r\n2\r\nincr sum 2 noreply\r\n";
    early.write_all(requests.as_bytes()).expect("a peer");
    let sets = keys[1..5]
        .iter()
        .map(|key| format!("set {key} 0 0 1 noreply\r\n3\r\n"));
    let sets: String = sets.collect();
    write!(late, "delete add noreply\r\n{sets}incr sum 4 noreply\r\n").expect("a peer");
    drop(late);
    let _server = manager.start(KEEP);
    let values = "VALUE lock 0 1\r\n3\r\nVALUE sum 0 1\r\n7\r\nEND\r\n";
    ask(&mut early, &format!("get {}\r\n", keys.join(" ")), values);
}

/// pymemcache's `HashClient` takes a reset for a failure of the server, and then drops requests without an error.
#[test]
fn a_shutdown_that_saves_items_resets_no_connection() {
    for flags in [["-e", "FOLDER/memory"], ["--snapshot", "FOLDER/snapshot"]] {
        let server = Server::start(&flags);
        let client = idle(server.address());
        server.shut_down();
        expect_close(client);
    }
}

#[test]
fn a_shutdown_does_not_discard_a_reply_that_its_client_has_yet_to_read() {
    needs!("python3");
    // It fits into the socket of the server, but not into that of the client.
    let value = "v".repeat(500_000);
    for flags in [KEEP, &["--snapshot", "FOLDER/snapshot"]] {
        let mut manager = FixedPortManager::new();
        let server = manager.start(flags);
        let set = format!("set k 0 0 500000\r\n{value}\r\n");
        server.connect().ask(set, "STORED\r\n");
        let mut reader = idle_after(server.address(), "mg k v\r\n", "VA 500000\r\n");
        server.shut_down();
        drop(manager);
        ask(&mut reader, "", &value);
    }
}

#[test]
fn a_dump_fails_if_its_connection_outlasts_the_items() {
    needs!("python3");
    let mut manager = FixedPortManager::new();
    let server = manager.start(&["--keep-listeners"]);
    let sets = (0..20_000).map(|it| (format!("ms k{it} 1\r\nv\r\n"), "HD\r\n".to_owned()));
    let mut client = server.connect();
    client.ask_all(sets);
    let mut command = cli::command();
    command.args(["--server", &server.address().to_string(), "dump"]);
    // The dump pauses once this pipe is full.
    let mut dump = Running::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
    let requests = |client: &mut Client| {
        let lines = client.list("stats clients");
        lines.iter().any(|line| line.ends_with(":last_command mn"))
    };
    assert!(wait_until(|| requests(&mut client)));
    server.shut_down();
    let _server = manager.start(&["--keep-listeners"]);
    let mut output = dump.stdout.take().expect("a pipe");
    std::io::copy(&mut output, &mut std::io::sink()).expect("an archive");
    let errors = std::io::read_to_string(dump.stderr.take().expect("a pipe")).expect("text");
    assert_eq!(dump.wait().expect("a child").code(), Some(4), "{errors}");
    assert!(errors.contains("connection lost"), "{errors}");
}
