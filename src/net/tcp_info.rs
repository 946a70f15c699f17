//! The socket option `TCP_INFO`.
//!
//! qemu-user returns only its first four bytes, which makes nix's own reader of structs panic.

use std::ffi::c_void;
use std::os::fd::AsFd;
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::Get;
use nix::{getsockopt_impl, libc};

/// The start of the kernel's `struct tcp_info`, up to `tcpi_snd_wnd`, which is zero before Linux 5.4.
type Fields = [u32; SEND_WINDOW + 1];

// Positions in `Fields`.
const SEGMENT_SIZE: usize = 4;
const UNACKNOWLEDGED_SEGMENTS: usize = 6;
const LAST_DATA_SENT: usize = 11;
const LAST_DATA_RECV: usize = 13;
const UNSENT_SIZE: usize = 36;
const SEND_WINDOW: usize = 57;

struct Reader {
    fields: Fields,
    size: libc::socklen_t,
}

impl Get<Option<Fields>> for Reader {
    fn uninit() -> Self {
        Self {
            fields: [0; _],
            size: size_of::<Fields>().try_into().expect("a small size"),
        }
    }

    fn ffi_ptr(&mut self) -> *mut c_void {
        self.fields.as_mut_ptr().cast()
    }

    fn ffi_len(&mut self) -> *mut libc::socklen_t {
        &raw mut self.size
    }

    #[expect(unsafe_code, reason = "the trait has this signature")]
    unsafe fn assume_init(self) -> Option<Fields> {
        (self.size as usize > LAST_DATA_RECV * size_of::<u32>()).then_some(self.fields)
    }
}

#[derive(Clone, Copy)]
struct TcpInfo;

getsockopt_impl!(
    TcpInfo,
    libc::IPPROTO_TCP,
    libc::TCP_INFO,
    Option<Fields>,
    Reader
);

/// `None` for a Unix socket, and under qemu-user.
fn field(socket: &impl AsFd, position: usize) -> Option<u32> {
    Some(getsockopt(socket, TcpInfo).ok()??[position])
}

/// The time since the last output, or else since the handshake.
pub(super) fn time_without_output(socket: &impl AsFd) -> Option<Duration> {
    field(socket, LAST_DATA_SENT).map(|ms| Duration::from_millis(ms.into()))
}

/// The time since the last input has arrived, or else since the handshake.
pub(super) fn time_without_input(socket: &impl AsFd) -> Option<Duration> {
    field(socket, LAST_DATA_RECV).map(|ms| Duration::from_millis(ms.into()))
}

/// The further bytes that the peer has offered to take, whether or not its program reads. Zero if that is unknown.
pub(super) fn window_room(socket: &impl AsFd) -> usize {
    let Ok(Some(fields)) = getsockopt(socket, TcpInfo) else {
        return 0;
    };
    let field = |position: usize| fields[position] as usize;
    let used = field(UNACKNOWLEDGED_SEGMENTS) * field(SEGMENT_SIZE) + field(UNSENT_SIZE);
    field(SEND_WINDOW).saturating_sub(used)
}
