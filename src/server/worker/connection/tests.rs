//! Tests of one connection over a real socket, without a worker.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use slab::Slab;
use socket2::SockRef;

use super::*;
use crate::config::Config;
use crate::limits::SCRATCH_SIZE;
use crate::net::kept_connections::ListenerId;
use crate::net::socket_buffers;
use crate::server::worker::balance::Assignment;
use crate::server::worker::barrier::{ARRIVAL_GAP, Barrier, PendingBarrier};
use crate::server::worker::connection_table::{
    AcceptInfo, BoundAddress, ConnectionTable, ListenerInfo,
};
use crate::session::testing::TestServer;
use crate::session::{Dialect, Next, SpareMemory};

pub(in crate::server::worker) fn accept(server: &TestServer, socket: OwnedFd) -> Connection {
    let options = SockRef::from(&socket);
    options.set_nonblocking(true).unwrap();
    let peer = options.peer_addr().unwrap().as_socket();
    let accepted = AcceptInfo {
        peer: peer.map(Into::into),
        local: None,
        listener: ListenerInfo::new(
            ListenerId::default(),
            BoundAddress::Unix("".into()),
            Dialect::Auto,
            None,
        ),
        assignment: Assignment::provisional(0),
        above_limit: false,
        now_s: 0,
    };
    let info = ConnectionTable::default().insert_client(3, accepted);
    let session = Session::new(&info.as_peer());
    let now_s = server.context().now.uptime_s;
    Connection::new(Stream::plain(socket), session, info, now_s)
}

fn send_value(connection: &mut Connection, output: &mut Vec<u8>, context: &Context<'_>) -> Sent {
    let mut policy = ZeroCopyPolicy::new(context.shared.settings.at_startup());
    connection.send_value(output, &mut policy, context)
}

/// A connection whose client has requested a large value, and does not read it.
fn blocked(server: &TestServer) -> (Connection, UnixStream) {
    let value = "v".repeat(1_000_000);
    let stored = server
        .client(1)
        .send(format!("set big 0 0 1000000\r\n{value}\r\n").as_bytes());
    assert_eq!(stored, b"STORED\r\n");
    let (socket, client) = UnixStream::pair().unwrap();
    let mut connection = accept(server, socket.into());
    let context = server.context();
    let mut output = Vec::new();
    let driven = connection
        .session
        .drive(&context, None, b"get big\r\n", &mut output);
    assert_eq!(driven.next, Next::SendValue);
    assert_eq!(
        send_value(&mut connection, &mut output, &context),
        Sent::Part
    );
    connection.registration.was_blocked = true;
    (connection, client)
}

#[test]
fn a_client_that_sends_requests_but_reads_no_large_value_exceeds_its_time() {
    let server = TestServer::new(Config::default());
    let (mut connection, _client) = blocked(&server);
    server.advance(WRITE_TIMEOUT_S - 1);
    let context = server.context();
    assert_eq!(connection.timeout(context.now.uptime_s, 0), None);
    // The worker tries again every second while the client is sending.
    assert_eq!(connection.flush(&context), Sent::All);
    assert_eq!(
        send_value(&mut connection, &mut Vec::new(), &context),
        Sent::Part
    );
    server.advance(1);
    let now_s = server.context().now.uptime_s;
    assert_eq!(connection.timeout(now_s, 0), Some(TimeoutKind::Output));
    connection.session.close(&server.context());
}

#[test]
fn the_idle_timeout_begins_when_a_long_reply_has_been_sent() {
    const IDLE_S: u32 = 5;
    let server = TestServer::new(Config::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut connection = accept(&server, listener.accept().unwrap().0.into());
    let timeout_after = |connection: &Connection, seconds| {
        server.advance(seconds);
        connection.timeout(server.context().now.uptime_s, IDLE_S)
    };
    // Between two steps of a listing, and after the next one.
    connection.resume();
    assert_eq!(timeout_after(&connection, IDLE_S + 1), None);
    connection.begin_work(server.context().now.uptime_s);
    assert_eq!(timeout_after(&connection, IDLE_S), None);

    // The client takes its time with the last step.
    while connection.send(&[0; SCRATCH_SIZE], &server.context()) == Sent::All {}
    assert_eq!(timeout_after(&connection, IDLE_S + 1), None);
    while connection.flush(&server.context()) == Sent::Part {
        assert!(client.read(&mut [0; SCRATCH_SIZE]).unwrap() > 0);
    }
    assert_eq!(timeout_after(&connection, IDLE_S), None);
    assert_eq!(timeout_after(&connection, 1), Some(TimeoutKind::Input));
}

/// Sends 64 KiB, and lets the connection queue them if that is its next step. Returns that step.
fn send_more(server: &TestServer, connection: &mut Connection, client: &mut UnixStream) -> Step {
    client.write_all(&vec![b'k'; SCRATCH_SIZE]).unwrap();
    connection.inbound.mark_readable();
    let step = connection.next_step(&server.context());
    if step == Step::ReadAhead {
        connection.read_ahead(&mut vec![0; SCRATCH_SIZE]).unwrap();
        connection.count_memory(&server.context());
    }
    step
}

#[test]
fn a_blocked_connection_reads_ahead_then_runs_ahead_and_sends_when_it_can() {
    let server = TestServer::new(Config::default());
    let (mut connection, mut client) = blocked(&server);
    let context = server.context();
    connection.resume();
    assert_eq!(connection.next_step(&context), Step::Sleep);
    let steps = [(); 2].map(|()| send_more(&server, &mut connection, &mut client));
    assert_eq!(steps, [Step::ReadAhead; 2]);
    assert_eq!(connection.next_step(&context), Step::Execute);
    send_value(&mut connection, &mut Vec::new(), &context);
    assert_eq!(connection.next_step(&context), Step::Sleep);

    assert!(client.read(&mut vec![0; 1 << 20]).unwrap() > 0);
    connection.outbound.mark_writable();
    assert_eq!(connection.next_step(&context), Step::Send);
    connection.session.close(&context);
}

#[test]
fn a_connection_without_room_waits_until_there_is_some_or_until_the_write_timeout() {
    let server = TestServer::new(Config::default());
    let (mut connection, mut client) = blocked(&server);
    let context = server.context();
    let spare_memory = &context.shared.spare_memory;
    let share = usize::try_from(spare_memory.largest_queues_share()).unwrap();
    spare_memory.recount_queued(0, share);
    assert_eq!(
        send_more(&server, &mut connection, &mut client),
        Step::ReadAhead
    );
    spare_memory.recount_queued(0, share - 1);
    assert_eq!(
        send_more(&server, &mut connection, &mut client),
        Step::AwaitRoom
    );

    let timeout_after = |seconds| connection.timeout(context.now.uptime_s + seconds, 0);
    assert_eq!(timeout_after(WRITE_TIMEOUT_S - 1), None);
    assert_eq!(timeout_after(WRITE_TIMEOUT_S), Some(TimeoutKind::Output));
    spare_memory.recount_queued(share - 1, 0);
    assert_eq!(connection.next_step(&context), Step::ReadAhead);
    connection.session.close(&context);
}

#[test]
fn only_clients_in_a_tight_container_get_smaller_socket_buffers() {
    let server = TestServer::new(Config::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    // Whether the input has a fixed size, and the cap of the output: at the start, and after the request.
    let caps = |spare_size, request: &str| {
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut connection = accept(&server, listener.accept().unwrap().0.into());
        let spare_memory = SpareMemory::new(&Config::default());
        spare_memory.resize(spare_size, true);
        connection.cap_socket(&spare_memory);
        ["", request].map(|input| {
            connection
                .session
                .drive(&server.context(), None, input.as_bytes(), &mut Vec::new());
            connection.settle_socket_cap(&spare_memory);
            let options = SockRef::from(&connection.stream);
            let is_fixed = socket_buffers::is_input_capped(&connection.stream)?;
            if is_fixed {
                assert_eq!(options.recv_buffer_size().unwrap(), 80 << 10);
            }
            Some((is_fixed, options.tcp_notsent_lowat().unwrap()))
        })
    };
    let on_host = caps(None, "get k\r\n");
    if on_host[0].is_none() {
        return larder_test_support::tier::skip("this test needs Linux 5.14");
    }
    let (none, both) = (Some((false, 0)), Some((true, 16 << 10)));
    assert_eq!(on_host, [none; 2]);
    assert_eq!(caps(Some(1 << 30), "get k\r\n"), [none; 2]);
    assert_eq!(caps(Some(0), "get k\r\n"), [both; 2]);
    assert_eq!(caps(Some(0), "replicate 0\r\n"), [both, none]);
}

#[test]
fn a_receive_buffer_that_filled_before_the_accept_shrinks_only_after_the_first_command() {
    let server = TestServer::new(Config::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut connection = accept(&server, listener.accept().unwrap().0.into());
    if socket_buffers::is_input_capped(&connection.stream).is_none() {
        return larder_test_support::tier::skip("this test needs Linux 5.14");
    }
    client.write_all(&vec![b'v'; 90 << 10]).unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    while connection.stream.waiting() <= 64 << 10 {
        assert!(Instant::now() < deadline, "the input has not arrived");
        std::thread::yield_now();
    }
    let buffer_size = |it: &Connection| SockRef::from(&it.stream).recv_buffer_size().unwrap();
    let present = buffer_size(&connection);
    let spare_memory = SpareMemory::new(&Config::default());
    spare_memory.resize(Some(0), true);
    connection.cap_socket(&spare_memory);
    assert_eq!(
        socket_buffers::is_input_capped(&connection.stream),
        Some(true)
    );
    assert_eq!(buffer_size(&connection), present);

    let session = &mut connection.session;
    session.drive(&server.context(), None, b"get k\r\n", &mut Vec::new());
    connection.settle_socket_cap(&spare_memory);
    assert_eq!(buffer_size(&connection), 80 << 10);
}

#[test]
fn after_a_stall_the_rest_of_a_pipeline_is_awaited_for_a_limited_time() {
    let server = TestServer::new(Config::default());
    let (socket, _client) = UnixStream::pair().unwrap();
    let mut connections = Slab::new();
    let key = connections.insert(accept(&server, socket.into()));
    let start = Instant::now();
    let patience_end = start + Duration::from_secs(1);
    let ask = || PendingBarrier::new(Barrier::new(patience_end));
    assert!(ask().poll_done(&connections, start));

    connections[key].inbound.keep(b"delete sessi");
    let later = start + 10 * ARRIVAL_GAP;
    let [mut completed, mut abandoned] = [ask(), ask()];
    for now in [start, later] {
        assert!(!completed.poll_done(&connections, now));
        assert!(!abandoned.poll_done(&connections, now));
    }
    assert!(abandoned.poll_done(&connections, patience_end));

    connections[key].inbound.take_leftover();
    assert!(!completed.poll_done(&connections, later + ARRIVAL_GAP / 2));
    assert!(completed.poll_done(&connections, later + ARRIVAL_GAP));
}
