//! larderd as a process: options, signals, graceful stop, exit codes.

mod check_config;

use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::signal::SigSet;
use rustix::process::Signal;

use crate::support::client::show;
use crate::support::process::{is_root, wait_until};
use crate::support::server::{free_port, larderd, remove_test_variables, run};
use crate::support::terminal::{CTRL_C, Terminal};
use crate::support::third_party::needs;
use crate::support::{Client, Server, path_text, text_file};

#[test]
fn sigterm_and_sigint_stop_cleanly() {
    // larderd inherits the signal mask of this thread.
    SigSet::all().thread_block().expect("a signal mask");
    for signal in [Signal::TERM, Signal::INT] {
        let mut server = Server::start(&[]);
        let mut client = server.connect();
        client.sync();
        server.signal(signal);
        let status = server.await_exit();
        assert_eq!(status.code(), Some(0), "{signal:?}: {}", server.log());
        client.expect_close();
    }
}

#[test]
fn an_address_can_be_named_several_times() {
    let port = free_port().to_string();
    for all in [
        &["127.0.0.1", "127.0.0.1"][..],
        &["127.0.0.1,localhost"],
        &["0.0.0.0", "0.0.0.0", "127.0.0.1"],
    ] {
        let addresses = all.iter().flat_map(|address| ["-l", address]);
        let flags: Vec<&str> = ["-p", &port, "-U0"].into_iter().chain(addresses).collect();
        let server = Server::start_bare(&flags);
        server.connect().sync();
    }
}

#[test]
fn sigusr1_stops_gracefully() {
    let mut server = Server::start(&[]);
    server.signal(Signal::USR1);
    assert_eq!(server.await_exit().code(), Some(0), "{}", server.log());
}

/// Stops a server with three clients: one that is uploading, one that has not read its replies, and an
/// idle one.
fn stop_with_clients(flags: &[&str], stop: impl Fn(&Server)) -> (Server, Client, Client) {
    const SIZE: usize = 1_000_000;
    let server = Server::start(&[&["-t", "2"], flags].concat());
    let value = "v".repeat(SIZE);
    let mut idle = server.connect();
    idle.ask(format!("set big 0 0 {SIZE}\r\n{value}\r\n"), "STORED\r\n");
    let mut reader = server.connect();
    reader.send("get big\r\n".repeat(40));
    let mut uploader = server.connect();
    uploader.send(format!("set late 0 0 {SIZE}\r\n{}", &value[..SIZE / 2]));
    for state in ["conn_mwrite", "conn_nread"] {
        let shown = format!(":state {state}");
        let is_shown = |line: &String| line.ends_with(&shown);
        assert!(wait_until(|| idle
            .list("stats clients")
            .iter()
            .any(is_shown)));
    }
    stop(&server);
    // The idle client is closed immediately.
    idle.expect_close();
    (server, reader, uploader)
}

#[test]
fn a_graceful_stop_finishes_requests_and_closes_idle_clients() {
    for signal in [Signal::TERM, Signal::USR1] {
        let flags = ["--drain-timeout", "3600"];
        let (mut server, mut reader, mut uploader) =
            stop_with_clients(&flags, |server| server.signal(signal));
        let address = server.address();
        assert!(wait_until(|| std::net::TcpStream::connect(address).is_err()));
        uploader.ask(format!("{}\r\n", "v".repeat(500_000)), "STORED\r\n");
        uploader.expect_close();
        for _ in 0..40 {
            reader.expect("VALUE big 0 1000000\r\n");
            reader.take(1_000_000);
            reader.expect("\r\nEND\r\n");
        }
        reader.expect_close();
        assert!(server.await_exit().success(), "{}", server.log());
    }
}

#[test]
fn the_drain_timeout_limits_a_graceful_stop() {
    // The drain lasts at most the timeout. There is none with 0 or after SIGINT.
    for (timeout, signal) in [
        ("1", Signal::TERM),
        ("0", Signal::TERM),
        ("3600", Signal::INT),
    ] {
        let flags = ["--drain-timeout", timeout];
        let (mut server, _reader, mut uploader) =
            stop_with_clients(&flags, |server| server.signal(signal));
        assert!(server.await_exit().success(), "{}", server.log());
        uploader.expect_close();
    }
    // A later signal ends the drain.
    for first in [Signal::TERM, Signal::USR1] {
        let flags = ["--drain-timeout", "3600"];
        let (mut server, _reader, _uploader) =
            stop_with_clients(&flags, |server| server.signal(first));
        assert!(wait_until(|| {
            server.signal(Signal::TERM);
            server.exited().is_some()
        }));
        assert_eq!(server.await_exit().code(), Some(128 + 15));
    }
}

/// As `timeout` sends them, and a terminal together with a parent process.
#[test]
fn signals_at_the_same_time_are_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let snapshot = folder.path().join("snapshot");
    let flags = [
        "--drain-timeout",
        "3600",
        "--snapshot",
        path_text(&snapshot),
    ];
    for signals in [[Signal::TERM, Signal::USR1], [Signal::USR1, Signal::TERM]] {
        let (mut server, reader, mut uploader) = stop_with_clients(&flags, |server| {
            for signal in signals {
                server.signal(signal);
            }
        });
        uploader.ask(format!("{}\r\n", "v".repeat(500_000)), "STORED\r\n");
        drop(reader);
        assert_eq!(server.await_exit().code(), Some(0), "{}", server.log());
        let server = Server::start(&flags);
        let mut client = server.connect();
        client.ask("mg late s\r\n", "HD s1000000\r\n");
    }
}

#[test]
fn an_address_in_use_has_its_own_exit_code() {
    let server = Server::start(&["-l", "FOLDER/socket"]);
    let (port, socket) = (server.address().port().to_string(), server.socket());
    let admin = format!("127.0.0.1:{port}");
    for (flags, code) in [
        (["-l", "127.0.0.1", "-p", &port], 69),
        (["-p", "0", "-s", path_text(&socket)], 69),
        (["-p", "-1", "--admin", &admin], 69),
        // systemd tries again: no host has this address, which is for documentation, but the network can be late.
        (["-p", &port, "-l", "192.0.2.1"], 1),
    ] {
        let ended = run(&[&["-u", "root"], &flags[..]].concat(), &[]);
        assert_eq!(ended.code, Some(code), "{flags:?}: {}", ended.stderr);
    }
    server.connect().sync();
}

#[test]
fn a_graceful_stop_under_load_sends_only_complete_replies() {
    let mut server = Server::start(&["-t", "2", "--drain-timeout", "3600"]);
    let answers = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for number in 0..8 {
            let (server, answers) = (&server, &answers);
            scope.spawn(move || {
                let mut client = server.connect();
                let set = format!("set k{number} 0 0 2\r\nok\r\n");
                let get = format!("get k{number}\r\n");
                let pipeline = format!("{set}{}", get.repeat(9));
                let value = format!("VALUE k{number} 0 2\r\nok\r\nEND\r\n");
                let expected = format!("STORED\r\n{}", value.repeat(9));
                while client.try_send(&pipeline) {
                    let mut received = Vec::new();
                    while received.len() < expected.len() && !client.ended() {
                        received.extend(client.drain(Duration::from_millis(1)));
                    }
                    // A pipeline is answered completely or not at all.
                    let whole = received == expected.as_bytes();
                    assert!(whole || received.is_empty(), "{}", show(&received));
                    if !whole {
                        break;
                    }
                    answers.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        assert!(wait_until(|| answers.load(Ordering::Relaxed) > 500));
        server.signal(Signal::TERM);
    });
    assert!(server.await_exit().success(), "{}", server.log());
}

#[test]
fn sighup_does_not_disturb_clients() {
    let server = Server::start(&[]);
    let mut client = server.connect();
    client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.signal(Signal::HUP);
    client.ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
    server.connect().sync();
}

#[test]
fn the_shutdown_command_stops_the_server() {
    for command in ["shutdown\r\n", "shutdown graceful\r\n"] {
        let mut server = Server::start(&["-A"]);
        let mut client = server.connect();
        client.ask("shutdown zz\r\n", "CLIENT_ERROR invalid shutdown mode\r\n");
        client.send(command);
        assert_eq!(server.await_exit().code(), Some(0), "{command}");
    }
}

#[test]
fn open_access_from_other_hosts_causes_one_warning() {
    let users = text_file("foo:bar\n");
    let users = path_text(users.path());
    let warning = "can read and change all items";
    for (flags, count) in [
        (&["-p", "-1", "-l", "0.0.0.0"][..], 1),
        (&["-p", "-1", "-l", "0.0.0.0,::"], 1),
        (&["-p", "-1", "-l", "0.0.0.0", "-Y", users], 0),
        (&["-p", "-1", "-l", "127.0.0.1"], 0),
        (&["-p", "-1"], 0),
    ] {
        let server = Server::start_bare(flags);
        server.connect().send("version\r\n");
        assert_eq!(server.log().matches(warning).count(), count, "{flags:?}");
    }
}

#[test]
fn help_version_and_license_are_printed_to_stdout() {
    for (flag, word) in [
        ("-h", "unix-socket"),
        ("--help", "memory-limit"),
        ("-V", "larder"),
        ("--version", "larder"),
        ("-i", "Copyright"),
    ] {
        let ended = run(&[flag], &[]);
        assert_eq!(ended.code, Some(0), "{flag}: {}", ended.stderr);
        assert!(ended.stdout.contains(word), "{flag}: {}", ended.stdout);
    }
}

#[test]
fn a_terminal_shows_addresses_and_a_first_command() {
    needs!("script");
    let flags = "-u root -l 127.0.0.1 -p -1 --admin localhost:0";
    let line = format!("{} {flags}", path_text(&larderd()));
    let mut terminal = Terminal::run(&line, &[]);
    let text = terminal.expect("Ctrl-C\r\n");
    terminal.press(CTRL_C);
    assert_eq!(terminal.wait(), Some(0), "{text}");
    for word in ["127.0.0.1:", "64 MiB", "http://", "| nc 127.0.0.1 "] {
        assert!(text.contains(word), "{word} in {text}");
    }
}

#[test]
fn log_lines_have_the_time_or_the_priority_for_the_journal() {
    let ended = run(&["--check-config", "-l", "0.0.0.0"], &[]);
    let (time, rest) = ended.stderr.split_once(' ').expect("a log line");
    humantime::parse_rfc3339(time).expect("a time");
    assert!(rest.starts_with("warn  -l 0.0.0.0"), "{rest}");
    // systemd sets the variable to the device and inode of the journal's socket.
    let line = "JOURNAL_STREAM=$(stat -Lc %d:%i /dev/stderr) exec \"$@\"";
    let mut shell = Command::new("sh");
    remove_test_variables(&mut shell);
    shell.args(["-c", line, "sh", path_text(&larderd())]);
    let output = shell.args(["--check-config", "-l", "0.0.0.0"]).output();
    let output = output.expect("a shell");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.starts_with("<4>warn  -l 0.0.0.0"), "{text}");
    let mut shell = Command::new("sh");
    remove_test_variables(&mut shell);
    let output = shell
        .args(["-c", line, "sh", path_text(&larderd()), "-m", "abc"])
        .output();
    let output = output.expect("a shell");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.starts_with("<3>larderd: -m"), "{text}");
}

#[test]
fn invalid_options_are_named_with_their_value() {
    let wrong: &[(&[&str], &[&str])] = &[
        (&["--no-such-option"], &["--no-such-option"]),
        (&["-m", "many"], &["-m", "many"]),
        (&["-p", "99999"], &["-p", "99999"]),
        (&["-t", "0"], &["-t", "0"]),
        (&["-c", "-1"], &["-c"]),
        (&["-I", "3g"], &["-I", "3g"]),
        (&["-I", "10"], &["-I", "10"]),
        (&["-f", "1"], &["-f", "1"]),
        (&["-o", "no_such_thing"], &["no_such_thing"]),
        (&["-o", "idle_timeout=soon"], &["idle_timeout", "soon"]),
        (&["-B", "morse"], &["-B", "morse"]),
        (&["--config", "/nonexistent/file"], &["/nonexistent/file"]),
    ];
    for (flags, words) in wrong {
        let ended = run(flags, &[]);
        assert!(
            ended.code.is_some_and(|code| code != 0),
            "{flags:?} is accepted"
        );
        for word in *words {
            let is_named = ended.stderr.contains(word);
            assert!(is_named, "{flags:?} does not say {word}: {}", ended.stderr);
        }
        assert!(!ended.stderr.contains("panicked"), "{}", ended.stderr);
    }
}

#[test]
fn invalid_variables_are_named() {
    let ended = run(&["--check-config"], &[("LARDER_MEMORY_LIMIT", "many")]);
    assert_ne!(ended.code, Some(0));
    let text = ended.stderr;
    assert!(text.contains("LARDER_MEMORY_LIMIT"), "{text}");
    assert!(text.contains("many"), "{text}");
}

#[test]
fn check_config_and_print_config_do_not_serve() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("memcached.conf");
    let text = "# as Debian writes it\n-m 128\n\n-p 11311\n-l 127.0.0.1\n-o idle_timeout=9\n";
    std::fs::write(&file, text).expect("a file");
    let name = file.to_string_lossy().into_owned();
    let checked = run(&["--config", &name, "--check-config"], &[]);
    assert_eq!(checked.code, Some(0), "{}", checked.stderr);
    let printed = run(&["--config", &name, "--print-config"], &[]);
    assert_eq!(printed.code, Some(0), "{}", printed.stderr);
    assert!(printed.stdout.contains("11311"), "{}", printed.stdout);
    assert!(printed.stdout.contains(&name), "{}", printed.stdout);
    // The files that the settings name are checked too.
    let users = folder.path().join("users");
    std::fs::write(&users, "foo:bar\nbroken\n").expect("a file");
    let users = users.to_string_lossy().into_owned();
    for (flags, wrong) in [
        (["-Y", &users], format!("{users}:2: ")),
        (
            ["-Zo", "ssl_chain_cert=/no/such/file"],
            "/no/such/file: ".to_owned(),
        ),
    ] {
        let checked = run(&[&flags[..], &["--check-config"]].concat(), &[]);
        assert_eq!(checked.code, Some(1), "{}", checked.stdout);
        assert!(checked.stderr.contains(&wrong), "{}", checked.stderr);
    }
}

#[test]
fn check_config_finds_addresses_that_cannot_be_served() {
    // Too long for DNS, so that no server is asked.
    let name = "x".repeat(64);
    let with_name = format!("127.0.0.1,{name}");
    for (flags, wrong) in [
        // No host has these addresses: they are for documentation.
        (["-l", "192.0.2.1"], "192.0.2.1:11211 (-l, -p)"),
        (["-l", &with_name], &*name),
        (["--admin", "192.0.2.1:9150"], "192.0.2.1:9150 (--admin)"),
    ] {
        let flags = [&flags[..], &["--check-config", "--public-metrics"]].concat();
        let checked = run(&flags, &[]);
        assert_eq!(checked.code, Some(1), "{flags:?}: {}", checked.stdout);
        assert!(
            checked.stderr.contains(wrong),
            "{flags:?}: {}",
            checked.stderr
        );
    }
    // A port that the running larderd uses is no error.
    let (server, admin) = crate::admin::start(&["-U", "-1"]);
    let (port, admin) = (server.address().port().to_string(), admin.to_string());
    let flags = [
        "--check-config",
        "-l",
        "127.0.0.1",
        "-p",
        &port,
        "--admin",
        &admin,
    ];
    let checked = run(&flags, &[]);
    assert_eq!(checked.code, Some(0), "{}", checked.stderr);
    server.connect().sync();
}

#[test]
fn check_config_as_root_warns_of_a_missing_user() {
    // Root checks the settings of units that start larderd as their own user, so that this is no error.
    let file = text_file("-u no-such-user\n");
    for (flags, warning) in [
        (&[][..], "started as root: set a user with -u"),
        (
            &["--config", path_text(file.path())],
            "-u no-such-user: unknown user",
        ),
        (&["-u", "root"], ""),
    ] {
        let ended = run(&[flags, &["--check-config"]].concat(), &[]);
        assert_eq!(ended.code, Some(0), "{flags:?}: {}", ended.stderr);
        let quiet = warning.is_empty() || !is_root();
        assert_eq!(ended.stderr.is_empty(), quiet, "{}", ended.stderr);
        assert!(quiet || ended.stderr.contains(warning), "{}", ended.stderr);
    }
}

#[test]
fn a_memory_limit_above_the_memory_of_the_host_is_warned_of() {
    let warning = "-m is 4194304 MiB, and this host or container has";
    let checked = run(&["--check-config", "-m", "4t"], &[]);
    assert_eq!(checked.code, Some(0), "{}", checked.stderr);
    assert!(checked.stderr.contains(warning), "{}", checked.stderr);
    let checked = run(&["--check-config", "-u", "root", "-m", "8"], &[]);
    assert_eq!(checked.stderr, "");
}

#[test]
fn the_command_line_has_priority_over_environment_and_file() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("larder.conf");
    std::fs::write(&file, "-m 100\n-c 100\n-t 3\n").expect("a file");
    let name = file.to_string_lossy().into_owned();
    let flags = ["--config", &name, "-m", "300", "--print-config"];
    let ended = run(
        &flags,
        &[("LARDER_MEMORY_LIMIT", "200"), ("LARDER_CONN_LIMIT", "200")],
    );
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    for number in ["300", "200"] {
        assert!(ended.stdout.contains(number), "{}", ended.stdout);
    }
}

#[test]
fn a_port_in_use_stops_the_start() {
    let server = Server::start(&[]);
    let port = server.address().port().to_string();
    let user: &[&str] = if is_root() { &["-u", "root"] } else { &[] };
    let mut flags = vec!["-l", "127.0.0.1", "-p", &port, "-U", "0"];
    flags.extend(user);
    let ended = run(&flags, &[]);
    assert_ne!(ended.code, Some(0));
    assert!(ended.stderr.contains(&port), "{}", ended.stderr);
    server.connect().sync();
}

#[test]
fn the_pid_file_exists_while_the_process_runs() {
    let mut server = Server::start(&["-P", "FOLDER/pid"]);
    let file = server.folder().join("pid");
    let mut text = String::new();
    assert!(wait_until(|| {
        text = std::fs::read_to_string(&file).unwrap_or_default();
        !text.trim().is_empty()
    }));
    assert_eq!(text.trim(), server.pid().to_string());
    server.signal(Signal::TERM);
    server.await_exit();
    assert!(!file.exists(), "the pid file remains");
}

#[test]
fn the_pid_file_of_the_next_process_is_not_removed() {
    let mut first = Server::start(&["-P", "FOLDER/pid"]);
    let file = first.folder().join("pid");
    let second = Server::start(&["-P", path_text(&file)]);
    first.signal(Signal::TERM);
    first.await_exit();
    let text = std::fs::read_to_string(&file).expect("a PID file");
    assert_eq!(text.trim(), second.pid().to_string());
}

#[test]
fn a_pid_file_that_cannot_be_written_causes_one_warning() {
    let folder = tempfile::tempdir().expect("a folder");
    // Has the PID of a running process, and no room for the longer name of its replacement.
    let file = folder.path().join("p".repeat(253));
    std::fs::write(&file, "1\n").expect("a file");
    let server = Server::start(&["-P", path_text(&file)]);
    assert!(wait_until(|| server.log().contains("PID file")));
    let log = server.log();
    assert_eq!(log.matches("PID file").count(), 1, "{log}");
    assert!(log.contains("cannot write the PID file"), "{log}");
}

#[test]
fn the_log_has_no_keys_or_values() {
    let mut server = Server::start(&["-vv"]);
    let mut client = server.connect();
    client.ask("set somekey 0 0 6\r\nsecret\r\n", "STORED\r\n");
    client.ask("get somekey\r\n", "VALUE somekey 0 6\r\nsecret\r\nEND\r\n");
    client.ask("bogus secret\r\n", "ERROR\r\n");
    drop(client);
    server.signal(Signal::TERM);
    server.await_exit();
    let log = server.log();
    assert!(!log.contains("secret"), "{log}");
    assert!(!log.contains("panicked"), "{log}");
}
