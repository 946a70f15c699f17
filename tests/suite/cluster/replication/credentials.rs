//! Changing the credentials for replication with a reload, and `user *` lines that keep them from being used.

use rustix::process::Signal;

use crate::cluster::pair::{Pair, Role};
use crate::support::process::wait_until;
use crate::support::{Client, Server, path_text, replace_file, server, text_file};

#[track_caller]
fn reload_until_logged(server: &Server, text: &str) {
    let count = || server.log().matches(text).count();
    let before = count();
    server.signal(Signal::HUP);
    assert!(wait_until(|| count() > before), "{}", server.log());
}

fn has_client(operator: &mut Client, user: &str) -> bool {
    let lines = operator.list("stats clients");
    lines
        .iter()
        .any(|line| line.ends_with(&format!(":user {user}")))
}

#[test]
fn a_reload_moves_the_link_to_a_new_user_once_the_peer_accepts_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = |name: &str| directory.path().join(name).display().to_string();
    let write = |name: &str, text: &str| replace_file(path(name), text);
    let configure = |user: &str| {
        let text = format!(
            "replication-user {user}\nreplication-password-file {}\n",
            path(user)
        );
        write("config", &text);
    };
    write("users", "operator:0perator\nold:s3cret-1\nnew:s3cret-2\n");
    write("old", "s3cret-1");
    configure("old");
    let files = ["config", "users"].map(path);
    let mut pair = Pair::prepare(&["--config", &files[0], "--auth-file", &files[1]]);
    for role in Role::BOTH {
        pair.start_node(role, &[]);
    }
    let primary = pair.server(Role::Primary);
    let mut operator = pair.connect(Role::Standby);
    operator.ask("set _ 0 0 17\r\noperator 0perator\r\n", "STORED\r\n");
    assert!(
        wait_until(|| has_client(&mut operator, "old")),
        "{}",
        pair.logs()
    );

    configure("new");
    reload_until_logged(primary, "replication credentials not reloaded");
    write("new", "s3cret-mistyped");
    reload_until_logged(primary, "keeping the old connection");
    assert!(has_client(&mut operator, "old"));

    write("new", "s3cret-2");
    primary.signal(Signal::HUP);
    let has_moved =
        wait_until(|| has_client(&mut operator, "new") && !has_client(&mut operator, "old"));
    assert!(has_moved, "{}", pair.logs());
    let logs = pair.logs();
    assert!(
        !logs.contains("needs a restart") && !logs.contains("s3cret"),
        "{logs}"
    );
}

#[test]
fn an_anonymous_line_that_stops_replication_is_named_and_no_password_is_stored() {
    let users = text_file("node:s3cret\n");
    let password = text_file("s3cret\n");
    let flags = [
        "--replication-user=node",
        "--replication-password-file",
        path_text(password.path()),
        "-Y",
        path_text(users.path()),
    ];
    let write = |line: &str| {
        replace_file(
            users.path(),
            format!("node:s3cret\nuser node +@all\n{line}\n"),
        )
    };
    let [port, peer_port] = [(); 2].map(|()| server::free_port());
    let pair = format!("--pair=127.0.0.1:{port},127.0.0.1:{peer_port}");
    let listen = format!("-l127.0.0.1:{port}");
    let primary_flags = [&flags[..], &[&pair, &listen]].concat();
    for (line, stops) in [
        ("user * +@read ~public:*".to_owned(), true),
        (format!("user *@:{port} +@read +@write"), true),
        (format!("user *@127.0.0.1:{port} +@all ~a:*"), true),
        (format!("user *@:{port} +@all"), false),
        (format!("user * +@read\nuser *@:{port} -@all"), false),
        (format!("user *@:{peer_port} +@read +@write"), false),
    ] {
        write(&line);
        let check = server::run(&[&primary_flags[..], &["--check-config"]].concat(), &[]);
        assert_eq!(check.code, Some(0), "{}", check.stderr);
        assert_eq!(check.stderr.contains("the line `user *"), stops, "{line}");
        assert_eq!(check.stdout.contains("--replication-user"), stops, "{line}");
    }

    // The last line stays in the file. Without `--pair`, the peer serves clients at once.
    let peer = Server::start_bare(&[
        &format!("-l127.0.0.1:{peer_port}"),
        "-Y",
        path_text(users.path()),
    ]);
    let primary = Server::start_unready(&primary_flags);
    assert!(
        wait_until(|| primary.log().contains("a `user *` line for this port")),
        "{}",
        primary.log()
    );
    assert_eq!(Client::tcp(peer.address()).stat("total_items"), 0);
    write("user * +@read");
    reload_until_logged(&primary, "the line `user *` admits nodes");
}
