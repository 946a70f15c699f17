//! The deletes that client libraries lose after a failover and a failback, with and without the guide's settings.
//!
//! Each client runs in `delete.py` or `delete.php` of `tests/clients/pair`. The script reads one key per line, tries
//! once to delete it, and replies `done` whatever the result.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{ChildStdout, Command, Stdio};
use std::sync::PoisonError;

use super::{MACHINE, settings};
use crate::cluster::pair::{Outage, Pair, Role};
use crate::support::Client;
use crate::support::process::Running;
use crate::support::third_party::{in_path, root};

const DELETES_PER_SWITCH: usize = 10;

const PHP_MEMCACHE: &str = "PHP's `memcache` extension";

/// Each library or backend that the guide has a setting for, with its row in the table.
const LIBRARIES_WITH_SETTINGS: [(&str, &str); 5] = [
    ("python-memcached", "python-memcached"),
    ("oslo_cache.memcache_pool", "oslo.cache"),
    ("dogpile.cache.memcached", "oslo.cache"),
    ("pymemcache", "pymemcache"),
    (PHP_MEMCACHE, PHP_MEMCACHE),
];

/// How many deletes a client is expected to lose.
#[derive(Clone, Copy, Debug)]
enum Loss {
    /// After each switch, only the request that finds its connection closed can fail.
    OneAtMost,
    /// The client also loses later requests after the failover.
    Several,
}

struct Deleter {
    process: Running,
    replies: BufReader<ChildStdout>,
    description: String,
    expected: Loss,
}

impl Deleter {
    #[track_caller]
    fn start(library: &str, setting: &str, cache: SocketAddr, expected: Loss) -> Self {
        let mut command;
        if library == PHP_MEMCACHE {
            command = Command::new(in_path("php"));
            command.arg("delete.php");
        } else {
            command = Command::new(root().join("target/pair-clients/bin/python"));
            command.args(["delete.py", library]);
        }
        command.args([&cache.to_string(), setting]);
        command.current_dir(root().join("tests/clients/pair"));
        let mut process = Running::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        Self {
            replies: BufReader::new(process.stdout.take().expect("a pipe")),
            process,
            description: format!("{library} with {setting:?}"),
            expected,
        }
    }

    #[track_caller]
    fn delete(&mut self, key: &str) {
        let input = self.process.stdin.as_mut().expect("a pipe");
        writeln!(input, "{key}").expect("a running client");
        let mut reply = String::new();
        self.replies.read_line(&mut reply).expect("a reply");
        assert_eq!(reply, "done\n", "{}", self.description);
    }
}

#[track_caller]
fn start_deleters(cache: SocketAddr) -> Vec<Deleter> {
    let start = |library, setting: &str, loss| Deleter::start(library, setting, cache, loss);
    let mut deleters = vec![start("dogpile.cache.pymemcache", "", Loss::OneAtMost)];
    for (library, row) in LIBRARIES_WITH_SETTINGS {
        deleters.push(start(library, &settings::of(row), Loss::OneAtMost));
        deleters.push(start(library, "", Loss::Several));
    }
    deleters
}

/// The keys that a client deletes after HAProxy has switched to this node.
fn keys(deleter: usize, role: Role) -> impl Iterator<Item = String> {
    (0..DELETES_PER_SWITCH).map(move |number| format!("{deleter}:{}:{number}", role.name()))
}

#[track_caller]
fn delete_after_switch(pair: &Pair, role: Role, deleters: &mut [Deleter]) {
    pair.await_routing_to(role);
    for (index, deleter) in deleters.iter_mut().enumerate() {
        keys(index, role).for_each(|key| deleter.delete(&key));
    }
}

fn lose_deletes(outage: Outage) {
    let _exclusive = MACHINE.lock().unwrap_or_else(PoisonError::into_inner);
    let mut pair = Pair::start(&[]);
    pair.start_haproxy();
    let mut deleters = start_deleters(pair.endpoint());
    let mut primary = pair.connect(Role::Primary);
    for index in 0..deleters.len() {
        for key in Role::BOTH.into_iter().flat_map(|role| keys(index, role)) {
            primary.ask(format!("set {key} 0 0 5\r\nstale\r\n"), "STORED\r\n");
        }
    }
    // A client opens its connection with its first request.
    for deleter in &mut deleters {
        deleter.delete("unused");
    }
    pair.await_routing_to(Role::Primary);
    pair.await_current();

    pair.begin_outage(Role::Primary, outage);
    delete_after_switch(&pair, Role::Standby, &mut deleters);
    pair.end_outage(Role::Primary, outage);
    delete_after_switch(&pair, Role::Primary, &mut deleters);
    pair.await_current();

    let mut cache = Client::tcp(pair.endpoint());
    for (index, deleter) in deleters.iter().enumerate() {
        let [failover, failback] = [Role::Standby, Role::Primary].map(|role| {
            let stale = keys(index, role).filter(|key| cache.command(&format!("mg {key}")) == "HD");
            stale.count()
        });
        let summary = format!(
            "{}, {outage:?}: {failover} of {DELETES_PER_SWITCH} deletes lost after failover, {failback} after failback",
            deleter.description
        );
        println!("{summary}");
        let is_expected = match deleter.expected {
            Loss::OneAtMost => failover <= 1 && failback <= 1,
            Loss::Several => failover > 1,
        };
        assert!(is_expected, "{summary}\n{}", pair.logs());
    }
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn the_settings_limit_the_lost_deletes_when_the_primary_is_killed() {
    lose_deletes(Outage::Killed);
}

#[test]
#[ignore = "installs packages: make test-frameworks"]
fn the_settings_limit_the_lost_deletes_when_the_primary_is_frozen() {
    lose_deletes(Outage::Frozen);
}
