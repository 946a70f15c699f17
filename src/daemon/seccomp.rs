//! Seccomp filter (`-o drop_privileges`).
//!
//! The filter is a deny list: system calls that are useful to an attacker but not to a cache fail with EPERM. An allow
//! list would break whenever a new libc starts using other calls.
//!
//! System calls newer than Linux 5.0 fail with ENOSYS, and libraries then use older ones. This also blocks `io_uring`,
//! the new mount and process calls, and the x32 calls of x86-64.

use std::collections::BTreeMap;

use nix::libc::{self, c_long};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch, sock_filter,
};

#[cfg(not(all(target_arch = "aarch64", target_env = "musl")))]
const KEXEC_FILE_LOAD: c_long = libc::SYS_kexec_file_load;
/// The libc crate has no constant for this call on aarch64 with musl.
#[cfg(all(target_arch = "aarch64", target_env = "musl"))]
const KEXEC_FILE_LOAD: c_long = 294;

/// Calls that start programs, access other processes, change the user or the system, or connect to other hosts.
const DENIED: &[c_long] = &[
    libc::SYS_acct,
    libc::SYS_add_key,
    libc::SYS_adjtimex,
    libc::SYS_bpf,
    libc::SYS_capset,
    libc::SYS_chroot,
    libc::SYS_clock_adjtime,
    libc::SYS_clock_settime,
    libc::SYS_connect,
    libc::SYS_delete_module,
    libc::SYS_execve,
    libc::SYS_execveat,
    libc::SYS_fanotify_init,
    libc::SYS_finit_module,
    libc::SYS_init_module,
    libc::SYS_kcmp,
    KEXEC_FILE_LOAD,
    libc::SYS_kexec_load,
    libc::SYS_keyctl,
    libc::SYS_migrate_pages,
    libc::SYS_mknodat,
    libc::SYS_mount,
    libc::SYS_move_pages,
    libc::SYS_name_to_handle_at,
    libc::SYS_open_by_handle_at,
    libc::SYS_perf_event_open,
    libc::SYS_personality,
    libc::SYS_pivot_root,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_ptrace,
    libc::SYS_quotactl,
    libc::SYS_reboot,
    libc::SYS_request_key,
    libc::SYS_setdomainname,
    libc::SYS_setfsgid,
    libc::SYS_setfsuid,
    libc::SYS_setgid,
    libc::SYS_setgroups,
    libc::SYS_sethostname,
    libc::SYS_setns,
    libc::SYS_setregid,
    libc::SYS_setresgid,
    libc::SYS_setresuid,
    libc::SYS_setreuid,
    libc::SYS_settimeofday,
    libc::SYS_setuid,
    libc::SYS_socket,
    libc::SYS_swapoff,
    libc::SYS_swapon,
    libc::SYS_syslog,
    libc::SYS_umount2,
    libc::SYS_unshare,
    libc::SYS_userfaultfd,
];

/// Calls that exist only on x86-64.
#[cfg(target_arch = "x86_64")]
const DENIED_ON_THIS_ARCH: &[c_long] = &[libc::SYS_ioperm, libc::SYS_iopl, libc::SYS_mknod];
#[cfg(not(target_arch = "x86_64"))]
const DENIED_ON_THIS_ARCH: &[c_long] = &[];

/// First system call that Linux 5.0 does not have. From here on, the numbers are the same on all architectures.
const FIRST_UNKNOWN: c_long = libc::SYS_pidfd_send_signal;

/// Applies the filter to all threads, permanently.
pub(super) fn confine() -> Result<(), String> {
    seccompiler::apply_filter_all_threads(&filter()?).map_err(|error| error.to_string())
}

/// Fails if this host does not support seccomp filters, as under emulators. The filter is tried on a throwaway thread.
pub(super) fn check() -> Result<(), String> {
    let filter = filter()?;
    let thread = std::thread::Builder::new().spawn(move || seccompiler::apply_filter(&filter));
    let applied = thread.map_err(|error| error.to_string())?.join();
    let applied = applied.map_err(|_| "a thread has failed".to_owned())?;
    applied.map_err(|error| error.to_string())
}

fn filter() -> Result<BpfProgram, String> {
    let machine = TargetArch::try_from(std::env::consts::ARCH).map_err(|e| e.to_string())?;
    let denied = DENIED.iter().chain(DENIED_ON_THIS_ARCH);
    let mut denied: BTreeMap<_, _> = denied.map(|call| (*call, Vec::new())).collect();
    denied.insert(libc::SYS_clone, vec![new_user_namespace()?]);
    let refuse = SeccompAction::Errno(libc::EPERM.unsigned_abs());
    let listed = SeccompFilter::new(denied, SeccompAction::Allow, refuse, machine)
        .and_then(BpfProgram::try_from)
        .map_err(|error| error.to_string())?;
    Ok([&refuse_unknown()[..], &listed].concat())
}

/// Matches a `clone` that creates a user namespace, in which the caller would be root. `clone` cannot be denied
/// entirely, because it also starts threads.
fn new_user_namespace() -> Result<SeccompRule, String> {
    let flag = u64::from(libc::CLONE_NEWUSER.unsigned_abs());
    let length = SeccompCmpArgLen::Qword;
    let operator = SeccompCmpOp::MaskedEq(flag);
    SeccompCondition::new(0, length, operator, flag)
        .and_then(|condition| SeccompRule::new(vec![condition]))
        .map_err(|error| error.to_string())
}

/// Builds a BPF program that fails system calls numbered [`FIRST_UNKNOWN`] or higher with ENOSYS, as an older kernel
/// would. It is hand-written because `seccompiler` compares call numbers only for equality.
#[expect(
    clippy::cast_possible_truncation,
    reason = "codes are below 256 and numbers of calls below 2^31"
)]
fn refuse_unknown() -> [sock_filter; 3] {
    let instruction = |code: u32, jf, k| sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    // The system call number is the first word of the filter's input.
    let load_number = instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0);
    let is_unknown = libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K;
    let unknown = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();
    [
        load_number,
        instruction(is_unknown, 1, FIRST_UNKNOWN as u32),
        instruction(libc::BPF_RET | libc::BPF_K, 0, unknown),
    ]
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::process::Command;

    use rustix::process::{PidfdFlags, getpid, pidfd_open};

    use super::*;

    #[test]
    fn a_filtered_thread_accepts_connections_but_starts_no_program() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        // In a separate thread, so that other tests are not affected.
        let (accepted, program, socket, newer) = std::thread::spawn(move || {
            seccompiler::apply_filter(&filter().unwrap()).unwrap();
            let program = Command::new("/bin/true").status();
            let newer = pidfd_open(getpid(), PidfdFlags::empty());
            // Threads need `clone`; libc tries `clone3` first.
            std::thread::spawn(|| ()).join().unwrap();
            let socket = TcpListener::bind("127.0.0.1:0");
            (listener.accept(), program, socket, newer)
        })
        .join()
        .unwrap();
        assert_eq!(accepted.unwrap().1, client.local_addr().unwrap());
        for error in [program.unwrap_err(), socket.unwrap_err()] {
            assert_eq!(error.raw_os_error(), Some(libc::EPERM));
        }
        assert_eq!(newer.unwrap_err(), rustix::io::Errno::NOSYS);
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "the filter sees words of 32 bits"
    )]
    /// Interprets the filter for a system call, as the kernel does.
    fn run_filter(program: &[sock_filter], number: c_long, argument: u64) -> u32 {
        let machine = match std::env::consts::ARCH {
            "x86_64" => 0xc000_003e,
            "aarch64" => 0xc000_00b7,
            other => panic!("unknown architecture: {other}"),
        };
        let [low, high] = [argument as u32, (argument >> 32) as u32];
        // Number, architecture, instruction pointer, first argument.
        let words = [number as u32, machine, 0, 0, low, high];
        let mut accumulator = 0;
        let mut at = 0;
        loop {
            let sock_filter { code, jt, jf, k } = program[at].clone();
            at += 1;
            let jump = |is_so: bool| usize::from(if is_so { jt } else { jf });
            match code {
                0x20 => accumulator = words.get(k as usize / 4).copied().unwrap_or(0),
                0x54 => accumulator &= k,
                0x05 => at += k as usize,
                0x15 => at += jump(accumulator == k),
                0x25 => at += jump(accumulator > k),
                0x35 => at += jump(accumulator >= k),
                0x06 => return k,
                other => panic!("unknown instruction: {other:#x}"),
            }
        }
    }

    #[test]
    fn equivalents_of_denied_calls_are_denied() {
        /// Flag of x32 system call numbers.
        const X32: c_long = 0x4000_0000;
        let program = filter().unwrap();
        let refused = |number, argument| {
            let verdict = run_filter(&program, number, argument);
            verdict != libc::SECCOMP_RET_ALLOW
        };
        for number in [
            libc::SYS_io_uring_setup,
            libc::SYS_io_uring_enter,
            libc::SYS_io_uring_register,
            libc::SYS_pidfd_getfd,
            libc::SYS_process_madvise,
            KEXEC_FILE_LOAD,
            libc::SYS_open_tree,
            libc::SYS_move_mount,
            libc::SYS_fsopen,
            libc::SYS_fsconfig,
            libc::SYS_fsmount,
            libc::SYS_fspick,
            libc::SYS_mount_setattr,
            libc::SYS_clone3,
            libc::SYS_connect,
            X32 | libc::SYS_connect,
            X32 | 520,
        ] {
            assert!(refused(number, 0), "{number}");
        }
        let threads = u64::from((libc::CLONE_VM | libc::CLONE_THREAD).unsigned_abs());
        let namespace = u64::from(libc::CLONE_NEWUSER.unsigned_abs());
        assert!(refused(libc::SYS_clone, namespace | threads));
        for (number, argument) in [
            (libc::SYS_clone, threads),
            (libc::SYS_read, 0),
            (libc::SYS_accept4, 0),
            (libc::SYS_openat, 0),
            (libc::SYS_statx, 0),
        ] {
            assert!(!refused(number, argument), "{number}");
        }
    }
}
