//! The verdict and the exit code of `larder doctor`: silenced checks, symptoms that it cannot check, and servers that
//! do not answer.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::thread;

use rustix::process::Signal;
use serde_json::Value;

use crate::support::cli::{larder, larder_fails, larder_with};
use crate::support::process::wait_until;
use crate::support::values::incompressible;
use crate::support::{NO_EVICTION, Server, path_text, text_file};

/// memcached sends this at its connection limit, and then closes the connection.
const AT_LIMIT: &str = "ERROR Too many open connections\r\n";

/// Runs `larder doctor --json` with more arguments. Returns its output and its exit code.
#[track_caller]
fn doctor(address: &str, more: &[&str]) -> (Value, Option<i32>) {
    let output = larder(address, &[&["doctor", "--json"], more].concat(), b"");
    let found = serde_json::from_slice(&output.stdout).expect("JSON");
    (found, output.status.code())
}

#[track_caller]
fn finding<'a>(found: &'a Value, subject: &str) -> &'a Value {
    let mut findings = found["findings"].as_array().expect("findings").iter();
    let finding = findings.find(|finding| finding["subject"] == subject);
    finding.unwrap_or_else(|| panic!("no {subject} in {found:#}"))
}

/// Answers one connection on loopback, and then ends. `reply` maps each request line to its reply.
fn mock(reply: impl Fn(&str) -> String + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    thread::spawn(move || {
        let (stream, _) = listener.accept().expect("a client");
        for line in BufReader::new(&stream).lines().map_while(Result::ok) {
            let reply = reply(&line);
            if (&stream).write_all(reply.as_bytes()).is_err() || reply == AT_LIMIT {
                break;
            }
        }
    });
    address
}

/// A larderd that claims to listen on a public address, which the host of the tests may not have.
fn public_server(auth: &'static str) -> String {
    mock(move |request| match request {
        "stats larder" => format!(
            "STAT version 0.6.0\r\nSTAT exposed_address 203.0.113.5\r\nSTAT exposed_scope public\r\n\
             STAT exposed_auth {auth}\r\nEND\r\n"
        ),
        "stats settings" => "STAT evictions on\r\nEND\r\n".to_owned(),
        "stats recent" => "STAT period_s 300\r\nEND\r\n".to_owned(),
        _ => "END\r\n".to_owned(),
    })
}

#[test]
fn open_access_on_a_public_address_is_critical_and_a_cleartext_login_is_a_warning() {
    let (found, code) = doctor(&public_server("no"), &[]);
    assert_eq!((code, &found["worst"]), (Some(8), &"critical".into()));
    let first = &found["findings"][0];
    assert_eq!(first["subject"], "access");
    assert!(first["advice"].as_str().expect("advice").contains("-l"));
    larder_fails(&public_server("no"), &["doctor"], 8, "critical");
    larder_fails(&public_server("yes"), &["doctor"], 7, "warn");
}

#[test]
fn a_check_that_is_silenced_for_one_run_is_shown_but_does_not_fail() {
    let (found, code) = doctor(&public_server("no"), &["--silence", "udp,access"]);
    assert_eq!((code, &found["verdict"]), (Some(0), &"silenced".into()));
    assert_eq!(finding(&found, "access")["silenced"], true);
    let output = larder(
        &public_server("no"),
        &["doctor", "--silence", "access"],
        b"",
    );
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.starts_with("SILENCED: "), "{text}");
    assert!(text.contains("\nsilenced  access: "), "{text}");
    let words = ["doctor", "--silence", "acess"];
    larder_fails(&public_server("no"), &words, 2, "certificate");
}

#[test]
fn a_reload_silences_a_check_and_restores_it() {
    for option in NO_EVICTION {
        let settings = text_file("");
        let server = Server::start(&[option, "-m", "2", "--config", path_text(settings.path())]);
        let mut client = server.connect();
        let value = incompressible(400_000);
        for key in 0..10 {
            client.send(format!("set {key} 0 0 {}\r\n{value}\r\n", value.len()));
            client.line();
        }
        let address = server.address().to_string();
        let stores = || finding(&doctor(&address, &[]).0, "stores").clone();
        for (text, severity) in [
            ("", "critical"),
            ("silence stores\n", "note"),
            ("", "critical"),
        ] {
            std::fs::write(settings.path(), text).expect("a file");
            server.signal(Signal::HUP);
            assert!(wait_until(|| stores()["severity"] == severity), "{text}");
            assert_eq!(stores()["silenced"], !text.is_empty());
        }
    }
}

#[test]
fn a_server_that_does_not_serve_gets_a_diagnosis() {
    let silent = || mock(|_| String::new());
    for (address, options, words) in [
        (silent(), &["--timeout", "0.3"][..], "did not answer"),
        (
            silent(),
            &["--timeout", "0.3", "--cluster"],
            "did not answer",
        ),
        (mock(|_| AT_LIMIT.to_owned()), &[], "connection limit"),
    ] {
        let (found, code) = doctor(&address, options);
        assert_eq!((code, &found["verdict"]), (Some(4), &"critical".into()));
        let seen = found["findings"][0]["seen"].as_str().expect("a text");
        assert!(seen.contains(words), "{seen}");
    }
}

#[test]
fn among_several_servers_the_one_with_a_problem_comes_first() {
    let healthy = Server::start(&[]);
    let public = public_server("no");
    let servers = format!("{},{public}", healthy.address());
    let output = larder(&servers, &["doctor"], b"");
    let text = String::from_utf8_lossy(&output.stdout);
    let start = format!("CRITICAL: 1 of 2 servers: {public}\n\ncritical  access: ");
    assert!(text.starts_with(&start), "{text}");
    assert_eq!(output.status.code(), Some(8));
}

#[test]
fn a_user_without_admin_is_told_what_was_not_checked_and_learns_no_user_names() {
    let users =
        text_file("app1:secret\nop:secret\nuser op +@all\nuser app1 +@read +@write ~app1:*\n");
    let server = Server::start(&["-Y", path_text(users.path())]);
    let run = |user, command| {
        let login = [("LARDER_USER", user), ("LARDER_PASSWORD", "secret")];
        let output = larder_with(&server.address().to_string(), &[command], b"", &login);
        String::from_utf8(output.stdout).expect("text")
    };
    let limited = run("app1", "doctor");
    assert!(limited.contains("refused `stats recent`"), "{limited}");
    assert!(!limited.starts_with("FINE"), "{limited}");
    assert!(limited.contains("because a user is limited"), "{limited}");
    for command in ["doctor", "size"] {
        let text = run("op", command);
        assert!(text.contains("because user `app1` is limited"), "{text}");
        assert!(!text.contains("could not check"), "{text}");
    }
}
