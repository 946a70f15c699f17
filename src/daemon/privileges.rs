//! User, resource limits and locked memory of the process (`-u`, `-r`, `-k`).

use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::unistd::{Uid, User};
use rustix::mm::MlockAllFlags;
use rustix::process::{DumpableBehavior, Resource, Rlimit};

use crate::config::Config;
use crate::net::unix_socket::change_owner;
use crate::server::raise_descriptor_limit;
use crate::start_error::StartError;

/// Returns the user to switch to, named as in the configuration. Returns `None` unless started as root.
pub(super) fn identity(config: &Config) -> Result<Option<User>, StartError> {
    if !Uid::effective().is_root() && !Uid::current().is_root() {
        return Ok(None);
    }
    let Some(name) = &config.user else {
        return Err(StartError::new(
            "started as root: set a user with -u, or use -u root to stay root",
        ));
    };
    let by_number = || Some(User::from_uid(Uid::from_raw(name.parse().ok()?)));
    let user = match User::from_name(name) {
        Ok(None) => by_number().unwrap_or(Ok(None)),
        found => found,
    };
    let user = user.map_err(|source| identity_error(name, source))?;
    let Some(user) = user else {
        return Err(StartError::new(format!("-u {name}: unknown user")));
    };
    Ok(Some(User {
        name: name.clone(),
        ..user
    }))
}

fn identity_error(user: &str, error: impl Into<io::Error>) -> StartError {
    let error = error.into();
    StartError::new(format!("-u {user}: cannot switch to this user: {error}"))
}

/// Switches to this user permanently. The user also becomes the owner of the Unix socket files, so that their owner
/// permissions apply to this user.
pub(super) fn switch_user<'p>(
    user: &User,
    unix_sockets: impl IntoIterator<Item = &'p Path>,
) -> Result<(), StartError> {
    let error = |error: Errno| identity_error(&user.name, error);
    for path in unix_sockets {
        change_owner(path, user.uid.as_raw(), user.gid.as_raw())
            .map_err(|error| identity_error(&user.name, error))?;
    }
    match nix::unistd::setgroups(&[]) {
        // In a container, root may lack the right to change its groups.
        Ok(()) | Err(Errno::EPERM) => {}
        Err(source) => return Err(error(source)),
    }
    nix::unistd::setgid(user.gid).map_err(error)?;
    nix::unistd::setuid(user.uid).map_err(error)
}

/// Raises resource limits while the process may be root: open files (`-c`), core files (`-r`), locked memory (`-k`).
pub(super) fn raise_limits(config: &Config) -> Result<(), StartError> {
    // Ignore a failure here: the server tries again later and reports the error.
    let _ = raise_descriptor_limit(config);
    if config.core_dumps && raise(Resource::Core).is_err() {
        return Err(StartError::new(
            "-r: core dumps are disabled by the system (ulimit -c)",
        ));
    }
    if config.lock_memory {
        // `lock_memory` warns if the limit turns out to be too low.
        let _ = raise(Resource::Memlock);
    }
    Ok(())
}

/// Raises a limit to its maximum. Fails if the maximum is 0.
fn raise(resource: Resource) -> io::Result<()> {
    let unlimited = Rlimit {
        current: None,
        maximum: None,
    };
    if rustix::process::setrlimit(resource, unlimited).is_ok() {
        return Ok(());
    }
    let maximum = rustix::process::getrlimit(resource).maximum;
    let wanted = Rlimit {
        current: maximum,
        maximum,
    };
    rustix::process::setrlimit(resource, wanted)?;
    match maximum {
        Some(0) => Err(io::ErrorKind::PermissionDenied.into()),
        _ => Ok(()),
    }
}

/// Locks memory pages in RAM as they are first touched (`-k`). A failure is only logged. Must be called after the
/// cache's address space is mapped, or that whole mapping would have to fit within `RLIMIT_MEMLOCK`.
pub(super) fn lock_memory() {
    let all = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    if let Err(error) = rustix::mm::mlockall(all) {
        log::warn!("cannot lock memory (-k)  error={error}");
    }
}

/// Enables core dumps, which the kernel disables when a process changes its user.
pub(super) fn allow_core_files() {
    if let Err(error) = rustix::process::set_dumpable_behavior(DumpableBehavior::Dumpable) {
        log::warn!("core dumps are disabled (-r)  error={error}");
    }
}
