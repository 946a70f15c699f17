//! A client that sends and expects exact bytes.
//!
//! Every wait has a timeout, and failures print expected and received bytes.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use super::process::{test_timeout, wait_until};

pub(crate) struct Client {
    stream: Stream,
    /// Received bytes that were not read yet.
    received: Vec<u8>,
    ended: bool,
}

enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Stream {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.read(buffer),
            Self::Unix(stream) => stream.read(buffer),
        }
    }

    fn write_all(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.write_all(bytes),
            Self::Unix(stream) => stream.write_all(bytes),
        }
    }

    fn set_read_timeout(&self, wait: Duration) -> std::io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.set_read_timeout(Some(wait)),
            Self::Unix(stream) => stream.set_read_timeout(Some(wait)),
        }
    }
}

impl Client {
    pub(crate) fn tcp(address: SocketAddr) -> Self {
        Self::try_tcp(address).expect("a listener")
    }

    pub(crate) fn try_tcp(address: SocketAddr) -> std::io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, test_timeout())?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(test_timeout()))?;
        Ok(Self::over(Stream::Tcp(stream)))
    }

    pub(crate) fn unix(path: &Path) -> Self {
        // The file exists shortly before the socket listens.
        let mut stream = None;
        wait_until(|| {
            stream = UnixStream::connect(path).ok();
            stream.is_some()
        });
        let stream = stream.expect("a listener");
        stream
            .set_write_timeout(Some(test_timeout()))
            .expect("a timeout");
        Self::over(Stream::Unix(stream))
    }

    fn over(stream: Stream) -> Self {
        Self {
            stream,
            received: Vec::new(),
            ended: false,
        }
    }

    /// The same connection, for sending from another thread.
    pub(crate) fn second(&self) -> Self {
        let stream = match &self.stream {
            Stream::Tcp(stream) => stream.try_clone().map(Stream::Tcp),
            Stream::Unix(stream) => stream.try_clone().map(Stream::Unix),
        };
        Self::over(stream.expect("a descriptor"))
    }

    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).expect("a peer");
    }

    /// Returns false if the server closed the connection.
    pub(crate) fn try_send(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        self.stream.write_all(bytes.as_ref()).is_ok()
    }

    /// Closes the sending direction only.
    pub(crate) fn finish_sending(&mut self) {
        let done = match &self.stream {
            Stream::Tcp(stream) => stream.shutdown(std::net::Shutdown::Write),
            Stream::Unix(stream) => stream.shutdown(std::net::Shutdown::Write),
        };
        done.expect("a peer");
    }

    /// The next `count` bytes, or fewer at the end of the connection or after the timeout.
    pub(crate) fn take(&mut self, count: usize) -> Vec<u8> {
        self.fill_until(|received| received.len() >= count);
        let count = count.min(self.received.len());
        self.take_received(count)
    }

    /// Copies the bytes at once. Collecting them one by one is slow without optimization.
    fn take_received(&mut self, count: usize) -> Vec<u8> {
        let taken = self.received[..count].to_vec();
        self.received.drain(..count);
        taken
    }

    #[track_caller]
    pub(crate) fn expect(&mut self, bytes: impl AsRef<[u8]>) {
        let bytes = bytes.as_ref();
        let got = self.take(bytes.len());
        assert!(
            got == bytes,
            "expected {:?}\n     got {:?}",
            show(bytes),
            show(&got)
        );
    }

    #[track_caller]
    pub(crate) fn ask(&mut self, request: impl AsRef<[u8]>, answer: impl AsRef<[u8]>) {
        self.send(request);
        self.expect(answer);
    }

    /// Like [`Self::ask`] for many requests, in short pipelines that save most round trips. Either the requests or the
    /// replies must be small, so that the socket buffers cannot fill up in both directions.
    #[track_caller]
    pub(crate) fn ask_all(&mut self, exchanges: impl Iterator<Item = (String, String)>) {
        let mut exchanges = exchanges.peekable();
        while exchanges.peek().is_some() {
            let (requests, replies): (String, Vec<String>) = exchanges.by_ref().take(50).unzip();
            self.send(requests);
            for reply in replies {
                self.expect(reply);
            }
        }
    }

    /// The next line without its line end. At the end of the connection it may be incomplete.
    pub(crate) fn line(&mut self) -> String {
        let line = self.take_line();
        let text = String::from_utf8_lossy(&line);
        text.trim_end_matches(['\r', '\n']).to_owned()
    }

    /// The next line with its line end. At the end of the connection it may be incomplete.
    pub(crate) fn take_line(&mut self) -> Vec<u8> {
        self.fill_until(|received| received.contains(&b'\n'));
        match self.received.iter().position(|&byte| byte == b'\n') {
            Some(at) => self.take_received(at + 1),
            None => std::mem::take(&mut self.received),
        }
    }

    /// Sends one line and returns the reply of one line.
    pub(crate) fn command(&mut self, line: &str) -> String {
        self.send(format!("{line}\r\n"));
        self.line()
    }

    /// Sends one line and returns the lines of the reply before `END`.
    #[track_caller]
    pub(crate) fn list(&mut self, line: &str) -> Vec<String> {
        self.send(format!("{line}\r\n"));
        let mut lines = Vec::new();
        loop {
            let next = self.line();
            if next == "END" {
                return lines;
            }
            let broken = next.is_empty() || next.contains("ERROR");
            assert!(!broken, "{line}: {next:?} after {lines:?}");
            lines.push(next);
        }
    }

    /// The version and the nodes of `config get cluster`. `None` if the connection was closed.
    pub(crate) fn node_list(&mut self) -> Option<(u32, String)> {
        if !self.try_send("config get cluster\r\n") {
            return None;
        }
        let [head, version, nodes, _, end] = [(); 5].map(|()| self.line());
        let is_list = head.starts_with("CONFIG cluster 0 ") && end == "END";
        is_list.then(|| (version.parse().expect("a version"), nodes))
    }

    /// One value of a `stats` report.
    pub(crate) fn find_stat(&mut self, report: &str, name: &str) -> Option<String> {
        let wanted = format!("STAT {name} ");
        self.list(report)
            .iter()
            .find_map(|line| line.strip_prefix(&wanted).map(str::to_owned))
    }

    /// Waits until `stats failures` has this count for a kind of failure.
    #[track_caller]
    pub(crate) fn await_failures(&mut self, kind: &str, count: u64) {
        let field = format!("kind:{kind}:count");
        let expected = Some(count.to_string());
        let is_counted = wait_until(|| self.find_stat("stats failures", &field) == expected);
        assert!(is_counted, "{:?}", self.list("stats failures"));
    }

    #[track_caller]
    pub(crate) fn stat(&mut self, name: &str) -> u64 {
        let text = self.find_stat("stats", name);
        let number = text.as_deref().and_then(|text| text.parse().ok());
        number.unwrap_or_else(|| panic!("stats: {name} is {text:?}"))
    }

    #[track_caller]
    pub(crate) fn await_stat(&mut self, name: &str, wanted: impl Fn(u64) -> bool) -> u64 {
        let start = Instant::now();
        loop {
            let value = self.stat(name);
            if wanted(value) {
                return value;
            }
            assert!(start.elapsed() < test_timeout(), "{name} stays {value}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Checks that the next reply belongs to the next request.
    #[track_caller]
    pub(crate) fn sync(&mut self) {
        self.send("mn\r\n");
        self.expect("MN\r\n");
    }

    /// Checks that the server closes the connection without sending more.
    #[track_caller]
    pub(crate) fn expect_close(&mut self) {
        let rest = self.rest();
        assert!(
            rest.is_empty(),
            "received before the end: {:?}",
            show(&rest)
        );
    }

    pub(crate) fn ended(&self) -> bool {
        self.ended
    }

    /// Reads up to the end of the connection.
    #[track_caller]
    pub(crate) fn rest(&mut self) -> Vec<u8> {
        self.fill_until(|_| false);
        assert!(self.ended, "the connection is still open");
        std::mem::take(&mut self.received)
    }

    /// Reads until no byte arrives for `quiet`, or the connection ends.
    pub(crate) fn drain(&mut self, quiet: Duration) -> Vec<u8> {
        while !self.ended && self.read_once(quiet) {}
        std::mem::take(&mut self.received)
    }

    /// Reads until `enough`, the end of the connection, or the timeout.
    fn fill_until(&mut self, enough: impl Fn(&[u8]) -> bool) {
        let deadline = Instant::now() + test_timeout();
        while !self.ended && !enough(&self.received) {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() || !self.read_once(left) {
                return;
            }
        }
    }

    /// One read. Returns false after the timeout.
    fn read_once(&mut self, wait: Duration) -> bool {
        let wait = wait.max(Duration::from_millis(1));
        self.stream.set_read_timeout(wait).expect("a timeout");
        let mut buffer = vec![0; 64 << 10];
        match self.stream.read(&mut buffer) {
            Ok(0) => self.ended = true,
            Ok(count) => self.received.extend_from_slice(&buffer[..count]),
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut => return false,
                ErrorKind::Interrupted => {}
                _ => self.ended = true,
            },
        }
        true
    }
}

/// Escaped and truncated, for failure messages.
pub(crate) fn show(bytes: &[u8]) -> String {
    const SHOWN_MAX: usize = 400;
    let shown = &bytes[..bytes.len().min(SHOWN_MAX)];
    let more = if bytes.len() > SHOWN_MAX {
        format!(" ... ({} bytes)", bytes.len())
    } else {
        String::new()
    };
    format!("{}{more}", shown.escape_ascii())
}
