//! Background mode (`-d`).
//!
//! Forking is unsafe in a multithreaded process. Instead, the daemon spawns itself as a child in a new session, and
//! waits until the child reports readiness on its standard output, or exits. The working directory is left unchanged,
//! so that relative paths stay valid.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};

/// Environment variable that marks the child process. Its value is the parent's process name.
const CHILD_VARIABLE: &str = "LARDER_INTERNAL_BACKGROUND";

/// The message that the child writes once clients can connect.
const READY: &[u8] = b"ready\n";

/// Returns whether this process was started by [`launch`].
pub(super) fn is_background() -> bool {
    std::env::var_os(CHILD_VARIABLE).is_some()
}

/// Starts this program in the background. Returns once the child is serving clients or has failed.
pub(super) fn launch(arguments: &[OsString]) -> io::Result<ExitCode> {
    let (name, rest) = arguments.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let process_name = rustix::thread::name()?;
    let mut child = Command::new(std::env::current_exe()?)
        .arg0(name)
        .args(rest)
        .env(CHILD_VARIABLE, OsStr::from_bytes(process_name.to_bytes()))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut message = Vec::new();
    if let Some(out) = child.stdout.take() {
        // The child closes its standard output when it is ready or exits.
        out.take(READY.len() as u64).read_to_end(&mut message)?;
    }
    if message == READY {
        return Ok(ExitCode::SUCCESS);
    }
    let code = child
        .wait()?
        .code()
        .and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.filter(|code| *code != 0).unwrap_or(1)))
}

/// Detaches from the terminal, and adopts the parent's process name. Must be called on the main thread.
pub(super) fn detach() {
    // The daemon may have been started through a symlink such as `memcached`, which is the name that pgrep and killall
    // then look for. `launch` executes the symlink's target, so the kernel has given this child the target's name
    // instead.
    let name = std::env::var_os(CHILD_VARIABLE).and_then(|name| CString::new(name.into_vec()).ok());
    if let Some(Err(error)) = name.as_deref().map(rustix::thread::set_name) {
        log::warn!("cannot set the process name  error={error}");
    }
    // Fails only for a process group leader, which the child that `launch` has spawned is not.
    let _ = rustix::process::setsid();
}

/// Reports to [`launch`] that clients can connect, and closes the standard streams. With `-v`, standard error stays
/// open, as in memcached.
pub(super) fn ready(keep_stderr: bool) -> io::Result<()> {
    let mut out = io::stdout();
    // Ignore errors: the parent may have been killed.
    drop(out.write_all(READY).and_then(|()| out.flush()));
    let null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    if !keep_stderr {
        rustix::stdio::dup2_stderr(&null)?;
    }
    Ok(())
}
