//! Passes client connections to the next process through systemd's file descriptor store.
//!
//! The store holds only a few descriptors. The connections are therefore sent into a socket pair, and only its
//! receiving end, the *parcel*, is stored. The kernel keeps them open until they are received or the parcel is closed.
//!
//! Each message has up to [`MESSAGE_COUNT_MAX`] descriptors, and as its data the [`ListenerId`] of each. Another format
//! needs another [`NAME`]: every release closes a stored socket whose name it does not know.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use socket2::{Domain, Socket, Type};

/// Name of the parcel in the store. With the prefix of a listener, it is not taken for an activated socket.
pub(crate) const NAME: &str = "larder-listener-connections";

/// The kernel's limit for the descriptors of one message, `SCM_MAX_FD`.
const MESSAGE_COUNT_MAX: usize = 253;

/// The send buffer bounds the connections, at about five bytes for each. The kernel lowers this to `wmem_max`.
const SEND_BUFFER_SIZE: usize = 16 << 20;

/// Identifies a listening socket in all processes that have it. A new one at the same address differs.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ListenerId([u8; 8]);

impl ListenerId {
    pub(crate) fn of(listener: impl AsFd) -> io::Result<Self> {
        Ok(Self(rustix::fs::fstat(listener)?.st_ino.to_le_bytes()))
    }
}

#[derive(Debug)]
pub(crate) struct KeptConnection {
    pub(crate) socket: OwnedFd,
    /// The listener that has accepted it.
    pub(crate) listener: ListenerId,
}

#[derive(Debug)]
pub(crate) struct Parcel(Socket);

impl Parcel {
    /// Moves connections into a new parcel. Those that the kernel does not take are closed.
    pub(crate) fn pack(connections: Vec<KeptConnection>) -> io::Result<Self> {
        let (sender, receiver) = Socket::pair(Domain::UNIX, Type::STREAM, None)?;
        sender.set_send_buffer_size(SEND_BUFFER_SIZE)?;
        let mut left_count = connections.len();
        for message in connections.chunks(MESSAGE_COUNT_MAX) {
            if let Err(error) = send(&sender, message) {
                log::warn!(
                    "cannot keep all connections for the next process; raise net.core.wmem_max or LimitNOFILE  \
                     closed={left_count} error={error}"
                );
                break;
            }
            left_count -= message.len();
        }
        Ok(Self(receiver))
    }

    /// Receives the connections as they are needed. The kernel closes those for which this process has no descriptor.
    pub(crate) fn unpack(self) -> impl Iterator<Item = KeptConnection> {
        std::iter::from_fn(move || self.receive()).flatten()
    }

    /// `None` after the last message. The kernel never joins two messages that have descriptors.
    fn receive(&self) -> Option<Vec<KeptConnection>> {
        let mut ids = [ListenerId::default().0; MESSAGE_COUNT_MAX];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MESSAGE_COUNT_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let data = &mut [IoSliceMut::new(ids.as_flattened_mut())];
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        if recvmsg(&self.0, data, &mut control, flags).ok()?.bytes == 0 {
            return None;
        }
        let sockets = control.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(sockets) => Some(sockets),
            _ => None,
        });
        let connections = sockets.flatten().zip(ids.map(ListenerId));
        let connections = connections.map(|(socket, listener)| KeptConnection { socket, listener });
        Some(connections.collect())
    }
}

impl From<Socket> for Parcel {
    fn from(stored: Socket) -> Self {
        Self(stored)
    }
}

impl AsFd for Parcel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn send(sender: &Socket, connections: &[KeptConnection]) -> io::Result<()> {
    let sockets: Vec<_> = connections.iter().map(|it| it.socket.as_fd()).collect();
    let ids: Vec<_> = connections.iter().map(|it| it.listener.0).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MESSAGE_COUNT_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&sockets));
    let data = [IoSlice::new(ids.as_flattened())];
    sendmsg(sender, &data, &mut control, SendFlags::DONTWAIT)?;
    Ok(())
}
