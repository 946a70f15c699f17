//! Containers on large hosts: the default number of workers, and a `-m` that does not fit.

use std::fs;
use std::process::Command;

use crate::package::manifests;
use crate::support::process::{descriptor_limit, wait_until};
use crate::support::server::{larderd, remove_test_variables};
use crate::support::third_party::needs;
use crate::support::tier::skip;
use crate::support::values::incompressible;
use crate::support::{Client, Container, NO_EVICTION, Server, path_text};

const LOWERED: &str = "lowering the memory limit";

fn limit_mib(server: &Server) -> u64 {
    server.connect().stat("limit_maxbytes") >> 20
}

fn advisable_mib(server: &Server) -> u64 {
    let bytes = server
        .connect()
        .find_stat("stats larder", "advisable_maxbytes");
    bytes.expect("the field").parse::<u64>().expect("a number") >> 20
}

#[test]
fn the_default_number_of_workers_follows_the_memory() {
    let Some(container) = Container::with_mib(4096) else {
        return;
    };
    let workers = |flags: &[&str]| container.start(flags).connect().stat("threads");
    assert_eq!(workers(&[]), 4);
    assert_eq!(workers(&["-m", "159"]), 4);
    assert_eq!(workers(&["-m", "160"]), 5);
    assert_eq!(workers(&["-m", "3000"]), 64);
    assert_eq!(workers(&["-m", "64", "-t", "9"]), 9);
    container.resize(256);
    assert_eq!(workers(&["-m", "3000"]), 8);
}

#[test]
fn a_cpu_quota_is_rounded_up_to_whole_workers() {
    let Some(container) = Container::with_mib(4096) else {
        return;
    };
    fs::create_dir(container.path("cgroup/cpu")).unwrap();
    let write = |file, text: &str| fs::write(container.path(file), text).unwrap();
    write("cgroup/cpu/cpu.cfs_period_us", "100000\n");
    for (quota_us, workers) in [(50_000, 1), (190_000, 2), (300_000, 3), (9_050_000, 64)] {
        write("cgroup/cpu.max", &format!("{quota_us} 100000\n"));
        write("cgroup/cpu/cpu.cfs_quota_us", &format!("{quota_us}\n"));
        let server = container.start(&["-m", "3000"]);
        assert_eq!(server.connect().stat("threads"), workers, "{quota_us}");
    }
}

#[test]
fn a_limit_above_memory_high_causes_a_warning_and_is_kept() {
    let Some(container) = Container::with_mib(4096) else {
        return;
    };
    if !fs::read_to_string("/proc/self/cgroup").is_ok_and(|groups| groups.contains("0::/")) {
        skip("this host has no cgroup v2");
        return;
    }
    fs::write(container.path("cgroup/memory.high"), "268435456\n").unwrap();
    let server = container.start(&["-m", "1024"]);
    assert_eq!(limit_mib(&server), 1024);
    let warning = "-m is 1024 MiB, and this host or container has 256 MiB";
    assert!(wait_until(|| server.log().contains(warning)));
    assert_eq!(limit_mib(&container.start(&["-m", "auto"])), 211);
}

#[test]
fn a_reload_asks_for_a_restart_only_if_the_threads_option_changed() {
    let Some(container) = Container::with_mib(4096) else {
        return;
    };
    let complaint = "needs a restart  name=threads";
    let server = container.start_with_file("-m 64\n");
    container.reload(&server, "-m 1024\n");
    assert_eq!(limit_mib(&server), 1024);
    assert!(!server.log().contains(complaint), "{}", server.log());
    assert!(!container.try_reload(&server, "-m 1024\n-t 32\n"));
    assert!(server.log().contains(complaint), "{}", server.log());

    let server = container.start_with_file("-t 9\n");
    assert!(!container.try_reload(&server, ""));
    assert!(server.log().contains(complaint), "{}", server.log());
}

#[test]
fn a_memory_file_keeps_its_items_and_shards_with_fewer_workers() {
    let Some(container) = Container::with_mib(4096) else {
        return;
    };
    let flags = ["-m", "128", "-e", &container.path("memory")];
    let shards = |server: &Server| server.connect().find_stat("stats larder", "shards");
    // Up to release 0.6.0, this was the default.
    let server = container.start(&[&flags[..], &["-t", "64"]].concat());
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    let shards_before = shards(&server);
    server.shut_down();
    let server = container.start(&flags);
    assert_eq!(server.connect().stat("threads"), 4);
    assert_eq!(shards(&server), shards_before);
    server.connect().ask("mg k v\r\n", "VA 1\r\nv\r\n");
    assert_eq!(shards(&container.start(&["-m", "128"])), shards_before);
}

#[test]
fn a_limit_that_fits_is_kept() {
    // The first two are from Loki's chart.
    for (wanted_mib, container_mib) in [(128, 154), (8192, 9830), (117, 128)] {
        let Some(container) = Container::with_mib(container_mib) else {
            return;
        };
        let server = container.start(&["-m", &wanted_mib.to_string()]);
        assert_eq!(limit_mib(&server), wanted_mib);
        assert!(!server.log().contains(LOWERED), "{}", server.log());
    }
}

#[test]
fn a_limit_that_does_not_fit_is_lowered_and_reported_as_such() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    // A `-I` above half of the lowered limit does not prevent startup.
    for (flags, mib) in [
        (&["-m", "118"][..], 95),
        (&["-m", "1024", "-I", "128m"], 92),
    ] {
        let server = container.start(&[flags, &["-v"]].concat());
        assert_eq!(limit_mib(&server), mib);
        let mut client = server.connect();
        let setting = client.find_stat("stats settings", "maxbytes");
        assert_eq!(setting, Some((mib << 20).to_string()));
        client.ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
        assert!(wait_until(|| server.log().contains("serving  ")));
        let log = server.log();
        assert!(log.contains(&format!("{LOWERED} to {mib} MiB")), "{log}");
        assert!(log.contains(&format!("memory_mb={mib} ")), "{log}");
    }
}

#[test]
fn the_check_reports_a_limit_that_would_be_lowered() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    for (limit, verdict) in [("117", "is valid.\n"), ("118", "(see the warnings): -m\n")] {
        let mut command = container.command();
        remove_test_variables(&mut command);
        command.arg(larderd()).args(["--check-config", "-m", limit]);
        let output = command.output().expect("larderd to run");
        assert!(output.status.success(), "{output:?}");
        assert!(output.stdout.ends_with(verdict.as_bytes()), "{output:?}");
    }
}

#[test]
fn a_reload_follows_the_option_and_the_size_of_the_container() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let server = container.start_with_file("-m 64\n");
    for (container_mib, expected_mib) in [(128, 95), (128, 95), (1024, 512), (64, 35)] {
        container.resize(container_mib);
        container.reload(&server, "-m 512\n");
        assert_eq!(limit_mib(&server), expected_mib, "{}", server.log());
    }
    assert!(!server.log().contains("restart"), "{}", server.log());
}

#[test]
fn cache_memlimit_stops_at_what_fits() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let server = container.start(&[]);
    server.connect().ask("cache_memlimit 80\r\n", "OK\r\n");
    assert_eq!(limit_mib(&server), 80);
    assert!(!server.log().contains(LOWERED), "{}", server.log());
    server.connect().ask("cache_memlimit 1000\r\n", "OK\r\n");
    assert_eq!(limit_mib(&server), 95);
    assert!(server.log().contains(LOWERED), "{}", server.log());
}

#[test]
fn asking_for_more_memory_never_lowers_the_limit() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let server = container.start_with_file("-m 117\n");
    server.connect().ask("cache_memlimit 120\r\n", "OK\r\n");
    assert_eq!(limit_mib(&server), 117);
    container.reload(&server, "-m 120\n");
    assert_eq!(limit_mib(&server), 117);
    // The file has not changed, so the command stays in effect.
    server.connect().ask("cache_memlimit 50\r\n", "OK\r\n");
    container.reload(&server, "-m 120\n");
    assert_eq!(limit_mib(&server), 50);
}

#[test]
fn a_cache_without_eviction_gives_up_no_items_for_headroom() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    for option in NO_EVICTION {
        assert_eq!(limit_mib(&container.start(&["-m", "128", option])), 117);
    }
}

#[test]
fn many_allowed_connections_cause_a_warning_but_no_lower_limit() {
    if descriptor_limit() < 17_000 {
        return skip("this process may not open 17000 descriptors");
    }
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    for (connections, advised) in [("1024", None), ("8000", None), ("16000", Some(79))] {
        let start = |limit| container.start(&["-m", limit, "-c", connections]);
        assert_eq!(limit_mib(&start("128")), 95);
        let server = start("95");
        assert_eq!(advisable_mib(&server), advised.unwrap_or(95));
        let is_warned = server.log().contains("lower -m to");
        assert_eq!(is_warned, advised.is_some(), "{}", server.log());
    }
}

#[test]
fn a_warm_restart_keeps_the_items_while_the_limit_is_lowered_and_restored() {
    let Some(container) = Container::with_mib(1024) else {
        return;
    };
    let directory = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let file = directory.path().join("memory");
    let flags = ["-m", "512", "-e", path_text(&file)];
    let server = container.start(&flags);
    server.connect().ask("set k 0 0 1\r\nv\r\n", "STORED\r\n");
    server.shut_down();
    for (container_mib, expected_mib) in [(128, 93), (128, 93), (1024, 512)] {
        container.resize(container_mib);
        let server = container.start(&flags);
        assert_eq!(limit_mib(&server), expected_mib);
        server.connect().ask("mg k v\r\n", "VA 1\r\nv\r\n");
        server.shut_down();
    }
}

#[test]
fn a_container_that_is_too_small_for_the_stored_items_leaves_their_snapshot() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let value = incompressible(100_000);
    for is_warm in [false, true] {
        let directory = tempfile::tempdir_in("/dev/shm").expect("a directory");
        let path = |name: &str| format!("{}/{name}", path_text(directory.path()));
        let (snapshot, memory) = (path("snapshot"), path("memory"));
        let warm = if is_warm { &["-e", &memory][..] } else { &[] };
        let flags = [&["-m", "32", "--snapshot", &snapshot], warm].concat();
        container.resize(128);
        let server = container.start(&flags);
        let set = |key| {
            (
                format!("ms {key} 100000\r\n{value}\r\n"),
                "HD\r\n".to_owned(),
            )
        };
        server.connect().ask_all((0..200).map(set));
        server.shut_down();
        container.start(&flags).shut_down();
        assert!(fs::metadata(path("snapshot.not-loaded")).is_err());

        container.resize(24);
        container.start(&flags).shut_down();

        container.resize(128);
        fs::rename(path("snapshot.not-loaded"), &snapshot).expect("the preserved snapshot");
        let server = container.start(&flags[..4]);
        assert_eq!(server.connect().stat("curr_items"), 200, "{is_warm}");
    }
}

#[test]
fn a_memory_file_on_disk_may_be_larger_than_the_container() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let mut stat = Command::new("stat");
    let kind = stat.args(["-f", "-c%T"]).arg(directory.path()).output();
    if kind.expect("stat").stdout == b"tmpfs\n" {
        return skip("the build directory is not on a disk");
    }
    let file = directory.path().join("memory");
    let server = container.start(&["-m", "512", "-e", path_text(&file)]);
    assert_eq!(limit_mib(&server), 512);
}

#[test]
fn features_take_their_memory_from_a_limit_that_is_too_tight() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let state = format!("--cluster-state={}", container.path("nodes"));
    let snapshot = container.path("snapshot");
    let flash = format!("ext_path={}:256m", container.path("flash"));
    for feature in [
        ["--snapshot", &snapshot],
        ["-o", &flash],
        ["--copies=s:=dalli", &state],
    ] {
        let start = |limit| container.start(&[&["-m", limit], &feature[..]].concat());
        container.resize(128);
        assert_eq!(limit_mib(&start("64")), 64, "{feature:?}");
        let server = start("117");
        assert!(limit_mib(&server) <= 95, "{feature:?}");
        assert_eq!(limit_mib(&server), advisable_mib(&server), "{feature:?}");
        server.shut_down();
        container.resize(16);
        assert_eq!(limit_mib(&start("64")), 8, "{feature:?}");
    }
}

#[test]
fn the_containers_of_the_chart_hold_the_budget() {
    needs!("helm");
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let snapshot = format!("--snapshot={}", container.path("snapshot"));
    let flash = format!("--ext-path={}:1g", container.path("flash"));
    for limit in [64, 1024, 2048, 4096, 16_384] {
        for (value, flags) in [
            ("connLimit=100", &[][..]),
            ("connLimit=12000", &["-c12000"]),
            (
                "replication.rules={a=dalli,b=dalli,c=dalli}",
                &["--copies=a=dalli", "--copies=b=dalli", "--copies=c=dalli"],
            ),
            ("replication.rules={s:=dalli}", &["--copies", "s:=dalli"]),
            (
                "persistence.size=99Gi,persistence.flashSize=1Gi,connLimit=12000",
                &["-c12000", &snapshot, &flash],
            ),
        ] {
            let all = manifests(&[&format!("memoryLimit={limit}"), value]);
            let (_, nodes) = all.split_once("\nkind: StatefulSet\n").expect("nodes");
            let (_, size) = nodes.split_once(" memory: ").expect("resources");
            container.resize(
                size.split_once("Mi")
                    .expect("a unit")
                    .0
                    .parse()
                    .expect("a size"),
            );
            let mut check = container.command();
            remove_test_variables(&mut check);
            check
                .arg(larderd())
                .args(flags)
                .args(["--cluster-state", &container.path("nodes")])
                .args(["--check-config", "-m", &limit.to_string()]);
            let output = check.output().expect("larderd to run");
            let warnings = String::from_utf8_lossy(&output.stderr);
            let fits = !warnings.contains("lower -m");
            // A container that is larger than this host is not what limits the server.
            let is_too_large = limit > rustix::system::sysinfo().totalram >> 21;
            assert!(
                output.status.success() && (fits || is_too_large),
                "{value}: {output:?}"
            );
        }
    }
}

/// Unix sockets buffer little, so most of each pipeline is in the daemon's queues.
#[test]
fn a_pipeline_within_the_smallest_share_never_waits_and_a_larger_one_completes_later() {
    let Some(container) = Container::with_mib(128) else {
        return;
    };
    let key = "k".repeat(240);
    let value = "v".repeat(300);
    let get = format!("get {key}\r\n");
    let hit = format!("VALUE {key} 0 300\r\n{value}\r\nEND\r\n");
    let requests = |size: usize| get.repeat(size / get.len());
    let replies = |size: usize| hit.repeat(size / get.len());
    let with_flash = ["-o", "ext_page_size=2,ext_path=FOLDER/flash:32m"];
    for (flash, share) in [(&[][..], 512 << 10), (&with_flash, 1 << 20)] {
        let server = container.start_bare(&[&["-m128", "-t2", "-sFOLDER/socket"], flash].concat());
        let [mut largest, mut other] = [(); 2].map(|()| Client::unix(&server.socket()));
        other.ask(format!("set {key} 0 0 300\r\n{value}\r\n"), "STORED\r\n");
        // A pipeline takes up to twice the size of its requests.
        largest.send(requests(4 << 20));
        other.ask(requests(share / 2), replies(share / 2));

        let mut witness = Client::unix(&server.socket());
        let before = witness.stat("read_buf_bytes");
        std::thread::scope(|scope| {
            let sender = scope.spawn(|| other.send(requests(3 << 20)));
            witness.await_stat("read_buf_bytes", |size| {
                size >= before + share as u64 * 3 / 4
            });
            assert!(!sender.is_finished(), "{flash:?}");
            largest.expect(replies(4 << 20));
        });
        other.expect(replies(3 << 20));
    }
}
