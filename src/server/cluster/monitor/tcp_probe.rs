//! Tests whether something listens at an address, and whether its process runs. No probe sends any data.
//!
//! A probe of the kernel delays the last ACK of the TCP handshake, and resets the connection as soon as the SYN-ACK has
//! arrived. The peer's kernel therefore never queues it for `accept`: the probe needs no credentials or TLS, and
//! appears in no statistics or logs. In return, it cannot tell a hung process from a working one until its backlog is
//! full.
//!
//! A probe of the process completes the handshake, closes its own direction, and waits for the peer to close the other.
//! It needs no credentials either, but the peer counts it as a connection.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

/// Long enough for the kernel to send the SYN three times, so that a lost packet is not a failure.
const TIMEOUT: Duration = Duration::from_millis(3500);

/// What has to respond to a probe.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Responder {
    Kernel,
    Process,
}

/// The outcome of a probe, from the least to the most informative.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Probe {
    /// This host could not send the probe, for example for lack of file descriptors.
    NotSent,
    Unresolved,
    NoRoute,
    TimedOut,
    /// Replication gets no answer, although the node may accept connections.
    Unresponsive,
    Refused,
    /// The kernel has accepted the connection, but no process has closed it.
    Hung,
    Listening,
}

impl Probe {
    fn of(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Self::Refused,
            io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => Self::NoRoute,
            io::ErrorKind::TimedOut => Self::TimedOut,
            _ => Self::NotSent,
        }
    }

    pub(super) const fn failure(self) -> Option<&'static str> {
        match self {
            Self::NotSent | Self::Listening => None,
            Self::Unresolved => Some("its name does not resolve"),
            Self::NoRoute => Some("no route to host"),
            Self::TimedOut => Some("connection timed out"),
            Self::Unresponsive => Some("no answer to replication requests"),
            Self::Hung => Some("it accepts connections, but does not respond"),
            Self::Refused => Some("connection refused"),
        }
    }
}

/// Probes all addresses concurrently, and returns the outcomes in the same order.
pub(super) fn probe_all(addresses: &[(SocketAddr, Responder)]) -> Vec<Probe> {
    let mut outcomes = vec![Probe::TimedOut; addresses.len()];
    let mut pending = Vec::new();
    for (index, (address, _)) in addresses.iter().enumerate() {
        match begin(*address) {
            Ok(socket) => pending.push((index, socket)),
            Err(error) => outcomes[index] = Probe::of(&error),
        }
    }
    let deadline = Instant::now() + TIMEOUT;
    while !pending.is_empty() {
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout = Timespec::try_from(left).expect("the timeout is a few seconds");
        let polled = pending
            .iter()
            .map(|(index, socket)| match outcomes[*index] {
                Probe::Hung => PollFd::new(socket, PollFlags::IN),
                _ => PollFd::new(socket, PollFlags::OUT),
            });
        let mut polled: Vec<_> = polled.collect();
        match poll(&mut polled, Some(&timeout)) {
            Ok(0) => break,
            Ok(_) | Err(Errno::INTR) => {}
            Err(_) => return vec![Probe::NotSent; addresses.len()],
        }
        let ready: Vec<bool> = polled.iter().map(|it| !it.revents().is_empty()).collect();
        for position in (0..ready.len()).rev().filter(|position| ready[*position]) {
            let (index, socket) = pending.swap_remove(position);
            outcomes[index] = match socket.take_error() {
                // Even a reset or an error message shows that the process runs.
                _ if outcomes[index] == Probe::Hung => Probe::Listening,
                Ok(None) if addresses[index].1 == Responder::Process => {
                    // If this fails, the peer has reset the connection, which the next poll reports.
                    let _ = socket.shutdown(Shutdown::Write);
                    pending.push((index, socket));
                    Probe::Hung
                }
                Ok(None) => Probe::Listening,
                Ok(Some(error)) | Err(error) => Probe::of(&error),
            };
        }
    }
    outcomes
}

fn begin(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        None,
    )?;
    socket.set_tcp_quickack(false)?;
    socket.set_linger(Some(Duration::ZERO))?;
    match socket.connect(&address.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_probe_tells_open_from_closed_ports_and_is_not_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let open = listener.local_addr().unwrap();
        // A socket that is bound but does not listen reserves a closed port.
        let reserved = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        reserved
            .bind(&SocketAddr::new(open.ip(), 0).into())
            .unwrap();
        let closed = reserved.local_addr().unwrap().as_socket().unwrap();
        // The kernel completes the handshake if this thread is descheduled for 200 ms, so allow several attempts.
        let is_unnoticed = (0..5).any(|_| {
            assert_eq!(
                probe_all(&[closed, open].map(|address| (address, Responder::Kernel))),
                [Probe::Refused, Probe::Listening]
            );
            listener.accept().is_err()
        });
        assert!(is_unnoticed);
    }

    #[test]
    fn a_probe_of_the_process_succeeds_when_that_closes_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let process = std::thread::spawn(move || io::read_to_string(listener.accept().unwrap().0));
        assert_eq!(
            probe_all(&[(address, Responder::Process)]),
            [Probe::Listening]
        );
        assert_eq!(process.join().unwrap().unwrap(), "");
    }
}
