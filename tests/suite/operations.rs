//! Runs the commands of `docs/security.md`, then those of `docs/operations.md`, which use their variables. Only
//! folders, hosts, ports and user are replaced.

use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::Server;
use crate::support::cli::{larder, larder_ok, shell_command};
use crate::support::code_block::code_blocks;
use crate::support::process::{is_root, wait_until};
use crate::support::server::{free_port, larderd};
use crate::support::third_party::{in_path, needs, run};

/// Replaces `sleep` by a wait for the reload, because a second can be too short on a busy machine.
const HARNESS: &str = r#"
set -e
reloads=0
kill() {
  if [ "$1" = -HUP ]; then reloads=$((reloads + 1)); fi
  command kill "$@"
}
sleep() {
  case $1 in
  0.*) command sleep "$1" ;;
  *) until [ "$(grep -c 'settings reloaded' "$DIR/log")" -ge $reloads ]; do command sleep 0.1; done ;;
  esac
}
"#;

/// Stops the daemon that the page started, also when the test fails.
struct Cleaner<'a>(&'a Path);

impl Drop for Cleaner<'_> {
    fn drop(&mut self) {
        let file = self.0.join("larderd.pid");
        let pid = || std::fs::read_to_string(&file).ok()?.trim().parse().ok();
        if let Some(pid) = pid().and_then(Pid::from_raw) {
            let _gone = kill_process(pid, Signal::TERM);
            wait_until(|| !file.exists());
        }
    }
}

#[test]
fn the_commands_of_the_security_and_operations_pages_work() {
    needs!("openssl");
    in_path("openssl");
    let mut blocks = code_blocks("docs/security.md");
    blocks.extend(code_blocks("docs/operations.md"));
    blocks.retain(|block| block.language == "sh");
    let folder = tempfile::tempdir().expect("a folder");
    let here = folder.path().display().to_string();
    let _cleaner = Cleaner(folder.path());
    let account = if is_root() { "-u root " } else { "" };
    let program = larderd().display().to_string();
    let port = free_port().to_string();
    let mut script = format!("{HARNESS}larderd() {{ {program} \"$@\"; }}\n");
    for (index, block) in blocks.iter().enumerate() {
        let block = block
            .text
            .replace("DIR=/etc/larder", &format!("DIR={here}"))
            .replace("OPTIONS=\"-l", &format!("OPTIONS=\"{account}-l"))
            .replace("11211", &port);
        script.push_str(&format!("echo \"== {index}\"\n{block}"));
    }
    script.push_str("ask app1-b 'second secret' 'get app1:none'\n");
    let (code, text) = run(Command::new("sh").args(["-c", &script]), "");
    let log = std::fs::read_to_string(folder.path().join("log")).unwrap_or_default();
    assert_eq!(code, Some(0), "{text}\n{log}");
    let outputs: Vec<&str> = text.split("== ").collect();
    let part = |words: &str| {
        let index = blocks.iter().position(|b| b.text.contains(words));
        outputs[index.expect("a block") + 1]
    };
    let served = |text: &str| text.contains("STORED\r\nEND\r\n");
    assert!(part("--check-config\nlarderd").contains("The configuration is valid."));
    let first = part("stats larder");
    assert!(served(first) && first.contains("STAT tls_certificate_days_left 36"));
    let shown: Vec<&str> = part("-fingerprint")
        .lines()
        .filter(|line| line.contains("ingerprint="))
        .collect();
    assert!(shown.len() == 2 && shown[0] == shown[1], "{shown:?}");
    assert!(part("refresh_certs").contains("STORED\r\nOK\r\n"));
    assert_eq!(
        part("users.next\nprintf")
            .matches("STORED\r\nEND\r\n")
            .count(),
        2
    );
    assert!(part("grep -v").contains("CLIENT_ERROR authentication failure"));
    assert!(served(part("kill -USR1")));
}

/// Starts servers that all list each other.
fn start_cluster(count: usize) -> Vec<Server> {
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
    let mut blocks = code_blocks("docs/operations.md");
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
