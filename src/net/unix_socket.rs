//! Unix socket listeners and their files. A stale socket file is replaced, but one with a live server is not.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::process::{Gid, Uid, umask};
use socket2::{Domain, SockAddr, Socket, Type};

/// The file of a unix socket. It is removed on drop, unless another file has replaced it.
pub struct SocketFile {
    pub path: PathBuf,
    /// Device and inode.
    pub identity: (u64, u64),
}

impl SocketFile {
    /// Creates a non-blocking listener whose file has the permissions `mode`.
    pub fn bind(path: &Path, mode: u32, backlog: u32) -> io::Result<(Socket, Self)> {
        let (socket, file) = Self::bind_only(path, mode)?;
        socket.listen(i32::try_from(backlog).unwrap_or(i32::MAX))?;
        Ok((socket, file))
    }

    /// Like [`Self::bind`], but the socket refuses connections until it listens.
    pub(crate) fn bind_only(path: &Path, mode: u32) -> io::Result<(Socket, Self)> {
        remove_stale(path)?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking().cloexec(), None)?;
        bind_with_mode(&socket, &SockAddr::unix(path)?, mode)?;
        let file = Self {
            path: path.to_owned(),
            identity: identity(path)?,
        };
        Ok((socket, file))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let is_ours = identity(&self.path).is_ok_and(|identity| identity == self.identity);
        if is_ours && let Err(error) = fs::remove_file(&self.path) {
            log::warn!(
                "cannot remove the unix socket {}: {error}",
                self.path.display()
            );
        }
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    let metadata = fs::symlink_metadata(path)?;
    Ok((metadata.dev(), metadata.ino()))
}

/// Binds a socket whose file has this mode from the start.
///
/// Changing the mode afterwards by path would be unsafe: the directory may belong to another user, who could replace
/// the file with a link to any other file.
fn bind_with_mode(socket: &Socket, address: &SockAddr, mode: u32) -> io::Result<()> {
    // The umask belongs to the whole process.
    static MASK: Mutex<()> = Mutex::new(());
    let _one_at_a_time = MASK.lock();
    let mask = umask(Mode::from_raw_mode(!mode & 0o777));
    let bound = socket.bind(address);
    umask(mask);
    bound
}

pub fn change_owner(path: &Path, user: u32, group: u32) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::empty())?;
    let stat = rustix::fs::fstat(&file)?;
    // A socket with another hard link may belong to a different daemon.
    if FileType::from_raw_mode(stat.st_mode) != FileType::Socket || stat.st_nlink != 1 {
        let reason = format!("{} is no longer the socket", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
    }
    let user = Uid::from_raw(user);
    let group = Gid::from_raw(group);
    rustix::fs::chownat(file, "", Some(user), Some(group), AtFlags::EMPTY_PATH)?;
    Ok(())
}

/// Removes the socket file of a dead server. Fails if a process has bound it, or if it is not a socket.
fn remove_stale(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Ok(_) => {}
    }
    // A server that has yet to listen refuses a stream too. A datagram is refused only if nothing is bound.
    match UnixDatagram::unbound()?.connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(error),
        // The usual error is the wrong type of socket: the server is alive.
        Ok(_) | Err(_) => Err(io::ErrorKind::AddrInUse.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// Simulates another user who replaces the socket file with a link while the socket's mode is being set.
    #[test]
    fn a_link_in_place_of_the_socket_changes_no_other_file() {
        let directory = tempfile::tempdir().unwrap();
        let [path, link, other] =
            ["socket", "link", "other"].map(|name| directory.path().join(name));
        fs::write(&other, "").unwrap();
        fs::set_permissions(&other, fs::Permissions::from_mode(0o600)).unwrap();
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    if path.exists() {
                        let _ = fs::rename(&link, &path);
                    }
                }
            });
            for _ in 0..1000 {
                let _ = symlink(&other, &link);
                drop(SocketFile::bind(&path, 0o777, 1));
                let _ = fs::remove_file(&path);
            }
            is_done.store(true, Ordering::Relaxed);
        });
        let mode = fs::metadata(&other).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn change_owner_accepts_only_the_socket() {
        let directory = tempfile::tempdir().unwrap();
        let [path, link, file] = ["socket", "link", "file"].map(|name| directory.path().join(name));
        let (_socket, _file) = SocketFile::bind(&path, 0o700, 1).unwrap();
        let user = rustix::process::getuid().as_raw();
        let group = rustix::process::getgid().as_raw();
        change_owner(&path, user, group).unwrap();
        fs::write(&file, "").unwrap();
        symlink(&path, &link).unwrap();
        for other in [&file, &link] {
            assert!(change_owner(other, user, group).is_err(), "{other:?}");
        }
        fs::hard_link(&path, directory.path().join("second name")).unwrap();
        assert!(change_owner(&path, user, group).is_err());
    }
}
