//! Authentication: third-party clients, timeouts, password checks, and a matrix of modes, protocols and
//! transports that must never serve data without the required authentication.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use crate::acl::reload;
use crate::support::packet::Packet;
use crate::support::process::{
    is_root, reserve_descriptors, test_timeout, test_timeout_s, wait_until,
};
use crate::support::third_party::{Library, Tunnel, needs};
use crate::support::{Authority, Client, Server, path_text, replace_file, server, text_file};

fn users() -> tempfile::NamedTempFile {
    text_file(
        "foo:bar
",
    )
}

/// Arguments with the right password, a wrong one, and none.
fn attempts() -> [Vec<String>; 3] {
    let words = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();
    [
        words(&["user=foo", "password=bar"]),
        words(&["user=foo", "password=baz", "refused"]),
        words(&["refused"]),
    ]
}

#[test]
fn clients_log_in_by_sasl() {
    needs!(
        "Node.js clients",
        "openssl",
        "Python clients",
        "SASL modules"
    );
    let (authority, users) = (Authority::new(), users());
    let users = path_text(users.path());
    let plain = Server::start(&["-S", "-Y", users]);
    let secured = Server::start(&["-S", "-Y", users, "-Z", "-o", &authority.words()]);
    let ca = authority.path("ca", "pem");
    let arguments = ["-CAfile".as_ref(), ca.as_os_str()];
    let tunnel = Tunnel::open(secured.address(), &arguments);
    for words in attempts() {
        for library in [Library::Bmemcached, Library::Memjs, Library::Pylibmc] {
            library.run_script(plain.address().port(), &words);
            if library != Library::Bmemcached {
                library.run_script(tunnel.port(), &words);
            }
        }
        let trust = format!("ca={}", ca.display());
        let words = [&words[..], &[trust]].concat();
        Library::Bmemcached.run_script(secured.address().port(), &words);
    }
}

#[test]
fn users_files_of_memcached_work() {
    needs!("Python clients", "SASL modules");
    let users = text_file("foo@cache1.example.com:bar\n");
    let users = path_text(users.path());
    let server = Server::start_with(&["-S", "-B", "binary"], &[("MEMCACHED_SASL_PWDB", users)]);
    for words in attempts() {
        Library::Pylibmc.run_script(server.address().port(), &words);
    }
}

#[test]
fn emcache_logs_in_over_text() {
    needs!("Python clients");
    let (authority, users) = (Authority::new(), users());
    let users = path_text(users.path());
    let plain = Server::start(&["-Y", users]);
    let secured = Server::start(&["-Y", users, "-Z", "-o", &authority.words()]);
    let trust = format!("ca={}", authority.path("ca", "pem").display());
    for words in attempts() {
        Library::Emcache.run_script(plain.address().port(), &words);
        let words = [&words[..], std::slice::from_ref(&trust)].concat();
        Library::Emcache.run_script(secured.address().port(), &words);
    }
}

#[test]
fn the_memcache_crate_logs_in_over_both_protocols() {
    let users = users();
    let server = Server::start(&["-S", "-Y", path_text(users.path())]);
    for protocol in ["ascii", "binary"] {
        for (login, served) in [("foo:bar@", true), ("foo:baz@", false), ("", false)] {
            let address = server.address();
            let wait = test_timeout_s();
            let url = format!("memcache://{login}{address}?timeout={wait}&protocol={protocol}");
            // The crate retries a refused login until this timeout.
            let wait = if served {
                test_timeout()
            } else {
                Duration::from_secs(1)
            };
            let builder = memcache::ClientBuilder::new()
                .with_connection_timeout(wait)
                .add_server(url.as_str())
                .expect("a URL");
            let stored = builder.build().and_then(|client| client.set("k", "v", 0));
            assert_eq!(stored.is_ok(), served, "{url}: {stored:?}");
        }
    }
}

/// Unfinished logins.
fn stalled_logins() -> Vec<Vec<u8>> {
    let login = Packet::new(0x21, "PLAIN").value("\0foo\0bar").bytes(7);
    let mut stalled = vec![Vec::new(), login[..1].to_vec(), login[..30].to_vec()];
    stalled.extend(["set _ 0", "set _ 0 0 7\r\n", "set _ 0 0 7\r\nfoo b"].map(Vec::from));
    stalled
}

#[test]
fn clients_without_login_are_closed_after_a_timeout() {
    let users = users();
    let users = path_text(users.path());
    let tcp = Server::start(&["-S", "-Y", users, "-c", "8"]);
    let unix = Server::start_bare(&["-S", "-Y", users, "-c", "8", "-s", "FOLDER/socket"]);
    let connections: [&dyn Fn() -> Client; 2] =
        [&|| tcp.connect(), &|| Client::unix(&unix.socket())];
    for connect in connections {
        let log_in = |client: &mut Client| client.ask("set _ 0 0 7\r\nfoo bar\r\n", "STORED\r\n");
        let mut served = connect();
        log_in(&mut served);
        // A further SASL login logs the client out, even if it is never finished.
        let mut logged_out = connect();
        for (value, status) in [("\0foo\0bar", 0), ("", 0x21)] {
            logged_out.send(Packet::new(0x21, "PLAIN").value(value).bytes(7));
            let head = logged_out.take(24);
            assert_eq!(head[6..8], [0, status]);
            logged_out.take(head[11].into());
        }
        let mut others = vec![logged_out];
        for beginning in stalled_logins() {
            let mut client = connect();
            client.send(beginning);
            others.push(client);
        }
        served.await_stat("curr_connections", |count| count == 8);
        assert_eq!(connect().line(), "ERROR Too many open connections");
        served.ask("debugtime 11\r\n", "OK\r\n");
        for mut client in others {
            client.expect_close();
        }
        served.await_stat("curr_connections", |count| count == 1);
        log_in(&mut connect());
        let timeouts = served.find_stat("stats larder", "login_timeouts");
        assert_eq!(timeouts.as_deref(), Some("7"));
        // The client that sent nothing has lost no request.
        served.await_failures("unused", 1);
        served.await_failures("login_timeout", 6);
    }
}

#[test]
fn the_login_timeout_does_not_apply_to_users_and_guests() {
    let users = users();
    let server = Server::start(&["-v", "-Y", path_text(users.path())]);
    let mut user = server.connect();
    user.ask("set _ 0 0 7\r\nfoo bar\r\n", "STORED\r\n");
    let mut admin = server.connect();
    admin.ask("set _ 0 0 7\r\nfoo bar\r\n", "STORED\r\n");
    // Closed when the login timeout has passed.
    let mut unfinished = server.connect();
    unfinished.ask("get a\r\n", "CLIENT_ERROR unauthenticated\r\n");
    unfinished.send("set _ 0 0 7\r\n");
    reload(&server, &users, "foo:bar\nuser foo +@all\nuser * +@read\n");
    let mut guest = server.connect();
    admin.await_stat("curr_connections", |count| count == 4);
    admin.ask("debugtime 11\r\n", "OK\r\n");
    unfinished.expect_close();
    guest.ask("get sentinel\r\n", "END\r\n");
    user.sync();
}

/// `foo` with password `bar`, as a hash that takes milliseconds to check, and `admin`.
const HASHED_USERS: &str = "admin:secret
foo:SCRAM-SHA-256$20000:c2FsdHNhbHRzYWx0c2FsdA==\
    $awKKlepGvn032TZFrLBpQv8g+vIPjCHvZXy8ajLo1Uc=\
    :l906yMpqJvq57S+5r70M4/nhmQ6HkE6QVBsR2gJQEO4=
";

fn admin(mut client: Client) -> Client {
    client.ask("set _ 0 0 12\r\nadmin secret\r\n", "STORED\r\n");
    client
}

#[test]
fn many_wrong_passwords_do_not_delay_a_login() {
    const COUNT: u64 = 200;
    let Some(_descriptors) = reserve_descriptors(COUNT) else {
        return;
    };
    let users = text_file(HASHED_USERS);
    let server = Server::start(&["-Y", path_text(users.path())]);
    let mut admin = admin(server.connect());
    let guess = |index| {
        let mut client = server.connect();
        client.send(format!("set _ 0 0 7\r\nfoo {index:03}\r\n"));
        client
    };
    let _attempts: Vec<Client> = (0..COUNT).map(guess).collect();
    admin.await_stat("curr_connections", |count| count == COUNT + 1);
    let mut client = server.connect();
    client.ask("set _ 0 0 7\r\nfoo bar\r\n", "STORED\r\n");
    let answered = admin.stat("auth_errors");
    assert!(
        answered < COUNT / 2,
        "{answered} wrong passwords were checked first"
    );
}

#[test]
fn passwords_of_disconnected_clients_are_not_checked() {
    const COUNT: u64 = 50;
    // All connections are closed while the first passwords are being checked.
    let users = text_file(&HASHED_USERS.replace("$20000:", "$1000000:"));
    let server = Server::start_bare(&["-Y", path_text(users.path()), "-s", "FOLDER/socket"]);
    let connect = || Client::unix(&server.socket());
    let mut admin = admin(connect());
    let guess = |_| {
        let mut client = connect();
        client.send("set _ 0 0 7\r\nfoo baz\r\n");
        client
    };
    let attempts_in_flight: Vec<Client> = (0..COUNT).map(guess).collect();
    admin.await_stat("curr_connections", |count| count == COUNT + 1);
    drop(attempts_in_flight);
    admin.await_stat("curr_connections", |count| count == 1);
    let checked = admin.stat("auth_errors");
    assert!(checked < COUNT, "all passwords were checked");
}

/// Configured login: none, `-Y`, `-S`, or both.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Mode {
    Nothing,
    Text,
    Sasl,
    Both,
}

const PROTOCOLS: [&str; 3] = ["auto", "ascii", "binary"];
const TRANSPORTS: [&str; 5] = ["tcp", "tcp by prefix", "unix", "udp", "tls"];

/// Access to a protocol: refused, open, or after a login.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Access {
    None,
    Open,
    Login,
}

/// Expected start error, or expected access by text and by binary protocol.
fn wanted(mode: Mode, protocol: &str, transport: &str) -> Result<[Access; 2], &'static str> {
    let spoken = [protocol != "binary", protocol != "ascii"];
    if mode != Mode::Nothing && transport == "udp" {
        return Err("UDP clients cannot authenticate");
    }
    let services = match mode {
        Mode::Nothing => [Access::Open, Access::Open],
        Mode::Text if protocol == "binary" => return Err("add -S"),
        Mode::Text => [Access::Login, Access::None],
        Mode::Sasl if protocol != "binary" => return Err("text clients cannot authenticate"),
        Mode::Sasl => [Access::None, Access::Login],
        Mode::Both => [Access::Login, Access::Login],
    };
    let both = services.into_iter().zip(spoken);
    let mut both = both.map(|(access, spoken)| if spoken { access } else { Access::None });
    Ok([(); 2].map(|()| both.next().expect("two")))
}

/// Access by the text protocol.
fn text(connect: &dyn Fn() -> Client) -> Access {
    let serves = |client: &mut Client| {
        client.try_send("get sentinel\r\n");
        client.take(5) == b"END\r\n"
    };
    if serves(&mut connect()) {
        return Access::Open;
    }
    let mut client = connect();
    client.try_send("set _ 0 0 7\r\nfoo bar\r\n");
    if client.take(8) == b"STORED\r\n" && serves(&mut client) {
        return Access::Login;
    }
    Access::None
}

/// Access by the binary protocol.
fn binary(connect: &dyn Fn() -> Client) -> Access {
    // A text error is no reply to a packet.
    let status = |client: &mut Client, packet: &Packet| {
        client.try_send(packet.bytes(7));
        let head = client.take(24);
        let whole = head.len() == 24 && head[0] == 0x81;
        whole.then(|| {
            client.take(usize::from(head[11]));
            u16::from_be_bytes([head[6], head[7]])
        })
    };
    let get = Packet::new(0x00, "sentinel");
    let mut client = connect();
    if status(&mut client, &get) == Some(1) {
        return Access::Open;
    }
    let mut client = connect();
    let login = Packet::new(0x21, "PLAIN").value("\0foo\0bar");
    if status(&mut client, &login) == Some(0) && status(&mut client, &get) == Some(1) {
        return Access::Login;
    }
    Access::None
}

/// Access by UDP. Requests that must not be answered are sent first, so their replies would arrive
/// before the expected ones.
fn datagrams(server: &Server, wanted: [Access; 2]) -> [Access; 2] {
    let ports = server.ports();
    let line = ports.lines().find(|line| line.starts_with("UDP"));
    let port: Option<u16> = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
    let to = SocketAddr::from(([127, 0, 0, 1], port.expect("a port for datagrams")));
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
    socket
        .set_read_timeout(Some(test_timeout()))
        .expect("a socket");
    let get = Packet::new(0x00, "sentinel").bytes(2);
    let requests = [&b"get sentinel\r\n"[..], &get];
    let mut order = [0, 1];
    order.sort_by_key(|&index| wanted[index] != Access::None);
    for index in order {
        let id = u8::try_from(index).expect("a small number");
        let datagram = [&[0, id, 0, 0, 0, 1, 0, 0], requests[index]].concat();
        socket.send_to(&datagram, to).expect("a datagram");
    }
    let mut access_found = [Access::None; 2];
    for _ in wanted.iter().filter(|&&access| access != Access::None) {
        let mut reply = [0; 1400];
        let size = socket.recv(&mut reply).expect("a reply");
        let good = [&b"END\r\n"[..], &[0x81, 0, 0, 0, 0, 0, 0, 1]];
        let index = usize::from(reply[1]);
        if reply[8..size].starts_with(good[index]) {
            access_found[index] = Access::Open;
        }
    }
    access_found
}

/// Checks one combination.
fn check_combination(
    mode: Mode,
    protocol: &str,
    transport: &str,
    users: &str,
    authority: &Authority,
) {
    let cell = format!("{mode:?}, {protocol}, {transport}");
    let by_prefix = format!("proto[{protocol}]:127.0.0.1");
    let words = authority.words();
    let mut flags = match transport {
        "tcp by prefix" => vec!["-l", &by_prefix, "-p", "-1"],
        "unix" => vec!["-s", "FOLDER/socket", "-B", protocol],
        "udp" => vec!["-l", "127.0.0.1", "-p", "-1", "-U", "-1", "-B", protocol],
        _ => vec!["-l", "127.0.0.1", "-p", "-1", "-B", protocol],
    };
    if transport == "tls" {
        flags.extend(["-Z", "-o", &words]);
    }
    let mut environment = Vec::new();
    match mode {
        Mode::Nothing => {}
        Mode::Text => flags.extend(["-Y", users]),
        Mode::Sasl => {
            flags.push("-S");
            environment.push(("MEMCACHED_SASL_PWDB", users));
        }
        Mode::Both => flags.extend(["-S", "-Y", users]),
    }
    let wanted = match wanted(mode, protocol, transport) {
        Ok(wanted) => wanted,
        Err(reason) => {
            if is_root() {
                flags.extend(["-u", "root"]);
            }
            let folder = tempfile::tempdir().expect("a folder");
            let here = folder.path().to_string_lossy().into_owned();
            let flags: Vec<String> = flags.iter().map(|f| f.replace("FOLDER", &here)).collect();
            let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
            let ended = server::run(&flags, &environment);
            assert!(ended.code.is_some_and(|code| code != 0), "{cell}");
            assert!(ended.stderr.contains(reason), "{cell}: {}", ended.stderr);
            return;
        }
    };
    let server = Server::start_bare_with(&flags, &environment);
    let access_found = if transport == "udp" {
        datagrams(&server, wanted)
    } else {
        let ca = authority.path("ca", "pem");
        let arguments = ["-CAfile".as_ref(), ca.as_os_str()];
        let tunnel = (transport == "tls").then(|| Tunnel::open(server.address(), &arguments));
        let connect = || match (&tunnel, transport) {
            (Some(tunnel), _) => Client::tcp((Ipv4Addr::LOCALHOST, tunnel.port()).into()),
            (None, "unix") => Client::unix(&server.socket()),
            (None, _) => server.connect(),
        };
        [text(&connect), binary(&connect)]
    };
    assert_eq!(access_found, wanted, "{cell}");
}

#[test]
fn every_protocol_and_transport_requires_the_configured_login() {
    needs!("openssl");
    let (authority, users) = (Authority::new(), users());
    let users = path_text(users.path());
    for mode in [Mode::Nothing, Mode::Text, Mode::Sasl, Mode::Both] {
        for protocol in PROTOCOLS {
            for transport in TRANSPORTS {
                check_combination(mode, protocol, transport, users, &authority);
            }
        }
    }
}

#[test]
fn world_readable_secrets_cause_a_warning() {
    let (authority, users) = (Authority::new(), users());
    let key = authority.path("server", "key");
    for (mode, count) in [(0o644, 1), (0o640, 0), (0o600, 0)] {
        for file in [users.path(), &key] {
            let mode = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(file, mode).expect("a writable file");
        }
        let users = path_text(users.path());
        let server = Server::start(&["-Y", users, "-Z", "-o", &authority.words()]);
        // All files have been read when the first client gets a reply.
        let mut client = server.connect();
        client.send("not a TLS handshake\r\n");
        client.rest();
        let log = server.log();
        for file in [users, path_text(&key)] {
            let is_warning = |line: &&str| line.contains(" warn ") && line.contains(file);
            assert_eq!(
                log.lines().filter(is_warning).count(),
                count,
                "{file}: {log}"
            );
        }
    }
}

#[test]
fn unreadable_secrets_stop_the_start() {
    let authority = Authority::new();
    let folder = tempfile::tempdir().expect("a folder");
    let (folder, missing) = (path_text(folder.path()), "/no/such/file");
    let [chain, key] = ["pem", "key"].map(|ending| authority.path("server", ending));
    let (chain, key) = (path_text(&chain), path_text(&key));
    let files = |chain, key| format!("ssl_chain_cert={chain},ssl_key={key}");
    for (option, value, file) in [
        ("-Y", missing.to_owned(), missing),
        ("-Y", folder.to_owned(), folder),
        ("-Zo", files(missing, key), missing),
        ("-Zo", files(chain, missing), missing),
        ("-Zo", files(chain, folder), folder),
    ] {
        let mut flags = vec![option, &value, "-l", "127.0.0.1", "-p", "-1"];
        if is_root() {
            flags.extend(["-u", "root"]);
        }
        let ended = server::run(&flags, &[]);
        assert!(ended.code.is_some_and(|code| code != 0), "{flags:?}");
        assert!(ended.stderr.contains(file), "{flags:?}: {}", ended.stderr);
    }
}

#[test]
fn an_anonymous_client_counts_only_for_the_line_that_admitted_it() {
    let [closed, open] = [(); 2].map(|()| server::free_port());
    let rest = "foo:bar\nuser foo +@all\nuser *@unix +@all\n";
    let users = text_file(&format!("{rest}user *@:{open} +@all\n"));
    let listen = format!("-l127.0.0.1:{closed},127.0.0.1:{open}");
    let server = Server::start_bare(&[&listen, "-Y", path_text(users.path())]);
    let mut operator = Client::tcp((Ipv4Addr::LOCALHOST, closed).into());
    operator.ask("set _ 0 0 7\r\nfoo bar\r\n", "STORED\r\n");
    let mut stat = |name| operator.find_stat("stats larder", name);
    Client::tcp((Ipv4Addr::LOCALHOST, open).into()).ask("mn\r\n", "MN\r\n");
    assert_eq!(stat("open_listener"), Some(format!("*@:{open}")));
    assert!(stat("open_listener_idle_s").is_some());

    replace_file(users.path(), rest);
    server.signal(rustix::process::Signal::HUP);
    assert!(wait_until(
        || stat("open_listener").as_deref() == Some("*@unix")
    ));
    assert_eq!(stat("open_listener_idle_s"), None);
}

#[test]
fn a_listener_is_unused_until_a_client_sends_something() {
    let [new, old] = [(); 2].map(|()| server::free_port());
    let _server = Server::start_bare(&[&format!("-l127.0.0.1:{new},127.0.0.1:{old}")]);
    let mut operator = Client::tcp((Ipv4Addr::LOCALHOST, new).into());
    let mut used_count = || {
        let lines = operator.list("stats conns");
        lines.iter().filter(|it| it.contains(":unused_s ")).count()
    };
    let mut monitor = Client::tcp((Ipv4Addr::LOCALHOST, old).into());
    monitor.finish_sending();
    monitor.expect_close();
    assert_eq!(used_count(), 1);
    Client::tcp((Ipv4Addr::LOCALHOST, old).into()).ask("mn\r\n", "MN\r\n");
    assert_eq!(used_count(), 2);
}
