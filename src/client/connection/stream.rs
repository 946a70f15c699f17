//! Connected sockets: TCP, TLS or unix.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use socket2::Socket;

use super::address::Address;
use super::tls::{ClientTls, ClientTlsStream};
use crate::client::{ClientError, ClientResult};

pub(in crate::client) struct ClientStream {
    /// Only for socket options and polling. Data must go through `read` and `write`, which apply TLS.
    pub(crate) socket: Socket,
    tls: Option<Box<ClientTlsStream>>,
}

impl ClientStream {
    /// Connects to the first address of the host that answers. The timeout also limits every later read and write.
    pub(crate) fn open(
        address: &Address,
        timeout: Duration,
        tls: Option<&ClientTls>,
    ) -> ClientResult<Self> {
        if tls.is_some() && matches!(address, Address::Unix(_)) {
            return Err(ClientError::usage(
                "TLS works only over TCP, not over a unix socket",
            ));
        }
        Self::connect(address, timeout, tls).map_err(|cause| ClientError::Connect {
            server: address.to_string(),
            cause,
        })
    }

    fn connect(address: &Address, timeout: Duration, tls: Option<&ClientTls>) -> io::Result<Self> {
        let (mut socket, host) = match address {
            Address::Unix(path) => (Socket::from(UnixStream::connect(path)?), ""),
            Address::Tcp { host, port } => {
                let mut addresses = (host.as_str(), *port).to_socket_addrs()?;
                let mut connected = Err(io::Error::new(io::ErrorKind::NotFound, "no such host"));
                while connected.is_err()
                    && let Some(address) = addresses.next()
                {
                    connected = TcpStream::connect_timeout(&address, timeout);
                }
                let stream = connected?;
                stream.set_nodelay(true)?;
                (Socket::from(stream), host.as_str())
            }
        };
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        let tls = tls.map(|tls| tls.begin(host, &mut socket)).transpose()?;
        Ok(Self {
            socket,
            tls: tls.map(Box::new),
        })
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns true if the connection is neither encrypted nor local.
    pub(crate) fn is_exposed(&self) -> bool {
        let peer = self.socket.peer_addr().ok();
        let address = peer.and_then(|peer| peer.as_socket());
        self.tls.is_none() && address.is_some_and(|address| !address.ip().is_loopback())
    }
}

impl Read for ClientStream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match &mut self.tls {
            None => self.socket.read(into),
            Some(tls) => tls.read(&mut self.socket, into),
        }
    }
}

impl Write for ClientStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            None => self.socket.write(bytes),
            Some(tls) => tls.write(&mut self.socket, bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.tls {
            None => Ok(()),
            Some(tls) => tls.flush(&mut self.socket),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_hosts_with_ports_or_paths() {
        let tcp = |host: &str, port| {
            Ok(Address::Tcp {
                host: host.to_owned(),
                port,
            })
        };
        assert_eq!("localhost".parse(), tcp("localhost", 11211));
        assert_eq!("10.0.0.1:7".parse(), tcp("10.0.0.1", 7));
        assert_eq!("11299".parse(), tcp("127.0.0.1", 11299));
        assert_eq!("::1".parse(), tcp("::1", 11211));
        assert_eq!("[::1]".parse(), tcp("::1", 11211));
        assert_eq!("[::1]:7".parse(), tcp("::1", 7));
        assert_eq!(
            "/run/larder.sock".parse(),
            Ok(Address::Unix("/run/larder.sock".into()))
        );
        assert_eq!("./a".parse(), Ok(Address::Unix("./a".into())));
        for wrong in [
            "",
            ":1",
            "host:",
            "host:x",
            "host:65536",
            "[::1]x",
            "0",
            "65536",
        ] {
            assert!(wrong.parse::<Address>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn addresses_are_printed_as_they_are_parsed() {
        for text in ["localhost:1", "[::1]:7", "/run/larder.sock"] {
            let address: Address = text.parse().expect("an address");
            assert_eq!(address.to_string(), text);
        }
    }
}
