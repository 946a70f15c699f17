//! `larder cluster dev --pair`, used as its own output describes.

use std::net::{TcpListener, TcpStream};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::cli::{command, larder_fails, larder_json, larder_ok};
use crate::support::process::{Running, wait_until};
use crate::support::server::{free_port, larderd, remove_test_variables};
use crate::support::third_party::{in_path, needs};

#[test]
fn cluster_dev_shows_a_failover_and_a_failback() {
    needs!("haproxy");
    let directory = tempfile::tempdir().expect("a directory");
    let [log, errors] = [(); 2].map(|()| tempfile::NamedTempFile::new().expect("a file"));
    let port = free_port();
    let mut command = command();
    remove_test_variables(&mut command);
    command
        .args(["cluster", "dev", "--pair", "--port", &port.to_string()])
        .args(["--admin-port", &free_port().to_string(), "--larderd"])
        .arg(larderd())
        .arg("--haproxy")
        .arg(in_path("haproxy"))
        .args(["--", "-m", "8", "-t", "1"])
        .env("TMPDIR", directory.path())
        .stdout(log.reopen().expect("a file"))
        .stderr(errors.reopen().expect("a file"));
    let mut child = Running::start_parent(&mut command);
    let output = || std::fs::read_to_string(log.path()).expect("text");
    let all_output = || output() + &std::fs::read_to_string(errors.path()).expect("text");
    // A busy machine can cause further switches, so only the latest one counts.
    let await_switch = |wanted: &str| {
        let is_latest = || {
            let output = output();
            let latest = output.lines().rfind(|line| line.starts_with("Fail"));
            latest.is_some_and(|line| line.starts_with(wanted))
        };
        assert!(wait_until(is_latest), "{}", all_output());
    };
    assert!(
        wait_until(|| output().contains("Ctrl-C")),
        "{}",
        all_output()
    );
    let usage = output();
    let address = usage.lines().next().expect("the address");
    assert_eq!(address, format!("127.0.0.1:{port}"));
    let pid_after = |command: &str| {
        let (_, rest) = usage.split_once(command).expect("a command");
        let pid = rest.split(' ').next().and_then(|pid| pid.parse().ok());
        pid.and_then(Pid::from_raw).expect("a process id")
    };

    larder_ok(address, &["set", "greeting", "hello"]);
    let standby = format!("127.0.0.3:{port}");
    assert!(wait_until(
        || larder_json(&standby, &["stats"])["curr_items"] == 1
    ));
    kill_process(pid_after("kill -9 "), Signal::KILL).expect("the primary");
    assert!(wait_until(|| output().contains("The primary exited")));
    await_switch("Failover");
    assert_eq!(larder_ok(address, &["get", "greeting"]).trim_end(), "hello");
    kill_process(pid_after("kill -USR1 "), Signal::USR1).expect("the command");
    await_switch("Failback");
    assert_eq!(larder_ok(address, &["get", "greeting"]).trim_end(), "hello");

    child.signal(Signal::TERM);
    assert!(child.wait().expect("a child").success());
    for host in ["127.0.0.1", "127.0.0.2", "127.0.0.3"] {
        assert!(TcpStream::connect((host, port)).is_err(), "{host}");
    }
    let left = std::fs::read_dir(directory.path()).expect("a directory");
    assert_eq!(left.count(), 0);
}

#[test]
fn cluster_dev_says_why_it_cannot_run_a_pair() {
    needs!("haproxy");
    let listener = TcpListener::bind(("127.0.0.1", free_port())).expect("a port");
    let port = listener.local_addr().expect("a port").port().to_string();
    let words = ["cluster", "dev", "--pair", "--port", &port];
    larder_fails("", &words, 5, "use --port");
    let words = [&words[..], &["--haproxy", "/nonexistent"]].concat();
    larder_fails("", &words, 5, "apt install haproxy");
}
