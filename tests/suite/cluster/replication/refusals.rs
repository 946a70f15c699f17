//! A node that may not serve must be no worse for any client than one that is stopped.

use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use super::clients::Sessions;
use super::names::NamedPair;
use crate::admin::{admin_address, get};
use crate::cli_status::{column, status};
use crate::support::cli::larder;
use crate::support::process::{test_timeout_s, wait_until};
use crate::support::server::free_port;
use crate::support::third_party::{needs, python};
use crate::support::{Client, Server, fresh_address, path_text};

const SESSION_COUNT: usize = 200;

/// An interpreter, and a script in `tests/clients` with its first arguments.
type Library = (fn() -> Command, &'static [&'static str]);

/// PHP's session handler never fails over. With the options for that, libmemcached gives up a node only after a failed
/// `connect`, so no reply or reset can make it do so.
const LIBRARIES: [Library; 3] = [
    (python, &["sessions.py", "pymemcache"]),
    (|| Command::new("ruby"), &["sessions.rb"]),
    (|| Command::new("php"), &["sessions.php"]),
];

fn ask_over(mut socket: &TcpStream, request: &str) -> io::Result<String> {
    socket.write_all(format!("{request}\r\n").as_bytes())?;
    let mut line = String::new();
    BufReader::new(socket).read_line(&mut line)?;
    Ok(line.trim_end().to_owned())
}

/// Returns the first line of the reply on a new connection.
pub(super) fn ask(address: SocketAddr, request: &str) -> io::Result<String> {
    ask_over(&TcpStream::connect(address)?, request)
}

#[track_caller]
pub(super) fn await_refusal(node: &Server, address: SocketAddr, expected: Option<&str>) {
    let refusal = || Client::tcp(address).find_stat("stats cluster", "refusal");
    assert!(
        wait_until(|| refusal().as_deref() == expected),
        "{}",
        node.log()
    );
}

/// For each library, the reads that fail although `failover` has all sessions, and the time that all reads take.
fn read_sessions(node: SocketAddr, failover: &Server) -> [(usize, Duration); 3] {
    LIBRARIES.map(|(command, words)| {
        let start = |servers: &[SocketAddr]| {
            let servers = servers.iter().map(ToString::to_string);
            Sessions::start(command(), words, SESSION_COUNT, servers)
        };
        start(&[failover.address()]).ask("write 1");
        let mut sessions = start(&[failover.address(), node]);
        let begun = Instant::now();
        let (misses, old) = sessions.ask("read 1");
        assert_eq!(old, 0, "{words:?}");
        assert!(misses < SESSION_COUNT, "{words:?}: no read has worked");
        (misses, begun.elapsed())
    })
}

#[track_caller]
fn assert_looks_dead(node: Server, address: SocketAddr, refusal: &str, cause: &str) {
    await_refusal(&node, address, Some(refusal));
    let long_get = format!("get{}", " key".repeat(1000));
    for request in [
        "version",
        "mn",
        "get k",
        "delete k",
        "flush_all",
        "config get cluster",
        &long_get,
    ] {
        let error = ask(address, request).map_err(|error| error.kind());
        assert_eq!(
            error,
            Err(ErrorKind::ConnectionReset),
            "{refusal}: {request}"
        );
    }
    let code_of = |path| get(admin_address(&node), path).status;
    assert_eq!(
        [code_of("/readyz"), code_of("/healthz")],
        [503, 200],
        "{refusal}"
    );
    for command in [&["doctor"][..], &["--cluster", "doctor"]] {
        let diagnosis = larder(&address.to_string(), command, b"").stdout;
        let diagnosis = String::from_utf8_lossy(&diagnosis);
        let words: Vec<_> = diagnosis.split_whitespace().collect();
        assert!(words.join(" ").contains(cause), "{command:?}: {diagnosis}");
    }
    let (nodes, code) = status(&address.to_string(), &[]);
    assert_ne!(code, Some(0));
    assert!(column(&nodes, "state").contains(&"refusing"), "{nodes}");
    assert!(!column(&nodes, "restart").contains(&"yes"), "{nodes}");
    let nodes = larder(&address.to_string(), &["cluster", "nodes"], b"");
    let errors = String::from_utf8_lossy(&nodes.stderr);
    assert!(nodes.status.success(), "{errors}");
    assert!(errors.contains(&format!("({refusal})")), "{errors}");
    assert!(String::from_utf8_lossy(&nodes.stdout).contains("standby"));

    let failover = Server::start(&[]);
    let refused = read_sessions(address, &failover);
    drop(node);
    let stopped = read_sessions(address, &failover);
    // The clients have the timeout of the tests, so one that waits for a reply takes at least that long.
    let slack = Duration::from_secs(test_timeout_s().parse().expect("seconds")) / 2;
    for (index, (_, words)) in LIBRARIES.iter().enumerate() {
        let [refused, stopped] = [refused[index], stopped[index]];
        assert!(
            refused.0 <= stopped.0 && refused.1 < stopped.1 + slack,
            "{refusal}, {words:?}: {refused:?}, but {stopped:?} with a stopped node"
        );
    }
}

#[test]
fn a_node_that_may_not_serve_is_no_worse_for_clients_than_a_stopped_one() {
    needs!("Python clients");
    needs!("Ruby client");
    needs!("PHP client");
    let directory = tempfile::tempdir().expect("a directory");
    let port = free_port();
    let waiting = Server::start_unready(&[
        &format!("--pair=127.0.0.1:{},127.0.0.1:{port}", free_port()),
        &format!(
            "--snapshot={}",
            path_text(&directory.path().join("snapshot"))
        ),
        &format!("-p{port}"),
        "-l127.0.0.1",
        "--admin=127.0.0.1:0",
        "-v",
    ]);
    let address = waiting.address();
    assert_looks_dead(
        waiting,
        address,
        "awaits-primary",
        "has started without its primary",
    );

    let pair = NamedPair::new();
    let [old, new] = [(); 2].map(|()| fresh_address());
    pair.resolve(0, Some(old));
    let replaced = pair.start_standby(old);
    let primary = pair.start_primary();
    pair.await_replication(&primary, old);
    let denied = pair.start_standby(new);
    assert_looks_dead(
        denied,
        pair.standby_at(new),
        "denied",
        "still know another process by its name",
    );

    let open = TcpStream::connect(pair.standby_at(old)).expect("a listener");
    assert_eq!(ask_over(&open, "mg k").expect("a reply"), "HD");
    let _successor = pair.start_standby(new);
    pair.resolve(0, Some(new));
    await_refusal(&replaced, pair.standby_at(old), Some("fenced"));
    let is_reset = |error: io::Error| error.kind() == ErrorKind::ConnectionReset;
    assert!(wait_until(|| ask_over(&open, "mn").is_err_and(is_reset)));
    assert_looks_dead(
        replaced,
        pair.standby_at(old),
        "fenced",
        "another process has taken its name",
    );
}
