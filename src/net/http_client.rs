//! HTTP/1.1 client for small JSON requests to an operator-run service such as etcd. It keeps one connection alive.

use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

use super::outgoing::{OutgoingStream, OutgoingTls, TlsTarget};
use crate::util::host_port;

const HEAD_SIZE_MAX: usize = 16 << 10;
const HEADER_COUNT_MAX: usize = 64;

pub(crate) struct HttpClient {
    tls: OutgoingTls,
    response_size_max: usize,
    /// Base URL and connection of the last request.
    open: Option<(String, OutgoingStream)>,
}

#[derive(Debug, Eq, PartialEq)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) body: Vec<u8>,
}

impl HttpClient {
    pub(crate) const fn new(tls: OutgoingTls, response_size_max: usize) -> Self {
        Self {
            tls,
            response_size_max,
            open: None,
        }
    }

    pub(crate) const fn tls(&self) -> &OutgoingTls {
        &self.tls
    }

    /// Posts JSON. `url` is `http://HOST:PORT` or `https://HOST:PORT`, with or without the port. The timeout covers
    /// the request and its response.
    pub(crate) fn post(
        &mut self,
        url: &str,
        path: &str,
        authorization: Option<&str>,
        json: &str,
        timeout: Duration,
    ) -> io::Result<HttpResponse> {
        let until = Instant::now() + timeout;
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
        connection.set_deadline(until);
        let (response, stays_open) =
            exchange(&mut connection, request.as_bytes(), self.response_size_max)?;
        if stays_open {
            self.open = Some((url.to_owned(), connection));
        }
        Ok(response)
    }

    fn connect(&self, url: &str, until: Instant) -> io::Result<OutgoingStream> {
        let (scheme, at) = url.split_once("://").unwrap_or_default();
        let tls = scheme == "https";
        let port = if tls { 443 } else { 80 };
        let (host, own_port) = host_port::split(at)
            .map_err(|expected| io::Error::other(format!("expected {expected}")))?;
        let tls = tls.then_some(TlsTarget {
            config: &self.tls,
            name: host,
        });
        OutgoingStream::connect(host, own_port.unwrap_or(port), tls, until)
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
    stream: &mut OutgoingStream,
    request: &[u8],
    size_max: usize,
) -> io::Result<(HttpResponse, bool)> {
    stream.send(request)?;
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
    /// Bytes that have been read but not consumed yet.
    bytes: Vec<u8>,
    size_max: usize,
}

fn malformed() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the answer is not HTTP")
}

impl<R: Read> Input<'_, R> {
    /// Reads once. Returns the number of bytes read, which is 0 at the end of the stream.
    fn read_more(&mut self) -> io::Result<usize> {
        let mut block = [0; 4096];
        let size = self.from.read(&mut block)?;
        self.size_max = self
            .size_max
            .checked_sub(size)
            .ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "the answer is too large"))?;
        self.bytes.extend_from_slice(&block[..size]);
        Ok(size)
    }

    fn read_more_or_fail(&mut self) -> io::Result<()> {
        let closed = || io::Error::new(ErrorKind::UnexpectedEof, "the connection was closed");
        match self.read_more()? {
            0 => Err(closed()),
            _ => Ok(()),
        }
    }

    /// Parses the response head. Returns the status, how the body ends, and whether the connection stays open.
    fn head(&mut self) -> io::Result<(u16, Body, bool)> {
        loop {
            let mut headers = [httparse::EMPTY_HEADER; HEADER_COUNT_MAX];
            let mut head = httparse::Response::new(&mut headers);
            let parsed = head.parse(&self.bytes).map_err(|_| malformed())?;
            let httparse::Status::Complete(size) = parsed else {
                self.read_more_or_fail()?;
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
            // Skip interim responses, such as 100 Continue.
            if status >= 200 {
                return Ok((status, end, stays_open));
            }
        }
    }

    fn take(&mut self, size: usize) -> io::Result<Vec<u8>> {
        while self.bytes.len() < size {
            self.read_more_or_fail()?;
        }
        let rest = self.bytes.split_off(size);
        Ok(std::mem::replace(&mut self.bytes, rest))
    }

    fn chunks(&mut self) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let size = httparse::parse_chunk_size(&self.bytes).map_err(|_| malformed())?;
            let httparse::Status::Complete((begin, size)) = size else {
                self.read_more_or_fail()?;
                continue;
            };
            self.bytes.drain(..begin);
            let size = usize::try_from(size).map_err(|_| malformed())?;
            body.extend(self.take(size)?);
            let end = self.take(2)?;
            if size == 0 {
                if end != b"\r\n" {
                    // HTTP trailers follow, which are not parsed. Put the bytes back: a connection with unconsumed
                    // input is not reused.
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
        while self.read_more()? > 0 {}
        Ok(std::mem::take(&mut self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;
    use std::thread;

    use super::super::outgoing::tls_config;
    use super::*;

    const OK: &str = "HTTP/1.1 200 OK\r\n";

    /// Starts a server and returns its URL. Each element of `connections` lists the responses for one connection, which
    /// the server sends one per request before it closes that connection.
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

    const TIMEOUT: Duration = Duration::from_mins(1);

    fn client() -> HttpClient {
        HttpClient::new(tls_config(Vec::new(), None).unwrap(), 100)
    }

    #[test]
    fn bodies_end_by_size_by_chunk_or_by_the_end_of_the_connection() {
        let answers = [
            format!("{OK}Content-Length: 5\r\n\r\nhello"),
            format!("{OK}Transfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n"),
            format!("HTTP/1.1 100 Continue\r\n\r\n{OK}\r\nhello"),
        ];
        // The first three responses share a connection. The third has no length, so it ends by closing the connection,
        // and the fourth request must reconnect.
        let url = serve(vec![answers.to_vec(), vec![answers[0].clone()]]);
        let mut client = client();
        for _ in 0..4 {
            let response = client
                .post(&url, "/", Some("token"), "{}", TIMEOUT)
                .unwrap();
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
            let error = client().post(&url, "/", None, "{}", TIMEOUT).unwrap_err();
            assert_eq!(error.kind(), kind, "{error}");
        }
        // Accepts connections, and never answers.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", silent.local_addr().unwrap());
        let error = client()
            .post(&url, "/", None, "{}", Duration::from_millis(50))
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }
}
