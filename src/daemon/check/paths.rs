//! Checks that larderd could create and open the files of a configuration. Only metadata and permissions are read.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use socket2::SockAddr;

use super::report::CheckReport;
use crate::config::Config;
use crate::config::admin::AdminListen;
use crate::util::atomic_file;

/// `RuntimeDirectory=` and `StateDirectory=` of `larderd.service`. systemd creates them, and gives them to the user of
/// the unit, only when the unit starts.
const UNIT_DIRECTORIES: [&str; 3] = ["/run/larder", "/var/run/larder", "/var/lib/larder"];

/// The instances of `larderd@NAME.service` have their runtime and state directories under these.
const INSTANCE_PARENTS: [&str; 3] = [
    "/run/larder-instances",
    "/var/run/larder-instances",
    "/var/lib/larder-instances",
];

/// What the check knows about the user that the daemon runs as.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum DaemonUser {
    /// The user is certain: the check was not run as root, or was given `-u` on the command line.
    Known,
    /// The user comes from `-u` in the configuration file, but a systemd unit with `User=` would override it.
    Assumed,
    /// The check runs as root, and `-u` is missing or switching to that user failed.
    Unknown,
}

/// Checks a Unix socket, which is bound before the user is switched.
pub(super) fn check_socket(option: &str, path: &Path, report: &mut CheckReport) {
    record(option, path, can_bind(path), DaemonUser::Known, report);
}

/// Checks the other files that are created before the user is switched.
pub(super) fn check_before_switch(config: &Config, report: &mut CheckReport) {
    if let AdminListen::Unix(path) = &config.admin {
        check_socket("--admin", path, report);
    }
    if let Some(path) = &config.port_file {
        let option = "MEMCACHED_PORT_FILENAME";
        record(option, path, can_replace(path), DaemonUser::Known, report);
    }
    if let Some(path) = &config.cluster.state_file
        && !config.cluster.is_state_file_default
    {
        let option = "--cluster-state";
        record(option, path, can_create(path), DaemonUser::Known, report);
    }
}

/// Checks the files that are opened as the user of `-u`.
pub(super) fn check_after_switch(config: &Config, user: DaemonUser, report: &mut CheckReport) {
    // The users file has already been read and validated. Check only that the `-u` user can read it too.
    if report.errors.is_empty()
        && let Some(path) = config.users_file()
    {
        let result = can_access(path, Access::READ_OK);
        record("the users file", path, result, user, report);
    }
    if config.listen_after_load
        && let Some(path) = &config.port_file
    {
        record(
            "MEMCACHED_PORT_FILENAME",
            path,
            can_create(path),
            user,
            report,
        );
    }
    if let Some(path) = &config.snapshot_file {
        record("--snapshot", path, check_snapshot(path, user), user, report);
    }
    if let Some(path) = &config.memory_file {
        record("-e", path, check_memory_file(path, user), user, report);
    }
    for file in &config.flash.files {
        let result = check_flash_file(&file.path);
        record("-o ext_path", &file.path, result, user, report);
    }
    report.require(check_distinct(config));

    // larderd starts even if it cannot write these files, and only logs the failure.
    for (option, path) in [
        ("-P", &config.pid_file),
        ("-e", &config.memory_file),
        ("--cluster-state", &config.cluster.state_file),
    ] {
        let has_caveat = report.caveats.iter().any(|setting| setting == option);
        if let Some(path) = path
            && report.errors.is_empty()
            && !has_caveat
            && let Err(error) = can_replace(path)
        {
            report.caveat(option, format!("{option}: {}: {error}", path.display()));
        }
    }
}

/// Reports a failed file check as an error. The failure is only a warning if starting under systemd may fix it, because
/// systemd creates the unit's directories and can run the daemon as another user.
fn record(
    option: &str,
    path: &Path,
    result: io::Result<()>,
    user: DaemonUser,
    report: &mut CheckReport,
) {
    let Err(error) = result else {
        return;
    };
    let message = format!("{option}: {}: {error}", path.display());
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
            if is_in_unit_directory(path) =>
        {
            let warning =
                format!("{message}. larder's systemd units set up this directory when they start");
            report.caveat(option, warning);
        }
        ErrorKind::PermissionDenied if user == DaemonUser::Assumed => {
            let warning = format!(
                "{message}. This was checked for the user of -u, which a unit with User= overrides"
            );
            report.caveat(option, warning);
        }
        _ => report.errors.push(message),
    }
}

fn is_in_unit_directory(path: &Path) -> bool {
    let directory = atomic_file::directory(path);
    let is_among = |directory: &Path, all: [&str; 3]| all.map(Path::new).contains(&directory);
    is_among(&directory, UNIT_DIRECTORIES)
        || directory
            .parent()
            .is_some_and(|parent| is_among(parent, INSTANCE_PARENTS))
}

fn can_bind(path: &Path) -> io::Result<()> {
    SockAddr::unix(path).map_err(|_| io::Error::other("the path is too long for a Unix socket"))?;
    match existing(fs::symlink_metadata(path))? {
        // An existing socket is fine: it can belong to the running daemon, or to systemd's file descriptor store.
        Some(file) if file.file_type().is_socket() => Ok(()),
        Some(_) => Err(io::Error::other("the file there is not a socket")),
        None => can_create(path),
    }
}

/// A snapshot is read if it exists, and is replaced by a new file next to it.
fn check_snapshot(path: &Path, user: DaemonUser) -> io::Result<()> {
    can_create(path)?;
    match existing(fs::metadata(path))? {
        Some(file) => can_open(path, &file, Access::READ_OK).and(check_owner(path, &file, user)),
        None => Ok(()),
    }
}

/// A memory file is opened in place, and must not be a symbolic link.
fn check_memory_file(path: &Path, user: DaemonUser) -> io::Result<()> {
    let read_write = Access::READ_OK | Access::WRITE_OK;
    match existing(fs::symlink_metadata(path))? {
        Some(file) => can_open(path, &file, read_write).and(check_owner(path, &file, user)),
        None => can_create(path),
    }
}

fn check_flash_file(path: &Path) -> io::Result<()> {
    match existing(fs::metadata(path))? {
        Some(file) => can_open(path, &file, Access::READ_OK | Access::WRITE_OK),
        None => can_create(path),
    }
}

/// Detects different paths that resolve to the same locked file. The parser already rejects identical paths.
fn check_distinct(config: &Config) -> Result<(), String> {
    let flash_files = config.flash.files.iter().map(|file| &file.path);
    let paths = config.memory_file.iter().chain(flash_files);
    let mut paths: Vec<PathBuf> = paths.filter_map(|path| canonical(path)).collect();
    paths.sort();
    match paths.array_windows().find(|[a, b]| a == b) {
        Some([path, _]) => Err(format!(
            "{}: -e and ext_path need a file each",
            path.display()
        )),
        None => Ok(()),
    }
}

/// Returns the absolute path, with symlinks resolved, of a file that may not exist yet.
fn canonical(path: &Path) -> Option<PathBuf> {
    if let Ok(existing) = path.canonicalize() {
        return Some(existing);
    }
    let directory = atomic_file::directory(path).canonicalize().ok()?;
    Some(directory.join(path.file_name()?))
}

fn existing(metadata: io::Result<Metadata>) -> io::Result<Option<Metadata>> {
    match metadata {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Checks that a file can be created in the directory of `path`.
fn can_create(path: &Path) -> io::Result<()> {
    let directory = atomic_file::directory(path);
    // The trailing dot makes the call fail if the parent is a file rather than a directory.
    let result = can_access(&directory.join("."), Access::WRITE_OK | Access::EXEC_OK);
    result.map_err(|error| {
        let text = format!("cannot create files in {}: {error}", directory.display());
        io::Error::new(error.kind(), text)
    })
}

/// Checks that a new file can be renamed to `path`.
fn can_replace(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|file| file.is_dir()) {
        return Err(ErrorKind::IsADirectory.into());
    }
    can_create(path)
}

fn can_open(path: &Path, file: &Metadata, rights: Access) -> io::Result<()> {
    if !file.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    can_access(path, rights)
}

fn can_access(path: &Path, rights: Access) -> io::Result<()> {
    Ok(access(path, rights)?)
}

fn check_owner(path: &Path, file: &Metadata, user: DaemonUser) -> io::Result<()> {
    if user == DaemonUser::Unknown {
        return Ok(());
    }
    atomic_file::check_owner_at(path, file)
}
