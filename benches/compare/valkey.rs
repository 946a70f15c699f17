//! Valkey, for the comparisons of memory per item and of moving a whole cache.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::client::BATCH_COUNT;
use crate::dataset::Items;
use crate::load::cores;
use crate::load::server::{Server, free_port};

const INFO_TIMEOUT: Duration = Duration::from_mins(5);

pub(crate) struct Valkey {
    pub(crate) server: Server,
    connection: BufReader<TcpStream>,
    output: Vec<u8>,
}

impl Valkey {
    /// The version number, or `None` if the program cannot be run.
    pub(crate) fn version(program: &Path) -> Option<String> {
        let output = Command::new(program).arg("--version").output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let mut words = text.split_whitespace();
        words.find_map(|word| Some(word.strip_prefix("v=")?.to_owned()))
    }

    /// Starts a server that evicts the least recently used keys and saves nothing.
    pub(crate) fn start(program: &Path, limit_mib: u32, on: &[usize]) -> io::Result<Self> {
        let limit = format!("{limit_mib}mb");
        let flags = [
            "--maxmemory",
            &limit,
            "--maxmemory-policy",
            "allkeys-lru",
            "--save",
            "",
        ];
        cores::with(on, || Self::start_with(program, &flags))
    }

    pub(crate) fn start_with(program: &Path, flags: &[&str]) -> io::Result<Self> {
        let port = free_port()?;
        let mut command = Command::new(program);
        command
            .args(["--bind", "127.0.0.1", "--port", &port.to_string()])
            .args(flags)
            .stdout(Stdio::null());
        let server = Server::spawn(&mut command, port)?;
        let stream = TcpStream::connect(server.address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        Ok(Self {
            server,
            connection: BufReader::new(stream),
            output: Vec::new(),
        })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.server.pid()
    }

    pub(crate) fn store(&mut self, items: &impl Items, mut numbers: Range<u64>) -> io::Result<()> {
        let mut key = Vec::new();
        while !numbers.is_empty() {
            let mut count = 0;
            for number in numbers.by_ref().take(BATCH_COUNT) {
                key.clear();
                items.write_key(number, &mut key);
                self.queue(&[b"SET", &key, items.value(number)])?;
                count += 1;
            }
            self.send()?;
            for _ in 0..count {
                let reply = self.line()?;
                if reply != "+OK" {
                    return Err(unexpected(&reply));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn item_count(&mut self) -> io::Result<u64> {
        self.queue(&[b"DBSIZE"])?;
        self.send()?;
        self.number(':')
    }

    pub(crate) fn has_evicted(&mut self) -> io::Result<bool> {
        Ok(self.info("evicted_keys")? != "0")
    }

    /// Waits until a field of `INFO` has this value.
    pub(crate) fn await_info(&mut self, field: &str, value: &str) -> io::Result<()> {
        let deadline = Instant::now() + INFO_TIMEOUT;
        while self.info(field)? != value {
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("Valkey's {field} is not {value}")));
            }
            thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    fn info(&mut self, field: &str) -> io::Result<String> {
        self.queue(&[b"INFO"])?;
        self.send()?;
        let size = self.number('$')?;
        let mut info = String::new();
        (&mut self.connection)
            .take(size + 2)
            .read_to_string(&mut info)?;
        let mut lines = info.lines();
        let value = lines.find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        Ok(value.ok_or_else(|| unexpected(&info))?.to_owned())
    }

    fn queue(&mut self, words: &[&[u8]]) -> io::Result<()> {
        write!(self.output, "*{}\r\n", words.len())?;
        for word in words {
            write!(self.output, "${}\r\n", word.len())?;
            self.output.extend_from_slice(word);
            self.output.extend_from_slice(b"\r\n");
        }
        Ok(())
    }

    fn send(&mut self) -> io::Result<()> {
        self.connection.get_mut().write_all(&self.output)?;
        self.output.clear();
        Ok(())
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.connection.read_line(&mut line)?;
        line.truncate(line.trim_end().len());
        Ok(line)
    }

    /// Reads a line that consists of a type marker and a number.
    fn number(&mut self, marker: char) -> io::Result<u64> {
        let line = self.line()?;
        let number = line.strip_prefix(marker).and_then(|it| it.parse().ok());
        number.ok_or_else(|| unexpected(&line))
    }
}

fn unexpected(reply: &str) -> io::Error {
    io::Error::other(format!("unexpected reply from Valkey: {reply}"))
}
