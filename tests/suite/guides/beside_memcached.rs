//! The first steps on a host where memcached and its exporter have the default ports.

use std::net::TcpListener;
use std::process::Command;

use super::run_python_examples_with;
use crate::support::Server;
use crate::support::server::free_port;
use crate::support::third_party::{needs, root, run};

/// Runs `make run` with a cargo that only prints its arguments. Returns the output if the build was not started.
fn make_run(admin: u16, options: &str) -> Result<(), String> {
    let mut make = Command::new("make");
    make.args(["--assume-old=rust", "run", "CARGO=echo building"]);
    make.args([
        format!("ADMIN=127.0.0.1:{admin}"),
        format!("ARGS={options}"),
    ]);
    let (code, output) = run(make.current_dir(root()).env_remove("MAKEFLAGS"), "");
    assert_eq!(output.contains("building"), code == Some(0), "{output}");
    if code == Some(0) { Ok(()) } else { Err(output) }
}

#[test]
fn make_run_finds_a_taken_port_before_it_builds() {
    needs!("make");
    let free = free_port();
    for host in ["127.0.0.1", "0.0.0.0", "::"] {
        // Some hosts have no IPv6.
        let Ok(listener) = TcpListener::bind((host, 0)) else {
            continue;
        };
        let taken = listener.local_addr().expect("an address").port();
        for (admin, options) in [
            (free, format!("-m 8 -p {taken}")),
            (free, format!("-p{free} --port={taken} -m 8")),
            (free, format!("-m 8 -p {free} --admin {taken}")),
            (taken, format!("-m 8 -p {free}")),
        ] {
            let output = make_run(admin, &options).expect_err(&options);
            assert!(
                output.contains(&format!("Port {taken} is in use")),
                "{output}"
            );
            let advice = output.split('"').nth(1).expect("other options");
            assert!(advice.starts_with("-m 8 -p "), "{output}");
            assert_eq!(make_run(admin, advice), Ok(()), "{output}");
        }
        assert_eq!(make_run(taken, "--help"), Ok(()));
        for option in ["-vp ", "-Mp", "--por "] {
            let options = format!("-p {taken} {option}{free}");
            assert_eq!(make_run(free_port(), &options), Ok(()), "{options}");
        }
        for (admin, kept) in [
            ("off", "off\""),
            (&format!("0.0.0.0:{taken}"), "0.0.0.0:91"),
        ] {
            let options = format!("-P/tmp/pid -p {taken} --admin {admin}");
            let output = make_run(free, &options).expect_err(&options);
            assert!(output.contains(&format!(" --admin {kept}")), "{output}");
        }
        listener.set_nonblocking(true).expect("a socket");
        assert!(listener.accept().is_err(), "make has connected");
    }
}

#[test]
fn a_port_that_is_taken_only_on_another_address_does_not_stop_make_run() {
    needs!("make");
    let port = free_port();
    let _listener = TcpListener::bind(("127.0.0.2", port)).expect("a free port");
    assert_eq!(make_run(free_port(), &format!("-p {port}")), Ok(()));
}

#[test]
fn the_examples_follow_larderd_to_its_other_port() {
    needs!("pymemcache");
    for page in ["README.md", "docs/getting-started.md"] {
        let text = std::fs::read_to_string(root().join(page)).expect("text");
        for words in ["-p 11311 --admin 9151", "`export LARDER_SERVER=11311`"] {
            assert!(text.contains(words), "{page} lacks {words}");
        }
        let [memcached, moved] = [(); 2].map(|()| Server::start(&[]));
        let port = moved.address().port().to_string();
        run_python_examples_with(page, &memcached, &[("LARDER_SERVER", &port)]);
        let items = [memcached, moved].map(|server| server.connect().stat("total_items"));
        assert_eq!(items, [0, 1], "{page}");
    }
}
