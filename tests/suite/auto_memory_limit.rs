//! `-m auto`, in imitated containers. `make test-large-host` fills real ones.

use std::fs;
use std::process::Output;

use rustix::process::Signal;

use crate::support::process::wait_until;
use crate::support::server::{larderd, remove_test_variables};
use crate::support::tier::skip;
use crate::support::values::incompressible;
use crate::support::{Container, Server};

const NO_CONTAINER: &str = "-m auto needs a container or systemd unit with a memory limit";

/// More than any host has, so it limits nothing.
const UNLIMITED_MIB: u64 = 1 << 40;

fn limit_mib(server: &Server) -> u64 {
    server.connect().stat("limit_maxbytes") >> 20
}

fn run(container: &Container, flags: &[&str]) -> Output {
    let mut command = container.command();
    remove_test_variables(&mut command);
    command.arg(larderd()).args(["-u", "root"]).args(flags);
    command.output().expect("a shell")
}

#[test]
fn the_limit_leaves_32_mib_of_spare_memory_and_less_in_a_tiny_container() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    // By docs/memory.md, the process takes 8 MiB and 1/300 of the limit, and a worker 0.5 MiB.
    for (container_mib, workers, expected_mib) in [(48, 4, 25), (128, 4, 85), (1024, 32, 964)] {
        container.resize(container_mib);
        let server = container.start(&["-m", "auto"]);
        let mut client = server.connect();
        assert_eq!(client.stat("threads"), workers);
        assert_eq!(limit_mib(&server), expected_mib);
        let setting = client.find_stat("stats settings", "maxbytes");
        assert_eq!(setting, Some((expected_mib << 20).to_string()));
        let result = format!("-m auto: the memory limit is {expected_mib} MiB");
        assert!(wait_until(|| server.log().contains(&result)));
        assert!(!server.log().contains(" warn "), "{}", server.log());
    }
}

#[test]
fn the_limit_is_the_highest_that_causes_no_warning_if_that_leaves_more() {
    let Some(container) = Container::with_mib(2048) else {
        return;
    };
    let server = container.start(&["-m", "auto", "-I", "4m"]);
    let limit = limit_mib(&server);
    for (mib, warns) in [(limit, false), (limit + 1, true)] {
        let flags = [
            "-m",
            &mib.to_string(),
            "-t",
            "64",
            "-I",
            "4m",
            "--print-config",
        ];
        let text = String::from_utf8(run(&container, &flags).stdout).expect("text");
        assert_eq!(text.contains("# warning: -m is"), warns, "{text}");
    }
}

#[test]
fn a_container_that_can_swap_gets_the_same_limit() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    for file in ["memory.swap.max", "memory/memory.memsw.limit_in_bytes"] {
        fs::remove_file(container.path(&format!("cgroup/{file}"))).expect("a file");
    }
    assert_eq!(limit_mib(&container.start(&["-m", "auto"])), 85);
}

#[test]
fn without_a_container_it_refuses_to_start_but_passes_the_check() {
    let Some(container) = Container::with_mib(UNLIMITED_MIB) else {
        return;
    };
    let stderr = |output: &Output| String::from_utf8_lossy(&output.stderr).into_owned();
    let start = run(&container, &["-m", "auto", "-p", "-1"]);
    assert_eq!(start.status.code(), Some(64), "{start:?}");
    assert!(stderr(&start).contains(NO_CONTAINER), "{start:?}");

    // A package upgrade checks the settings from outside the unit.
    let check = run(&container, &["-m", "auto", "-p", "-1", "--check-config"]);
    assert!(check.status.success(), "{check:?}");
    assert!(stderr(&check).contains(NO_CONTAINER), "{check:?}");
    let printed = run(&container, &["-m", "auto", "--print-config"]).stdout;
    assert!(String::from_utf8_lossy(&printed).contains("memory-limit auto "));
}

#[test]
fn the_limit_of_a_hidden_parent_sizes_auto_but_lowers_no_explicit_limit() {
    let Some(container) = Container::with_mib(UNLIMITED_MIB) else {
        return;
    };
    let stat = "hierarchical_memory_limit 134217728\nhierarchical_memsw_limit 134217728\n";
    fs::write(container.path("cgroup/memory/memory.stat"), stat).unwrap();
    let groups = container.path("groups");
    fs::write(&groups, "4:memory:/ecs/task/container\n").unwrap();
    for (limit, expected_mib, warning) in [
        ("auto", 85, "may be shared"),
        ("128", 128, "this host or container has 128 MiB"),
    ] {
        let mut command = container.command();
        let script = "mount --bind \"$0\" /proc/$$/cgroup && exec \"$@\"";
        command.args(["sh", "-c", script, &groups]).arg(larderd());
        let flags = ["-l", "127.0.0.1", "-p", "-1", "-m", limit];
        let server = Server::start_through(command, &flags, &[]);
        assert_eq!(limit_mib(&server), expected_mib);
        assert!(wait_until(|| server.log().contains(warning)), "{limit}");
    }
}

#[test]
fn a_limit_above_4_tib_is_refused_unless_the_container_lowers_it() {
    let Some(container) = Container::with_mib(UNLIMITED_MIB) else {
        return;
    };
    let start = ["-m", "4194305", "-p", "-1"];
    let check = ["-m", "4194305", "-p", "-1", "--check-config"];
    for (flags, code) in [(&start[..], 64), (&check, 1)] {
        let output = run(&container, flags);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("at most 4 TiB"), "{stderr}");
    }
    container.resize(128);
    assert!(run(&container, &check).status.success());
    assert!(limit_mib(&container.start(&["-m", "16t"])) < 128);
}

#[test]
fn a_reload_follows_the_container_up_to_the_ceiling() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let server = container.start_with_file("-m 64\n");
    let after_reload = |container_mib, settings| {
        container.resize(container_mib);
        container.reload(&server, settings);
        limit_mib(&server)
    };
    assert_eq!(after_reload(128, "-m auto\n"), 85);
    assert_eq!(after_reload(256, "-m auto\n"), 213);
    assert_eq!(after_reload(96, "-m auto\n"), 57);
    assert_eq!(after_reload(128, "-m auto\n-c 20000\n"), 71);
    let host = rustix::system::sysinfo();
    if host.totalram * u64::from(host.mem_unit) > 4400 << 20 {
        assert_eq!(after_reload(4400, "-m auto\n"), 4095);
        assert!(server.log().contains("only with a restart"));
    }
    assert_eq!(after_reload(128, "-m 32\n"), 32);
    assert!(!server.log().contains(" error "), "{}", server.log());

    // The server keeps its four workers until it is restarted.
    assert!(!container.try_reload(&server, "-m auto\n-t 1\n"));
    assert_eq!(limit_mib(&server), 85);
    assert_eq!(after_reload(128, "-m 32\n"), 32);

    container.resize(UNLIMITED_MIB);
    assert!(!container.try_reload(&server, "-m auto\n"));
    assert!(server.log().contains(NO_CONTAINER), "{}", server.log());
    assert_eq!(limit_mib(&server), 32);
}

#[test]
fn a_refused_connection_limit_takes_no_memory_from_the_cache() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let server = container.start_with_file("-m auto\n");
    fs::write(container.path("larderd.conf"), "-m auto\n-c 10000000\n").unwrap();
    server.signal(Signal::HUP);
    assert!(wait_until(|| server.log().contains(" changed=")));
    if !server.log().contains("reload failed") {
        skip("this host allows ten million open files");
        return;
    }
    let log = server.log();
    assert!(log.contains("cannot apply the new connection"), "{log}");
    assert_eq!(limit_mib(&server), 85);
}

#[test]
fn a_memory_file_opens_after_a_restart_also_if_a_reload_has_changed_the_limit() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let settings = format!("-m auto\n-e {}\n", container.path("memory"));
    let mut server = container.start_with_file(&settings);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    for container_mib in [128, 512] {
        container.resize(container_mib);
        container.reload(&server, &settings);
        server.signal(Signal::TERM);
        assert!(server.await_exit().success(), "{}", server.log());
        server = container.start_with_file(&settings);
        server.connect().ask("mg k v\r\n", "VA 1\r\nv\r\n");
    }
}

/// Stores values until the cache evicts or refuses them.
fn fill(server: &Server) {
    let value = incompressible(500_000);
    let mut client = server.connect();
    for number in 0..limit_mib(server) * 22 / 10 {
        client.send(format!("set key:{number} 0 0 500000\r\n{value}\r\n"));
        client.line();
    }
}

/// The two limits differ only in a container above 1 GiB, so the cases run one after another.
#[test]
fn a_full_cache_keeps_the_limit_at_which_it_was_saved() {
    let usual_mib = 1225;
    let tight_mib = 1233;
    for (option, eviction) in [("-e", "-M"), ("--snapshot", ""), ("--snapshot", "-M")] {
        let Some(container) = Container::with_mib(1280) else {
            return;
        };
        let file = container.path("items");
        let common = format!("-t 4\ncompress no\n{option} {file}\n{eviction}\n");
        let auto = format!("-m auto\n{common}");
        let mut server = container.start_with_file(&auto);
        assert_eq!(limit_mib(&server), usual_mib, "{common}");
        if option == "-e" {
            fill(&server);
            server.shut_down();
            server = container.start_with_file(&auto);
            assert_eq!(limit_mib(&server), usual_mib, "{common}");
        }

        // This is the limit that release 0.12.0 chose.
        container.reload(&server, &format!("-m {tight_mib}\n{common}"));
        fill(&server);
        // A snapshot is packed anew, which can take a few more pages.
        for number in 2000..2004 {
            server.connect().command(&format!("delete key:{number}"));
        }
        let items = server.connect().stat("curr_items");
        for _ in 0..2 {
            server.shut_down();
            server = container.start_with_file(&auto);
            container.reload(&server, &auto);
            assert_eq!(limit_mib(&server), tight_mib, "{common}");
            assert_eq!(server.connect().stat("curr_items"), items, "{common}");
        }
        container.resize(4096);
        container.reload(&server, &auto);
        assert!((3900..4096 - 128).contains(&limit_mib(&server)), "{common}");
    }
}

#[test]
fn restored_items_that_fit_take_no_spare_memory() {
    let Some(container) = Container::with_mib(1280) else {
        return;
    };
    let settings = format!("-m auto\n-t 4\n-e {}\n", container.path("memory"));
    for reply in ["STORED\r\n", "NOT_STORED\r\n"] {
        let server = container.start_with_file(&settings);
        server.connect().ask("add k 0 0 1\r\nv\r\n", reply);
        assert_eq!(limit_mib(&server), 1225);
        container.reload(&server, &settings);
        assert_eq!(limit_mib(&server), 1225);
        server.shut_down();
    }
}
