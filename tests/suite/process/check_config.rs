//! `--check-config` agrees with startup, and disturbs neither a running daemon nor its files.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use crate::support::process::is_root;
use crate::support::server::{Exited, free_port, run};
use crate::support::tier::skip;
use crate::support::{Server, path_text};

const VALID: &str = "The configuration is valid.\n";

/// An account that every Debian system has.
const OTHER_USER: &str = "daemon";

/// Runs larderd with these words, in which `DIR` stands for the directory.
fn larderd(directory: &Path, words: &str) -> Exited {
    let words = words.replace("DIR", path_text(directory));
    run(&words.split_whitespace().collect::<Vec<_>>(), &[])
}

fn write(path: &Path, text: &str, mode: u32) {
    fs::write(path, text).expect("a file");
    set_mode(path, mode);
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("a mode");
}

/// Asserts that startup fails, and that the check reports the cause.
#[track_caller]
fn assert_both_fail(directory: &Path, words: &str, cause: &str) {
    let checked = larderd(directory, &format!("{words} --check-config"));
    assert_eq!(checked.code, Some(1), "{words}: {}", checked.stderr);
    assert_eq!(checked.stdout, "", "{words}");
    assert!(
        checked.stderr.contains(cause),
        "{words}: {}",
        checked.stderr
    );
    let started = larderd(directory, words);
    assert!(started.code.is_some_and(|code| code != 0), "{words}");
}

/// Asserts that the check succeeds, but names this setting instead of calling the configuration valid.
#[track_caller]
fn assert_caveat(checked: &Exited, setting: &str) {
    assert_eq!(checked.code, Some(0), "{}", checked.stderr);
    assert!(!checked.stdout.contains("valid"), "{}", checked.stdout);
    assert!(checked.stdout.contains(setting), "{}", checked.stdout);
    assert!(checked.stderr.contains(setting), "{}", checked.stderr);
}

#[test]
fn files_that_startup_cannot_use_are_errors() {
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    write(&directory.join("text"), "Not larderd's file.\n", 0o600);
    symlink(directory.join("text"), directory.join("link")).expect("a link");
    symlink(directory, directory.join("same")).expect("a link");
    let long_socket = format!("-l DIR/{}", "x".repeat(110));
    for (words, cause) in [
        ("--snapshot DIR/missing/file", "No such file"),
        ("-e DIR/missing/file", "No such file"),
        ("--cluster-state DIR/missing/file", "No such file"),
        ("-o ext_path=DIR/missing/file:64m", "No such file"),
        ("-l DIR/missing/file", "No such file"),
        ("--admin DIR/missing/file", "No such file"),
        ("--cluster-state DIR/text/file", "Not a directory"),
        ("--snapshot DIR", "not a regular file"),
        ("-o ext_path=DIR:64m", "not a regular file"),
        ("-e DIR/link", "not a regular file"),
        ("--snapshot DIR/text", "has not written"),
        ("-e DIR/text", "has not written"),
        ("-o ext_path=DIR/text:64m", "has not written"),
        ("-l DIR/text", "not a socket"),
        (&long_socket, "too long"),
        ("-e DIR/one -o ext_path=DIR/same/one:64m", "a file each"),
    ] {
        let words = format!("-u root -l 127.0.0.1 -p -1 -t 1 {words}");
        assert_both_fail(directory, &words, cause);
    }
    let port_file = directory.join("missing/ports");
    let variable = ("MEMCACHED_PORT_FILENAME", path_text(&port_file));
    assert_eq!(run(&["--check-config"], &[variable]).code, Some(1));
}

#[test]
fn listeners_that_block_each_other_are_errors() {
    let directory = tempfile::tempdir().expect("a directory");
    let port = free_port();
    for (words, cause) in [
        ("-l 127.0.0.1,0.0.0.0", "overlaps 127.0.0.1"),
        ("-l 127.0.0.1,proto[ascii]:127.0.0.1", "overlaps 127.0.0.1"),
        (&format!("--admin {port}"), "listens there too"),
        ("-l DIR/socket --admin DIR/socket", "listens there too"),
    ] {
        let words = format!("-u root -p {port} {words}");
        assert_both_fail(directory.path(), &words, cause);
    }
    // With socket activation, larderd binds none of its addresses.
    let flags = ["-l", "127.0.0.1,0.0.0.0", "--check-config"];
    let activated = [("LISTEN_FDS", "1"), ("LISTEN_FDNAMES", "larderd.socket")];
    assert_eq!(run(&flags, &activated).stdout, VALID);
    let stored = [("LISTEN_FDS", "1"), ("LISTEN_FDNAMES", "larder-memory")];
    assert_eq!(run(&flags, &stored).code, Some(1));
}

#[test]
fn permissions_are_checked_for_the_user_of_u() {
    if !is_root() {
        return skip("only root can switch users");
    }
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    set_mode(directory, 0o755);
    write(&directory.join("users"), "app:secret\n", 0o600);
    let listen = "-l 127.0.0.1 -p -1 -t 1";
    for option in [
        "--snapshot DIR/file",
        "-e DIR/file",
        "-o ext_path=DIR/file:64m",
        "-Y DIR/users",
    ] {
        let words = format!("{listen} -u {OTHER_USER} {option}");
        assert_both_fail(directory, &words, "Permission denied");
    }
    let words = format!("{listen} -u no-such-user");
    assert_both_fail(directory, &words, "unknown user");

    // A unit with User= overrides the user in the file.
    for (user, setting) in [(OTHER_USER, "--snapshot"), ("no-such-user", "-u")] {
        write(&directory.join("conf"), &format!("-u {user}\n"), 0o644);
        let words = "--config DIR/conf --snapshot DIR/file --check-config";
        assert_caveat(&larderd(directory, words), setting);
    }
    // Root can check a unit whose files belong to its own user.
    write(&directory.join("file"), "", 0o600);
    std::os::unix::fs::chown(directory.join("file"), Some(1), None).expect("a new owner");
    let checked = larderd(directory, "-l 127.0.0.1 --snapshot DIR/file --check-config");
    assert_eq!(checked.stdout, VALID, "{}", checked.stderr);
    let words = format!("{listen} -u root --snapshot DIR/file");
    assert_both_fail(directory, &words, "belongs to another user");
}

#[test]
fn settings_that_may_not_work_are_named_without_failing() {
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    for (line, setting) in [
        ("memory 2g", "memory ("),
        ("COLOUR=blue", "COLOUR ("),
        ("-P /nonexistent/pid", "-P"),
        // systemd creates these directories when the unit starts.
        ("snapshot /var/lib/larder-instances/new/file", "--snapshot"),
        ("-s /run/larder-instances/new/socket", "-s"),
    ] {
        write(&directory.join("conf"), line, 0o644);
        let checked = larderd(directory, "--config DIR/conf --check-config");
        assert_caveat(&checked, setting);
    }
}

#[test]
fn a_configuration_without_an_address_is_said_to_serve_only_loopback() {
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    for (words, is_said) in [
        ("-m 64", true),
        ("-p 0 -U 11211", true),
        ("-l 127.0.0.1", false),
        ("-l 0.0.0.0", false),
        ("-s DIR/socket -p 0", false),
    ] {
        let checked = larderd(directory, &format!("{words} --check-config"));
        assert_eq!(checked.code, Some(0), "{words}: {}", checked.stderr);
        let note = checked.stdout.strip_suffix(VALID).expect(words);
        assert_eq!(note.contains("only loopback"), is_said, "{words}: {note}");
    }
    let activated = [("LISTEN_FDS", "1"), ("LISTEN_FDNAMES", "larderd.socket")];
    assert_eq!(run(&["--check-config"], &activated).stdout, VALID);
}

#[test]
fn the_files_of_a_running_daemon_are_valid_and_stay_untouched() {
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    let words = "-u root -t 1 -e DIR/memory --snapshot DIR/snapshot -o ext_path=DIR/flash:64m \
                 --cluster-state DIR/state -l DIR/socket --admin DIR/admin -P DIR/pid";
    let check = format!("{words} -l 127.0.0.1 --check-config");
    assert_eq!(larderd(directory, &check).stdout, VALID);
    assert_eq!(fs::read_dir(directory).expect("a directory").count(), 0);

    let flags = words.replace("DIR", path_text(directory));
    let flags = flags.split_whitespace().skip(2).collect::<Vec<_>>();
    let server = Server::start(&flags);
    let mut client = server.connect();
    client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let checked = larderd(directory, &check);
    assert_eq!(checked.stdout, VALID, "{}", checked.stderr);
    let resized = larderd(directory, &check.replace(":64m", ":128m"));
    assert_eq!(resized.stdout, VALID, "{}", resized.stderr);
    client.ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
}

#[test]
fn a_space_before_a_password_has_a_warning() {
    let directory = tempfile::tempdir().expect("a directory");
    let users = directory.path().join("users");
    write(&users, "app1: secret\n", 0o600);
    let log = larderd(directory.path(), "-Y DIR/users --check-config").stderr;
    assert!(log.contains("users:1: the space after the colon"), "{log}");
    assert!(!log.contains("secret"), "{log}");
}

#[test]
fn sizes_can_have_a_fraction_and_wait_times_a_unit() {
    let flags = [
        "-m",
        "1.5g",
        "--wait",
        "page:=500ms,list:=2s",
        "--print-config",
    ];
    let printed = run(&flags, &[]);
    for line in ["memory-limit 1536 ", "page:=500", "list:=2000"] {
        assert!(printed.stdout.contains(line), "{line}: {}", printed.stderr);
    }
    for wrong in ["page:=0ms", "page:=1500us", "page:=2m"] {
        let printed = run(&["--wait", wrong, "--print-config"], &[]);
        assert_eq!(printed.code, Some(64), "{wrong}");
    }
}
