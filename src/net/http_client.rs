//! HTTP/1.1 client for small JSON requests to a service of the operator, such as etcd. One connection stays open.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, Stream};

use crate::host_port;
use crate::trusted_certificates::{Certificates, client_config};

const HEAD_SIZE_MAX: usize = 16 << 10;
const HEADER_COUNT_MAX: usize = 64;

pub(crate) struct HttpClient {
    tls: Arc<ClientConfig>,
    /// Time for a request and its response.
    request_max: Duration,
    response_size_max: usize,
    /// Base URL and connection of the last request.
    open: Option<(String, HttpConnection)>,
}

/// Certificates of a PEM text. Empty if there is none.
pub(crate) fn certificates(pem: &[u8]) -> Certificates {
    CertificateDer::pem_slice_iter(pem).flatten().collect()
}

/// TLS with services whose certificates are of these authorities. `own` is the certificate of this client, and its key
/// as a PEM text. The error is about the key.
pub(crate) fn tls_config(
    authorities: Certificates,
    own: Option<(Certificates, &[u8])>,
) -> Result<Arc<ClientConfig>, String> {
    let read = |(chain, key)| {
        let key = PrivateKeyDer::from_pem_slice(key);
        let key = key.map_err(|_| "no private key in PEM format without a passphrase")?;
        Ok::<_, &str>((chain, key))
    };
    client_config(authorities, own.map(read).transpose()?)
        .map_err(|error| format!("it does not fit the certificate: {error}"))
}

/// True if a service has closed the connection. It checks a client certificate after the handshake, so that can be its
/// refusal: an alert or any other end, by chance.
pub(crate) fn is_closed_by_service(error: &io::Error) -> bool {
    let tls_error = error.get_ref().and_then(|cause| cause.downcast_ref());
    match tls_error {
        Some(error) => matches!(error, rustls::Error::AlertReceived(_)),
        None => matches!(
            error.kind(),
            ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof
        ),
    }
}

#[derive(Debug, Eq, PartialEq)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) body: Vec<u8>,
}

impl HttpClient {
    pub(crate) const fn new(
        tls: Arc<ClientConfig>,
        request_max: Duration,
        response_size_max: usize,
    ) -> Self {
        Self {
            tls,
            request_max,
            response_size_max,
            open: None,
        }
    }

    /// Posts JSON. `url` is `http://HOST:PORT` or `https://HOST:PORT`, with or without the port.
    pub(crate) fn post(
        &mut self,
        url: &str,
        path: &str,
        authorization: Option<&str>,
        json: &str,
    ) -> io::Result<HttpResponse> {
        let until = Instant::now() + self.request_max;
        let open = self.open.take();
        let open = open.filter(|(to, connection)| to == url && connection.is_idle());
        let mut connection = match open {
            Some((_, connection)) => connection,
            None => self.connect(url, until)?,
        };
        let (_, host) = url.split_once("://").unwrap_or_default();
        let mut request = format!(
            "POST {path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n",
            json.len()
        );
        if let Some(authorization) = authorization {
            if authorization.contains(char::is_control) {
                return Err(io::Error::other("the token has control characters"));
            }
            request += &format!("Authorization: {authorization}\r\n");
        }
        request = request + "\r\n" + json;
        connection.socket.until = until;
        let (response, stays_open) =
            connection.exchange(request.as_bytes(), self.response_size_max)?;
        if stays_open {
            self.open = Some((url.to_owned(), connection));
        }
        Ok(response)
    }

    fn connect(&self, url: &str, until: Instant) -> io::Result<HttpConnection> {
        let (scheme, at) = url.split_once("://").unwrap_or_default();
        let tls = scheme == "https";
        let port = if tls { 443 } else { 80 };
        let (host, own_port) = host_port::split(at)
            .map_err(|expected| io::Error::other(format!("expected {expected}")))?;
        let port = own_port.unwrap_or(port);
        let socket = connect_any(&resolve(host, port, until)?, until)?;
        socket.set_nodelay(true)?;
        let mut session = None;
        if tls {
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            let new = ClientConnection::new(Arc::clone(&self.tls), name);
            session = Some(new.map_err(io::Error::other)?);
        }
        Ok(HttpConnection {
            socket: TimedSocket { socket, until },
            session,
        })
    }
}

/// Connects to the first address that answers. Each gets a fair part of the time, so that a dead one does not hide the
/// others.
fn connect_any(addresses: &[SocketAddr], until: Instant) -> io::Result<TcpStream> {
    let mut error = io::Error::new(ErrorKind::NotFound, "the host has no address");
    for (left, address) in (1..=addresses.len()).rev().zip(addresses) {
        let part = remaining(until)? / u32::try_from(left).unwrap_or(u32::MAX);
        match TcpStream::connect_timeout(address, part.max(Duration::from_millis(1))) {
            Ok(socket) => return Ok(socket),
            Err(cause) => error = cause,
        }
    }
    Err(error)
}

fn remaining(until: Instant) -> io::Result<Duration> {
    let left = until.saturating_duration_since(Instant::now());
    (!left.is_zero())
        .then_some(left)
        .ok_or_else(|| io::Error::new(ErrorKind::TimedOut, "no answer in time"))
}

/// The resolver of the system has no limit of time, so it runs on a thread of its own.
fn resolve(host: &str, port: u16, until: Instant) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let (sender, found) = mpsc::channel();
    let host = host.to_owned();
    thread::Builder::new()
        .name("larder-resolve".to_owned())
        .spawn(move || {
            let found = (host.as_str(), port).to_socket_addrs();
            // The request may have ended.
            let _ = sender.send(found.map(Iterator::collect));
        })?;
    found.recv_timeout(remaining(until)?).unwrap_or_else(|_| {
        Err(io::Error::new(
            ErrorKind::TimedOut,
            "the name was not resolved in time",
        ))
    })
}

struct HttpConnection {
    socket: TimedSocket,
    /// `None` without TLS.
    session: Option<ClientConnection>,
}

impl HttpConnection {
    /// False if the server has closed the connection, or has sent something without a request.
    fn is_idle(&self) -> bool {
        let socket = &self.socket.socket;
        let has_none = |error: io::Error| error.kind() == ErrorKind::WouldBlock;
        socket.set_nonblocking(true).is_ok()
            && socket.peek(&mut [0]).is_err_and(has_none)
            && socket.set_nonblocking(false).is_ok()
    }

    fn exchange(&mut self, request: &[u8], size_max: usize) -> io::Result<(HttpResponse, bool)> {
        match &mut self.session {
            None => exchange(&mut self.socket, request, size_max),
            Some(session) => {
                let mut stream = Stream::new(session, &mut self.socket);
                exchange(&mut stream, request, size_max)
            }
        }
    }
}

/// A blocking socket whose operations end at one time.
struct TimedSocket {
    socket: TcpStream,
    until: Instant,
}

impl Read for TimedSocket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.socket.set_read_timeout(Some(remaining(self.until)?))?;
        self.socket.read(into).map_err(in_time)
    }
}

impl Write for TimedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket
            .set_write_timeout(Some(remaining(self.until)?))?;
        self.socket.write(bytes).map_err(in_time)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A timeout of the socket, which the system reports as `WouldBlock`.
fn in_time(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::WouldBlock => io::Error::new(ErrorKind::TimedOut, "no answer in time"),
        _ => error,
    }
}

/// How the body of a response ends.
enum Body {
    Size(usize),
    Chunks,
    Close,
}

/// Sends a request. Returns the response, and whether the connection can be used again.
fn exchange(
    stream: &mut (impl Read + Write),
    request: &[u8],
    size_max: usize,
) -> io::Result<(HttpResponse, bool)> {
    stream.write_all(request)?;
    stream.flush()?;
    let mut input = Input {
        from: stream,
        bytes: Vec::new(),
        size_max: HEAD_SIZE_MAX + size_max,
    };
    let (status, end, stays_open) = input.head()?;
    let body = match end {
        Body::Size(size) => input.take(size)?,
        Body::Chunks => input.chunks()?,
        Body::Close => input.rest()?,
    };
    let stays_open = stays_open && input.bytes.is_empty();
    Ok((HttpResponse { status, body }, stays_open))
}

struct Input<'a, R> {
    from: &'a mut R,
    /// Read, but not used yet.
    bytes: Vec<u8>,
    size_max: usize,
}

fn malformed() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the answer is not HTTP")
}

impl<R: Read> Input<'_, R> {
    /// False at the end of the connection.
    fn read_more(&mut self) -> io::Result<bool> {
        let mut block = [0; 4096];
        let size = self.from.read(&mut block)?;
        self.size_max = self
            .size_max
            .checked_sub(size)
            .ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "the answer is too large"))?;
        self.bytes.extend_from_slice(&block[..size]);
        Ok(size > 0)
    }

    fn must_read_more(&mut self) -> io::Result<()> {
        let closed = || io::Error::new(ErrorKind::UnexpectedEof, "the connection was closed");
        self.read_more()?.then_some(()).ok_or_else(closed)
    }

    /// Status, end of the body, and whether the connection stays open.
    fn head(&mut self) -> io::Result<(u16, Body, bool)> {
        loop {
            let mut headers = [httparse::EMPTY_HEADER; HEADER_COUNT_MAX];
            let mut head = httparse::Response::new(&mut headers);
            let parsed = head.parse(&self.bytes).map_err(|_| malformed())?;
            let httparse::Status::Complete(size) = parsed else {
                self.must_read_more()?;
                continue;
            };
            let status = head.code.unwrap_or_default();
            let value = |name: &str| {
                let header = head
                    .headers
                    .iter()
                    .find(|header| header.name.eq_ignore_ascii_case(name));
                header.and_then(|header| str::from_utf8(header.value).ok())
            };
            let is = |name, wanted: &str| {
                value(name).is_some_and(|value| value.trim().eq_ignore_ascii_case(wanted))
            };
            let end = if is("Transfer-Encoding", "chunked") {
                Body::Chunks
            } else if let Some(size) = value("Content-Length") {
                Body::Size(size.trim().parse().map_err(|_| malformed())?)
            } else {
                Body::Close
            };
            let stays_open = head.version == Some(1) && !is("Connection", "close");
            self.bytes.drain(..size);
            // Interim responses, such as 100.
            if status >= 200 {
                return Ok((status, end, stays_open));
            }
        }
    }

    fn take(&mut self, size: usize) -> io::Result<Vec<u8>> {
        while self.bytes.len() < size {
            self.must_read_more()?;
        }
        let rest = self.bytes.split_off(size);
        Ok(std::mem::replace(&mut self.bytes, rest))
    }

    fn chunks(&mut self) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let size = httparse::parse_chunk_size(&self.bytes).map_err(|_| malformed())?;
            let httparse::Status::Complete((begin, size)) = size else {
                self.must_read_more()?;
                continue;
            };
            self.bytes.drain(..begin);
            let size = usize::try_from(size).map_err(|_| malformed())?;
            body.extend(self.take(size)?);
            let end = self.take(2)?;
            if size == 0 {
                if end != b"\r\n" {
                    // Trailers. What remains here ends the connection.
                    self.bytes.extend(end);
                }
                return Ok(body);
            }
            if end != b"\r\n" {
                return Err(malformed());
            }
        }
    }

    fn rest(&mut self) -> io::Result<Vec<u8>> {
        while self.read_more()? {}
        Ok(std::mem::take(&mut self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const OK: &str = "HTTP/1.1 200 OK\r\n";

    /// A server with one connection for each element. It answers a request with each text, then closes.
    fn serve(connections: Vec<Vec<String>>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        thread::spawn(move || {
            for answers in connections {
                let (mut socket, _) = listener.accept().unwrap();
                for answer in answers {
                    let mut request = Vec::new();
                    while !request.ends_with(b"{}") {
                        let mut byte = [0];
                        socket.read_exact(&mut byte).unwrap();
                        request.push(byte[0]);
                    }
                    // In two pieces, so that the client has to wait.
                    let (begin, end) = answer.split_at(answer.len() / 2);
                    for part in [begin, end] {
                        socket.write_all(part.as_bytes()).unwrap();
                        socket.flush().unwrap();
                    }
                }
            }
        });
        url
    }

    fn client(request_max: Duration) -> HttpClient {
        HttpClient::new(tls_config(Vec::new(), None).unwrap(), request_max, 100)
    }

    #[test]
    fn an_address_that_does_not_answer_leaves_time_for_the_next_one() {
        // The queue of a listener that accepts nothing is soon full, and then it ignores clients.
        let silent =
            socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        silent
            .bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())
            .unwrap();
        silent.listen(0).unwrap();
        let dead = silent.local_addr().unwrap().as_socket().unwrap();
        let short = Duration::from_millis(200);
        let mut queue = Vec::new();
        while let Ok(client) = TcpStream::connect_timeout(&dead, short) {
            queue.push(client);
        }
        let good = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let good = good.local_addr().map(|address| (address, good)).unwrap();
        let found = connect_any(&[dead, good.0], Instant::now() + Duration::from_secs(3));
        assert_eq!(found.unwrap().peer_addr().unwrap(), good.0);
    }

    #[test]
    fn bodies_end_by_size_by_chunk_or_by_the_end_of_the_connection() {
        let answers = [
            format!("{OK}Content-Length: 5\r\n\r\nhello"),
            format!("{OK}Transfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n"),
            format!("HTTP/1.1 100 Continue\r\n\r\n{OK}\r\nhello"),
        ];
        // All on one connection, and the last one ends it.
        let url = serve(vec![answers.to_vec(), vec![answers[0].clone()]]);
        let mut client = client(Duration::from_secs(60));
        for _ in 0..4 {
            let response = client.post(&url, "/", Some("token"), "{}").unwrap();
            assert_eq!(response.status, 200);
            assert_eq!(response.body, b"hello");
        }
    }

    #[test]
    fn wrong_large_and_missing_answers_are_errors() {
        let large = "x".repeat(HEAD_SIZE_MAX + 5000);
        for (answer, kind) in [
            ("no HTTP\r\n\r\n".to_owned(), ErrorKind::InvalidData),
            (format!("{OK}\r\n{large}"), ErrorKind::InvalidData),
            (
                format!("{OK}Content-Length: 9\r\n\r\nshort"),
                ErrorKind::UnexpectedEof,
            ),
        ] {
            let url = serve(vec![vec![answer]]);
            let error = client(Duration::from_secs(60))
                .post(&url, "/", None, "{}")
                .unwrap_err();
            assert_eq!(error.kind(), kind, "{error}");
        }
        // Accepts connections, and never answers.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", silent.local_addr().unwrap());
        let error = client(Duration::from_millis(50))
            .post(&url, "/", None, "{}")
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }
}
