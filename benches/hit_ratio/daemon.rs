//! A server as the cache under test.

use std::io::{self, Write};
use std::path::Path;
use std::thread;
use std::time::Duration;

use larder::protocol::client::{ClientDialect, ClientReply};

use crate::load_tools::connection::Connection;
use crate::load_tools::server::{Server, UNCOMPRESSED};
use crate::mix_client::MixCache;
use crate::replay::{Cache, Item};

/// Enables `debugtime` in larderd.
const DEBUG_COMMANDS: (&str, &str) = ("LARDER_DEBUG_COMMANDS", "1");

/// Requests per batch of a trace. Round trips take most of the time with smaller batches.
const TRACE_BATCH_COUNT: usize = 256;

/// Real time after each step of a size mix, in which the background threads of the server can work.
const STEP_PAUSE: Duration = Duration::from_millis(3);

/// A server under test. Unless it runs in real time, its clock is stopped, and moved by `debugtime`.
pub(crate) struct Daemon {
    server: Server,
    connection: Connection,
    /// Command that moves the clock by one second. `None` if the server runs in real time.
    second: Option<&'static [u8]>,
}

impl Daemon {
    /// Starts larderd without compression, or a debug build of memcached.
    pub(crate) fn start(program: &Path, flags: &[&str]) -> io::Result<Self> {
        Self::start_with(program, flags, &[DEBUG_COMMANDS, UNCOMPRESSED])
    }

    /// Like [`Self::start`], but larderd compresses as it does by default. For workloads with realistic values.
    pub(crate) fn start_compressing(program: &Path, flags: &[&str]) -> io::Result<Self> {
        Self::start_with(program, flags, &[DEBUG_COMMANDS])
    }

    /// Starts larderd without compression, or any build of memcached, and leaves its clock alone.
    pub(crate) fn start_in_real_time(program: &Path, flags: &[&str]) -> io::Result<Self> {
        Self::connect(Server::start_with(
            "127.0.0.1",
            program,
            flags,
            &[UNCOMPRESSED],
        )?)
    }

    fn start_with(program: &Path, flags: &[&str], variables: &[(&str, &str)]) -> io::Result<Self> {
        let mut daemon =
            Self::connect(Server::start_with("127.0.0.1", program, flags, variables)?)?;
        daemon.stop_clock(program)?;
        Ok(daemon)
    }

    fn connect(server: Server) -> io::Result<Self> {
        Ok(Self {
            connection: Connection::open(&server)?,
            server,
            second: None,
        })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.server.pid()
    }

    pub(crate) fn stat(&self, name: &str) -> io::Result<u64> {
        self.server.stat(name)
    }

    /// Sends the queued sets, and checks their replies.
    fn send_sets(&mut self, count: usize) -> io::Result<()> {
        self.connection.exchange(count, |answer| match answer {
            ClientReply::Stored => Ok(true),
            // memcached may find no free chunk in a class. The next get is a miss.
            ClientReply::Other(line) if line.starts_with(b"SERVER_ERROR") => Ok(true),
            _ => Err(io::Error::other("a set failed")),
        })
    }

    /// Hit ratios that larderd estimates for other sizes, by percent of its memory limit.
    pub(crate) fn estimates(&self) -> io::Result<Vec<(u32, f64)>> {
        let report = self.server.report("sizing")?;
        let estimates = report.0.iter().filter_map(|(name, value)| {
            let percent = name.strip_suffix(":hit_percent")?;
            Some((percent.parse().ok()?, value.parse::<f64>().ok()? / 100.0))
        });
        Ok(estimates.collect())
    }

    /// Stops the clock, and detects the command that moves it by one second: memcached adds up the
    /// offsets.
    fn stop_clock(&mut self, program: &Path) -> io::Result<()> {
        const TRIAL_S: u64 = 10;
        let has_debugtime =
            self.command(b"debugtime p\r\n")? && self.command(b"debugtime 1\r\n")?;
        for second in [&b"debugtime 0\r\n"[..], b"debugtime 1\r\n"] {
            let before = self.server.stat("uptime")?;
            self.second = Some(second);
            for _ in 0..TRIAL_S {
                if has_debugtime {
                    self.tick()?;
                }
            }
            // A real second may have passed too.
            let passed_s = self.server.stat("uptime")? - before;
            if (TRIAL_S..TRIAL_S + 2).contains(&passed_s) {
                return Ok(());
            }
        }
        Err(io::Error::other(format!(
            "{}: the clock cannot be moved. Use a debug build: `make` of memcached also builds \
            memcached-debug",
            program.display()
        )))
    }

    /// Sends a command and returns true if the reply is `OK`.
    fn command(&mut self, command: &[u8]) -> io::Result<bool> {
        self.connection.output.extend_from_slice(command);
        let mut is_ok = false;
        self.connection.exchange(1, |answer| {
            is_ok = match answer {
                ClientReply::Stored => true,
                ClientReply::Other(line) => line == b"OK",
                _ => false,
            };
            Ok(true)
        })?;
        Ok(is_ok)
    }
}

impl Cache for Daemon {
    fn get(&mut self, items: &[Item], missed: &mut Vec<Item>) -> io::Result<()> {
        let mut key = Vec::new();
        for item in items {
            key.clear();
            item.write_key(&mut key);
            ClientDialect::Text.get(&mut self.connection.output, &key);
        }
        let mut requested = items.iter();
        let mut is_found = false;
        let mut expected = Vec::new();
        self.connection
            .exchange(items.len(), |answer| match answer {
                ClientReply::Value { key, value } => {
                    let Some(item) = requested.as_slice().first() else {
                        return Err(io::Error::other("a value that was not requested"));
                    };
                    expected.clear();
                    item.write_key(&mut expected);
                    item.write_value(&mut expected);
                    is_found = expected.strip_prefix(key) == Some(value);
                    match is_found {
                        true => Ok(false),
                        false => Err(io::Error::other("a wrong key or value")),
                    }
                }
                ClientReply::End => {
                    let item = requested.next().copied();
                    missed.extend(item.filter(|_| !is_found));
                    is_found = false;
                    Ok(true)
                }
                _ => Err(io::Error::other("a get was refused")),
            })
    }

    fn set(&mut self, items: &[Item]) -> io::Result<()> {
        let mut key = Vec::new();
        for item in items {
            key.clear();
            item.write_key(&mut key);
            ClientDialect::Text.set_begin(
                &mut self.connection.output,
                &key,
                item.ttl_s,
                item.value_size,
            );
            item.write_value(&mut self.connection.output);
            ClientDialect::Text.set_end(&mut self.connection.output);
        }
        self.send_sets(items.len())
    }

    fn tick(&mut self) -> io::Result<()> {
        let Some(second) = self.second else {
            return Ok(());
        };
        match self.command(second)? {
            true => Ok(()),
            false => Err(io::Error::other("the clock cannot be moved")),
        }
    }

    fn begin_counting(&mut self) -> io::Result<()> {
        match self.command(b"stats reset\r\n")? {
            true => Ok(()),
            false => Err(io::Error::other("the statistics cannot be reset")),
        }
    }

    fn batch_count(&self) -> usize {
        TRACE_BATCH_COUNT
    }
}

impl MixCache for Daemon {
    fn probe(&mut self, keys: Vec<String>) -> io::Result<Vec<bool>> {
        let count = keys.len();
        for key in keys {
            write!(self.connection.output, "mg {key}\r\n")?;
        }
        let mut hits = Vec::with_capacity(count);
        self.connection.exchange(count, |answer| {
            match answer {
                // `HD`, as after a meta set.
                ClientReply::Stored => hits.push(true),
                ClientReply::Miss => hits.push(false),
                _ => return Err(io::Error::other("a get was refused")),
            }
            Ok(true)
        })?;
        Ok(hits)
    }

    fn store_all(&mut self, items: Vec<(String, &[u8])>, ttl_s: u32) -> io::Result<()> {
        let count = items.len();
        for (key, value) in items {
            ClientDialect::Text.set_begin(
                &mut self.connection.output,
                key.as_bytes(),
                ttl_s,
                value.len(),
            );
            self.connection.output.extend_from_slice(value);
            ClientDialect::Text.set_end(&mut self.connection.output);
        }
        self.send_sets(count)
    }

    fn evictions(&self) -> io::Result<u64> {
        self.stat("evictions")
    }

    fn run_background_work(&mut self) {
        thread::sleep(STEP_PAUSE);
    }
}
