//! Compressible values of 1 MB in a full cache. The requests have a fixed rate, so that every server does the same work
//! and compression can keep up.

use std::io;
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use larder::client::loadgen::random::Random;
use larder::client::{ClientConnection, ClientError};
use larder::protocol::client::StorageCommand;

use crate::load_tools::server::Server;
use crate::mix_values::row;

pub(crate) const FLAGS: &[&str] = &["-m", "64", "-I", "2m"];

const VALUE_SIZE: usize = 1_000_000;

/// More values than fit, even when they are compressed.
const FILL_COUNT: u64 = 350;

/// Reads and appends go to this many of the newest keys, which also fit uncompressed.
const RECENT_COUNT: u64 = 50;

const FILL_INTERVAL: Duration = Duration::from_millis(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);

static VALUE: LazyLock<Vec<u8>> =
    LazyLock::new(|| (0..).flat_map(row).copied().take(VALUE_SIZE).collect());

fn key(number: u64) -> Vec<u8> {
    format!("rows:{number}").into_bytes()
}

fn store(
    connection: &mut ClientConnection,
    command: StorageCommand,
    number: u64,
    value: &[u8],
) -> io::Result<()> {
    match connection.store(command, &key(number), 0, 0, value) {
        // An append may find its item evicted.
        Ok(()) | Err(ClientError::NotFound) => Ok(()),
        Err(error) => Err(io::Error::other(error)),
    }
}

pub(crate) fn fill(server: &Server) -> io::Result<()> {
    let mut connection = server.connect()?;
    for number in 0..FILL_COUNT {
        store(&mut connection, StorageCommand::Set, number, &VALUE)?;
        thread::sleep(FILL_INTERVAL);
    }
    if server.stat("evictions")? == 0 {
        return Err(io::Error::other("the cache is not full"));
    }
    Ok(())
}

/// Half of the requests are gets, a quarter are sets of new keys, and a quarter are appends.
pub(crate) fn load(server: &Server, length: Duration) -> io::Result<()> {
    // Several connections, so that the probe shares its worker with some of them.
    let connections = (0..4).map(|_| server.connect());
    let mut connections = connections.collect::<io::Result<Vec<_>>>()?;
    let mut random = Random::new(1);
    let mut newest = FILL_COUNT - 1;
    let start = Instant::now();
    let mut due = Duration::ZERO;
    while start.elapsed() < length {
        for connection in &mut connections {
            let recent = newest - random.below(RECENT_COUNT);
            match random.below(4) {
                0 => {
                    newest += 1;
                    store(connection, StorageCommand::Set, newest, &VALUE)?;
                }
                1 => store(connection, StorageCommand::Append, recent, row(0))?,
                _ => {
                    let item = connection.get(&key(recent)).map_err(io::Error::other)?;
                    if item.is_some_and(|item| !item.value.starts_with(&VALUE)) {
                        return Err(io::Error::other("the server returned a wrong value"));
                    }
                }
            }
            due += REQUEST_INTERVAL;
            thread::sleep(due.saturating_sub(start.elapsed()));
        }
    }
    Ok(())
}
