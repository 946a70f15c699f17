//! Authentication of `larder`: SCRAM where possible, and no cleartext password over a network.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;

use crate::support::cli::{LARDER, larder};
use crate::support::process::{is_root, test_timeout_s};
use crate::support::third_party::needs;
use crate::support::tier::skip;
use crate::support::{Server, path_text, server, text_file, third_party};

/// A line of a users file, made by `larderd --hash-password`.
fn hashed(user: &str, method: &str) -> String {
    let mut command = Command::new(server::larderd());
    command.args(["--hash-password", user, "--hash-method", method]);
    let (code, line) = third_party::run(&mut command, "secret\n");
    assert_eq!(code, Some(0), "{line}");
    line
}

/// Forwards one connection to a server. Returns its address and the bytes of the client.
fn forward(to: std::net::SocketAddr) -> (String, Arc<Mutex<Vec<u8>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let received = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&received);
    thread::spawn(move || {
        let (mut client, _) = listener.accept().expect("a client");
        let mut daemon = TcpStream::connect(to).expect("the daemon");
        let (mut back, mut answers) = (
            client.try_clone().expect("a socket"),
            daemon.try_clone().expect("a socket"),
        );
        thread::spawn(move || std::io::copy(&mut answers, &mut back));
        let mut bytes = [0; 4096];
        while let Ok(size @ 1..) = client.read(&mut bytes) {
            sink.lock().expect("a lock").extend(&bytes[..size]);
            if daemon.write_all(&bytes[..size]).is_err() {
                break;
            }
        }
    });
    (address, received)
}

fn contains(received: &Mutex<Vec<u8>>, word: &[u8]) -> bool {
    let received = received.lock().expect("a lock");
    received.windows(word.len()).any(|window| window == word)
}

#[test]
fn scram_is_used_instead_of_the_password_where_possible() {
    let password = text_file("secret\n");
    let login = [
        "--user",
        "ann",
        "--password-file",
        path_text(password.path()),
    ];
    let packets = [&login[..], &["--binary", "version"]].concat();
    // A plain password and a SCRAM hash allow SCRAM. An Argon2 hash needs the password.
    for (users, sent) in [
        ("ann:secret\n".to_owned(), false),
        (hashed("ann", "scram-sha-256"), false),
        (hashed("ann", "argon2id"), true),
    ] {
        let users = text_file(&users);
        let server = Server::start(&["-S", "-Y", path_text(users.path())]);
        let (address, received) = forward(server.address());
        let output = larder(&address, &packets, b"");
        assert!(output.status.success(), "{output:?}");
        assert_eq!(output.stdout, b"1.6.47\n");
        assert!(contains(&received, b"ann"));
        assert_eq!(contains(&received, b"secret"), sent);
    }
    let users = text_file("ann:other\n");
    let server = Server::start(&["-S", "-Y", path_text(users.path())]);
    let output = larder(&server.address().to_string(), &packets, b"");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

/// Reads a packet and replies with this status and value.
fn answer(stream: &mut TcpStream, status: u16, make: impl Fn(&[u8]) -> Vec<u8>) {
    let mut head = [0; 24];
    stream.read_exact(&mut head).expect("a header");
    let size = u32::from_be_bytes([head[8], head[9], head[10], head[11]]);
    let key_size = usize::from(u16::from_be_bytes([head[2], head[3]]));
    let mut body = vec![0; size as usize];
    stream.read_exact(&mut body).expect("a body");
    let value = make(&body[key_size..]);
    let mut reply = vec![0x81, head[1], 0, 0, 0, 0];
    reply.extend(status.to_be_bytes());
    reply.extend(u32::try_from(value.len()).expect("a size").to_be_bytes());
    reply.extend([0; 12]);
    reply.extend(value);
    stream.write_all(&reply).expect("a client that reads");
}

#[test]
fn a_server_that_does_not_know_the_password_is_refused() {
    let password = text_file("secret\n");
    let login = [
        "--user",
        "ann",
        "--password-file",
        path_text(password.path()),
    ];
    let words = [&login[..], &["--binary", "version"]].concat();
    for (iterations, message) in [(4096, "did not prove that it knows"), (1, "iterations")] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let daemon = thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("a client");
            answer(&mut stream, 0, |_| b"PLAIN SCRAM-SHA-256".to_vec());
            answer(&mut stream, 0x21, |opening| {
                let text = String::from_utf8_lossy(opening);
                let (_, nonce) = text.split_once(",r=").expect("a nonce");
                format!("r={nonce}x,s=AAAAAAAAAAAAAAAA,i={iterations}").into_bytes()
            });
            if iterations > 1 {
                answer(&mut stream, 0x21, |_| b"v=AAAA".to_vec());
            }
            let mut rest = Vec::new();
            stream.read_to_end(&mut rest).expect("an end");
            rest
        });
        let output = larder(&address, &words, b"");
        assert_eq!(output.status.code(), Some(4), "{output:?}");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.contains(message), "{errors}");
        assert!(daemon.join().expect("the daemon").is_empty());
    }
}

/// A network namespace with an address that is not loopback.
struct Network(String);

impl Network {
    fn new() -> Option<Self> {
        let network = Self(format!("larder{}l", std::process::id()));
        let is_built = is_root()
            && ip(&["netns", "add", &network.0])
            && ip(&["-n", &network.0, "link", "set", "lo", "up"])
            && ip(&["-n", &network.0, "addr", "add", "10.78.0.1/32", "dev", "lo"]);
        is_built.then_some(network)
    }

    fn larder(&self, words: &[&str]) -> (Option<i32>, String) {
        let output = Command::new("ip")
            .args(["netns", "exec", &self.0, LARDER])
            .args(["--timeout", &test_timeout_s()])
            .args(words)
            .env("LARDER_SERVER", "10.78.0.1:11211")
            .output()
            .expect("ip");
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&text).into())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _gone = ip(&["netns", "del", &self.0]);
    }
}

fn ip(words: &[&str]) -> bool {
    let mut command = Command::new("ip");
    command.args(words).stdin(Stdio::null());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

#[test]
fn a_cleartext_password_needs_allow_cleartext() {
    needs!("ip");
    let Some(network) = Network::new() else {
        return skip("this test needs root and network namespaces");
    };
    let password = text_file("secret\n");
    let login = [
        "--user",
        "ann",
        "--password-file",
        path_text(password.path()),
    ];
    let version = |more: &[&str]| network.larder(&[&login[..], more, &["version"]].concat());
    let ok = (Some(0), "1.6.47\n".to_owned());
    for (users, scram) in [
        (hashed("ann", "scram-sha-256"), true),
        (hashed("ann", "argon2id"), false),
    ] {
        let users = text_file(&users);
        let flags = ["-l10.78.0.1,FOLDER/socket", "-p11211", "-U0", "-S"];
        let flags = [&flags[..], &["-Y", path_text(users.path())]].concat();
        let _server = Server::start_inside(&network.0, &flags);
        let refused = |(code, text): (Option<i32>, String)| {
            assert_eq!(code, Some(2), "{text}");
            assert!(text.contains("was not sent"), "{text}");
        };
        refused(version(&[]));
        if scram {
            assert_eq!(version(&["--binary"]), ok);
        } else {
            refused(version(&["--binary"]));
        }
        assert_eq!(version(&["--allow-cleartext"]), ok);
        assert_eq!(version(&["--binary", "--allow-cleartext"]), ok);
    }
}

#[test]
fn a_password_on_the_command_line_is_rejected_and_not_printed() {
    let words = ["--user", "app1", "--password", "s3cret", "get", "x"];
    let output = larder("127.0.0.1:1", &words, b"");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(5), "{errors}");
    assert!(errors.contains("set LARDER_PASSWORD"), "{errors}");
    assert!(!errors.contains("s3cret"), "{errors}");
}
