//! Caps the kernel's buffers of a TCP socket, for which a container pays. Linux would grow each of them to megabytes.
//!
//! Errors are ignored, because some sandboxes lack these options.

use std::os::fd::AsFd;

use nix::sys::socket::setsockopt;
use nix::{libc, setsockopt_impl};
use socket2::SockRef;

/// The kernel completes a segment of this size before it looks at the limit of unsent bytes.
const SEGMENT_SIZE: u32 = 64 << 10;

#[derive(Clone, Copy)]
struct WindowClamp;

setsockopt_impl!(
    WindowClamp,
    libc::IPPROTO_TCP,
    libc::TCP_WINDOW_CLAMP,
    usize,
    nix::sys::socket::sockopt::SetUsize
);

/// Caps the unsent output at `size` bytes, or lifts the cap. Output in flight does not count.
pub(crate) fn cap_output(socket: &impl AsFd, size: Option<u32>) {
    let unsent_max = size.map_or(0, |size| size - SEGMENT_SIZE);
    let _ = SockRef::from(socket).set_tcp_notsent_lowat(unsent_max);
}

/// Caps the unread input at `size` bytes. This cannot be undone, because it ends the kernel's autotuning for good.
pub(crate) fn cap_input(socket: &impl AsFd, size: u32) {
    // The kernel limits the number to `net.core.rmem_max`, and then doubles it.
    let _ = SockRef::from(socket).set_recv_buffer_size(size as usize / 2);
    // Without autotuning, the window would otherwise stay at its first 64 KiB.
    let _ = setsockopt(socket, WindowClamp, &(size as usize));
}
