//! The connection limit: operators get in when it is reached.

use rustix::process::Signal;

use crate::support::cli::{larder, larder_fails, larder_ok, larder_with};
use crate::support::client::Client;
use crate::support::process::wait_until;
use crate::support::server::Server;
use crate::support::{path_text, text_file};

const REFUSAL: &str = "ERROR Too many open connections";

/// A server at its limit of two clients, with others that were refused and have not disconnected.
fn full(flags: &[&str]) -> (Server, Vec<Client>) {
    let server = Server::start(&[&["-c", "2", "-t", "1"], flags].concat());
    let mut clients: Vec<Client> = (0..2).map(|_| server.connect()).collect();
    clients.iter_mut().for_each(Client::sync);
    for _ in 0..20 {
        let mut refused = server.connect();
        assert_eq!(refused.line(), REFUSAL);
        clients.push(refused);
    }
    (server, clients)
}

#[test]
fn operators_can_use_a_server_at_its_connection_limit() {
    let (server, mut clients) = full(&[]);
    let address = server.address().to_string();
    for words in [
        &["info"][..],
        &["stats"],
        &["stats", "settings"],
        &["clients"],
        &["top", "--count", "1"],
        &["version"],
        &["info", "--binary"],
    ] {
        larder_ok(&address, words);
    }
    let doctor = larder(&address, &["doctor"], b"");
    let text = String::from_utf8_lossy(&doctor.stdout);
    assert!(text.contains("connections"), "{text}");
    for words in [&["get", "k"][..], &["set", "k", "v"], &["keys"]] {
        larder_fails(&address, words, 4, "the server is at its connection limit");
    }
    assert_eq!(clients[0].stat("curr_connections"), 2);
    larder_ok(&address, &["clients", "kill", "127.0.0.1"]);
    assert!(wait_until(|| {
        larder(&address, &["set", "k", "v"], b"").status.success()
    }));
}

#[test]
fn ping_fails_while_applications_are_refused() {
    let (server, clients) = full(&[]);
    let address = server.address().to_string();
    for words in [&["ping"][..], &["ping", "--binary"], &["ping", "--json"]] {
        larder_fails(&address, words, 4, "the server is at its connection limit");
    }
    drop(clients);
    assert!(wait_until(|| {
        larder(&address, &["ping"], b"").status.success()
    }));
}

#[test]
fn a_refused_client_can_only_send_commands_of_operators() {
    let (server, mut clients) = full(&[]);
    clients[0].ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let list = format!("get {}\r\n", "k ".repeat(2000));
    for request in [
        "get k\r\n",
        "set k 0 0 1\r\nw\r\n",
        "mn\r\n",
        "flush_all\r\n",
        "watch\r\n",
        &list,
    ] {
        let mut refused = server.connect();
        assert_eq!(refused.line(), REFUSAL);
        assert!(refused.command("stats settings").starts_with("STAT "));
        refused.try_send(request);
        let rest = refused.rest();
        let text = String::from_utf8_lossy(&rest);
        assert!(
            text.ends_with("END\r\n") && !text.contains("VALUE"),
            "{request}: {text}"
        );
    }
    clients[0].ask("get k\r\n", "VALUE k 0 1\r\nv\r\nEND\r\n");
    // Silent ones are closed soon.
    let mut silent = server.connect();
    assert_eq!(silent.line(), REFUSAL);
    silent.expect_close();
    let killed = clients[0].find_stat("stats failures", "kind:killed:count");
    assert_eq!(killed, None, "no operator has closed a connection");
}

#[test]
fn an_operator_logs_in_at_the_connection_limit_with_the_rights_of_the_user() {
    let users = text_file("ann:secret\nuser ann +@all\napp:secret\nuser app ~* +@read\n");
    let server = Server::start(&["-c", "2", "-t", "1", "-Y", path_text(users.path())]);
    let mut clients: Vec<Client> = (0..2).map(|_| server.connect()).collect();
    for client in &mut clients {
        client.ask("set login 0 0 10\r\nann secret\r\n", "STORED\r\n");
    }
    let address = server.address().to_string();
    let run = |user, words: &[&str]| {
        let login = [("LARDER_USER", user), ("LARDER_PASSWORD", "secret")];
        let output = larder_with(&address, words, b"", &login);
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    let clients = run("ann", &["clients"]);
    assert!(clients.contains("ann"), "{clients}");
    let ping = run("ann", &["ping"]);
    assert!(ping.contains("at its connection limit"), "{ping}");
    let refused = run("app", &["clients"]);
    assert!(refused.contains("refused by the server"), "{refused}");
    larder_fails(&address, &["info"], 1, "use --user");
}

#[test]
fn the_connection_limit_changes_without_a_restart() {
    let file = text_file("-c 2\n");
    for more in [&[][..], &["-o", "no_maxconns_fast"]] {
        std::fs::write(file.path(), "-c 2\n").expect("a file");
        let server = Server::start(&[&["--config", path_text(file.path())], more].concat());
        let mut clients: Vec<Client> = (0..2).map(|_| server.connect()).collect();
        clients.iter_mut().for_each(Client::sync);
        let mut waiting = server.connect();
        if more.is_empty() {
            assert_eq!(waiting.line(), REFUSAL);
        }
        std::fs::write(file.path(), "-c 3\n").expect("a file");
        server.signal(Signal::HUP);
        clients[0].await_stat("max_connections", |limit| limit == 3);
        if more.is_empty() {
            waiting = server.connect();
        }
        waiting.sync();
        // Clients above a lower limit stay.
        std::fs::write(file.path(), "-c 1\n").expect("a file");
        server.signal(Signal::HUP);
        clients[0].await_stat("max_connections", |limit| limit == 1);
        clients.iter_mut().for_each(Client::sync);
    }
}
