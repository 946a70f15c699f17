//! TLS over a non-blocking socket. It keeps reading while a write is blocked, as a client with a long pipeline must.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::{ClientConfig, ClientConnection};

pub(super) struct TlsStream {
    session: ClientConnection,
    socket: TcpStream,
}

impl TlsStream {
    pub(super) fn new(config: &Arc<ClientConfig>, socket: TcpStream) -> io::Result<Self> {
        let name = socket.peer_addr()?.ip().into();
        let session = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
        Ok(Self { session, socket })
    }

    /// Sends as many of the buffered records as the socket takes.
    fn send_records(&mut self) -> io::Result<()> {
        match self.flush() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
            result => result,
        }
    }
}

impl Read for TlsStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.send_records()?;
        while self.session.wants_read() && self.session.read_tls(&mut self.socket)? > 0 {
            self.session
                .process_new_packets()
                .map_err(io::Error::other)?;
        }
        self.session.reader().read(buffer)
    }
}

impl Write for TlsStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let size = self.session.writer().write(bytes)?;
        self.send_records()?;
        match size {
            0 => Err(ErrorKind::WouldBlock.into()),
            size => Ok(size),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.session.wants_write() {
            self.session.write_tls(&mut self.socket)?;
        }
        Ok(())
    }
}
