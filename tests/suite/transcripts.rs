//! Runs the transcripts against larderd and memcached over TCP.

use std::collections::BTreeMap;

use crate::support::third_party::needs;
use crate::support::transcript::{Transcript, Wire};
use crate::support::{Client, Server};

/// Connections of one transcript to a server.
struct Socket<'a> {
    server: &'a Server,
    clients: BTreeMap<char, Client>,
    /// Connection for `debugtime`.
    control: Option<Client>,
    memcached: bool,
    /// Last step of the clock, in seconds.
    moved: i64,
}

impl<'a> Socket<'a> {
    fn to(server: &'a Server, memcached: bool) -> Self {
        Self {
            server,
            clients: BTreeMap::new(),
            control: None,
            memcached,
            moved: 0,
        }
    }

    /// Connects to larderd and stops its clock.
    fn to_larder(server: &'a Server) -> Self {
        let mut wire = Self::to(server, false);
        let stopped = wire.advance(0);
        assert!(stopped, "debugtime is not enabled");
        wire
    }

    fn client(&mut self, name: char) -> &mut Client {
        let server = self.server;
        self.clients.entry(name).or_insert_with(|| server.connect())
    }
}

impl Wire for Socket<'_> {
    fn send(&mut self, connection: char, bytes: &[u8]) {
        // The server may close the connection early.
        let _closed_early = self.client(connection).try_send(bytes);
    }

    fn take(&mut self, connection: char, count: usize) -> Vec<u8> {
        self.client(connection).take(count)
    }

    fn take_line(&mut self, connection: char) -> Vec<u8> {
        self.client(connection).take_line()
    }

    fn closed(&mut self, connection: char) -> bool {
        let client = self.client(connection);
        client.take(1).is_empty() && client.ended()
    }

    fn advance(&mut self, seconds: i64) -> bool {
        let server = self.server;
        let control = self.control.get_or_insert_with(|| server.connect());
        // memcached adds up all offsets.
        let by = seconds - if self.memcached { self.moved } else { 0 };
        self.moved = seconds;
        control.command("debugtime p") == "OK"
            && control.command(&format!("debugtime {by:+}")) == "OK"
    }
}

pub(crate) fn flags(transcript: &Transcript) -> Vec<&str> {
    transcript.flags.iter().map(String::as_str).collect()
}

/// Runs all transcripts and fails with all differences at once.
pub(crate) fn run_all(run: impl Fn(&Transcript) -> Result<(), String>) {
    let only = std::env::var("LARDER_CASE").unwrap_or_default();
    let mut differences = Vec::new();
    for transcript in Transcript::all() {
        if transcript.name.contains(&only)
            && let Err(difference) = run(&transcript)
        {
            differences.push(difference);
        }
    }
    assert!(differences.is_empty(), "\n{}", differences.join("\n"));
}

#[test]
fn larderd_answers_as_written() {
    run_all(|transcript| {
        let server = Server::start(&flags(transcript));
        transcript.with_larder(&mut Socket::to_larder(&server))
    });
}

#[test]
fn larderd_answers_a_transcript_sent_as_one_pipeline() {
    run_all(|transcript| {
        let Some(pipeline) = transcript.as_one_pipeline() else {
            return Ok(());
        };
        let server = Server::start(&flags(transcript));
        pipeline.with_larder(&mut Socket::to_larder(&server))
    });
}

#[test]
fn memcached_answers_as_written() {
    needs!("memcached");
    let server = Server::memcached(&[]);
    let version = server.version();
    run_all(|transcript| match transcript.oracle {
        Some(since) if since <= version => {
            // Its clock cannot be stopped, so a TTL may be off by one second.
            let attempt = || {
                let server = Server::memcached(&flags(transcript));
                transcript.with_memcached(version, &mut Socket::to(&server, true))
            };
            attempt().or_else(|_| attempt()).or_else(|_| attempt())
        }
        _ => Ok(()),
    });
}
