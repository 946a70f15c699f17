//! Checks the settings against the memory file, without changing that file.

use super::file_system::is_in_memory;
use crate::config::Config;
use crate::server::Server;
use crate::start_error::StartError;
use crate::util::atomic_file::directory;

impl Server {
    /// Fails if the memory file would leave values on a disk in plain text, although there is a key. A path that cannot
    /// be examined is left to the code that opens it.
    pub(crate) fn check_memory_is_volatile(config: &Config) -> Result<(), StartError> {
        let (Some(path), Some(_)) = (&config.memory_file, &config.storage_key_file) else {
            return Ok(());
        };
        if is_in_memory(path)
            .or_else(|_| is_in_memory(&directory(path)))
            .unwrap_or(true)
        {
            return Ok(());
        }
        let cause = "ext-key-file does not encrypt a memory file, so it must not be on a disk or a DAX file system; \
                     to keep the items, stop larderd, move the file and its .meta file to a tmpfs, and set -e to the \
                     new path";
        Err(StartError::file("-e", path, cause))
    }
}
