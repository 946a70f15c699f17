//! Tests of the policy, and of flights over a real socket.

use std::io::Read;
use std::net::{Ipv4Addr, TcpListener};

use socket2::{Domain, SockRef, Socket, Type};

use super::*;
use crate::net::socket::Sent;
use crate::net::zero_copy::{self, SendReport};
use crate::server::worker::connection::tests::accept;
use crate::session::testing::TestServer;

fn host(number: usize) -> IpAddr {
    Ipv4Addr::from_bits(0x0a00_0000 + u32::try_from(number).unwrap()).into()
}

#[test]
fn a_host_for_which_the_kernel_copies_is_tried_again_after_a_minute() {
    let mut policy = ZeroCopyPolicy::new(&Config::default());
    assert!(policy.allows(host(1), 100));
    assert!(policy.note_copy(host(1)));
    assert!(policy.allows(host(2), 100));
    assert!(!policy.allows(host(1), 100 + COPIED_MEMORY_S - 1));
    assert!(policy.allows(host(1), 100 + COPIED_MEMORY_S));
}

#[test]
fn the_list_of_such_hosts_is_bounded() {
    let mut policy = ZeroCopyPolicy::new(&Config::default());
    for number in 0..2 * COPIED_HOSTS_MAX {
        assert_eq!(policy.allows(host(number), 0), number < COPIED_HOSTS_MAX);
        policy.note_copy(host(number));
    }
    assert_eq!(policy.copied_hosts.len(), COPIED_HOSTS_MAX);
}

#[test]
fn loopback_is_never_tried() {
    let mut policy = ZeroCopyPolicy::new(&Config::default());
    for address in ["127.0.0.1", "127.3.2.1", "::1", "::ffff:127.0.0.1"] {
        assert!(!policy.allows(address.parse().unwrap(), 0), "{address}");
    }
}

/// What happens to a flight before its client has read the reply.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Kept,
    Dropped,
    /// The faults that the invariant rules out.
    ReleasedAtOnce,
    ReleasedAtClose,
}

/// Sends a value to a client that reads it only after its memory was offered to other items. Returns whether the client
/// has received any of their bytes.
fn leaks(ending: Ending) -> bool {
    let server = TestServer::new(Config {
        debug_zero_copy: 2,
        ..Config::default()
    });
    let context = server.context();
    let mut policy = ZeroCopyPolicy::new(context.shared.settings.at_startup());
    let store = |key: &str, filler: &str| {
        let request = format!("ms {key} 200000\r\n{}\r\n", filler.repeat(200_000));
        assert_eq!(server.client(1).send(request.as_bytes()), b"HD\r\n");
    };
    store("k", "v");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    client.set_recv_buffer_size(30_000).unwrap();
    client
        .connect(&listener.local_addr().unwrap().into())
        .unwrap();
    let socket = listener.accept().unwrap().0;
    SockRef::from(&socket)
        .set_send_buffer_size(200_000)
        .unwrap();
    let mut connection = accept(&server, socket.into());
    let mut output = Vec::new();
    connection
        .session
        .drive(&context, None, b"mg k v\r\n", &mut output);
    assert_eq!(
        connection.send_value(&mut output, &mut policy, &context),
        Sent::All
    );
    connection.collect_reports(&mut policy, &context);
    assert!(connection.has_flights() && !connection.can_be_kept());
    // Its numbers go on, so another process must not use them.
    assert!(!zero_copy::try_enable(&connection.stream));

    if let Ending::ReleasedAtOnce | Ending::ReleasedAtClose = ending {
        let forged = SendReport {
            first: 0,
            last: 0,
            was_copied: false,
        };
        let flights = connection.flights.as_mut().unwrap();
        flights.release(forged, &context.shared.store);
    }
    if let Ending::Dropped | Ending::ReleasedAtClose = ending {
        connection.session.close(&context);
        drop(connection);
    }
    assert_eq!(server.client(1).send(b"md k\r\n"), b"HD\r\n");
    (0..50).for_each(|number| store(&number.to_string(), "#"));
    client.set_recv_buffer_size(200_000).unwrap();
    let mut reply = vec![0; "VA 200000\r\n".len() + 200_002];
    (&client).read_exact(&mut reply).unwrap();
    reply.contains(&b'#')
}

#[test]
fn only_a_release_without_the_kernels_report_leaks() {
    assert!(!leaks(Ending::Kept));
    assert!(!leaks(Ending::Dropped));
    assert!(leaks(Ending::ReleasedAtOnce));
    assert!(leaks(Ending::ReleasedAtClose));
}
