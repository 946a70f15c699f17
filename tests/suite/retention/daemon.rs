//! A real daemon as the cache under test. The test moves its clock.

use std::io::Write;

use super::search::Cache;
use super::workload::{Policy, Workload};
use crate::support::server::NODE_STATE;
use crate::support::{Client, Server};

/// Requests that are sent before their replies are read. The replies fit into the buffers of the sockets.
const BATCH_MAX: usize = 1000;

pub(super) struct Daemon {
    server: Server,
    client: Client,
}

impl Daemon {
    pub(super) fn start(workload: &Workload) -> Self {
        let megabytes = workload.layout.first_megabytes().to_string();
        let mut flags = vec!["-t", "2", "-m", &megabytes, NODE_STATE];
        if workload.policy == Policy::S3Fifo {
            flags.extend(["-o", "lru_policy=s3fifo"]);
        }
        let server = Server::start_with(&flags, &[("LARDER_DEBUG_COMMANDS", "1")]);
        let mut client = server.connect();
        client.ask("debugtime p\r\n", "OK\r\n");
        let limit = format!("cache_memlimit {}\r\n", workload.layout.megabytes);
        client.ask(limit, "OK\r\n");
        if workload.policy == Policy::Flat {
            client.ask("lru mode flat\r\n", "OK\r\n");
        }
        Self { server, client }
    }

    /// Migrates the items to a new daemon.
    pub(super) fn replace(&mut self, workload: &Workload) {
        let new = Self::start(workload);
        super::moves::replace(&self.server, &new.server);
        *self = new;
    }

    /// Sends a meta command for each key. Returns whether each item was found.
    fn ask_each(&mut self, command: &str, keys: &[String], flags: &str) -> Vec<bool> {
        let mut found = Vec::new();
        for batch in keys.chunks(BATCH_MAX) {
            let lines = batch
                .iter()
                .map(|key| format!("{command} {key}{flags}\r\n"));
            self.client.send(lines.collect::<String>());
            found.extend(batch.iter().map(|_| {
                let line = self.client.line();
                match &line[..2] {
                    "HD" | "ME" => true,
                    "EN" | "NF" => false,
                    _ => panic!("{command}: {line}"),
                }
            }));
        }
        found
    }
}

impl Cache for Daemon {
    fn set(&mut self, items: &[(String, &[u8])], ttl_s: u32) {
        let mut requests = Vec::new();
        for (key, value) in items {
            write!(requests, "ms {key} {} T{ttl_s} q\r\n", value.len()).expect("a vector grows");
            requests.extend_from_slice(value);
            requests.extend_from_slice(b"\r\n");
        }
        self.client.send(requests);
        self.client.ask("mn\r\n", "MN\r\n");
    }

    fn get(&mut self, keys: &[String], ttl_s: u32) -> Vec<bool> {
        match ttl_s {
            0 => self.ask_each("mg", keys, ""),
            _ => self.ask_each("mg", keys, &format!(" T{ttl_s}")),
        }
    }

    fn peek(&mut self, keys: &[String]) -> Vec<bool> {
        self.ask_each("me", keys, "")
    }

    fn delete(&mut self, keys: &[String]) {
        self.ask_each("md", keys, "");
    }

    fn advance(&mut self, seconds: u32) {
        if seconds > 0 {
            let command = format!("debugtime +{seconds}\r\n");
            self.client.ask(command, "OK\r\n");
        }
    }
}
