//! larderd in place of memcached: under its name, with its files and command lines.

mod sysconfig;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};

use crate::connections::Ipv4Network;
use crate::support::process::wait_until;
use crate::support::server::{larderd, oracle, run, use_program};
use crate::support::third_party::needs;
use crate::support::{Client, Server, path_text};

/// larderd under the name `memcached`, in this folder.
fn renamed(folder: &tempfile::TempDir) -> PathBuf {
    let program = folder.path().join("memcached");
    symlink(larderd(), &program).expect("a link");
    program
}

/// The TCP and UDP sockets in a network, and the mode of the Unix socket.
fn listeners(
    network: &Ipv4Network,
    program: &Path,
    flags: &[&str],
) -> (BTreeSet<String>, Option<u32>) {
    // memcached does not report readiness.
    let server = Server::start_unready_through(network.command(program), flags, &[]);
    let socket = server.socket();
    if socket.exists() {
        // Serves, so all other sockets are open.
        Client::unix(&socket).sync();
    }
    let table = |kind: &str| {
        let script = format!("ip netns exec $0 cat /proc/net/{kind}");
        network.run(&script).expect("a table of sockets")
    };
    let mut found = BTreeSet::new();
    // 0A is a listening socket, 07 an open UDP socket.
    for (kind, state) in [("tcp", "0A"), ("udp", "07")] {
        for line in table(kind).lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            if words.get(3) == Some(&state) {
                // Without -l, memcached serves all addresses, and larderd loopback.
                found.insert(format!(
                    "{kind} {}",
                    words[1].replace("00000000:", "0100007F:")
                ));
            }
        }
    }
    let mode = fs::metadata(&socket).map(|file| file.permissions().mode() & 0o777);
    (found, mode.ok())
}

#[test]
fn under_the_name_of_memcached_each_pair_of_options_opens_the_same_listeners() {
    needs!("memcached");
    let Some(network) = Ipv4Network::new("pairs") else {
        return;
    };
    let folder = tempfile::tempdir().expect("a folder");
    let program = renamed(&folder);
    let options = [
        ["-s", "FOLDER/socket"],
        ["-p", "11311"],
        ["-l", "127.0.0.2"],
        ["-U", "11312"],
        ["-a", "0660"],
    ];
    for (at, one) in options.iter().enumerate() {
        for other in &options[at..] {
            let flags = [one.as_slice(), other].concat();
            let wanted = listeners(&network, &oracle(), &flags);
            assert_eq!(listeners(&network, &program, &flags), wanted, "{flags:?}");
        }
    }
}

#[test]
fn scripts_find_the_version_of_memcached() {
    let folder = tempfile::tempdir().expect("a folder");
    use_program(Some(renamed(&folder)));
    assert_eq!(run(&["-V"], &[]).stdout, "memcached 1.6.47\n");
    let help = run(&["-h"], &[]).stdout;
    assert!(help.starts_with("memcached 1.6.47\n"), "{help}");
    assert!(help.contains("--memory-limit"), "{help}");
    use_program(None);
    assert!(run(&["-V"], &[]).stdout.starts_with("larder "));
}

/// Values of settings, and standard error.
fn settings(file: &str, text: &str, more: &[&str]) -> (Vec<String>, String) {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join(file);
    fs::write(&path, text).expect("a file");
    let load = |action| {
        run(
            &[&["--config", path_text(&path), action], more].concat(),
            &[],
        )
    };
    let printed = load("--print-config").stdout;
    let lines = printed.lines().filter(|line| !line.starts_with('#'));
    let values = lines.map(|line| {
        line.split(" # ")
            .next()
            .unwrap_or_default()
            .trim()
            .to_owned()
    });
    (values.collect(), load("--check-config").stderr)
}

#[test]
fn a_socket_in_a_file_of_memcached_is_the_only_listener() {
    let text = "-p 11311\n-l 127.0.0.1\n-U 11311\n-s /nonexistent/socket\n";
    for name in ["memcached.conf", "memcached_two.conf"] {
        let (values, _) = settings(name, text, &[]);
        assert!(values.contains(&"port 0".to_owned()), "{values:?}");
        assert!(values.contains(&"udp-port 0".to_owned()), "{values:?}");
    }
    // These are settings of larderd.
    for (name, more) in [
        ("larderd.conf", &[][..]),
        // Of the unit larderd@memcached-sessions.
        ("memcached-sessions.conf", &[]),
        ("memcached.conf", &["-p", "11311"]),
    ] {
        let (values, log) = settings(name, text, more);
        assert_eq!(values, [""; 0]);
        assert!(
            log.contains("`listen /nonexistent/socket,127.0.0.1`"),
            "{log}"
        );
    }
}

#[test]
fn the_settings_of_memcached_on_systems_with_rpm_apply() {
    let text = "# ours\nPORT=\"11311\"\nUSER=\"root\"\nMAXCONN=\"77\"\nCACHESIZE=\"4096\"\n\
                OPTIONS=\"-l 127.0.0.2,127.0.0.3 -vv -o idle_timeout=5\"\n";
    let (values, log) = settings("memcached", text, &[]);
    for wanted in [
        "port 11311",
        "user root",
        "conn-limit 77",
        "memory-limit 4096",
        "listen 127.0.0.2,127.0.0.3",
        "idle-timeout 5",
        "verbose 2",
    ] {
        assert!(values.contains(&wanted.to_owned()), "{wanted}: {values:?}");
    }
    assert!(!log.contains("ignored"), "{log}");
    let (values, _) = settings("memcached", "PORT=\"\"\nOPTIONS=\"\"\n", &[]);
    assert!(values.contains(&"port 11211".to_owned()), "{values:?}");
    let (_, log) = settings("memcached", "OPTIONS=\"--nonsense\"\n", &[]);
    assert!(log.contains("--nonsense"), "{log}");
}

#[test]
fn a_daemon_in_the_background_keeps_the_name_of_its_link() {
    let folder = tempfile::tempdir().expect("a directory");
    let pid_file = folder.path().join("pid");
    use_program(Some(renamed(&folder)));
    let flags = ["-d", "-u", "root", "-p", "-1", "-P", path_text(&pid_file)];
    let ended = run(&flags, &[]);
    use_program(None);
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    let pid = fs::read_to_string(&pid_file).expect("a PID file");
    let pid: i32 = pid.trim().parse().expect("a PID");
    // pgrep, killall, ss and start-stop-daemon compare this name.
    let name = fs::read_to_string(format!("/proc/{pid}/comm"));
    kill_process(Pid::from_raw(pid).expect("a PID"), Signal::TERM).expect("a signal");
    assert!(wait_until(|| !pid_file.exists()));
    assert_eq!(name.expect("a name"), "memcached\n");
}

#[test]
fn the_log_of_vv_says_how_to_see_commands() {
    let server = Server::start(&["-vv"]);
    let has_hint = || server.log().contains("`larder monitor`");
    assert!(wait_until(has_hint), "{}", server.log());
}
