//! A service manager with a file descriptor store, as systemd has for units with FileDescriptorStoreMax=.

use std::fs::{Permissions, set_permissions};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use super::Server;
use super::process::test_timeout;

/// Stored descriptors by name.
type FdStore = Arc<Mutex<Vec<(String, OwnedFd)>>>;

/// Message that ends the listening thread.
const END: &str = "END";

pub(crate) struct Supervisor {
    folder: tempfile::TempDir,
    stored: FdStore,
    notifications: Mutex<Receiver<String>>,
    thread: Option<JoinHandle<()>>,
}

impl Supervisor {
    pub(crate) fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let address = folder.path().join("notify");
        let socket = UnixDatagram::bind(&address).expect("a socket");
        // A daemon still sends notifications after it has switched its user.
        for (path, mode) in [(folder.path(), 0o755), (&*address, 0o666)] {
            set_permissions(path, Permissions::from_mode(mode)).expect("permissions");
        }
        let stored = FdStore::default();
        let (sender, notifications) = channel();
        let thread = {
            let stored = Arc::clone(&stored);
            std::thread::spawn(move || listen(&socket, &stored, &sender))
        };
        Self {
            folder,
            stored,
            notifications: Mutex::new(notifications),
            thread: Some(thread),
        }
    }

    /// The notification socket.
    pub(crate) fn address(&self) -> PathBuf {
        self.folder.path().join("notify")
    }

    /// A path in a folder that all processes share.
    pub(crate) fn path(&self, name: &str) -> String {
        let path = self.folder.path().join(name);
        path.to_str().expect("text").to_owned()
    }

    /// Starts a server with these sockets and the stored descriptors, and waits until it is ready.
    #[track_caller]
    pub(crate) fn start(&self, flags: &[&str], sockets: Vec<(&str, OwnedFd)>) -> Server {
        let (mut names, mut files) = (Vec::new(), Vec::new());
        for (name, file) in sockets {
            names.push(name.to_owned());
            files.push(file);
        }
        for (name, file) in self.stored.lock().expect("a lock").iter() {
            names.push(name.clone());
            files.push(file.try_clone().expect("a descriptor"));
        }
        let (address, names) = (self.path("notify"), names.join(":"));
        let environment = [("NOTIFY_SOCKET", &*address), ("LISTEN_FDNAMES", &*names)];
        let mut all = vec!["-v"];
        all.extend(flags);
        let server = if files.is_empty() {
            Server::start_bare_with(&all, &environment[..1])
        } else {
            Server::start_given(files, &all, &environment)
        };
        while !self.notification().starts_with("READY=1") {}
        server
    }

    /// Starts a server with the stored descriptors, and does not wait for it.
    pub(crate) fn spawn(&self, flags: &[&str]) -> Server {
        let stored = self.stored.lock().expect("a lock");
        let files = stored.iter().map(|(_, file)| file.try_clone());
        let files: Vec<_> = files.collect::<Result<_, _>>().expect("descriptors");
        drop(stored);
        let (address, names) = (self.path("notify"), self.names().join(":"));
        let environment = [("NOTIFY_SOCKET", &*address), ("LISTEN_FDNAMES", &*names)];
        Server::spawn_given(&files, flags, &environment)
    }

    /// The next notification.
    #[track_caller]
    pub(crate) fn notification(&self) -> String {
        let notifications = self.notifications.lock().expect("a lock");
        let next = notifications.recv_timeout(test_timeout());
        next.expect("a notification")
    }

    /// Discards the notifications so far, up to one that reports readiness. Returns whether there was one.
    pub(super) fn take_readiness(&self) -> bool {
        let notifications = self.notifications.lock().expect("a lock");
        notifications.try_iter().any(|it| it.starts_with("READY=1"))
    }

    /// Discards the notifications so far, up to one that extends a timeout. Returns whether there was one.
    pub(crate) fn take_extension(&self) -> bool {
        let notifications = self.notifications.lock().expect("a lock");
        notifications
            .try_iter()
            .any(|it| it.starts_with("EXTEND_TIMEOUT_USEC="))
    }

    /// Names of the stored descriptors, oldest first.
    pub(crate) fn names(&self) -> Vec<String> {
        let stored = self.stored.lock().expect("a lock");
        stored.iter().map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn stored(&self, name: &str) -> Option<OwnedFd> {
        let stored = self.stored.lock().expect("a lock");
        let found = stored.iter().find(|(other, _)| other == name);
        found.map(|(_, file)| file.try_clone().expect("a descriptor"))
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let sent = UnixDatagram::unbound()
            .and_then(|socket| socket.send_to(END.as_bytes(), self.address()));
        if let Some(thread) = self.thread.take().filter(|_| sent.is_ok()) {
            let _panicked = thread.join();
        }
    }
}

/// Handles notifications as systemd does.
fn listen(socket: &UnixDatagram, stored: &FdStore, notifications: &Sender<String>) {
    loop {
        let (text, files) = receive(socket).expect("a notification");
        let mut stored = stored.lock().expect("a lock");
        let name = text.lines().find_map(|line| line.strip_prefix("FDNAME="));
        if text.starts_with("FDSTORE=1\n") {
            let name = name.expect("a name");
            assert!(text.contains("FDPOLL=0\n"), "{text}");
            for file in files {
                stored.push((name.to_owned(), file));
            }
        } else if text.starts_with("FDSTOREREMOVE=1\n") {
            stored.retain(|(other, _)| Some(other.as_str()) != name);
        }
        drop(stored);
        if text == END || notifications.send(text).is_err() {
            return;
        }
    }
}

fn receive(socket: &UnixDatagram) -> io::Result<(String, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut buffer = [0; 1024];
    let mut parts = [IoSliceMut::new(&mut buffer)];
    let received = recvmsg(socket, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let mut files = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received_files) = message {
            files.extend(received_files);
        }
    }
    let text = String::from_utf8_lossy(&buffer[..received.bytes]).into_owned();
    Ok((text, files))
}

/// Sends descriptors over a Unix socket.
pub(crate) fn send_files(socket: &UnixStream, files: &[OwnedFd]) -> io::Result<()> {
    let files: Vec<BorrowedFd<'_>> = files.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(250))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    sendmsg(
        socket,
        &[IoSlice::new(b"x")],
        &mut control,
        SendFlags::empty(),
    )?;
    Ok(())
}
