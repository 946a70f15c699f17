//! Runs the commands of the guide to backups.
//!
//! Only directories, hosts and ports are replaced.

use std::path::Path;
use std::process::Command;

use crate::stored_files::{expect_items, stored_file};
use crate::support::Server;
use crate::support::cli::{larder, larder_ok, shell_command};
use crate::support::code_block::code_blocks;
use crate::support::third_party::{needs, run};

const PAGE: &str = "docs/persistence.md";

/// Starts servers that all list each other.
pub(super) fn start_cluster(count: usize) -> Vec<Server> {
    let servers: Vec<Server> = (0..count).map(|_| Server::start(&[])).collect();
    let nodes = servers.iter().map(|server| {
        let address = server.address();
        format!("{}|{}|{}", address.ip(), address.ip(), address.port())
    });
    let nodes = format!("1\n{}\n", nodes.collect::<Vec<_>>().join(" "));
    for server in &servers {
        let request = format!("config set cluster 0 {}\r\n{nodes}\r\n", nodes.len());
        server.connect().ask(request, "STORED\r\n");
    }
    servers
}

#[test]
fn a_backup_of_five_nodes_is_copied_and_restored_to_three() {
    let (old, new) = (start_cluster(5), start_cluster(3));
    let [from, to] = [&old, &new].map(|cluster| cluster[0].address().to_string());
    let cluster = ["--cluster", "--placement", "ketama-weighted"];
    let items: String = (0..500)
        .map(|key| format!("ms key:{key} 1\r\nv\r\n"))
        .collect();
    let load = [&cluster[..], &["load"]].concat();
    let loaded = larder(&from, &load, format!("{items}mn\r\n").as_bytes());
    assert!(loaded.status.success(), "{loaded:?}");

    let folder = tempfile::tempdir().expect("a folder");
    let here = folder.path().display().to_string();
    // The other site has the same folder. Not every host has rsync.
    let program = shell_command();
    let mut script = format!(
        "set -e\nlarder() {{ {program} \"$@\"; }}\nrsync() {{ cp -p \"$3\"/* \"$4\"; }}\n\
         mkdir {here}/backup {here}/site\n"
    );
    let mut blocks = code_blocks(PAGE);
    blocks.retain(|block| block.text.contains("/srv/backup"));
    assert_eq!(blocks.len(), 3);
    for (block, server) in blocks.iter().zip([&from, &from, &to]) {
        let text = block
            .text
            .replace("backup.example:/srv/backup", &format!("{here}/site"))
            .replace("load --add /srv/backup", &format!("load --add {here}/site"))
            .replace("/srv", &here)
            .replace("backup-2026-12-31T235959Z", "backup-*")
            .replace("cache-1.example", server);
        script.push_str(&text);
    }
    let (code, text) = run(Command::new("sh").args(["-c", &script]), "");
    assert_eq!(code, Some(0), "{text}");
    let counts = new.iter().map(|node| node.connect().stat("curr_items"));
    let counts: Vec<u64> = counts.collect();
    assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
    assert_eq!(counts.iter().sum::<u64>(), 500);
    let get = [&cluster[..], &["get", "key:7"]].concat();
    assert_eq!(larder_ok(&to, &get), "v");
}

/// The code blocks of one section of the page.
fn blocks_of(section: &str) -> Vec<String> {
    let blocks = code_blocks(PAGE).into_iter();
    blocks
        .filter(|block| block.section == section)
        .map(|block| block.text)
        .collect()
}

/// Runs commands of the page against `server`, with `directory` in place of `/etc/larder`.
fn run_in(directory: &Path, server: &Server, commands: &str) -> (Option<i32>, String) {
    let commands = commands.replace("/etc/larder", ".");
    let program = shell_command();
    let script = format!("set -e\nlarder() {{ {program} \"$@\"; }}\n{commands}");
    let mut shell = Command::new("bash");
    shell.args(["-c", &script]).current_dir(directory);
    shell.env("LARDER_SERVER", server.address().to_string());
    run(&mut shell, "")
}

#[test]
fn a_backup_is_encrypted_and_restored_with_a_named_key() {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("key"), [7; 32]).expect("a key");
    let [source, target] = [(); 2].map(|()| Server::start(&[]));
    larder_ok(&source.address().to_string(), &["set", "card", "secret"]);
    let commands = &blocks_of("Encrypt backups")[0];
    for (server, command) in [&source, &target].into_iter().zip(commands.lines()) {
        let (code, text) = run_in(directory.path(), server, command);
        assert_eq!(code, Some(0), "{command}: {text}");
    }
    let address = target.address().to_string();
    assert_eq!(larder_ok(&address, &["get", "card"]), "secret");
}

#[test]
fn a_backup_that_openssl_has_encrypted_is_restored() {
    needs!("openssl");
    let directory = tempfile::tempdir().expect("a directory");
    let file = |name: &str| directory.path().join(name);
    std::fs::write(file("backup.key"), "5e".repeat(32) + "\n").expect("a key");
    std::fs::copy(
        stored_file("dump-openssl-0.13.0"),
        file("backup.larder.gz.enc"),
    )
    .expect("a copy");
    let target = Server::start(&[]);
    let (code, text) = run_in(directory.path(), &target, &blocks_of("Encrypt backups")[1]);
    assert_eq!(code, Some(0), "{text}");
    expect_items(&target, false);
}
