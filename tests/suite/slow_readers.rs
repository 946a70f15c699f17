//! The write timeout spares a client that keeps reading, however little the kernel reports of that.

use std::io::{Read, Write};
use std::net::TcpStream;

use socket2::{Domain, Socket, Type};

use crate::support::process::{test_timeout, wait_until};
use crate::support::values::incompressible;
use crate::support::{Client, Server};

const VALUE_SIZE: usize = 500_000;

/// Far more than the buffers of a socket hold.
const REPLY_COUNT: usize = 80;

/// Enough to open TCP's window, and far less than the third of the send buffer that makes a socket writable.
const BYTES_PER_TEN_S: usize = 64 << 10;

struct Site {
    server: Server,
    /// It moves the server's clock, which otherwise stands still.
    witness: Client,
}

impl Site {
    fn start(memory: &str, value_count: usize) -> Self {
        let server = Server::start(&["-t1", "-m", memory]);
        let mut witness = server.connect();
        witness.ask("debugtime p\r\n", "OK\r\n");
        let value = incompressible(VALUE_SIZE);
        for number in 0..value_count {
            let request = format!("ms k{number} {VALUE_SIZE}\r\n{value}\r\n");
            witness.ask(request, "HD\r\n");
        }
        Self { server, witness }
    }

    /// Requests a value many times, and waits until the server is blocked.
    fn reader(&mut self, number: usize) -> TcpStream {
        let address = self.server.address();
        let socket =
            Socket::new(Domain::for_address(address), Type::STREAM, None).expect("a socket");
        socket.set_recv_buffer_size(16 << 10).expect("an option");
        socket
            .set_read_timeout(Some(test_timeout()))
            .expect("an option");
        socket.connect(&address.into()).expect("a listener");
        let mut reader = TcpStream::from(socket);
        let requests = format!("mg k{number} v\r\n").repeat(REPLY_COUNT) + "quit\r\n";
        reader.write_all(requests.as_bytes()).expect("a peer");
        reader.peek(&mut [0]).expect("a reply");
        assert!(wait_until(|| self.blocked_count() > number));
        reader
    }

    fn blocked_count(&mut self) -> usize {
        let connections = self.witness.list("stats conns");
        format!("{connections:?}").matches("conn_mwrite").count()
    }

    fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.witness.ask("debugtime +1\r\n", "OK\r\n");
            // The worker checks its timeouts in one iteration, and writes in the next.
            self.witness.sync();
            self.witness.sync();
        }
    }

    /// Lets the readers read slowly for two minutes. Returns the number of bytes that each has read.
    fn read_slowly(&mut self, readers: &mut [TcpStream]) -> usize {
        for _ in 0..12 {
            for reader in &mut *readers {
                // The server may have closed the connection.
                let _ = reader.read_exact(&mut vec![0; BYTES_PER_TEN_S]);
            }
            self.pass(10);
        }
        12 * BYTES_PER_TEN_S
    }

    fn closed_count(&mut self) -> u64 {
        let count = self.witness.find_stat("stats larder", "slow_client_closed");
        count.expect("a counter").parse().expect("a number")
    }
}

#[test]
fn a_slow_reader_gets_all_replies() {
    let mut site = Site::start("64", 1);
    let mut readers = [site.reader(0)];
    let size = site.read_slowly(&mut readers);
    assert_eq!(site.closed_count(), 0);
    let rest = readers[0].read_to_end(&mut Vec::new()).expect("the rest");
    assert_eq!(
        size + rest,
        REPLY_COUNT * (VALUE_SIZE + "VA 500000\r\n\r\n".len())
    );
}

#[test]
fn a_client_that_reads_nothing_is_closed() {
    let mut site = Site::start("64", 1);
    let _reader = site.reader(0);
    site.pass(59);
    assert_eq!(site.closed_count(), 0);
    // The kernel may take a while to move the first bytes, which counts as progress.
    site.pass(120);
    assert_eq!(site.closed_count(), 1);
}

#[test]
fn slow_readers_cannot_pin_the_cache() {
    const COUNT: usize = 12;
    let mut site = Site::start("8", COUNT);
    let mut readers: Vec<_> = (0..COUNT).map(|number| site.reader(number)).collect();
    site.read_slowly(&mut readers);
    assert!(site.blocked_count() * VALUE_SIZE <= 4 << 20);
}
