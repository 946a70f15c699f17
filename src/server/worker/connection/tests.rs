//! Tests of one connection over a real socket, without a worker.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use socket2::SockRef;

use super::*;
use crate::config::Config;
use crate::limits::SCRATCH_SIZE;
use crate::server::worker::balance::Assignment;
use crate::server::worker::connection_table::{
    AcceptInfo, BoundAddress, ConnectionTable, ListenerInfo,
};
use crate::session::testing::TestServer;
use crate::session::{Dialect, Next};

fn accept(server: &TestServer, socket: OwnedFd) -> Connection {
    let options = SockRef::from(&socket);
    options.set_nonblocking(true).unwrap();
    let peer = options.peer_addr().unwrap().as_socket();
    let accepted = AcceptInfo {
        peer: peer.map(|peer| (peer.ip(), peer.port())),
        local: None,
        listener: ListenerInfo::new(BoundAddress::Unix("".into()), Dialect::Auto, None),
        assignment: Assignment::provisional(0),
        above_limit: false,
        now_s: 0,
    };
    let info = ConnectionTable::default().insert_client(3, accepted);
    let session = Session::new(&info.as_peer());
    let now_s = server.context().now.uptime_s;
    Connection::new(Stream::plain(socket), session, info, now_s)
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
    assert_eq!(connection.send_value(&mut output, &context), Sent::Part);
    connection.wants_writable = true;
    (connection, client)
}

#[test]
fn a_client_that_sends_requests_but_reads_no_large_value_exceeds_its_time() {
    let server = TestServer::new(Config::default());
    let (mut connection, _client) = blocked(&server);
    let spare_memory = SpareMemory::new(None);
    server.advance(WRITE_TIMEOUT_S - 1);
    let context = server.context();
    assert_eq!(
        connection.timeout(context.now.uptime_s, 0, &spare_memory),
        None
    );
    // The worker tries again every second while the client is sending.
    connection.writable = true;
    assert_eq!(connection.send_pending(&context), Sent::All);
    assert_eq!(connection.send_value(&mut Vec::new(), &context), Sent::Part);
    server.advance(1);
    let now_s = server.context().now.uptime_s;
    assert_eq!(
        connection.timeout(now_s, 0, &spare_memory),
        Some(TimeoutKind::Output)
    );
    connection.session.close(&server.context());
}

#[test]
fn a_batch_is_refused_only_if_it_is_large_and_stalled_at_the_bound() {
    let server = TestServer::new(Config::default());
    let (mut connection, mut client) = blocked(&server);
    let spare_memory = Arc::new(SpareMemory::new(Some(0)));
    let bound = usize::try_from(spare_memory.queues_size_max()).unwrap();
    let now_s = server.context().now.uptime_s;
    let timeout_after =
        |connection: &Connection, seconds| connection.timeout(now_s + seconds, 0, &spare_memory);
    let mut send = |connection: &mut Connection, size| {
        client.write_all(&vec![b'k'; size]).unwrap();
        connection.readable = true;
        connection
            .queue_input(&mut vec![0; SCRATCH_SIZE], &spare_memory)
            .unwrap();
    };
    for _ in 0..4 {
        send(&mut connection, 64 << 10);
    }
    // Other connections fill the queues.
    spare_memory.count_queued(bound);
    send(&mut connection, 1);
    assert_eq!(connection.queued_size(), 256 << 10);
    assert_eq!(timeout_after(&connection, 10), None);

    spare_memory.count_dequeued(bound);
    send(&mut connection, 1);
    spare_memory.count_queued(bound);
    // The client has sent its whole batch.
    assert_eq!(timeout_after(&connection, 10), None);
    send(&mut connection, 1);
    assert_eq!(timeout_after(&connection, 2), None);
    assert_eq!(timeout_after(&connection, 3), Some(TimeoutKind::Batch));
    spare_memory.count_dequeued(bound);
    assert_eq!(timeout_after(&connection, 10), None);
    connection.session.close(&server.context());
}

#[test]
fn only_clients_in_a_tight_container_get_smaller_socket_buffers() {
    let server = TestServer::new(Config::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let buffers_after = |spare_size, request: &str| {
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut connection = accept(&server, listener.accept().unwrap().0.into());
        let spare_memory = SpareMemory::new(spare_size);
        connection.cap_output(&spare_memory);
        for input in ["", request] {
            connection
                .session
                .drive(&server.context(), None, input.as_bytes(), &mut Vec::new());
            if connection.awaits_input_cap {
                connection.cap_input(&spare_memory);
            }
        }
        let options = SockRef::from(&connection.stream);
        (
            options.recv_buffer_size().unwrap(),
            options.tcp_notsent_lowat().unwrap(),
        )
    };
    let on_host = buffers_after(None, "get k\r\n");
    assert_eq!(on_host.1, 0);
    assert_eq!(buffers_after(Some(1 << 30), "get k\r\n"), on_host);
    assert_eq!(buffers_after(Some(0), "get k\r\n"), (80 << 10, 16 << 10));
    assert_eq!(buffers_after(Some(0), "replicate 0\r\n"), on_host);
}
