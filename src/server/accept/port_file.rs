//! The port file (`MEMCACHED_PORT_FILENAME`). Test harnesses connect as soon as it exists.

use std::net::SocketAddr;
use std::path::Path;
use std::{fs, io};

use crate::config::Config;
use crate::start_error::StartError;
use crate::util::atomic_file::{self, AtomicFile};

const MODE: u32 = 0o644;

/// Runs an operation on the port file, if one is configured.
fn with_path(
    config: &Config,
    operation: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<(), StartError> {
    let Some(path) = &config.port_file else {
        return Ok(());
    };
    operation(path).map_err(|error| StartError::file("MEMCACHED_PORT_FILENAME", path, error))
}

/// Uses the same format as memcached.
pub(crate) fn write(
    config: &Config,
    tcp: &[SocketAddr],
    udp: &[SocketAddr],
) -> Result<(), StartError> {
    let mut text = String::new();
    for (name, addresses) in [("TCP", tcp), ("UDP", udp)] {
        for address in addresses {
            let family = if address.is_ipv4() { "INET" } else { "INET6" };
            text += &format!("{name} {family}: {}\n", address.port());
        }
    }
    with_path(config, |path| {
        atomic_file::replace(path, text.as_bytes(), MODE)
    })
}

/// Removes the file of an earlier process.
pub(crate) fn remove(config: &Config) -> Result<(), StartError> {
    with_path(config, |path| match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    })
}

/// Fails now if [`write()`] would fail after a long load.
pub(crate) fn check_access(config: &Config) -> Result<(), StartError> {
    with_path(config, |path| {
        AtomicFile::begin(path, MODE).map(drop).map_err(|error| {
            let advice =
                "with --listen-after-load, larderd's user needs write access to that directory";
            io::Error::other(format!("{error}; {advice}"))
        })
    })
}
